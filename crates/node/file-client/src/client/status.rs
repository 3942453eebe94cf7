//! Answers `stat` from an inode's record: to the kernel, and to the guests whose results the node would otherwise have to correct.

use afield_abi::fuse::{Attributes, ROOT_INODE, Statx};
use afield_fuse_device::connections::connection_of;
use afield_link::deferred::ASSIGNED;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::shortcuts::Shortcut;
use afield_linux::{Errno, Pid};

use super::stages::{Exchange, Step};
use super::{Client, proc_sizes};
use crate::inodes::InodeEvent;
use crate::inodes::status::{Basis, Description, Wanted};
use crate::request::Request;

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

fn shortcut_for(basis: Basis, wanted: Wanted) -> Shortcut {
    match basis {
        Basis::Home | Basis::Size if wanted == Wanted::Birth => Shortcut::BirthTimes,
        Basis::Home | Basis::Size => Shortcut::Attributes,
        Basis::Shown | Basis::Predicted => Shortcut::DatedChanges,
        Basis::Spare => Shortcut::SpareInodes,
    }
}

impl Client {
    /// The stage for `GETATTR` and `STATX`.
    pub(super) fn answer_stat(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, wanted) = (exchange.inode(), Wanted::by(&exchange.request)?);
        let job = exchange.context.caller.map_or(Pid::NONE, |caller| caller.job);
        let caller = (job, self.write_behind.knows(inode, inode));
        let found = self.caches.inodes.describe(inode, wanted, caller, self.now)?;
        let (shortcut, is_proc) = (
            shortcut_for(found.basis, wanted),
            proc_sizes::applies(&found.attributes),
        );
        if !self.uses(shortcut) || is_proc && wanted == Wanted::Size {
            return None;
        }

        self.count(shortcut);
        if found.basis == Basis::Predicted {
            self.apply(inode, InodeEvent::Shown(job));
            self.dates
                .hit(self.dates.is_running() && !self.is_just_created(inode));
        }
        if found.basis == Basis::Spare || found.basis == Basis::Predicted && inode & ASSIGNED != 0 {
            self.spares.hit();
        }
        let lasts = found.basis == Basis::Home && !is_proc;
        let valid = if lasts { FOREVER_SECONDS } else { 0 };
        Some(Step::Reply(found.to_reply(exchange.unique(), valid)))
    }

    /// Returns the answer that every caller gets, if there is one.
    fn common_description(&self, inode: u64, wanted: Wanted) -> Option<Description> {
        let found = self
            .caches
            .inodes
            .describe(inode, wanted, (Pid::NONE, false), self.now);
        found.filter(|it| it.basis == Basis::Home)
    }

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
        let wanted = Wanted::by(request)?;
        let found = self.common_description(inode, wanted)?;
        let shortcut = shortcut_for(found.basis, wanted);
        self.real_owner(connection_of(unique), found.attributes.inode)?;
        if proc_sizes::applies(&found.attributes) || !self.uses(shortcut) || self.is_ahead_of_kernel() {
            return None;
        }

        self.count(shortcut);
        Some(found.to_reply(unique, 0))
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
        let wanted = if call.wants_birth {
            Wanted::Birth
        } else {
            Wanted::Attributes
        };
        let found = self.common_description(inode, wanted)?;
        let Attributes { mode, block_size, .. } = found.attributes;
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

        let mut record = found.status();
        let connection = self.caches.kernel_cache.connections(inode).only()?;
        let real = self.real_owner(connection, record.inode);
        (record.uid, record.gid) = real.unwrap_or((record.uid, record.gid));
        Some(Status { record, connection })
    }
}
