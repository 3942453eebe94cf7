//! The messages between the agent and a deputy.

use std::net::SocketAddr;

use afield_home_sys::stream::ConnectionSnapshot;
use afield_home_sys::terminal::{TerminalId, TerminalOrigin};
use afield_link::control::DescriptorChange;
use afield_link::wire::{Descriptor, Inherited, SpawnError, Usage};
use afield_linux::{Errno, Pid};
use afield_view::View;
use serde::{Deserialize, Serialize};

/// Why a deputy has lost its guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// Decides whether and where the job continues.
    pub cause: LossCause,
    /// The message for the user.
    pub why: String,
}

/// The kinds of [`Lost`] that recovery tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossCause {
    /// The node or the connection to it has failed, or home has abandoned the guest there.
    Node,
    /// The node is healthy, but the guest executes a program that can run only at home.
    NeedsHome,
    /// The user has stopped the agent.
    AgentStopped,
    /// The agent has closed the deputy's channel without giving a reason.
    AgentDied,
    /// The node is healthy, but home cannot make a change to files whose success the node has reported.
    FailedWrite,
}

impl LossCause {
    /// Every cause.
    pub const ALL: [Self; 5] = [
        Self::Node,
        Self::NeedsHome,
        Self::AgentStopped,
        Self::AgentDied,
        Self::FailedWrite,
    ];

    /// Adds the message for the user.
    pub fn with(self, why: impl Into<String>) -> Lost {
        let why = why.into();
        Lost { cause: self, why }
    }
}

/// A message from the agent to a deputy. The frame's `id` is zero unless stated otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToDeputy {
    /// Progress of copying the afield binary to the node. Precedes the reply to the run request.
    Copying {
        /// Number of bytes of the afield executable that have been sent to the node so far.
        sent: u64,
        /// Total bytes to send in order to copy the afield binary to the node.
        total: u64,
    },
    /// The agent has accepted the job and is about to start it on the node. The deputy must give the job's
    /// inherited open files consecutive IDs, starting at `handle_first`.
    Accepted {
        /// The start of the handle range allocated for the job's open files. Add it to each handle in the run
        /// request, where they are numbered from 0.
        handle_first: u64,
    },
    /// The job was rejected for the given reason. No further messages follow.
    Refused(String),
    /// The job was [`Refused`](Self::Refused) because ssh must prompt the user in order to reach the node,
    /// and the agent cannot show prompts. No further messages follow.
    NeedsPrompt(String),
    /// The job was [`Refused`](Self::Refused) because another job uses a device that it needs.
    DeviceBusy(String),
    /// The job was [`Refused`](Self::Refused) because the node's clock is too far ahead.
    ClockAhead(String),
    /// The job was [`Refused`](Self::Refused) because it has no choice for these volumes.
    Outlasted(Vec<super::Outlasted>),
    /// The guest has exited. Wait until no file can get an earlier time than this one.
    AwaitClock {
        /// Since 1970.
        time: std::time::Duration,
        /// Whether some files get only the times of timer ticks.
        is_coarse: bool,
    },
    /// The process that asked to start the job is already a guest on the requested node, and should execute
    /// the program itself. No further messages follow.
    ExecDirectly,
    /// The result of starting the guest.
    Spawned(Result<(), SpawnError>),
    /// Fork the deputy. Answered by [`FromDeputy::Forked`] (same `id`).
    Fork {
        /// The signal sent to the parent when the child exits.
        exit_signal: u32,
        /// Make the child a sibling of the caller (`CLONE_PARENT`).
        sibling: bool,
    },
    /// Tells the deputy that it has a new child, because one of its children called `clone` with
    /// `CLONE_PARENT`.
    SiblingForked {
        /// The new child's pid.
        pid: Pid,
    },
    /// Undo a fork by killing the child without the guest noticing.
    Unfork {
        /// The child's pid.
        pid: Pid,
    },
    /// The guest has executed a new program.
    Exec {
        /// The command name (`comm`) of the guest's new program.
        name: Vec<u8>,
        /// The command-line arguments of the guest's new program, separated by NUL bytes.
        arguments: Vec<u8>,
        /// The effective, permitted and inheritable capabilities after the exec, if they changed.
        capabilities: Option<[u64; 3]>,
    },
    /// The guest has changed a setting. The reply is [`FromDeputy::Applied`].
    Set(afield_link::control::Setting),
    /// The guest has started or stopped ignoring a signal.
    Ignores {
        /// The signal, one of the job-control stop signals.
        signal: u32,
        /// Whether the signal is now ignored.
        ignored: bool,
    },
    /// The guest changed its command name.
    Name(Vec<u8>),
    /// The guest overwrote its command line. Carries the new NUL-separated arguments.
    Title(Vec<u8>),
    /// The thread that forked the guest has exited, although the parent process is still running. This
    /// triggers the guest's parent-death signal (`PR_SET_PDEATHSIG`).
    ParentThreadExited,
    /// Terminate with the given wait status.
    Exit {
        /// The status, encoded as for `waitpid`.
        status: i32,
    },
    /// Tells the deputy to stop itself with the guest's stop signal. Answered by [`FromDeputy::Continued`]
    /// once the deputy runs again.
    Stop {
        /// The stop signal.
        signal: u32,
        /// Whether the deputy has forwarded that signal. A later `SIGCONT` then cancels the stop.
        is_relayed: bool,
        /// The pid of the agent. The agent may trace the stopped deputy in order to migrate the guest.
        agent: Pid,
    },
    /// Tells the deputy the resource usage of a child that is about to exit. The figures include the
    /// descendants that the child has reaped.
    ChildUsage {
        /// The child's pid.
        pid: Pid,
        /// The child's resource usage.
        usage: Usage,
    },
    /// Tells the deputy that one of its guest's children has migrated home. The child is now an ordinary
    /// process, so only home's kernel accounts for its resource usage.
    ChildIsHome {
        /// The child's pid.
        pid: Pid,
    },
    /// Reap an exiting child whose status the guest has already received. Answered by [`FromDeputy::Reaped`].
    Reap {
        /// The child's pid.
        pid: Pid,
    },
    /// Tells the deputy to open a file for its guest. The attached descriptor, normally `O_PATH`, identifies
    /// the file. The deputy replies with the same `id`, in the format used for read and write results.
    Open {
        /// The handle to assign to the file.
        handle: u64,
        /// The `O_*` flags with which the deputy must open the file.
        flags: u32,
        /// The initial file offset. Ignored if negative.
        offset: i64,
        /// True if the attached descriptor is already open for I/O, rather than `O_PATH`. The deputy then
        /// skips reopening the file, so that the descriptor's locks are preserved.
        is_open: bool,
    },
    /// Tells the deputy to enforce these access restrictions on everything that it does for its guest from
    /// now on.
    Confine(Box<View>),
    /// Supplies an already resolved path argument for a forwarded system call. The deputy must use the
    /// attached `O_PATH` descriptor instead of the path. One such message per path precedes the call, in
    /// argument order and with the call's `id`.
    Resolved {
        /// The name of the file to create, if the attached descriptor refers to its parent directory.
        name: Option<Vec<u8>>,
    },
    /// The attached descriptor is the guest's new working directory.
    Directory,
    /// Acquire, test or release a POSIX record lock for the guest. The file's descriptor is attached if the
    /// `descriptor` field is set. Answered by [`FromDeputy::Locked`] (same `id`).
    Lock(LockRequest),
    /// Release the record locks on a file because the guest closed a descriptor of it. Answered by
    /// [`FromDeputy::Unlocked`] (same `id`).
    Unlock {
        /// The FUSE inode ID of the file whose record locks the deputy must release.
        node: u64,
    },
    /// The guest has migrated to another node, where its files have different FUSE inode IDs. Carries the
    /// `(old, new)` IDs of the files on which the guest may hold record locks.
    LocksMoved(Vec<(u64, u64)>),
    /// Tells the deputy to pass an open file's descriptor to the agent. Answered by [`FromDeputy::Shared`]
    /// (same `id`).
    Share {
        /// The ID of the requested file in the deputy's table of open files.
        handle: u64,
    },
    /// Asks the deputy to share a guest's socket or other stream with the agent. The agent can then forward
    /// incoming data and poll events to the node without involving the deputy.
    ///
    /// The reply is [`FromDeputy::ReadAhead`] with the descriptor attached, or an error in
    /// [`FromDeputy::Shared`] if the descriptor is already closed.
    ReadAhead {
        /// The ID of the guest's connection in the deputy's table of open files.
        handle: u64,
    },
    /// Like [`ReadAhead`](Self::ReadAhead), but fails unless this handle is an output other than a socket.
    WriteBehind(u64),
    /// Add the attached descriptor to the deputy's table of open files. The guest received it from another
    /// guest.
    Take {
        /// The handle to assign to the descriptor.
        handle: u64,
    },
    /// A barrier, answered by [`FromDeputy::Done`] (same `id`) once all earlier messages are handled.
    Barrier,
    /// The guest's descriptor table has changed.
    Descriptors(Vec<DescriptorChange>),
    /// Reply to [`FromDeputy::RequestPathFd`]. If true, an `O_PATH` descriptor of the file is attached.
    PathFd(bool),
    /// Carries an `O_PATH` descriptor of a file that a guest migrating home has open or mapped.
    RestoreFile,
    /// Prepare for the guest's migration home by opening its files. Answered by [`FromDeputy::Prepared`].
    PrepareRestore(Box<RestoreSpec>),
    /// Commit the migration home by executing the guest's program.
    CommitRestore,
    /// Abort the migration home. The guest stays on its node.
    AbortRestore,
    /// Print a message on the job's standard error.
    Notice(String),
    /// Print a message to this handle, if it is still open. For a job whose first process has exited.
    NoticeTo(u64, String),
    /// Print a message on the job's terminal, if it has one.
    TerminalNotice(String),
    /// Home's connection to the node has ended, so the deputy must print this reason and exit. If it has not
    /// yet received [`Spawned`](Self::Spawned), it may instead try to start the job again.
    SessionEnded(Lost),
    /// Print this message, typically about an unreachable node, on the job's standard error. Once the job has
    /// started, nothing is printed if standard error is the job's terminal or would block.
    Outage(String),
    /// Close the inherited files that the guest has already closed. The deputy kept them open in case the
    /// node was lost and the program had to be restarted.
    CloseRetained,
    /// The job is ending, so standard error may stay open for the last notices.
    KeepStderr,
    /// The agent could not receive the descriptor for read-ahead, so the deputy must report readiness again.
    CancelReadAhead {
        /// The id of the open file.
        handle: u64,
    },
    /// Reply to [`FromDeputy::AwaitsUsage`], only if no node is going to report that child's usage.
    NoUsage(Pid),
}

/// A request to acquire, test or release a POSIX record lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRequest {
    /// The FUSE inode ID of the file to which the record lock applies.
    pub node: u64,
    /// The access mode (`O_ACCMODE` bits) of the descriptor on which the deputy must call `fcntl`. The guest
    /// may have the same file open in several modes.
    pub access: u32,
    /// Whether a descriptor of the file to lock is attached. The deputy is sent the descriptor only once,
    /// because closing a second copy would release all its record locks on the file.
    pub descriptor: bool,
    /// Only test for a conflicting lock (`F_GETLK`).
    pub test: bool,
    /// Block until the lock is available (`F_SETLKW`).
    pub wait: bool,
    /// The lock's type and byte range.
    pub record: LockRecord,
}

/// The fields of a `struct flock` whose `l_whence` is `SEEK_SET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i16,
    /// Offset of the first locked byte.
    pub start: i64,
    /// Length in bytes, or 0 to extend to the end of the file.
    pub length: i64,
    /// The pid of the lock's owner.
    pub pid: Pid,
}

impl LockRecord {
    /// Converts from a `struct flock`.
    pub fn from_kernel(record: &libc::flock) -> Self {
        Self {
            kind: record.l_type,
            start: record.l_start,
            length: record.l_len,
            pid: Pid::from_raw(record.l_pid),
        }
    }

    /// Converts to a `struct flock`.
    pub fn to_kernel(self) -> libc::flock {
        libc::flock {
            l_type: self.kind,
            l_whence: libc::SEEK_SET as i16,
            l_start: self.start,
            l_len: self.length,
            l_pid: self.pid.as_raw(),
        }
    }
}

/// A message from a deputy to the agent. The frame's `id` is zero unless stated otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromDeputy {
    /// Reply to [`ToDeputy::Fork`] (same `id`). On success a socket is attached, which connects the agent to
    /// the child deputy.
    Forked(Result<Pid, Errno>),
    /// The deputy's first message, with a semaphore `eventfd` attached.
    ///
    /// The deputy increments the `eventfd` before it dequeues signals or poll events for its guest. The agent
    /// can thus detect events that have left the kernel's queues but have not been forwarded to the node yet.
    EventCounter,
    /// A signal arrived. Carries the kernel's `siginfo_t`.
    Signal(Vec<u8>),
    /// The deputy has finished forwarding a batch of signals and readiness events. It announced the batch
    /// earlier by incrementing an `eventfd` shared with the agent.
    EventsFlushed,
    /// The deputy has created an epoll instance, because its guest has started polling files at home. The
    /// epoll descriptor is attached; it is readable while readiness events are pending.
    EpollCreated,
    /// Offers a thread that the agent may trace, to control when the deputy's death is reported. The thread exits
    /// when the attached descriptor is closed.
    ExitGate {
        /// The thread's id.
        tid: Pid,
    },
    /// Offers an idle thread that the agent may trace, to keep the deputy's locks after `SIGKILL`.
    LockKeeper {
        /// The thread's id.
        tid: Pid,
    },
    /// Stores to a mapped file could not be written. Holds a message for the user.
    StoresLost(String),
    /// The deputy has continued after a stop.
    Continued,
    /// A file that the deputy polls for its guest has become ready for I/O.
    Ready {
        /// The ID of the ready file in the deputy's table of open files.
        handle: u64,
        /// The ready events, as `POLL*` bits.
        events: u32,
        /// A sequence number that distinguishes the deputy's newer readiness reports from older ones.
        sequence: u32,
    },
    /// Reply to [`ToDeputy::Share`] (same `id`). On success the descriptor is attached.
    Shared(Result<(), Errno>),
    /// The guest has a TCP or Unix socket that is connected or connecting, or has opened a FIFO. The deputy sends
    /// this before the result of the guest's system call, so that the agent learns of the connection before the guest
    /// does.
    Connected {
        /// The ID of the socket in the deputy's table of open files.
        handle: u64,
        /// The local address, for a TCP socket.
        local: Option<SocketAddr>,
        /// The peer's address, for a TCP socket that is no longer connecting.
        peer: Option<SocketAddr>,
        /// Whether the guest created the socket itself, so that no other process has it. For a FIFO, whether it is
        /// open for writing.
        own: bool,
        /// The device and inode number of a FIFO or Unix socket from which the guest can read, unless it would
        /// notice that the agent has written the data.
        receives: Option<(u64, u64)>,
    },
    /// The job inherited a pipe, or a writable terminal or regular file.
    Inherited {
        /// The inherited file's handle.
        handle: u64,
    },
    /// Replaces `Inherited` for an open file of a terminal whose state the agent may send to the node.
    Terminal {
        handle: u64,
        id: TerminalId,
        origin: TerminalOrigin,
    },
    /// Reply to [`ToDeputy::ReadAhead`] (same `id`). Passes an open file's descriptor and current state to
    /// the agent.
    ///
    /// If the file is a socket or is read-only, the daemon takes over polling it. Otherwise the deputy keeps
    /// polling it.
    ReadAhead(ConnectionSnapshot),
    /// Reply to [`ToDeputy::Lock`] (same `id`): the resulting lock record or an errno.
    Locked(Result<LockRecord, Errno>),
    /// Reply to [`ToDeputy::Unlock`] (same `id`).
    Unlocked,
    /// Reply to [`ToDeputy::Set`] (same `id`).
    Applied,
    /// Requests an `O_PATH` descriptor of a file that the guest has open through FUSE. The deputy holds the
    /// descriptor so that tools such as `lsof` show the file.
    ///
    /// Answered by [`ToDeputy::PathFd`]. Only one request may be outstanding.
    RequestPathFd {
        /// The FUSE inode ID of the file for which the deputy wants an `O_PATH` descriptor.
        node: u64,
    },
    /// The deputy has reaped a child for its guest. The child's resource usage now counts toward the guest's
    /// totals for children.
    Reaped {
        /// The child's pid.
        pid: Pid,
    },
    /// Reply to [`ToDeputy::PrepareRestore`], which prepares a guest's migration home. Carries the deputy's
    /// credentials or an error message.
    ///
    /// On success, a socket connected to a child of the deputy is attached. The agent uses that child for a
    /// dry run of the restore.
    Prepared(Result<Box<afield_image::Credentials>, String>),
    /// Reply to [`ToDeputy::Barrier`].
    Done,
    /// A diagnostic message that the agent should write to its log.
    Log(String),
    /// A message for the user, to be shown once per job.
    Notice(String),
    /// The deputy has reaped this child, and still lacks its [usage](ToDeputy::ChildUsage).
    AwaitsUsage(Pid),
}

impl FromDeputy {
    /// Returns whether a descriptor is attached to this message.
    pub fn has_descriptor(&self) -> bool {
        matches!(
            self,
            Self::Forked(Ok(_))
                | Self::Shared(Ok(()))
                | Self::ReadAhead(_)
                | Self::EventCounter
                | Self::EpollCreated
                | Self::ExitGate { .. }
                | Self::Prepared(Ok(_))
        )
    }
}

/// The process state that the deputy restores when its guest migrates home.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreSpec {
    /// The guest's open descriptors, which the deputy must recreate.
    ///
    /// Files to reopen are sent to the deputy beforehand, in `RestoreFile` messages. For such a file, the
    /// entry's `node` field holds the index of that message, not an inode ID.
    pub descriptors: Vec<Descriptor>,
    /// The registrations to add to each `epoll` instance among them.
    pub watches: Vec<(u32, Vec<afield_linux::proc::Registration>)>,
    /// The files that the guest has mapped, encoded like `descriptors`. The deputy opens them at consecutive
    /// descriptor numbers above the guest's own. `afield_deputy::restore::first_mapped` gives the first
    /// number.
    pub mapped: Vec<Inherited>,
    /// The index of the executable in `mapped`.
    pub program: u32,
    /// The program's name, passed as `argv[0]`.
    pub name: Vec<u8>,
    /// File mode creation mask.
    pub umask: u32,
    /// Soft and hard resource limits, indexed by `RLIMIT_*` number.
    pub limits: Vec<(u64, u64)>,
    /// The pid of the agent, which will trace the process being restored.
    pub agent: Pid,
    /// Inode numbers of the files on which the guest holds record locks. The kernel releases these locks when
    /// the process closes any descriptor of the file.
    pub locked: Vec<u64>,
}
