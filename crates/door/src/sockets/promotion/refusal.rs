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
            b"anon_inode:[pidfd]" => "a process descriptor of the node's",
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
                    "{kind} is the node's, and was to go to a process at home; if that runs afield in the same session, it can be passed"
                );
            }
            Self::OnlyMapped => {
                "a process has the memory file mapped that was to go to a process at home, and no descriptor of it any more; with one, or \
                 if the file is sealed against writing, growing and shrinking (F_ADD_SEALS), it can be passed"
            }
            Self::LargeMemory => {
                "a memory file of more than 256 MiB, or of huge pages, was to go to a process at home; a file can be passed"
            }
            Self::Watched => {
                "an epoll instance watches what was to go to a process at home, and does not tell of it any more (EPOLLONESHOT) or has it \
                 under a number that is closed; passed before it is watched, it can be"
            }
            Self::InFlight => {
                "descriptors that nobody has received yet may be of what was to go to a process at home; once they are received, it \
                 can be passed"
            }
            Self::Reopened => {
                "an end of the pipe that was to go to a process at home was opened again, through /proc; only descriptors of one open \
                 file can be passed"
            }
            Self::SharedTable => {
                "a process or thread with an uncommon table of descriptors (CLONE_FILES) has what was to go to a process at home"
            }
            Self::Signals => "what was to go to a process at home raises signals (O_ASYNC)",
            Self::Asynchronous => {
                "a process with asynchronous input and output (io_setup) has what was to go to a process at home"
            }
            Self::BeyondLimit => {
                "a descriptor of what was to go to a process at home is beyond its process's limit (RLIMIT_NOFILE)"
            }
            Self::TooMuch => {
                "too much waits in what was to go to a process at home; once it is read, it can be passed"
            }
            Self::Mixed => "bytes and packets (O_DIRECT) are in the pipe that was to go to a process at home",
            Self::Unpaired => {
                "the node's kernel does not say which sockets are a socketpair (CONFIG_UNIX_DIAG); sockets with a name (bind, connect) can \
                 be passed"
            }
            Self::Alone => {
                "an end of a socketpair that was to go to a process at home has lost the other, and an error for that"
            }
            Self::Elsewhere => {
                "nobody is known to have the other end of the socketpair that was to go to a process at home"
            }
            Self::Bound => {
                "an end of the socketpair that was to go to a process at home has a packet filter, or a name (which SO_PASSCRED gives it)"
            }
            Self::Credentials => {
                "the socketpair that was to go to a process at home holds messages with their senders' credentials (SO_PASSCRED); once they \
                 are received, it can be passed"
            }
            Self::Urgent => {
                "out-of-band data (MSG_OOB) waits in the socketpair that was to go to a process at home; once it is received, it can be \
                 passed"
            }
            Self::Unseen => {
                "the node's kernel does not show all messages that wait in the socketpair that was to go to a process at home; once they \
                 are received, it can be passed"
            }
            Self::Busy => {
                "a process that has what was to go to a process at home has a filter of its own, is being made, or does not stop"
            }
            Self::Directory(_) => "a directory has no offset that a process at home could have as well",
            Self::Failed(errno) => {
                let error = std::io::Error::from_raw_os_error(*errno);
                return write!(
                    formatter,
                    "what was to go to a process at home could not be made there: {error}"
                );
            }
        };
        formatter.write_str(reason)
    }
}
