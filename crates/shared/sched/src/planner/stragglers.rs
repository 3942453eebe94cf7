//! Decides when to start a second copy of a slow program on another machine.
//!
//! The copy starts from the beginning, and must still be expected to finish before the original. A copy uses
//! only a CPU that has been idle for a while, as at the end of a build.

use std::time::Duration;

use super::{NodeId, Planner, Site, Ticket, TrackedProgram, compute_seconds};

/// Assumed overhead of running a second copy of a slow program, in seconds. It covers connecting to the other
/// machine and applying the copy's file changes at home.
const COPY_SECONDS: f64 = 0.5;

/// Assumed number of round trips to home that a program makes when it starts with no cached file lookups.
/// Used to estimate whether a slow program would finish sooner if started again on another machine.
const COPY_ROUND_TRIPS: f64 = 200.0;

/// Minimum speedup for starting a second copy of a slow program on another machine. The speedup is the
/// original's expected remaining time, divided by the copy's expected total time.
const GAIN_FACTOR: f64 = 1.2;

/// Minimum run time before a program can be judged too slow. The planner may then start a second copy of the
/// program on another machine.
const AGE_MIN: Duration = Duration::from_secs(1);

/// A proposal to start a second copy of a running program.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SecondCopy {
    pub original: Ticket,
    /// The CPU reservation for a speculative duplicate of a slow program. Pass it to [`Planner::forget`] to
    /// release the CPU.
    pub reservation: Ticket,
    /// The machine on which to start a speculative duplicate of a slow program.
    pub site: Site,
}

impl Planner {
    /// Records how much CPU time a program and its descendants have used on their node.
    ///
    /// If progress is slow, the planner may start a second copy on a faster machine. Pass `None` as `cpu` if
    /// the program must not run twice.
    pub fn record_repeatable(&mut self, ticket: Ticket, cpu: Option<Duration>, now: Duration) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.repeatable = cpu.map(|cpu| (cpu, now.saturating_sub(followed.placed_at)));
        }
    }

    /// Proposes starting a second copy of the program that is expected to finish last.
    ///
    /// Only machines that satisfy `is_usable` are considered for the copy. Try [`relocate`](Self::relocate)
    /// first: a migrated program keeps its progress, while a copy starts over.
    pub fn second_copy(&mut self, is_usable: impl Fn(Site) -> bool, now: Duration) -> Option<SecondCopy> {
        let forecasts = self.tickets.iter();
        let (ticket, followed, (seconds_left, whole)) = forecasts
            .filter_map(|(&ticket, followed)| Some((ticket, followed, self.forecast(followed, now)?)))
            .max_by(|(first, _, one), (second, _, other)| {
                one.0.total_cmp(&other.0).then(first.cmp(second))
            })?;
        let nodes = (0..).map(|number| Site::Node(NodeId(number))).zip(&self.nodes);
        let machines = [(Site::Home, &self.home)].into_iter().chain(nodes);
        let times = machines.filter_map(|(site, machine)| {
            let (load, _) = machine.report.as_ref()?;
            let is_possible = site != followed.site
                && is_usable(site)
                && machine.is_free_for_long(now)
                && machine.cpu >= self.profiles.required_cpu(&followed.program)
                && load.memory_free.saturating_sub(machine.recent_memory) >= followed.memory;
            let overhead = COPY_SECONDS + COPY_ROUND_TRIPS * load.round_trip.as_secs_f64();
            is_possible.then(|| (overhead + compute_seconds(whole, self.home.speed(), load), site))
        });
        let (seconds, site) = times.min_by(|one, other| one.0.total_cmp(&other.0))?;
        if seconds_left < seconds * GAIN_FACTOR {
            return None;
        }
        let (original, program) = (Ticket(ticket), followed.program.clone());
        self.record_repeatable(original, None, now);
        let estimate = self.profiles.estimate(&program);
        let reservation = self.track(program, &estimate, site, now);
        Some(SecondCopy {
            original,
            reservation,
            site,
        })
    }

    /// Estimates the remaining time and the total work of a program on a node. The remaining time is in
    /// seconds, at the program's current pace. The total work is the CPU time of a complete run at home.
    fn forecast(&self, followed: &TrackedProgram, now: Duration) -> Option<(f64, Duration)> {
        let (Site::Node(node), Some((cpu, age)), 0) = (followed.site, followed.repeatable, followed.moves)
        else {
            return None;
        };
        let speed = (self.nodes[node.index()].speed() / self.home.speed()).clamp(0.01, 100.0);
        let done = (cpu.as_secs_f64() * speed).max(0.001);
        let expected = self.profiles.estimate(&followed.program).cpu.as_secs_f64();
        // A program that has exceeded its estimate is expected to run as long again.
        let whole = if done < expected {
            expected.max(1.1 * done)
        } else {
            2.0 * done
        };
        let left = age.as_secs_f64() * whole / done - now.saturating_sub(followed.placed_at).as_secs_f64();
        (age >= AGE_MIN).then_some((left, Duration::try_from_secs_f64(whole).ok()?))
    }
}
