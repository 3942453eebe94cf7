//! Implements `PR_SET_PDEATHSIG`, which signals a process when the thread that created it exits.
//!
//! If the whole parent process exits, home's kernel sends the signal, because the two guests' deputies are
//! also parent and child. If only the parent thread exits, the node notifies home, and the child's deputy
//! signals itself.
//!
//! The node detects the thread's exit with `PTRACE_O_TRACEEXIT`, because `wait` reports a main thread's exit
//! only after all other threads have exited.

use afield_guests::sys::{ptrace, seccomp};
use afield_linux::proc::Stat;
use tracing::debug;

use super::{CallAnswer, Process, Resume, Tracer, resume};

/// The `PF_EXITING` bit in the flags field of `/proc/TID/stat`.
const EXITING: u64 = 4;

impl Tracer {
    /// Handles a guest's `prctl(PR_SET_PDEATHSIG)`, and completes the call with `answer`.
    ///
    /// Requests a ptrace stop at the exit of the guest's parent thread. Without this stop, the kernel would
    /// report a main thread's exit only after all other threads had exited.
    pub(super) fn watch_parent(&mut self, pid: u32, answer: &CallAnswer) {
        let maker = self.processes.get(&pid).and_then(|process| process.parent_thread);
        let parent = maker.and_then(|maker| Some((self.threads.get(&maker)?.pid, maker)));
        if let Some((parent, maker)) = parent
            && self.is_ending(maker)
        {
            // The exit began before the request, so reparent without a signal.
            self.reparent_children(parent, maker);
        }
        self.request_exit_stop(pid);
        if let Err(error) = answer
            .listener
            .answer(answer.notification, seccomp::Answer::Result(answer.result))
        {
            debug!("answering {}: {error}", answer.tid);
        }
    }

    /// Requests a `PTRACE_EVENT_EXIT` stop for the parent thread of guest `pid`. Interrupts that thread,
    /// because `PTRACE_O_TRACEEXIT` can be set only on a stopped thread.
    fn request_exit_stop(&mut self, pid: u32) {
        let maker = self.processes.get(&pid).and_then(|process| process.parent_thread);
        if let Some((tid, thread)) = maker.and_then(|tid| Some((tid, self.threads.get_mut(&tid)?)))
            && !thread.wants_exit_stop
        {
            thread.wants_exit_stop = true;
            thread.needs_exit_option = true;
            self.interrupt(tid);
        }
    }

    /// Enables `PTRACE_O_TRACEEXIT` on a stopped thread if that has been requested.
    pub(super) fn enable_exit_stop(&mut self, tid: i32) {
        if let Some(thread) = self.threads.get_mut(&tid)
            && std::mem::take(&mut thread.needs_exit_option)
            && let Err(error) = ptrace::enable_exit_stop(tid)
        {
            debug!("the end of {tid}: {error}");
        }
    }

    /// Handles a thread's exit stop, triggering its children's parent-death signals.
    pub(super) fn exit_stop(&mut self, tid: i32) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.ending = true;
            let parent = thread.pid;
            for pid in self.reparent_children(parent, tid) {
                if let Err(error) = self.mount.home.deserted(pid) {
                    debug!("notifying home: {error}");
                }
                self.request_exit_stop(pid);
            }
        }
        // Resume even if guests are paused: this thread runs no more user code.
        resume(tid, Resume::Run(0));
    }

    /// Reparents the children of the exiting thread `tid` to another thread of process `pid`.
    ///
    /// Returns the children that must be sent their `PR_SET_PDEATHSIG` signal. The list is empty if the whole
    /// process is exiting, because home then sends the signals.
    pub(super) fn reparent_children(&mut self, pid: u32, tid: i32) -> Vec<u32> {
        let is_its = |child: &Process| child.parent_thread == Some(tid);
        if !self.processes.values().any(is_its) {
            return Vec::new();
        }
        let heir = self.surviving_thread(pid, tid);
        let register = self.mount.guests.lock();
        let mut reported = Vec::new();
        for (child, process) in self.processes.iter_mut().filter(|(_, process)| is_its(process)) {
            process.parent_thread = heir;
            if heir.is_some() && register.process(*child).is_some_and(|child| child.death_signal) {
                reported.push(*child);
            }
        }
        reported
    }

    /// Returns another thread of process `pid` that is not exiting.
    fn surviving_thread(&self, pid: u32, tid: i32) -> Option<i32> {
        let threads = {
            let register = self.mount.guests.lock();
            register.process(pid).map(|process| process.threads.clone())
        };
        let goes_on = |other: &i32| *other != tid && !self.is_ending(*other);
        threads.unwrap_or_default().into_iter().find(goes_on)
    }

    /// Returns whether a thread is exiting, alone or with its process.
    fn is_ending(&self, tid: i32) -> bool {
        let tells = self
            .threads
            .get(&tid)
            .map(|thread| (thread.ending, thread.wants_exit_stop));
        match tells {
            None | Some((true, _)) => true,
            // The thread may be in an exit stop that has not been collected yet.
            Some((_, true)) if ptrace::is_at_exit_stop(tid) => true,
            _ => ends(tid),
        }
    }

    /// Records thread `now` as the new parent of all children of thread `before`. The node tracks parent
    /// threads to implement `PR_SET_PDEATHSIG`.
    ///
    /// `now` is the thread that survived an `execve`, or `None` if the parent process has exited.
    pub(super) fn set_parent_thread(&mut self, before: i32, now: Option<i32>) {
        let mut has = Vec::new();
        for (child, process) in &mut self.processes {
            if process.parent_thread == Some(before) {
                process.parent_thread = now;
                has.push(*child);
            }
        }
        let register = self.mount.guests.lock();
        has.retain(|child| register.process(*child).is_some_and(|child| child.death_signal));
        drop(register);
        has.into_iter().for_each(|child| self.request_exit_stop(child));
    }
}

/// Returns whether a thread is gone, is exiting or has `SIGKILL` pending. When one thread ends a process, the
/// kernel makes `SIGKILL` pending for the others.
fn ends(tid: i32) -> bool {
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
        assert!(!ends(std::process::id() as i32) && ends(-1));
    }
}
