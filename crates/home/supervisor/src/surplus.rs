//! Keeps home's memory from growing with the cluster.
//!
//! A pool that was sized by the cluster's count starts all its workers at home, where each may load its own data. Python's
//! module therefore has each worker ask at [`GATE`] before its initializer runs. As many as home has CPUs start at once.
//! If those stay small, the others follow. Otherwise the others wait until they have been moved to a node.
//! Once the move of a worker has paid, the surplus of the script's later pools leaves from the gate too, whatever its size.
//!
//! A worker waits by asking again. It could not be stopped for a move while its call is pending, and so it also needs no
//! release if the supervisor dies.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_linux::proc::{self, Stat, Status};
use afield_sched::Ticket;

use crate::event_loop::Supervisor;
use crate::placing::spare_memory;
use crate::programs::Tracking;
use crate::report::Reason;
use crate::{caller, semaphores, ties};

/// An impossible pid, for which `sched_getaffinity` fails with `EAGAIN` while the caller is to wait.
pub const GATE: Pid = Pid::new(0x7fff_af1e);

/// The growth of a worker from which its pool's surplus waits for nodes.
const LARGE_BYTES: u64 = 16 << 20;

/// A worker has shown its size once it has computed for this long, or sleeps after half as long.
const SETTLING_TIME: Duration = Duration::from_millis(100);

/// CPU time after which a program of a pool counts as computing, even if it has not asked at the gate.
const STARTUP_CPU_MAX: Duration = Duration::from_secs(1);

/// Minimum interval between two inspections of a pool's workers.
const INSPECTION_INTERVAL: Duration = Duration::from_millis(20);

/// Time without a departure after which waiting workers start at home while it has memory to spare. A pool may need all
/// of its workers.
const WAIT_TIME_MAX: Duration = Duration::from_secs(5);

/// The time in which the memory of such a worker shows.
const LOADING_TIME: Duration = Duration::from_millis(250);

/// The pools that have live workers, by the inode of their newest semaphore.
#[derive(Debug, Default)]
pub(crate) struct Pools {
    by_semaphore: HashMap<u64, Pool>,
    /// The pool of each worker that has asked.
    members: HashMap<Pid, u64>,
}

#[derive(Debug, Default)]
struct Pool {
    /// The workers that have been let start at home, each with its state then.
    started: HashMap<Pid, Start>,
    /// The workers that are waiting or were sent to a node, each with the time of its first question.
    surplus: HashMap<Pid, Instant>,
    /// The most that a started worker has grown, in bytes.
    growth: u64,
    /// Whether the first workers have shown their size.
    has_settled: bool,
    inspected: Option<Instant>,
    /// When a worker was last sent to a node.
    last_sent: Option<Instant>,
    /// Whether a waiting worker could not be moved. Its siblings then hardly can, as when all share a `Barrier`.
    was_refused: bool,
    /// The number of started workers that were at home at that inspection, or have started since.
    at_home: u32,
}

#[derive(Debug, Clone, Copy)]
struct Start {
    at: Instant,
    cpu: Duration,
    bytes: u64,
}

impl Start {
    /// Returns `None` if the process has ended.
    fn of(process: Pid) -> Option<Self> {
        let status = Status::of(process).ok()?;
        let kibibytes: u64 = status.text("RssAnon")?.split_whitespace().next()?.parse().ok()?;
        Some(Self {
            at: Instant::now(),
            cpu: caller::state(process)?.1.cpu,
            bytes: kibibytes << 10,
        })
    }
}

impl Pools {
    /// Records that a move of `process` has failed.
    pub(crate) fn note_refusal(&mut self, process: Pid) {
        if let Some(key) = self.members.get(&process)
            && let Some(pool) = self.by_semaphore.get_mut(key)
        {
            pool.was_refused |= pool.surplus.contains_key(&process);
        }
    }

    /// Forgets a worker that has ended, and its pool with the last one.
    pub(crate) fn remove(&mut self, process: Pid) {
        if let Some(key) = self.members.remove(&process)
            && let Some(pool) = self.by_semaphore.get_mut(&key)
        {
            pool.started.remove(&process);
            pool.surplus.remove(&process);
            if pool.started.is_empty() && pool.surplus.is_empty() {
                self.by_semaphore.remove(&key);
            }
        }
    }
}

impl Pool {
    /// Measures the started workers that are still at home.
    fn inspect(&mut self, is_at_home: impl Fn(Pid) -> bool) {
        if self
            .inspected
            .is_some_and(|at| at.elapsed() < INSPECTION_INTERVAL)
        {
            return;
        }
        self.inspected = Some(Instant::now());

        let mut have_settled = true;
        self.at_home = 0;
        for (&process, start) in self.started.iter().filter(|(process, _)| is_at_home(**process)) {
            let sleeps = Stat::of(process).is_ok_and(|stat| stat.is_in("S"));
            let Some(now) = Start::of(process) else {
                continue;
            };
            self.at_home += 1;
            self.growth = self.growth.max(now.bytes.saturating_sub(start.bytes));
            have_settled &=
                now.cpu >= start.cpu + SETTLING_TIME || sleeps && start.at.elapsed() >= SETTLING_TIME / 2;
        }
        self.has_settled |= have_settled && self.at_home > 0;
    }

    /// Returns whether a worker may start at home. The count has added `extra_cpus` to home's.
    fn admits(&self, process: Pid, home_cpus: u32, extra_cpus: u32) -> bool {
        let Some(beyond) = self.at_home.checked_sub(home_cpus) else {
            return true;
        };
        if self.growth < LARGE_BYTES && self.has_settled {
            return true;
        }

        match self.surplus.get(&process) {
            // A pool that is larger than the count is so by the user's choice.
            None => self.surplus.len() >= extra_cpus as usize,
            Some(since) => {
                let waited = self.last_sent.map_or(*since, |sent| sent.max(*since)).elapsed();
                // These count twice, because the spare memory does not reflect them yet.
                let loading = self
                    .started
                    .values()
                    .filter(|start| start.at.elapsed() < LOADING_TIME);
                let workers = u64::from(beyond) + 1 + loading.count() as u64;

                (self.was_refused && self.has_settled || waited >= WAIT_TIME_MAX)
                    && self.growth.saturating_mul(workers) <= spare_memory()
            }
        }
    }
}

impl Supervisor {
    /// Returns whether a program that a pool has executed at home is still starting, which looks like computing. On a
    /// node, a resource tracker or fork server would then hold a CPU without using it, and a worker would come home for its
    /// semaphores.
    pub(crate) fn is_starting_for_pool(&self, process: Pid) -> bool {
        self.running.get(process).is_some_and(|running| {
            let end = running
                .cpu_at_gate
                .map_or(running.before + STARTUP_CPU_MAX, |cpu| cpu + SETTLING_TIME);
            (running.role, running.node) == (Tracking::Program, None)
                && ties::is_of_pool(process)
                && caller::state(process).is_some_and(|(_, used)| used.cpu < end)
        })
    }

    /// Returns whether a pool's worker, which has not run its initializer yet, has to ask again later.
    pub(crate) fn must_wait(&mut self, process: Pid) -> bool {
        if let Some(running) = self
            .running
            .get_mut(process)
            .filter(|running| running.cpu_at_gate.is_none())
        {
            running.cpu_at_gate = caller::state(process).map(|(_, used)| used.cpu);
        }

        let home_cpus = self.placing.home_cpus();
        let extra_cpus = self.cpus_shown.saturating_sub(home_cpus);
        // A deputy asks for a worker that has arrived on a node.
        if extra_cpus == 0 && !self.placing.expects_workers()
            || self.context.runs_own_program(process) != Some(false)
        {
            return false;
        }
        let Some((key, start)) = self.pool_of(process).zip(Start::of(process)) else {
            return false;
        };
        let Some(ticket) = self.running.get(process).map(|running| running.ticket) else {
            return false;
        };

        let is_pinned = self.placing.obstacle(ticket) == Some(Reason::PinnedHome);
        self.pools.members.insert(process, key);
        let pool = self.pools.by_semaphore.entry(key).or_default();
        pool.inspect(|process| {
            self.running
                .get(process)
                .is_some_and(|running| running.node.is_none())
        });

        if !is_pinned
            && pool.at_home >= home_cpus
            && let Some(memory) = self.placing.proven_memory(ticket)
            && let Some(node) = self
                .placing
                .send_waiting(ticket, memory.max(start.bytes + pool.growth))
        {
            self.send_from_gate(process, key, ticket, node);
            return true;
        }

        if is_pinned || extra_cpus == 0 || pool.admits(process, home_cpus, extra_cpus) {
            pool.surplus.remove(&process);
            pool.started.insert(process, start);
            pool.at_home += 1;
            return false;
        }

        let is_new = !pool.surplus.contains_key(&process);
        pool.surplus.entry(process).or_insert_with(Instant::now);
        if is_new {
            self.report.note(
                process,
                None,
                "waits, because its pool has more workers than home has CPUs",
            );
        }
        if pool.growth >= LARGE_BYTES
            && let Some(node) = self.placing.send_waiting(ticket, start.bytes + pool.growth)
        {
            self.send_from_gate(process, key, ticket, node);
        }
        true
    }

    fn send_from_gate(&mut self, process: Pid, key: u64, ticket: Ticket, node: usize) {
        let pool = self.pools.by_semaphore.entry(key).or_default();
        pool.surplus.entry(process).or_insert_with(Instant::now);
        pool.last_sent = Some(Instant::now());

        self.promote(process, Duration::MAX);
        self.start_move(process, ticket, Some(node));
        self.handle_move_messages();
    }

    /// Identifies the pool of a worker, and starts tracking the worker if necessary.
    fn pool_of(&mut self, process: Pid) -> Option<u64> {
        if let Some(&key) = self.pools.members.get(&process) {
            return Some(key);
        }

        if self.running.get(process).is_none() {
            let (parent, cpu) = (proc::parent(process)?, caller::state(process)?.1.cpu);
            self.adopt(process, parent, None, (None, cpu));
        }
        semaphores::mapped_by(process)
            .into_iter()
            .map(|(inode, _)| inode)
            .max()
    }
}
