//! Finds a job's workers, the processes for which the supervisor has seen no `execve`, and samples all processes.
//!
//! Intercepting `fork` would slow down every short-lived child. Workers at home are therefore found in `/proc`, and
//! those on nodes in the agent's reports.
//!
//! A process at home is missed if it becomes an orphan right after its fork, or once the job's processes
//! number three quarters of `ulimit -n`.

use std::io;
use std::time::Duration;

use afield_abi::semaphore::PATH_PREFIX;
use afield_home_sys::proc::{self, ProcessTree, Status};
use afield_linux::{Pid, pidfd};
use afield_proto::messages::RemoteProgress;
use afield_sched::{Activity, Program, WORKER_CPU_MIN};

use crate::caller::{self, Usage};
use crate::event_loop::Supervisor;
use crate::programs::Tracking;

/// Round trips that a worker of a pool needs to take a task and to return its result.
const TRIPS_PER_TASK: u64 = 12;

/// Number of round trips in one sample from which it matters whether a process shares a lock.
const TRIPS_MIN: u64 = 12;

/// Number of forks and changes to files from which a guest is tracked although it has hardly computed.
const WAITS_MIN: u64 = 32;

/// Number of ancestors among which the process that feeds a worker is sought. A fork server may be in between.
const FEEDER_DISTANCE_MAX: usize = 3;

/// A process's event counts at its previous sample on its current machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// Voluntary context switches at home, round trips on a node.
    waits: u64,
    preemptions: u64,
    reads: u64,
    writes: u64,
    /// The calls of the process that feeds its pool, if they were counted.
    feeder_calls: Option<u64>,
    file_trips: u64,
    forks: u32,
    /// The totals of the exited descendants when it last forked.
    exited: Option<(u64, Duration)>,
    was_runnable: bool,
}

impl Counters {
    pub fn at_home(process: Pid) -> io::Result<Self> {
        let status = Status::of(process)?;
        let (reads, writes) = io_calls(&format!("{process}/io"))?;

        Ok(Self {
            waits: status.number("voluntary_ctxt_switches").unwrap_or(0),
            preemptions: status.number("nonvoluntary_ctxt_switches").unwrap_or(0),
            reads,
            writes,
            ..Self::default()
        })
    }

    /// Takes a sample of a process at home. `pool` returns the calls of its pool's feeder so far, and the pool's size.
    fn advance(
        &mut self,
        process: Pid,
        memory: u64,
        pool: impl FnOnce() -> Option<(u64, u64)>,
    ) -> io::Result<Activity> {
        let before = std::mem::replace(self, Self::at_home(process)?);
        let waits = self.waits.saturating_sub(before.waits);

        // Reads and writes are streamed, unless they happen under a lock. A busy pool never waits for its tasks.
        let mut tasks = self
            .reads
            .saturating_sub(before.reads)
            .min(self.writes.saturating_sub(before.writes));
        let shares_lock = tasks > 0 && maps_semaphore(process);

        // The kernel counts the calls on files too, but only tasks have a counterpart in the feeder.
        if let Some((calls, size)) = shares_lock.then(pool).flatten() {
            self.feeder_calls = Some(calls);
            let fed = before
                .feeder_calls
                .map_or(0, |earlier| calls.saturating_sub(earlier));
            tasks = tasks.min(fed.div_ceil(size.max(1)));
        }
        Ok(Activity {
            memory,
            trips: if shares_lock {
                waits.max(tasks * TRIPS_PER_TASK)
            } else {
                waits
            },
            blocks: waits > self.preemptions.saturating_sub(before.preemptions),
            shares_lock,
            ..Activity::default()
        })
    }
}

/// Returns the reads and writes that an `io` file in `/proc` counts. Not every kernel has these files.
fn io_calls(entry: &str) -> io::Result<(u64, u64)> {
    let io = proc::empty_if_gone(proc::read(entry))?;
    let calls = |key| io.lines().find_map(|line| line.strip_prefix(key)?.parse().ok());
    Ok((calls("syscr: ").unwrap_or(0), calls("syscw: ").unwrap_or(0)))
}

/// Returns an upper bound on the tasks that `worker`'s pool has been given so far. The pool's feeder is the nearest
/// ancestor with a semaphore, which need not be the parent. It writes each task, and needs two reads for a result.
fn feeder_calls(worker: Pid) -> Option<u64> {
    let ancestors = std::iter::successors(caller::parent(worker), |&pid| caller::parent(pid));
    let feeder = ancestors
        .take(FEEDER_DISTANCE_MAX)
        .find(|&pid| maps_semaphore(pid))?;

    // The totals of the process include the children that it has reaped.
    let mut calls = 0;
    for thread in proc::threads(feeder).ok()? {
        let (reads, writes) = io_calls(&format!("{feeder}/task/{thread}/io")).ok()?;
        calls += writes.max(reads / 2);
    }
    Some(calls)
}

/// Returns whether a process at home, or a deputy for its guest, has a POSIX semaphore.
fn maps_semaphore(process: Pid) -> bool {
    proc::Maps::of(process).is_ok_and(|maps| maps.iter().any(|entry| entry.name.starts_with(PATH_PREFIX)))
}

impl Supervisor {
    /// Starts tracking the unknown children of the job's processes at home. Returns the number of parents examined.
    pub(crate) fn find_workers(&mut self) -> u32 {
        let mut count = 0;
        ProcessTree::LIVE.walk(&self.running.sampled_here(), |pid, parent| {
            let is_tracked = parent.is_none_or(|parent| {
                self.running.get(pid).is_none()
                    && self.context.runs_own_program(pid) == Some(false)
                    && caller::state(pid)
                        .is_some_and(|(_, used)| self.adopt(pid, parent, None, (None, used.cpu)))
            });
            count += u32::from(is_tracked);
            is_tracked
        });
        count
    }

    /// Starts tracking a descendant of `ancestor`, and returns whether that was possible.
    pub(crate) fn adopt(
        &mut self,
        process: Pid,
        ancestor: Pid,
        program: Option<Program>,
        (node, cpu): (Option<usize>, Duration),
    ) -> bool {
        let Some(Ok(pidfd)) = self.running.has_room_for_worker().then(|| pidfd::open(process)) else {
            return false;
        };
        let ancestor = self.running.get(ancestor).map(|running| running.ticket);
        let Some(ticket) = self.placing.adopt(ancestor, program, node, cpu) else {
            return false;
        };

        match self.running.begin(process, ticket, node, Duration::ZERO, pidfd) {
            Ok(running) => running.role = Tracking::Child,
            Err(_) => {
                self.placing.forget(ticket);
                return false;
            }
        }
        true
    }

    /// Counts a forked process that the user has moved from home as a worker, even if it has not computed.
    pub(crate) fn adopt_moved(&mut self, process: Pid) {
        if self.running.get(process).is_none()
            && !self.report.is_guest(process)
            && proc::may_run(process)
            && let Some(parent) = caller::parent(process)
        {
            self.adopt(process, parent, None, (None, Duration::ZERO));
        }
        self.promote(process, Duration::MAX);
    }

    /// Starts tracking a guest's child that has come home, for example to open a semaphore. Its parent may still be
    /// on a node, where `find_workers` does not look.
    pub(crate) fn adopt_returned(&mut self, process: Pid) {
        if self.running.get(process).is_none()
            && let (Some(parent), Ok(name)) = (caller::parent(process), proc::name(process))
        {
            let program = Program::new(&name, &[&name]);
            self.adopt(process, parent, Some(program), (None, Duration::ZERO));
        }
    }

    /// Counts a child as a worker once it has computed.
    pub(crate) fn promote(&mut self, process: Pid, cpu: Duration) {
        let Some(running) = self.running.get_mut(process) else {
            return;
        };
        if running.role != Tracking::Child || cpu < WORKER_CPU_MIN {
            return;
        }

        running.role = Tracking::Worker;
        self.report.forked(process, running.started.elapsed());
        // On a node, a program such as a compiler's linker counts as a worker too, but is no pool.
        if running.node.is_none() {
            self.workers_max = self.workers_max.max(self.running.workers().count() as u32);
        }
        if let Some(parent) = caller::parent(process).and_then(|parent| self.running.get(parent)) {
            self.placing.has_workers(parent.ticket);
        }
    }

    /// Returns whether a process uses home's CPUs as a guest of the embedded node, for which the agent sends samples.
    pub(crate) fn is_embedded(&self, process: Pid) -> bool {
        self.spread.jail.is_none() && self.report.command_on(process, None).is_some()
    }

    /// Records a sample of a process, if it runs at home.
    pub(crate) fn sample_at_home(&mut self, process: Pid, used: Usage) {
        if self.is_embedded(process) {
            return;
        }

        let Some(running) = self
            .running
            .get_mut(process)
            .filter(|running| running.node.is_none())
        else {
            return;
        };
        let (used, ticket, is_child) = (
            used.since(running.before),
            running.ticket,
            running.role == Tracking::Child,
        );
        running.used = used;

        // A young program will probably exit before it could migrate. An error means that the process has exited.
        if running.role != Tracking::Program || running.started.elapsed() >= crate::balance::PERIOD {
            let mut counters = running.counters;
            let pool = || Some((feeder_calls(process)?, self.placing.lock_sharers()));
            if let Ok(activity) = counters.advance(process, used.memory, pool)
                && let Some(running) = self.running.get_mut(process)
            {
                running.counters = counters;
                self.placing.record_activity(ticket, activity);
            }
        }
        self.placing.record_progress(ticket, used.cpu, used.is_runnable);

        if is_child && self.context.runs_own_program(process) == Some(false) {
            self.promote(process, used.cpu);
        }
        if !self.report.is_guest(process) {
            if let Some(reason) = self.placing.obstacle(ticket) {
                self.report.remains(process, reason);
            }
            self.report.progress(process, used.cpu);
        }
    }

    /// Records a sample of a guest on the node with this index, or on the embedded node in place of home.
    pub(crate) fn sample_on_node(&mut self, node: Option<usize>, guest: &RemoteProgress) {
        let process = guest.pid;
        // The process may have moved or ended since the node answered.
        let Some(command) = self.report.command_on(process, node) else {
            return;
        };

        let may_wait = guest.file_trips + u64::from(guest.forks) >= WAITS_MIN;
        if self.running.get(process).is_none()
            && (guest.cpu >= WORKER_CPU_MIN || guest.children > 1 || may_wait)
        {
            let words: Vec<&str> = command.split(' ').collect();
            let program = Program::new(words[0].as_bytes(), &words);
            self.adopt(process, guest.job, Some(program), (node, guest.cpu));
        }
        self.promote(process, guest.cpu);
        self.report.progress(process, guest.cpu);
        self.report.set_guest_memory(process, guest.memory_bytes);

        let Some(running) = self
            .running
            .get_mut(process)
            .filter(|running| running.node == node)
        else {
            return;
        };

        // Children that are too short to be tracked count for the process that keeps starting them.
        let earlier = running.counters.exited.unwrap_or(guest.exited);
        let exited = if guest.forks == running.counters.forks {
            earlier
        } else {
            guest.exited
        };
        let counters = Counters {
            exited: Some(exited),
            waits: guest.trips,
            file_trips: guest.file_trips,
            forks: guest.forks,
            was_runnable: guest.is_runnable,
            ..Counters::default()
        };
        let before = std::mem::replace(&mut running.counters, counters);
        let trips = guest.trips.saturating_sub(before.waits);
        let activity = Activity {
            memory: guest.memory_bytes,
            trips,
            file_trips: guest.file_trips.saturating_sub(before.file_trips),
            child_trips: exited.0.saturating_sub(earlier.0),
            child_cpu: exited.1.saturating_sub(earlier.1),
            blocks: false,
            shares_lock: trips >= TRIPS_MIN && maps_semaphore(process),
            // One burst of children is balanced like any workers.
            launching: if (1..guest.forks).contains(&before.forks) {
                guest.children
            } else {
                0
            },
        };

        let is_ready = running.role != Tracking::Program && guest.is_runnable && before.was_runnable;
        self.placing.record_activity(running.ticket, activity);
        self.placing.record_progress(running.ticket, guest.cpu, is_ready);
    }
}
