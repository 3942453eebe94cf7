//! The deputies of a session's guests, by pid.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use afield_home_sys::thread::lock;

use crate::process::deputies::DeputyEntry;

type ByPid = HashMap<u32, Arc<DeputyEntry>>;

/// The deputies whose guests run on the session's node or are migrating to it.
#[derive(Debug, Default)]
pub struct DeputyTable {
    registered: Mutex<ByPid>,
    /// Deputies whose guests the node is still restoring. It already sends requests for them.
    arriving: Mutex<ByPid>,
}

impl DeputyTable {
    /// Keeps other threads from adding, removing or finding a deputy until the guard is dropped.
    pub fn lock(&self) -> LockedDeputies<'_> {
        LockedDeputies(lock(&self.registered))
    }

    /// Finds a registered or arriving deputy.
    pub fn get(&self, pid: u32) -> Option<Arc<DeputyEntry>> {
        let registered = self.lock().get(pid).cloned();
        registered.or_else(|| lock(&self.arriving).get(&pid).cloned())
    }

    /// Whether `entry` itself is registered, as opposed to another deputy with its pid.
    pub fn contains(&self, entry: &Arc<DeputyEntry>) -> bool {
        self.lock().contains(entry)
    }

    /// A snapshot of the registered deputies.
    pub fn all(&self) -> Vec<Arc<DeputyEntry>> {
        self.lock().iter().cloned().collect()
    }

    /// The number of registered deputies.
    pub fn count(&self) -> usize {
        lock(&self.registered).len()
    }

    /// Lets [`Self::get`] find a deputy before its guest's migration is committed.
    pub fn add_arriving(&self, entry: &Arc<DeputyEntry>) {
        lock(&self.arriving).insert(entry.pid, Arc::clone(entry));
    }

    /// Removes an arriving deputy. Returns whether there was one.
    pub fn remove_arriving(&self, pid: u32) -> bool {
        lock(&self.arriving).remove(&pid).is_some()
    }

    /// Removes, in one step, the arriving deputies whose pids `keep` rejects.
    pub fn retain_arriving(&self, keep: impl Fn(u32) -> bool) {
        lock(&self.arriving).retain(|&pid, _| keep(pid));
    }
}

/// Exclusive access to the registered deputies.
pub struct LockedDeputies<'a>(MutexGuard<'a, ByPid>);

impl LockedDeputies<'_> {
    pub fn get(&self, pid: u32) -> Option<&Arc<DeputyEntry>> {
        self.0.get(&pid)
    }

    /// Whether `entry` itself is registered, as opposed to another deputy with its pid.
    pub fn contains(&self, entry: &Arc<DeputyEntry>) -> bool {
        self.get(entry.pid).is_some_and(|other| Arc::ptr_eq(other, entry))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<DeputyEntry>> {
        self.0.values()
    }

    /// Returns the deputy that had this pid before, if it was still registered.
    pub(super) fn insert(&mut self, entry: &Arc<DeputyEntry>) -> Option<Arc<DeputyEntry>> {
        self.0.insert(entry.pid, Arc::clone(entry))
    }

    pub(super) fn remove(&mut self, pid: u32) -> Option<Arc<DeputyEntry>> {
        self.0.remove(&pid)
    }
}
