//! Decides when to start a second copy of a program that is making slow progress on its node.
//!
//! A copy starts from the beginning, so it must be expected to do all of the work before the original does the
//! rest. It uses only a CPU that has been idle for a while, as at the end of a build.

use std::time::Duration;

use super::{NodeId, Planner, Site, Ticket, TrackedProgram, compute_seconds};

/// Assumed overhead, in seconds, of duplicating a slow program: opening a session with the other machine, and
/// applying the duplicate's file changes at home.
const COPY_SECONDS: f64 = 0.5;

/// Assumed number of round trips to home that the duplicate of a slow program makes. It starts with no cached
/// file lookups.
const COPY_ROUND_TRIPS: f64 = 200.0;

/// A slow program is duplicated on another machine if its expected remaining time is at least this many times
/// the duplicate's total time.
const GAIN_FACTOR: f64 = 1.2;

/// Minimum time that a program must have run before the planner judges whether it is slow enough to start a
/// second copy.
const AGE_MIN: Duration = Duration::from_secs(1);

/// A proposal to start a second copy of a running program.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SecondCopy {
    pub original: Ticket,
    /// The id under which a CPU is reserved for the program's second copy. Pass it to [`Planner::forget`] to
    /// release that CPU.
    pub reservation: Ticket,
    /// The machine on which to start the second copy of the slow program.
    pub site: Site,
}

impl Planner {
    /// Records a program's progress, for deciding whether to start a duplicate on a faster machine. `cpu` is
    /// the CPU time of the program and its descendants on their node, or `None` if the program must not run
    /// twice.
    pub fn record_repeatable(&mut self, ticket: Ticket, cpu: Option<Duration>, now: Duration) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.repeatable = cpu.map(|cpu| (cpu, now.saturating_sub(followed.placed_at)));
        }
    }

    /// Proposes to duplicate the program that is expected to finish last, on a machine that satisfies
    /// `is_usable`. Try [`relocate`](Self::relocate) first: a migrated program keeps its progress, while a
    /// duplicate starts over.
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

    /// Returns two estimates for a program on a node: the seconds until it finishes at its current pace, and
    /// the CPU time that a complete run would take at home.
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
