//! Records the changes by other processes that a node with delegations has yet to see.
//!
//! Each change gets a sequence number. Home sends the latest after the invalidations, as the recall of a
//! [`Delegation::View`]. A deferred request that arrives before the return of that view was made in ignorance of the change.

use std::collections::HashMap;

use afield_link::deferred::Delegation;
use afield_link::invalidation;
use rustix::fs::AtFlags;

use super::event::{Event, Key};
use super::{Mark, NAME_EVENTS, State, Subscription, with_descriptor};

/// A change by another process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ForeignChange {
    /// The entries of the directory with this inode ID.
    Names(u64),
    /// The contents of the file with this inode ID.
    Data(u64),
    /// Events were lost.
    Unknown,
}

/// One node's unseen changes. There is at most one for each inode that it watches.
#[derive(Debug, Default)]
pub(super) struct UnseenChanges {
    numbers: HashMap<ForeignChange, u64>,
    latest: u64,
    /// The number in the last recall.
    sent: u64,
}

impl UnseenChanges {
    fn insert(&mut self, change: ForeignChange) {
        self.latest += 1;
        self.numbers.insert(change, self.latest);
    }

    pub(super) fn forget(&mut self, inode: u64) {
        self.numbers.remove(&ForeignChange::Names(inode));
        self.numbers.remove(&ForeignChange::Data(inode));
    }

    /// Adds the recall to `payload`, which must have all pending invalidations.
    pub(super) fn append_recall(&mut self, payload: &mut Vec<u8>) {
        if self.sent < self.latest
            && invalidation::append_recall(payload, Delegation::View(self.latest)).is_ok()
        {
            self.sent = self.latest;
        }
    }
}

/// Records that events were lost.
pub(super) fn record_loss(state: &mut State) {
    let all = state
        .listeners
        .values_mut()
        .filter_map(|listener| listener.unseen.as_mut());
    all.for_each(|unseen| unseen.insert(ForeignChange::Unknown));
}

/// Records an event that the agent has not caused.
pub(super) fn record_event(state: &mut State, event: &Event) {
    // inotify reports the agent's changes like any other, so nothing that it watches is delegated.
    let mut keys = event
        .target
        .iter()
        .chain(event.entry.iter().map(|(directory, _)| directory));
    if state.listeners.values().all(|listener| listener.unseen.is_none())
        || keys.any(|key| key.inotify_watch().is_some())
    {
        return;
    }

    if let Some(file) = event
        .target
        .as_ref()
        .filter(|_| event.mask & libc::FAN_MODIFY != 0)
    {
        record(state, file, None, ForeignChange::Data);
    }
    if let Some((directory, name)) = event.entry.as_ref().filter(|_| event.mask & NAME_EVENTS != 0) {
        // A guest's own `bind` is executed by its deputy, and events do not identify other processes.
        let is_bind = event.mask & NAME_EVENTS == libc::FAN_CREATE && is_socket(state, directory, name);
        if !is_bind {
            record(state, directory, None, ForeignChange::Names);
        }
    }
}

fn is_socket(state: &State, directory: &Key, name: &[u8]) -> bool {
    let mut is_socket = false;
    with_descriptor(state, directory, &mut |table, inode| {
        table.with_descriptor(inode, &mut |directory| {
            let status = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW);
            is_socket = status.is_ok_and(|status| status.st_mode & libc::S_IFMT == libc::S_IFSOCK);
        })
    });
    is_socket
}

fn record(state: &mut State, key: &Key, author: Option<u32>, change: fn(u64) -> ForeignChange) {
    let watchers = state
        .records
        .get(key)
        .into_iter()
        .flat_map(|record| &record.watchers);
    for watcher in watchers.filter(|watcher| Some(watcher.session) != author) {
        let listener = state.listeners.get_mut(&watcher.session);
        if let Some(unseen) = listener.and_then(|listener| listener.unseen.as_mut()) {
            unseen.insert(change(watcher.inode));
        }
    }
}

impl Subscription {
    /// Begins to record other processes' changes. Call before the node gets a delegation.
    pub(crate) fn track_unseen(&self) {
        if let Some(listener) = self.coherence.lock().listeners.get_mut(&self.number) {
            listener.unseen.get_or_insert_default();
        }
    }

    /// Records that home has changed an inode for this node while another one held it.
    pub(crate) fn record_intrusion(&self, mark: &Mark) {
        let change = if mark.directory {
            ForeignChange::Names
        } else {
            ForeignChange::Data
        };
        record(&mut self.coherence.lock(), &mark.key, Some(self.number), change);
    }

    /// Returns the changes so far that the node has not seen, with their sequence numbers.
    pub(crate) fn unseen(&self) -> Vec<(ForeignChange, u64)> {
        let mut state = self.coherence.lock();
        self.coherence.drain(&mut state);

        let unseen = state
            .listeners
            .get(&self.number)
            .and_then(|listener| listener.unseen.as_ref());
        let all = unseen.into_iter().flat_map(|unseen| &unseen.numbers);
        all.map(|(change, number)| (*change, *number)).collect()
    }

    /// Records that the node has seen the changes up to `latest`.
    pub(crate) fn set_seen(&self, latest: u64) {
        let mut state = self.coherence.lock();
        if let Some(unseen) = state
            .listeners
            .get_mut(&self.number)
            .and_then(|listener| listener.unseen.as_mut())
        {
            unseen.numbers.retain(|_, number| *number > latest);
        }
    }
}
