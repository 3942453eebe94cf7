//! Waits for guest threads to block in system calls injected with ptrace. Each such call raises a seccomp
//! notification, through which afield can install descriptors in the guest.

use std::collections::HashSet;
use std::sync::Arc;

use afield_guests::sys::seccomp::Listener;
use afield_linux::Pid;
use afield_sync::MutexGuard;

use super::{Handle, Task};

/// Tracks system calls that have been injected into guest threads with ptrace. The callback `then` runs once
/// every call has blocked, finished or failed.
#[derive(Debug)]
pub(crate) struct PendingInjections {
    missing: HashSet<Pid>,
    blocked: Vec<BlockedThread>,
    then: Task<OnInjected>,
}

/// A guest thread that is blocked in a system call injected with ptrace. The call's seccomp notification lets
/// afield install descriptors in the guest.
#[derive(Debug)]
pub struct BlockedThread {
    /// The blocked thread.
    pub tid: Pid,
    /// The seccomp listener that intercepted the thread's injected system call. `notification` identifies the
    /// call to this listener.
    pub listener: Arc<Listener>,
    pub notification: u64,
}

/// A callback that receives the guest threads that are blocked in system calls injected with ptrace. It runs
/// on a worker thread, once every injected call has blocked, finished or failed.
pub type OnInjected = Box<dyn FnOnce(Vec<BlockedThread>) + Send>;

impl Handle {
    fn injections(&self) -> MutexGuard<'_, Option<PendingInjections>> {
        self.injections.lock()
    }

    /// Starts tracking the system calls that afield injects into the guest threads `tids`. The callback
    /// `then` runs once every call has blocked, finished or failed.
    pub fn expect(&self, tids: &[Pid], then: OnInjected) {
        let injections = PendingInjections {
            missing: tids.iter().copied().collect(),
            blocked: Vec::new(),
            then: Task(then),
        };
        // Drop the old callback outside the lock: that can end a promotion, which takes the lock again.
        let former = self.injections().replace(injections);
        drop(former);
        self.complete_if_ready();
    }

    /// Records that a guest thread is blocked in the seccomp notification for a system call injected with
    /// ptrace. Returns false if no such call was expected from that thread.
    pub fn arrived(&self, waiting: BlockedThread) -> bool {
        {
            let mut injections = self.injections();
            let Some(injections) = injections.as_mut() else {
                return false;
            };
            if !injections.missing.remove(&waiting.tid) {
                return false;
            }
            injections.blocked.push(waiting);
        }
        self.complete_if_ready();
        true
    }

    /// Records that the system calls injected into thread `tid` have finished or failed.
    ///
    /// `expect` registers a set of threads and a callback. If `tid` was the last outstanding thread in that
    /// set, this function schedules the callback.
    pub(crate) fn stop_expecting(&self, tid: Pid) {
        if let Some(injections) = self.injections().as_mut() {
            injections.missing.remove(&tid);
        }
        self.complete_if_ready();
    }

    /// Stops waiting for injected system calls to block or finish. The callback registered with `expect` is
    /// dropped without being run.
    pub fn clear_expected(&self) {
        let former = self.injections().take();
        drop(former);
    }

    fn complete_if_ready(&self) {
        let complete = self
            .injections()
            .take_if(|injections| injections.missing.is_empty());
        if let Some(PendingInjections { blocked, then, .. }) = complete {
            self.context.with_memory(Box::new(move || then.0(blocked)));
        }
    }
}
