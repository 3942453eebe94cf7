//! Prefetches the per-file queries that typically follow a directory listing: symlink targets, birth times,
//! and the absence of ACLs or xattrs.
//!
//! When a query is made for some files, it is prefetched for all files in that directory that the node knows.
//! The same applies to attributes: the first read of a file changes its atime, so later readers request them
//! again.

use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use afield_abi::fuse::{
    AttributesReply, GetAttributesRequest, GetExtendedRequest, Opcode, StatxReply, StatxRequest,
};
use afield_link::prefetch::{Item, Question};
use rustix::fs::StatxFlags;
use rustix::io::Errno;
use zerocopy::{FromBytes, IntoBytes};

use super::round::Round;
use super::{AGAIN, Answers, LATELY_MAX, PAYLOAD_BYTES, lock};
use crate::files::decode::Request;
use crate::files::inodes::Node;
use crate::files::{FileService, proc_path};

/// Maximum number of files per directory for which a query is prefetched.
const FILES_MAX: usize = 4096;

/// Byte limit per prefetch round; the last reply may exceed it.
const BYTES_MAX: usize = 512 << 10;

/// Minimum number of new files for a directory scan to count as worthwhile.
const FEW: usize = 8;

/// Name of the xattr that stores a file's ACL. `DEFAULT_LIST` names a directory's default ACL.
const ACCESS_LIST: &CStr = c"system.posix_acl_access";
const DEFAULT_LIST: &CStr = c"system.posix_acl_default";

/// The xattr that the kernel queries on every exec or write, which predicts nothing about sibling files.
const CAPABILITIES: &CStr = c"security.capability";

/// A query that programs repeat for each file in a directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Each {
    /// Whether the file has an ACL.
    Lists,
    /// Whether the file has this extended attribute.
    Attribute(CString),
    /// The target, if the file is a symlink.
    Link,
    /// The `statx` fields, including the birth time.
    Status,
    /// The file's basic attributes.
    Attributes,
}

/// Recent query history, by directory and query type.
pub(super) type Asked = HashMap<(u64, Each), Series>;

/// History of one type of query on the files of one directory.
#[derive(Debug, Default)]
pub(super) struct Series {
    since: Option<Instant>,
    /// Inodes for which the reply has already been prefetched.
    told: HashSet<u64>,
    /// Backoff after an unproductive scan: the number of further queries to answer without prefetching.
    passed: u32,
    pause: u32,
}

impl Series {
    /// Records a query and returns true if it should trigger a prefetch. If `alone` is set, the first query
    /// is enough.
    fn is_due(&mut self, now: Instant, node: u64, alone: bool) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) >= AGAIN) {
            *self = Self {
                since: Some(now),
                passed: u32::from(!alone),
                ..Self::default()
            };
        }
        if self.told.contains(&node) {
            return false;
        }
        let is_due = self.passed == 0;
        self.passed = self.passed.saturating_sub(1);
        is_due
    }

    /// Adjusts the backoff after a scan that found `count` new files. Nodes discover files gradually, either
    /// in bulk or one at a time.
    fn answered(&mut self, count: usize) {
        self.pause = match count >= FEW {
            true => 0,
            false => self.pause.saturating_mul(2).max(1),
        };
        self.passed = self.pause;
    }
}

impl FileService {
    /// Prefetches which of a file's siblings have no ACL and passes the result to `send`. Call before
    /// replying to an ACL query.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn lists_early<E>(&self, node: u64, send: impl FnMut(Answers) -> Result<(), E>) -> Result<(), E> {
        self.each_early(node, Each::Lists, send)
    }

    /// If `request` is a typical per-file query, prefetches it for the file's siblings and passes the result
    /// to `send`. Call before replying.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn siblings_early<E>(
        &self,
        request: &[u8],
        send: impl FnMut(Answers) -> Result<(), E>,
    ) -> Result<(), E> {
        let Ok(mut request) = Request::new(request) else {
            return Ok(());
        };
        let each = match Opcode::from_wire(request.header.opcode) {
            Some(Opcode::ReadLink) => Each::Link,
            Some(Opcode::Statx) => Each::Status,
            Some(Opcode::GetAttributes) => Each::Attributes,
            Some(Opcode::GetExtended) => match (request.record::<GetExtendedRequest>(), request.text()) {
                (Ok(_), Ok(name)) if name != CAPABILITIES => Each::Attribute(name.into()),
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        self.each_early(request.header.node, each, send)
    }

    fn each_early<E>(
        &self,
        node: u64,
        each: Each,
        mut send: impl FnMut(Answers) -> Result<(), E>,
    ) -> Result<(), E> {
        let known = self.nodes.get(node).ok().filter(|_| self.early.siblings);
        let Some(directory) = known.and_then(|node| node.parent()) else {
            return Ok(());
        };
        let mut all = lock(&self.early.asked);
        if all.len() >= LATELY_MAX {
            all.retain(|_, series| series.since.is_some_and(|since| since.elapsed() < AGAIN));
        }
        if all.len() >= LATELY_MAX {
            return Ok(());
        }
        let series = all.entry((directory, each.clone())).or_default();
        // Only programs that examine every file query ACLs, so one query is enough.
        if !series.is_due(Instant::now(), node, each == Each::Lists) {
            return Ok(());
        }
        let Some(mut round) = Round::new(self) else {
            return Ok(());
        };
        // Use the inode table: opening the directory would be visible to watchers.
        let mut new = self.nodes.within(directory, FILES_MAX);
        new.retain(|node| series.told.insert(node.id));
        series.answered(new.len());
        drop(all);
        while round.bytes < BYTES_MAX
            && let Some(node) = new.pop()
        {
            round.of_one(&node, &each);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.cut())?;
            }
        }
        if !new.is_empty()
            && let Some(series) = lock(&self.early.asked).get_mut(&(directory, each))
        {
            // Leave the rest for a later round.
            for node in new {
                series.told.remove(&node.id);
            }
        }
        round.finish(send)
    }
}

impl Round<'_> {
    fn of_one(&mut self, node: &Arc<Node>, each: &Each) {
        match (each, node.identity.kind) {
            (Each::Link, libc::S_IFLNK) => drop(self.read_link(node.id)),
            (Each::Link, _) | (Each::Lists, libc::S_IFLNK) => {}
            (Each::Status, _) => self.status(node.id),
            (Each::Attributes, _) => self.attributes(node.id),
            (Each::Lists, libc::S_IFDIR) => {
                self.absence(node, ACCESS_LIST);
                self.absence(node, DEFAULT_LIST);
            }
            (Each::Lists, _) => self.absence(node, ACCESS_LIST),
            (Each::Attribute(name), _) => self.absence(node, name),
        }
    }

    /// Prefetches a file's `statx` result, if cacheable.
    fn status(&mut self, node: u64) {
        let record = StatxRequest {
            mask: (StatxFlags::BASIC_STATS | StatxFlags::BTIME).bits(),
            ..StatxRequest::default()
        };
        let Ok(body) = self.execute(Opcode::Statx, node, [record.as_bytes(), &[], &[]]) else {
            return;
        };
        if StatxReply::read_from_prefix(&body).is_ok_and(|(reply, _)| reply.valid > 0) {
            // Trim trailing zeros; half of the record is reserved space.
            let end = body
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            let question = Question::Status { node };
            let result = Ok(&body[..end]);
            self.push([node, 0], &Item::Answer { question, result });
        }
    }

    /// Prefetches a file's attributes, if cacheable.
    fn attributes(&mut self, node: u64) {
        let record = GetAttributesRequest::default();
        let Ok(body) = self.execute(Opcode::GetAttributes, node, [record.as_bytes(), &[], &[]]) else {
            return;
        };
        if AttributesReply::read_from_bytes(&body).is_ok_and(|reply| reply.valid > 0) {
            let question = Question::Attributes { node };
            let result = Ok(&body[..]);
            self.push([node, 0], &Item::Answer { question, result });
        }
    }

    /// Prefetches a negative reply for an xattr, if the file lacks it and the result is cacheable.
    fn absence(&mut self, node: &Arc<Node>, name: &CStr) {
        let files = self.files;
        let Ok(way) = files.nodes.descriptor(node, &files.credentials) else {
            return;
        };
        if !files.standing(node, Some(way.as_fd())).attributes {
            return;
        }
        if let Err(errno @ (Errno::NODATA | Errno::OPNOTSUPP)) =
            rustix::fs::getxattr(&*proc_path(&*way), name, &mut [0_u8; 0][..])
        {
            let (node, name) = (node.id, name.to_bytes());
            let question = Question::Extended { node, name };
            let result = Err(errno.raw_os_error());
            self.push([node, 0], &Item::Answer { question, result });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_are_answered_at_once_and_single_ones_more_and_more_seldom() {
        let now = Instant::now();
        let mut series = Series::default();
        // A single query does not trigger a prefetch.
        assert!(!series.is_due(now, 1, false));
        assert!(series.is_due(now, 2, false));
        series.told.extend(1..=100);
        series.answered(100);
        assert!(!series.is_due(now, 50, false));
        // The node has discovered more files.
        assert!(series.is_due(now, 101, false));
        series.told.insert(101);
        series.answered(1);
        let due = (102..200).filter(|node| {
            let is_due = series.is_due(now, *node, false);
            if is_due {
                series.answered(1);
            }
            is_due
        });
        assert_eq!(due.count(), 6);
        assert!(!series.is_due(now + AGAIN, 50, false));
        assert!(series.told.is_empty() && series.is_due(now + AGAIN, 50, true));
    }
}
