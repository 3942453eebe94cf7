//! Tests what other processes may do in a tree that a job holds.

use std::time::Duration;

use afield_e2e::script;

use crate::common::trees::{FILES, arena, job, overlap, race, trips};

/// The job's own request would succeed.
#[test]
fn a_lock_that_was_taken_and_released_meanwhile_ends_the_job() {
    let mut arena = arena();
    arena.install_program("deferred_failure");

    let claim = job(&arena, "--own d", "exec ../bin/deferred_failure exclusive");
    let outcome = race(
        &arena,
        &claim,
        ": > d/contested; echo theirs > d/first; rm d/contested",
    );
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(
        message.contains("contested\": another process has changed it at the same time"),
        "{message}"
    );
    assert!(message.contains("Run the job again"), "{message}");
    arena.prepare("grep -qx theirs d/first; test ! -e d/contested");
    arena.expect_clean();
}

/// The job has made the file, and so has no reason to expect a rival.
#[test]
fn a_token_that_was_taken_meanwhile_ends_the_job() {
    let mut arena = arena();
    arena.install_program("deferred_failure");

    let claim = job(&arena, "--own d", "exec ../bin/deferred_failure token");
    for interference in ["rm d/contested", "rm d/contested; : > d/contested"] {
        let outcome = race(&arena, &claim, interference);
        outcome.expect_exit(125);
        assert!(outcome.message().contains("contested"), "{}", outcome.message());
    }
    arena.prepare("test -e d/contested");
    arena.expect_clean();
}

#[test]
fn changes_to_other_names_end_no_job() {
    let mut arena = arena();
    arena.install_program("deferred_failure");

    let interference = "echo theirs > d/new; mv d/new d/first; echo more >> d/first; mkdir lock d/sub";
    let claim = job(&arena, "--own .", "exec ../bin/deferred_failure exclusive");
    overlap(&arena, &claim, (interference, "")).expect_exit(0);
    arena.prepare("grep -qx theirs d/first; grep -qx result d/contested; test ! -e original");
    arena.expect_clean();
}

#[test]
fn a_late_change_does_not_overwrite_a_save() {
    let mut arena = arena();
    arena.install_program("deferred_failure");
    arena.shorten_timer("late-changes");

    // The save comes just before the job's change arrives, as when the user wakes a laptop.
    let writer = job(&arena, "--own d", "exec ../bin/deferred_failure");
    let outcome = overlap(&arena, &writer, (":", "echo saved > d/contested"));
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(
        message.contains("contested\": another process has changed it while"),
        "{message}"
    );
    arena.prepare("grep -qx saved d/contested; test -e original");
    arena.expect_clean();
}

#[test]
fn an_editor_git_and_a_second_run_work_beside_a_job() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(5));
    arena.write("run.py", script!("holding/second_run.py"));
    arena.output(&format!(
        "set -eu; node={}\n{}",
        arena.node_address(),
        script!("holding/neighbours.sh")
    ));
    arena.expect_clean();
}

/// Runs `python3 -c CODE` as a job that holds the directory, 15 ms away, while `neighbour` runs at home.
fn beside(neighbour: &str, code: &str, check: &str) {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(15));
    arena.write("job.py", code);
    arena.output(&format!(
        "set -eu; mkdir queue taken; {neighbour}
        afield run --on {} --own . --contain python3 job.py; touch done; {check}; wait",
        arena.node_address()
    ));
    arena.expect_clean();
}

#[test]
fn a_watcher_that_takes_each_result_ends_no_job() {
    afield_e2e::require(&["inotifywait"]);
    let watcher = r#"coproc inotifywait -m -e moved_to,create --format %f queue 2> watching
        exec 8<&"${COPROC[0]}"; watcher=$COPROC_PID
        python3 -c 'import os, sys
for name in map(str.strip, sys.stdin):
    name == ".new" or os.rename("queue/" + name, "taken/" + name)' <&8 &
        await grep -q established watching"#;
    let code = "import os, time
for n in range(40):
    os.system(f'echo {n} > queue/.new; mv queue/.new queue/file{n}') == 0 or exit(1)
    os.symlink('target', f'queue/link{n}')";
    beside(
        watcher,
        code,
        r#"await eval '[ "$(ls taken | wc -l)" = 80 ]'; kill $watcher"#,
    );
}

/// Compilers read one header in parallel, and a contained job's have one pid at home. Home refuses an outdated open of a tracked file.
#[test]
fn a_file_that_keeps_being_replaced_can_be_opened_by_several_processes() {
    let editor = r#"echo 1 > header; git init -q; git add header; python3 -c 'import os, random, time
while not os.path.exists("done"):
    with open("new", "w") as file: file.write("1\n")
    os.rename("new", "header"); time.sleep(random.uniform(0.01, 0.1))' &"#;
    let code = "import multiprocessing, os, time
def read(_):
    time.sleep(0.02)
    with open('header') as file: return file.read()
assert set(multiprocessing.get_context('fork').Pool(4).map(read, range(160), 1)) == {'1\\n'}";
    beside(editor, code, ":");
}

#[test]
fn removing_bytecode_ends_no_job() {
    let cleaner = "for n in $(seq 60); do echo 'import time; time.sleep(0.005)' > m$n.py; done
        until [ -e done ]; do [ ! -e __pycache__ ] || { sleep 0.1; rm -rf __pycache__ 2> /dev/null || :; touch cleaned; }; sleep 0.01; done &";
    let code = "import sys; sys.dont_write_bytecode = False; sys.pycache_prefix = None
for n in range(1, 61): __import__(f'm{n}')";
    beside(cleaner, code, "await test -e cleaned");
}

#[test]
fn only_known_metadata_is_held() {
    let mut arena = arena();
    arena.prepare("mkdir -p old/.git/lfs");
    for (preparation, directory) in [
        (":", "old/.git/lfs"),
        (
            "echo > old/.git/HEAD; mkdir -p old/.git/annex/a",
            "old/.git/annex/a",
        ),
        (
            "echo > old/.git/HEAD; mkdir -p x/y/z; mv x/y old/.git/moved",
            "old/.git/moved/z",
        ),
        ("mkdir -p a/b/.hg/store", "a/b/.hg/store"),
        ("mkdir -p c/d/.jj", "c/d/.jj"),
        ("mkdir -p e/f/new/g; mv e/f/new e/f/.svn", "e/f/.svn/g"),
    ] {
        let script = format!("{preparation}; for n in $(seq {FILES}); do echo > {directory}/$n; done");
        let (count, all) = trips(&arena, ("--own .", &script), &["change"]);
        assert!(count >= FILES, "{script}: {all:#}");
    }
    arena.expect_clean();
}
