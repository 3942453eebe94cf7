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

#[test]
fn a_repositorys_metadata_is_never_held() {
    let mut arena = arena();
    arena.prepare("mkdir -p old/.git/refs");
    for (preparation, directory) in [
        (":", "old/.git/refs"),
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
