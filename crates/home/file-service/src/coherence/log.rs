//! The ordered log of changes to home's files that invalidate one node's cache. This module does no I/O.
//!
//! Changes have sequence numbers. Home sends any unsent changes ahead of its next frame to the node. A FUSE
//! reply may be stale if a file changed while the request ran, so each reply is followed by all changes
//! logged since its request started.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use afield_link::invalidation::{self, Change, Stamp};
use afield_link::wall_clock::now_ms;
use afield_linux::Limit;

/// Maximum number of recent file changes that home logs for one node.
///
/// A file change during a FUSE request can make the reply stale, so home follows each reply with the changes
/// logged meanwhile. If the log no longer holds them all, home invalidates the node's whole file cache.
const ENTRIES_MAX: Limit = Limit::new(1 << 15, 8);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Entry {
    Everything,
    Name { directory: u64, name: Box<[u8]> },
    Attributes { inode: u64 },
    Contents { inode: u64 },
}

impl Entry {
    fn of(change: Change<'_>) -> Self {
        match change {
            Change::Everything => Self::Everything,
            Change::Name { directory, name } => Self::Name {
                directory,
                name: name.into(),
            },
            Change::Attributes { inode } => Self::Attributes { inode },
            Change::Contents { inode } => Self::Contents { inode },
        }
    }

    fn as_change(&self) -> Change<'_> {
        match self {
            Self::Everything => Change::Everything,
            Self::Name { directory, name } => Change::Name {
                directory: *directory,
                name,
            },
            Self::Attributes { inode } => Change::Attributes { inode: *inode },
            Self::Contents { inode } => Change::Contents { inode: *inode },
        }
    }
}

/// A log of the changes to home's files that invalidate one node's cache. All access, except reading
/// [`NextSequence`], requires the lock in `Coherence`.
#[derive(Debug, Default)]
pub struct InvalidationLog {
    /// The most recent changes to files that the node caches, oldest first. The first has sequence number
    /// `end - entries.len()`, where `end` is the next unused number. Each has its time by the wall clock.
    entries: VecDeque<(Entry, u64)>,
    /// Number of logged file changes for which the node has already been sent cache invalidations.
    sent: u64,
}

/// The sequence number that the next file change logged for a node will get. It is read without locking at
/// the start of each FUSE request, to detect changes that race with the request.
#[derive(Debug, Default)]
pub struct NextSequence(AtomicU64);

impl NextSequence {
    /// Returns the sequence number that the next logged file change will get.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

impl InvalidationLog {
    /// Logs a change to one of home's files, so that the node's cache will be invalidated. Drops the oldest
    /// entry if the log is full.
    pub fn push(&mut self, end: &NextSequence, change: Change<'_>) {
        let entry = Entry::of(change);
        let number = end.get();
        debug_assert!(self.sent <= number, "a new change would count as sent");
        debug_assert!(
            self.entries.len() as u64 <= number,
            "each entry has a number of its own"
        );

        self.entries.push_back((entry, now_ms() as u64));
        if self.entries.len() > ENTRIES_MAX.get() {
            self.entries.pop_front();
        }
        end.0.store(number + 1, Ordering::SeqCst);
    }

    /// Returns the changes from sequence number `begin` on with their times, as far as the log still holds them, latest first.
    pub fn changes(&self, end: &NextSequence, begin: u64) -> impl Iterator<Item = (Change<'_>, u64)> {
        let count = end.get().saturating_sub(begin) as usize;
        self.entries
            .iter()
            .rev()
            .take(count)
            .map(|(entry, time_ms)| (entry.as_change(), *time_ms))
    }

    /// Returns whether the log holds file changes that have not been sent to the node.
    pub fn has_pending(&self, end: &NextSequence) -> bool {
        self.sent < end.get()
    }

    /// Returns whether so many changes are unsent that they should not wait for the next frame. A few more might not fit into one.
    pub fn has_backlog(&self, end: &NextSequence) -> bool {
        end.get() - self.sent > ENTRIES_MAX.get() as u64 / 64
    }

    /// Appends to `payload` the file cache invalidations that the node has not been sent yet, and marks them
    /// as sent.
    pub fn take_pending(&mut self, end: &NextSequence, payload: &mut Vec<u8>) {
        if let Some((_, time_ms)) = self.changes(end, self.sent).last() {
            invalidation::append_stamp(
                payload,
                Stamp {
                    position: end.get(),
                    time_ms,
                },
            );
        }
        self.since(end, self.sent, payload);
        self.sent = end.get();
    }

    /// Appends to `payload` a cache invalidation for each logged file change with sequence number `begin` or
    /// later.
    pub fn since(&self, end: &NextSequence, begin: u64, payload: &mut Vec<u8>) {
        self.between(end, begin, end.get(), payload);
    }

    /// Appends to `payload` a cache invalidation for each logged file change with a sequence number in
    /// `begin..until`. If they do not fit, invalidates whole directories instead of names, or else everything.
    pub fn between(&self, end: &NextSequence, begin: u64, until: u64, payload: &mut Vec<u8>) {
        let last = end.get();
        if until.min(last) <= begin {
            return;
        }
        let place = |number: u64| {
            let back = usize::try_from(last.saturating_sub(number)).ok()?;
            self.entries.len().checked_sub(back)
        };
        if let Some((first, behind)) = place(begin).zip(place(until)) {
            let changes = self
                .entries
                .range(first..behind)
                .map(|(entry, _)| entry.as_change());
            let coarse = changes.clone().map(|change| match change {
                Change::Name { directory, .. } => Change::Contents { inode: directory },
                change => change,
            });
            if append_all(payload, changes) || append_all(payload, coarse) {
                return;
            }
        }
        tracing::warn!("dropping a node's file cache: too many changes to send");
        let _ = invalidation::append(payload, Change::Everything);
    }
}

/// Appends each distinct change to `payload`. Returns false and appends nothing if they do not fit.
fn append_all<'a>(payload: &mut Vec<u8>, changes: impl Iterator<Item = Change<'a>>) -> bool {
    let (start, mut seen) = (payload.len(), HashSet::new());
    let fits = changes
        .filter(|change| seen.insert(*change))
        .all(|change| invalidation::append(payload, change).is_ok());
    if !fits {
        payload.truncate(start);
    }
    fits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain_numbers(log: &mut InvalidationLog, end: &NextSequence) -> Vec<u64> {
        let mut payload = Vec::new();
        log.take_pending(end, &mut payload);
        numbers(&payload)
    }

    fn since(log: &InvalidationLog, end: &NextSequence, begin: u64) -> Vec<u64> {
        let mut payload = Vec::new();
        log.since(end, begin, &mut payload);
        numbers(&payload)
    }

    fn numbers(payload: &[u8]) -> Vec<u64> {
        let changes = invalidation::decode(payload).unwrap().changes;
        let number = |change: &Change<'_>| match change {
            Change::Attributes { inode } => *inode,
            Change::Everything => 0,
            other => panic!("{other:?}"),
        };
        changes.iter().map(number).collect()
    }

    #[test]
    fn changes_are_sent_once_and_replayed_for_older_requests() {
        let (mut log, end) = (InvalidationLog::default(), NextSequence::default());
        let change = |log: &mut InvalidationLog, inode| log.push(&end, Change::Attributes { inode });
        assert!(!log.has_pending(&end));
        change(&mut log, 1);
        let began = end.get();
        change(&mut log, 2);
        change(&mut log, 2);
        change(&mut log, 3);
        assert!(log.has_pending(&end));
        assert_eq!(drain_numbers(&mut log, &end), [1, 2, 3]);
        assert_eq!(drain_numbers(&mut log, &end), [0; 0]);
        assert_eq!(since(&log, &end, began), [2, 3]);
        assert_eq!(since(&log, &end, end.get()), [0; 0]);
        change(&mut log, 3);
        assert_eq!(drain_numbers(&mut log, &end), [3]);
        assert_eq!(since(&log, &end, began), [2, 3]);
    }

    #[test]
    fn log_overflow_invalidates_everything() {
        let (mut log, end) = (InvalidationLog::default(), NextSequence::default());
        let began = end.get();
        for number in 0..ENTRIES_MAX.get() as u64 {
            log.push(
                &end,
                Change::Attributes {
                    inode: 1 + number / 2,
                },
            );
        }
        assert_eq!(drain_numbers(&mut log, &end).len(), ENTRIES_MAX.get() / 2);
        assert_eq!(since(&log, &end, began).len(), ENTRIES_MAX.get() / 2);
        log.push(&end, Change::Attributes { inode: 9 });
        assert_eq!(drain_numbers(&mut log, &end), [9]);
        assert_eq!(since(&log, &end, began), [0]);

        for inode in 1..=ENTRIES_MAX.get() as u64 {
            log.push(&end, Change::Attributes { inode });
        }
        assert_eq!(drain_numbers(&mut log, &end), [0]);
    }

    #[test]
    fn too_many_names_invalidate_only_their_directories() {
        let (mut log, end) = (InvalidationLog::default(), NextSequence::default());
        for number in 0..10_000 {
            let (directory, name) = (7 + number % 2, format!("{number:0100}"));
            log.push(
                &end,
                Change::Name {
                    directory,
                    name: name.as_bytes(),
                },
            );
        }

        let mut payload = Vec::new();
        log.take_pending(&end, &mut payload);
        let changes = invalidation::decode(&payload).unwrap().changes;
        assert_eq!(changes, [7, 8].map(|inode| Change::Contents { inode }));
    }

    #[test]
    fn between_returns_only_the_given_range() {
        let (mut log, end) = (InvalidationLog::default(), NextSequence::default());
        for inode in 0..4 {
            log.push(&end, Change::Attributes { inode });
        }
        let between = |begin, until| {
            let mut payload = Vec::new();
            log.between(&end, begin, until, &mut payload);
            numbers(&payload)
        };
        assert_eq!(between(1, 3), [1, 2]);
        assert_eq!(between(2, 9), [2, 3]);
        assert_eq!(between(3, 3), [0; 0]);
        assert_eq!(between(4, 2), [0; 0]);
    }
}
