//! Turns off the caching that would hide or delay a guest's `inotify` events, which home's kernel generates.

use afield_fuse_device::tables::HashSet;
use afield_link::deferred::{ASSIGNED, Delegation};
use afield_linux::Limit;

use super::Client;
use crate::inodes::{InodeEvent, Validity};

/// An instance with more watches for reading counts as watching everything.
const WATCHED_MAX: Limit = Limit::new(1 << 16, 2);

/// Where one instance watches for opens, reads or closes.
#[derive(Debug, Default)]
pub(super) struct Watcher {
    /// Inode numbers, because the kernel may forget a watched file, which then gets another ID.
    numbers: HashSet<u64>,
    is_everywhere: bool,
}

impl Watcher {
    fn sees_reading(&self) -> bool {
        self.is_everywhere || !self.numbers.is_empty()
    }
}

impl Client {
    /// Call before a guest adds a watch to the `instance` with this handle. `reading` is true if that covers open, read or close
    /// events. `inode` is the watched file or directory, if that is known.
    pub fn add_watch(&mut self, instance: u64, inode: Option<u64>, reading: bool) {
        let number = inode.and_then(|inode| self.number_of(inode));
        let watcher = self.watchers.entry(instance).or_default();
        match number.filter(|_| watcher.numbers.len() < WATCHED_MAX.get()) {
            _ if !reading => {}
            Some(number) => _ = watcher.numbers.insert(number),
            None => watcher.is_everywhere = true,
        }
        if reading {
            self.give_back(Delegation::Watched(
                inode.filter(|_| number.is_some()).unwrap_or(0),
            ));
        }
        self.follow_watchers();
    }

    /// Returns whether `handle` is that of an `inotify` instance with watches.
    pub fn has_watches(&self, handle: u64) -> bool {
        self.watchers.contains_key(&handle)
    }

    /// Forgets the watches of an `instance` that no guest has open any longer.
    pub fn end_watches(&mut self, instance: u64) {
        self.watchers.remove(&instance);
        self.follow_watchers();
        self.give_back(Delegation::Watches(instance));
    }

    /// Forgets the watches of earlier guests, and the predictions that they have seen. Call when none of them is left.
    pub fn forget_watches(&mut self) {
        self.caches.inodes.apply_to_all(&InodeEvent::Restamped);
        self.watchers.clear();
        self.follow_watchers();
    }

    /// Returns whether a guest may be watching for the opens of `inode`, which home must then see.
    pub(super) fn is_reading_watched(&self, inode: u64) -> bool {
        let sees = |watcher: &Watcher| {
            let parents = self.caches.kernel_cache.parents(inode);
            let is_watched = |inode| {
                self.number_of(inode)
                    .is_none_or(|it| watcher.numbers.contains(&it))
            };
            watcher.is_everywhere || parents.is_empty() || parents.into_iter().chain([inode]).any(is_watched)
        };
        self.watchers.values().filter(|it| it.sees_reading()).any(sees)
    }

    fn number_of(&self, inode: u64) -> Option<u64> {
        let last = self.inode(inode).attributes(Validity::Stale, None)?;
        let is_plain = matches!(last.mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR);
        (is_plain && last.inode & ASSIGNED == 0).then_some(last.inode)
    }

    fn follow_watchers(&mut self) {
        self.dates.has_watches = !self.watchers.is_empty();
        match self.dates.has_watches {
            true => self.caches.written.disable(),
            false => self.caches.written.enable(),
        }
        self.caches.opens.is_watched = self.watchers.values().any(Watcher::sees_reading);
    }
}
