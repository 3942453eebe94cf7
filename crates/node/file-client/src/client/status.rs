//! Answers `stat` from the caches alone, for guests whose results the node would otherwise have to correct.

use afield_abi::fuse::{Attributes, AttributesReply, Opcode, ROOT_INODE, Statx, StatxReply};
use afield_fuse_device::connections::connection_of;
use afield_link::shortcuts::Shortcut;
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::{Client, proc_sizes};
use crate::caches::births::{self, basic_status};
use crate::request::{Request, data_reply};

/// Longer chains of symbolic links, and loops, are left to the kernel.
const LINKS_MAX: usize = 8;

/// Few paths have more components.
const DEPTH: usize = 16;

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

fn names_from_end(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.rsplit(|byte| *byte == b'/')
}

impl Client {
    /// Returns the result of `call`, if the caches know it. Mount points and special files are left to the kernel.
    pub fn status(&self, call: StatCall<'_>) -> Option<Result<Status, Errno>> {
        if !self.uses(Shortcut::StatCalls) || self.is_ahead_of_kernel() {
            return None;
        }

        let result = match self.walk(call)? {
            Err(errno) => Err(errno),
            Ok(inode) => Ok(self.describe(inode, call)?),
        };
        self.count(Shortcut::StatCalls);
        Some(result)
    }

    /// Answers a request for the cached attributes of a file whose owner the sandbox does not map. The kernel may not cache the reply.
    /// If it could, it would not have asked, so the request may overtake any other.
    pub fn describe_foreign(&self, request: &Request<'_>) -> Option<Vec<u8>> {
        let (inode, unique) = (request.header.inode, request.header.unique);
        let shortcut = match request.opcode {
            Opcode::GetAttributes => Shortcut::Attributes,
            Opcode::Statx if births::is_plain(request) => Shortcut::BirthTimes,
            _ => return None,
        };
        let attributes = self.current(inode)?;
        self.real_owner(connection_of(unique), attributes.inode)?;
        let is_special = self.inode(inode).shown().is_some() || proc_sizes::applies(&attributes);
        if is_special || !self.uses(shortcut) || self.is_ahead_of_kernel() {
            return None;
        }

        let reply = if request.opcode == Opcode::Statx {
            let cached = births::reply(&attributes, self.inode(inode).birth())?;
            data_reply(unique, &[StatxReply { valid: 0, ..cached }.as_bytes()])
        } else {
            let uncacheable = AttributesReply {
                attributes,
                ..AttributesReply::default()
            };
            data_reply(unique, &[uncacheable.as_bytes()])
        };
        self.count(shortcut);
        Some(reply)
    }

    /// A guest must not learn of a change while the kernel still has the old pages.
    fn is_ahead_of_kernel(&self) -> bool {
        self.gate.is_behind() || self.gate.is_invalidating()
    }

    /// Returns the inode to which the path of `call` leads.
    fn walk(&self, call: StatCall<'_>) -> Option<Result<u64, Errno>> {
        if call.path.is_empty() {
            return Some(Ok(call.from));
        }

        let (mut at, mut parents, mut links) = (call.from, Vec::with_capacity(DEPTH), 0);
        let mut names = Vec::with_capacity(DEPTH);
        names.extend(names_from_end(call.path));
        while let Some(name) = names.pop() {
            if matches!(name, b"" | b"." | b"..") {
                self.directory_mode(at)?;
                if name == b".." {
                    at = parents.pop()?;
                }
                continue;
            }

            let Some(next) = self.caches.kernel_cache.lasting_entry(at, name) else {
                let mode = self.current(at)?.mode;
                return (mode & libc::S_IFMT == libc::S_IFREG).then_some(Err(Errno::ENOTDIR));
            };
            if next == 0 {
                return Some(Err(Errno::ENOENT));
            }
            let is_followed = call.follows || !names.is_empty();
            let Some(target) = self.inode(next).target().filter(|_| is_followed) else {
                parents.push(std::mem::replace(&mut at, next));
                continue;
            };

            // In a sticky directory, `fs.protected_symlinks` may apply.
            links += 1;
            if links > LINKS_MAX || self.directory_mode(at)? & libc::S_ISVTX != 0 {
                return None;
            }
            if *target.first()? == b'/' {
                // Only an absolute path shows which directory is the caller's root.
                at = call.path.starts_with(b"/").then_some(call.from)?;
                parents.clear();
            }
            names.extend(names_from_end(target));
        }
        Some(Ok(at))
    }

    /// Returns the mode of `inode`, if that is known to be a directory.
    fn directory_mode(&self, inode: u64) -> Option<u32> {
        match self.known(inode) {
            Some(Attributes { mode, .. }) => (mode & libc::S_IFMT == libc::S_IFDIR).then_some(mode),
            None => (inode == ROOT_INODE).then_some(libc::S_IFDIR),
        }
    }

    fn describe(&self, inode: u64, call: StatCall<'_>) -> Option<Status> {
        let attributes @ Attributes { mode, block_size, .. } = self.current(inode)?;
        let is_plain = match mode & libc::S_IFMT {
            libc::S_IFREG | libc::S_IFDIR => true,
            libc::S_IFLNK => !call.follows,
            _ => false,
        };
        // The kernel rounds the block size.
        if !is_plain
            || !block_size.is_power_of_two()
            || inode == ROOT_INODE
            || self.inode(inode).shown().is_some()
            || self.mount_entries.contains_key(&inode)
        {
            return None;
        }

        let mut record = match call.wants_birth {
            true => births::reply(&attributes, self.inode(inode).birth())?.statx,
            false => basic_status(&attributes),
        };
        let connection = self.caches.kernel_cache.connections(inode).only()?;
        let real = self.real_owner(connection, record.inode);
        (record.uid, record.gid) = real.unwrap_or((record.uid, record.gid));
        Some(Status { record, connection })
    }
}
