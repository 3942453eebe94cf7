//! Tracks which inodes and directory entries of home's tree the node's kernel caches, so that they can be
//! invalidated.
//!
//! The record may overstate the kernel's cache but never understates it. An inode is tracked until the kernel
//! forgets it; a directory entry is dropped with its parent directory at the latest.
//!
//! This file counts the references to inodes. `entries` records their names, and `invalidations` turns home's changes into
//! the messages for the kernel.

mod entries;
mod invalidations;
#[cfg(test)]
mod tests;

use std::hash::RandomState;

use afield_abi::fuse::ROOT_INODE;
use afield_linux::Limit;

use crate::HANDLE;
use crate::connections::ConnectionSet;
use crate::tables::{HashMap, HashSet};
use invalidations::SizeState;
pub use invalidations::{Invalidation, Revalidations};

/// Maximum number of parent directories remembered for a cached inode. If an inode has more, cache
/// invalidation assumes that it may be in any directory.
const PARENTS_MAX: Limit = Limit::new(8, 1);

/// Records what the node's kernel may have cached about one of home's files.
#[derive(Debug, Default)]
struct Inode {
    /// The kernel's FUSE lookup count for the inode.
    lookups: u64,
    /// Number of the inode's FUSE lookups that the node answered without asking home. They are included in
    /// `lookups`, but not in home's lookup count.
    own_lookups: u64,
    /// Tracks whether the node's kernel has an up-to-date size cached for this file.
    length: SizeState,
    /// The directories in which the inode was looked up.
    parents: Vec<u64>,
    /// A hash of the first name under which the kernel has cached the inode.
    first_name: Option<u64>,
    /// Whether the kernel has cached the inode under any other name.
    has_other_names: bool,
    /// Whether one of its entries has been invalidated along with the whole directory.
    has_uncertain_name: bool,
    /// The kind of contents that the kernel may have cached for the inode.
    contents: Contents,
    /// True if home watches this inode, and will tell the node to invalidate its cached copy when the inode
    /// changes.
    watched: bool,
    /// The FUSE connections on which the kernel may have cached the inode.
    connections: ConnectionSet,
}

/// The kind of contents that the kernel may have cached for an inode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Contents {
    /// The kernel has cached no contents, because the inode has not been opened.
    #[default]
    Nothing,
    /// The kernel may have cached a regular file's pages.
    Pages,
    /// The kernel may have cached a directory's listing.
    Listing,
    /// The kernel may have cached a symbolic link's target.
    Target,
}

/// The names that the node's kernel has cached in one directory.
#[derive(Debug, Default)]
struct Directory {
    /// Maps each name that the kernel has cached in this directory to its inode ID. Zero means that the name
    /// is cached as nonexistent.
    names: HashMap<Box<[u8]>, u64>,
    /// The names whose latest lookup may not be kept. Their record can be out of date.
    doubted: HashSet<Box<[u8]>>,
    /// The entries that the kernel retains after an [`Invalidation::Expire`], with their inode IDs.
    expired: HashMap<Box<[u8]>, u64>,
}

/// The effect of a `FORGET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forgotten {
    /// Whether the lookup count has reached zero.
    pub is_gone: bool,
    /// How many lookups home must forget. That excludes those that were answered without asking it.
    pub home_lookups: u64,
}

/// The record of the inodes and directory entries that the kernel caches.
#[derive(Debug, Default)]
pub struct KernelCache {
    inodes: HashMap<u64, Inode>,
    directories: HashMap<u64, Directory>,
    /// Names with equal hashes count as equal, so this hash must be strong.
    name_hasher: RandomState,
    /// Total number of cached entries in all directories.
    count: usize,
    /// Entries on the paths to the sandbox's mount points. Dropping such an entry would detach the mounts
    /// below it.
    anchored: HashSet<(u64, Box<[u8]>)>,
    /// The names in each directory that lead to files of the node, whatever home has there.
    covered: HashMap<u64, HashSet<Box<[u8]>>>,
    /// True if the kernel can mark a directory entry for revalidation without dropping it and detaching the
    /// mounts below. If false, entries on paths to mount points are never cached.
    expires: bool,
    /// IDs of the inodes whose contents have changed at home since the last call to [`Self::revalidations`].
    changed: Vec<u64>,
}

impl KernelCache {
    /// Records that the kernel may cache `inode` on the FUSE connection with index `connection`.
    pub fn add_connection(&mut self, inode: u64, connection: usize) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.connections.add(connection);
        }
    }

    /// Returns the FUSE connections on which the kernel may have cached an inode.
    pub fn connections(&self, inode: u64) -> ConnectionSet {
        match self.inodes.get(&inode) {
            _ if inode == ROOT_INODE || inode & HANDLE != 0 => ConnectionSet::ROOT,
            Some(known) => known.connections,
            None => ConnectionSet::ALL,
        }
    }

    /// Returns whether an inode's lookup count is positive.
    pub fn is_referenced(&self, inode: u64) -> bool {
        self.inodes.get(&inode).is_some_and(|known| known.lookups > 0)
    }

    /// Increments the FUSE lookup count of `inode`, and records its parent `directory` if given. Set
    /// `lasting` if home watches the inode for changes. The kernel may then cache the attributes until home
    /// invalidates them.
    pub fn count(&mut self, inode: u64, directory: Option<u64>, lasting: bool) {
        let known = self.inodes.entry(inode).or_default();
        known.lookups += 1;
        known.watched = lasting;
        if let Some(directory) = directory
            && !known.parents.contains(&directory)
            && known.parents.len() <= PARENTS_MAX.get()
        {
            known.parents.push(directory);
        }
    }

    /// Counts a FUSE lookup of `inode` that was answered without asking home. `connection` is the FUSE
    /// connection on which the lookup arrived. Returns false, counting nothing, if the kernel has not cached
    /// the inode.
    pub fn count_own(&mut self, inode: u64, connection: usize) -> bool {
        let Some(known) = self.inodes.get_mut(&inode) else {
            return false;
        };
        known.lookups += 1;
        known.own_lookups += 1;
        known.connections.add(connection);
        true
    }

    /// Records that the node has answered the latest [counted](Self::count) lookup of `inode` without asking home.
    pub fn recount_as_own(&mut self, inode: u64) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.own_lookups += 1;
        }
    }

    /// Records that an inode has been opened, so that the kernel may cache the given kind of contents.
    pub fn opened(&mut self, inode: u64, contents: Contents) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.contents = contents;
        }
    }

    /// Records whether home watches `inode` for changes (`lasting`). The cached attributes of a watched
    /// inode stay valid until home invalidates them.
    pub fn set_watched(&mut self, inode: u64, lasting: bool) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.watched = lasting;
        }
    }

    /// Returns whether the kernel holds a lookup reference to the inode.
    pub fn is_known(&self, inode: u64) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// Returns whether home sends an invalidation when the inode changes.
    pub fn is_watched(&self, inode: u64) -> bool {
        self.inodes.get(&inode).is_some_and(|known| known.watched)
    }

    /// Handles a FUSE `FORGET` by subtracting `lookups` from the lookup count of `inode`.
    pub fn forget(&mut self, inode: u64, lookups: u64) -> Forgotten {
        let Some(known) = self.inodes.get_mut(&inode) else {
            return Forgotten {
                is_gone: false,
                home_lookups: lookups,
            };
        };

        known.lookups = known.lookups.saturating_sub(lookups);
        let own = known.own_lookups.min(lookups);
        known.own_lookups -= own;
        let lookups = lookups - own;
        if known.lookups > 0 {
            return Forgotten {
                is_gone: false,
                home_lookups: lookups,
            };
        }

        let gone = self.inodes.remove(&inode);
        // An evicted inode has no cached names, and an evicted directory has no cached entries.
        for place in gone.into_iter().flat_map(|gone| gone.parents) {
            if let Some(directory) = self.directories.get_mut(&place) {
                let before = directory.names.len();
                if before <= 64 {
                    directory.names.retain(|_, of| *of != inode);
                    directory
                        .doubted
                        .retain(|name| directory.names.contains_key(name));
                }
                self.count -= before - directory.names.len();
            }
        }
        if let Some(directory) = self.directories.remove(&inode) {
            self.count -= directory.names.len();
        }
        Forgotten {
            is_gone: true,
            home_lookups: lookups,
        }
    }

    /// Returns the numbers of cached directory entries and inodes.
    pub fn counts(&self) -> (usize, usize) {
        (self.count, self.inodes.len())
    }

    /// Returns the directories in which the kernel may have an entry for `inode`.
    pub fn parents(&self, inode: u64) -> Vec<u64> {
        match self.inodes.get(&inode) {
            Some(known) if known.parents.len() > PARENTS_MAX.get() => {
                sorted(self.directories.keys().copied())
            }
            Some(known) => known.parents.clone(),
            None => Vec::new(),
        }
    }
}

/// Orders the keys of a hash table, so that the same input always gives the same invalidations.
fn sorted<T: Ord>(keys: impl Iterator<Item = T>) -> Vec<T> {
    let mut keys: Vec<T> = keys.collect();
    keys.sort_unstable();
    keys
}
