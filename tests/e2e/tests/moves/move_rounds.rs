//! Moves real processes at random, amid signals and faults. The scenarios are in the directory `move_rounds`.
//!
//! `AFIELD_MOVE_ROUNDS` sets the number of rounds.

use std::fs;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Random, require, rounds};

fn run(arguments: &str) {
    require(&["python3", "strace"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.install_program("restless");
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/programs/move_rounds"));
    for file in files.unwrap().flatten() {
        fs::copy(file.path(), arena.work().join(file.file_name())).unwrap();
    }

    let script = format!(
        "PATH={}:$PATH exec python3 -BS {arguments}",
        arena.bin().display()
    );
    let mut job = Job::new(Duration::from_secs(rounds(280, 3500)));
    job.arguments = ["sh", "-c", &script].map(Into::into).to_vec();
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
