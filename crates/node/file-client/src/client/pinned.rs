//! Answers the lookups that lead to the node's own directories, for as long as the session lasts.
//!
//! Those directories must stay reachable while home is not. And if home answered with another inode, the kernel would
//! detach the mount, and the job would continue with home's files of the same names.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_abi::fuse::{EntryReply, ROOT_INODE, ReplyHeader};
use afield_link::invalidation::FOREVER_SECONDS;
use zerocopy::FromBytes;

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

    pub(super) fn look_up_pinned(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        let entry = self.caches.mount_paths.pinned(directory, name)?;
        let mut reply = self.repeat_lookup(&exchange.request.header, &entry)?;

        if let Ok((entry, _)) = EntryReply::mut_from_prefix(&mut reply[size_of::<ReplyHeader>()..])
            && self.caches.kernel_cache.cache_entry(directory, name, entry.inode)
        {
            entry.entry_valid = FOREVER_SECONDS;
        }
        Some(Step::Reply(reply))
    }
}
