//! Lets the repetition of an open succeed. After `ESTALE`, a node's kernel looks the path up and opens it again, but only once.
//!
//! All processes of a contained job have one pid here, so another's open can pass for the repetition. Until that is no longer expected,
//! any number of read-only opens may therefore use the files that lookups have found meanwhile.

use std::collections::VecDeque;
use std::ffi::CString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::fuse::{EntryReply, Opcode, OpenRequest, ReplyHeader, RequestHeader};
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard};
use zerocopy::FromBytes;

use super::Tree;
use super::decode::RequestCursor;
use super::inodes::{Inode, PathDescriptor};

/// How long the kernel may take to repeat an open.
const RETRY_TIME: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 64;

/// Maximum number of files that are kept for one repetition.
const FOUND_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Retries {
    tree: Arc<Tree>,
    expected: Mutex<VecDeque<Retry>>,
}

#[derive(Debug)]
struct Retry {
    pid: Pid,
    entry: (u64, CString),
    until: Instant,
    /// Whether an open has counted as the repetition.
    is_taken: bool,
    /// The files that lookups have found since, the latest first. If one were removed and its descriptor evicted, nothing could open it.
    found: VecDeque<(Arc<Inode>, Arc<PathDescriptor>)>,
}

impl Retries {
    pub(super) fn new(tree: &Arc<Tree>) -> Self {
        Self {
            tree: Arc::clone(tree),
            expected: Mutex::default(),
        }
    }

    /// Records that the request with this `header` has failed with `ESTALE`. It may be the open itself, or its check of permissions.
    pub(super) fn expect(&self, header: &RequestHeader) -> Option<()> {
        let pid = Some(header.pid).filter(|pid| *pid != Pid::NONE)?;
        let retry = Retry {
            pid,
            entry: self.entry_of(header.inode)?,
            until: Instant::now() + RETRY_TIME,
            is_taken: false,
            found: VecDeque::new(),
        };

        let mut expected = self.expected.lock();
        expected.truncate(RETRIES_MAX - 1);
        expected.push_front(retry);
        Some(())
    }

    /// Keeps the file in the `reply` to a `LOOKUP`, if an open of that name will be repeated. The kernel lets one process use another's lookup.
    pub(super) fn note_lookup(&self, request: &RequestCursor<'_>, reply: &[u8]) -> Option<()> {
        let (directory, name) = (request.header.inode, request.clone().entry_name()?);
        let awaits = |retry: &Retry| (retry.entry.0, &*retry.entry.1) == (directory, name);
        self.current().iter().find(|it| awaits(it))?;

        let id = EntryReply::read_from_prefix(reply.get(size_of::<ReplyHeader>()..)?)
            .ok()?
            .0
            .inode;
        let inode = self.tree.inodes.get(id).ok()?;
        let descriptor = inode.resident()?;
        for retry in self.current().iter_mut().filter(|it| awaits(it)) {
            retry.found.retain(|(other, _)| other.id != id);
            retry.found.truncate(FOUND_MAX - 1);
            retry
                .found
                .push_front((Arc::clone(&inode), Arc::clone(&descriptor)));
        }
        Some(())
    }

    /// Returns `Some` if a request repeats an open. It is a `CREATE` if the name is free by now.
    pub(super) fn take(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<()> {
        let header = request.header;
        matches!(opcode, Opcode::Open | Opcode::Create).then_some(())?;
        self.current().iter().find(|it| it.pid == header.pid)?;

        let changes = (libc::O_ACCMODE | libc::O_TRUNC) as u32;
        let (entry, only_reads) = match opcode {
            Opcode::Open => (
                self.entry_of(header.inode)?,
                request.clone().record::<OpenRequest>().ok()?.flags & changes == 0,
            ),
            _ => ((header.inode, request.clone().entry_name()?.into()), false),
        };

        let (mut expected, mut is_retry, mut file) = (self.current(), false, None);
        for retry in expected
            .iter_mut()
            .filter(|it| it.pid == header.pid && it.entry == entry)
        {
            is_retry = is_retry || !std::mem::replace(&mut retry.is_taken, true);
            file = file.or_else(|| retry.found.iter().find(|it| it.0.id == header.inode).cloned());
        }
        drop(expected);

        (is_retry || only_reads && file.is_some()).then_some(())?;
        if let Some((inode, descriptor)) = file {
            self.tree.inodes.restore(&inode, &descriptor);
        }
        Some(())
    }

    pub(super) fn clear(&self) {
        self.expected.lock().clear();
    }

    /// Locks the repetitions that are still expected.
    fn current(&self) -> MutexGuard<'_, VecDeque<Retry>> {
        let mut expected = self.expected.lock();
        expected.retain(|it| Instant::now() < it.until);
        expected
    }

    fn entry_of(&self, inode: u64) -> Option<(u64, CString)> {
        let inode = self.tree.inodes.get(inode).ok()?;
        inode.parent().zip(inode.name())
    }
}
