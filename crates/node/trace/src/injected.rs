//! Waits for threads to block in a system call injected by the tracer, whose seccomp notification allows
//! installing descriptors in their processes.

use std::collections::HashSet;
use std::sync::{Arc, MutexGuard, PoisonError};

use afield_guests::sys::seccomp::Listener;

use super::{Handle, Task};

/// The state of a wait for several threads to block in system calls that the tracer has injected.
#[derive(Debug)]
pub(crate) struct PendingInjections {
    missing: HashSet<i32>,
    blocked: Vec<BlockedThread>,
    then: Task<OnInjected>,
}

/// A thread blocked on a seccomp notification so that descriptors can be installed in its process.
#[derive(Debug)]
pub struct BlockedThread {
    /// The blocked thread.
    pub tid: i32,
    /// The call's seccomp listener and notification id.
    pub listener: Arc<Listener>,
    pub notification: u64,
}

/// Callback that runs on a worker thread once each thread's injected system call has blocked, finished or
/// failed.
pub type OnInjected = Box<dyn FnOnce(Vec<BlockedThread>) + Send>;

impl Handle {
    fn forced(&self) -> MutexGuard<'_, Option<PendingInjections>> {
        self.forced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Arranges for `then` to run once each of `tids` has blocked in, finished or failed its injected system
    /// calls.
    pub fn expect(&self, tids: &[i32], then: OnInjected) {
        let forced = PendingInjections {
            missing: tids.iter().copied().collect(),
            blocked: Vec::new(),
            then: Task(then),
        };
        // Drop the old callback outside the lock: that can end a promotion, which takes the lock again.
        let former = self.forced().replace(forced);
        drop(former);
        self.complete_if_ready();
    }

    /// Records that a system call injected by the tracer has blocked its thread in a seccomp notification.
    /// Returns false if the tracer was not waiting for that thread.
    pub fn arrived(&self, waiting: BlockedThread) -> bool {
        {
            let mut forced = self.forced();
            let Some(forced) = forced.as_mut() else {
                return false;
            };
            if !forced.missing.remove(&waiting.tid) {
                return false;
            }
            forced.blocked.push(waiting);
        }
        self.complete_if_ready();
        true
    }

    /// Stops waiting for a thread to block, because its injected system calls have finished or failed.
    /// Triggers the completion callback if no other thread is awaited.
    pub(crate) fn stop_expecting(&self, tid: i32) {
        if let Some(forced) = self.forced().as_mut() {
            forced.missing.remove(&tid);
        }
        self.complete_if_ready();
    }

    /// Stops waiting for guest threads to block in the system calls that the tracer has injected. The
    /// callback that was to run once they had all blocked is dropped.
    pub fn clear_expected(&self) {
        let former = self.forced().take();
        drop(former);
    }

    fn complete_if_ready(&self) {
        let complete = self.forced().take_if(|forced| forced.missing.is_empty());
        if let Some(PendingInjections {
            blocked: there, then, ..
        }) = complete
        {
            self.mount.with_memory(Box::new(move |_| then.0(there)));
        }
    }
}
