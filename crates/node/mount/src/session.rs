//! State shared by the FUSE server's threads, and their interface to the enclosing session.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::thread;

use afield_guests::Guests;
use afield_link::control::HomeClient;
use afield_link::frame::Kind;
use afield_link::stream::Writer;
use afield_link::wire::HandleHeader;
use afield_rpc::endpoint::Remote;
use tracing::debug;

use crate::facts::Facts;
use crate::fs::connections::ConnectionSet;
use crate::fs::{Files, HomeReply};
use crate::leases::{SharedBuffer, SharedBuffers};

/// Stack size of a session's threads, none of which recurses.
const STACK_BYTES: usize = 256 << 10;

/// State shared by the FUSE server's threads.
#[derive(Debug)]
pub struct Shared {
    /// The sending half of the link to home.
    pub writer: Writer,
    /// The RPC client for home's control interface.
    pub home: HomeClient<Remote<Writer>>,
    /// The registry of guests in the sandbox.
    pub guests: Guests,
    /// Cached results of queries to home about guests and the machine.
    pub facts: Facts,
    /// The FUSE server's state.
    pub files: Files,
    /// The allocator for memory shared with home, which is possible only if both are on the same machine.
    pub leases: Option<Arc<SharedBuffers>>,
    /// The session that the FUSE server belongs to.
    pub session: Box<dyn Session>,
}

/// The services that the FUSE server needs from its session.
pub trait Session: Debug + Send + Sync {
    /// Queues a command for the tracer. Commands are executed in order.
    fn order(&self, order: TracerCommand);

    /// Runs a task on the worker thread for guest memory access. FUSE server threads must not access guest
    /// memory, which may be backed by a file that they serve.
    fn with_memory(&self, task: MemoryTask);

    /// Allocates the ID by which the node will refer to a new socket or other open file at home.
    fn new_handle(&self) -> u64;

    /// Makes the kernel write back dirty mapped pages on the given FUSE connections, and waits for it.
    ///
    /// # Errors
    /// Fails if the kernel reports an error or no process is available to request the writeback.
    fn write_out(&self, connections: ConnectionSet) -> io::Result<()>;

    /// Offers the session an operation on a descriptor held at home, in case the node can serve it itself.
    /// `id` is the request's frame ID. Returns false if it must be sent to home.
    fn handle_locally(&self, header: &HandleHeader, data: &[u8], id: u64) -> bool;

    /// Interrupts a request that the session handles locally. Returns false if the request was sent to home.
    fn interrupts(&self, id: u64) -> bool;
}

/// A task that accesses guest memory, and so runs on a worker thread instead of a FUSE server thread.
pub type MemoryTask = Box<dyn FnOnce(&Arc<Shared>) + Send>;

/// A command from the FUSE server to the tracer. Thread IDs are in the session's pid namespace.
pub enum TracerCommand {
    /// Deliver the FUSE `reply`, which carries `EINTR`, and restart the thread's system call as the kernel
    /// would natively.
    ReplyInterrupted { tid: i32, reply: Vec<u8> },
    /// Deliver `reply` to a thread, and correct the result of its system call.
    Correct {
        tid: i32,
        correction: Correction,
        reply: Vec<u8>,
    },
    /// Start intercepting `readlink` in a process whose working directory is a `/proc/PID/fd`, then run
    /// `then`.
    WatchLinks {
        tid: i32,
        then: Box<dyn FnOnce() + Send>,
    },
    /// Do not resume threads that enter a ptrace stop until the kernel's file caches have been invalidated.
    HoldStopped,
    /// Deliver `reply` to a thread, and stop the thread before it returns to user mode.
    ReplyAndStop { tid: i32, reply: HomeReply },
}

/// A correction to a system call's result, for objects that the node's kernel cannot represent accurately.
#[derive(Debug)]
pub enum Correction {
    /// Replace the result with this `struct stat` from home.
    Status(Box<[u8; STAT_BYTES]>),
    /// Replace the reported owner with the file's real owner at home.
    Owners,
    /// Replace the target that `readlink` returned for `/proc/PID/fd/N` with the file's real name. `former`
    /// holds the buffer's previous contents, since the real target may be shorter.
    Link { former: Vec<u8> },
    /// Repeat an `open` without `O_NOFOLLOW`, because its `/proc` entry is a symbolic link only under afield.
    Opening,
    /// Make `statfs` report this file system type and these mount flags.
    FileSystem { kind: u32, flags: u32 },
}

/// Size of the kernel's `struct stat` on x86-64.
pub const STAT_BYTES: usize = 144;

/// Returns whether a system call's result can be corrected with home's `struct stat`.
pub fn is_status_call(number: u64) -> bool {
    matches!(
        number as i64,
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_fstat | libc::SYS_newfstatat | libc::SYS_statx
    )
}

impl Shared {
    /// Runs a task on the worker thread that may access guest memory, which FUSE server threads must not do.
    pub fn with_memory(&self, task: MemoryTask) {
        self.session.with_memory(task);
    }

    /// Takes the shared memory buffer of the finished operation with frame ID `id`.
    pub fn take_lease(&self, id: u64) -> Option<SharedBuffer> {
        self.leases.as_ref()?.take(id)
    }

    /// Asks home to interrupt a request.
    pub fn cancel(&self, id: u64) {
        if self.session.interrupts(id) {
            return;
        }
        if let Err(error) = self.writer.write_frame(Kind::Cancel, id, &[]) {
            debug!("cancelling: {error}");
        }
    }
}

/// Spawns a named, detached session thread.
pub fn start(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(body)
        .map(drop)
}
