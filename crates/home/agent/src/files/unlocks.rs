//! Tracks asynchronous unlocks of POSIX record locks.
//!
//! A guest's unlock call returns before its deputy has released the lock. The guest might then tell another
//! process that the lock is free. Home therefore delays the node's later requests until the lock is released.
//! Requests to the unlocking deputy are not delayed, because a deputy handles its requests in order.
//!
//! A change to a [setting](afield_link::control::Setting) delays requests in the same way. `session::deaths::debts`
//! ensures that each delay ends.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use afield_linux::Pid;
use afield_sync::{Condvar, Mutex};

/// A request that a deputy has yet to complete, and for which others wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Debt {
    pub deputy: Pid,
    pub id: u64,
}

/// Tracks the POSIX record locks that guests have unlocked but their deputies have yet to release.
#[derive(Debug, Default)]
pub(crate) struct Unlocks {
    /// Maps the id of each pending request to release a record lock to the pid of the deputy that holds the
    /// lock.
    pending: Mutex<HashMap<u64, Pid>>,
    count: AtomicUsize,
    changed: Condvar,
    is_closed: AtomicBool,
    /// The last id of a change to a setting. Those of file requests are far higher.
    setting_last: AtomicU64,
}

impl Unlocks {
    /// Registers unlock request `id` as pending. Call this before sending the request to `deputy`.
    pub fn expect(&self, id: u64, deputy: Pid) {
        let mut pending = self.pending.lock();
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
        self.update(|pending| _ = pending.remove(&id));
    }

    /// Stops waiting for a deputy that is gone.
    pub fn forget(&self, deputy: Pid) {
        if self.is_pending() {
            self.update(|pending| pending.retain(|_, other| *other != deputy));
        }
    }

    /// Stops waiting, because the link has failed and the deputies' answers may go unread.
    pub fn close(&self) {
        self.update(|_| self.is_closed.store(true, Ordering::Release));
    }

    /// Returns the pending requests.
    pub fn owed(&self) -> Vec<Debt> {
        self.pending
            .lock()
            .iter()
            .map(|(&id, &deputy)| Debt { deputy, id })
            .collect()
    }

    fn update(&self, change: impl FnOnce(&mut HashMap<u64, Pid>)) {
        let mut pending = self.pending.lock();
        change(&mut pending);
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
        drop(self.changed.wait_while(self.pending.lock(), |pending| {
            !self.is_closed.load(Ordering::Acquire) && pending.values().any(|deputy| Some(*deputy) != asked)
        }));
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
        assert_eq!(unlocks.pending.lock().len(), 1);
        let deputies = Arc::clone(&unlocks);
        let thread = std::thread::spawn(move || deputies.done(7));
        unlocks.settle(|| Some(Pid::new(2)));
        assert!(unlocks.pending.lock().is_empty());
        thread.join().unwrap();

        unlocks.expect(8, Pid::new(3));
        unlocks.forget(Pid::new(3));
        unlocks.settle(|| None);
        assert!(unlocks.pending.lock().is_empty());
    }
}
