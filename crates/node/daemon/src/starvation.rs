//! Tells home when guests with `priority=idle` get almost no CPU time, because the machine is busy.

use std::collections::HashSet;
use std::time::Duration;

use afield_context::Context;
use afield_guests::Guests;
use afield_guests::sys::process;
use afield_linux::Pid;
use afield_linux::machine::Cpus;
use tracing::debug;

use crate::load::{self, CpuUse};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive samples in which the guests must starve. A short burst of other work is no news.
const SAMPLES_MIN: u32 = 5;

/// The part of a CPU below which the guests, all together, count as starving.
const USED_MAX: f64 = 0.1;

/// Samples the session's guests, and reports each at most once while they starve. Returns when home can no
/// longer be notified.
pub fn watch(context: &Context, init: Pid) {
    let mut streak = Streak::default();
    let mut before = None;
    loop {
        std::thread::sleep(SAMPLE_INTERVAL);
        let guests = &context.guests;
        let now = match guests.leaders().is_empty() {
            true => None,
            false => load::sample(guests, init),
        };

        let used = std::mem::replace(&mut before, now).zip(now).map(CpuUse::between);
        let waiting = match used.is_some_and(|used| is_crowded_out(used, Cpus::now().whole())) {
            true => runnable(guests),
            false => Vec::new(),
        };
        for pid in streak.add(waiting) {
            if let Err(error) = context.home.starves(pid) {
                return debug!("notifying home: {error}");
            }
        }
    }
}

fn is_crowded_out(cpu: CpuUse, cpus: u32) -> bool {
    cpu.guests < USED_MAX && cpu.others > f64::from(cpus) - load::CPU_PART_MIN
}

fn runnable(guests: &Guests) -> Vec<Pid> {
    let is_runnable = |thread| process::state(thread) == Some(b'R');
    let pids = guests.leaders().into_iter().map(|leader| leader.pid);
    pids.filter(|pid| guests.threads_of(*pid).into_iter().any(is_runnable))
        .collect()
}

/// The consecutive samples in which some guest has waited for a CPU. It need not be the same one: a script's
/// processes take turns.
#[derive(Debug, Default)]
struct Streak {
    samples: u32,
    /// The guests that have been reported and are still waiting.
    reported: HashSet<Pid>,
}

impl Streak {
    /// Adds a sample, and returns the guests to report.
    fn add(&mut self, mut waiting: Vec<Pid>) -> Vec<Pid> {
        self.samples = match waiting.is_empty() {
            true => 0,
            false => self.samples.saturating_add(1),
        };
        if self.samples < SAMPLES_MIN {
            waiting.clear();
        }

        let before = std::mem::replace(&mut self.reported, waiting.iter().copied().collect());
        waiting.retain(|pid| !before.contains(pid));
        waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_reported_once_after_an_unbroken_wait() {
        let (mut streak, [one, two]) = (Streak::default(), [1, 2].map(Pid::new));
        for _ in 0..2 {
            assert_eq!(streak.add(Vec::new()), []);
            for _ in 1..SAMPLES_MIN {
                assert_eq!(streak.add(vec![two]), []);
            }
        }

        assert_eq!(streak.add(vec![one]), [one]);
        assert_eq!(streak.add(vec![one, two]), [two]);
        assert_eq!(streak.add(vec![one, two]), []);
    }

    #[test]
    fn only_other_programs_crowd_guests_out() {
        let cpu = |guests, others| CpuUse {
            guests,
            others,
            others_without_nice: 0.0,
        };
        assert!(is_crowded_out(cpu(0.02, 3.98), 4));
        assert!(!is_crowded_out(cpu(0.3, 3.7), 4));
        assert!(!is_crowded_out(cpu(0.02, 3.0), 4));
    }
}
