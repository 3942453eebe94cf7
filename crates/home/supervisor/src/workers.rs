//! Finds a job's workers, the processes for which the supervisor has seen no `execve`, and samples all processes.
//!
//! Intercepting `fork` would slow down every short-lived child. Workers at home are therefore found in `/proc`, and
//! those on nodes in the agent's reports.

use std::io;
use std::time::Duration;

use afield_abi::semaphore::PATH_PREFIX;
use afield_home_sys::proc::{self, Status};
use afield_linux::{Pid, pidfd};
use afield_proto::messages::RemoteProgress;
use afield_sched::{Activity, Program, WORKER_CPU_MIN};

use crate::caller::{self, Usage};
use crate::event_loop::Supervisor;
use crate::programs::Role;

/// Round trips that a worker of a pool needs to take a task and to return its result.
const TRIPS_PER_TASK: u64 = 12;

/// Number of round trips in one sample from which it matters whether a process shares a lock.
const TRIPS_MIN: u64 = 12;

/// A process's event counts at its previous sample on its current machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// Voluntary context switches at home, round trips on a node.
    waits: u64,
    preemptions: u64,
    reads: u64,
    writes: u64,
    forks: u32,
    was_runnable: bool,
}

impl Counters {
    pub fn at_home(process: Pid) -> io::Result<Self> {
        let status = Status::of(process)?;
        // Not every kernel counts I/O.
        let io = proc::empty_if_gone(proc::read(&format!("{process}/io")))?;
        let calls = |key| io.lines().find_map(|line| line.strip_prefix(key)?.parse().ok());

        Ok(Self {
            waits: status.number("voluntary_ctxt_switches").unwrap_or(0),
            preemptions: status.number("nonvoluntary_ctxt_switches").unwrap_or(0),
            reads: calls("syscr: ").unwrap_or(0),
            writes: calls("syscw: ").unwrap_or(0),
            ..Self::default()
        })
    }

    /// Takes a sample of a process at home.
    fn advance(&mut self, process: Pid, memory: u64) -> io::Result<Activity> {
        let before = std::mem::replace(self, Self::at_home(process)?);
        let waits = self.waits.saturating_sub(before.waits);

        // Reads and writes are streamed, unless they happen under a lock. A busy pool never waits for its tasks.
        let tasks = self
            .reads
            .saturating_sub(before.reads)
            .min(self.writes.saturating_sub(before.writes));
        let shares_lock = tasks > 0 && maps_semaphore(process);
        Ok(Activity {
            memory,
            trips: if shares_lock {
                waits.max(tasks * TRIPS_PER_TASK)
            } else {
                waits
            },
            blocks: waits > self.preemptions.saturating_sub(before.preemptions),
            shares_lock,
            launching: 0,
        })
    }
}

/// Returns whether a process at home, or a deputy for its guest, has a POSIX semaphore.
fn maps_semaphore(process: Pid) -> bool {
    proc::Maps::of(process).is_ok_and(|maps| maps.iter().any(|entry| entry.name.starts_with(PATH_PREFIX)))
}

impl Supervisor {
    /// Starts tracking the unknown children of the job's processes at home. Returns the number of parents examined.
    pub(crate) fn find_workers(&mut self) -> u32 {
        let (mut parents, mut count) = (self.running.sampled_here(), 0);

        while let Some(parent) = parents.pop() {
            count += 1;
            for child in proc::children(parent) {
                if self.running.get(child).is_none()
                    && self.context.runs_own_program(child) == Some(false)
                    && let Some((_, used)) = caller::state(child)
                    && self.adopt(child, parent, None, (None, used.cpu))
                {
                    parents.push(child);
                }
            }
        }
        count
    }

    /// Starts tracking a descendant of `ancestor`, and returns whether that was possible.
    fn adopt(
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
        let Some(ticket) = self.placing.adopt(ancestor, program, (node, cpu)) else {
            return false;
        };

        match self.running.begin(process, (ticket, node), Duration::ZERO, pidfd) {
            Ok(running) => running.role = Role::Child,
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
    fn promote(&mut self, process: Pid, cpu: Duration) {
        let Some(running) = self.running.get_mut(process) else {
            return;
        };
        if running.role != Role::Child || cpu < WORKER_CPU_MIN {
            return;
        }

        running.role = Role::Worker;
        self.report.forked(process, running.started.elapsed());
        if let Some(parent) = caller::parent(process).and_then(|parent| self.running.get(parent)) {
            self.placing.has_workers(parent.ticket);
        }
    }

    /// Records a sample of a process, if it runs at home.
    pub(crate) fn sample_at_home(&mut self, process: Pid, used: Usage) {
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
            running.role == Role::Child,
        );
        running.used = used;

        // A young program will probably exit before it could migrate. An error means that the process has exited.
        if (running.role != Role::Program || running.started.elapsed() >= crate::balance::PERIOD)
            && let Ok(activity) = running.counters.advance(process, used.memory)
        {
            self.placing.record_activity(ticket, activity);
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
        self.review_home_start(process, used.cpu);
    }

    /// Records a sample of a guest on the node with this index.
    pub(crate) fn sample_on_node(&mut self, node: usize, guest: &RemoteProgress) {
        let process = guest.pid;
        // The process may have moved or ended since the node answered.
        let Some(command) = self.report.command_on(process, node) else {
            return;
        };

        if self.running.get(process).is_none() && (guest.cpu >= WORKER_CPU_MIN || guest.children > 1) {
            let words: Vec<&str> = command.split(' ').collect();
            let program = Program::new(words[0].as_bytes(), &words);
            self.adopt(process, guest.job, Some(program), (Some(node), guest.cpu));
        }
        self.promote(process, guest.cpu);
        self.report.progress(process, guest.cpu);

        let Some(running) = self
            .running
            .get_mut(process)
            .filter(|running| running.node == Some(node))
        else {
            return;
        };
        let counters = Counters {
            waits: guest.trips,
            forks: guest.forks,
            was_runnable: guest.is_runnable,
            ..Counters::default()
        };
        let before = std::mem::replace(&mut running.counters, counters);
        let trips = guest.trips.saturating_sub(before.waits);
        let activity = Activity {
            memory: guest.memory_bytes,
            trips,
            blocks: false,
            shares_lock: trips >= TRIPS_MIN && maps_semaphore(process),
            // One burst of children is balanced like any workers.
            launching: if (1..guest.forks).contains(&before.forks) {
                guest.children
            } else {
                0
            },
        };

        let is_ready = running.role != Role::Program && guest.is_runnable && before.was_runnable;
        self.placing.record_activity(running.ticket, activity);
        self.placing.record_progress(running.ticket, guest.cpu, is_ready);
    }
}
