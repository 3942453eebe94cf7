//! Moves real processes at random, amid signals and faults. The scenarios are in the directory `move_rounds`.
//!
//! `AFIELD_MOVE_ROUNDS` sets the number of rounds.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Random, require, rounds};

fn run(arguments: &str) {
    require(&["python3", "strace"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.install_program("restless");
    arena.copy_programs("move_rounds");

    let script = format!(
        "PATH={}:$PATH exec python3 -BS {arguments}",
        arena.bin().display()
    );
    let job = Job::new(Duration::from_secs(rounds(280, 3500))).with_arguments(["sh", "-c", &script]);
    let outcome = arena.run(&job);

    eprint!("{}{}", outcome.output(), outcome.message());
    outcome.expect_exit(0);
    arena.expect_clean();
}

#[test]
fn processes_survive() {
    let count = std::env::var("AFIELD_MOVE_ROUNDS").map_or(rounds(40, 2000), |count| count.parse().unwrap());
    run(&format!(
        "rounds.py {} {count}",
        Random::seeded("move_rounds").number()
    ));
}

#[test]
fn a_stopped_deputy_completes_its_unlock() {
    run("unlock.py");
}
