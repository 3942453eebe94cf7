//! Keeps a job from computing at home, as on a cluster's login machine.
//!
//! A program that is known to compute waits in `execve` until a node has a free CPU (see `throttle`). Any other process starts
//! at home. Once it computes, it moves to a node, or is frozen until one has a free CPU.
//!
//! Ctrl-C and `timeout` end a program that waits, but the `timeout` of Python's `subprocess` begins only once the
//! program has started.
//!
//! A process with children is left alone: it is usually waiting for them, and freezing it would freeze them too.
//!
//! While all nodes are full, one more process goes there every ten seconds, in case the others are waiting
//! for it.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use afield_home_sys::proc::children;
use afield_linux::arch::page_bytes;
use afield_linux::{Pid, proc};
use afield_proto::client;
use afield_proto::freeze::Freeze;
use afield_proto::print_notice;
use afield_sched::Program;

use super::Supervisor;
use crate::balance::PERIOD;
use crate::programs::Running;

/// The CPU time from which a process counts as computing.
const CPU_MAX: Duration = Duration::from_millis(250);

/// Maximum time without a departure while a node is open. The guests that fill it may be waiting for the next process.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Number of failed attempts to move or freeze a process after which it may compute at home.
const ATTEMPTS_MAX: u32 = 3;

/// Maximum number of concurrent moves.
const MOVES_MAX: usize = 16;

/// The length to which the kernel truncates a process's name.
const NAME_BYTES_MAX: usize = 15;

#[derive(Debug, Default)]
pub struct OffHome {
    next_check: Option<Instant>,
    /// In the order in which they leave.
    frozen: VecDeque<Pid>,
    /// Since when no frozen process has left.
    stalled_since: Option<Instant>,
    /// The attempts so far for each process that is still at home.
    attempts: HashMap<Pid, u32>,
}

impl OffHome {
    pub(super) fn frozen_count(&self) -> usize {
        self.frozen.len()
    }
}

impl Supervisor {
    /// Returns whether `program` must not start at home.
    pub(super) fn needs_node(&self, program: &Program) -> bool {
        self.spread.avoids_home
            && !self.spread.pins.stay.iter().any(|name| name == program.name())
            && self.placing.computes(program, CPU_MAX)
    }

    /// Returns whether such a program may start, if none has for the time `stalled`.
    pub(super) fn nodes_have_room(&self, stalled: Duration) -> bool {
        self.emptiest_node(stalled >= STALL_TIME_MAX, |_| true).is_some()
    }

    /// Returns the open node with the most CPUs to spare. Unless `overcommits`, it must have one. Only this job's
    /// processes count, because it has nowhere else to go.
    fn emptiest_node(&self, overcommits: bool, is_wanted: impl Fn(usize) -> bool) -> Option<usize> {
        let mut spare: Vec<_> = (self.placing.node_cpus())
            .enumerate()
            .map(|(node, cpus)| (cpus > 0 && is_wanted(node)).then_some(i64::from(cpus)))
            .collect();
        for node in self
            .running
            .nodes()
            .chain(self.balance.moves().filter_map(|(_, node)| node))
        {
            if let Some(Some(spare)) = spare.get_mut(node) {
                *spare -= 1;
            }
        }

        let (spare, node) = spare
            .into_iter()
            .zip(0..)
            .filter_map(|(spare, node)| Some((spare?, node)))
            .max()?;
        (spare > 0 || overcommits).then_some(node)
    }

    /// Moves or freezes the processes that compute at home.
    pub(super) fn keep_off_home(&mut self, now: Instant) {
        if !self.spread.avoids_home || self.off_home.next_check.is_some_and(|next| now < next) {
            return;
        }
        self.off_home.next_check = Some(now + PERIOD);

        let is_here = |process: &Pid| {
            self.running
                .get(*process)
                .is_some_and(|running| running.node.is_none())
        };
        self.off_home.frozen.retain(is_here);
        self.off_home.attempts.retain(|process, _| is_here(process));

        // A guest that has ended leaves its CPU to the process that has waited longest.
        let since = *self.off_home.stalled_since.get_or_insert(now);
        let mut is_stalled = now.saturating_duration_since(since) >= STALL_TIME_MAX;
        while let Some(&process) = self.off_home.frozen.front()
            && self.send_away(process, std::mem::take(&mut is_stalled))
        {
            self.off_home.stalled_since = Some(now);
        }
        if self.off_home.frozen.is_empty() {
            self.off_home.stalled_since = None;
        }

        let computing = self
            .running
            .at_home()
            .filter(|(process, running)| self.must_leave(*process, running));
        let computing: Vec<Pid> = computing.map(|(process, _)| process).collect();
        for process in computing {
            if self.off_home.attempts.get(&process) == Some(&ATTEMPTS_MAX) {
                self.count_attempt(process);
                print_notice(format!(
                    "process {process} computes at home, because it cannot move (see `afield log`)"
                ));
            } else if !self.send_away(process, false) {
                self.freeze(process);
            }
        }
        self.handle_move_messages();
    }

    /// Lets the processes that outlive the job continue.
    pub(super) fn thaw_all(&mut self) {
        for process in std::mem::take(&mut self.off_home.frozen) {
            self.thaw(process);
        }
    }

    fn must_leave(&self, process: Pid, running: &Running) -> bool {
        let is_pinned = |name: Vec<u8>| {
            let mut pinned = self.spread.pins.stay.iter().map(String::as_bytes);
            pinned.any(|pinned| pinned.iter().take(NAME_BYTES_MAX).eq(&name))
        };

        running.used.is_runnable
            && running.used.cpu >= CPU_MAX
            && self.off_home.attempts.get(&process) <= Some(&ATTEMPTS_MAX)
            && !self.off_home.frozen.contains(&process)
            && !self.balance.moves().any(|(moving, _)| moving == process)
            && self.context.runs_own_program(process) == Some(false)
            && children(process).is_empty()
            && !proc::name(process).is_ok_and(is_pinned)
    }

    /// Starts to move a process to a node with a free CPU, or to any open one if `overcommits`. Returns false if there
    /// is none.
    fn send_away(&mut self, process: Pid, overcommits: bool) -> bool {
        let Some((ticket, memory)) =
            (self.running.get(process)).map(|running| (running.ticket, running.used.memory))
        else {
            return false;
        };
        // If only other page sizes are on offer, the agent's refusals release the process. It would otherwise stay frozen.
        let fits = |node| self.placing.page_bytes(node) == page_bytes();
        let is_hopeless = self.emptiest_node(true, fits).is_none();
        let any = self
            .emptiest_node(overcommits, |node| is_hopeless || fits(node))
            .filter(|_| self.balance.moves().count() < MOVES_MAX);
        let Some(node) = self.placing.send_waiting(ticket, memory).or(any) else {
            return false;
        };

        if let Some(index) = self.off_home.frozen.iter().position(|frozen| *frozen == process) {
            self.off_home.frozen.remove(index);
            self.thaw(process);
        }
        self.count_attempt(process);
        self.start_move(process, ticket, Some(node));
        true
    }

    fn freeze(&mut self, process: Pid) {
        match client::freeze(&self.spread.runtime, process, Freeze::InMemory) {
            Ok(_) => {
                self.off_home.frozen.push_back(process);
                self.report
                    .note(process, None, "frozen until a node has a free CPU");
            }
            Err(error) => {
                self.count_attempt(process);
                self.report.note(process, None, &format!("not frozen: {error}"));
            }
        }
    }

    fn thaw(&self, process: Pid) {
        // A signal or the user may have thawed it.
        if let Err(error) = client::freeze(&self.spread.runtime, process, Freeze::Thaw) {
            tracing::debug!(%process, "not thawed: {error}");
        }
    }

    fn count_attempt(&mut self, process: Pid) {
        *self.off_home.attempts.entry(process).or_default() += 1;
    }
}
