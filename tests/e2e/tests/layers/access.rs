//! Tests `--read-only`, `--hide` and `--allow`, and real programs under combinations of file access options.

use crate::common::transcript::transcripts;

/// Shell prelude that defines a test workload and records its native results. The workload installs a C
/// program and a Python package, and uses git and SQLite. `same OPTIONS` repeats the workload under afield
/// and compares the results. Each run starts in an empty directory, `w`.
const PROGRAMS: &str = r#"
    mkdir -p src/demo src/demo-1.dist-info secret; echo key > secret/key
    echo 'int puts(const char *); int main(void) { puts("built"); }' > src/tool.c
    printf 'VPATH = ../src\ninstall: tool\n\tinstall -D tool prefix/bin/tool\n\tln -s tool prefix/bin/alias\n' > src/Makefile
    echo 'print("imported")' > src/demo/__init__.py
    printf 'Metadata-Version: 2.1\nName: demo\nVersion: 1\n' > src/demo-1.dist-info/METADATA
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\n' > src/demo-1.dist-info/WHEEL
    : > src/demo-1.dist-info/RECORD
    (cd src; python3 -m zipfile -c demo-1-py3-none-any.whl demo demo-1.dist-info)
    cat > src/all <<'END'
        set -e; cd w; export HOME=$PWD PYTHONDONTWRITEBYTECODE=1
        make -s -f ../src/Makefile install; prefix/bin/alias
        PYTHONPATH=$(echo /usr/share/python-wheels/pip-*.whl) /usr/bin/python3 -m pip -qq install --no-index \
            --no-cache-dir --no-compile --disable-pip-version-check --target site ../src/*.whl
        PYTHONPATH=site /usr/bin/python3 -c 'import demo'
        git init -q; git add -A; git -c user.name=a -c user.email=a@b commit -qm one; git gc -q
        t=$(mktemp -d); git clone -q . $t/clone; git -C $t/clone fsck; git -C $t/clone rev-parse 'HEAD^{tree}'
        for db in db $t/db; do
            sqlite3 $db 'pragma journal_mode=wal; create table t as select value from generate_series(1, 9999)'
            sqlite3 $db 'delete from t where value % 3; vacuum; pragma integrity_check; select sum(value) from t'
        done
        rm -rf $t .git
END
    mkdir w; sh src/all > expected; mv w native
    same() { mkdir w; run "$@" sh src/all > found; diff expected found && diff -r native w && echo same; rm -r w; }
"#;

transcripts! {
    read_only_refuses_every_change: r#"
        mkdir -p a/ro/dir; echo data > a/ro/file; ln -s a/ro/file link; cp -a a before
        run --read-only a/ro python3 - <<'END'
import errno, fcntl, os
f = 'a/ro/file'; fd = os.open(f, os.O_RDONLY); open('new', 'w').close()
def fails(*calls):
    for call in calls:
        try: eval(call); yield call
        except OSError as error: yield errno.errorcode[error.errno]
print(*set(fails("open(f, 'a')", "open('link', 'w')", "open(f'/proc/self/fd/{fd}', 'w')", "os.open(f, os.O_TRUNC)",
    "os.truncate(f, 0)", "os.fchmod(fd, 0)", "os.utime(f)", "os.unlink(f)", "os.rename(f, 'x')", "os.rename('new', f)",
    "os.mkdir('a/ro/x')", "os.rmdir('a/ro/dir')", "os.symlink('x', 'a/ro/x')", "os.mkfifo('a/ro/x')",
    "os.link('new', 'a/ro/x')", "os.setxattr(f, 'user.x', b'')", "os.open('a/ro', os.O_TMPFILE | os.O_RDWR)")))
print(*fails("os.link(f, 'x')", "os.rename('a', 'b')", "os.mkdir('a/ro/dir')"), os.access(f, os.W_OK), os.read(fd, 4))
END
        diff -r a before"#
        => "EROFS\nEXDEV EBUSY EEXIST False b'data'\n";

    each_hard_link_follows_its_own_rule: r#"
        mkdir ro; echo 1 > ro/f; ln ro/f f
        run --read-only ro sh -c 'cat ro/f; echo 2 > f; cat ro/f; (echo 3 > ro/f) 2> /dev/null || echo refused'"#
        => "1\n2\nrefused\n";

    hidden_files_do_not_exist: r#"
        mkdir -p a/secret; echo key > a/secret/key; : > a/open; ln -s a/secret link
        run cat a/secret/key
        run --hide a/secret sh -c 'exec 2> /dev/null; find a
            cat a/secret/key link/key a/../a/secret/key /proc/self/cwd/link/key /proc/$1/cwd/link/key
            mv a b || mkdir a/secret || rm -r a || echo kept' - $$
        cat a/secret/key"#
        => "key\na\na/open\nkept\nkey\n";

    only_allowed_paths_are_visible: r#"
        mkdir -p a/in/private a/out; : > a/in/f; : > other
        run --allow a/in --hide a/in/private sh -c 'mkdir -p "$PWD/a/in/new"; find . | sort; touch a/x 2> /dev/null || echo refused'"#
        => ".\n./a\n./a/in\n./a/in/f\n./a/in/new\nrefused\n";

    changes_at_home_show_through_layers: r#"
        mkdir d d/secret; echo old > d/f; mkfifo ready go
        run --hide d/secret --read-only d sh -c 'cat d/*; : > ready; : < go; cat d/*' &
        : < ready; echo new > d/f; echo added > d/g; rmdir d/secret; echo key > d/secret; : > go; wait $!"#
        => "old\nnew\nadded\n";

    a_long_listing_survives_removals: r#"
        mkdir d secret; (cd d; seq -f %0100g 600 | xargs touch)
        run --hide secret python3 -c 'import os; print(len([os.unlink(entry) for entry in os.scandir("d")]))'; ls d"#
        => "600\n";

    #[ignore = "long run"]
    real_programs_with_combined_layers:
        &format!("{PROGRAMS} same --allow . --read-only src --hide secret --private-tmp --audit log --no-network")
        => "same\n";

    #[ignore = "long run"]
    real_programs_with_each_layer: &format!(
        "{PROGRAMS} same --read-only src; same --hide secret; same --allow . --allow $TMPDIR; same --audit log; same --private-tmp")
        => &"same\n".repeat(5);
}
