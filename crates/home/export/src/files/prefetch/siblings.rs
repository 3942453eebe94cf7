//! Prefetches metadata for programs that query every file in a directory, as `ls -l` does.
//!
//! When a node makes the same query for several files, home also sends the answers for the directory's other
//! files that the node knows. This covers symlink targets, birth times, and the absence of ACLs or xattrs. It
//! also covers `GETATTR`, which the node repeats after a read has changed a file's atime.
//!
//! Some programs ask for the birth time of every file that they use, or check that it is readable. Once such a
//! *habit* shows, home answers it for the files that it has sent last and for all that it sends later.

use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use afield_abi::fuse::{
    AccessRequest, AttributesReply, GetAttributesRequest, GetExtendedRequest, Opcode, StatxReply,
    StatxRequest,
};
use afield_link::prefetch::PrefetchedRequest;
use afield_link::shortcuts::Shortcut;
use rustix::fs::StatxFlags;
use rustix::io::Errno;
use zerocopy::{FromBytes, IntoBytes};

use super::round::Round;
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher, RECENT_MAX, REPEAT_INTERVAL, lock};
use crate::files::decode::Request;
use crate::files::inodes::Inode;

/// Maximum number of files in one directory for which metadata, such as symlink targets or ACLs, is
/// prefetched at once.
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

/// History of the node's recent metadata queries, by directory inode ID and type of query.
pub(super) type QueryHistory = HashMap<(u64, Query), Series>;

/// Prefetch state for one type of metadata query, such as `readlink`, on the files of one directory.
#[derive(Debug, Default)]
pub(super) struct Series {
    since: Option<Instant>,
    /// Inode IDs of the files whose metadata has already been prefetched. The set covers one directory and
    /// one type of query, such as `readlink`.
    sent: HashSet<u64>,
    /// Number of metadata queries to let pass before prefetching for this directory's files again. Home
    /// raises the number to back off when a prefetch finds too few new files.
    skips_left: u32,
    backoff: u32,
}

impl Series {
    /// Decides whether a query for one file's metadata triggers prefetching for its directory's other files.
    /// `inode` is the inode ID of the queried file.
    ///
    /// Each call counts one query, and prefetching normally starts at the second query in a directory. Set
    /// `alone` if one query is enough.
    fn is_due(&mut self, now: Instant, inode: u64, alone: bool) -> bool {
        if self
            .since
            .is_none_or(|since| now.duration_since(since) >= REPEAT_INTERVAL)
        {
            *self = Self {
                since: Some(now),
                skips_left: u32::from(!alone),
                ..Self::default()
            };
        }
        if self.sent.contains(&inode) {
            return false;
        }
        let is_due = self.skips_left == 0;
        self.skips_left = self.skips_left.saturating_sub(1);
        is_due
    }

    /// Sets how many metadata queries must pass before home prefetches this directory's metadata again.
    ///
    /// `count` is the number of new files that the latest prefetch covered. If `count` is below
    /// `USEFUL_SCAN_MIN`, the delay grows exponentially. Otherwise the delay is reset to zero.
    fn answered(&mut self, count: usize) {
        self.backoff = match count >= USEFUL_SCAN_MIN {
            true => 0,
            false => self.backoff.saturating_mul(2).max(1),
        };
        self.skips_left = self.backoff;
    }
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
        let Ok(mut request) = Request::new(request) else {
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
        let Some(directory) = known.and_then(|inode| inode.parent()) else {
            return Ok(());
        };

        let mut all = lock(&self.sibling_queries);
        if all.len() >= RECENT_MAX {
            all.retain(|_, series| {
                series
                    .since
                    .is_some_and(|since| since.elapsed() < REPEAT_INTERVAL)
            });
        }
        if all.len() >= RECENT_MAX {
            return Ok(());
        }

        let series = all.entry((directory, each.clone())).or_default();
        // Only programs that examine every file query ACLs, so one query is enough.
        if !series.is_due(Instant::now(), inode, each == Query::Acls) {
            return Ok(());
        }

        let Some(mut round) = Round::new(self, Shortcut::Siblings) else {
            return Ok(());
        };
        // Use the inode table: opening the directory would be visible to watchers.
        let mut new = self.files.tree.inodes.children(directory, usize::MAX);
        new.retain(|other| !series.sent.contains(&other.id));
        // IDs follow the order of the listing. The files from the queried one on are needed first.
        new.sort_unstable_by_key(|other| other.id.wrapping_sub(inode));
        new.truncate(FILES_MAX);
        new.reverse();
        series.sent.extend(new.iter().map(|other| other.id));
        series.answered(new.len());
        drop(all);

        while round.bytes < BYTES_MAX
            && let Some(inode) = new.pop()
        {
            round.query_inode(&inode, &each);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        if !new.is_empty()
            && let Some(series) = lock(&self.sibling_queries).get_mut(&(directory, each))
        {
            // Leave the rest for a later round.
            for inode in new {
                series.sent.remove(&inode.id);
            }
        }
        round.finish(send)
    }
}

impl Round<'_> {
    /// Answers the queries that guests make for every file. Does nothing if `inode` is unknown.
    pub(super) fn answer_habits(&mut self, inode: u64) {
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
            (Query::Acls, libc::S_IFDIR) => {
                self.missing_xattr(inode, ACCESS_ACL);
                self.missing_xattr(inode, DEFAULT_ACL);
            }
            (Query::Acls, _) => self.missing_xattr(inode, ACCESS_ACL),
            (Query::Attribute(name), _) => self.missing_xattr(inode, name),
        }
    }

    /// Prefetches a file's `statx` result, if cacheable.
    fn status(&mut self, inode: u64) {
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
    fn attributes(&mut self, inode: u64) {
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
        if let Err(errno @ (Errno::NODATA | Errno::OPNOTSUPP)) =
            files.tree.layers().get_xattr(&descriptor.file, name, &mut [])
        {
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
    fn prefetch_batches_siblings_and_backs_off_for_single_files() {
        let now = Instant::now();
        let mut series = Series::default();
        // A single query does not trigger a prefetch.
        assert!(!series.is_due(now, 1, false));
        assert!(series.is_due(now, 2, false));
        series.sent.extend(1..=100);
        series.answered(100);
        assert!(!series.is_due(now, 50, false));
        // The node has discovered more files.
        assert!(series.is_due(now, 101, false));
        series.sent.insert(101);
        series.answered(1);
        let due = (102..200).filter(|inode| {
            let is_due = series.is_due(now, *inode, false);
            if is_due {
                series.answered(1);
            }
            is_due
        });
        assert_eq!(due.count(), 6);
        assert!(!series.is_due(now + REPEAT_INTERVAL, 50, false));
        assert!(series.sent.is_empty() && series.is_due(now + REPEAT_INTERVAL, 50, true));
    }
}
