//! Tests `--read-only`, `--hide` and `--allow`, and real programs under combinations of file access options.

use afield_e2e::write_files;

use crate::common::transcript::transcripts;

/// Shell prelude that defines a test workload and records its native results. The workload installs a C
/// program and a Python package, and uses git and SQLite. `same OPTIONS` repeats the workload under afield
/// and compares the results. Each run starts in an empty directory, `w`.
const PROGRAMS: &str = concat!(
    write_files!("layers/", "workload.sh", "real_programs.sh"),
    ". ./real_programs.sh;"
);

transcripts! {
    read_only_refuses_every_change: concat!(write_files!("layers/", "refused_changes.py"), "
        mkdir -p a/ro/dir; echo data > a/ro/file; ln -s a/ro/file link; cp -a a before
        run --read-only a/ro python3 refused_changes.py
        diff -r a before")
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
