//! Why something of the node's own cannot be passed home.

use std::fmt;

/// The reason, for the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::sockets) enum Refusal {
    /// What the node's kernel has of this kind cannot be home's.
    Kind(&'static str),
    /// A process has a memory file mapped, and no descriptor of it.
    OnlyMapped,
    /// A memory file that is too large.
    LargeMemory,
    /// An epoll instance watches it, in a manner that cannot be had again.
    Watched,
    /// Descriptors wait in a socket, or for a guest, and may be of it.
    InFlight,
    /// One end is several open files.
    Reopened,
    /// Threads with tables of their own, or processes with a common one.
    SharedTable,
    /// It raises signals.
    Signals,
    /// Asynchronous input and output may hold it.
    Asynchronous,
    /// A descriptor is beyond its process's limit.
    BeyondLimit,
    /// More is in it than a message takes.
    TooMuch,
    /// Bytes and packets are in it.
    Mixed,
    /// The kernel does not say which sockets are a pair.
    Unpaired,
    /// An end of a pair has lost the other, so that it is none any more.
    Alone,
    /// Somebody has the other end who is not known: as a rule one who is about to end.
    Elsewhere,
    /// An end of a pair has a name or a packet filter.
    Bound,
    /// What waits in a socket tells by whom it was sent.
    Credentials,
    /// Out-of-band data waits in a socket.
    Urgent,
    /// Messages wait in a socket that the kernel does not show.
    Unseen,
    /// A process that has it has no thread that could be given home's.
    Busy,
    /// This node of the file service's is a directory, which has no offset that others could have as well.
    Directory(u64),
    /// A call failed.
    Failed(i32),
}

impl Refusal {
    /// For what has this name in `/proc/PID/fd`.
    pub(super) fn of_kind(link: &[u8]) -> Self {
        Self::Kind(match link {
            b"anon_inode:[pidfd]" => "a pidfd created on the node",
            _ => "an object of the node's kernel",
        })
    }

    /// Whether it may be possible in a moment: when somebody has read what waits, or has executed a program. Other threads of the guest may close what is looked at, and open something else
    /// under the same number.
    pub(super) fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::Kind(_)
                | Self::Failed(_)
                | Self::InFlight
                | Self::TooMuch
                | Self::Mixed
                | Self::Elsewhere
                | Self::Credentials
                | Self::Urgent
                | Self::Unseen
                | Self::Busy
        )
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self {
            Self::Kind(kind) => {
                return write!(
                    formatter,
                    "{kind} is local to the node and cannot be passed to a process at home, only to a guest in the same session"
                );
            }
            Self::OnlyMapped => {
                "cannot pass a memory file to home while a process maps it without a descriptor; keep one \
                 open, or seal the file against writing, growing and shrinking (F_ADD_SEALS)"
            }
            Self::LargeMemory => {
                "cannot pass a memory file of more than 256 MiB, or with huge pages, to home; use a regular file"
            }
            Self::Watched => {
                "cannot pass a descriptor to home while its epoll registration is disarmed (EPOLLONESHOT) \
                 or uses a closed descriptor number; pass it before registering it"
            }
            Self::InFlight => {
                "cannot pass an object to home while in-flight descriptors may refer to it; receive them \
                 first"
            }
            Self::Reopened => {
                "cannot pass a pipe to home after one end was reopened through /proc; each end must be a \
                 single open file"
            }
            Self::SharedTable => {
                "cannot pass an object to home: a process or thread that holds it has unusual descriptor table sharing (CLONE_FILES)"
            }
            Self::Signals => "cannot pass an object that raises signals (O_ASYNC) to home",
            Self::Asynchronous => {
                "cannot pass an object to home: a process that holds it uses asynchronous I/O (io_setup)"
            }
            Self::BeyondLimit => {
                "cannot pass an object to home: one of its descriptors exceeds its process's limit (RLIMIT_NOFILE)"
            }
            Self::TooMuch => {
                "cannot pass an object with this much buffered data to home; read the data first"
            }
            Self::Mixed => "cannot pass a pipe that holds both bytes and packets (O_DIRECT) to home",
            Self::Unpaired => {
                "the node's kernel cannot identify socketpair peers (CONFIG_UNIX_DIAG); sockets with a name \
                 (bind, connect) can be passed"
            }
            Self::Alone => "cannot pass a socketpair end to home: its peer is closed and an error is pending",
            Self::Elsewhere => "cannot pass a socketpair to home: the holder of the other end is unknown",
            Self::Bound => {
                "cannot pass a socketpair to home: one end has a packet filter or a name (which SO_PASSCRED assigns)"
            }
            Self::Credentials => {
                "cannot pass a socketpair to home while it holds messages with credentials (SO_PASSCRED); \
                 receive them first"
            }
            Self::Urgent => {
                "cannot pass a socketpair to home while it holds out-of-band data (MSG_OOB); receive it \
                 first"
            }
            Self::Unseen => {
                "cannot pass a socketpair to home: the node's kernel does not expose all queued messages; \
                 receive them first"
            }
            Self::Busy => {
                "cannot pass an object to home: a process that holds it has its own seccomp filter, is being created, or does not stop"
            }
            Self::Directory(_) => "a directory offset cannot be shared with a process at home",
            Self::Failed(errno) => {
                let error = std::io::Error::from_raw_os_error(*errno);
                return write!(formatter, "cannot recreate the passed object at home: {error}");
            }
        };
        formatter.write_str(reason)
    }
}
