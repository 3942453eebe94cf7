//! Guests that have ended or begun, and whose deputies are about to.
//!
//! A guest hears on its node what has become of its children, as soon as that is so. Whatever any guest asks or does after that has to find home as it
//! natively would: the child's process has ended, and is gone if it was waited for. So what comes later from the node waits until
//! that is so. The same holds for a child whose deputy was [made ahead](super::spares).

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tracing::warn;

use super::lock;
use crate::proc;
use crate::sys::process;

/// Longest wait for all of them, however busy the machine is.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);

/// What that means, for the log. Tests look for it.
const HELD_UP: &str = "its node's requests timed out waiting for it";

/// Time between two looks whether somebody has stopped a deputy. That one is not waited for.
const STOPPED_LOOK: Duration = Duration::from_millis(50);

/// A session's.
#[derive(Debug, Default)]
pub struct Exiting {
    /// Whether there may be any.
    any: AtomicBool,
    known: Mutex<Known>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Known {
    /// Deputies that have been told to end, by pid.
    ending: HashMap<u32, OwnedFd>,
    /// Those for which their parents' deputies have been told to wait, each with that parent.
    awaited: HashMap<u32, u32>,
    /// Children whose deputies do not have all that they inherit yet, each with its parent.
    settling: HashMap<u32, u32>,
}

impl Known {
    fn is_unsettled(&self) -> bool {
        !self.awaited.is_empty() || !self.settling.is_empty()
    }
}

impl Exiting {
    /// This deputy is about to be told to end. It is a guest's child.
    pub fn ends(&self, pid: u32) {
        let Some(process) =
            Pid::from_raw(pid as i32).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok())
        else {
            return;
        };
        let mut known = lock(&self.known);
        known
            .ending
            .retain(|_, process| !process::ends_within(process, Duration::ZERO));
        known.ending.insert(pid, process);
        self.any.store(true, Ordering::Release);
    }

    /// This parent's deputy is about to be told to wait for a child's.
    pub fn is_awaited(&self, parent: u32, pid: u32) {
        lock(&self.known).awaited.insert(pid, parent);
        self.any.store(true, Ordering::Release);
    }

    /// It has.
    pub fn is_gone(&self, pid: u32) {
        if lock(&self.known).awaited.remove(&pid).is_some() {
            self.changed.notify_all();
        }
    }

    /// This parent's deputy is about to be told that its spare is a child's deputy now.
    pub fn is_settling(&self, parent: u32, pid: u32) {
        lock(&self.known).settling.insert(pid, parent);
        self.any.store(true, Ordering::Release);
    }

    /// The spare has all that the child inherits.
    pub fn has_settled(&self, pid: u32) {
        if lock(&self.known).settling.remove(&pid).is_some() {
            self.changed.notify_all();
        }
    }

    /// This deputy waits for nobody any more.
    pub fn parent_is_gone(&self, pid: u32) {
        let mut known = lock(&self.known);
        known.awaited.retain(|_, parent| *parent != pid);
        known.settling.retain(|_, parent| *parent != pid);
        drop(known);
        self.changed.notify_all();
    }

    /// Waits until all have left.
    pub fn settle(&self) {
        if !self.any.swap(false, Ordering::Acquire) {
            return;
        }
        let deadline = Instant::now() + EXIT_TIME_MAX;
        let left = || deadline.saturating_duration_since(Instant::now());
        let ending = std::mem::take(&mut lock(&self.known).ending);
        for (pid, process) in &ending {
            while !process::ends_within(process, STOPPED_LOOK.min(left())) {
                if proc::is_stopped(*pid) {
                    break;
                }
                if left().is_zero() {
                    warn!("{pid} did not exit, and {HELD_UP}");
                    break;
                }
            }
        }
        let mut known = lock(&self.known);
        while known.is_unsettled() && !left().is_zero() {
            let (after, result) = self
                .changed
                .wait_timeout_while(known, STOPPED_LOOK.min(left()), |known| known.is_unsettled())
                .unwrap_or_else(PoisonError::into_inner);
            known = after;
            if result.timed_out() {
                known.awaited.retain(|_, parent| proc::may_run(*parent));
                known.settling.retain(|_, parent| proc::may_run(*parent));
            }
        }
        if known.is_unsettled() {
            warn!("a child did not exit or start, and {HELD_UP}");
        }
        known.awaited.clear();
        known.settling.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn deputies_are_waited_for_until_they_have_ended() {
        let exiting = Exiting::default();
        exiting.settle();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        exiting.ends(child.id());
        // It ends now.
        drop(child.stdin.take());
        exiting.settle();
        assert!(child.try_wait().unwrap().is_some());
    }

    #[test]
    fn who_is_waited_for_is_gone_after_that() {
        let exiting = Exiting::default();
        exiting.is_awaited(1, 2);
        exiting.is_gone(2);
        exiting.settle();
        exiting.is_awaited(1, 2);
        exiting.parent_is_gone(1);
        exiting.settle();
        assert!(lock(&exiting.known).awaited.is_empty());
    }

    #[test]
    fn nobody_waits_for_a_stopped_deputy() {
        let exiting = Exiting::default();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        process::kill(child.id(), libc::SIGSTOP).unwrap();
        while !proc::is_stopped(child.id()) {
            std::thread::yield_now();
        }
        exiting.ends(child.id());
        exiting.is_awaited(child.id(), 2);
        exiting.settle();
        assert!(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
