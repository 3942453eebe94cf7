//! Pids of deputies that home has ready for the next children of guests: a fork takes one without asking.
//!
//! Who may have one, and when home makes them, is written at home's side (`home::agent::spares`). The link's reader notes them itself, since a guest that home
//! has answered must not use one that home has ended before.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::{Handle, Order, Tracer};

/// Most that are noted for one guest. Home makes a few.
const EACH_MAX: usize = 64;

/// By guest, or by spare, oldest first.
#[derive(Debug, Default)]
pub(super) struct Spares(Mutex<HashMap<u32, VecDeque<u32>>>);

impl Spares {
    fn lock(&self) -> MutexGuard<'_, HashMap<u32, VecDeque<u32>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, parent: u32, pid: u32) {
        let mut known = self.lock();
        let own = known.entry(parent).or_default();
        if own.len() < EACH_MAX {
            own.push_back(pid);
        }
    }

    /// Takes the oldest.
    fn take(&self, parent: u32) -> Option<u32> {
        self.lock().get_mut(&parent)?.pop_front()
    }

    /// Takes all, and forgets theirs.
    fn take_all(&self, parent: u32) -> Vec<u32> {
        let mut known = self.lock();
        let all: Vec<u32> = known.remove(&parent).into_iter().flatten().collect();
        let mut owners = all.clone();
        while let Some(owner) = owners.pop() {
            owners.extend(known.remove(&owner).into_iter().flatten());
        }
        all
    }
}

impl Handle {
    /// Home has a deputy ready for the next child of a guest, or of such a deputy's.
    pub fn add_spare(&self, parent: u32, pid: u32) {
        self.spares.add(parent, pid);
    }

    /// They are gone.
    pub fn forget_spares(&self, parent: u32) {
        self.spares.take_all(parent);
    }

    /// Home wants back what is not used.
    pub fn give_back_spares(&self, parent: u32) {
        let pids = self.spares.take_all(parent);
        if !pids.is_empty() {
            self.give(Order::GiveBackSpares { parent, pids });
        }
    }
}

impl Tracer {
    /// The pid for a child that a guest of one thread is about to make, if home has said one. Home is told that it is used.
    pub(super) fn take_spare(&mut self, parent: u32) -> Option<u32> {
        let child = self.handle.spares.take(parent)?;
        self.settling.insert(child, Instant::now());
        self.tell(self.mount.home.forked(parent, child));
        Some(child)
    }

    /// Home's kernel has the child in its parent's group now. What has come for the group before, the child gets from here.
    pub(super) fn settled(&mut self, parent: u32, child: u32) {
        let Some(since) = self.settling.remove(&child) else {
            return;
        };
        for info in self.signals_for_child(parent, since) {
            self.deliver(child, &info);
        }
    }

    /// Gives these back.
    pub(super) fn give_back(&mut self, parent: u32, pids: &[u32]) {
        for pid in pids {
            self.unfork(parent, *pid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_are_taken_once_and_in_their_order() {
        let spares = Spares::default();
        for (parent, pid) in [(1, 10), (1, 11), (10, 20), (11, 21), (21, 30), (2, 12)] {
            spares.add(parent, pid);
        }
        assert_eq!(spares.take(1), Some(10));
        // Those of one that is used stay; those of one that is not go with it.
        assert_eq!(spares.take_all(1), [11]);
        assert_eq!([1, 11, 21].map(|parent| spares.take(parent)), [None; 3]);
        assert_eq!(
            [10, 10, 2].map(|parent| spares.take(parent)),
            [Some(20), None, Some(12)]
        );
    }
}
