//! Prefetches metadata for programs that query every file in a directory, as `ls -l` does.
//!
//! When a node makes the same query for several files, home also sends the answers for the directory's other
//! files that the node knows. This covers symlink targets, birth times, and the absence of ACLs or xattrs. It
//! also covers `GETATTR`, which the node repeats after a read has changed a file's atime.
//!
//! Some programs ask for the birth time of every file that they use, or check that it is readable. Once such a
//! *habit* shows, home answers it for the files that it has sent last and for all that it sends later.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use afield_abi::fuse::{
    AccessRequest, AttributesReply, GetAttributesRequest, GetExtendedRequest, Opcode, StatxReply,
    StatxRequest,
};
use afield_link::prefetch::{ANY_XATTR, PrefetchedRequest};
use afield_link::shortcuts::Shortcut;
use rustix::fs::StatxFlags;
use rustix::io::Errno;
use zerocopy::{FromBytes, IntoBytes};

use super::order::Order;
use super::round::Round;
use super::scans::{Scans, Step, Visit};
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher};
use crate::files::decode::RequestCursor;
use crate::files::inodes::Inode;

/// Maximum number of files for which a new habit is answered at once.
const FILES_MAX: usize = 4096;

/// Maximum bytes of replies prefetched at once for a file's siblings. The last reply may exceed it.
const BYTES_MAX: usize = 512 << 10;

/// Minimum number of files for which a directory scan must prefetch metadata to be worthwhile. Files that
/// were already prefetched do not count. After a scan with fewer files, home scans that directory less often.
const USEFUL_SCAN_MIN: usize = 8;

/// Number of misses from which a query is a habit.
const HABIT_MISSES_MIN: u64 = 8;

/// Name of the xattr that stores a file's ACL. `DEFAULT_ACL` names a directory's default ACL.
const ACCESS_ACL: &CStr = c"system.posix_acl_access";
const DEFAULT_ACL: &CStr = c"system.posix_acl_default";

/// Name of the xattr that stores file capabilities. The kernel queries it on every exec or write, so such a
/// query does not trigger prefetching for the directory's other files.
const CAPABILITIES: &CStr = c"security.capability";

/// A query that programs repeat for each file in a directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Query {
    /// A query for the file's ACLs.
    Acls,
    /// A query for this extended attribute of the file.
    Attribute(CString),
    /// A query for a symlink's target (`readlink`).
    Link,
    /// A query for the file's `statx` fields, including the birth time.
    Status,
    /// A query for the file's basic attributes (`GETATTR`).
    Attributes,
    /// A check for read permission.
    Readable,
}

/// The queries that may become habits.
pub(super) const HABITS: [Query; 2] = [Query::Status, Query::Readable];

/// Stands for the directory of all files that have had several names. Those of a package store change together, whenever a
/// tree is installed or removed, but lie in hundreds of directories.
const LINKED: u64 = 0;

/// Returns the directory whose other files are probably queried along with `inode`.
fn group_of(inode: &Inode) -> Option<u64> {
    let is_linked = inode.other_names.lock().iter().next().is_some();
    if is_linked && !inode.is_directory() {
        Some(LINKED)
    } else {
        inode.parent()
    }
}

/// Records a query of `inode`, and returns for how many of its siblings to answer it. Each attempt goes through the
/// directory's inodes, so they get rarer until one is useful.
fn window_after(scans: &mut Scans, key: &(u64, Visit), inode: u64, now: Instant) -> usize {
    let misses = match scans.get(key, now) {
        Some(scan) if scan.sent.contains(&inode) => return 0,
        scan => 1 + scan.map_or(0, |scan| scan.misses),
    };
    let step = if misses.is_power_of_two() {
        Step::Next(Order::Listed)
    } else {
        Step::Near
    };
    scans.miss(key, inode, step, now)
}

impl Prefetcher {
    /// Tells the node, through `send`, which files in a directory have no ACL. Call this before replying to
    /// an ACL query on a file in that directory. The `inode` argument is the queried file's inode ID.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_acls<E>(
        &self,
        inode: u64,
        send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        self.prefetch_query(inode, Query::Acls, send)
    }

    /// If `request` reads a symlink's target or a file's attributes or xattrs, prefetches the same for the
    /// other files in that directory and passes the result to `send`. Call before replying.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub(super) fn prefetch_siblings<E>(
        &self,
        request: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Ok(mut request) = RequestCursor::new(request) else {
            return Ok(());
        };
        let each = match Opcode::from_wire(request.header.opcode) {
            Some(Opcode::ReadLink) => Query::Link,
            Some(Opcode::Statx) => Query::Status,
            Some(Opcode::GetAttributes) => Query::Attributes,
            Some(Opcode::GetExtended) => match (request.record::<GetExtendedRequest>(), request.text()) {
                (Ok(_), Ok(name)) if name != CAPABILITIES => Query::Attribute(name.into()),
                _ => return Ok(()),
            },
            Some(Opcode::ListExtended) => Query::Attribute(ANY_XATTR.into()),
            Some(Opcode::Access) => match request.record::<AccessRequest>() {
                Ok(access) if access.mask == libc::R_OK as u32 => Query::Readable,
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        self.learn_habit(request.header.inode, &each, &mut send)?;
        self.prefetch_query(request.header.inode, each, send)
    }

    /// Counts a miss of `query`. If that makes it a habit, answers it for the inodes that were numbered at about
    /// the same time as `inode`.
    fn learn_habit<E>(
        &self,
        inode: u64,
        query: &Query,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut habits = HABITS.iter().zip(&self.habit_misses);
        let is_learned = habits.any(|(habit, misses)| {
            habit == query && misses.fetch_add(1, Ordering::Relaxed) + 1 == HABIT_MISSES_MIN
        });
        let Some(mut round) = is_learned.then(|| Round::new(self, Shortcut::Habits)).flatten() else {
            return Ok(());
        };

        for id in inode.saturating_sub(FILES_MAX as u64 / 8)..inode.saturating_add(FILES_MAX as u64) {
            if round.bytes < BYTES_MAX {
                round.answer_habits(id);
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    fn prefetch_query<E>(
        &self,
        inode: u64,
        each: Query,
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let known = self.files.tree.inodes.get(inode).ok().filter(|_| self.siblings);
        let Some(directory) = known.and_then(|inode| group_of(&inode)) else {
            return Ok(());
        };

        let (key, now) = ((directory, Visit::Query(each.clone())), Instant::now());
        let count = window_after(&mut self.scans.lock(), &key, inode, now);
        let Some(mut round) = (count > 0)
            .then(|| Round::new(self, Shortcut::Siblings))
            .flatten()
        else {
            return Ok(());
        };

        // Use the inode table: opening the directory would be visible to watchers.
        let inodes = &self.files.tree.inodes;
        let mut new = match directory {
            LINKED => (inode.saturating_sub(FILES_MAX as u64)..inode.saturating_add(FILES_MAX as u64))
                .filter_map(|id| inodes.get(id).ok().filter(|it| group_of(it) == Some(LINKED)))
                .collect(),
            _ => inodes.children(directory, usize::MAX),
        };
        // IDs follow the order of the listing. The files from the queried one on are needed first.
        new.sort_unstable_by_key(|other| other.id.wrapping_sub(inode));
        if let Some(scan) = self.scans.lock().get(&key, now) {
            new = new
                .into_iter()
                .filter(|other| scan.sent.insert(other.id))
                .take(count)
                .collect();
            if new.len() >= USEFUL_SCAN_MIN {
                scan.misses = 1;
            }
        }
        new.reverse();

        while round.bytes < BYTES_MAX
            && let Some(inode) = new.pop()
        {
            round.query_inode(&inode, &each);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        if let Some(scan) = self.scans.lock().get(&key, now) {
            // Leave the rest for a later round.
            for inode in new {
                scan.sent.remove(&inode.id);
            }
        }
        round.finish(send)
    }
}

impl Round<'_> {
    /// Answers the queries that guests make for every file. Does nothing if `inode` is unknown.
    pub(super) fn answer_habits(&mut self, inode: u64) {
        self.expect_link(inode);

        let prefetcher = self.prefetcher;
        for (habit, misses) in HABITS.iter().zip(&prefetcher.habit_misses) {
            if misses.load(Ordering::Relaxed) >= HABIT_MISSES_MIN
                && !prefetcher.is_off()
                && prefetcher.uses(Shortcut::Habits)
                && let Ok(inode) = self.files.tree.inodes.get(inode)
                && inode.mark().is_some()
                && !inode.is_shared()
            {
                self.query_inode(&inode, habit);
            }
        }
    }

    fn query_inode(&mut self, inode: &Arc<Inode>, each: &Query) {
        match (each, inode.identity.kind) {
            (Query::Link, libc::S_IFLNK) => drop(self.read_link(inode.id)),
            (Query::Link, _) | (Query::Acls | Query::Readable, libc::S_IFLNK) => {}
            (Query::Readable, _) => {
                if self.files.cache.cacheability(inode, None).is_cacheable() {
                    self.access(inode.id, libc::R_OK as u32);
                }
            }
            (Query::Status, _) => self.status(inode.id),
            (Query::Attributes, _) => self.attributes(inode.id),
            (Query::Acls, kind) => {
                self.missing_xattr(inode, ACCESS_ACL);
                // A node with SELinux asks for labels as it does for ACLs.
                self.missing_xattr(inode, c"security.selinux");
                if kind == libc::S_IFDIR {
                    self.missing_xattr(inode, DEFAULT_ACL);
                }
            }
            (Query::Attribute(name), _) => self.missing_xattr(inode, name),
        }
    }

    /// Prefetches a file's `statx` result, if cacheable.
    pub(super) fn status(&mut self, inode: u64) {
        let record = StatxRequest {
            mask: (StatxFlags::BASIC_STATS | StatxFlags::BTIME).bits(),
            ..StatxRequest::default()
        };
        let Ok(body) = self.execute(Opcode::Statx, inode, [record.as_bytes(), &[], &[]]) else {
            return;
        };
        if StatxReply::read_from_prefix(&body).is_ok_and(|(reply, _)| reply.valid > 0) {
            // Trim trailing zeros; half of the record is reserved space.
            let end = body
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            let request = PrefetchedRequest::Status { inode };
            self.push_reply(inode, request, Ok(&body[..end]));
        }
    }

    /// Prefetches a file's attributes, if cacheable.
    pub(super) fn attributes(&mut self, inode: u64) {
        let record = GetAttributesRequest::default();
        let Ok(body) = self.execute(Opcode::GetAttributes, inode, [record.as_bytes(), &[], &[]]) else {
            return;
        };
        if AttributesReply::read_from_bytes(&body).is_ok_and(|reply| reply.valid > 0) {
            let request = PrefetchedRequest::Attributes { inode };
            self.push_reply(inode, request, Ok(&body[..]));
        }
    }

    /// Prefetches a negative reply for an xattr, if the file lacks it and the result is cacheable.
    fn missing_xattr(&mut self, inode: &Arc<Inode>, name: &CStr) {
        let files = self.files;
        let Ok(descriptor) = files.tree.descriptor_of(inode) else {
            return;
        };
        if !files
            .cache
            .cacheability(inode, Some(descriptor.as_fd()))
            .is_cacheable()
        {
            return;
        }

        let (layers, file) = (files.tree.layers(), &descriptor.file);
        let errno = match name == ANY_XATTR {
            true => (layers.list_xattrs(file, &mut []) == Ok(0)).then_some(Errno::NODATA),
            false => layers.get_xattr(file, name, &mut []).err(),
        };
        if let Some(errno @ (Errno::NODATA | Errno::OPNOTSUPP)) = errno {
            let (inode, name) = (inode.id, name.to_bytes());
            let request = PrefetchedRequest::Xattr { inode, name };
            self.push_reply(inode, request, Err(afield_linux::Errno::from(errno)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_get_rarer() {
        let (mut scans, key, now) = (Scans::default(), (1, Visit::Query(Query::Link)), Instant::now());
        let due: Vec<u64> = (1..100)
            .filter(|inode| window_after(&mut scans, &key, *inode, now) > 0)
            .collect();
        assert_eq!(due, [2, 4, 8, 16, 32, 64]);
    }
}
