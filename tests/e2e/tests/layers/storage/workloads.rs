//! Tests programs that change existing files. Each runs natively and with `--scratch`, `--encrypt` or both.

use afield_e2e::{Case, rounds};

use super::{assign, differential};

struct Workload {
    tools: &'static [&'static str],
    /// Shell script that creates the job's initial files.
    setup: String,
    job: String,
    /// Shell script that prints the job's result and removes the files whose contents are not reproducible.
    check: &'static str,
}

impl Workload {
    fn case(&self, script: &str) -> Case {
        let parts = [
            assign("setup", &self.setup),
            assign("work", &self.job),
            assign("check", self.check),
        ];
        differential(&(parts.concat() + script)).tools(self.tools)
    }

    /// Builds a test case that runs this workload twice with `--scratch`. That option keeps a job's file
    /// modifications separate from the real files. The first run's modifications are discarded, and the
    /// second run's are applied.
    fn scratch(&self) -> Case {
        self.case(
            r#"bash -ec "$setup"; before=$(state)
            [ -z "$AF" ] || job bash -ec "$work" > /dev/null
            changes --discard
            job bash -ec "$work"
            diff <(echo "$before") <(state)
            changes --diff > /dev/null; changes --keep; changes
            bash -ec "$check""#,
        )
    }

    /// Builds a case that runs this workload under `--encrypt` and decrypts the result. `more` holds
    /// additional options for `afield run`.
    fn encrypted(&self, more: &str) -> Case {
        let script = r#"
            if [ -n "$AF" ]; then initialize vault; else mkdir vault; fi
            LAYERS="--encrypt vault --password-file $HOME/password"
            job bash -ec "cd vault; $setup"; before=$(state)
            LAYERS="$LAYERS $more" job bash -ec "cd vault; $work"
            [ -z "$more" ] || diff <(echo "$before") <(state)
            changes --keep
            job bash -ec "cd vault; $check; cp -a . ../plain"
            chmod -R u+rwX vault; rm -rf vault"#;
        self.case(&(assign("more", more) + script)).tools(&["gocryptfs"])
    }
}

fn make_install() -> Workload {
    Workload {
        tools: &["make", "cc"],
        setup: r#"mkdir -p prefix/{bin,share/old}; echo old | tee prefix/bin/hello > prefix/share/old/file
            echo 'int puts(const char *); int main(void) { puts("hello"); }' > hello.c
            printf '%s\n\t' 'install: hello' 'install -s hello prefix/bin' 'ln -sf hello prefix/bin/hi' \
                'install -D -m 444 hello.c prefix/src/hello.c' 'rm -r prefix/share/old' > Makefile"#
            .to_owned(),
        job: "make install; prefix/bin/hi".to_owned(),
        check: "make -q hello; prefix/bin/hi",
    }
}

fn pip_install() -> Workload {
    Workload {
        tools: &["pip3"],
        setup: r#"for v in 1 2; do
                mkdir -p $v/{sample,sample-$v.dist-info}; cd $v; echo "print($v)" > sample/__init__.py
                printf 'Metadata-Version: 2.1\nName: sample\nVersion: %s\n' $v > sample-$v.dist-info/METADATA
                printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\n' > sample-$v.dist-info/WHEEL
                touch sample-$v.dist-info/RECORD; find * -type f | sed 's/$/,,/' | sort > sample-$v.dist-info/RECORD; cd ..
            done
            site=$(PYTHONUSERBASE=base python3 -m site --user-site); mkdir -p ${site%/*}; mv 1 $site
            python3 -m zipfile -c sample-2-py3-none-any.whl 2/*"#
            .to_owned(),
        job: "PYTHONUSERBASE=$PWD/base PIP_BREAK_SYSTEM_PACKAGES=1 PIP_ROOT_USER_ACTION=ignore \
              pip3 install --user --no-index --no-compile --find-links . sample==2"
            .to_owned(),
        check: "PYTHONUSERBASE=base python3 -Bc 'import sample'; rm *.whl",
    }
}

fn git() -> Workload {
    let identity = "export GIT_{AUTHOR,COMMITTER}_{NAME=a,EMAIL=a@example.org,DATE=2020-01-01T00:00:00Z}";
    Workload {
        tools: &["git"],
        setup: format!(
            "{identity}; git init -q -b main --template=; mkdir d; seq 9 | tee a b > d/c; git add .; git commit -qm one"
        ),
        job: format!(
            "{identity}; git status -s; git checkout -qb topic; git mv d e; echo 10 >> a; git rm -q b
            git commit -qam two; git checkout -q main; git merge -q topic; git gc -q; git status -s"
        ),
        check: "git fsck; git status -s; git log --stat; rm .git/index",
    }
}

fn sqlite() -> Workload {
    Workload {
        tools: &["sqlite3"],
        setup: "for mode in wal delete; do sqlite3 $mode.db \"pragma journal_mode = $mode\" \
                'create table t as select value from generate_series(1, 3000)'; done"
            .to_owned(),
        job: "for db in *.db; do sqlite3 $db begin 'delete from t where value % 3' \
              \".system sqlite3 $db 'delete from t' 2>&1 | grep -o locked\" commit vacuum; done"
            .to_owned(),
        check: "for db in *.db; do sqlite3 $db 'pragma integrity_check' 'select sum(value) from t'; done",
    }
}

fn first_changes() -> Workload {
    Workload {
        tools: &["python3"],
        setup: "mkdir -p tree/deep full empty sealed; echo data | tee a b c one constant {full,sealed}/file tree/deep/leaf
                ln one two; ln -s a link; chmod a-w constant sealed; ln -s deep tree/link"
            .to_owned(),
        job: assign("program", include_str!("../../../programs/layers/copy_up.py")) + r#"python3 -c "$program""#,
        check: "cat two",
    }
}

fn random_changes() -> Workload {
    let script = |first: u32, count: u32| {
        let last = rounds(3, 40);
        assign(
            "program",
            include_str!("../../../programs/layers/random_changes.py"),
        ) + &format!(
            r#"for n in $(seq {last}); do mkdir -p $n; (cd $n; python3 -c "$program" $((n + {first})) {count}); done"#
        )
    };
    Workload {
        tools: &["python3"],
        setup: script(0, 100),
        job: script(100, 40),
        check: "true",
    }
}

afield_e2e::cases! {
    make_install_scratch: make_install().scratch();
    make_install_encrypted: make_install().encrypted("");
    make_install_combined [long]: make_install().encrypted("--scratch");
    pip_install_scratch [long]: pip_install().scratch();
    pip_install_encrypted [long]: pip_install().encrypted("");
    pip_install_combined [long]: pip_install().encrypted("--scratch");
    git_scratch: git().scratch();
    git_encrypted [long]: git().encrypted("");
    git_combined [long]: git().encrypted("--scratch");
    sqlite_scratch: sqlite().scratch();
    sqlite_encrypted [long]: sqlite().encrypted("");
    sqlite_combined: sqlite().encrypted("--scratch");
    first_changes_scratch: first_changes().scratch();
    first_changes_combined: first_changes().encrypted("--scratch");
    random_changes_scratch: random_changes().scratch();
    random_changes_combined: random_changes().encrypted("--scratch");
}
