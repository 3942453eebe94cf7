//! Tests the attributes and listings that a node reports while a job's changes to a held tree are on their way.

use std::time::Duration;

use afield_e2e::{Arena, require, script};

use crate::common::trees::{arena, job, trips};

/// Makes the node choose the times. A build alone may not, since a busy machine starts programs more slowly than home answers.
const SCRATCH: &str = "for n in $(seq 200); do echo >> scratch; test -s scratch; done";

fn distant_arena() -> Arena {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(5));
    arena
}

/// Runs a script with `--own .`, and returns how often it has waited in these operations.
fn waits(arena: &Arena, script: &str, operations: &[&str]) -> u64 {
    let (_, all) = trips(arena, ("--own .", script), &[]);
    let causes = all.as_object().unwrap().values();
    let counts = causes.flat_map(|cause| {
        operations
            .iter()
            .map(|call| cause["operations"][call]["trips"].as_u64())
    });
    counts.flatten().sum()
}

fn expect_predictions(arena: &Arena) {
    arena.prepare(&format!(
        "{}/afield explain --shortcuts | grep -E '^ *dated-changes +[1-9]'",
        arena.bin().display()
    ));
}

#[test]
fn files_get_the_times_that_the_job_has_seen() {
    let mut arena = distant_arena();
    arena.write("times.py", script!("holding/times.py"));
    arena.prepare("touch shared before");

    // Each of 300 rounds has up to three calls.
    let count = waits(&arena, "python3 -S times.py make > seen", &["stat"]);
    assert!((1..300).contains(&count), "{count}");
    arena.prepare("touch after; python3 -S times.py check < seen");
    expect_predictions(&arena);
    arena.expect_clean();
}

#[test]
fn the_checkout_a_volume_and_the_clock_agree() {
    let mut arena = distant_arena();
    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal,volumes=yes {home}\n"));
    arena.write("order.py", script!("holding/order.py"));
    arena.prepare("mkdir here; python3 -S order.py here src");
    let script = "python3 -S order.py build src";
    arena
        .run(&job(&arena, "--own . --node-volume build", script))
        .expect_exit(0);
    arena.expect_clean();
}

#[test]
fn every_change_gives_a_new_ctime() {
    let mut arena = distant_arena();
    arena.write("ctimes.py", script!("holding/ctimes.py"));
    arena.prepare("touch shared; python3 -S ctimes.py");
    let script = format!("{SCRATCH}; python3 -S ctimes.py");
    arena.run(&job(&arena, "--own .", &script)).expect_exit(0);
    expect_predictions(&arena);
    arena.expect_clean();
}

#[test]
fn a_changed_directory_is_listed_on_the_node() {
    let mut arena = distant_arena();
    arena.write("listings.py", script!("holding/listings.py"));
    // One `getdents` cannot return all of these.
    arena.prepare(
        "for tree in here there; do mkdir $tree; (cd $tree; seq -f old%090g 400 | xargs touch); done",
    );
    arena.prepare("python3 -S listings.py here > native");

    let count = waits(&arena, "python3 -S listings.py there > remote", &["readdir"]);
    assert!((1..100).contains(&count), "{count}");
    arena.prepare("diff native remote >&2");
    arena.expect_clean();
}

fn decides_as_natively(tool: &str) {
    require(&[tool]);
    let mut arena = distant_arena();
    arena.write("builds.sh", script!("holding/builds.sh"));
    arena.prepare(&format!("bash builds.sh {tool} here > native"));
    let run = |script: &str| {
        arena.run(&job(&arena, "--own .", script)).expect_exit(0);
    };
    run(&format!("{SCRATCH}; bash builds.sh {tool} there > remote"));
    arena.prepare("diff native remote >&2");
    expect_predictions(&arena);

    // Each side agrees with what the other has built, and notices its edits.
    let rebuilds =
        |names| format!("cd there; : > built; {tool} > /dev/null; test \"$(xargs < built)\" = '{names}'");
    arena.prepare(&rebuilds(""));
    run(&format!("{SCRATCH}; echo job >> there/a.c"));
    arena.prepare(&rebuilds("a.o all"));
    run(&rebuilds(""));
    arena.prepare("echo home >> there/b.c");
    run(&format!("{SCRATCH}; {}", rebuilds("b.o all")));
    arena.prepare(&rebuilds(""));
    arena.expect_clean();
}

#[test]
fn make_decides_as_natively() {
    decides_as_natively("make");
}

#[test]
fn ninja_decides_as_natively() {
    decides_as_natively("ninja");
}

#[test]
fn git_and_tar_see_no_change_that_nobody_has_made() {
    let mut arena = distant_arena();
    arena.write("archives.sh", script!("holding/archives.sh"));
    arena.prepare("bash -o pipefail archives.sh here > native 2>&1");

    let script = format!("{SCRATCH}; bash -o pipefail archives.sh there > remote 2>&1");
    let outcome = arena.run(&job(&arena, "--own .", &script));
    arena.prepare("diff native remote >&2 && cd there && git diff --exit-code");
    outcome.expect_exit(0);
    expect_predictions(&arena);
    arena.expect_clean();
}
