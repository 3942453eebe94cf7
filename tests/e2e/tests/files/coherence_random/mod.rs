//! Randomized coherence tests. Processes at home and on two nodes work on the same files and exchange
//! messages; none may see state older than causality allows.
//!
//! *Sequential* tests issue one operation at a time, and every result must match that of native reference
//! workers. *Concurrent* tests run programs with messages between them, and every read must be consistent
//! with the happens-before order.
//!
//! | environment | meaning |
//! |---|---|
//! | `AFIELD_COHERENCE_SEED` | run only this seed |
//! | `AFIELD_COHERENCE_RUNS` | number of runs per test |
//! | `AFIELD_COHERENCE_MAPS` | also keep files mapped while others change them |

mod concurrent;
mod operations;
mod order;
mod workers;

use std::fmt::Write as _;
use std::time::Duration;

use afield_e2e::{Arena, Mode, Random, modes, rounds};

use workers::{Channel, Fleet, Site};

/// Number of random file operations per seed. Concurrent tests use twice as many.
const STEPS: usize = 60;

/// Number of distinct working directory names for test runs. Successive runs cycle through them, so that
/// paths are reused.
const DIRECTORIES: u64 = 3;

/// The test's worker processes, each as (machine, command channel). Together they cover home, both nodes, and
/// every kind of channel: FIFO, poll, socket and signal.
const ALL: &[(Site, Channel)] = &[
    (Site::Home, Channel::Fifo),
    (Site::Embedded, Channel::Poll),
    (Site::Tcp, Channel::Socket),
    (Site::Embedded, Channel::Signal),
    (Site::Tcp, Channel::Fifo),
    (Site::Home, Channel::Socket),
];

/// The workers of the sequential tests in an own directory. The concurrent tests let workers claim the same names, which may end such a job.
const OWNERS: &[(Site, Channel)] = &[
    (Site::Home, Channel::Fifo),
    (Site::Owner, Channel::Socket),
    (Site::Embedded, Channel::Poll),
    (Site::Owner, Channel::Fifo),
];

/// The worker processes of the concurrent tests, each as (machine, command channel). These tests send all
/// commands at once, so each channel must be able to carry several lines.
const BATCH_WORKERS: &[(Site, Channel)] = &[
    (Site::Home, Channel::Fifo),
    (Site::Embedded, Channel::Fifo),
    (Site::Tcp, Channel::Socket),
    (Site::Embedded, Channel::Socket),
    (Site::Tcp, Channel::Poll),
    (Site::Home, Channel::Poll),
];

modes! {
    in_turn [remote]: |mode| check(mode, 0, Runs::new("in_turn", rounds(8, 60)), take_turns);
    in_turn_far [remote]: |mode| check(mode, 1_000, Runs::new("in_turn_far", rounds(2, 15)), take_turns);
    in_turn_owned [remote]: |mode| check(mode, 500, Runs::new("in_turn_owned", rounds(6, 40)), |arena, runs| take_turns_among(OWNERS, arena, runs));
    together [long_remote]: |mode| check(mode, 0, Runs::new("together", rounds(15, 100)), run_together);
    together_far [remote]: |mode| check(mode, 1_000, Runs::new("together_far", rounds(4, 50)), run_together);
}

/// Runs `test` over a link that adds `delay_us` in each direction.
fn check(mode: Mode, delay_us: u64, runs: Runs, test: fn(&Arena, Runs)) {
    let mut arena = Arena::with_node(mode);
    if delay_us > 0 {
        arena.start_delay(Duration::from_micros(delay_us));
    }
    arena.install_program("coherence");

    test(&arena, runs);
    arena.expect_clean();
}

/// The random seeds with which a test is repeated.
struct Runs {
    test: &'static str,
    seeds: Vec<u64>,
}

impl Runs {
    fn new(test: &'static str, usual: u64) -> Self {
        let number = |name: &str| {
            let text = std::env::var(name).ok()?;
            Some(
                text.parse::<u64>()
                    .unwrap_or_else(|_| panic!("{name} is a number")),
            )
        };
        let seeds = match number("AFIELD_COHERENCE_SEED") {
            Some(seed) => vec![seed],
            None => {
                let mut random = Random::seeded(test);
                let count = number("AFIELD_COHERENCE_RUNS").unwrap_or(usual);
                (0..count).map(|_| random.number() >> 16).collect()
            }
        };
        Self { test, seeds }
    }

    /// Yields each run's working directory name, its seed, and a random number generator with that seed.
    fn each(&self) -> impl Iterator<Item = (String, u64, Random)> {
        let seeds = self.seeds.iter().enumerate();
        seeds.map(|(index, seed)| {
            let directory = format!("r{}", index as u64 % DIRECTORIES);
            (directory, *seed, Random::from_seed(*seed))
        })
    }

    fn fail(&self, seed: u64, why: &str, history: &str) -> ! {
        panic!("{}, AFIELD_COHERENCE_SEED={seed}: {why}\n{history}", self.test);
    }
}

fn take_turns(arena: &Arena, runs: Runs) {
    take_turns_among(ALL, arena, runs);
}

fn take_turns_among(workers: &[(Site, Channel)], arena: &Arena, runs: Runs) {
    let maps = std::env::var_os("AFIELD_COHERENCE_MAPS").is_some();
    let mut fleet = Fleet::start(arena, "far", workers, &arena.node_address());
    let snapshots: Vec<_> = workers.iter().map(|_| (Site::Home, Channel::Fifo)).collect();
    let mut native = Fleet::start(arena, "near", &snapshots, "");
    for (directory, seed, mut random) in runs.each() {
        for fleet in [&mut fleet, &mut native] {
            fleet.begin(&directory, &operations::setup());
        }
        let mut history = String::new();
        for _ in 0..STEPS {
            let worker = random.below(workers.len() as u64) as usize;
            // With `@`, the worker delegates the operation to its child.
            let child = if random.below(4) == 0 { "@" } else { "" };
            let line = format!("{child}{}", operations::operation(&mut random, maps));
            native.workers[worker].send_command(&line);
            let found = fleet.workers[worker].ask(&line);
            let expected = native.workers[worker].answer();
            let (site, channel) = workers[worker];
            let _ = writeln!(history, "{worker} {site:?} {channel:?}: {line}: {expected}");
            if found != expected && !order_of_errors(&line, &found, &expected) {
                runs.fail(seed, &format!("{found} in place of the last"), &history);
            }
        }
    }
    fleet.end();
    native.end();
}

/// Returns whether a wrong result is the documented `rename` difference. Natively, a
/// `rename` involving an unsearchable directory fails with `EACCES`. FUSE looks up the old name first, so a
/// guest can get `ENOENT` instead.
fn order_of_errors(line: &str, found: &str, expected: &str) -> bool {
    let operation = line.trim_start_matches('@');
    operation.starts_with("rename ") && (found, expected) == ("ENOENT", "EACCES")
}

fn run_together(arena: &Arena, runs: Runs) {
    let mut fleet = Fleet::start(arena, "all", BATCH_WORKERS, &arena.node_address());
    for (directory, seed, mut random) in runs.each() {
        fleet.begin(&directory, &concurrent::setup());
        let programs = concurrent::programs(&mut random, BATCH_WORKERS.len(), STEPS * 2);
        for (worker, program) in fleet.workers.iter_mut().zip(&programs) {
            let lines: String = program.iter().map(|(line, _)| format!("{line}\n")).collect();
            worker.send(&format!("batch {}\n{lines}", program.len()));
        }
        let names = concurrent::names(&programs);
        let mut history = String::new();
        let mut events = vec![Vec::new(); programs.len()];
        let mut strange = None;
        for (number, (worker, program)) in fleet.workers.iter_mut().zip(&programs).enumerate() {
            let _ = writeln!(history, "process {number} {:?}:", worker.site);
            for (index, (line, step)) in program.iter().enumerate() {
                let result = worker.answer();
                let _ = writeln!(history, "  {index}: {line}: {result}");
                match concurrent::event(step, &result, &names) {
                    Ok(event) => events[number].push(event),
                    Err(why) => strange = Some(why),
                }
            }
        }
        let outcome = strange.map_or_else(|| order::check(&events), Err);
        if let Err(why) = outcome {
            runs.fail(seed, &why, &history);
        }
        // Verify that the checker detects injected stale reads.
        if seed % 8 == 0 {
            for forged in order::inject_stale_reads(&events) {
                assert!(
                    order::check(&forged).is_err(),
                    "staleness is not found:\n{forged:#?}"
                );
            }
        }
    }
    fleet.end();
}
