//! Finds the directories that home may have moved while a guest uses them.
//!
//! The kernel resolves `..` by its own directory entries, without a request. An invalidation drops a moved directory's entry, but
//! leaves it below its former parent, so a guest that is inside would use that parent's files. Only a lookup of the new name moves
//! the entry. The session makes one for each directory that this module reports.
//!
//! That lookup needs replies from home, so frames cannot wait for it as they do for an invalidation. `..` is therefore wrong for a
//! few round trips. It stays wrong if home reports no changes, or has closed its descriptor before it learned of the directory's
//! [use](crate::used_directories). It also does if the directory has one of the sandbox's mounts below it: under its new name, the
//! entry would lose the protection that keeps those attached.

use std::collections::BTreeSet;

use afield_link::invalidation::{Change, Invalidations};
use afield_sync::{Condvar, Mutex};

use crate::FuseServer;

#[derive(Debug, Default)]
pub(crate) struct MovedDirectories {
    candidates: Mutex<Candidates>,
    added: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct Candidates {
    /// Holds only inodes that the kernel knew when they were added.
    inodes: BTreeSet<u64>,
    /// Whether home has lost track of changes, so that any directory may have moved.
    includes_all: bool,
}

/// Returns the files that may be moved directories. A move changes the attributes of the directory itself, and home sends
/// fresh attributes only for regular files.
pub(crate) fn changed_directories(news: &Invalidations<'_>) -> Candidates {
    let mut inodes = BTreeSet::from_iter(news.changes.iter().filter_map(|change| match change {
        Change::Attributes { inode } => Some(*inode),
        _ => None,
    }));
    for fresh in &news.fresh_attributes {
        inodes.remove(&fresh.inode);
    }
    let includes_all = news.changes.contains(&Change::Everything);
    Candidates { inodes, includes_all }
}

impl FuseServer {
    /// Call once the file client has recorded the invalidations that have changed `directories`.
    pub(crate) fn note_moved(&self, mut directories: Candidates) {
        directories.inodes.retain(|&inode| self.is_displaced(inode));
        if directories.includes_all || !directories.inodes.is_empty() {
            let mut candidates = self.moved_directories.candidates.lock();
            candidates.inodes.extend(directories.inodes);
            candidates.includes_all |= directories.includes_all;
            self.moved_directories.added.notify_one();
        }
    }

    /// Waits for a directory that may have moved.
    pub fn next_moved_directory(&self) -> u64 {
        let mut candidates = self.moved_directories.candidates.lock();
        loop {
            if std::mem::take(&mut candidates.includes_all) {
                // The lookup of a directory also moves those above it.
                drop(candidates);
                let used = self.scan_processes();
                candidates = self.moved_directories.candidates.lock();
                candidates.inodes.extend(used.into_keys());
            }
            match candidates.inodes.pop_first() {
                Some(inode) => return inode,
                None if candidates.includes_all => {}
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
