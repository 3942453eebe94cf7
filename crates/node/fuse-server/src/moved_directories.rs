//! Finds the directories that home may have moved while a guest uses them.
//!
//! The kernel resolves `..` by its own directory entries, without a request. An invalidation drops a moved directory's entry, but
//! leaves it below its former parent, so a guest that is inside would use that parent's files. Only a lookup of the new name moves
//! the entry. The session makes one for each directory that this module reports.
//!
//! That lookup needs replies from home, so frames cannot wait for it as they do for an invalidation. `..` is therefore wrong for a
//! few round trips. It stays wrong if home reports no changes, or has closed its descriptor before it learned of the directory's
//! [use](crate::used_directories).
//!
//! A directory with one of the sandbox's mounts below it is not looked up: under its new name, the entry would lose the protection that
//! keeps those attached. If the mount is a volume, the session ends the contained jobs that are inside instead.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use afield_abi::fuse::ROOT_INODE;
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
    pub(crate) fn note_moved(&self, mut directories: Candidates, changes: &[Change<'_>]) {
        directories.inodes.retain(|&inode| self.is_displaced(inode));

        // The node answers for a pinned entry, so that is cached again as soon as a guest uses it.
        for (directory, name, inode) in self.tree.cached().pinned_directories() {
            let signs = [
                Change::Name { directory, name },
                Change::Attributes { inode },
                Change::Everything,
            ];
            if changes.iter().any(|change| signs.contains(change)) {
                directories.inodes.insert(inode);
            }
        }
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

    /// Returns the parent and the path that a directory keeps on the node, because a volume is below it.
    pub fn pinned_place(&self, directory: u64) -> Option<(u64, PathBuf)> {
        let cached = self.tree.cached();
        let entry_of = |wanted| cached.pinned_directories().find(|(.., inode)| *inode == wanted);
        let entries = std::iter::successors(entry_of(directory), |(parent, ..)| {
            entry_of(*parent).filter(|_| *parent != ROOT_INODE)
        });

        // Home could have given a directory the ID of one above it.
        let entries = Vec::from_iter(entries.take(cached.pinned_directories().count()));
        let names = entries.iter().rev().map(|(_, name, _)| OsStr::from_bytes(name));
        Some((
            entries.first()?.0,
            PathBuf::from("/").join(PathBuf::from_iter(names)),
        ))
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
