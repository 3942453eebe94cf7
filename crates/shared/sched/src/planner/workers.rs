//! Judges running processes by what they do, and by what their siblings have done.
//!
//! A *worker* is a process that was never placed: it was forked without an `execve`, or started on a node. One
//! program forks both long and trivial children, so a child must first compute for [`WORKER_CPU_MIN`]. It is then
//! expected to last as long as the command's earlier workers, in this run or others, or else as long again as it has so
//! far.

use std::time::Duration;

use super::{Planner, Site, Ticket, TrackedProgram};
use crate::{Estimate, Load, Program};

/// CPU time that a process must use before it counts as a worker.
pub const WORKER_CPU_MIN: Duration = Duration::from_millis(30);

/// Time for which a worker is observed before it may migrate.
const OBSERVATION: Duration = Duration::from_millis(250);

/// The CPU time of a command's earlier workers from which its new ones move without that observation.
const FAMILIAR_CPU_MIN: Duration = Duration::from_millis(200);

/// Seconds that the node and home need to pass on and serve a request, in addition to the network's round trip. On a
/// fast link this is most of the wait.
const SERVICE_SECONDS: f64 = 250e-6;

/// Number of round trips that say nothing about their rate, such as those for a worker's first task.
const TRIPS_IGNORED: f64 = 24.0;

/// Bound on the size that a node may report for a process, so that sums cannot overflow.
const MEMORY_MAX: u64 = 1 << 44;

/// A process's behaviour since its previous sample, apart from its CPU time.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Activity {
    /// Resident memory in bytes.
    pub memory: u64,
    /// The round trips to home that it made, or would have made on a node.
    pub trips: u64,
    /// The part of `trips` that it made for files, and so without holding a pool's lock.
    pub file_trips: u64,
    /// Whether it gave up its CPU more often than it was preempted. A busy machine then hardly slows it down.
    pub blocks: bool,
    /// Whether it shares a semaphore. The workers of a pool hold one during their round trips, and so delay each other.
    pub shares_lock: bool,
    /// The number of its children on its node, if it has started any since the previous sample.
    pub launching: u32,
    /// If it has started any, the round trips and the CPU time of the children that have exited.
    pub child_trips: u64,
    pub child_cpu: Duration,
}

/// The ratio of a process's round trips to its CPU time. Each sample halves the weight of the earlier ones.
#[derive(Debug, Default)]
pub(super) struct TripRate {
    trips: f64,
    file_trips: f64,
    cpu_seconds: f64,
}

impl TripRate {
    pub(super) fn record(&mut self, activity: &Activity, cpu: Duration) {
        self.trips = self.trips / 2.0 + activity.trips as f64;
        self.file_trips = self.file_trips / 2.0 + activity.file_trips as f64;
        self.cpu_seconds = self.cpu_seconds / 2.0 + cpu.as_secs_f64();
    }

    /// Returns the seconds spent waiting for home per second of computing on a node.
    pub(super) fn overhead(&self, node: &Load) -> f64 {
        let per_second = (self.trips - TRIPS_IGNORED).max(0.0) / self.cpu_seconds.max(0.01);
        per_second * (node.round_trip.as_secs_f64() + SERVICE_SECONDS)
    }
}

impl Planner {
    /// Starts tracking a descendant of `ancestor` that has used `cpu` at `site`. `program` is `None` if it runs the
    /// ancestor's program. Returns `None` for the steps of a compiler, which stay with their driver.
    pub fn adopt(
        &mut self,
        ancestor: Option<Ticket>,
        program: Option<Program>,
        site: Site,
        cpu: Duration,
        now: Duration,
    ) -> Option<Ticket> {
        let above = ancestor.and_then(|ticket| self.tickets.get(&ticket.0));
        let above = above.map(|above| &above.program);
        // A job that prefers its one node has no better place for the processes there.
        if above.is_some_and(|above| above.is_compiler) || site != Site::Home && self.home_penalty > 1.0 {
            return None;
        }

        let mut program = program.or_else(|| above.cloned())?;
        program.is_driver = false;
        let nothing = Estimate {
            cpu: Duration::ZERO,
            memory: 0,
            waits: 0.0,
            bytes: 0.0,
            runs: 1,
            executes: false,
        };
        let is_familiar = site == Site::Home && self.profiles.worker_cpu(&program) >= FAMILIAR_CPU_MIN;
        let ticket = self.track(program, &nothing, site, now);

        let home_speed = self.home.speed();
        let machine = self.machine(site);
        let cpu = cpu.mul_f64((machine.speed() / home_speed).clamp(0.01, 100.0));
        if let (Site::Node(_), Some((load, _))) = (site, &mut machine.report) {
            // The report counted this process as another job's.
            load.busy = (load.busy - 1.0).max(0.0);
        }

        let worker = self.tickets.get_mut(&ticket.0)?;
        worker.is_worker = true;
        worker.last_sample = (cpu, now);
        worker.is_familiar = is_familiar;
        worker.cooldown_until = if is_familiar { now } else { now + OBSERVATION };
        Some(ticket)
    }

    /// Returns whether a running program has had workers that are worth moving as soon as they start.
    pub fn expects_workers(&self) -> bool {
        let mut programs = self.tickets.values().filter(|followed| !followed.is_worker);
        programs.any(|followed| self.profiles.worker_cpu(&followed.program) >= FAMILIAR_CPU_MIN)
    }

    /// Returns the expected memory of a new worker that is worth moving before it has computed, because the move of its
    /// predecessor in this job has paid.
    pub fn proven_memory(&self, ticket: Ticket) -> Option<u64> {
        let (worker, (program, memory)) = (self.tickets.get(&ticket.0)?, self.proven.as_ref()?);
        (worker.is_familiar && worker.program == *program).then_some(*memory)
    }

    /// Remembers the CPU time of a worker that has ended. `cpu` is its last known time on its last machine.
    pub(super) fn learn_worker(&mut self, worker: &TrackedProgram, cpu: Duration, now: Duration) {
        let is_on_node = worker.site != Site::Home;
        if worker.moves > 0 {
            // Its pool may have ended before its round trips could bring it home.
            let has_paid =
                is_on_node && cpu >= FAMILIAR_CPU_MIN.max(now.saturating_sub(worker.placed_at) / 3);
            self.proven = has_paid.then(|| (worker.program.clone(), worker.memory));
        }

        // A worker is mostly reaped before its final time can be read.
        let at_home = if is_on_node { Duration::ZERO } else { cpu };
        let cpu = self.computed(worker, now).max(worker.carried + at_home);
        if worker.last_sample.0 >= WORKER_CPU_MIN {
            self.profiles.learn_worker(&worker.program, cpu);
        }
    }

    /// Records that a process has children that compute.
    pub fn has_workers(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.has_workers = true;
        }
    }

    /// Records a sample of a process. Call [`record_progress`](Self::record_progress) afterwards.
    pub fn record_activity(&mut self, ticket: Ticket, activity: Activity) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.activity = activity;
            followed.memory = followed.memory.max(activity.memory.min(MEMORY_MAX));
        }
    }

    /// Returns the seconds that a process waits for home per second of computing at `site`.
    pub(super) fn overhead(&self, followed: &TrackedProgram, site: Site) -> f64 {
        let report = site
            .node_index()
            .and_then(|node| self.nodes[node].report.as_ref());
        report.map_or(0.0, |(load, _)| followed.trips.overhead(load))
    }

    /// Returns the part of that overhead for which a process may hold its pool's lock.
    pub(super) fn overhead_under_lock(&self, followed: &TrackedProgram, site: Site) -> f64 {
        self.overhead(followed, site)
            * (1.0 - followed.trips.file_trips / followed.trips.trips.max(1.0)).max(0.0)
    }

    /// Returns the number of computing processes that take their tasks under a lock.
    pub fn lock_sharers(&self) -> usize {
        let takes_tasks = |followed: &&TrackedProgram| match followed.is_worker {
            true => followed.last_sample.0 >= WORKER_CPU_MIN,
            false => followed.activity.shares_lock && !followed.has_workers,
        };
        self.tickets.values().filter(takes_tasks).count()
    }

    /// Returns the total overhead of the processes that share a lock, once the current moves have ended.
    pub(super) fn lock_overhead(&self) -> f64 {
        let sharers = self
            .tickets
            .values()
            .filter(|followed| followed.activity.shares_lock);
        sharers
            .map(|followed| self.overhead_under_lock(followed, followed.moving_to.unwrap_or(followed.site)))
            .sum()
    }
}
