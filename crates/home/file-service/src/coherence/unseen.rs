//! Records the changes by other processes that a node has yet to see.
//!
//! Each change gets a sequence number. Home sends the latest after the invalidations, as the recall of a
//! [`Delegation::View`]. A request that arrives before the return of that view was made in ignorance of the change. The records
//! outlast the return, because the node goes back to a former view for a guest that still relies on it.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use afield_link::deferred::Delegation;
use afield_link::file_clock;
use afield_link::invalidation;
use afield_link::outage::uptime;
use afield_linux::Limit;

use super::event::{Event, Key, NAME_EVENTS};
use super::{Mark, State, Subscription};

/// Maximum number of recorded changes. Beyond it, those that the node has seen are dropped, and a change to a name counts for its whole directory.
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
    /// The contents of the file with this inode ID.
    Data(u64),
    /// The file with this inode ID was renamed.
    Moved(u64),
    /// Events were lost.
    Unknown,
}

/// Why a request does not take a change into account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missed {
    /// The node has not seen it, for this long.
    Unseen(Duration),
    /// The node has gone back to a view from before it.
    Unread,
}

/// The latest of a series of equal changes.
#[derive(Debug, Clone, Copy)]
struct Occurrence {
    number: u64,
    /// The [`uptime`] of the first that the node has not seen.
    since: Duration,
}

/// A request that is being executed, and that no other process may precede.
#[derive(Debug, Default)]
struct Claim {
    /// The changes that would precede it.
    rivals: Vec<ForeignChange>,
    /// The changes that it makes itself. Whatever is reported after one of these is a reaction.
    own: Vec<ForeignChange>,
    winner: Option<ForeignChange>,
}

/// One node's unseen changes.
#[derive(Debug, Default)]
pub(super) struct UnseenChanges {
    changes: HashMap<ForeignChange, Occurrence>,
    latest: u64,
    /// The highest view that the node has returned.
    seen: u64,
    /// The view of the node's present requests.
    view: u64,
    /// The changes up to this number have been dropped.
    dropped: u64,
    claim: Claim,
    /// The number in the last recall.
    sent: u64,
    /// The last reading of the clock that the node has been sent.
    clock: Duration,
    /// Whether the node dates its changes, for which it must know a time after every one that a frame can reveal.
    wants_readings: bool,
}

impl UnseenChanges {
    fn insert(&mut self, change: ForeignChange) {
        if self.claim.rivals.contains(&change) {
            self.claim.winner = Some(change.clone());
        }
        if self.changes.len() >= CHANGES_MAX.get() && self.dropped < self.seen {
            self.dropped = self.seen;
            self.changes.retain(|_, it| it.number > self.seen);
        }

        let change = match change {
            ForeignChange::Name(directory, _) if self.changes.len() >= CHANGES_MAX.get() => {
                ForeignChange::Names(directory)
            }
            change => change,
        };
        let first = self.changes.get(&change).filter(|it| it.number > self.seen);
        let since = first.map_or_else(uptime, |it| it.since);
        self.latest += 1;
        let number = self.latest;
        self.changes.insert(change, Occurrence { number, since });
    }

    fn missed(&self, change: &ForeignChange) -> Option<Missed> {
        match self.changes.get(change) {
            Some(it) if it.number > self.seen => Some(Missed::Unseen(uptime().saturating_sub(it.since))),
            Some(it) if it.number > self.view => Some(Missed::Unread),
            _ => (*change == ForeignChange::Unknown && self.view < self.dropped).then_some(Missed::Unread),
        }
    }

    pub(super) fn forget(&mut self, inode: u64) {
        self.changes.remove(&ForeignChange::Names(inode));
        self.changes.remove(&ForeignChange::Data(inode));
        self.changes.remove(&ForeignChange::Moved(inode));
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
    for listener in state.listeners.values_mut() {
        listener.unseen.insert(ForeignChange::Unknown);
    }
}

/// Records an event for all sessions but its possible `authors`.
pub(super) fn record_event(state: &mut State, event: &Event, is_agents: bool, authors: &HashSet<u32>) {
    // Outside a request, the agent writes only to the files that jobs have inherited, or on the user's behalf.
    if is_agents && authors.is_empty() {
        return;
    }
    // inotify reports the agent's changes like any other.
    let mut keys = event.target.iter().chain(event.entry.iter().map(|(key, _)| key));
    let is_foreign = !is_agents && !keys.any(|key| key.inotify_watch().is_some());
    let is_author = &|session| !is_foreign && authors.contains(&session);

    if let Some(file) = (event.target.as_ref()).filter(|_| event.mask & libc::FAN_ONDIR == 0) {
        if event.mask & libc::FAN_MODIFY != 0 {
            record(state, file, is_author, ForeignChange::Data);
        }
        if event.mask & libc::FAN_MOVE_SELF != 0 {
            record(state, file, is_author, ForeignChange::Moved);
        }
    }
    if let Some((directory, name)) = event.entry.as_ref().filter(|_| event.mask & NAME_EVENTS != 0) {
        record_name(state, (directory, name), is_author);
    }
}

fn record_name(state: &mut State, (directory, name): (&Key, &[u8]), is_author: &dyn Fn(u32) -> bool) {
    match (state.records.get(directory)).is_some_and(|record| record.may_fold_case) {
        true => record(state, directory, is_author, ForeignChange::Names),
        false => record(state, directory, is_author, |inode| {
            ForeignChange::Name(inode, name.into())
        }),
    }
}

fn record(
    state: &mut State,
    key: &Key,
    is_author: &dyn Fn(u32) -> bool,
    change: impl Fn(u64) -> ForeignChange,
) {
    for watcher in state.records.get(key).into_iter().flat_map(|it| &it.watchers) {
        let Some(unseen) = state.listeners.get_mut(&watcher.session).map(|it| &mut it.unseen) else {
            continue;
        };

        if !is_author(watcher.session) {
            unseen.insert(change(watcher.inode));
        } else if !unseen.claim.rivals.is_empty() && unseen.claim.own.contains(&change(watcher.inode)) {
            unseen.claim.rivals.clear();
        }
    }
}

impl Subscription {
    /// Passes this node's records to `visit`, after reading the pending events if it `drains`.
    fn with_unseen<T: Default>(&self, drains: bool, visit: impl FnOnce(&mut UnseenChanges) -> T) -> T {
        let mut state = self.coherence.lock();
        if drains {
            self.coherence.drain(&mut state);
        }
        let listener = state.listeners.get_mut(&self.number);
        listener.map(|it| visit(&mut it.unseen)).unwrap_or_default()
    }

    /// Begins or ceases to send a [reading](Delegation::Reading) before every frame.
    pub(crate) fn set_readings(&self, is_on: bool) {
        self.with_unseen(false, |unseen| unseen.wants_readings = is_on);
    }

    /// Records that home has changed an inode for this node while another one held it. The request has changed `names`.
    pub(crate) fn record_intrusion<'a>(&self, mark: &Mark, names: impl Iterator<Item = &'a [u8]>) {
        let (state, is_author) = (&mut *self.coherence.lock(), &|session| session == self.number);
        if mark.directory {
            names.for_each(|name| record_name(state, (&mark.key, name), is_author));
        } else {
            record(state, &mark.key, is_author, ForeignChange::Data);
            record(state, &mark.key, is_author, ForeignChange::Moved);
        }
    }

    /// Returns whether the node's view lacks any change. Unless it `drains`, those of the last moment may not count.
    pub(crate) fn has_missed(&self, drains: bool) -> bool {
        self.with_unseen(drains, |unseen| unseen.view < unseen.latest)
    }

    /// Looks `change` up among those that [`has_missed`](Self::has_missed) has found.
    pub(crate) fn missed(&self, change: &ForeignChange) -> Option<Missed> {
        self.with_unseen(false, |unseen| unseen.missed(change))
    }

    /// Returns the first of `rivals` that the node has not seen. If there is none, watches for them until the agent has made one of
    /// its `own` changes. Then call [`end_claim`](Self::end_claim).
    pub(crate) fn begin_claim(
        &self,
        rivals: Vec<ForeignChange>,
        own: Vec<ForeignChange>,
    ) -> Option<ForeignChange> {
        self.with_unseen(true, |unseen| {
            let is_unseen =
                |change: &&ForeignChange| matches!(unseen.missed(change), Some(Missed::Unseen(_)));
            let winner = rivals.iter().find(is_unseen).cloned();
            unseen.claim = Claim {
                rivals,
                own,
                winner: None,
            };
            winner
        })
    }

    /// Returns the change that has come between [`begin_claim`](Self::begin_claim) and the agent's own, if any.
    pub(crate) fn end_claim(&self) -> Option<ForeignChange> {
        self.with_unseen(true, |unseen| std::mem::take(&mut unseen.claim).winner)
    }

    /// Returns whether the file of `mark` is known to have lost its last name and its last user.
    pub(crate) fn is_deleted(&self, mark: &Mark) -> bool {
        self.coherence.drain(&mut self.coherence.lock());
        mark.is_deleted.load(Ordering::SeqCst)
    }

    /// Records that the node's next requests take the changes up to `view` into account.
    pub(crate) fn set_view(&self, view: u64) {
        self.with_unseen(false, |unseen| {
            unseen.view = view.min(unseen.latest);
            unseen.seen = unseen.seen.max(unseen.view);
        });
    }
}
