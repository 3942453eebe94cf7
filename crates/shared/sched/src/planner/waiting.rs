//! Finds the processes that mostly wait for home on a distant node.
//!
//! A process's remaining time is unknown, so it comes home once it has waited for as long as the move takes. As in the ski
//! rental problem, this costs at most twice as much as the best choice in hindsight.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Activity, Planner, Site, Ticket, TrackedProgram};

/// A shorter round trip is hard to tell from a busy machine's scheduling delays.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(8);

/// This is low because cache misses and waits for a CPU do not count.
const WAIT_FRACTION_MIN: f64 = 0.4;

const WAIT_TO_CPU_RATIO_MIN: f64 = 2.0;

/// The least cost of a move in seconds. The process may also have to fill another cache.
const MOVE_SECONDS_MIN: f64 = 1.0;

/// Returns whether work that has made `trips` round trips and used `cpu` within `time` is bound by the link's latency.
fn mostly_waits(trips: u64, round_trip: Duration, cpu: Duration, time: Duration) -> bool {
    let waited = round_trip.as_secs_f64() * trips as f64;
    round_trip >= ROUND_TRIP_MIN
        && waited >= time.as_secs_f64() * WAIT_FRACTION_MIN
        && waited >= cpu.as_secs_f64() * WAIT_TO_CPU_RATIO_MIN
}

/// The round trips of a process in the recent periods in which it mostly waited, and their length.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub trips: u64,
    pub time: Duration,
}

impl Loss {
    /// Adds a sample that covers `time`, in which the process has used `cpu`.
    pub(super) fn record(
        &mut self,
        activity: &Activity,
        round_trip: Duration,
        cpu: Duration,
        time: Duration,
    ) {
        let trips = activity.trips.saturating_add(activity.child_trips);
        if mostly_waits(trips, round_trip, cpu.saturating_add(activity.child_cpu), time) {
            self.trips = self.trips.saturating_add(trips);
            // Children report their round trips at once, when they exit.
            self.time += time.max(
                round_trip
                    .mul_f64(trips.min(u16::MAX.into()) as f64)
                    .min(4 * time),
            );
        } else if !self.time.is_zero() {
            // Occasional bursts must not add up to a move.
            let left = self.time.saturating_sub(time.mul_f64(WAIT_FRACTION_MIN));
            self.trips = (self.trips as f64 * left.div_duration_f64(self.time)) as u64;
            self.time = left;
        }
    }
}

impl Planner {
    /// Returns the waits of a process, if they are a reason to bring it home.
    pub fn loss(&self, ticket: Ticket, now: Duration) -> Option<Loss> {
        let followed = self.tickets.get(&ticket.0)?;
        self.has_waited_too_long(followed, now).then_some(followed.loss)
    }

    pub(super) fn has_waited_too_long(&self, followed: &TrackedProgram, now: Duration) -> bool {
        let waited = followed.loss.time.as_secs_f64();
        waited >= MOVE_SECONDS_MIN
            && waited >= self.move_seconds(followed, Site::Home, now)
            // These are placed with their waits in mind, and share CPUs to make up for them.
            && !afield_programs::is_build_step(followed.program.name().as_bytes())
    }
}
