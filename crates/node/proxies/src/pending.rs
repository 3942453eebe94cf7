//! The FUSE requests that await a deputy's reply.

use afield_context::facts::CacheEffect;
use afield_file_client::page_snapshots::PageFill;
use afield_file_client::request::error_reply;
use afield_fuse_device::HANDLE;
use afield_link::frame::FILE_ID;
use afield_linux::{Errno, Pid};
use afield_sync::mpsc::Sender;

use crate::{Proxies, fdinfo, whole_writes};

/// A FUSE request that awaits the deputy's reply.
#[derive(Debug)]
pub(crate) struct PendingOperation {
    /// Home pid of the caller's process.
    pub pid: Pid,
    /// True once the node has asked home to cancel this FUSE request, because the guest has a pending signal.
    pub interrupted: bool,
    /// The ID of the calling guest thread, as seen from outside the guests' pid namespace.
    pub tid: Pid,
    /// The deputy's handle for the socket, pipe or file that this FUSE request uses.
    pub handle: u64,
    pub kind: OperationKind,
}

impl PendingOperation {
    /// Returns the file's inode if this operation only reads or writes back memory-mapped pages.
    pub fn pages_of(&self) -> Option<u64> {
        match self.kind {
            OperationKind::Read { filling, .. } => filling.map(|filling| filling.inode),
            OperationKind::Store { .. } => Some(HANDLE | self.handle),
            _ => None,
        }
    }

    /// Returns the ID of the FUSE request that is waiting for this operation, if any.
    ///
    /// `unique` is the ID under which the operation was sent to the deputy. The two IDs differ only for a
    /// writeback of memory-mapped pages.
    pub fn waiting(&self, unique: u64) -> Option<u64> {
        match self.kind {
            OperationKind::Store { waited, .. } => waited.map(|(unique, _)| unique),
            OperationKind::FollowSeek | OperationKind::Piece(_) => None,
            _ => Some(unique),
        }
    }

    /// Records that a signal has interrupted the thread waiting for this FUSE request. Returns true if home
    /// must be asked to cancel the request. That is needed only once, and only for operations that can block.
    pub fn interrupt(&mut self) -> bool {
        if let OperationKind::WholeWrite(events) = &self.kind
            && !std::mem::replace(&mut self.interrupted, true)
        {
            whole_writes::Event::Interrupted.send(events);
        }

        let may_wait = matches!(
            self.kind,
            OperationKind::Open { .. }
                | OperationKind::Read { .. }
                | OperationKind::NextKey
                | OperationKind::Write { .. }
                | OperationKind::Ioctl { .. }
                | OperationKind::Lock { .. }
        );
        may_wait && !std::mem::replace(&mut self.interrupted, true)
    }

    /// Like [`Self::interrupt`], for a member's request that another deputy is to execute. A write must not end there.
    pub fn restart(&mut self) -> bool {
        match &mut self.kind {
            OperationKind::Write { rest: Some(rest), .. } => !std::mem::replace(&mut rest.is_due, true),
            OperationKind::Piece(events) => {
                if !std::mem::replace(&mut self.interrupted, true) {
                    whole_writes::Event::Restarted.send(events);
                }
                false
            }
            OperationKind::WholeWrite(_) => false,
            _ => self.interrupt(),
        }
    }
}

/// The kind of operation that a deputy is executing for a FUSE request. Each variant holds the data needed to
/// handle the deputy's reply.
#[derive(Debug)]
pub(crate) enum OperationKind {
    /// Corrects home's offset. No FUSE request waits for it.
    FollowSeek,
    Attributes {
        inode: u64,
        correct: bool,
    },
    Statx {
        inode: u64,
        correct: bool,
    },
    Open {
        inode: u64,
        concern: CacheEffect,
        /// Whether the file may become the controlling terminal.
        may_control: bool,
    },
    Details(Box<fdinfo::PendingLink>),
    /// The deputy reopens a file to give the guest a separate file offset. `new` is the handle of the new
    /// open file. `truncates` is true for an open with `O_TRUNC`.
    Reopen {
        new: u64,
        truncates: bool,
    },
    Read {
        shared_offset: bool,
        size: usize,
        /// Set if the kernel issued this read to fill the page cache of a memory-mapped file.
        filling: Option<PageFill>,
    },
    Write {
        shared_offset: bool,
        /// True if this FUSE write is a later part of a long system call that the kernel has split. If this
        /// part fails, the guest sees a short count instead of the error.
        is_continuation: bool,
        /// The data, if the write may be spooled once home turns out to be away.
        spoolable: Option<Vec<u8>>,
        /// Set for a member's write to a stream.
        rest: Option<Box<whole_writes::Rest>>,
    },
    /// A thread makes this write in pieces, which it also cancels. See [`whole_writes`].
    WholeWrite(Sender<whole_writes::Event>),
    /// One of those pieces. No FUSE request waits for it.
    Piece(Sender<whole_writes::Event>),
    /// The deputy writes back `length` bytes of dirty mapped pages. If the node's kernel is waiting for the
    /// result, `waited` holds the ID and size of its FUSE `WRITE`.
    Store {
        length: usize,
        waited: Option<(u64, u32)>,
    },
    Poll {
        events: u32,
        may_block: bool,
    },
    /// A poll that home answers with a key. See [`crate::keys`].
    NextKey,
    FileSystem,
    Access,
    ListAttributes {
        size: usize,
    },
    Ioctl {
        command: u32,
        encoded: bool,
        place: u64,
        output: usize,
        concern: CacheEffect,
    },
    Seek,
    Lock {
        test: bool,
    },
    Plain,
}

impl OperationKind {
    /// Returns whether the operation is the `TCGETS` ioctl that `isatty` uses.
    pub fn asks_for_terminal(&self) -> bool {
        matches!(
            self,
            Self::Ioctl {
                command: IS_TERMINAL,
                ..
            }
        )
    }
}

/// The ioctl that succeeds on every terminal and on nothing else.
pub(crate) const IS_TERMINAL: u32 = libc::TCGETS as u32;

impl Proxies {
    pub(crate) fn expect(&self, unique: u64, pending: PendingOperation) {
        let earlier = self.operations.lock().insert(unique, pending);
        debug_assert!(earlier.is_none(), "request {unique} awaits two replies");
    }

    pub(crate) fn take(&self, unique: u64) -> Option<PendingOperation> {
        self.operations.lock().remove(&unique)
    }

    /// Returns the inode that the pending FUSE request `unique` pages in or writes back. Returns `None`
    /// unless the request is paging I/O on a memory-mapped file that a deputy holds open.
    pub fn pages_of(&self, unique: u64) -> Option<u64> {
        self.operations.lock().get(&unique)?.pages_of()
    }

    /// Unblocks guest `pid` so that it can be killed. Answers `EINTR` to the guest's pending FUSE requests on
    /// descriptors held at home, such as sockets.
    pub fn end_requests_of(&self, pid: Pid) {
        let mut operations = self.operations.lock();
        let ended = operations.extract_if(|_, operation| operation.pid == pid);
        let ended: Vec<u64> = ended
            .filter_map(|(unique, operation)| operation.waiting(unique))
            .collect();
        drop(operations);

        self.handles.mapped.ended(pid);
        for unique in ended {
            self.handles.streams.abandon(unique | FILE_ID);
            self.reply(&error_reply(unique, Errno::EINTR));
        }
    }

    /// Handles the kernel's interrupt of the request `unique`. Returns whether home must be asked to cancel it, or `None` if
    /// it is not a proxy's.
    pub fn interrupt(&self, unique: u64) -> Option<bool> {
        self.operations
            .lock()
            .get_mut(&unique)
            .map(PendingOperation::interrupt)
    }
}
