//! The proxies for the sockets, pipes, terminals and inherited files that are open at home.
//!
//! Each open file description appears as an inode in a hidden FUSE directory, and uses direct I/O. The calling guest's deputy
//! executes the requests on that inode. This crate never serves a request in home's tree, and never calls the FUSE server, the tracer or the
//! syscall supervisor except through their queues.
//!
//! [`Proxies`] is the whole interface:
//!
//! | caller | module | purpose |
//! |---|---|---|
//! | the FUSE server | `fuse` | serves the kernel's requests on proxy inodes |
//! | the link's reader | `replies`, `streams` | completes them with home's replies, and applies its updates |
//! | the syscall supervisor | [`Operation`], [`streams`], `offsets` | serves the calls that FUSE cannot express, such as `recvmsg` |
//! | all | [`Handles`] | says what a handle refers to |
//!
//! A regular file's offset is home's (`offsets`). If a guest maps the file, the guest's deputy writes the dirty pages back.

mod closing;
mod editing;
mod epoll;
mod escapes;
mod fdinfo;
mod fuse;
mod hidden;
mod ioctl_sizes;
mod keys;
mod mapped;
mod members;
mod offsets;
mod open;
mod operations;
mod outage;
mod pending;
mod replies;
mod requests;
mod special;
mod stdio;
pub mod streams;
mod symbols;
mod table;
mod terminal_choice;
mod terminals;
mod whole_writes;

use std::collections::HashMap;
use std::sync::Arc;

use afield_context::Context;
use afield_context::threads::{Queue, Task};
use afield_context::tracer::TracerQueue;
use afield_fuse_device::HANDLE;
use afield_link::frame::Kind;
use afield_sync::{Mutex, rank};
use afield_tree::Tree;

use crate::pending::PendingOperation;
use crate::special::SpecialFiles;

pub use crate::closing::Closing;
pub use crate::epoll::poll_reply;
pub use crate::fuse::Outcome;
pub use crate::hidden::hidden_entry;
pub use crate::offsets::Transfer;
pub use crate::operations::Operation;
pub use crate::table::{Handles, ObjectKind, ReadinessSample, readiness_of};
pub use crate::whole_writes::count_before_cancel;

/// Runs on the memory thread, and returns a FUSE request that it must serve again before any other work. That work might store into a
/// page whose writeback is this request.
pub type RetriedRequest = Box<dyn FnOnce(&Proxies) -> Option<Vec<u8>> + Send>;

/// The queues through which the proxies reach the other parts of the session.
#[derive(Debug)]
pub struct Queues {
    pub tracer: Arc<dyn TracerQueue>,
    /// Work for the memory thread.
    pub memory: Queue<Task<Proxies>>,
    pub retries: Queue<RetriedRequest>,
}

/// The state of all proxies in a sandbox.
#[derive(Debug)]
pub struct Proxies {
    context: Arc<Context>,
    /// Supplies request IDs, the snapshots of mapped pages and the settings of shortcuts.
    tree: Arc<Tree>,
    queues: Queues,
    handles: Handles,
    special: SpecialFiles,
    fdinfo: fdinfo::Snapshots,
    /// The FUSE requests that await a deputy's reply, by request ID.
    operations: Mutex<HashMap<u64, PendingOperation>, rank::ProxyOperations>,
}

impl Proxies {
    pub fn new(context: Arc<Context>, tree: Arc<Tree>, queues: Queues) -> Self {
        Self {
            handles: Handles::new(context.user()),
            context,
            tree,
            queues,
            special: SpecialFiles::default(),
            fdinfo: fdinfo::Snapshots::default(),
            operations: Mutex::default(),
        }
    }

    /// Returns the table of the objects that are open at home.
    pub fn handles(&self) -> &Handles {
        &self.handles
    }

    /// Returns the ID of the open file at home that `inode` represents. Guests reach home's open
    /// sockets, pipes and files through proxy inodes; any other inode yields `None`.
    pub fn object_of(&self, inode: u64) -> Option<u64> {
        if inode & HANDLE != 0 {
            Some(inode & !HANDLE)
        } else {
            self.special.handle(inode)
        }
    }

    /// Returns whether the FIFO or device behind the proxy `inode` has several open files.
    pub fn is_special_reopened(&self, inode: u64) -> bool {
        self.special.is_reopened(inode)
    }

    /// Returns whether a key has arrived from the terminal `handle` that its guest has yet to read.
    pub fn holds_key(&self, handle: u64) -> bool {
        self.handles.keys.is_held(handle)
    }

    /// Interrupts a guest's pending system call or FUSE request `id`.
    pub fn cancel(&self, id: u64) {
        self.handles.streams.unblock(self, id);
        if let Err(error) = self.context.writer.write_frame(Kind::Cancel, id, &[]) {
            tracing::debug!("cancelling: {error}");
        }
    }

    fn reply(&self, reply: &[u8]) {
        self.context.kernel.send_reply(reply);
    }

    fn with_memory(&self, task: Task<Self>) {
        self.queues.memory.send(task);
    }
}
