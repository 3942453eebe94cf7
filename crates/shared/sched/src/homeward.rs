//! Decides when to migrate a job home because it mostly waits for round trips.
//!
//! A job's remaining run time is unknown. So the job migrates once its accumulated waiting time equals the
//! cost of migrating. As in the ski rental problem, this costs at most twice as much as the best choice in
//! hindsight.
//!
//! The accumulated time decays while the job is not latency-bound. Each migration doubles the threshold for
//! the next, so that a job with alternating phases does not oscillate.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Minimum fraction of its run time that a job must spend waiting for home to count as latency-bound. The
/// value is low because, on a busy machine, even such a job spends much time waiting for a CPU.
const WAIT_FRACTION_MIN: f64 = 0.4;

/// The decay rate of a job's accumulated time spent waiting for home, in seconds per elapsed second.
///
/// A job migrates home once this total reaches the cost of migrating. The total decays while the job waits
/// little, so that occasional bursts of waiting do not add up to a migration.
const LOSS_DECAY: f64 = 0.4;

/// Minimum ratio of waiting time to CPU time for a job to count as latency-bound.
const WAIT_TO_CPU_RATIO_MIN: f64 = 2.0;

/// Weight of a cache miss in the decision to migrate a job home. Other round trips have weight 1. Misses
/// count less because a program has many at startup and none later.
const MISS_WEIGHT: f64 = 0.5;

/// That weight for a single process. A program that starts on a cold node should size its thread pools there.
const PROCESS_MISS_WEIGHT: f64 = 0.2;

/// The least cost of moving a single process in either direction, in seconds. It also has to fill another cache.
const PROCESS_COST_MIN: f64 = 1.0;

/// Base number of round trips assumed when estimating the cost of migrating a job home. Each process adds
/// `PROCESS_TRIPS`.
const MOVE_TRIPS: u32 = 12;
const PROCESS_TRIPS: u32 = 3;

/// Minimum interval between two samples of a job's round trips and CPU time. The samples show whether the job
/// mostly waits for home.
const TIME_MIN: Duration = Duration::from_millis(50);

/// Cumulative counters of all of a job's processes on their node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JobCounters {
    /// Number of the job's round trips for operations that only home can perform. Cache misses are not
    /// included.
    pub home_trips: u64,
    /// Round trips for cache misses and revalidations on the node.
    pub miss_trips: u64,
    /// CPU time that the job's processes have used on the node.
    pub cpu: Duration,
}

impl JobCounters {
    /// Returns how much each of the job's counters has grown since the sample `before`. The result is clamped
    /// at zero, because counters drop when a process leaves the node or is no longer sampled.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            home_trips: self.home_trips.saturating_sub(before.home_trips),
            miss_trips: self.miss_trips.saturating_sub(before.miss_trips),
            cpu: self.cpu.saturating_sub(before.cpu),
        }
    }

    fn trips(&self) -> u64 {
        self.home_trips.saturating_add(self.miss_trips)
    }

    /// Returns the time that a job spent on round trips to home, if the job would have run better at home.
    ///
    /// That is the case if the round trips took:
    ///
    /// * a large part of `time`, the job's run time on the node,
    /// * at least twice the job's CPU time, and
    /// * at least as long as a migration.
    ///
    /// Cache misses do not count, since the node's cache will be warm next time. Always returns `None` on a
    /// low-latency link.
    pub fn lost(&self, time: Duration, round_trip: Duration) -> Option<Duration> {
        // Cap at the elapsed time, because processes wait concurrently.
        let waited = time.min(round_trip.saturating_mul(self.home_trips.try_into().unwrap_or(u32::MAX)));
        let is_lost = round_trip >= ReturnPolicy::ROUND_TRIP_MIN
            && waited >= round_trip * (MOVE_TRIPS + PROCESS_TRIPS)
            && waited >= time.mul_f64(WAIT_FRACTION_MIN)
            && waited >= self.cpu.mul_f64(WAIT_TO_CPU_RATIO_MIN);
        is_lost.then_some(waited)
    }
}

/// The inputs for estimating the cost of migrating a job home.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MigrationSize {
    /// Number of processes to migrate.
    pub processes: u32,
    /// Total memory of the processes to migrate, in bytes.
    pub memory: u64,
    /// Link bandwidth in bytes per second.
    pub rate: f64,
}

impl MigrationSize {
    /// Estimates the duration of the move, if a round trip takes `trip` seconds.
    fn seconds(&self, trip: f64) -> f64 {
        let trips = f64::from(MOVE_TRIPS) + f64::from(PROCESS_TRIPS) * f64::from(self.processes);
        trips * trip + self.memory as f64 / self.rate.max(1.0)
    }
}

/// How many round trips a job waited for, and over what period. Reported as the reason for migrating it home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// Number of round trips that the job waited for.
    pub trips: u64,
    /// Length of the period over which the job's round trips to home were counted.
    pub time: Duration,
}

/// Tracks one job on a node to decide when it should migrate home.
#[derive(Debug, Clone)]
pub struct ReturnPolicy {
    /// The latest sample of the job: a timestamp, with its round-trip counts and CPU time.
    last: (Duration, JobCounters),
    /// The starting point for measuring the job's waits for home. It holds a timestamp, and the job's
    /// round-trip counts and CPU time at that moment.
    since: (Duration, JobCounters),
    /// The job's accumulated waiting time for round trips, in seconds, counted from the sample `since`. The
    /// job migrates home once this total reaches the estimated cost of migrating.
    lost: f64,
    returns: u32,
    miss_weight: f64,
    cost_min: f64,
}

impl ReturnPolicy {
    /// Minimum round-trip time at which a job is migrated home because of latency. On a faster link, jobs
    /// lose little time waiting. A lower latency is also hard to tell from a busy machine's scheduling
    /// delays.
    pub const ROUND_TRIP_MIN: Duration = Duration::from_millis(8);

    /// Starts tracking how long a job on a node waits for home. `returns` is the number of earlier attempts
    /// to migrate the job home.
    pub fn new(now: Duration, returns: u32) -> Self {
        Self {
            last: (now, JobCounters::default()),
            since: (now, JobCounters::default()),
            lost: 0.0,
            returns,
            miss_weight: MISS_WEIGHT,
            cost_min: 0.0,
        }
    }

    /// Like [`new`](Self::new) for one process, whose counters are `done` so far.
    pub fn for_process(now: Duration, done: JobCounters, returns: u32) -> Self {
        Self {
            last: (now, done),
            since: (now, done),
            miss_weight: PROCESS_MISS_WEIGHT,
            cost_min: PROCESS_COST_MIN,
            ..Self::new(now, returns)
        }
    }

    /// Records an attempt to migrate the job home, successful or not. Each attempt doubles the estimated cost
    /// of the next one, so that the job does not keep moving back and forth.
    pub fn returned(&mut self, now: Duration, done: JobCounters) {
        self.returns += 1;
        self.reset(now, done);
    }

    /// Resets to zero the time that the job has lost to round trips. Called when the job should migrate home
    /// but none of its processes can do so at present.
    pub fn stayed(&mut self, now: Duration, done: JobCounters) {
        self.reset(now, done);
    }

    /// Returns whether the job's round trips since the last sample could make it latency-bound. This is a
    /// cheap first check. If it returns false, the caller can skip measuring the job's CPU time.
    pub fn may_be_latency_bound(&self, now: Duration, done: &JobCounters, round_trip: Duration) -> bool {
        let time = now.saturating_sub(self.last.0);
        let trips = done.since(&self.last.1).trips();
        round_trip >= Self::ROUND_TRIP_MIN
            && round_trip.as_secs_f64() * trips as f64 >= time.as_secs_f64() * WAIT_FRACTION_MIN
    }

    /// Records a job's current counters and decides whether the job should migrate home now. If so, returns
    /// the reason: how many round trips the job waited for, and over what period.
    pub fn sample(
        &mut self,
        now: Duration,
        done: JobCounters,
        round_trip: Duration,
        burden: &MigrationSize,
    ) -> Option<Loss> {
        let time = now.saturating_sub(self.last.0);
        if time < TIME_MIN {
            return None;
        }
        let may_wait = self.may_be_latency_bound(now, &done, round_trip);
        let (_, before) = std::mem::replace(&mut self.last, (now, done));
        let trip = round_trip.as_secs_f64();
        let since = done.since(&before);
        let home = trip * since.home_trips as f64;
        let lack = trip * since.miss_trips as f64;
        let computed = since.cpu.as_secs_f64();
        if !may_wait || home + lack < computed * WAIT_TO_CPU_RATIO_MIN {
            self.lost -= time.as_secs_f64() * LOSS_DECAY;
            if self.lost <= 0.0 {
                self.reset(now, done);
            }
            return None;
        }
        // Correct for processes that wait concurrently.
        let side_by_side = ((home + lack) / time.as_secs_f64()).max(1.0);
        // A creation begins with a lookup, which no cache will ever answer.
        let misses = (lack * self.miss_weight).max(lack.min(home));
        self.lost += (home + misses) / side_by_side;
        let (began, before) = self.since;
        (self.lost >= self.migration_cost(trip, burden)).then(|| Loss {
            trips: done.since(&before).trips(),
            time: now.saturating_sub(began),
        })
    }

    fn reset(&mut self, now: Duration, done: JobCounters) {
        self.last = (now, done);
        self.since = (now, done);
        self.lost = 0.0;
    }

    /// Estimates the seconds needed to migrate the job home. The result is doubled for each earlier attempt,
    /// so that the job does not keep moving back and forth.
    fn migration_cost(&self, trip: f64, burden: &MigrationSize) -> f64 {
        burden.seconds(trip).max(self.cost_min) * f64::from(1u32 << self.returns.min(16))
    }
}

/// Decides when a process that has moved to its files returns to its node.
///
/// Earlier moves raise only the threshold for leaving the node, so a process that alternates ends up there.
#[derive(Debug, Clone)]
pub struct Visit {
    last: JobCounters,
    /// The seconds by which its recent computing exceeds what it would have waited on the node.
    surplus: f64,
    attempts: u32,
}

impl Visit {
    /// Starts tracking a process whose counters are `done` so far.
    pub fn new(done: JobCounters) -> Self {
        Self {
            last: done,
            surplus: 0.0,
            attempts: 0,
        }
    }

    /// Records the process's counters, and what its `children` have done since the last sample. Returns whether it should
    /// return now. If it stays all the same, the next attempt takes twice as much computing.
    pub fn sample(
        &mut self,
        done: JobCounters,
        children: JobCounters,
        round_trip: Duration,
        size: &MigrationSize,
    ) -> bool {
        let trip = round_trip.as_secs_f64();
        let surplus = |part: JobCounters| {
            part.cpu.as_secs_f64()
                - trip * (part.home_trips as f64 + part.miss_trips as f64 * PROCESS_MISS_WEIGHT)
        };
        self.surplus = (self.surplus + surplus(done.since(&self.last)) + surplus(children)).max(0.0);
        self.last = done;

        let returns = self.surplus
            >= size.seconds(trip).max(PROCESS_COST_MIN) * f64::from(1u32 << self.attempts.min(8));
        if returns {
            (self.surplus, self.attempts) = (0.0, self.attempts + 1);
        }
        returns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRIP: Duration = Duration::from_millis(20);

    const SMALL: MigrationSize = MigrationSize {
        processes: 2,
        memory: 4 << 20,
        rate: 1e8,
    };

    /// Simulates a job in steps of 100 ms.
    struct Simulation {
        now: Duration,
        done: JobCounters,
        homeward: ReturnPolicy,
    }

    impl Simulation {
        fn new() -> Self {
            Self {
                now: Duration::ZERO,
                done: JobCounters::default(),
                homeward: ReturnPolicy::new(Duration::ZERO, 0),
            }
        }

        /// Simulates up to `steps` steps of 100 ms, adding `each` to the job's counters per step. Returns the
        /// elapsed time if the policy decides to migrate the job home.
        fn advance(
            &mut self,
            steps: u32,
            each: JobCounters,
            trip: Duration,
            burden: &MigrationSize,
        ) -> Option<Duration> {
            let began = self.now;
            for _ in 0..steps {
                self.now += Duration::from_millis(100);
                self.done.home_trips += each.home_trips;
                self.done.miss_trips += each.miss_trips;
                self.done.cpu += each.cpu;
                if self.homeward.sample(self.now, self.done, trip, burden).is_some() {
                    return Some(self.now - began);
                }
            }
            None
        }
    }

    fn waits(home_trips: u64, lack_trips: u64, cpu_ms: u64) -> JobCounters {
        JobCounters {
            home_trips,
            miss_trips: lack_trips,
            cpu: Duration::from_millis(cpu_ms),
        }
    }

    #[test]
    fn waiting_job_returns_once_waits_outweigh_the_move() {
        let after = Simulation::new().advance(100, waits(4, 1, 5), TRIP, &SMALL);
        assert_eq!(after, Some(Duration::from_millis(500)));
        let large = MigrationSize {
            memory: 1 << 30,
            ..SMALL
        };
        let after = Simulation::new()
            .advance(1000, waits(4, 1, 5), TRIP, &large)
            .unwrap();
        assert!(
            after > Duration::from_secs(8) && after < Duration::from_secs(16),
            "{after:?}"
        );
    }

    #[test]
    fn cpu_bound_job_stays_despite_waits() {
        // Eight concurrent compilers, each of which waits a little.
        assert_eq!(
            Simulation::new().advance(1000, waits(10, 10, 600), TRIP, &SMALL),
            None
        );
        assert_eq!(
            Simulation::new().advance(1000, waits(1, 0, 80), TRIP, &SMALL),
            None
        );
        // A sleeping job.
        assert_eq!(
            Simulation::new().advance(1000, waits(1, 0, 0), TRIP, &SMALL),
            None
        );
    }

    #[test]
    fn departing_process_does_not_trigger_a_return() {
        let mut job = Simulation::new();
        assert_eq!(job.advance(1, waits(1000, 0, 5000), TRIP, &SMALL), None);
        job.done = JobCounters::default();
        assert_eq!(job.advance(100, waits(0, 0, 0), TRIP, &SMALL), None);
    }

    #[test]
    fn program_startup_does_not_trigger_a_return() {
        let mut job = Simulation::new();
        assert_eq!(job.advance(6, waits(0, 5, 5), TRIP, &SMALL), None);
        assert_eq!(job.advance(1000, waits(0, 0, 100), TRIP, &SMALL), None);
    }

    #[test]
    fn mostly_waiting_job_prefers_home() {
        let second = Duration::from_secs(1);
        assert_eq!(waits(45, 5, 50).lost(second, TRIP), Some(second.mul_f64(0.9)));
        // In order: CPU-bound, mostly asleep, cold cache, short-lived, and a nearby node.
        assert_eq!(waits(45, 5, 500).lost(second, TRIP), None);
        assert_eq!(waits(45, 5, 50).lost(second * 10, TRIP), None);
        assert_eq!(waits(5, 45, 50).lost(second, TRIP), None);
        assert_eq!(waits(5, 0, 5).lost(second / 10, TRIP), None);
        assert_eq!(waits(5000, 0, 5).lost(second, TRIP / 100), None);
    }

    #[test]
    fn a_near_node_is_as_good_as_home() {
        let near = Duration::from_micros(200);
        assert_eq!(
            Simulation::new().advance(1000, waits(500, 0, 5), near, &SMALL),
            None
        );
    }

    #[test]
    fn a_process_moves_sooner_for_changes_than_for_misses() {
        let after = |each| {
            let mut process = Simulation::new();
            process.homeward = ReturnPolicy::for_process(Duration::ZERO, JobCounters::default(), 0);
            process
                .advance(100, each, TRIP, &SMALL)
                .map(|time| time.as_secs())
        };
        assert_eq!(
            [waits(4, 0, 5), waits(0, 4, 5), waits(2, 0, 60)].map(after),
            [Some(1), Some(6), None]
        );
    }

    #[test]
    fn a_visitor_returns_if_it_would_compute_more_than_wait() {
        let attempts = |trips: u64, cpu_ms: u64, children| {
            let mut visit = Visit::new(JobCounters::default());
            let returns =
                |step: &u64| visit.sample(waits(trips * step, 0, cpu_ms * step), children, TRIP, &SMALL);
            (1..30).filter(returns).collect::<Vec<_>>()
        };
        assert_eq!(attempts(0, 250, waits(0, 0, 0)), [4, 12, 28]);
        assert_eq!(attempts(0, 0, waits(0, 0, 250)), [4, 12, 28]);
        // Unpacking keeps a CPU busy once it no longer waits.
        assert!(attempts(100, 250, waits(0, 0, 0)).is_empty());
        assert!(attempts(0, 0, waits(0, 0, 0)).is_empty());
    }

    #[test]
    fn alternating_job_does_not_oscillate() {
        let mut job = Simulation::new();
        let mut returns = Vec::new();
        for _ in 0..500 {
            job.advance(50, waits(0, 0, 100), TRIP, &SMALL);
            if job.advance(50, waits(4, 1, 5), TRIP, &SMALL).is_some() {
                returns.push(job.now);
                job.homeward.returned(job.now, job.done);
            }
        }
        // Few migrations in over an hour, at increasing intervals.
        assert!((2..=12).contains(&returns.len()), "{returns:?}");
        let last = returns
            .last_chunk()
            .map(|[before, last]: &[Duration; 2]| *last - *before);
        assert!(last > Some(Duration::from_secs(300)), "{returns:?}");
    }
}
