//! Tracks asynchronous unlocks of POSIX record locks.
//!
//! A guest's unlock call returns before its deputy has released the lock. The guest might then tell another
//! process that the lock is free. Home therefore delays the node's later requests until the lock is released.
//! Requests to the unlocking deputy are not delayed, because a deputy handles its requests in order.
//!
//! A change to a [setting](afield_link::control::Setting) delays requests in the same way.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_home_sys::proc::Stat;
use afield_home_sys::thread::lock;
use afield_linux::Pid;

/// Maximum time that a node's request waits for a deputy that is not stopped.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Interval between checks whether a deputy is stopped. It then releases nothing until it is continued, perhaps by the
/// delayed request.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Tracks the POSIX record locks that guests have unlocked but their deputies have yet to release.
#[derive(Debug, Default)]
pub(crate) struct Unlocks {
    /// Maps the id of each pending request to release a record lock to the pid of the deputy that holds the
    /// lock.
    pending: Mutex<HashMap<u64, Pid>>,
    count: AtomicUsize,
    changed: Condvar,
    /// The last id of a change to a setting. Those of file requests are far higher.
    setting_last: AtomicU64,
}

impl Unlocks {
    /// Registers unlock request `id` as pending. Call this before sending the request to `deputy`.
    pub fn expect(&self, id: u64, deputy: Pid) {
        let mut pending = lock(&self.pending);
        pending.insert(id, deputy);
        self.count.store(pending.len(), Ordering::Release);
    }

    /// Registers a change to a setting as pending, and returns its id.
    pub fn expect_setting(&self, deputy: Pid) -> u64 {
        let id = self.setting_last.fetch_add(1, Ordering::Relaxed) + 1;
        self.expect(id, deputy);
        id
    }

    /// Marks the unlock request `id` as complete, because its deputy has released the record lock or exited.
    pub fn done(&self, id: u64) {
        let mut pending = lock(&self.pending);
        pending.remove(&id);
        self.count.store(pending.len(), Ordering::Release);
        drop(pending);
        self.changed.notify_all();
    }

    pub fn is_pending(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    /// Delays a node's request until pending record lock releases have completed. A guest unlocks without
    /// waiting, and its deputy releases the lock later.
    ///
    /// `asked` returns the pid of the deputy that will execute the delayed request. That deputy's own
    /// releases are not awaited, since it handles messages in order.
    pub fn settle(&self, asked: impl FnOnce() -> Option<Pid>) {
        if !self.is_pending() {
            return;
        }

        let asked = asked();
        let is_others =
            |pending: &mut HashMap<u64, Pid>| pending.values().any(|deputy| Some(*deputy) != asked);
        let (mut pending, deadline) = (lock(&self.pending), Instant::now() + WAIT_MAX);
        while is_others(&mut pending) {
            let waited = self.changed.wait_timeout_while(pending, POLL_INTERVAL, is_others);
            (pending, _) = waited.unwrap_or_else(PoisonError::into_inner);

            let runs = |deputy: Pid| Stat::of(deputy).is_ok_and(|stat| stat.is_in("RSD"));
            let is_late = |deputy| Some(deputy) != asked && (Instant::now() >= deadline || !runs(deputy));
            for (_, deputy) in pending.extract_if(|_, deputy| is_late(*deputy)) {
                tracing::warn!(
                    "{deputy} is stopped or stuck, so other requests overtake its unlock or its new setting"
                );
            }
        }
        self.count.store(pending.len(), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_the_same_deputy_need_not_wait() {
        let unlocks = Arc::new(Unlocks::default());
        unlocks.settle(|| unreachable!("nothing is pending"));
        unlocks.expect(7, Pid::new(1));
        unlocks.settle(|| Some(Pid::new(1)));
        assert_eq!(lock(&unlocks.pending).len(), 1);
        let deputies = Arc::clone(&unlocks);
        let thread = std::thread::spawn(move || deputies.done(7));
        unlocks.settle(|| Some(Pid::new(2)));
        assert!(lock(&unlocks.pending).is_empty());
        thread.join().unwrap();
        // A deputy that does not run blocks no other request forever.
        unlocks.expect(8, Pid::new(u32::MAX));
        unlocks.settle(|| None);
        assert!(lock(&unlocks.pending).is_empty());
    }
}
