//! Queries about home's files, and reports about guests, from the rest of the node.

use afield_abi::fuse::{Opcode, ROOT_INODE};
use afield_fuse_device::connections::ConnectionSet;
use afield_fuse_device::kernel_cache::KernelCache;
use afield_fuse_device::owners::Owner;

use super::Client;
use crate::caches::effects::ReplyEffect;
use crate::caches::opens::{ExclusiveHandle, LOCAL};
use crate::table::Forwarded;

impl Client {
    /// Returns the record of the names and inodes that the kernel caches.
    pub fn kernel_cache(&self) -> &KernelCache {
        &self.caches.kernel_cache
    }

    /// Returns whether the kernel has looked an inode up and not yet forgotten it.
    pub fn is_referenced(&self, inode: u64) -> bool {
        self.caches.kernel_cache.is_referenced(inode)
    }

    /// Records that the node has replaced one of home's directory entries.
    pub fn cover(&mut self, directory: u64, name: &[u8]) {
        self.caches.kernel_cache.cover(directory, name);
    }

    /// Returns the target of the symbolic link at an absolute path without other links, if it is cached.
    pub fn cached_link(&self, path: &[u8]) -> Option<&[u8]> {
        let inode = self.caches.kernel_cache.follow(ROOT_INODE, path)?;
        self.inode(inode).target()
    }

    pub(super) fn is_anchored(&self, directory: u64, name: &[u8]) -> bool {
        self.caches.kernel_cache.is_anchored(directory, name)
    }

    /// Forgets the entries through which the previous mounts were made.
    pub fn begin_mounts(&mut self) {
        self.mount_entries.clear();
    }

    /// Returns a directory and a name under which the kernel has found the mount point `inode`.
    pub fn mount_entry(&self, inode: u64) -> Option<(u64, Box<[u8]>)> {
        let found = self.mount_entries.get(&inode).cloned();
        found.or_else(|| self.caches.kernel_cache.entry_of(inode))
    }

    /// Returns whether `path` is certain to still lead to directory `inode`. This requires that no other path
    /// to the directory is known, and that home is watching `path` for changes. Returns false during any
    /// guest's rename or `rmdir`, which could affect the path.
    pub fn leads_to(&self, path: &[u8], inode: u64) -> bool {
        let moves = |request: &Forwarded| {
            request.opcode == Opcode::RemoveDirectory || matches!(request.effect, ReplyEffect::Moved { .. })
        };
        self.caches.kernel_cache.leads_to(path, inode) && !self.table.in_flight().any(moves)
    }

    /// Returns the inode of a cached positive directory entry.
    pub fn cached_entry(&self, directory: u64, name: &[u8]) -> Option<u64> {
        let inode = self.caches.kernel_cache.cached_entry(directory, name);
        inode.filter(|inode| *inode != 0)
    }

    /// Returns the FUSE connections on which the kernel may have cached any of these inodes.
    pub fn connections_of(&self, inodes: &[u64]) -> ConnectionSet {
        inodes
            .iter()
            .map(|inode| self.caches.kernel_cache.connections(*inode))
            .collect()
    }

    /// Returns home's handle for an open file that may hold an `flock` or open file description lock.
    pub fn locked_handle(&mut self, handle: u64) -> Option<u64> {
        if !self.locks.has_handle(handle) || handle & LOCAL == 0 {
            return Some(handle).filter(|handle| self.locks.has_handle(*handle));
        }
        // Locks are never taken on a shared handle.
        match self.caches.opens.own(handle)? {
            ExclusiveHandle::Ready(home) => Some(home),
            ExclusiveHandle::NeedsReopen(_) => None,
        }
    }

    /// Returns the inode that the request `unique` reads, if it is a `READ` in flight.
    pub fn read_by(&self, unique: u64) -> Option<u64> {
        let request = self.table.forwarded(unique)?;
        (request.opcode == Opcode::Read).then_some(request.inode)
    }

    /// Returns whether a guest is reading a file that another process had open for writing when the guest opened it.
    pub fn is_written_elsewhere(&self, inode: u64) -> bool {
        self.written_elsewhere
            .range((inode, 0)..=(inode, u64::MAX))
            .next()
            .is_some()
    }

    /// Returns the real owner of the file with this inode number on a FUSE connection, if the kernel was given a substitute.
    pub fn real_owner(&self, connection: usize, number: u64) -> Option<Owner> {
        self.owners.of(connection, number)
    }

    /// Returns whether a guest has `inode` open read-write, so that it can modify the file through a shared mapping.
    pub fn is_mappable(&self, inode: u64) -> bool {
        self.write_behind.is_mappable(inode)
    }

    /// Returns whether a guest may have seen a change succeed that home will reject, or has rejected.
    pub fn has_unconfirmed_changes(&self) -> bool {
        self.table.deferred_count() > 0 || self.has_rejection
    }

    pub fn mappable_inodes(&self) -> Vec<u64> {
        self.write_behind.mappable_inodes()
    }

    /// Takes the inodes of the prefetched files that guests have used. Home prefetches those again next time.
    pub fn take_opened(&mut self) -> Vec<u64> {
        self.caches.prefetched.take_opened()
    }
}
