//! Finds the directories that home may have moved while a guest uses them.
//!
//! The kernel resolves `..` by its own directory entries, without a request. An invalidation drops a moved directory's entry, but
//! leaves it below its former parent, so a guest that is inside would use that parent's files. Only a lookup of the new name moves
//! the entry. The session makes one for each directory that this module reports.
//!
//! That lookup needs replies from home, so frames cannot wait for it as they do for an invalidation. `..` is therefore wrong for a
//! few round trips. It stays wrong if home reports no single changes, or has evicted its descriptor of the directory and so cannot
//! find it. It also does if the directory has one of the sandbox's mounts below it: under its new name, the entry would lose the
//! protection that keeps those attached.

use std::collections::BTreeSet;

use afield_link::invalidation::{Change, Invalidations};
use afield_sync::{Condvar, Mutex};

use crate::FuseServer;

#[derive(Debug, Default)]
pub(crate) struct MovedDirectories {
    /// Holds only inodes that the kernel knew when they were added.
    candidates: Mutex<BTreeSet<u64>>,
    added: Condvar,
}

/// Returns the files that may be moved directories. A move changes the attributes of the directory itself, and home sends
/// fresh attributes only for regular files.
pub(crate) fn changed_directories(news: &Invalidations<'_>) -> BTreeSet<u64> {
    let mut inodes = BTreeSet::from_iter(news.changes.iter().filter_map(|change| match change {
        Change::Attributes { inode } => Some(*inode),
        _ => None,
    }));
    for fresh in &news.fresh_attributes {
        inodes.remove(&fresh.inode);
    }
    inodes
}

impl FuseServer {
    /// Call once the file client has recorded the invalidations that have changed `directories`.
    pub(crate) fn note_moved(&self, mut directories: BTreeSet<u64>) {
        directories.retain(|&inode| self.is_displaced(inode));
        if !directories.is_empty() {
            self.moved_directories.candidates.lock().extend(directories);
            self.moved_directories.added.notify_one();
        }
    }

    /// Waits for a directory that may have moved.
    pub fn next_moved_directory(&self) -> u64 {
        let mut candidates = self.moved_directories.candidates.lock();
        loop {
            match candidates.pop_first() {
                Some(inode) => return inode,
                None => candidates = self.moved_directories.added.wait(candidates),
            }
        }
    }

    /// Returns whether the kernel still uses a directory that has lost its entry. It soon forgets an unused one.
    pub fn is_displaced(&self, directory: u64) -> bool {
        let cached = self.tree.cached();
        let kernel = cached.kernel_cache();
        kernel.is_referenced(directory)
            && !kernel.has_anchor_in(directory)
            && kernel.entry_of(directory).is_none()
    }
}
