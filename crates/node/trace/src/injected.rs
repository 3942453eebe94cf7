//! Tracks threads with injected calls until the syscall supervisor has received their notifications.

use std::collections::HashSet;
use std::sync::{Arc, MutexGuard, PoisonError};

use afield_guests::sys::seccomp::Listener;

use super::{Handle, Task};

/// A group of threads with injected calls, some of which have not blocked yet.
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

/// Callback that runs on the memory thread once every thread with an injected call has blocked, finished or
/// failed.
pub type OnInjected = Box<dyn FnOnce(Vec<BlockedThread>) + Send>;

impl Handle {
    fn forced(&self) -> MutexGuard<'_, Option<PendingInjections>> {
        self.forced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the threads that are about to make injected calls, and the callback to run afterwards.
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

    /// Records that a thread has blocked in its injected call. Returns false if the thread was not expected.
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

    /// Stops expecting a thread, because its injected calls have finished or failed.
    pub(crate) fn stop_expecting(&self, tid: i32) {
        if let Some(forced) = self.forced().as_mut() {
            forced.missing.remove(&tid);
        }
        self.complete_if_ready();
    }

    /// Stops expecting injected calls and drops the pending callback.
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
