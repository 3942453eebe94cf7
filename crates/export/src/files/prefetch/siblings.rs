//! What whoever lists a directory asks of each file in it: where a link leads, when it was made, whether there is an access list or an attribute. When it is asked
//! of some, it is answered for all that the node knows there. So are attributes, which reading a file for the first time changes: whoever reads it again asks
//! for them.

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
use crate::files::nodes::Node;
use crate::files::{FileService, proc_path};

/// Most files of a directory for which something is answered.
const FILES_MAX: usize = 4096;

/// Most bytes of that, but for the last answer.
const BYTES_MAX: usize = 512 << 10;

/// Looking through a directory is worth its while for so many.
const FEW: usize = 8;

/// Where access lists are kept: a file's, and that which files get that are made in a directory.
const ACCESS_LIST: &CStr = c"system.posix_acl_access";
const DEFAULT_LIST: &CStr = c"system.posix_acl_default";

/// What the kernel asks of each file that it executes or writes to, whatever else is in its directory.
const CAPABILITIES: &CStr = c"security.capability";

/// What is asked of each file.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Each {
    /// Has it an access list?
    Lists,
    /// Has it this extended attribute?
    Attribute(CString),
    /// Where does it lead, if it is a link?
    Link,
    /// When was it made, and what else does `statx` show?
    Status,
    /// What are its attributes?
    Attributes,
}

/// Directories, and what has been asked of files in them lately.
pub(super) type Asked = HashMap<(u64, Each), Series>;

/// Questions of one kind about one directory's files.
#[derive(Debug, Default)]
pub(super) struct Series {
    since: Option<Instant>,
    /// For whom it has been answered.
    told: HashSet<u64>,
    /// So many more questions are answered by themselves: looking through a directory was of little use.
    passed: u32,
    pause: u32,
}

impl Series {
    /// Somebody asks about a file. `alone`: who asks that of one asks it of all.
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

    /// It has been answered for so many that were not known before. Nodes come to know files by and by: many at once, or one by one.
    fn answered(&mut self, count: usize) {
        self.pause = match count >= FEW {
            true => 0,
            false => self.pause.saturating_mul(2).max(1),
        };
        self.passed = self.pause;
    }
}

impl FileService {
    /// Before somebody is told of a file's access list: which files in its directory have none. `send` is given that.
    ///
    /// # Errors
    /// Those of `send`.
    pub fn lists_early<E>(&self, node: u64, send: impl FnMut(Answers) -> Result<(), E>) -> Result<(), E> {
        self.each_early(node, Each::Lists, send)
    }

    /// Before a request is answered: the same for all files in that directory, if it is something that is asked of each. `send` is given that.
    ///
    /// # Errors
    /// Those of `send`.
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
        // Access lists nobody else asks for.
        if !series.is_due(Instant::now(), node, each == Each::Lists) {
            return Ok(());
        }
        let Some(mut round) = Round::new(self) else {
            return Ok(());
        };
        // The directory is not opened for that: who watches it would see it.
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
            // Another time.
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

    /// Says what `statx` shows of a file, if home will say when that changes.
    fn status(&mut self, node: u64) {
        let record = StatxRequest {
            mask: (StatxFlags::BASIC_STATS | StatxFlags::BTIME).bits(),
            ..StatxRequest::default()
        };
        let Ok(body) = self.execute(Opcode::Statx, node, [record.as_bytes(), &[], &[]]) else {
            return;
        };
        if StatxReply::read_from_prefix(&body).is_ok_and(|(reply, _)| reply.valid > 0) {
            // Half of it is for what there may be one day.
            let end = body
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            let question = Question::Status { node };
            let result = Ok(&body[..end]);
            self.push([node, 0], &Item::Answer { question, result });
        }
    }

    /// Says what attributes a file has, if home will say when that changes.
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

    /// Says that a file has no such attribute, if that is so and home will say when it has.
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
        // One question alone is no series.
        assert!(!series.is_due(now, 1, false));
        assert!(series.is_due(now, 2, false));
        series.told.extend(1..=100);
        series.answered(100);
        assert!(!series.is_due(now, 50, false));
        // More have become known.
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
