//! Each node's queue of invalidations, and the functions that notify all nodes that cache an inode.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Instant;

use afield_link::invalidation::Change;

use super::authors::WriteActivity;
use super::event::Key;
use super::log::{InvalidationLog, NextSequence};
use super::unseen::UnseenChanges;
use super::writable_directories::WritableDirectories;
use super::{InodeAccess, State, Watcher};

/// A non-blocking callback that sends pending file cache invalidations to a node.
pub(super) type Notifier = Arc<dyn Fn() + Send + Sync>;

/// The state that home needs to send file cache invalidations to one node.
pub(super) struct Listener {
    pub(super) log: InvalidationLog,
    pub(super) end: Arc<NextSequence>,
    pub(super) author: Arc<WriteActivity>,
    pub(super) inodes: Weak<dyn InodeAccess>,
    /// Files that the node may cache only briefly. Other processes could change them through `mmap` without a
    /// fanotify event, so home soon invalidates the node's copy. Maps each inode ID to the time at which home
    /// sent the data.
    pub(super) hot: HashMap<u64, Instant>,
    /// The position in `log` from which cache invalidations are not resent.
    ///
    /// Home resends recent invalidations after a FUSE reply, in case the reply raced with a file change. The
    /// entries from this position on are only precautions against undetected `mmap` writes, so they need no
    /// resending.
    pub(super) hot_from: u64,
    pub(super) writable_directories: WritableDirectories,
    /// Whether a recall of the node's files has yet to be sent.
    pub(super) has_recall: bool,
    /// The inodes whose leases are recalled in the next frame.
    pub(super) lock_recalls: HashSet<u64>,
    pub(super) unseen: UnseenChanges,
    /// A callback that sends the pending file cache invalidations to this node.
    pub(super) notifier: Option<Notifier>,
    /// Whether the node has no guests, so that invalidations can wait for the next frame.
    pub(super) is_resting: bool,
}

impl Listener {
    pub(super) fn new(
        inodes: Weak<dyn InodeAccess>,
        end: Arc<NextSequence>,
        author: Arc<WriteActivity>,
    ) -> Self {
        Self {
            log: InvalidationLog::default(),
            end,
            author,
            inodes,
            hot: HashMap::new(),
            hot_from: 0,
            writable_directories: WritableDirectories::default(),
            has_recall: false,
            lock_recalls: Default::default(),
            unseen: UnseenChanges::default(),
            notifier: None,
            is_resting: false,
        }
    }

    /// Returns whether something has to be sent without waiting for a frame.
    pub(super) fn has_news(&self) -> bool {
        match self.is_resting {
            _ if !self.lock_recalls.is_empty() => true,
            true => self.log.has_backlog(&self.end),
            false => self.log.has_pending(&self.end) || self.has_recall,
        }
    }

    /// Queues a cache invalidation for the node, converting a changed file name into the one that guests see.
    /// If the name is hidden from guests, only its directory's attributes are invalidated.
    fn report(&mut self, change: Change<'_>) {
        if let Change::Name { directory, name } = change
            && let Some(map) = self
                .inodes
                .upgrade()
                .and_then(|inodes| inodes.name_map(directory))
        {
            let shown = map(name);
            let change = match &shown {
                Some(name) if name.is_empty() => Change::Contents { inode: directory },
                Some(name) => Change::Name { directory, name },
                None => Change::Attributes { inode: directory },
            };
            return self.log.push(&self.end, change);
        }
        self.log.push(&self.end, change);
    }
}

/// Queues a cache invalidation for every node that caches the inode `key`. Skips `author`, the node that made
/// the change, since its cache is already current. The author is still notified if it knows the file under
/// several FUSE inode IDs.
pub(super) fn notify_watchers<'a>(
    state: &mut State,
    key: &Key,
    author: Option<u32>,
    change: impl Fn(u64) -> Change<'a>,
) {
    let State {
        records, listeners, ..
    } = state;
    let Some(record) = records.get(key) else {
        return;
    };

    for watcher in &record.watchers {
        let of_author = Some(watcher.session) == author;
        let alone = || {
            let same = |other: &&Watcher| other.session == watcher.session;
            record.watchers.iter().filter(same).count() == 1
        };
        if of_author && alone() {
            continue;
        }
        let Some(listener) = listeners.get_mut(&watcher.session) else {
            continue;
        };
        listener.report(change(watcher.inode));
    }
}

/// Invalidates a removed subdirectory that the event does not identify. Unlike a file, it raises no event of its
/// own while it is open.
pub(super) fn notify_removed(state: &mut State, directory: &Key, name: &[u8]) {
    for watcher in state
        .records
        .get(directory)
        .into_iter()
        .flat_map(|record| &record.watchers)
    {
        if let Some(listener) = state.listeners.get_mut(&watcher.session)
            && let Some(table) = listener.inodes.upgrade()
            && let Some(inode) = table.open_child(watcher.inode, name)
        {
            listener.report(Change::Attributes { inode });
        }
    }
}
