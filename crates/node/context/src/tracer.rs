//! The commands that other threads give the tracer without depending on it.

use std::fmt::Debug;

use afield_link::identity::STAT_BYTES;
use afield_linux::Pid;

/// The tracer's queue.
pub trait TracerQueue: Debug + Send + Sync {
    /// Queues a command. Commands are executed in order.
    fn order(&self, command: TracerCommand);

    /// Like [`TracerCommand::Correct`]. If the thread has no tracer, the caller stops it, which saves a handover. That blocks until the
    /// thread's call has ended, for which it may make further FUSE requests.
    fn correct_here(&self, tid: Pid, correction: Correction, reply: Vec<u8>);
}

/// A command from the FUSE server or the proxies to the thread that traces guests. Thread IDs are in the pid namespace of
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

impl TracerCommand {
    /// Returns the FUSE reply that the tracer is to send, if any.
    pub fn reply_mut(&mut self) -> Option<&mut Vec<u8>> {
        match self {
            Self::ReplyInterrupted { reply, .. }
            | Self::Correct { reply, .. }
            | Self::ReplyAndStop { reply, .. } => Some(reply),
            Self::WatchLinks { .. } | Self::WatchSeeks { .. } | Self::HoldStopped | Self::ReleaseStopped => {
                None
            }
        }
    }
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
    /// Repeat the guest's `rename` if it has succeeded without home.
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
