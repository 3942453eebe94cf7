//! Records which of a job's programs ran on which machine. This module does no I/O. All times are relative to
//! the job's start.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use afield_linux::Pid;
use afield_proto::activity::{GuestEvent, HOME, Traffic};
use afield_sched::WORKER_CPU_MIN;

use super::reason::Reason;

/// Maximum number of finished entries stored for a job's timeline. Each is a period during which one program
/// ran on one machine.
pub const RUNS_MAX: usize = 500_000;

/// The CPU time assumed for a program at home that ended before it was sampled.
const CPU_MIN: Duration = Duration::from_millis(1);

/// The resources that a job has used on one machine.
#[derive(Debug, Default)]
pub struct Machine {
    pub name: String,
    /// Number of CPUs, or 0 if the machine has not reported it.
    pub cpus: u32,
    /// The round-trip time between home and this machine.
    pub round_trip: Duration,
    /// Whether the node has been requested, and not granted yet.
    pub is_pending: bool,
    /// Number of programs that started on this machine.
    pub programs: u64,
    /// Number of forked workers that ended on this machine.
    pub workers: u64,
    /// Number of moved processes that were lost with this machine.
    pub lost: u64,
    /// CPU time used on this machine by the job's programs that are no longer running there.
    cpu: Duration,
}

/// The event with which a program began running on a machine: an `execve`, a fork or a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunStart {
    /// A process at home called `execve`, and afield's scheduler chose this machine for the program.
    Placed,
    /// The process was forked on this machine, and has not yet called `execve`.
    Forked,
    /// The program runs on this node because a guest that was already there called `execve`.
    Executed,
    /// The process migrated from the machine with this index.
    Moved(usize),
}

/// The period during which one program ran on one machine.
#[derive(Debug, Clone)]
pub struct Run {
    pub pid: Pid,
    pub command: String,
    /// The machine on which the program ran, as an index into the job's list of machines. Home is 0.
    pub machine: usize,
    pub reason: Reason,
    pub origin: RunStart,
    pub start: Duration,
    /// The time at which the program's startup or migration finished, relative to the job's start.
    pub ready: Duration,
    pub end: Duration,
    pub cpu: Duration,
    /// The resident bytes at the last sample on a node.
    pub guest_memory: Option<u64>,
    /// Number of round trips to home that the program made while it ran as a guest.
    pub trips: u64,
    /// The program's `waitpid` status, if it exited on this machine and the status is known.
    pub status: Option<i32>,
    pub has_children: bool,
    /// Whether the process has executed no program since its fork.
    pub is_fork: bool,
    /// The part of `cpu` that was used under earlier reasons.
    pub explained: Duration,
}

impl Run {
    /// Creates the record of a program that has just been assigned to `machine`. The job's summary and
    /// timeline are built from such records.
    pub fn new(pid: Pid, command: String, machine: usize, reason: Reason, now: Duration) -> Self {
        Self {
            pid,
            command,
            machine,
            reason,
            origin: RunStart::Placed,
            start: now,
            ready: now,
            end: now,
            cpu: Duration::ZERO,
            guest_memory: None,
            trips: 0,
            status: None,
            has_children: false,
            is_fork: false,
            explained: Duration::ZERO,
        }
    }
}

/// The running programs of a job, and the totals of those that have finished.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The job's totals for each machine. Index 0 is home, and the rest are nodes.
    pub machines: Vec<Machine>,
    pub running: HashMap<Pid, Run>,
    /// The records of the programs that have ended or migrated. Kept only if a timeline was requested.
    pub finished: Option<Vec<Run>>,
    pub moves: u64,
    /// Number of times that a program has started again.
    pub reruns: u64,
    /// The byte counters of each connection to a node, by connection ID. Each pair holds the first and the
    /// latest reading; the difference is reported as the job's traffic.
    links: HashMap<u64, (Traffic, Traffic)>,
    /// Total payload bytes of the guests' requests to home. This is reported as the job's traffic when the
    /// node runs on the home machine. There is then no network connection to measure.
    pub payload_bytes: u64,
    /// CPU time of the programs that ran at home, keyed by the reason why they were not sent to a node.
    home_cpu: BTreeMap<&'static str, Duration>,
    /// The diagnosis after a move has failed or had to be reversed, unless a process has reached a node since.
    pub refusal: Option<String>,
}

impl Ledger {
    pub fn new<'a>(nodes: impl Iterator<Item = &'a str>, keeps_runs: bool) -> Self {
        let machine = |name: &str| Machine {
            name: name.to_owned(),
            ..Machine::default()
        };
        Self {
            machines: std::iter::once(HOME).chain(nodes).map(machine).collect(),
            finished: keeps_runs.then(Vec::new),
            ..Self::default()
        }
    }

    /// Records that a program has started on a machine or migrated to it. Ends the record of whatever the
    /// same process was running before.
    pub fn begin(&mut self, run: Run) {
        self.end(run.pid, None, run.start);
        if matches!(run.origin, RunStart::Placed | RunStart::Executed) {
            self.machines[run.machine].programs += 1;
        }
        self.running.insert(run.pid, run);
    }

    /// Corrects the record of a program that runs at home although it was assigned to a node.
    pub fn stayed(&mut self, pid: Pid, reason: Reason) -> Option<&Run> {
        let run = self.running.get_mut(&pid).filter(|run| run.machine != 0)?;
        if matches!(run.origin, RunStart::Placed | RunStart::Executed) {
            self.machines[run.machine].programs -= 1;
            self.machines[0].programs += 1;
        }
        (run.machine, run.reason, run.cpu) = (0, reason, Duration::ZERO);
        Some(run)
    }

    /// Changes the reason for which a process at home uses further CPU time there.
    pub fn remains(&mut self, pid: Pid, reason: Reason) {
        if let Some(run) = self.running.get_mut(&pid).filter(|run| run.reason != reason) {
            explain(&mut self.home_cpu, run);
            run.reason = reason;
        }
    }

    /// Attributes the part of the job's CPU time at home that no sample has seen to short-lived processes. Only half
    /// counts, because it includes deputies, and the time of each program after its last sample.
    pub fn add_unseen(&mut self, total: Duration) {
        let unseen = total.saturating_sub(self.cpu(0));
        if unseen >= Duration::from_secs(1) {
            *self.home_cpu.entry(Reason::Forked.diagnosis()).or_default() += unseen / 2;
        }
    }

    /// Removes program `pid` from its node's count of started programs. Call when the node is lost and the
    /// program will restart elsewhere. Returns the program's command line.
    pub fn lost(&mut self, pid: Pid) -> Option<String> {
        let run = self.running.get(&pid)?;
        if matches!(run.origin, RunStart::Placed | RunStart::Executed) {
            self.machines[run.machine].programs -= 1;
        }
        Some(run.command.clone())
    }

    /// Records that process `pid` has stopped running its current program on its current machine. The
    /// program's CPU time is added to that machine's total. Does nothing for an unknown process.
    pub fn end(&mut self, pid: Pid, status: Option<i32>, now: Duration) {
        let Some(mut run) = self.running.remove(&pid) else {
            return;
        };
        (run.end, run.status) = (now.max(run.ready), status);
        let total = &mut self.machines[run.machine].cpu;
        *total = total.saturating_add(run.cpu);
        if run.machine == 0 {
            explain(&mut self.home_cpu, &mut run);
        }
        if run.is_fork && (run.cpu >= WORKER_CPU_MIN || run.origin != RunStart::Forked) {
            self.machines[run.machine].workers += 1;
        }
        if let Some(finished) = self.finished.as_mut().filter(|runs| runs.len() < RUNS_MAX) {
            finished.push(run);
        }
    }

    /// Records `now` as the end time of all programs that are still running when the job ends.
    pub fn end_all(&mut self, now: Duration) {
        for pid in self.running.keys().copied().collect::<Vec<_>>() {
            self.end(pid, None, now);
        }
    }

    /// Adds a guest's fork, migration, exit or other `event` to the job's history. The agent reports these
    /// events.
    pub fn apply(&mut self, pid: Pid, event: GuestEvent, now: Duration) {
        let known = match event {
            GuestEvent::Forked(parent) => parent,
            _ => pid,
        };
        let Some(run) = self.running.get_mut(&known) else {
            return;
        };
        // The event's time comes from a clock that can be set.
        let (machine, now) = (run.machine, now.max(run.ready));
        let next = |command, origin, start| Run {
            is_fork: origin == RunStart::Forked,
            origin,
            ..Run::new(pid, command, machine, Reason::Inherited, start)
        };
        match event {
            GuestEvent::Started => run.ready = now,
            GuestEvent::Forked(_) => {
                run.has_children = true;
                let child = next(run.command.clone(), RunStart::Forked, now);
                self.begin(child);
            }
            GuestEvent::Executed(command) if run.origin == RunStart::Forked => {
                (run.command, run.origin, run.is_fork) = (command, RunStart::Executed, false);
                self.machines[machine].programs += 1;
            }
            GuestEvent::Executed(command) => {
                // A node reports CPU time per process, so it all goes to the process's last program.
                let cpu = std::mem::take(&mut run.cpu);
                self.begin(Run {
                    cpu,
                    ..next(command, RunStart::Executed, now)
                });
            }
            GuestEvent::Moved { to, pause, node, .. } => {
                let start = now.saturating_sub(pause).max(run.ready);
                let mut moved = next(run.command.clone(), RunStart::Moved(machine), start);
                moved.is_fork = std::mem::take(&mut run.is_fork);
                (moved.machine, moved.reason, moved.ready) = (
                    node.map_or_else(|| self.machine(to), |node| node + 1),
                    Reason::Moved,
                    now,
                );
                self.moves += 1;
                if moved.machine != 0 {
                    self.refusal = None;
                }
                self.begin(moved);
            }
            GuestEvent::Exited { status, cpu, trips } => {
                (run.cpu, run.trips) = (cpu, trips.trips);
                self.payload_bytes = self.payload_bytes.saturating_add(trips.bytes);
                self.end(pid, Some(status), now);
            }
            GuestEvent::Vanished => self.end(pid, None, now),
            GuestEvent::Lost => self.machines[machine].lost += 1,
        }
    }

    /// Returns the index of the named machine in `machines`, adding it if necessary. A user can move a
    /// program to a node that the job did not list.
    fn machine(&mut self, name: String) -> usize {
        let known = self.machines.iter().position(|machine| machine.name == name);
        known.unwrap_or_else(|| {
            self.machines.push(Machine {
                name,
                ..Machine::default()
            });
            self.machines.len() - 1
        })
    }

    pub fn record_traffic(&mut self, traffic: Traffic) {
        self.links.entry(traffic.session).or_insert((traffic, traffic)).1 = traffic;
    }

    /// Returns the bytes sent to and received from nodes since the job began, or `None` without network links.
    pub fn traffic(&self) -> Option<(u64, u64)> {
        let growth = self.links.values().map(|(first, last)| {
            (
                last.sent_bytes.saturating_sub(first.sent_bytes),
                last.received_bytes.saturating_sub(first.received_bytes),
            )
        });
        growth.reduce(|sum, link| (sum.0 + link.0, sum.1 + link.1))
    }

    /// Returns the programs that are running on a machine.
    pub fn running_on(&self, machine: usize) -> impl Iterator<Item = &Run> {
        self.running.values().filter(move |run| run.machine == machine)
    }

    /// Returns the CPU time that the job has used on a machine so far.
    pub fn cpu(&self, machine: usize) -> Duration {
        let running = self.running_on(machine).map(|run| run.cpu);
        running.fold(self.machines[machine].cpu, Duration::saturating_add)
    }

    /// Returns the CPU time that the job has used on all nodes so far.
    pub fn node_cpu(&self) -> Duration {
        let nodes = (1..self.machines.len()).map(|machine| self.cpu(machine));
        nodes.fold(Duration::ZERO, Duration::saturating_add)
    }

    /// Returns the main reason why the job's work stayed at home. Returns `None` if nodes contributed at
    /// least a fifth of the CPU time.
    pub fn diagnosis(&self) -> Option<&str> {
        if self.machines.len() == 1 {
            return Some(Reason::NoNodes.diagnosis());
        }

        let main = match self.machines.iter().any(|machine| machine.lost > 0) {
            true => "a node was lost with its workers",
            false => self.home_cpu.iter().max_by_key(|(_, cpu)| **cpu)?.0,
        };
        (self.node_cpu() < self.home_cpu.values().sum::<Duration>() / 4)
            .then_some(self.refusal.as_deref().unwrap_or(main))
    }
}

/// Adds the CPU time that a process has used at home since the previous call to the total for its reason.
fn explain(totals: &mut BTreeMap<&'static str, Duration>, run: &mut Run) {
    *totals.entry(run.reason.diagnosis()).or_default() += run.cpu.saturating_sub(run.explained).max(CPU_MIN);
    run.explained = run.cpu;
}
