//! Answers `stat` without the kernel, for guests whose results the node would otherwise have to correct.

use afield_abi::fuse::{Attributes, ROOT_INODE, Statx};
use afield_link::shortcuts::Shortcut;
use afield_linux::Errno;

use super::Client;
use crate::caches::births::basic_status;

/// The arguments of a call of the `stat` family.
#[derive(Debug, Clone, Copy)]
pub struct StatCall<'a> {
    /// The inode at which `path` starts.
    pub from: u64,
    pub path: &'a [u8],
    /// Whether a final symbolic link is followed.
    pub follows: bool,
    pub wants_birth: bool,
}

/// The result of a [`StatCall`].
#[derive(Debug, Clone, Copy)]
pub struct Status {
    /// It has the real owner, and no device number.
    pub record: Statx,
    /// The FUSE connection on which the kernel has the file.
    pub connection: usize,
}

impl Client {
    /// Returns the result of `call`, if the caches know it. Mount points, special files and paths through symbolic
    /// links are left to the kernel.
    pub fn status(&mut self, call: StatCall<'_>) -> Option<Result<Status, Errno>> {
        // The guest must not learn of a change while the kernel still has the old pages.
        if !self.uses(Shortcut::StatCalls) || self.gate.is_behind() || self.gate.is_invalidating() {
            return None;
        }

        let result = match self.walk(call.from, call.path)? {
            0 => Err(Errno::ENOENT),
            inode => Ok(self.describe(inode, call)?),
        };
        self.count(Shortcut::StatCalls);
        Some(result)
    }

    /// Returns the inode to which `path` leads, or zero if a name does not exist.
    fn walk(&self, from: u64, path: &[u8]) -> Option<u64> {
        let (mut at, mut parents) = (from, Vec::new());
        for name in path.split(|byte| *byte == b'/').filter(|_| !path.is_empty()) {
            if matches!(name, b"" | b"." | b"..") && !self.is_directory(at) {
                return None;
            }
            match name {
                b"" | b"." => {}
                b".." => at = parents.pop()?,
                name => {
                    let next = self.caches.kernel_cache.lasting_entry(at, name)?;
                    if next == 0 {
                        return Some(0);
                    }
                    parents.push(std::mem::replace(&mut at, next));
                }
            }
        }
        Some(at)
    }

    fn is_directory(&self, inode: u64) -> bool {
        let attributes = self.caches.attributes.for_page_cache(inode, self.now);
        inode == ROOT_INODE
            || attributes.is_some_and(|attributes| attributes.mode & libc::S_IFMT == libc::S_IFDIR)
    }

    fn describe(&self, inode: u64, call: StatCall<'_>) -> Option<Status> {
        let attributes @ Attributes { mode, block_size, .. } = self.caches.attributes.get(inode, self.now)?;
        let is_plain = match mode & libc::S_IFMT {
            libc::S_IFREG | libc::S_IFDIR => true,
            libc::S_IFLNK => !call.follows,
            _ => false,
        };
        // The kernel rounds the block size.
        if !is_plain
            || !block_size.is_power_of_two()
            || inode == ROOT_INODE
            || self.mount_entries.contains_key(&inode)
        {
            return None;
        }

        let mut record = match call.wants_birth {
            true => self.caches.births.reply(inode, &attributes)?.statx,
            false => basic_status(&attributes),
        };
        (record.uid, record.gid) = self.real_owner(record.inode).unwrap_or((record.uid, record.gid));
        let connection = self.caches.kernel_cache.connections(inode).only()?;
        Some(Status { record, connection })
    }
}
