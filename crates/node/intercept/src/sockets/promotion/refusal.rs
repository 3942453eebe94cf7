//! Errors from moving a node-local object to home.

use std::fmt;

use afield_linux::Errno;
use afield_linux::proc::{Doubt, FileClass};

/// The reason why a guest's pipe, socket or other kernel object cannot be moved from the node to home. It is
/// shown to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::sockets) enum Refusal {
    /// The descriptor refers to a type of kernel object that cannot be recreated at home. Holds the type's
    /// name for the error message.
    Kind(&'static str),
    /// A guest maps the memfd without holding a descriptor for it. Such a memfd cannot be moved to home.
    OnlyMapped,
    /// The memfd is too large or uses huge pages.
    LargeMemory,
    /// The file cannot be moved to home because its epoll registration cannot be recreated. The registration
    /// is disarmed (`EPOLLONESHOT`), or uses a descriptor number that has been closed.
    Watched,
    /// The pipe, socket or file cannot be moved to home, because a descriptor still in transit (`SCM_RIGHTS`)
    /// may refer to it.
    InFlight,
    /// A pipe or other object cannot be moved to home because it has been reopened. Each end must have a
    /// single open file description, and reopening through `/proc` creates another.
    Reopened,
    /// A file cannot be moved to home because of unusual descriptor table sharing (`CLONE_FILES`). A guest
    /// that holds the file has per-thread tables, or shares its table with another process.
    SharedTable,
    /// A pipe, socket or file cannot be moved to home. Its signal-driven I/O (`O_ASYNC`) cannot be recreated
    /// there.
    Signals,
    /// The pipe, socket or file cannot be moved to home, because a guest's AIO context (`io_setup`) may refer
    /// to it.
    Asynchronous,
    /// A descriptor number exceeds its process's `RLIMIT_NOFILE`.
    BeyondLimit,
    /// The contents of the pipe, socket pair or other object do not fit in one message to home.
    TooLarge,
    /// The pipe holds both stream data and `O_DIRECT` packets. Such a pipe cannot be recreated at home.
    Mixed,
    /// The node's kernel cannot identify the other end of a socket pair. That requires `CONFIG_UNIX_DIAG`.
    NoSockDiag,
    /// One end of a socket pair has been disconnected from its peer.
    Disconnected,
    /// An unknown process holds the socket's peer, usually a process that is exiting.
    UnknownPeerHolder,
    /// One end of a socket pair is bound or has a packet filter.
    Bound,
    /// Data queued on a socket carries sender credentials.
    Credentials,
    /// Out-of-band data is queued on a socket.
    Urgent,
    /// A socket has queued messages that cannot be peeked.
    HiddenMessages,
    /// A guest could not be paused in time for its descriptor to be replaced. Possible causes are that the
    /// guest has its own seccomp filter, is still starting, or does not stop.
    Busy,
    /// The descriptor refers to a directory, and a guest cannot share a directory's offset with a process at
    /// home. Holds the directory's inode ID.
    Directory(u64),
    /// A system call failed with this errno.
    Failed(Errno),
}

/// Converts an error of [`afield_descriptors::capture`].
impl From<rustix::io::Errno> for Refusal {
    fn from(errno: rustix::io::Errno) -> Self {
        match errno {
            rustix::io::Errno::NOBUFS => Self::TooLarge,
            rustix::io::Errno::ILSEQ => Self::Mixed,
            errno => Self::Failed(errno.into()),
        }
    }
}

impl From<Doubt> for Refusal {
    fn from(doubt: Doubt) -> Self {
        match doubt {
            Doubt::InTransit(_) => Self::InFlight,
            Doubt::Hidden(_) => Self::Busy,
            Doubt::Unreadable(errno) => Self::Failed(errno),
        }
    }
}

impl Refusal {
    /// Returns the error for a class of object that a guest could not keep using if it were at home.
    pub(super) fn of_class(class: FileClass) -> Self {
        Self::Kind(match class {
            FileClass::Pidfd => "a pidfd created on the node",
            FileClass::Epoll => "an epoll instance",
            FileClass::Signalfd => "a signalfd",
            _ => "an object of the node's kernel",
        })
    }

    /// Returns whether to retry after failing to move a guest's pipe, socket or file from the node to home.
    /// Some obstacles, such as unread data, soon disappear.
    ///
    /// Even an unsupported file type is worth a retry. Another thread may have reused the descriptor number,
    /// so that the wrong file was inspected.
    pub(super) fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::Kind(_)
                | Self::Failed(_)
                | Self::InFlight
                | Self::TooLarge
                | Self::Mixed
                | Self::UnknownPeerHolder
                | Self::Credentials
                | Self::Urgent
                | Self::HiddenMessages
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
            Self::TooLarge => {
                "cannot pass an object with this much buffered data to home; read the data first"
            }
            Self::Mixed => "cannot pass a pipe that holds both bytes and packets (O_DIRECT) to home",
            Self::NoSockDiag => {
                "the node's kernel cannot identify socketpair peers (CONFIG_UNIX_DIAG); sockets with a name \
                 (bind, connect) can be passed"
            }
            Self::Disconnected => {
                "cannot pass a socketpair end to home: its peer is closed and an error is pending"
            }
            Self::UnknownPeerHolder => {
                "cannot pass a socketpair to home: the holder of the other end is unknown"
            }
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
            Self::HiddenMessages => {
                "cannot pass a socketpair to home: the node's kernel does not expose all queued messages; \
                 receive them first"
            }
            Self::Busy => {
                "cannot pass an object to home: a process that holds it has its own seccomp filter, is being created, or does not stop"
            }
            Self::Directory(_) => "a directory offset cannot be shared with a process at home",
            Self::Failed(errno) => {
                let error = std::io::Error::from(*errno);
                return write!(formatter, "cannot recreate the passed object at home: {error}");
            }
        };
        formatter.write_str(reason)
    }
}
