//! Kills nodes, the agent and deputies at random points of jobs whose results another process consumes.
//!
//! The jobs lose nothing if they are killed natively, so every datum must still exist. Status 0 must mean that every
//! datum is in a result.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_e2e::{Arena, Ended, Process, Random, rounds, script};
use rustix::process::Signal;

use super::{Fault, cluster, inject, install, session_with, signal, until};

const DATA: usize = 12;

const METHODS: [&str; 5] = ["move", "convert", "publish", "write", "gather"];

/// The ways to start `./program METHOD`. The name `cc` claims that it is a build step.
const LAUNCHES: [&str; 6] = [
    "$A run --stay --on node ./program METHOD",
    "$A run --stay --retry 2 --on node ./program METHOD",
    "$A run --checkpoint-every 1h --on node ./program METHOD",
    "./spread './program METHOD; exit'",
    "./spread './program METHOD; exit' --retry=2",
    "./spread './cc METHOD; exit'",
];

/// Returns the paths and contents of the files in `directories`, and in their subdirectories.
fn files(directories: &[PathBuf]) -> Vec<(PathBuf, String)> {
    let entries = directories.iter().flat_map(fs::read_dir).flatten().flatten();
    let read = |path: PathBuf| match fs::read_to_string(&path) {
        Ok(text) => vec![(path, text)],
        Err(_) => files(&[path]),
    };
    entries.flat_map(|entry| read(entry.path())).collect()
}

fn is_complete(text: &str) -> bool {
    text.ends_with("end\n")
}

fn data(text: &str) -> impl Iterator<Item = usize> {
    text.lines()
        .filter_map(|line| line.strip_prefix("datum ")?.parse().ok())
}

/// Removes the originals of complete results, and takes some of the results away.
fn consume(work: &Path) {
    for (path, text) in files(&[work.join("out")])
        .into_iter()
        .filter(|(_, text)| is_complete(text))
    {
        // The job may be moving or removing the same files.
        data(&text).for_each(|datum| _ = fs::remove_file(work.join(format!("inbox/{datum}"))));
        if data(&text).sum::<usize>() % 2 == 1 {
            _ = fs::rename(&path, work.join("taken").join(path.file_name().unwrap()));
        }
    }
}

fn round(arena: &Arena, random: &mut Random, launch: &str) {
    let method = random.choose(&METHODS).unwrap();
    let (work, command) = (arena.work(), launch.replace("METHOD", method));
    let under = |names: &[&str]| Vec::from_iter(names.iter().map(|name| work.join(name)));
    arena.prepare(&format!(
        "rm -rf inbox work out taken state/afield/removed done; mkdir inbox work out taken
        for n in $(seq {DATA}); do echo datum $n > inbox/$n; done"
    ));
    arena.run(&arena.afield(&["nodes"]));

    let text = format!("trap 'touch done' EXIT; export XDG_STATE_HOME=$PWD/state; {command}");
    let job = arena.start(&super::script(arena, &text));
    let (is_over, progress) = (|| work.join("done").exists(), random.below(DATA as u64) as usize);
    let is_program = |guest: &Process| guest.is_guest() && guest.command_line.contains(method);
    let guest = until("progress", || {
        consume(&work);
        let written = files(&under(&["work", "out", "taken"]));
        let is_due = written.iter().flat_map(|(_, text)| data(text)).count() > progress;
        (is_due || is_over()).then(|| {
            arena
                .watch()
                .all()
                .into_iter()
                .filter(is_program)
                .min_by_key(|it| it.inner_pid)
        })
    });

    let fault = *random
        .choose(&[
            Some(Fault::KillSession),
            Some(Fault::KillSession),
            Some(Fault::KillAgent),
            None,
        ])
        .unwrap();
    let (kills_deputy, delay_ms) = (fault.is_none() || random.below(4) == 0, random.below(30));
    if let Some((fault, session)) = fault.zip(session_with(arena, is_program)) {
        inject(arena, fault, session);
    }
    if let Some(deputy) = guest.and_then(|guest| guest.inner_pid).filter(|_| kills_deputy) {
        std::thread::sleep(Duration::from_millis(delay_ms));
        signal(deputy, Signal::KILL);
    }
    until("the job", || {
        consume(&work);
        is_over().then_some(())
    });
    let outcome = job.wait();

    // Processes that have outlived a killed deputy may still be moving files.
    arena.run(&arena.afield(&["nodes"]));
    assert!(
        arena
            .watch()
            .until_none(super::BOUND, Process::is_guest)
            .is_empty()
    );

    // Only a checkpoint takes results back. It saves them.
    let saved = launch.contains("checkpoint").then_some("state/afield/removed");
    let missing = |directories: &[&str], is_wanted: fn(&str) -> bool| {
        let found = files(&under(&[directories, saved.as_slice()].concat()));
        let found = found.iter().filter(|(_, text)| is_wanted(text));
        let found: BTreeSet<usize> = found.flat_map(|(_, text)| data(text)).collect();
        Vec::from_iter((1..=DATA).filter(|datum| !found.contains(datum)))
    };
    let story = format!(
        "{command}, {fault:?} after {progress}, deputy {kills_deputy}: {:?}\n{}",
        outcome.ended,
        outcome.message()
    );
    println!("{story}");
    assert_eq!(
        missing(&["inbox", "out", "taken"], |_| true),
        [0; 0],
        "lost by {story}"
    );
    if outcome.ended == Ended::Exit(0) {
        assert_eq!(
            missing(&["out", "taken"], is_complete),
            [0; 0],
            "left undone by {story}"
        );
    }
}

#[test]
fn no_loss_costs_a_datum() {
    let (mut arena, mut random) = (cluster(2), Random::seeded("no_loss_costs_a_datum"));
    install(&arena, script!("rerun/convert.sh"));
    for launch in LAUNCHES.iter().cycle().take(rounds(1, 50) * LAUNCHES.len()) {
        round(&arena, &mut random, launch);
    }
    arena.expect_clean();
}
