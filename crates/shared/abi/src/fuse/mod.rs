//! The FUSE wire format, major version 7, as in the kernel's `include/uapi/linux/fuse.h`.
//!
//! All values are in native byte order, since both ends of a link have one architecture. Records are plain data without
//! implicit padding. A request is a [`RequestHeader`], the record for its [`Opcode`], and then NUL-terminated
//! names or data. A reply is a [`ReplyHeader`], the reply record and then data. A notification is a
//! [`ReplyHeader`] whose `unique` is zero and whose `error` is a [`Notification`], followed by its record.
//!
//! In records, `handle` is the server's ID for an open file or directory (`fh` in the kernel) and `inode` is
//! the server's inode ID (`nodeid`). Times are seconds since the epoch, with nanoseconds in a separate field.

mod entries;
mod records;

pub use entries::{Entries, ListedEntry, edit_entries};
pub use records::*;

/// Major version of the protocol.
pub const VERSION_MAJOR: u32 = 7;

/// The minor version of the FUSE protocol that this module's structs follow. Later versions only add to the
/// protocol.
pub const VERSION_MINOR: u32 = 40;

/// First minor version that can expire a dentry without dropping it (`EXPIRE_ONLY`).
pub const EXPIRE_ONLY_MINOR: u32 = 38;

/// Inode ID of the mount's root directory.
pub const ROOT_INODE: u64 = 1;

/// Minimum size of a buffer for reading requests, in bytes.
pub const READ_BUFFER_BYTES_MIN: usize = 8192;

/// Maximum length of a directory entry name in bytes, excluding the NUL.
pub const NAME_BYTES_MAX: usize = 1024;

/// Directory entries are padded to a multiple of this many bytes.
pub const ENTRY_ALIGNMENT: usize = 8;

macro_rules! opcodes {
    ($($(#[$meta:meta])* $name:ident = $value:literal,)*) => {
        /// The operation of a FUSE request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u32)]
        pub enum Opcode {
            $($(#[$meta])* $name = $value,)*
        }

        impl Opcode {
            /// Every opcode, in ascending order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Decodes the opcode field of a [`RequestHeader`].
            pub fn from_wire(value: u32) -> Option<Self> {
                Some(match value {
                    $($value => Self::$name,)*
                    _ => return None,
                })
            }
        }
    };
}

opcodes! {
    /// Looks up a name in a directory. Request: the name. Reply: [`EntryReply`].
    Lookup = 1,
    /// Decreases an inode's lookup count. Request: [`ForgetRequest`]. No reply.
    Forget = 2,
    /// Gets an inode's attributes. Request: [`GetAttributesRequest`]. Reply: [`AttributesReply`].
    GetAttributes = 3,
    /// Sets an inode's attributes. Request: [`SetAttributesRequest`]. Reply: [`AttributesReply`].
    SetAttributes = 4,
    /// Reads a symbolic link. Reply: the target, without a NUL.
    ReadLink = 5,
    /// Creates a symbolic link. Request: name and target. Reply: [`EntryReply`].
    SymbolicLink = 6,
    /// Creates a file, FIFO, socket or device. Request: [`MakeNodeRequest`] and a name. Reply:
    /// [`EntryReply`].
    MakeNode = 8,
    /// Creates a directory. Request: [`MakeDirectoryRequest`] and a name. Reply: [`EntryReply`].
    MakeDirectory = 9,
    /// Unlinks a non-directory. Request: the name. Empty reply.
    Unlink = 10,
    /// Removes an empty directory. Request: the name. Empty reply.
    RemoveDirectory = 11,
    /// Renames an entry. Request: [`RenameRequest`], old name, new name. Empty reply.
    Rename = 12,
    /// Creates a hard link. Request: [`LinkRequest`] and a name. Reply: [`EntryReply`].
    Link = 13,
    /// Opens a file. Request: [`OpenRequest`]. Reply: [`OpenReply`].
    Open = 14,
    /// Reads from a file. Request: [`ReadRequest`]. Reply: the data.
    Read = 15,
    /// Writes to a file. Request: [`WriteRequest`] and data. Reply: [`WriteReply`].
    Write = 16,
    /// Gets file system statistics. Reply: [`FileSystemReply`].
    FileSystem = 17,
    /// Releases an open file after its last reference is dropped. Request: [`ReleaseRequest`]. Empty reply.
    Release = 18,
    /// Syncs a file. Request: [`SyncRequest`]. Empty reply.
    Sync = 20,
    /// Sets an xattr. Request: [`SetExtendedRequest`], name and value. Empty reply.
    SetExtended = 21,
    /// Gets an xattr. Request: [`GetExtendedRequest`] and a name. Reply: the value, or [`GetExtendedReply`]
    /// if the size was zero.
    GetExtended = 22,
    /// Lists xattrs. Request: [`GetExtendedRequest`]. Reply: NUL-terminated names, or [`GetExtendedReply`] if
    /// the size was zero.
    ListExtended = 23,
    /// Removes an xattr. Request: the name. Empty reply.
    RemoveExtended = 24,
    /// Sent when a process closes a descriptor. Request: [`FlushRequest`]. Empty reply.
    Flush = 25,
    /// Initial handshake. Request: [`InitRequest`]. Reply: [`InitReply`].
    Init = 26,
    /// Opens a directory. Request: [`OpenRequest`]. Reply: [`OpenReply`].
    OpenDirectory = 27,
    /// Reads a directory. Request: [`ReadRequest`]. Reply: padded [`DirectoryEntry`] records with names.
    ReadDirectory = 28,
    /// Releases an open directory after its last reference is dropped. The request and reply have the format
    /// of [`Opcode::Release`].
    ReleaseDirectory = 29,
    /// Performs `fsync` on a directory. The request and reply have the format of [`Opcode::Sync`].
    SyncDirectory = 30,
    /// Tests for a conflicting lock. Request: [`LockRequest`]. Reply: [`LockReply`].
    GetLock = 31,
    /// Acquires or releases a lock without blocking. Request: [`LockRequest`]. Empty reply.
    SetLock = 32,
    /// Acquires or releases a lock, blocking if necessary. Request: [`LockRequest`]. Empty reply.
    SetLockWait = 33,
    /// Checks the caller's permissions on an inode. Request: [`AccessRequest`]. Empty reply.
    Access = 34,
    /// Creates and opens a file. Request: [`CreateRequest`] and a name. Reply: [`EntryReply`] followed by
    /// [`OpenReply`].
    Create = 35,
    /// Interrupts a request whose caller received a signal. Request: [`InterruptRequest`]. No reply.
    Interrupt = 36,
    /// Maps a file block to a device block (block-device mounts only). Request: [`BlockMapRequest`].
    BlockMap = 37,
    /// Sent when the file system is unmounted.
    Destroy = 38,
    /// Performs an `ioctl`. Request: [`IoctlRequest`] and data. Reply: [`IoctlReply`] and data.
    Ioctl = 39,
    /// Polls an open file. Request: [`PollRequest`]. Reply: [`PollReply`].
    Poll = 40,
    /// Carries the data requested by [`Notification::Retrieve`]. No reply.
    NotifyReply = 41,
    /// Decreases several lookup counts. Request: [`BatchForgetRequest`] and [`ForgetOne`] records. No reply.
    BatchForget = 42,
    /// Performs `fallocate`. Request: [`AllocateRequest`]. Empty reply.
    Allocate = 43,
    /// Reads a directory with attributes. Request: [`ReadRequest`]. Reply: padded [`DirectoryEntryPlus`]
    /// records with names.
    ReadDirectoryPlus = 44,
    /// Renames an entry, with flags. Request: [`Rename2Request`], old name, new name. Empty reply.
    Rename2 = 45,
    /// Performs `SEEK_DATA` or `SEEK_HOLE`. Request: [`SeekRequest`]. Reply: [`SeekReply`].
    Seek = 46,
    /// Performs `copy_file_range`. Request: [`CopyRangeRequest`]. Reply: [`WriteReply`].
    CopyRange = 47,
    /// Maps a file into a DAX window. Unused by afield.
    SetupMapping = 48,
    /// Unmaps a file from a DAX window. Unused by afield.
    RemoveMapping = 49,
    /// Syncs the whole file system. Request: 8 bytes of padding. Empty reply.
    SyncFileSystem = 50,
    /// Creates and opens an unnamed file. Request: [`CreateRequest`]. Reply: [`EntryReply`] followed by
    /// [`OpenReply`].
    TemporaryFile = 51,
    /// Gets `statx` fields beyond the basic attributes. Request: [`StatxRequest`]. Reply: [`StatxReply`].
    Statx = 52,
    /// Performs `copy_file_range` with a 64-bit result. Request: [`CopyRangeRequest`]. Reply:
    /// [`CopyRange64Reply`].
    CopyRange64 = 53,
}

impl Opcode {
    /// Returns true for requests that create, remove or rename directory entries.
    pub fn changes_names(self) -> bool {
        matches!(
            self,
            Self::Create
                | Self::MakeNode
                | Self::MakeDirectory
                | Self::SymbolicLink
                | Self::Link
                | Self::Unlink
                | Self::RemoveDirectory
                | Self::Rename
                | Self::Rename2
        )
    }
}

/// An unsolicited message from the server to the kernel. The code is stored in [`ReplyHeader::error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(i32)]
pub enum Notification {
    /// A polled file may have become ready: [`NotifyPoll`].
    Poll = 1,
    /// Invalidates an inode's cached attributes and data: [`NotifyInvalidateInode`].
    InvalidateInode = 2,
    /// Invalidates a dentry: [`NotifyInvalidateEntry`], name and NUL.
    InvalidateEntry = 3,
    /// Stores data in a file's page cache: [`NotifyStore`] and data.
    Store = 4,
    /// Requests data from a file's page cache: [`NotifyRetrieve`].
    Retrieve = 5,
    /// Deletes a dentry, and also its inode if the inode is unused. Payload: [`NotifyDelete`] and a
    /// NUL-terminated name.
    Delete = 6,
    /// Asks the kernel to resend pending requests.
    Resend = 7,
}

/// Bits of [`InitRequest::flags`] and [`InitReply::flags`] (low half) with `flags2` (high half).
pub mod init_flag {
    /// Allows concurrent reads of a file.
    pub const ASYNC_READ: u64 = 1 << 0;
    /// The server implements POSIX record locks.
    pub const POSIX_LOCKS: u64 = 1 << 1;
    /// `O_TRUNC` is passed to the server's open.
    pub const ATOMIC_O_TRUNC: u64 = 1 << 3;
    /// Writes may exceed 4 KiB.
    pub const BIG_WRITES: u64 = 1 << 5;
    /// The server applies the caller's umask.
    pub const DONT_MASK: u64 = 1 << 6;
    /// The server implements `flock`.
    pub const FLOCK_LOCKS: u64 = 1 << 10;
    /// `ioctl` on directories is forwarded to the server.
    pub const HAS_IOCTL_DIRECTORY: u64 = 1 << 11;
    /// A change of mtime or size invalidates cached pages.
    pub const AUTO_INVALIDATE_DATA: u64 = 1 << 12;
    /// `READDIRPLUS` is supported.
    pub const DO_READDIRPLUS: u64 = 1 << 13;
    /// The kernel chooses between `READDIR` and `READDIRPLUS`.
    pub const READDIRPLUS_AUTO: u64 = 1 << 14;
    /// Allows concurrent direct I/O requests.
    pub const ASYNC_DIRECT_IO: u64 = 1 << 15;
    /// Writes are buffered in the page cache.
    pub const WRITEBACK_CACHE: u64 = 1 << 16;
    /// Allows concurrent lookups and listings in one directory.
    pub const PARALLEL_DIRECTORY_OPERATIONS: u64 = 1 << 18;
    /// The server always clears set-id bits and capabilities on write, chown and truncate.
    pub const HANDLE_KILLPRIV: u64 = 1 << 19;
    /// The kernel evaluates POSIX access control lists.
    pub const POSIX_ACL: u64 = 1 << 20;
    /// The [`max_pages`](super::InitReply::max_pages) field is valid.
    pub const MAX_PAGES: u64 = 1 << 22;
    /// Targets of symbolic links are cached.
    pub const CACHE_SYMLINKS: u64 = 1 << 23;
    /// Cached pages are invalidated only by explicit notification.
    pub const EXPLICIT_INVALIDATE_DATA: u64 = 1 << 25;
    /// The kernel automounts submounts.
    pub const SUBMOUNTS: u64 = 1 << 27;
    /// The server clears set-id bits when the request's flags ask for it.
    pub const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
    /// [`SetExtendedRequest`](super::SetExtendedRequest) uses the extended layout.
    pub const SETXATTR_EXTENDED: u64 = 1 << 29;
    /// The `flags2` field is valid.
    pub const INIT_EXTENDED: u64 = 1 << 30;
    /// Allows shared mappings of files opened with [`DIRECT_IO`](super::open_reply_flag::DIRECT_IO).
    pub const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
    /// File I/O may be passed through to backing files that the server provides.
    pub const PASSTHROUGH: u64 = 1 << 37;
    /// The [`request_timeout`](super::InitReply::request_timeout) field is valid.
    pub const REQUEST_TIMEOUT: u64 = 1 << 42;
}

/// Bits of [`OpenReply::open_flags`].
pub mod open_reply_flag {
    /// Bypass the page cache: every read and write of the file goes to the FUSE server.
    pub const DIRECT_IO: u32 = 1 << 0;
    /// Do not invalidate the file's page cache on open.
    pub const KEEP_CACHE: u32 = 1 << 1;
    /// Cache the directory's entries.
    pub const CACHE_DIRECTORY: u32 = 1 << 3;
    /// The file is stream-like and has no file position.
    pub const STREAM: u32 = 1 << 4;
    /// The kernel sends no `FLUSH` when a descriptor is closed.
    pub const NO_FLUSH: u32 = 1 << 5;
    /// Allows concurrent direct writes to one inode.
    pub const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
    /// The kernel reads and writes a backing file directly, bypassing the FUSE server.
    pub const PASSTHROUGH: u32 = 1 << 7;
    /// Home allows [write-behind](super::write_flag::BEHIND) for the opened file: a guest's write may return
    /// before home has executed it. This afield extension is hidden from the kernel.
    pub const BEHIND: u32 = 1 << 31;
    /// The node may [store the new file's data locally](super::write_flag::RETAINED) instead of sending it
    /// home. Home sets this flag for files in the job's private `/tmp`. It is an afield extension, hidden
    /// from the kernel.
    pub const RETAIN: u32 = 1 << 29;
    /// The node may copy guests' writes to this file into its disk cache. Home sets this flag, which is an
    /// afield extension and is hidden from the kernel.
    pub const STORE_WRITES: u32 = 1 << 24;
    /// The file was opened read-only while another process has it open for writing. This afield extension is
    /// hidden from the kernel.
    pub const HAS_WRITER: u32 = 1 << 23;
    /// The node must not keep the handle for later opens. This afield extension is hidden from the kernel.
    pub const SINGLE_USE: u32 = 1 << 22;
    /// The node must drop the contents that it has cached through earlier opens. This afield extension is hidden from
    /// the kernel.
    pub const RELOAD: u32 = 1 << 21;
}

/// Bits of [`SetAttributesRequest::valid`]: which fields are to be set.
pub mod set_flag {
    /// Set `mode`.
    pub const MODE: u32 = 1 << 0;
    /// Set `uid`.
    pub const UID: u32 = 1 << 1;
    /// Set `gid`.
    pub const GID: u32 = 1 << 2;
    /// Truncate the file to `size`.
    pub const SIZE: u32 = 1 << 3;
    /// Set `atime`.
    pub const ACCESS_TIME: u32 = 1 << 4;
    /// Set `mtime`.
    pub const MODIFY_TIME: u32 = 1 << 5;
    /// The `handle` field is valid: the attributes are changed through that open file, as by `ftruncate`.
    pub const HANDLE: u32 = 1 << 6;
    /// Set `atime` to the server's current time.
    pub const ACCESS_TIME_NOW: u32 = 1 << 7;
    /// Set `mtime` to the server's current time.
    pub const MODIFY_TIME_NOW: u32 = 1 << 8;
    /// `lock_owner` is valid.
    pub const LOCK_OWNER: u32 = 1 << 9;
    /// Set `ctime`. The kernel sends this when the write-back cache is enabled.
    pub const CHANGE_TIME: u32 = 1 << 10;
    /// Clear the set-id bits, which the caller is not allowed to preserve.
    pub const KILL_SUIDGID: u32 = 1 << 11;
    /// The node has already reported this `SETATTR` to the guest as successful, so home replies only on
    /// failure. This flag is an afield extension.
    pub const BEHIND: u32 = 1 << 31;
}

/// Bit of [`GetAttributesRequest::flags`] and [`StatxRequest::flags`]: `handle` is valid.
pub const GET_HANDLE: u32 = 1 << 0;

/// Bits of [`ReleaseRequest::release_flags`].
pub mod release_flag {
    /// Flush the file before releasing it.
    pub const FLUSH: u32 = 1 << 0;
    /// Drop the open file's `flock` lock.
    pub const FLOCK_UNLOCK: u32 = 1 << 1;
    /// Asks home to close an idle file but keep its FUSE handle valid. Home reopens the file when the node
    /// next uses the handle. If home replies with an error, the file stays open. This flag is an afield
    /// extension.
    pub const SUSPEND: u32 = 1 << 31;
    /// Asks home to release the locks of a read-only file but keep it open, for the node's cache. If home replies with an
    /// error, the node closes the handle. This flag is an afield extension.
    pub const KEEP: u32 = 1 << 30;
}

/// Bit of [`LockRequest::flags`]: a `flock` lock, not a POSIX record lock.
pub const LOCK_FLOCK: u32 = 1 << 0;

/// [`LockRequest`] flag that marks an open file description lock (`F_OFD_SETLK` and related commands). The
/// node adds it because FUSE does not distinguish these from POSIX record locks.
pub const LOCK_OFD: u32 = 1 << 31;

/// Marks a [`FlushRequest`] for a `close` that has already returned to the guest. The node sets this flag.
/// Home's reply only confirms that the earlier writes to the file have been executed.
pub const FLUSH_ASYNC: u32 = 1;

/// [`LockRequest`] flag set by the node on an unlock, or a contained job's downgrade of a record lock, that it has already
/// reported to the guest as successful. Home does not reply.
pub const LOCK_ASYNC: u32 = 1 << 30;

/// [`AccessRequest`] mask bit with which the node reports a guest's `chdir`. If the access check succeeds,
/// home also changes the caller's working directory.
pub const ACCESS_CHDIR: u32 = 1 << 31;

/// FUSE `ACCESS` mask bit that marks a new job's `chdir` into its initial working directory. It is set
/// together with [`ACCESS_CHDIR`].
///
/// The deputy is already in that directory, and a native process would simply inherit it. Home therefore
/// checks no permissions and sends no reply.
pub const ACCESS_JOB_START: u32 = 1 << 30;

/// Bits of [`WriteRequest::write_flags`].
pub mod write_flag {
    /// The write is a writeback from the page cache. Its file handle may be any writable handle of the file,
    /// not necessarily that of the process that dirtied the pages.
    pub const CACHE: u32 = 1 << 0;
    /// `lock_owner` is valid.
    pub const LOCK_OWNER: u32 = 1 << 1;
    /// Clear the set-id bits, which the caller is not allowed to preserve.
    pub const KILL_SUIDGID: u32 = 1 << 2;
    /// Marks a write-behind request: the node has already told the guest that the write succeeded. Home
    /// performs the write before handling any later message from the node. Home replies only if the write
    /// fails, is slow, or [requests a reply](WANTS_REPLY).
    pub const BEHIND: u32 = 1 << 31;
    /// Asks home to reply to this write even if it is asynchronous. The reply says whether later writes to
    /// the file may use [write-behind](BEHIND).
    pub const WANTS_REPLY: u32 = 1 << 30;
    /// The node keeps the data of this write to a temporary file on its own disk. Home receives no data, and
    /// only updates the file's size and modification time.
    pub const RETAINED: u32 = 1 << 28;
    /// Marks a FUSE write that uploads a temporary file's data to home. Until the upload, the data is [stored
    /// only on the node](RETAINED).
    ///
    /// These writes carry no file handle. Home replies only to the last one, which is empty and ends the
    /// upload.
    pub const SPILL: u32 = 1 << 27;
    /// The data of this [writeback](CACHE) is a list of ranges, in the format of `afield_link::write_ranges`.
    pub const RANGES: u32 = 1 << 26;
    /// This empty write says that the node has stopped waiting for the write whose request ID is in `lock_owner`, and
    /// has reported its success. Home completes that write before it handles any later message.
    pub const ANSWERED: u32 = 1 << 25;
}

/// Bit of [`WriteReply::padding`] with which home allows [write-behind](write_flag::BEHIND) for later writes
/// to the file. The node clears it before passing the reply to the kernel.
pub const WRITE_BEHIND_ALLOWED: u32 = 1 << 0;

/// Bit of [`WriteReply::padding`] that says that later writes may fail, so that none may be spooled.
pub const WRITE_LACKS_ROOM: u32 = 1 << 1;

/// Bit of [`ReadRequest::read_flags`]: `lock_owner` is valid.
pub const READ_LOCK_OWNER: u32 = 1 << 1;

/// An afield-specific bit of [`ReadRequest::read_flags`]: the node asks for the hashes of the data at the offset.
pub const READ_HASHES: u32 = 1 << 24;

/// A file `ioctl` command that home supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileIoctl {
    /// The command number as passed by the caller.
    pub command: u32,
    /// Size of the argument buffer in bytes.
    pub bytes: usize,
    /// Whether the `ioctl` sets a value, and so reads its argument buffer instead of filling it.
    pub sets: bool,
}

impl FileIoctl {
    /// The `ioctl` commands that home executes on files for guests. They only get or set inode attributes,
    /// and setting is subject to the file owner's permissions.
    pub const ALL: [Self; 5] = [
        // FS_IOC_GETFLAGS and FS_IOC_SETFLAGS encode the size of a `long` but take an `int`.
        Self::new(0x8008_6601, 4, false),
        Self::new(0x4008_6602, 4, true),
        // FS_IOC_GETVERSION also takes an `int`.
        Self::new(0x8008_7601, 4, false),
        // FS_IOC_FSGETXATTR, FS_IOC_FSSETXATTR
        Self::new(0x801c_581f, 28, false),
        Self::new(0x401c_5820, 28, true),
    ];

    const fn new(command: u32, bytes: usize, sets: bool) -> Self {
        Self { command, bytes, sets }
    }

    /// Returns the `ioctl` command of `request`, or `None` if it is unsupported. Unsupported commands fail
    /// with `ENOTTY`, which is how programs detect that a file is not a terminal.
    pub fn from_request(request: &IoctlRequest) -> Option<Self> {
        let other_sizes =
            ioctl_flag::COMPAT | ioctl_flag::BITS_32 | ioctl_flag::COMPAT_X32 | ioctl_flag::UNRESTRICTED;
        Self::ALL
            .into_iter()
            .find(|control| control.command == request.command && request.flags & other_sizes == 0)
    }
}

/// An afield-specific `ioctl` command that replaces `flock` on a directory, which the kernel does not forward
/// to FUSE servers. Its argument is the `LOCK_*` value passed to `flock`.
pub const FLOCK_DIRECTORY: u32 = 0xfa66;

/// An afield-specific `ioctl` command that ties an open directory to its original at home. Its argument is the deputy's handle.
pub const TIE_DIRECTORY: u32 = 0xfa67;

/// Bits of [`IoctlRequest::flags`] and [`IoctlReply::flags`].
pub mod ioctl_flag {
    /// A 32-bit caller on a 64-bit machine.
    pub const COMPAT: u32 = 1 << 0;
    /// The data size is not restricted to the size encoded in the command number.
    pub const UNRESTRICTED: u32 = 1 << 1;
    /// Asks the kernel to resend the `ioctl` request with different buffers. The FUSE reply lists these
    /// buffers as iovecs in the caller's memory.
    pub const RETRY: u32 = 1 << 2;
    /// The `ioctl` uses the 32-bit ABI.
    pub const BITS_32: u32 = 1 << 3;
    /// The file is a directory.
    pub const DIRECTORY: u32 = 1 << 4;
    /// An x32 caller.
    pub const COMPAT_X32: u32 = 1 << 5;
}

/// Bit of [`PollRequest::flags`]: send [`Notification::Poll`] when the file becomes ready.
pub const POLL_SCHEDULE_NOTIFY: u32 = 1 << 0;

/// Bit of [`SyncRequest::flags`]: data only (`fdatasync`).
pub const SYNC_DATA_ONLY: u32 = 1 << 0;

/// Bits of [`Attributes::flags`].
pub mod attribute_flag {
    /// Enables DAX for the inode.
    pub const DAX: u32 = 1 << 1;
}

/// Bit of [`OpenRequest::open_flags`] and [`CreateRequest::open_flags`]: clear the set-id bits if the file is
/// truncated.
pub const OPEN_KILL_SUIDGID: u32 = 1 << 0;

/// Bit of [`SetExtendedRequest::extended_flags`]: clear the set-group-id bit when setting an ACL.
pub const SET_EXTENDED_ACL_KILL_SGID: u32 = 1 << 0;

/// Bit of [`NotifyInvalidateEntry::flags`]: expire the dentry without dropping it.
pub const EXPIRE_ONLY: u32 = 1 << 0;

/// Flag that `execve` adds to an open file's flags when it opens a program (`__FMODE_EXEC`).
pub const OPEN_FOR_EXECUTION: u32 = 0x20;

/// Bit of an [`OpenRequest`]'s `open_flags`: the node has already reported the `open` as successful. Home
/// must therefore open the file before handling any later FUSE request. It attaches no file data or hashes to
/// its reply.
pub const OPEN_ASYNC: u32 = 1 << 31;

/// Bit of an [`OpenRequest`]'s `open_flags` that the node sets when it already has the hashes of the file's
/// contents. Home then need not attach them to its reply.
pub const OPEN_HAS_HASHES: u32 = 1 << 24;

/// An afield-specific bit in a [`CreateRequest`]'s `open_flags`: a record about spare inodes follows the name.
pub const CREATE_SPARES: u32 = 1 << 30;

/// [`Attributes`] flag: reads do not currently change the file's atime. Home sets the flag so that
/// the node can keep using the cached attributes after a read.
pub const ATTRIBUTES_ATIME_STABLE: u32 = 1 << 31;

/// A device number in the 32-bit encoding of [`Attributes::device`] and [`MakeNodeRequest::device`].
pub fn device_number(major: u32, minor: u32) -> u32 {
    (minor & 0xff) | ((major & 0xfff) << 8) | ((minor & !0xff) << 12)
}

/// Decodes a [`device_number`] into its major and minor numbers.
pub fn device_parts(number: u32) -> (u32, u32) {
    (
        (number >> 8) & 0xfff,
        (number & 0xff) | ((number >> 12) & 0xfff00),
    )
}

/// Returns the padded size of a directory entry with a `head`-byte header and a `name`-byte name.
pub fn entry_bytes(head: usize, name: usize) -> usize {
    (head + name).next_multiple_of(ENTRY_ALIGNMENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opcodes_round_trip() {
        for &opcode in Opcode::ALL {
            assert_eq!(Opcode::from_wire(opcode as u32), Some(opcode));
        }
        assert_eq!(Opcode::ALL.len(), 51);
        for gap in [0, 7, 19, 54, 4096, u32::MAX] {
            assert_eq!(Opcode::from_wire(gap), None);
        }
    }

    #[test]
    fn device_numbers_round_trip() {
        for (major, minor) in [
            (0, 0),
            (1, 3),
            (4, 64),
            (136, 255),
            (259, 0x12345),
            (0xfff, 0xfffff),
        ] {
            assert_eq!(device_parts(device_number(major, minor)), (major, minor));
        }
        assert_eq!(device_number(1, 3), 0x103);
    }

    #[test]
    fn entries_are_padded() {
        assert_eq!(entry_bytes(size_of::<DirectoryEntry>(), 1), 32);
        assert_eq!(entry_bytes(size_of::<DirectoryEntry>(), 8), 32);
        assert_eq!(entry_bytes(size_of::<DirectoryEntryPlus>(), 9), 168);
    }
}
