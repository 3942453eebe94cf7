//! Gives guests access, through FUSE, to inherited descriptors and special files that are open at home.
//!
//! Each open file description appears as an inode in a hidden directory, and uses FUSE direct I/O. The
//! calling guest's deputy executes the requests on that inode.
//!
//! A regular file's offset is home's ([`offsets`]). If a guest maps the file, the guest's deputy writes the dirty pages back.

mod closing;
mod editing;
mod escapes;
pub mod fdinfo;
mod hidden;
mod keys;
mod mapped;
pub mod members;
pub mod offsets;
mod open;
mod operations;
mod outage;
mod replies;
mod requests;
mod stdio;
pub mod streams;
mod symbols;
mod table;
pub mod terminals;
mod whole_writes;

use std::sync::Arc;
use std::sync::mpsc::Sender;

use afield_linux::{Errno, Pid};

pub use self::closing::Closing;
use super::{Driver, HANDLE, HIDDEN, Outcome, Request};
use crate::facts::CacheEffect;
use crate::session::Shared;
use afield_file_client::page_snapshots::PageFill;
use hidden::hidden;
pub use hidden::hidden_entry;
pub use operations::{block_receive, send_operation, send_operation_with};
pub(super) use outage::{answer_waiting_queries, spool_waiting_writes, waiting_threads};
pub use replies::{raise_signals, replied};
pub use table::{Handles, ReadinessSample, readiness_of};

/// A FUSE request that awaits the deputy's reply.
#[derive(Debug)]
pub struct PendingOperation {
    /// Home pid of the caller's process.
    pub pid: Pid,
    /// True once the node has asked home to cancel this FUSE request, because the guest has a pending signal.
    interrupted: bool,
    /// The ID of the calling guest thread, as seen from outside the guests' pid namespace.
    tid: Pid,
    /// The deputy's handle for the socket, pipe or file that this FUSE request uses.
    handle: u64,
    kind: OperationKind,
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
    fn restart(&mut self) -> bool {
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
enum OperationKind {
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
    /// A poll that home answers with a key. See [`keys`].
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
    fn asks_for_terminal(&self) -> bool {
        matches!(
            self,
            Self::Ioctl {
                command: IS_TERMINAL,
                ..
            }
        )
    }
}

/// The name of the mount point for the sandbox's own procfs. It is inside afield's hidden directory in the
/// sandbox's root.
pub const HIDDEN_PROC: &str = "proc";

/// The name of a directory for FUSE mounts, inside the sandbox's `/.afield`. Home's file systems are served
/// over separate FUSE connections. The first connection is the sandbox's root, and the others are mounted
/// here.
pub const HIDDEN_ROOTS: &str = "roots";

impl Driver for Handles {
    fn request(&self, shared: &Arc<Shared>, request: Request<'_>) -> Result<Outcome, Errno> {
        if request.header.inode & HIDDEN != 0 {
            return hidden(shared, &request);
        }

        let probe = || shared.files.home.client().locks.answer_probe(&request);
        match (request.opcode == afield_abi::fuse::Opcode::GetLock)
            .then(probe)
            .flatten()
        {
            Some(reply) => Ok(Outcome::Reply(reply)),
            None => requests::serve(shared, &request),
        }
    }
}

/// The ioctl that succeeds on every terminal and on nothing else.
const IS_TERMINAL: u32 = libc::TCGETS as u32;
