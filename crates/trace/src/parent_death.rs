//! `PR_SET_PDEATHSIG`: a process gets its signal when the thread ends that has made it.
//!
//! That the whole parent ends is seen by home's kernel, for which the deputies are parents and children.
//!
//! If only the thread ends that made the child, the node tells home (`deserted`) and the child's deputy sends the signal to itself. Such
//! threads stop at their end, because the kernel reports the end of a process's first thread only when all others have ended.

use tracing::debug;

use super::{Answered, Process, Resume, Tracer, resume};
use crate::sys::{ptrace, seccomp};

/// Of `/proc/TID/stat`: the kernel's `PF_EXITING`.
const EXITING: u64 = 4;

impl Tracer {
    /// A process wants to hear when the thread ends that has made it, and is told when that thread will say so. Of a process's first thread the kernel says
    /// so by itself only when the others have ended, too.
    pub(super) fn mind_parent(&mut self, pid: u32, answer: &Answered) {
        let maker = self.processes.get(&pid).and_then(|process| process.maker);
        let parent = maker.and_then(|maker| Some((self.threads.get(&maker)?.pid, maker)));
        if let Some((parent, maker)) = parent
            && self.is_ending(maker)
        {
            // That is over, and no news.
            self.maker_is_gone(parent, maker);
        }
        self.mind(pid);
        if let Err(error) = answer
            .listener
            .answer(answer.notification, seccomp::Answer::Result(answer.result))
        {
            debug!("answering {}: {error}", answer.tid);
        }
    }

    /// Has the thread stop at its end that is a process's parent. From now on it does not get there without having stopped before.
    fn mind(&mut self, pid: u32) {
        let maker = self.processes.get(&pid).and_then(|process| process.maker);
        if let Some((tid, thread)) = maker.and_then(|tid| Some((tid, self.threads.get_mut(&tid)?)))
            && !thread.tells_of_end
        {
            thread.tells_of_end = true;
            thread.is_to_tell = true;
            self.interrupt(tid);
        }
    }

    /// A thread is stopped that may be to tell of its end.
    pub(super) fn expect_end(&mut self, tid: i32) {
        if let Some(thread) = self.threads.get_mut(&tid)
            && std::mem::take(&mut thread.is_to_tell)
            && let Err(error) = ptrace::tell_of_end(tid)
        {
            debug!("the end of {tid}: {error}");
        }
    }

    /// It tells.
    pub(super) fn about_to_end(&mut self, tid: i32) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.ending = true;
            let parent = thread.pid;
            for pid in self.maker_is_gone(parent, tid) {
                if let Err(error) = self.mount.home.deserted(pid) {
                    debug!("notifying home: {error}");
                }
                self.mind(pid);
            }
        }
        // Whatever is kept still, this computes no more.
        resume(tid, Resume::Run(0));
    }

    /// A thread has ended, or is about to: another one of its process has its children. Those of them that want to hear of that; none if all of the process
    /// ends, of which they hear in a moment.
    pub(super) fn maker_is_gone(&mut self, pid: u32, tid: i32) -> Vec<u32> {
        let is_its = |child: &Process| child.maker == Some(tid);
        if !self.processes.values().any(is_its) {
            return Vec::new();
        }
        let heir = self.heir_of(pid, tid);
        let register = self.mount.guests.lock();
        let mut told = Vec::new();
        for (child, process) in self.processes.iter_mut().filter(|(_, process)| is_its(process)) {
            process.maker = heir;
            if heir.is_some() && register.process(*child).is_some_and(|child| child.death_signal) {
                told.push(*child);
            }
        }
        told
    }

    /// Another thread of its process that goes on.
    fn heir_of(&self, pid: u32, tid: i32) -> Option<i32> {
        let threads = {
            let register = self.mount.guests.lock();
            register.process(pid).map(|process| process.threads.clone())
        };
        let goes_on = |other: &i32| *other != tid && !self.is_ending(*other);
        threads.unwrap_or_default().into_iter().find(goes_on)
    }

    /// Whether a thread is on its way to its end, as when its process ends.
    fn is_ending(&self, tid: i32) -> bool {
        let tells = self
            .threads
            .get(&tid)
            .map(|thread| (thread.ending, thread.tells_of_end));
        match tells {
            None | Some((true, _)) => true,
            // It may have stopped there, which we have not heard yet.
            Some((_, true)) if ptrace::is_at_its_end(tid) => true,
            _ => ends(tid),
        }
    }

    /// A process has ended, whose last thread this was; or another one is left of it, which has executed a program.
    pub(super) fn maker_is(&mut self, before: i32, now: Option<i32>) {
        let mut has = Vec::new();
        for (child, process) in &mut self.processes {
            if process.maker == Some(before) {
                process.maker = now;
                has.push(*child);
            }
        }
        let register = self.mount.guests.lock();
        has.retain(|child| register.process(*child).is_some_and(|child| child.death_signal));
        drop(register);
        has.into_iter().for_each(|child| self.mind(child));
    }
}

/// Whether the kernel has a thread end, or is about to: it kills all others when one ends the process.
fn ends(tid: i32) -> bool {
    afield_link::machine::read_proc(format!("/proc/{tid}/stat"))
        .ok()
        .and_then(|stat| fate(&stat))
        .is_none_or(|(flags, pending)| flags & EXITING != 0 || pending & 1 << (libc::SIGKILL - 1) != 0)
}

/// Flags of a thread, and its own signals that are pending.
fn fate(stat: &str) -> Option<(u64, u64)> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(6);
    let flags = fields.next()?.parse().ok()?;
    Some((flags, fields.nth(21)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_kernel_says_is_found_behind_any_name() {
        let stat =
            "7 (a) b) S 1 7 7 0 -1 4194564 99 0 0 0 1 2 3 4 20 0 1 0 77 8 9 10 11 12 13 14 15 256 0 0 0";
        assert_eq!(fate(stat), Some((4_194_564, 256)));
        assert_eq!(fate("7 (a"), None);
        assert!(!ends(std::process::id() as i32) && ends(-1));
    }
}
