//! Delays a node's requests while deputies are still exiting.
//!
//! A guest can see its child exit before the child's deputy has exited at home. Without the delay, the
//! guest's next system call could find that deputy still alive, or not yet reaped.
//!
//! That stops the whole session. The children of a build step that could run again are known only to that step, so
//! their exits delay only the requests that can reveal a process: calls and lookups.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use afield_home_sys::{proc, process};
use afield_life::home::DEBT_TIME_MAX;
use afield_linux::{Pid, pidfd};
use afield_sync::{Condvar, Mutex, rank};

/// Polling interval while home waits for a deputy to exit. Home gives up if it finds the deputy
/// stopped.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A deputy whose child has not caught up with its guest in time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a child of process {0} has not exited at home for {seconds} s", seconds = DEBT_TIME_MAX.as_secs())]
pub struct Overdue(pub Pid);

/// Tracks deputies that lag behind their guests. A guest can exit on its node before its deputy does
/// so at home. Home delays the node's next request until these deputies catch up.
#[derive(Debug, Default)]
pub struct Exiting {
    /// True if home might have to wait for a deputy to exit or be reaped before serving the node's
    /// next request. While this is false, home need not lock `pending` to check.
    any: AtomicBool,
    /// Whether any of those changes concerns more than a build step.
    is_public: AtomicBool,
    pending: Mutex<PendingChanges>,
    changed: Condvar,
    /// Held while `settle` waits for deputies to exit or be reaped. Otherwise a concurrent call would
    /// find nothing pending and return too early. Lock this before `pending`.
    waiter: Mutex<(), rank::DeputyRecord>,
}

#[derive(Debug, Default)]
struct PendingChanges {
    /// The parent and a pidfd of each deputy that was asked to exit, by pid.
    ending: HashMap<Pid, (Pid, OwnedFd)>,
    /// The children that deputies have been asked to reap: maps each child's pid to its parent's.
    awaited: HashMap<Pid, Pid>,
    /// Whether the connection to the node has failed, after which deputies' confirmations may go unread.
    is_closed: bool,
}

impl PendingChanges {
    fn is_unsettled(&self) -> bool {
        !self.is_closed && !self.awaited.is_empty()
    }
}

impl Exiting {
    /// Makes the node's next request wait until deputy `pid` has exited. Otherwise, a guest that has seen its
    /// child exit could find the child's deputy still alive at home.
    ///
    /// Call this before telling the deputy to exit.
    pub fn expect_exit(&self, parent: Pid, pid: Pid) {
        let Ok(process) = pidfd::open(pid) else {
            return;
        };
        let mut known = self.pending.lock();
        known
            .ending
            .retain(|_, (_, process)| !process::ends_within(process, Duration::ZERO));
        known.ending.insert(pid, (parent, process));
        self.any.store(true, Ordering::Release);
    }

    /// Records that the agent is about to ask the deputy `parent` to reap its child `pid`.
    pub fn expect_reap(&self, parent: Pid, pid: Pid) {
        self.pending.lock().awaited.insert(pid, parent);
        self.any.store(true, Ordering::Release);
    }

    /// Records that the deputy `pid` has been reaped.
    pub fn reaped(&self, pid: Pid) {
        if self.pending.lock().awaited.remove(&pid).is_some() {
            self.changed.notify_all();
        }
    }

    /// Makes requests of all kinds wait for the changes that are expected so far.
    pub fn publish(&self) {
        self.is_public.store(true, Ordering::Release);
    }

    /// Records that deputy `pid` has exited. Wakes any thread that is waiting for that deputy to reap
    /// a child, since this will never happen.
    pub fn parent_is_gone(&self, pid: Pid) {
        let mut known = self.pending.lock();
        known.awaited.retain(|_, parent| *parent != pid);
        drop(known);
        self.changed.notify_all();
    }

    /// Stops waiting for confirmations from deputies, because the connection to the node has ended.
    pub fn close(&self) {
        self.pending.lock().is_closed = true;
        self.changed.notify_all();
    }

    pub fn is_closed(&self) -> bool {
        self.pending.lock().is_closed
    }

    /// Returns whether a change has been [published](Self::publish) since the last call.
    pub fn take_published(&self) -> bool {
        self.is_public.swap(false, Ordering::Acquire)
    }

    /// Waits until the deputies that are not stopped have caught up with their guests. Returns the jobs that must fail
    /// instead, which no later call waits for.
    #[must_use]
    pub fn settle(&self) -> Vec<Overdue> {
        self.settle_within(DEBT_TIME_MAX)
    }

    fn settle_within(&self, limit: Duration) -> Vec<Overdue> {
        let _waiter = self.waiter.lock();
        if !self.any.swap(false, Ordering::Acquire) {
            return Vec::new();
        }

        // Polls are counted, so that a stop of the agent is not held against a deputy.
        let (mut waited, mut overdue) = (Duration::ZERO, Vec::new());
        let ending = std::mem::take(&mut self.pending.lock().ending);
        for (pid, (parent, process)) in ending {
            while !process::ends_within(&process, STOPPED_POLL_INTERVAL)
                && !proc::is_stopped(pid)
                && !self.is_closed()
            {
                waited += STOPPED_POLL_INTERVAL;
                if waited >= limit {
                    overdue.push(Overdue(parent));
                    break;
                }
            }
        }

        let (mut known, mut waited) = (self.pending.lock(), Duration::ZERO);
        while known.is_unsettled() && waited < limit {
            let (after, result) = self
                .changed
                .wait_timeout_while(known, STOPPED_POLL_INTERVAL, |known| known.is_unsettled());
            known = after;
            if result.timed_out() {
                waited += STOPPED_POLL_INTERVAL;
                let is_awaited = |_: &Pid, parent: &mut Pid| {
                    proc::may_run(*parent) && !overdue.contains(&Overdue(*parent))
                };
                known.awaited.retain(is_awaited);
            }
        }

        if known.is_unsettled() {
            overdue.extend(known.awaited.values().copied().map(Overdue));
        }
        known.awaited.clear();
        overdue
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn deputies_are_waited_for_until_they_have_ended() {
        let exiting = Exiting::default();
        assert_eq!(exiting.settle(), []);
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        exiting.expect_exit(Pid::current(), Pid::of(&child));
        // Closing stdin makes the child exit.
        drop(child.stdin.take());
        assert_eq!(exiting.settle(), []);
        assert!(child.try_wait().unwrap().is_some());
    }

    #[test]
    fn awaited_deputy_is_gone_afterwards() {
        let exiting = Exiting::default();
        exiting.expect_reap(Pid::new(1), Pid::new(2));
        exiting.reaped(Pid::new(2));
        assert_eq!(exiting.settle(), []);
        exiting.expect_reap(Pid::new(1), Pid::new(2));
        exiting.parent_is_gone(Pid::new(1));
        assert_eq!(exiting.settle(), []);
        assert!(exiting.pending.lock().awaited.is_empty());
    }

    #[test]
    fn the_parent_of_a_late_deputy_is_named_once() {
        let (exiting, own) = (Exiting::default(), Pid::current());
        exiting.expect_exit(Pid::new(7), own);
        exiting.expect_reap(own, Pid::new(2));
        assert_eq!(
            exiting.settle_within(STOPPED_POLL_INTERVAL),
            [Overdue(Pid::new(7)), Overdue(own)]
        );
        assert_eq!(exiting.settle(), []);
    }

    #[test]
    fn stopped_deputy_is_not_awaited() {
        let exiting = Exiting::default();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        process::kill(Pid::of(&child), libc::SIGSTOP).unwrap();
        while !proc::is_stopped(Pid::of(&child)) {
            std::thread::yield_now();
        }
        exiting.expect_exit(Pid::current(), Pid::of(&child));
        exiting.expect_reap(Pid::of(&child), Pid::new(2));
        assert_eq!(exiting.settle(), []);
        assert!(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
