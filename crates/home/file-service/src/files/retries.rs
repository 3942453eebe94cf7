//! Lets the repetition of an open succeed. After `ESTALE`, a node's kernel looks the path up and opens it again, but only once.

use std::collections::VecDeque;
use std::ffi::CString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_linux::Pid;
use afield_sync::Mutex;

use super::Tree;
use super::decode::RequestCursor;
use super::delegation::inode_named;
use super::inodes::{Inode, PathDescriptor};

/// How long the kernel may take to repeat an open.
const RETRY_TIME: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 64;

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
    /// The file that the second lookup has found. If it were removed and its descriptor evicted, nothing could open it.
    found: Option<(Arc<Inode>, Arc<PathDescriptor>)>,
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
            found: None,
        };

        let mut expected = self.expected.lock();
        expected.truncate(RETRIES_MAX - 1);
        expected.push_front(retry);
        Some(())
    }

    /// Keeps the file that a `LOOKUP` has just found, if an open will be repeated for it.
    pub(super) fn note_lookup(&self, request: &RequestCursor<'_>) -> Option<()> {
        let mut retry = self.remove(Opcode::Lookup, request)?;
        let id = inode_named(&self.tree, retry.entry.0, &retry.entry.1)
            .ok()
            .flatten();
        let inode = id.and_then(|id| self.tree.inodes.get(id).ok());
        retry.found = inode.and_then(|inode| Some((Arc::clone(&inode), inode.resident()?)));
        self.expected.lock().push_front(retry);
        Some(())
    }

    /// Returns whether a request repeats an open. It is a `CREATE` if the name is free by now.
    pub(super) fn take(&self, opcode: Opcode, request: &RequestCursor<'_>) -> bool {
        let is_open = matches!(opcode, Opcode::Open | Opcode::Create);
        let Some(retry) = is_open.then(|| self.remove(opcode, request)).flatten() else {
            return false;
        };

        if let Some((inode, descriptor)) = retry.found.filter(|it| it.0.id == request.header.inode) {
            self.tree.inodes.restore(&inode, &descriptor);
        }
        true
    }

    pub(super) fn clear(&self) {
        self.expected.lock().clear();
    }

    fn remove(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<Retry> {
        let (header, mut expected) = (request.header, self.expected.lock());
        expected.retain(|it| Instant::now() < it.until);
        expected.iter().find(|it| it.pid == header.pid)?;
        drop(expected);

        let entry = match opcode {
            Opcode::Open => self.entry_of(header.inode)?,
            _ => (header.inode, request.clone().entry_name()?.into()),
        };
        let mut expected = self.expected.lock();
        let index = (expected.iter()).position(|it| it.pid == header.pid && it.entry == entry)?;
        expected.remove(index)
    }

    fn entry_of(&self, inode: u64) -> Option<(u64, CString)> {
        let inode = self.tree.inodes.get(inode).ok()?;
        inode.parent().zip(inode.name())
    }
}
