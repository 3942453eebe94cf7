//! Answers the lookups that lead to the node's own directories, for as long as those are mounted.
//!
//! Those directories must stay reachable while home is not. And if home answered with another inode, the kernel would
//! detach the mount, and the job would continue with home's files of the same names.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_abi::fuse::{EntryReply, ForgetOne, ROOT_INODE, edit_entries};
use afield_fuse_device::kernel_cache::Invalidation;
use afield_link::invalidation::FOREVER_SECONDS;

use super::Client;
use super::stages::{Exchange, Step};

impl Client {
    /// Pins home's entries on the absolute path of a new mount point, and returns them.
    pub fn pin_path(&mut self, path: &Path) -> Vec<(u64, Box<[u8]>)> {
        let (mut directory, mut entries) = (ROOT_INODE, Vec::<(u64, Box<[u8]>)>::new());
        for name in path.iter().skip(1).map(OsStrExt::as_bytes) {
            let Some(inode) = self.caches.mount_paths.pin(directory, name) else {
                // The rest are grafts.
                return entries;
            };
            entries.push((directory, name.into()));
            directory = inode;
        }

        if let Some((directory, name)) = entries.last() {
            self.cover(*directory, name);
        }
        entries
    }

    /// Returns the pinned entries with which an absolute path begins.
    pub fn pinned_entries(&self, path: &Path) -> Vec<(u64, Box<[u8]>)> {
        let mut directory = ROOT_INODE;
        let follow = |name: &[u8]| {
            let inode = self.caches.mount_paths.pinned(directory, name)?.inode;
            Some((std::mem::replace(&mut directory, inode), name.into()))
        };
        path.iter()
            .skip(1)
            .map(OsStrExt::as_bytes)
            .map_while(follow)
            .collect()
    }

    /// Lists the pinned directories that have a mount below them, each with its parent, name and inode.
    pub fn pinned_directories(&self) -> impl Iterator<Item = (u64, &[u8], u64)> {
        let pinned = self.caches.mount_paths.all_pinned();
        pinned.filter(|(.., inode)| self.caches.kernel_cache.has_anchor_in(*inode))
    }

    /// Lets home answer for a pinned entry again. It may have changed meanwhile.
    pub fn unpin(&mut self, directory: u64, name: &[u8], leads_to_mount: bool) {
        if !leads_to_mount {
            self.caches.kernel_cache.release(directory, name);
        }
        self.caches.mount_paths.forget(directory, name);
        self.expire_unless_pinned(directory, name);
    }

    /// Makes init's next lookup of an entry reach home, so that the entry can be pinned or covered.
    pub fn expire_unless_pinned(&mut self, directory: u64, name: &[u8]) {
        if self.caches.mount_paths.pinned(directory, name).is_none() {
            self.caches.mount_paths.forget(directory, name);
            self.gate
                .invalidate(self.caches.kernel_cache.expire(directory, name));
        }
    }

    /// Undoes [`cover`](Self::cover). Dropping the kernel's entry detaches the mounts on it, in every namespace.
    pub fn uncover(&mut self, directory: u64, name: &[u8]) {
        self.caches.kernel_cache.release(directory, name);
        self.gate.invalidate([Invalidation::Name {
            directory,
            name: name.into(),
        }]);
        self.invalidate_listing(directory);
    }

    /// Makes the kernel read a directory again, whose grafts have changed.
    pub fn invalidate_listing(&mut self, inode: u64) {
        let parents = self.caches.kernel_cache.parents(inode);
        self.gate.invalidate([Invalidation::Listing { inode, parents }]);
    }

    /// Leaves only the name of each entry in a `READDIRPLUS` reply with which home has replaced a pinned one. The kernel
    /// would take it as the result of a lookup.
    pub(super) fn hide_replacements(&mut self, directory: u64, body: &mut [u8]) {
        let (paths, mut forgets) = (&self.caches.mount_paths, Vec::new());
        if !paths.has_pinned(directory) {
            return;
        }

        edit_entries(body, |entry, name| {
            let inode = entry.inode;
            if paths.pinned(directory, name).is_some_and(|it| it.inode != inode) {
                forgets.push(ForgetOne { inode, lookups: 1 });
                *entry = EntryReply::default();
            }
        });
        self.send_forgets(&forgets);
    }

    pub(super) fn look_up_pinned(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        let entry = self.caches.mount_paths.pinned(directory, name)?;
        self.repeat_entry(exchange, &entry, FOREVER_SECONDS)
    }
}
