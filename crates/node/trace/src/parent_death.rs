//! Implements `PR_SET_PDEATHSIG`, which signals a process when the thread that created it exits.
//!
//! If the whole parent process exits, home's kernel sends the signal, because the two guests' deputies are
//! also parent and child. If only the parent thread exits, the node notifies home, and the child's deputy
//! signals itself.
//!
//! The node detects the thread's exit with `PTRACE_O_TRACEEXIT`, because `wait` reports a main thread's exit
//! only after all other threads have exited.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use afield_context::Context;
use afield_linux::proc::Stat;
use afield_linux::{Pid, ptrace};

use crate::tracees::{Resume, Tracees, interrupt};
use crate::{log_failure, log_send_error};

/// The `PF_EXITING` bit in the flags field of `/proc/TID/stat`.
const EXITING: u64 = 4;

/// The progress of a thread towards a `PTRACE_EVENT_EXIT` stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExitStop {
    /// `PTRACE_O_TRACEEXIT` has to be set at the thread's next stop.
    Requested,
    Enabled,
    /// Also for threads that have merely inherited the option.
    Reached,
}

/// Tracks which thread is the parent of each guest.
pub(crate) struct ParentThreads {
    context: Arc<Context>,
    /// By child's pid.
    parents: HashMap<Pid, Pid>,
    exit_stops: HashMap<Pid, ExitStop>,
}

impl ParentThreads {
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            parents: HashMap::new(),
            exit_stops: HashMap::new(),
        }
    }

    pub fn add_child(&mut self, tid: Pid, child: Pid) {
        self.parents.insert(child, tid);
    }

    pub fn forget_thread(&mut self, tid: Pid) {
        self.exit_stops.remove(&tid);
    }

    pub fn forget_process(&mut self, pid: Pid) {
        self.parents.remove(&pid);
    }

    /// Handles `prctl(PR_SET_PDEATHSIG)` of guest `pid`.
    pub fn watch(&mut self, tracees: &Tracees, pid: Pid) {
        if let Some(&parent) = self.parents.get(&pid)
            && let Some(thread) = tracees.thread(parent)
            && self.is_ending(parent)
        {
            // The exit began before the request, so reparent without a signal.
            self.reparent_children(thread.pid, parent);
        }
        self.request_exit_stop(pid);
    }

    /// Requests a `PTRACE_EVENT_EXIT` stop for the parent thread of guest `pid`. Interrupts that thread,
    /// because `PTRACE_O_TRACEEXIT` can be set only on a stopped thread.
    fn request_exit_stop(&mut self, pid: Pid) {
        if let Some(&parent) = self.parents.get(&pid)
            && let Entry::Vacant(entry) = self.exit_stops.entry(parent)
        {
            entry.insert(ExitStop::Requested);
            interrupt(parent);
        }
    }

    /// Adds `PTRACE_O_TRACEEXIT` to the `options` of a stopped thread if that has been requested.
    pub fn enable_exit_stop(&mut self, tid: Pid, options: i32) {
        if let Some(state @ ExitStop::Requested) = self.exit_stops.get_mut(&tid) {
            *state = ExitStop::Enabled;
            let enabled = ptrace::set_options(tid, options | libc::PTRACE_O_TRACEEXIT);
            log_failure(tid, "enabling its exit stop", enabled);
        }
    }

    /// Handles a thread's exit stop, triggering its children's parent-death signals.
    pub fn exit_stop(&mut self, tid: Pid, pid: Pid) {
        self.exit_stops.insert(tid, ExitStop::Reached);
        for child in self.reparent_children(pid, tid) {
            log_send_error(self.context.home.deserted(child));
            self.request_exit_stop(child);
        }

        // Resume even if guests are paused: this thread runs no more user code.
        Resume::Run(0).apply(tid);
    }

    /// Reparents the children of the exiting thread `tid` to another thread of process `pid`.
    ///
    /// Returns the children that must be sent their `PR_SET_PDEATHSIG` signal. The list is empty if the whole
    /// process is exiting, because home then sends the signals.
    pub fn reparent_children(&mut self, pid: Pid, tid: Pid) -> Vec<Pid> {
        if !self.parents.values().any(|parent| *parent == tid) {
            return Vec::new();
        }

        let mut threads = self.context.guests.threads_of(pid).into_iter();
        let heir = threads.find(|&other| other != tid && !self.is_ending(other));
        self.transfer(tid, heir)
    }

    /// Gives the children of thread `former` to `heir`: the thread that has survived an `execve`, or `None` if the
    /// process has exited.
    pub fn replace(&mut self, former: Pid, heir: Option<Pid>) {
        for child in self.transfer(former, heir) {
            self.request_exit_stop(child);
        }
    }

    /// Returns the children that `heir` has gained and that have a parent-death signal.
    fn transfer(&mut self, former: Pid, heir: Option<Pid>) -> Vec<Pid> {
        let children = self.parents.extract_if(|_, parent| *parent == former);
        let mut children: Vec<_> = children.map(|(child, _)| child).collect();
        let Some(heir) = heir else {
            return Vec::new();
        };
        self.parents.extend(children.iter().map(|&child| (child, heir)));

        let registry = self.context.guests.lock();
        children.retain(|&child| registry.process(child).is_some_and(|child| child.death_signal));
        children
    }

    /// Returns whether a thread is exiting, alone or with its process.
    fn is_ending(&self, tid: Pid) -> bool {
        const EXIT_STOP: i32 = libc::SIGTRAP | libc::PTRACE_EVENT_EXIT << 8;
        match self.exit_stops.get(&tid) {
            Some(ExitStop::Reached) => true,
            // The thread may be in an exit stop that has not been collected yet.
            Some(_) if matches!(ptrace::signal_code(tid), Ok(EXIT_STOP)) => true,
            _ => ends(tid),
        }
    }
}

/// Returns whether a thread is gone, is exiting or has `SIGKILL` pending. When one thread ends a process, the
/// kernel makes `SIGKILL` pending for the others.
fn ends(tid: Pid) -> bool {
    Stat::of(tid)
        .ok()
        .and_then(|stat| stat.field::<u64>(9).zip(stat.field::<u64>(31)))
        .is_none_or(|(flags, pending)| flags & EXITING != 0 || pending & 1 << (libc::SIGKILL - 1) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_live_thread_is_not_ending() {
        assert!(!ends(Pid::current()) && ends(Pid::from_raw(-1)));
    }
}
