//! Seeded simulations of the link between home and a node. `AFIELD_SIM_SEED` replays one seed;
//! `AFIELD_SIM_EVENTS` sets the total number of events.

use std::time::Duration;

use super::super::Limits;
use super::simulator::{Faults, HOME, NODE, Simulator};

/// Prints the seed when a run panics.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the simulation failed: AFIELD_SIM_SEED={} runs it again", self.0);
        }
    }
}

fn limits_of(random: &mut fastrand::Rng) -> Limits {
    let pick = |random: &mut fastrand::Rng, choices: &[usize]| choices[random.usize(..choices.len())];
    Limits {
        window_bytes: pick(random, &[600, 5000, 40_000, 1 << 20]),
        ordered_bytes_max: pick(random, &[300, 4000, 100_000]),
        data_bytes_max: pick(random, &[300, 4000, 100_000]),
        small_bytes_max: pick(random, &[0, 100]),
        small_reserve_bytes: 500,
        unsent_bytes_max: pick(random, &[1, 1000, 20_000]),
        fragment_bytes_max: pick(random, &[40, 500, 60 << 10]),
        quantum_bytes: pick(random, &[40, 700, 60 << 10]),
        ping_interval: Duration::from_millis(100),
        silence_max: Duration::from_millis(350),
        grace: Duration::from_secs(4),
        allows_rest: false,
    }
}

/// Returns an upper bound on the bytes that one end of the simulated link may buffer.
fn bytes_max(limits: &Limits, frame_max: usize) -> usize {
    // Each frame in the window has at least 48 bytes, and each fragment adds a record header.
    let kept = 2 * (limits.window_bytes + frame_max) + limits.unsent_bytes_max + (64 << 10);
    let kept = kept + (limits.window_bytes + frame_max) / limits.fragment_bytes_max.min(48) * 24;
    let waiting =
        limits.ordered_bytes_max + limits.small_reserve_bytes + limits.data_bytes_max + 2 * frame_max;
    kept + 2 * waiting
}

/// How a simulation run ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ending {
    /// Fault injection stops and all frames arrive.
    Settles,
    /// The network is partitioned permanently.
    Partition,
    /// The given end crashes.
    Crash(usize),
    /// The given end, home or the node, closes the simulated link.
    Close(usize),
}

/// Runs one simulation and returns its number of events.
fn run(seed: u64) -> u64 {
    let named = SeedReporter(seed);
    let mut random = fastrand::Rng::with_seed(seed ^ 0x5eed);
    let limits = limits_of(&mut random);
    let frame_max = [100, 3000, 30_000][random.usize(..3)];
    let mut rate = |common: u64| match random.u64(..3) {
        0 => 0,
        1 => common,
        _ => common / 8,
    };
    let faults = Faults {
        cut: rate(400),
        half_open: rate(2000),
        stall: rate(700),
        double_attempt: rate(1500),
        intruder: rate(3000),
        refuse: rate(4),
    };
    let ending = match random.u64(..8) {
        0 => Ending::Partition,
        1 => Ending::Crash(random.usize(..2)),
        2 => Ending::Close(random.usize(..2)),
        _ => Ending::Settles,
    };
    let send_every = 1 + random.u64(..6);
    let take_every = [1 + random.u64(..3), 1 + random.u64(..12)];
    let bound = bytes_max(&limits, frame_max);
    let mut simulation = Simulator::new(seed, limits.clone(), faults);
    let steps = 500 + random.u64(..4000);
    let mut work = |simulation: &mut Simulator, sends: bool| {
        for end in [HOME, NODE] {
            if sends && random.u64(..send_every) == 0 {
                for _ in 0..random.u64(..4) {
                    let class = match random.u64(..10) {
                        0 => 1,
                        1..5 => 2,
                        _ => 0,
                    };
                    let most = 1 + random.u64(..frame_max as u64 - 50);
                    simulation.send(end, class, random.u64(..most) as usize);
                }
            }
            if random.u64(..take_every[end]) == 0 {
                for _ in 0..random.u64(..6) {
                    simulation.take(end);
                }
            }
        }
        simulation.step();
    };
    for _ in 0..steps {
        work(&mut simulation, true);
    }
    match ending {
        Ending::Settles => {
            let faults = std::mem::take(&mut simulation.faults);
            let until = simulation.now + 120_000_000;
            while !simulation.is_settled() {
                assert!(
                    simulation.now < until,
                    "everything arrives in the end: {limits:?} {faults:?}"
                );
                assert!(
                    !simulation.ends.iter().any(|end| end.dead),
                    "neither side gives up early"
                );
                work(&mut simulation, false);
            }
        }
        Ending::Close(end) => {
            simulation.faults = Faults::default();
            if let Some(core) = &mut simulation.ends[end].core {
                core.close();
            }
            let until = simulation.now + 120_000_000;
            while !simulation.ends[1 - end].closed {
                assert!(simulation.now < until, "the peer is notified of the close");
                work(&mut simulation, false);
            }
            while simulation.take(1 - end) {}
            let sent = &simulation.ends[end].sender;
            assert_eq!(
                simulation.ends[1 - end].taken,
                sent.ordered + sent.data.iter().sum::<u64>(),
                "everything before the end has come"
            );
        }
        Ending::Partition | Ending::Crash(_) => {
            if let Ending::Crash(end) = ending {
                simulation.ends[end].core = None;
                simulation.unknown = end == NODE;
            }
            simulation.partition = ending == Ending::Partition || simulation.ends[HOME].core.is_none();
            simulation.faults = Faults {
                half_open: 1,
                ..Faults::default()
            };
            // Worst case: silence timeout plus grace period plus clock drift.
            let until =
                simulation.now + (limits.silence_max + limits.grace).as_micros() as u64 * 5 / 4 + 100_000;
            while simulation.ends.iter().any(|end| end.core.is_some() && !end.dead) {
                assert!(simulation.now < until, "both ends agree that it is over");
                work(&mut simulation, true);
            }
        }
    }
    for end in [HOME, NODE] {
        let held = simulation.held_max[end];
        assert!(held <= bound, "{held} bytes held, at most {bound}: {limits:?}");
    }
    if ending == Ending::Settles {
        for end in &simulation.ends {
            let traffic = end.core.as_ref().expect("it lives").traffic();
            assert_eq!(traffic.waiting_bytes, 0, "nothing is left over");
        }
    }
    drop(named);
    simulation.events
}

#[test]
fn every_frame_arrives_once_and_in_order_whatever_happens_to_connections() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    if let Some(seed) = number("AFIELD_SIM_SEED") {
        run(seed);
        return;
    }
    let wanted: u64 = number("AFIELD_SIM_EVENTS").unwrap_or(1_000_000);
    let (mut events, mut seed) = (0, 1);
    while events < wanted {
        events += run(seed);
        seed += 1;
    }
    println!("{events} events in {} runs", seed - 1);
}
