//! The formats of operations on a deputy's open files, and of their replies.

use zerocopy::little_endian::{I64, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::{WireError, WirePid};

/// An operation that a node asks a deputy to perform on an open file. The node identifies the file by a
/// numeric handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum HandleOp {
    /// Read up to `size` bytes from the deputy's open file, at `offset` or, if that is -1, at the current
    /// file position. Reply: the byte count and the bytes read. See also [`Variant::SpliceRead`].
    Read = 1,
    /// Write the attached data to the deputy's open file, at `offset` or, if that is -1, at the current file
    /// position. `argument` holds the flags of `pwritev2`. Reply: the number of bytes written. See also
    /// [`Variant::WriteBack`] and [`Variant::SpliceWrite`].
    Write = 2,
    /// Poll the deputy's open file for the events in `argument`, without blocking. Reply: the events that are
    /// ready. See also [`Variant::NotifyOnce`] and [`reply_flags::READY`].
    Poll = 3,
    /// Call `ioctl` with command `argument` on the deputy's open file.
    ///
    /// If `size` is 0, the third `ioctl` argument is the integer in `offset`. Otherwise it points to a buffer
    /// of `size` bytes, initialized from this operation's data.
    ///
    /// Reply: the return value and the buffer's final contents.
    Ioctl = 4,
    /// Call `lseek` on the deputy's open file, with `offset` as the offset and `argument` as `whence`. Reply:
    /// the new file position.
    Seek = 5,
    /// Call `fstat` on the deputy's open file. Home replies with 0 and the kernel's `struct stat`,
    /// with the mount ID at [`STAT_MOUNT`](crate::identity::STAT_MOUNT).
    Stat = 6,
    /// Close the deputy's descriptor for an open file, because the guest has closed its last descriptor for
    /// that file. `argument` is 1 if the guest is exiting, and otherwise 0. Home does not reply.
    Close = 7,
    /// Set the status flags of the deputy's open file to `argument` with `fcntl(F_SETFL)`. `offset` holds the
    /// guest's descriptor number, which is needed for `O_ASYNC` signals. The request's data, if any, is an 8-byte mask
    /// of the flags to change. Reply: 0.
    SetFlags = 8,
    /// Call `fcntl(F_GETFL)` on the deputy's open file. Home replies with the file's status flags.
    GetFlags = 9,
    /// Flush the deputy's open file, with `fsync`. Reply: 0. See also [`Variant::DataOnly`].
    Sync = 10,
    /// Change the attributes of the deputy's open file. The request's data is a `fuse_setattr_in` with the
    /// new values. Reply: 0.
    SetAttributes = 11,
    /// Call `fallocate` on the deputy's open file, with mode `argument`, starting at `offset`. The request's
    /// data is the 8-byte length. Reply: 0.
    Allocate = 12,
    /// Make the deputy open a FIFO, a device, or a file that will be passed to another process. `handle` is
    /// the inode ID in home's file server, `argument` holds the open flags, and `offset` is the initial
    /// position unless negative. See also [`Variant::LockedFile`].
    ///
    /// Reply: the handle of the new open file, and one byte that is 1 for a terminal or 2 for a regular file.
    Open = 13,
    /// Read the `/proc/PID/fd` symlink of the deputy's open file. Reply: the link target's length, and the
    /// target.
    Name = 14,
    /// Set a lock on the deputy's open file without blocking. The request's data describes the lock as a
    /// `fuse_lk_in`. If `argument` is `SEEK_CUR` or `SEEK_END`, the range begins `offset` bytes from there instead.
    /// See also [`Variant::TestLock`] and [`Variant::AwaitLock`].
    ///
    /// Reply: 0 and, for a test, the conflicting lock (`fuse_file_lock`, 24 bytes).
    Lock = 15,
    /// Call `sendmsg` on the deputy's socket with flags `argument`. The request's data holds each message as an
    /// `Outgoing`. See also [`Variant::ManyMessages`].
    ///
    /// Reply: for `sendmsg`, the number of bytes sent; for `sendmmsg`, the number of messages sent and a
    /// 4-byte length for each.
    Send = 16,
    /// Call `recvmsg` or `recvmmsg` with flags `argument` on the deputy's socket. The request's data includes
    /// one `BufferSizes` for each message to receive. Reply: the number of bytes or messages received, and
    /// each message as an `Incoming`.
    Receive = 17,
    /// Make home's agent daemon duplicate the deputy's descriptor, so that one guest can pass the open file
    /// to another. The agent keeps the duplicate until the node calls
    /// [`released`](crate::control::Home::released). Reply: 0.
    Share = 18,
    /// Call `fcntl` with command `argument` on the deputy's open file. Used to get or set I/O signal
    /// ownership, seals and pipe capacity.
    ///
    /// The third `fcntl` argument is either the integer in `offset` or a pointer to a buffer. The buffer has
    /// `size` bytes, initialized from this operation's data.
    ///
    /// Reply: the return value and the buffer's final contents.
    Control = 19,
    /// Attach a BPF filter to the deputy's socket with `setsockopt`. `argument` has the level in its upper
    /// half and the option name in its lower half. The operation's data holds the BPF instructions. Home
    /// replies with 0.
    Filter = 20,
    /// Get a pidfd for the peer of the deputy's socket, with `getsockopt(SO_PEERPIDFD)`. `argument` is the
    /// handle by which the node will refer to the pidfd. Home replies with 0.
    PeerProcess = 21,
    /// Tell home that the guest has consumed `argument` bytes of the data read ahead from a socket or pipe
    /// (see [`streams`](crate::streams)). Home does not reply.
    Consume = 22,
    /// Write the request's data to the deputy's socket or pipe asynchronously; home does not reply. The node
    /// must stay within the byte limit that home has granted for such writes. `argument` is the
    /// [reader](crate::streams::Head::reader), or 0.
    Append = 23,
    /// Create a kernel object, such as a pipe or memfd, at home. The request's data is a
    /// [`MakeRequest`](crate::promotion::MakeRequest). Reply: 0.
    Make = 24,
    /// Set the mode and seals of a memfd that `Make` created at home. The memfd's contents must already have
    /// been written.
    ///
    /// `argument` holds the mode in its upper half and the seals in its lower half. `offset` is the file
    /// position, and `flags` holds the status flags. Reply: 0.
    Seal = 25,
    /// Make the deputy open one of its open files a second time. The `offset` field holds the open flags, and
    /// `argument` the handle by which the node will refer to the new descriptor. Reply: 0.
    Reopen = 26,
    /// Call `fstatfs` on the deputy's open file. Reply: 0, and a `fuse_statfs_out` that also carries the file
    /// system type and mount flags.
    FileSystem = 27,
    /// Check the permissions `argument` on the deputy's open file, as `access` does. Reply: 0.
    Access = 28,
    /// Call `flistxattr` on the deputy's open file, with a buffer of `size` bytes. Reply: the list's length,
    /// and the list.
    ListAttributes = 29,
    /// Execute guest instructions on a [semaphore](afield_abi::semaphore) that the guest has at address
    /// `argument`. The request's data holds the registers, then the code from address `offset` on. Reply: 0, and
    /// the new registers.
    Interpret = 30,
    /// Wait on the futex at offset `size` in a semaphore, for at most `offset` nanoseconds unless that is
    /// negative. `argument` has the bit set in its upper half and the expected value in its lower half. Reply: 0.
    FutexWait = 31,
    /// Wake waiters of a semaphore's futex. The fields are those of `FutexWait`, with a count in place of the
    /// value. Reply: the number woken.
    FutexWake = 32,
}

impl HandleOp {
    /// Returns true if home replies to this operation.
    pub fn is_answered(self) -> bool {
        !matches!(self, Self::Close | Self::Consume | Self::Append)
    }

    /// Converts from the wire value; returns `None` if it is unknown.
    pub fn from_wire(value: u32) -> Option<Self> {
        Some(match value {
            1 => Self::Read,
            2 => Self::Write,
            3 => Self::Poll,
            4 => Self::Ioctl,
            5 => Self::Seek,
            6 => Self::Stat,
            7 => Self::Close,
            8 => Self::SetFlags,
            9 => Self::GetFlags,
            10 => Self::Sync,
            11 => Self::SetAttributes,
            12 => Self::Allocate,
            13 => Self::Open,
            14 => Self::Name,
            15 => Self::Lock,
            16 => Self::Send,
            17 => Self::Receive,
            18 => Self::Share,
            19 => Self::Control,
            20 => Self::Filter,
            21 => Self::PeerProcess,
            26 => Self::Reopen,
            27 => Self::FileSystem,
            28 => Self::Access,
            29 => Self::ListAttributes,
            30 => Self::Interpret,
            31 => Self::FutexWait,
            32 => Self::FutexWake,
            22 => Self::Consume,
            23 => Self::Append,
            24 => Self::Make,
            25 => Self::Seal,
            _ => return None,
        })
    }
}

/// A modification of one [`HandleOp`]. Ordering and access checks depend only on the operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum Variant {
    /// The operation as [`HandleOp`] describes it.
    #[default]
    Plain = 0,
    /// A `Write` of a shared mapping's [modified bytes](crate::write_ranges). It must not extend the file.
    WriteBack = 1,
    /// A `Poll` that, if no event is ready now, is followed by one [`ready`](crate::control::Node::ready)
    /// notification.
    NotifyOnce = 2,
    /// A `Poll` that is followed by a notification for every later event, as `EPOLLET` needs.
    NotifyEdges = 3,
    /// A `Sync` with `fdatasync`.
    DataOnly = 4,
    /// A `Lock` that only looks for a conflicting lock.
    TestLock = 5,
    /// A `Lock` that blocks until the lock is set.
    AwaitLock = 6,
    /// A `Send` with `sendmmsg`.
    ManyMessages = 7,
    /// An `Open` that hands over an open file of home's file server, together with its locks. The request's data
    /// is that file's 8-byte handle.
    LockedFile = 8,
    /// An `Append` whose data the node has added to the reader's read-ahead, so that home must not send it.
    Delivered = 9,
    /// An `Append` with the data of the `Write` whose frame id is in `offset`. The node has stopped waiting for that,
    /// and has reported its success. Home writes only what the `Write` has not.
    Repeated = 20,
    /// A `Read` that waits as `poll` does, and then takes one byte from a terminal in non-canonical mode. Reply: 1, the byte,
    /// and [`reply_flags::MORE_INPUT`]. After any other result, the input is untouched. It leaves write credit valid.
    NextKey = 32,
    /// A `Read` for `SPLICE_F_NONBLOCK`, which does not wait for a pipe or a UNIX socket.
    SpliceRead = 10,
    /// A `Write` for `SPLICE_F_NONBLOCK`, which does not wait for a pipe. On a regular file, it is part of any
    /// transfer between descriptors, and fails with `O_APPEND`.
    SpliceWrite = 11,
    /// A `Name` that reads the lines of `fdinfo` that are specific to a pidfd or a similar object. Reply: 1 and those
    /// lines, or 0 for other kinds of file.
    Details = 12,
    /// An `Open` whose file replaces the one that guests have. Home hands over its file server's, if it can tell which that is.
    Replacement = 13,
}

impl Variant {
    pub(super) const ALL: [(Self, HandleOp); 15] = [
        (Self::Details, HandleOp::Name),
        (Self::WriteBack, HandleOp::Write),
        (Self::NotifyOnce, HandleOp::Poll),
        (Self::NotifyEdges, HandleOp::Poll),
        (Self::DataOnly, HandleOp::Sync),
        (Self::TestLock, HandleOp::Lock),
        (Self::AwaitLock, HandleOp::Lock),
        (Self::ManyMessages, HandleOp::Send),
        (Self::LockedFile, HandleOp::Open),
        (Self::Replacement, HandleOp::Open),
        (Self::Delivered, HandleOp::Append),
        (Self::Repeated, HandleOp::Append),
        (Self::NextKey, HandleOp::Read),
        (Self::SpliceRead, HandleOp::Read),
        (Self::SpliceWrite, HandleOp::Write),
    ];
}

impl From<HandleOp> for (HandleOp, Variant) {
    fn from(op: HandleOp) -> Self {
        (op, Variant::Plain)
    }
}

/// Header of an operation on an open file that a deputy holds (frame kind `Handle`), followed by its data.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct HandleHeader {
    /// The calling guest's pid at home.
    pub pid: WirePid,
    /// The [`HandleOp`] to perform on the deputy's open file.
    pub op: U32,
    /// Identifies the deputy's open file on which to operate.
    pub handle: U64,
    /// File offset, or -1 for the open file's current position; see [`HandleOp`].
    pub offset: I64,
    /// A parameter whose meaning depends on `op`, such as an `ioctl` command or the events to poll for.
    pub argument: U64,
    /// Maximum number of data bytes that home may return in its reply to this file operation.
    pub size: U32,
    /// The status flags of the guest's open file (`O_NONBLOCK`, `O_APPEND`), plus the [`tty_signals`] bits,
    /// which say whether the guest blocks or ignores `SIGTTIN` and `SIGTTOU`.
    pub flags: U32,
    /// The [`Variant`] of `op`.
    pub variant: U32,
}

impl HandleHeader {
    /// Returns the variant of the operation. Fails if it is unknown, or belongs to another operation.
    pub fn variant(&self) -> Result<Variant, WireError> {
        if self.variant.get() == Variant::Plain as u32 {
            return Ok(Variant::Plain);
        }

        let is_it = |&(variant, op): &(Variant, HandleOp)| {
            (variant as u32, op as u32) == (self.variant.get(), self.op.get())
        };
        let (variant, _) = Variant::ALL
            .into_iter()
            .find(is_it)
            .ok_or(WireError::Malformed("operation"))?;
        Ok(variant)
    }
}

/// Flags that say whether a guest blocks or ignores `SIGTTIN` and `SIGTTOU`.
///
/// Home's kernel needs this to decide whether a background process may use its terminal. The flags occupy the
/// top bits of [`HandleHeader::flags`], above all open-file flags.
pub mod tty_signals {
    /// The guest that is accessing the terminal blocks or ignores `SIGTTIN`.
    pub const SIGTTIN_MASKED: u32 = 1 << 30;
    /// The guest that is accessing the terminal blocks or ignores `SIGTTOU`.
    pub const SIGTTOU_MASKED: u32 = 1 << 31;
}

/// The kernel's `ERESTARTSYS`. Home returns `-RESTART` if a signal interrupted a forwarded system call before
/// the call had any effect. Home sends the signal before that reply. The guest handles the signal, then
/// restarts the call if the signal's action allows.
pub const RESTART: i32 = 512;

/// Header of the reply to an operation on a deputy's open file, followed by data.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct HandleReply {
    /// The operation's result, or a negated errno.
    pub result: I64,
    /// The events (`POLL*`) that the deputy's descriptor is ready for. Valid only if [`reply_flags::READY`]
    /// is set.
    pub ready: U32,
    /// Flags from [`reply_flags`] that accompany the result, such as whether the node must raise `SIGPIPE` in
    /// the guest.
    pub notes: U32,
    /// A wrapping sequence number for the poll events in `ready`. Home reports poll events in both replies
    /// and notifications, which can arrive out of order. This number tells the node which report is newest.
    pub poll_sequence: U32,
}

/// Flags that accompany the result in a [`HandleReply`].
pub mod reply_flags {
    /// Flag: the reply's `ready` field holds the current poll events of the deputy's file. If another
    /// [`WATCHED`] event occurs later, home notifies the node with the [`ready`](crate::control::Node::ready)
    /// RPC.
    pub const READY: u32 = 1;
    /// The deputy's write raised `SIGPIPE` at home, so the node must raise it in the guest.
    pub const PIPE_SIGNAL: u32 = 2;
    /// The guest's system call was interrupted on a socket that has a timeout, so the call must fail with
    /// `EINTR` instead of restarting.
    pub const NO_RESTART: u32 = 4;
    /// The deputy's system call raised `SIGXFSZ` at home, so the node must raise it in the guest.
    pub const SIZE_SIGNAL: u32 = 8;
    /// Flag: the deputy's failed write was to a socket rather than a pipe. This qualifies [`PIPE_SIGNAL`]:
    /// for a socket, the guest gets `SIGPIPE` only if its system call has not yet written any data.
    pub const SOCKET: u32 = 16;
    /// The terminal was still readable after [`NextKey`](super::Variant::NextKey).
    pub const MORE_INPUT: u32 = 1 << 8;

    /// The poll events that home watches for on a deputy's open file and reports to the node: `POLLIN`,
    /// `POLLPRI`, `POLLOUT` and `POLLRDHUP`.
    pub const WATCHED: u32 = 0x1 | 0x2 | 0x4 | 0x2000;
}
