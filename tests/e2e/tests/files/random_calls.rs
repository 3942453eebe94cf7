//! Makes the same random file calls natively and in an own directory, and compares every result and the final trees.
//!
//! `AFIELD_E2E_SEED` chooses the calls.

use std::time::Duration;

use afield_e2e::{Arena, Random, rounds, script};

use crate::common::trees::{arena, job};

/// Number of trees in which one job makes its calls.
const TREES: usize = 6;

fn compare(arena: &Arena, test: &str, options: &str) {
    arena.write("calls.py", script!("holding/random_calls.py"));
    let mut random = Random::seeded(test);
    for _ in 0..rounds(1, 30) {
        let seeds = Vec::from_iter((0..TREES).map(|_| random.number().to_string())).join(" ");
        let run = |action: &str, tree: &str| format!("python3 -S calls.py {action} {tree} {seeds}");
        let (here, there) = (run("prepare", "here"), run("prepare", "there"));
        arena.prepare(&format!("{here}; {there}; {} > native", run("call", "here")));

        // The output waits in a pipe, since a write to a file that the job does not hold would suspend the dates.
        let script = format!(
            "out=$({}) && printf '%s\\n' \"$out\" > remote",
            run("call", "there")
        );
        arena.run(&job(arena, options, &script)).expect_exit(0);
        arena.prepare("diff -U 12 -F ^seed native remote >&2");

        let (here, there) = (run("show", "here"), run("show", "there"));
        arena.prepare(&format!(
            "{here} > native; {there} > remote; diff -U 3 -F ^seed native remote >&2"
        ));
    }
}

#[test]
fn an_own_directory_gives_native_results() {
    let mut arena = arena();
    compare(&arena, "random_calls::near", "--own .");
    arena.expect_clean();
}

/// With a volume the node dates every change, and over a slow link it answers `stat` long before home has executed those.
#[test]
fn predictions_give_native_results() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(1));
    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal,volumes=yes {home}\n"));
    compare(&arena, "random_calls::distant", "--own . --node-volume build");
    arena.expect_clean();
}
