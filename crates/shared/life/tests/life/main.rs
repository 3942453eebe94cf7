//! A seeded simulation of home and two nodes around the shipped state machines.
//!
//! Each turn, one random actor takes one step: a process, a deputy, a link, a tracer, a session or a move. Any effect can
//! therefore be delayed past any other. Disturbances come in between. Then they cease, and all must come to rest.
//!
//! | variable | effect |
//! |---|---|
//! | `AFIELD_LIFE_SEED` | the first seed |
//! | `AFIELD_LIFE_RUNS` | the number of seeds |
//!
//! Guests also write, and are killed behind a backlog on a slow link, with outages and restarts of home. Each
//! write must be applied or kept before its process's lock is released, none may be applied afterwards, and
//! none may be refused while the link delivers. The node's store of undelivered writes is a model too.
//! `faulty_drains_are_caught` falsifies what a drain observes, and expects these checks to fail.

mod agent;
mod mover;
mod node;
mod process;
mod world;
mod writes;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use afield_life::home::{DEBT_TIME_MAX, Effect, Event, Life};
use afield_life::table::{Activity, Table};

use crate::world::{DAY, Disturbance, Fault, STEPS, World};

const RUNS: u64 = 10_000;
const DRAINS: u64 = 2000;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect(name))
}

fn simulate(seed: u64, run: fn(&mut World)) -> World {
    let mut world = World::new(seed);
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&mut world))) {
        let why = panic.downcast_ref::<String>().map_or("a panic", String::as_str);
        panic!(
            "{}\nseed {seed} fails\nat event {}: {why}",
            world.log.join("\n"),
            world.log.len()
        );
    }
    world
}

#[test]
fn processes_survive_their_moves() {
    let first = setting("AFIELD_LIFE_SEED").unwrap_or(0);
    let runs = setting("AFIELD_LIFE_RUNS").unwrap_or(RUNS);

    let (mut covered, mut commits) = (BTreeSet::new(), 0);
    for seed in first..first + runs {
        let world = simulate(seed, World::run);
        covered.extend(world.covered);
        commits += world.commits;
    }
    println!("{runs} runs, {commits} commits");

    let pairs = STEPS
        .into_iter()
        .flat_map(|step| Disturbance::WEIGHTS.map(|(what, _)| (step, what)));
    let missed: Vec<_> = pairs.filter(|pair| !covered.contains(pair)).collect();
    assert!(missed.is_empty() || runs < RUNS, "no run has tried {missed:?}");
}

#[test]
fn a_drain_lasts_as_long_as_its_progress() {
    let first = setting("AFIELD_LIFE_SEED").unwrap_or(0);
    for seed in first..first + setting("AFIELD_LIFE_RUNS").unwrap_or(DRAINS) {
        simulate(seed, World::run_drain);
    }
}

#[test]
fn faulty_drains_are_caught() {
    let faults: [(Fault, &str); 4] = [
        (|check| check.frames = 0, "refused although"),
        (|check| check.changes = 0, "refused although"),
        (|check| check.is_changing = false, "after the release"),
        (
            |check| (check.changes, check.is_reachable) = (check.frames, true),
            "does not end",
        ),
    ];

    for (fault, expected) in faults {
        let panic = (0..DRAINS).find_map(|seed| {
            let mut world = World::new(seed);
            world.fault = fault;
            catch_unwind(AssertUnwindSafe(|| world.run_drain())).err()
        });
        let why = panic.and_then(|panic| panic.downcast::<String>().ok());
        assert!(
            why.as_ref().is_some_and(|why| why.contains(expected)),
            "{expected}: {why:?}"
        );
    }
}

#[test]
fn only_a_deputy_that_makes_no_progress_loses_its_job() {
    let mut life = Life::<()>::default();
    let mut owe = |request, now| {
        life.handle(Event::Owes {
            oldest: Some(request),
            now,
        })
        .unwrap()
    };
    assert_eq!(owe(1, Duration::ZERO), []);
    assert_eq!(owe(1, DAY), []);

    for second in 0..DEBT_TIME_MAX.as_secs() {
        assert_eq!(owe(2, DAY + Duration::from_secs(second)), []);
    }
    assert_eq!(owe(2, DAY + DEBT_TIME_MAX), [Effect::FailJob]);
}

#[test]
fn a_revoked_claim_leaves_its_successor_alone() {
    let mut table = Table::<(), _>::EMPTY;
    let revoked = table.claim(7, Activity::Checkpoint, "first").unwrap();
    table.revoke(&"first");

    table.claim(7, Activity::Move, "second").unwrap();
    table.release(&revoked);
    assert_eq!(table.activity(7), Some(Activity::Move));
}
