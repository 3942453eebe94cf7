//! State shared by the threads of the node's FUSE server. Also defines their interface to the rest of the
//! process.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::thread;

use afield_guests::Guests;
use afield_link::control::HomeClient;
use afield_link::frame::Kind;
pub use afield_link::identity::STAT_BYTES;
use afield_link::stream::Writer;
use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_rpc::endpoint::Remote;
use tracing::debug;

use crate::facts::Facts;
use crate::fs::Files;
use crate::fs::connections::ConnectionSet;

/// Stack size of the node's threads that serve a home. None of them recurses.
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
    /// The per-guest cache of system call results from home. It covers calls whose results rarely change,
    /// such as `getppid` and `uname`.
    pub facts: Facts,
    /// The FUSE server's state.
    pub files: Files,
    /// The FUSE server's interface to the rest of its process, such as the thread that traces guests.
    pub session: Box<dyn Session>,
}

/// The services that the node's FUSE server needs from the rest of its process.
pub trait Session: Debug + Send + Sync {
    /// Queues a command for the thread that traces guests. Commands are executed in order.
    fn order(&self, order: TracerCommand);

    /// Runs a task on the worker thread for guest memory access. FUSE server threads must not access guest
    /// memory, which may be backed by a file that they serve.
    fn with_memory(&self, task: MemoryTask);

    /// Allocates an ID for a file or socket that home is about to open. The node uses the ID to name that
    /// file in later requests.
    fn new_handle(&self) -> u64;

    /// Makes the node's kernel write back dirty mapped pages, and waits for completion. Covers the files on
    /// the given FUSE connections.
    ///
    /// # Errors
    /// Fails if the kernel reports an error or no process is available to request the writeback.
    fn write_out(&self, connections: ConnectionSet) -> io::Result<()>;
}

/// A task that accesses guest memory, and so runs on a worker thread instead of a FUSE server thread.
pub type MemoryTask = Box<dyn FnOnce(&Arc<Shared>) + Send>;

/// A command from the FUSE server to the thread that traces guests. Thread IDs are in the pid namespace of
/// the node's afield process, outside the guests' sandbox.
pub enum TracerCommand {
    /// Send the FUSE `reply`, which carries `EINTR`, to the kernel. Then make the interrupted system call of
    /// thread `tid` restart or fail, as it would without afield.
    ReplyInterrupted { tid: Pid, reply: Vec<u8> },
    /// Send the FUSE `reply` to the kernel, and apply `correction` to the result of thread `tid`'s system
    /// call before the guest sees it.
    Correct {
        tid: Pid,
        correction: Correction,
        reply: Vec<u8>,
    },
    /// Start intercepting `readlink` in the process of thread `tid`, then run the callback `then`. This is
    /// needed when the process changes directory to `/proc/PID/fd`, because it can then read the symlinks
    /// there by relative path.
    WatchLinks {
        tid: Pid,
        then: Box<dyn FnOnce() + Send>,
    },
    /// Likewise for `lseek`, because the process has reopened a file that is open at home.
    WatchSeeks {
        tid: Pid,
        then: Box<dyn FnOnce() + Send>,
    },
    /// Do not resume threads from ptrace stops until the current file cache invalidation ends.
    HoldStopped,
    /// Resume those threads.
    ReleaseStopped,
    /// Send the FUSE `reply` to the kernel, and stop the guest thread `tid` before it returns to user mode.
    ReplyAndStop { tid: Pid, reply: Vec<u8> },
}

/// A correction that afield applies to a system call's result before the guest sees it. For example, `stat`
/// on the node may report a different file owner than it would at home.
#[derive(Debug)]
pub enum Correction {
    /// Overwrite the result of the guest's `stat`-family call with this `struct stat` from home.
    Status(Box<[u8; STAT_BYTES]>),
    /// Replace the uid and gid in a `stat` result with the file's real ones at home, which the sandbox's user
    /// namespace may not map.
    Owners,
    /// Repeat a guest's `readlink` of `/proc/PID/fd/N`, so that it returns the file's name as seen at home.
    ///
    /// `former` holds the original contents of the guest's output buffer. They are restored before the call
    /// is repeated, because the first call may have written a longer name.
    Link { former: Vec<u8> },
    /// Repeat the guest's `open` without `O_NOFOLLOW`, because afield implements the requested `/proc` file
    /// or directory as a symlink.
    Opening,
    /// Repeat the guest's `rename` if it has [succeeded without home](crate::fs::home::renames).
    Rename,
    /// Repeat the guest's failed `execve` at home.
    ExecuteAtHome,
    /// Overwrite `f_type` and `f_flags` in a `statfs` result with these values from home, which FUSE cannot
    /// pass on.
    FileSystem { kind: u32, flags: u32 },
    /// Add the resources that the guest used on earlier machines to the result of `getrusage`.
    Usage(Box<afield_abi::usage::Usage>),
    /// Replace the `EFBIG` of a write with this count, which exceeds what the node's kernel would accept.
    Written(u32),
    /// Undo the `epoll_ctl` that has added a regular file, and fail it with `EPERM`.
    Unpollable { epoll: u64, file: u64 },
}

/// Returns whether system call `number` is `stat`, `lstat`, `fstat`, `newfstatat` or `statx`.
pub fn is_status_call(number: u32) -> bool {
    matches!(
        number,
        nr::STAT | nr::LSTAT | nr::FSTAT | nr::NEWFSTATAT | nr::STATX
    )
}

impl Shared {
    /// Runs `task` on a worker thread that may access guest memory. FUSE server threads must not access that
    /// memory, because it may be backed by a file that they serve.
    pub fn with_memory(&self, task: MemoryTask) {
        self.session.with_memory(task);
    }

    /// Interrupts a guest's pending system call or FUSE request `id`.
    pub fn cancel(&self, id: u64) {
        self.files.handles.streams.unblock(self, id);
        if let Err(error) = self.writer.write_frame(Kind::Cancel, id, &[]) {
            debug!("cancelling: {error}");
        }
    }
}

/// Spawns a named, detached thread with a small stack.
pub fn start(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(body)
        .map(drop)
}
