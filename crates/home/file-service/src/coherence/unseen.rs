//! Records the changes by other processes that a node with delegations has yet to see.
//!
//! Each change gets a sequence number. Home sends the latest after the invalidations, as the recall of a
//! [`Delegation::View`]. A deferred request that arrives before the return of that view was made in ignorance of the change.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use afield_link::deferred::Delegation;
use afield_link::invalidation;
use afield_linux::Limit;

use super::event::{Event, Key, NAME_EVENTS};
use super::{Mark, State, Subscription, file_clock};

/// Maximum number of unseen changes. Beyond it, a change to a name counts for its whole directory.
const CHANGES_MAX: Limit = Limit::new(1 << 14, 4);

/// The least interval at which a node gets home's [clock](Delegation::Clock).
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// A change by another process.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ForeignChange {
    /// This entry of the directory with this inode ID.
    Name(u64, Box<[u8]>),
    /// Any entry of the directory with this inode ID.
    Names(u64),
    /// The contents or attributes of the file with this inode ID.
    Data(u64),
    /// The file with this inode ID was renamed.
    Moved(u64),
    /// Events were lost.
    Unknown,
}

/// One node's unseen changes.
#[derive(Debug, Default)]
pub(super) struct UnseenChanges {
    numbers: HashMap<ForeignChange, u64>,
    latest: u64,
    /// The number in the last recall.
    sent: u64,
    /// The last reading of the clock that the node has been sent.
    clock: Duration,
    /// Whether the node dates its changes, for which it must know a time after every one that a frame can reveal.
    wants_readings: bool,
}

impl UnseenChanges {
    fn insert(&mut self, change: ForeignChange) {
        let change = match change {
            ForeignChange::Name(directory, _) if self.numbers.len() >= CHANGES_MAX.get() => {
                ForeignChange::Names(directory)
            }
            change => change,
        };
        self.latest += 1;
        self.numbers.insert(change, self.latest);
    }

    pub(super) fn forget(&mut self, inode: u64) {
        self.numbers.remove(&ForeignChange::Names(inode));
        self.numbers.remove(&ForeignChange::Data(inode));
        self.numbers.remove(&ForeignChange::Moved(inode));
    }

    /// Adds the recall and the clock to `payload`, which must have all pending invalidations.
    pub(super) fn append_recall(&mut self, payload: &mut Vec<u8>) {
        if self.sent < self.latest
            && invalidation::append_recall(payload, Delegation::View(self.latest)).is_ok()
        {
            self.sent = self.latest;
        }

        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let clock = Delegation::Clock(u64::try_from(now.as_nanos()).unwrap_or(0));
        if now.abs_diff(self.clock) >= CLOCK_INTERVAL && invalidation::append_recall(payload, clock).is_ok() {
            self.clock = now;
        }

        // Only a list of changes that amounts to everything fills a frame, and the node then holds nothing.
        if self.wants_readings
            && invalidation::append_recall(payload, Delegation::Reading(file_clock::read())).is_err()
        {
            tracing::debug!("a frame has no room for the clock");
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
        .filter(|_| event.mask & libc::FAN_ONDIR == 0)
    {
        if event.mask & (libc::FAN_MODIFY | libc::FAN_ATTRIB) != 0 {
            record(state, file, None, ForeignChange::Data);
        }
        if event.mask & libc::FAN_MOVE_SELF != 0 {
            record(state, file, None, ForeignChange::Moved);
        }
    }
    if let Some((directory, name)) = event.entry.as_ref().filter(|_| event.mask & NAME_EVENTS != 0) {
        record_name(state, (directory, name), None);
    }
}

fn record_name(state: &mut State, (directory, name): (&Key, &[u8]), author: Option<u32>) {
    match state
        .records
        .get(directory)
        .is_some_and(|record| record.may_fold_case)
    {
        true => record(state, directory, author, ForeignChange::Names),
        false => record(state, directory, author, |inode| {
            ForeignChange::Name(inode, name.into())
        }),
    }
}

fn record(state: &mut State, key: &Key, author: Option<u32>, change: impl Fn(u64) -> ForeignChange) {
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

    /// Begins or ceases to send a [reading](Delegation::Reading) before every frame.
    pub(crate) fn set_readings(&self, is_on: bool) {
        if let Some(listener) = self.coherence.lock().listeners.get_mut(&self.number) {
            listener.unseen.get_or_insert_default().wants_readings = is_on;
        }
    }

    /// Records that home has changed an inode for this node while another one held it. The request has changed `names`.
    pub(crate) fn record_intrusion<'a>(&self, mark: &Mark, names: impl Iterator<Item = &'a [u8]>) {
        let (state, author) = (&mut *self.coherence.lock(), Some(self.number));
        if mark.directory {
            names.for_each(|name| record_name(state, (&mark.key, name), author));
        } else {
            record(state, &mark.key, author, ForeignChange::Data);
            record(state, &mark.key, author, ForeignChange::Moved);
        }
    }

    /// Returns whether there is any change so far that the node has not seen.
    pub(crate) fn has_unseen(&self) -> bool {
        let mut state = self.coherence.lock();
        self.coherence.drain(&mut state);

        let unseen = state
            .listeners
            .get(&self.number)
            .and_then(|it| it.unseen.as_ref());
        unseen.is_some_and(|unseen| !unseen.numbers.is_empty())
    }

    /// Returns whether `change` is among those that [`has_unseen`](Self::has_unseen) has found.
    pub(crate) fn is_unseen(&self, change: &ForeignChange) -> bool {
        let state = self.coherence.lock();
        let unseen = state
            .listeners
            .get(&self.number)
            .and_then(|it| it.unseen.as_ref());
        unseen.is_some_and(|unseen| unseen.numbers.contains_key(change))
    }

    /// Returns whether the file of `mark` is known to have lost its last name and its last user.
    pub(crate) fn is_deleted(&self, mark: &Mark) -> bool {
        self.coherence.drain(&mut self.coherence.lock());
        mark.is_deleted.load(Ordering::SeqCst)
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
