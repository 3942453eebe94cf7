//! The deputies of one node's guests, by pid.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard, rank};

use crate::process::deputies::DeputyEntry;
use crate::process::supervisor::Supervisor;

type ByPid = HashMap<Pid, Arc<DeputyEntry>>;

/// The deputies whose guests run on one node or are migrating to that node.
#[derive(Debug, Default)]
pub struct DeputyTable {
    registered: Mutex<ByPid, rank::DeputyTable>,
    /// Deputies of guests that are migrating to this node. The node already sends requests for them while it
    /// restores the guests.
    arriving: Mutex<ByPid>,
    is_draining: AtomicBool,
}

impl DeputyTable {
    /// Keeps other threads from adding, removing or finding a deputy until the guard is dropped.
    pub fn lock(&self) -> LockedDeputies<'_> {
        LockedDeputies(self.registered.lock())
    }

    /// Returns the deputy with this pid, whether its guest runs on this node or is still migrating to it.
    pub fn get(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let registered = self.lock().get(pid).cloned();
        registered.or_else(|| self.arriving.lock().get(&pid).cloned())
    }

    /// Returns whether the deputy `entry` is in this table. A different deputy with the same pid does not
    /// count.
    pub fn contains(&self, entry: &Arc<DeputyEntry>) -> bool {
        self.lock().contains(entry)
    }

    /// Returns the deputies whose guests currently run on this node.
    pub fn all(&self) -> Vec<Arc<DeputyEntry>> {
        self.lock().iter().cloned().collect()
    }

    /// Returns the guests on this node that belong to the job of `owner`.
    pub(crate) fn guests_of(&self, owner: &Supervisor) -> Vec<Arc<DeputyEntry>> {
        let is_own = |deputy: &Arc<DeputyEntry>| {
            let supervisor = deputy.job_record.supervisor.as_deref();
            supervisor.is_some_and(|other| std::ptr::eq(other, owner))
        };
        self.all().into_iter().filter(is_own).collect()
    }

    /// Returns the number of deputies whose guests run on this node.
    pub fn count(&self) -> usize {
        self.registered.lock().len()
    }

    /// Registers a deputy whose guest is still migrating to this node. [`Self::get`] then finds the deputy
    /// before the migration is committed.
    pub fn add_arriving(&self, entry: &Arc<DeputyEntry>) {
        self.arriving.lock().insert(entry.pid, Arc::clone(entry));
    }

    pub fn has_arrivals(&self) -> bool {
        !self.arriving.lock().is_empty()
    }

    /// Makes moves to this node fail. One that is past its last check is among the [arrivals](Self::has_arrivals).
    pub fn begin_drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Removes `pid` from the deputies whose guests are migrating to this node. Returns whether it was among
    /// them.
    pub fn remove_arriving(&self, pid: Pid) -> bool {
        self.arriving.lock().remove(&pid).is_some()
    }

    /// Filters the set of deputies whose guests are still migrating to this node. A deputy stays in the set
    /// only if `keep` returns `true` for its pid. The whole update is atomic.
    pub fn retain_arriving(&self, keep: impl Fn(Pid) -> bool) {
        self.arriving.lock().retain(|&pid, _| keep(pid));
    }
}

/// A lock guard for the table of deputies whose guests run on one node.
pub struct LockedDeputies<'a>(MutexGuard<'a, ByPid>);

impl LockedDeputies<'_> {
    pub fn get(&self, pid: Pid) -> Option<&Arc<DeputyEntry>> {
        self.0.get(&pid)
    }

    /// Returns whether the deputy `entry` is in this table. A different deputy with the same pid does not
    /// count.
    pub fn contains(&self, entry: &Arc<DeputyEntry>) -> bool {
        self.get(entry.pid).is_some_and(|other| Arc::ptr_eq(other, entry))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<DeputyEntry>> {
        self.0.values()
    }

    /// Registers a deputy, and returns the previous one with the same pid if that was still registered.
    pub(crate) fn insert(&mut self, entry: &Arc<DeputyEntry>) -> Option<Arc<DeputyEntry>> {
        self.0.insert(entry.pid, Arc::clone(entry))
    }

    pub(crate) fn remove(&mut self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        self.0.remove(&pid)
    }
}
