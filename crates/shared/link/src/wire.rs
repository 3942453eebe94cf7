//! Frame payload formats.
//!
//! Hot-path messages (forwarded calls, operations on home objects) have fixed little-endian headers; control
//! messages are serde types in postcard format. All input from the peer is validated during decoding: lengths
//! against the frame, counts against the limits defined here.

mod operations;

use afield_abi::rendezvous::Mapped;
pub use afield_abi::usage::{RUSAGE_BYTES, Usage};
use afield_linux::arch::Platform;
use afield_linux::arch::cpu::Cpu;
use afield_linux::{Errno, Pid};
use afield_rpc::Offer;
use std::convert::Infallible;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use zerocopy::little_endian::{I64, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

pub use self::operations::{HandleHeader, HandleOp, HandleReply, RESTART, Variant, reply_flags, tty_signals};

/// Maximum number of descriptors that a job may inherit.
pub const DESCRIPTORS_MAX: usize = 4096;

/// Maximum number of home's file systems that guests see as separate devices, including the root.
pub const FILE_SYSTEMS_MAX: usize = 64;

/// Maximum number of mount points that home reports.
pub const MOUNT_POINTS_MAX: usize = 1024;

/// Error from encoding or decoding a frame payload.
#[derive(Debug, Error)]
pub enum WireError {
    /// The payload is truncated, invalid, or has trailing bytes.
    #[error("malformed {0} from the peer")]
    Malformed(&'static str),
    /// A control message from the peer could not be deserialized.
    #[error("unreadable control message from the peer: {0}")]
    Control(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
    /// A control message could not be serialized.
    #[error("cannot encode a control message: {0}")]
    Unencodable(#[from] postcard::SerializerError<Infallible, Infallible>),
}

/// Encodes a control message.
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, WireError> {
    Ok(postcard::to_vec(message)?)
}

/// Decodes a control message; bytes left over are an error.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, WireError> {
    let (message, rest) = postcard::take_from_bytes(bytes)?;
    if rest.is_empty() {
        Ok(message)
    } else {
        Err(WireError::Malformed("control message"))
    }
}

/// The first frame that home sends to a node. It describes home and its user.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Hello {
    /// Home's [`crate::PROTOCOL`]. Must stay the first field, so that any version can read it.
    pub protocol: u32,
    /// Home's afield version, for diagnostics.
    pub version: String,
    /// Must stay the third field, so that [any architecture](crate::platform) can read it.
    pub platform: Platform,
    /// Real user id at home.
    pub uid: u32,
    /// Real group id at home.
    pub gid: u32,
    /// Supplementary groups at home.
    pub groups: Vec<u32>,
    /// `uname` of home: system name, node name, release, version, machine, domain.
    pub uname: [String; 6],
    /// Home's `CLOCK_MONOTONIC` in nanoseconds when this was sent.
    pub monotonic_ns: u64,
    /// Home's `CLOCK_BOOTTIME` in nanoseconds when this was sent.
    pub boottime_ns: u64,
    /// An id by which the node tells this home apart from other homes of the same user.
    pub home: u64,
    /// A counter that increases each time the agent restarts. The node kills any guests that this
    /// home started under a lower value.
    pub epoch: u64,
    /// Identifies the agent across restarts of its machine.
    pub origin: crate::undelivered::Origin,
    /// Home's mount points, with parents listed before their children. The exception is `/`, which comes
    /// last. At most [`MOUNT_POINTS_MAX`] mount points below `/` are listed.
    pub mounts: Vec<MountPoint>,
    /// The RPC interfaces that home offers.
    pub interfaces: Vec<Offer>,
    /// The node's devices, such as GPUs, that home requests for its job.
    pub devices: crate::devices::DeviceRequest,
    /// The node's directories and network, if the session's jobs use them.
    pub resources: crate::resources::NodeResources,
}

/// A mount point in home's file tree.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct MountPoint {
    /// Absolute path of the mount point, which may be a directory or a file. Contains no symbolic links.
    pub path: Vec<u8>,
    /// Index of the mounted file system among home's file systems; the root file system is 0. Indexes are
    /// capped at [`FILE_SYSTEMS_MAX`], so all further file systems share that value.
    pub file_system: u32,
    /// The mounted file system's device number (`st_dev`) at home.
    pub device: u64,
    /// The mount id in home's `mountinfo`.
    pub id: u32,
    /// Whether access to the mounted file system can block indefinitely, because it depends on an external
    /// server.
    pub may_hang: bool,
}

impl MountPoint {
    /// Returns the sentinel entry that marks a list of mount points as incomplete.
    pub fn left_out() -> Self {
        Self {
            path: Vec::new(),
            file_system: FILE_SYSTEMS_MAX as u32,
            device: 0,
            id: 0,
            may_hang: false,
        }
    }
}

/// The first frame that a node sends to home. It describes the node and says whether the node accepts this
/// home.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Welcome {
    /// The node's [`crate::PROTOCOL`]. Must stay the first field, so that any version can read it.
    pub protocol: u32,
    /// The node's afield version, for diagnostics.
    pub version: String,
    /// Must stay the third field, so that [any architecture](crate::platform) can read it.
    pub platform: Platform,
    /// The node's reason for refusing to serve this home; `None` if the node accepts.
    pub refusal: Option<SessionRefusal>,
    /// Node name, for `afield ps`.
    pub name: String,
    /// Number of CPUs that guests may use.
    pub cpus: u32,
    /// Whether the node caches file contents. If so, home adds a file's chunk hashes or data when it replies
    /// to an open; see [`contents`](crate::contents).
    pub caches_contents: bool,
    /// Whether that cache has data from this home's earlier sessions.
    pub is_cache_warm: bool,
    /// Whether the node looks for copies of home's files in its account. Home then sends their paths.
    pub finds_copies: bool,
    /// The directories below which the node reads large files from its own mounts, if they are the same as home's.
    pub direct: Vec<std::path::PathBuf>,
    /// How many of home's file systems the node can show to guests with distinct device numbers (`st_dev`).
    /// This is at least 1, for the root file system.
    pub file_systems: u32,
    /// The absolute paths on which the sandbox mounts the node's own files. Home sends their lookups before any reply.
    pub mount_paths: Vec<String>,
    /// How the node treats an outage.
    pub outage: crate::outage::OutageTerms,
    /// The RPC interfaces that the node offers.
    pub interfaces: Vec<Offer>,
    /// The release of the node's kernel.
    pub kernel: String,
    /// The model name of the node's CPU.
    pub cpu_model: String,
    /// The node's [wall clock](crate::wall_clock).
    pub wall_ms: Option<i64>,
    /// The features of the node's CPU.
    pub cpu: Cpu,
}

/// Sanitizes a peer's text for display: one line, no control characters, at most 500 characters.
pub fn presentable(text: &str) -> String {
    let shown = |letter: char| if letter.is_control() { ' ' } else { letter };
    text.chars().take(500).map(shown).collect()
}

/// Describes an open file that a process inherits, sends, receives or takes to another machine.
///
/// Checkpoints store some of the variants, so new ones go at the end.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub enum Inherited {
    /// A file that the deputy holds open for the guest.
    ///
    /// The node refers to the file by `handle`, and `flags` are its status flags. If `stream` is set, the
    /// file is a pipe, socket or terminal and has no offset. Otherwise it is a regular file, and `size` and
    /// `offset` are its current values. The guest shares that offset with processes at home.
    Handle {
        handle: u64,
        flags: u32,
        stream: bool,
        offset: i64,
        size: u64,
        /// Whether the open file is a terminal, so that job control applies to it.
        terminal: bool,
        /// Whether the open file is a device. Always true for a terminal.
        device: bool,
    },
    /// A device that the node provides locally: `null`, `zero`, `full`, `random` or `urandom`.
    Device { name: String, flags: u32 },
    /// A file that is opened again by name, such as a directory or an `O_PATH` descriptor. `path` is the absolute path at home,
    /// and `offset` is the read position.
    Path { path: Vec<u8>, flags: u32, offset: i64 },
    /// A file in home's file system that a [migrating](crate::migration) guest has open.
    ///
    /// The source machine sets `node` to the file's FUSE inode ID. Home adds the `path` and the real inode
    /// number, `inode`. The target machine reopens `path`, provided that it still names the same inode.
    File {
        node: u64,
        path: Vec<u8>,
        inode: u64,
        flags: u32,
        offset: i64,
    },
    /// A `dup` of an earlier descriptor of the same process. `number` is the original, and is lower than the
    /// duplicate's number.
    Duplicate { number: u32 },
    /// A pipe or similar object in the node's kernel, used only by the migrating guest.
    ///
    /// A pipe or socket pair has one entry per end, both with the same `object` id. Only the first has a `spec`.
    NodeLocal {
        object: u64,
        end: u8,
        spec: Option<Box<crate::promotion::Object>>,
    },
    /// An `epoll` instance with its flags and its interest list of (descriptor, events, user data).
    Epoll {
        flags: u32,
        watched: Vec<(u32, u32, u64)>,
    },
    /// A file under `/proc` that a migrating process has open. The target machine first opens the `/proc`
    /// directory as a placeholder. The restored process then replaces that descriptor with the file named in
    /// its checkpoint image.
    Proc,
    /// A socket on which a migrating guest's new process receives the guest's descriptors. The target node
    /// adds this socket during pre-copy migration, because it creates the process before the descriptors are
    /// available.
    Channel,
    /// A migrating process's descriptor of shared memory, which the target recreates as a memfd.
    Memory(Box<crate::sharing::MemoryFile>),
    /// A duplicate of descriptor `number` in another process, `pid`. The two processes migrate together, and
    /// `pid` is restored first.
    Borrowed { pid: Pid, number: u32 },
    /// In a message, a report from a node or a move home: the file that its deputy holds under this handle.
    Held(u64),
    /// In a message between two guests: a file that stays on their node under this id, while a
    /// [placeholder](crate::message::placeholder_name) travels through the socket at home.
    InFlight(u64),
}

impl Inherited {
    /// Names a file of home only by its FUSE inode ID.
    pub fn inode(node: u64) -> Self {
        Self::File {
            node,
            path: Vec::new(),
            inode: 0,
            flags: 0,
            offset: 0,
        }
    }

    /// Returns the handle of the original, if this has the mark [`INHERITED_DIRECTORY`].
    pub fn directory_handle(&self) -> Option<u64> {
        match *self {
            Self::File { flags, .. } if flags & libc::O_DIRECTORY as u32 == 0 => None,
            Self::Path { flags, offset, .. } | Self::File { flags, offset, .. } => {
                has_directory_mark(flags).then_some(offset as u64)
            }
            _ => None,
        }
    }

    /// Returns the handle under which a deputy holds the open file, if one does.
    pub fn handle(&self) -> Option<u64> {
        match *self {
            Self::Handle { handle, .. } => Some(handle),
            _ => self.directory_handle(),
        }
    }

    /// Turns an index among a new deputy's files into a handle, given the `first` of the range that is reserved for it.
    pub fn assign_handle(&mut self, first: u64) {
        let assigned = self
            .handle()
            .map(|index| first + index.min(DESCRIPTORS_MAX as u64 - 1));
        match (self, assigned) {
            (Self::Handle { handle, .. }, Some(assigned)) => *handle = assigned,
            (Self::Path { offset, .. } | Self::File { offset, .. }, Some(assigned)) => {
                *offset = assigned as i64
            }
            _ => {}
        }
    }
}

/// Marks, among the flags of an [`Inherited::Handle`], an `epoll` instance. A guest moves home to use it.
pub const INHERITED_EPOLL: u32 = 1 << 30;

/// Marks, among its status flags, a directory whose open file stays with a deputy, because it may be shared or locked. The node's
/// own open file serves only to resolve paths, and its offset is the deputy's handle. These flags have no effect on a directory, and
/// `F_SETFL` cannot change them there. A program has no reason to choose both.
pub const INHERITED_DIRECTORY: u32 = (libc::O_ASYNC | libc::O_DSYNC) as u32;

/// Returns whether a directory's status flags include [`INHERITED_DIRECTORY`].
pub fn has_directory_mark(flags: u32) -> bool {
    flags & INHERITED_DIRECTORY == INHERITED_DIRECTORY
}

/// A descriptor that a job starts with.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Descriptor {
    /// The descriptor number in the guest.
    pub number: u32,
    /// The object that the descriptor refers to.
    pub object: Inherited,
}

/// Maps home's `st_dev` values to the device numbers that a guest sees instead. This keeps the guest's device
/// numbers from changing when it migrates.
pub type DeviceNumbers = Vec<(u64, u64)>;

/// Parameters for starting a guest.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Spawn {
    /// The deputy's pid at home, which is also the guest's pid.
    pub pid: Pid,
    /// Path of the program at home, as `execvp` would use it: absolute, or relative to `directory`.
    pub program: Vec<u8>,
    /// Program arguments, including `argv[0]`.
    pub arguments: Vec<Vec<u8>>,
    /// Environment, as `NAME=value`.
    pub environment: Vec<Vec<u8>>,
    /// Absolute path of the working directory at home.
    pub directory: Vec<u8>,
    /// File mode creation mask.
    pub umask: u32,
    /// Soft and hard limits, indexed by `RLIMIT_*`.
    pub limits: Vec<(u64, u64)>,
    /// Signals whose disposition is "ignore", bit `n - 1` for signal `n`.
    pub ignored: u64,
    /// Signals blocked, bit `n - 1` for signal `n`.
    pub blocked: u64,
    /// The guest's user and group ids. The order is real, effective and saved uid, followed by real,
    /// effective and saved gid.
    pub ids: [u32; 6],
    /// The guest may access any System V IPC object regardless of its mode (`CAP_IPC_OWNER`).
    pub ipc_owner: bool,
    /// True if the process has no children and does not adopt orphans.
    pub childless: bool,
    /// Minimum values of the guest's `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME`, in nanoseconds, so that they do
    /// not go backwards on the node. Set by the agent. On receipt, the node converts them to time namespace offsets.
    pub clocks_ns: [i64; 2],
    /// How the node dates the changes of this job, and of the others in its session. Set by the agent.
    pub clock_use: crate::wall_clock::ClockUse,
    /// The process's CPU affinity at home; empty if it is unrestricted. Set by the agent.
    pub cpus: Vec<u16>,
    /// The program belongs to an `afield run --spread` job, whose other processes may be on any machine. Set
    /// by the agent.
    pub is_spread: bool,
    /// The requests that the program and its descendants may defer. Set by the agent.
    pub deferral: crate::deferred::Scope,
    /// The directory of the module that the Python interpreters among the process and its descendants are to load. Set by
    /// the agent.
    pub python_module: Option<Vec<u8>>,
    /// Set for a job with `--contain`.
    pub containment: Option<Box<crate::contain::Containment>>,
    /// Maps home's `st_dev` values to those that `stat` reports in the guest. Unlisted values are reported
    /// unchanged. With `None`, the guest may see the node's values instead of home's.
    pub devices: Option<DeviceNumbers>,
    /// The open descriptors with which the guest starts.
    pub descriptors: Vec<Descriptor>,
}

/// The state of a standard descriptor when a job starts. Many programs inspect all three before anything else.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct InitialState {
    /// The descriptor's number.
    pub number: u32,
    /// The `struct stat` of an anonymous pipe, a socket or a terminal. Empty for other files, whose attributes
    /// change in use.
    pub status: Vec<u8>,
    /// The result of polling for no events: `POLLHUP`, `POLLERR` or neither.
    pub events: u32,
}

/// Why a node refuses a session.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq, Error)]
pub enum SessionRefusal {
    /// Another job uses the named device, so a later attempt may succeed.
    #[error("device {0} is in use by another job: wait for it with `--queue`")]
    DeviceBusy(String),
    /// Any other reason, as a message for the user.
    #[error("{0}")]
    Other(String),
}

/// Why a guest could not be started.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq, Error)]
#[error("{step}: {}", plain_error(*errno))]
pub struct SpawnError {
    /// The step that failed.
    pub step: SpawnStep,
    /// The errno of the operation that failed while the node was starting the guest.
    pub errno: Errno,
}

/// A step in starting a guest.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq, Error)]
pub enum SpawnStep {
    /// Creating the process with the given pid.
    #[error("clone3 with pid {0}")]
    Create(Pid),
    /// Executing the program.
    #[error("execve")]
    Execute,
    /// A step that is only shown, for example `chdir /home/me`.
    #[error("{0}")]
    Other(String),
}

impl<T: Into<String>> From<T> for SpawnStep {
    fn from(step: T) -> Self {
        Self::Other(step.into())
    }
}

impl SpawnError {
    /// The step that installs a seccomp filter with a listener.
    pub const FILTER: &str = "the system-call filter";

    /// Creates the error for a failed `clone3`.
    pub fn at_clone(pid: Pid, errno: Errno) -> Self {
        Self {
            step: SpawnStep::Create(pid),
            errno,
        }
    }

    /// Returns true if the guest failed to start because its pid is in use on the node.
    pub fn pid_is_taken(&self) -> bool {
        self.errno == Errno::EEXIST && matches!(self.step, SpawnStep::Create(_))
    }
}

/// Returns the description of an errno, without its number.
pub fn plain_error(errno: Errno) -> String {
    let text = std::io::Error::from(errno).to_string();
    match text.rsplit_once(" (os error ") {
        Some((meaning, _)) => meaning.to_owned(),
        None => text,
    }
}

/// A [`Pid`] in a header, which need not be aligned.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct WirePid(U32);

impl WirePid {
    pub fn get(self) -> Pid {
        Pid::new(self.0.get())
    }
}

impl From<Pid> for WirePid {
    fn from(pid: Pid) -> Self {
        Self(pid.get().into())
    }
}

/// Header of a forwarded system call (frame kind `Call`). One [`BufferHeader`] per buffer follows, each
/// followed by its data if the buffer is in or in-out.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct CallHeader {
    /// The calling guest's pid at home.
    pub pid: WirePid,
    /// Id of the calling thread, as the guest sees it.
    pub tid: WirePid,
    /// System call number.
    pub number: U32,
    /// Number of the system call's memory arguments that follow this header, at most six.
    pub buffers: U32,
    /// The system call's six arguments. Home ignores a pointer argument's value if the frame includes a
    /// buffer for that argument. If a descriptor argument refers to a file held by the deputy, the node sends
    /// the file's handle instead.
    pub arguments: [U64; 6],
    /// The handle that the node has reserved for the system call's new descriptor. It has [`NODE_HANDLE`]
    /// set. The value is 0 if the call does not return a descriptor.
    pub result: U64,
    /// The node's knowledge of the call, besides its arguments.
    pub context: WireContext,
}

/// A fact about a forwarded call that only the node knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CallContext {
    /// The arguments say everything.
    #[default]
    None,
    /// A `getxattr` reads an ACL of the file with this ID in home's file server. Home then also reports which of its
    /// siblings have none.
    AclOf(u64),
    /// The target of a `setpgid` has called `execve`, which home's kernel has not seen.
    TargetHasExecuted,
    /// The caller of `PTRACE_TRACEME` was forked by this thread of its parent.
    ForkedBy(Pid),
    /// The guest is about to share an object of this kind, through `mmap` or by passing a descriptor.
    Maps(Mapped),
    /// The guest is about to map the lock memory with this inode ID.
    MapsLocks(u64),
    /// The guest is about to map the file with this inode ID for writing, and its job may be on two machines.
    MapsUnknown(u64),
    /// The node makes this call unless its IPC object exists at home. The name of a message queue follows the header.
    NamesIpcObject,
    /// The node can make this `connect` itself. Home fails it with `EREMOTE`, unless the address is its own.
    NodeNetwork,
}

/// A [`CallContext`] in a frame.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct WireContext {
    kind: U32,
    value: U64,
}

impl WireContext {
    /// Decodes the context. Fails if it is unknown.
    pub fn get(self) -> Result<CallContext, WireError> {
        Ok(match (self.kind.get(), self.value.get()) {
            (0, 0) => CallContext::None,
            (1, inode) => CallContext::AclOf(inode),
            (2, 0) => CallContext::TargetHasExecuted,
            (3, thread @ 1..=0xffff_ffff) => CallContext::ForkedBy(Pid::new(thread as u32)),
            (4, 0) => CallContext::Maps(Mapped::IpcObject),
            (5, 0) => CallContext::Maps(Mapped::File),
            (6, 0) => CallContext::Maps(Mapped::ChangingFile),
            (16, inode) => CallContext::MapsLocks(inode),
            (17, inode) => CallContext::MapsUnknown(inode),
            (18, 0) => CallContext::NamesIpcObject,
            (7, 0) => CallContext::NodeNetwork,
            _ => return Err(WireError::Malformed("call")),
        })
    }
}

impl From<CallContext> for WireContext {
    fn from(context: CallContext) -> Self {
        let (kind, value): (u32, u64) = match context {
            CallContext::None => (0, 0),
            CallContext::AclOf(inode) => (1, inode),
            CallContext::TargetHasExecuted => (2, 0),
            CallContext::ForkedBy(thread) => (3, thread.into()),
            CallContext::Maps(Mapped::IpcObject) => (4, 0),
            CallContext::Maps(Mapped::File) => (5, 0),
            CallContext::Maps(Mapped::ChangingFile) => (6, 0),
            CallContext::MapsLocks(inode) => (16, inode),
            CallContext::MapsUnknown(inode) => (17, inode),
            CallContext::NamesIpcObject => (18, 0),
            CallContext::NodeNetwork => (7, 0),
        };
        Self {
            kind: kind.into(),
            value: value.into(),
        }
    }
}

/// The bit that marks a file handle as allocated by the node. The node allocates handles for descriptors that
/// guests open, and keeps them unique within its session with home.
pub const NODE_HANDLE: u64 = 1 << 59;

/// One memory argument of a forwarded call.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct BufferHeader {
    /// Index of the system call argument, 0 to 5.
    pub argument: u8,
    /// Whether the forwarded system call reads this buffer (1), writes it (2), or does both (3).
    pub direction: u8,
    /// Reserved; must be zero.
    pub reserved: [u8; 2],
    /// Length in bytes of the buffer that the system call argument points to.
    pub length: U32,
}

/// Header of home's reply to a forwarded system call. It is followed by the contents of the call's output and
/// input/output buffers, in the order in which the node listed them. No buffers follow an error (negative
/// `result`).
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct CallReply {
    /// The call's return value, or a negated errno.
    pub result: I64,
}

/// Splits a frame payload into a fixed-size header `T` and the remaining bytes. If the payload is too short,
/// the error names it as `what`.
pub fn split<'a, T>(payload: &'a [u8], what: &'static str) -> Result<(&'a T, &'a [u8]), WireError>
where
    T: FromBytes + KnownLayout + Immutable,
{
    // The payload may be unaligned.
    const { assert!(align_of::<T>() == 1) };
    T::ref_from_prefix(payload).map_err(|_| WireError::Malformed(what))
}

/// A decoded memory argument of a forwarded call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Buffer<'a> {
    /// Index of the system call argument that points to this buffer.
    pub argument: u8,
    /// True if the system call reads this buffer, so the node must send its contents to home.
    pub input: bool,
    /// True if the system call writes to the buffer, so home must return its contents.
    pub output: bool,
    /// Buffer length in bytes.
    pub length: usize,
    /// The bytes that the system call reads from this buffer; empty if the call only writes to the buffer.
    pub data: &'a [u8],
}

/// Decodes the buffers after a [`CallHeader`]. Rejects more than six buffers, duplicate arguments, truncated
/// input and trailing bytes.
pub fn decode_buffers(count: u32, mut rest: &[u8]) -> Result<Vec<Buffer<'_>>, WireError> {
    const WHAT: WireError = WireError::Malformed("call");
    if count > 6 {
        return Err(WHAT);
    }
    let mut buffers = Vec::with_capacity(count as usize);
    let mut seen = 0u8;
    for _ in 0..count {
        let (header, after) = split::<BufferHeader>(rest, "call")?;
        let length = header.length.get() as usize;
        let (input, output) = (header.direction & 1 != 0, header.direction & 2 != 0);
        if header.argument > 5
            || seen & (1 << header.argument) != 0
            || !(1..=3).contains(&header.direction)
            || header.reserved != [0; 2]
            || length > crate::frame::PAYLOAD_BYTES_MAX
        {
            return Err(WHAT);
        }
        seen |= 1 << header.argument;
        let (data, after) = if input {
            after.split_at_checked(length).ok_or(WHAT)?
        } else {
            (&[][..], after)
        };
        buffers.push(Buffer {
            argument: header.argument,
            input,
            output,
            length,
            data,
        });
        rest = after;
    }
    if rest.is_empty() { Ok(buffers) } else { Err(WHAT) }
}

/// Appends one memory argument of a forwarded system call to `payload`, in the format that [`decode_buffers`]
/// reads.
pub fn encode_buffer(payload: &mut Vec<u8>, buffer: &Buffer<'_>) {
    let header = BufferHeader {
        argument: buffer.argument,
        direction: u8::from(buffer.input) | u8::from(buffer.output) << 1,
        reserved: [0; 2],
        length: U32::new(buffer.length as u32),
    };
    payload.extend_from_slice(header.as_bytes());
    if buffer.input {
        payload.extend_from_slice(buffer.data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_round_trip() {
        let buffers = [
            Buffer {
                argument: 1,
                input: true,
                output: false,
                length: 3,
                data: b"abc",
            },
            Buffer {
                argument: 3,
                input: false,
                output: true,
                length: 144,
                data: b"",
            },
        ];
        let mut payload = Vec::new();
        for buffer in &buffers {
            encode_buffer(&mut payload, buffer);
        }
        assert_eq!(decode_buffers(2, &payload).unwrap(), buffers);
        assert!(decode_buffers(1, &payload).is_err());
        assert!(decode_buffers(3, &payload).is_err());
        for cut in 0..payload.len() {
            assert!(decode_buffers(2, &payload[..cut]).is_err());
        }
    }

    #[test]
    fn control_messages_refuse_trailing_bytes() {
        let mut bytes = encode(&Usage::default()).unwrap();
        assert_eq!(decode::<Usage>(&bytes).unwrap(), Usage::default());
        bytes.push(0);
        assert!(decode::<Usage>(&bytes).is_err());
    }

    #[test]
    fn a_variant_is_valid_only_with_its_operation() {
        let decode = |op: HandleOp, variant: u32| {
            let header = HandleHeader {
                op: (op as u32).into(),
                variant: variant.into(),
                ..HandleHeader::default()
            };
            header.variant().ok()
        };

        for (variant, op) in Variant::ALL {
            assert_eq!(decode(op, variant as u32), Some(variant));
            assert_eq!(decode(op, Variant::Plain as u32), Some(Variant::Plain));
            let other = if op == HandleOp::Read {
                HandleOp::Write
            } else {
                HandleOp::Read
            };
            assert_eq!(decode(other, variant as u32), None);
        }
        assert_eq!(decode(HandleOp::Write, u32::MAX), None);
    }

    #[test]
    fn contexts_survive_the_link_and_unknown_ones_are_rejected() {
        let maps = [Mapped::IpcObject, Mapped::File, Mapped::ChangingFile].map(CallContext::Maps);
        let others = [
            CallContext::None,
            CallContext::AclOf(u64::MAX),
            CallContext::TargetHasExecuted,
            CallContext::ForkedBy(Pid::new(7)),
            CallContext::NodeNetwork,
        ];
        for context in maps.into_iter().chain(others) {
            assert_eq!(WireContext::from(context).get().ok(), Some(context));
        }

        for (kind, value) in [(0, 1), (3, 0), (3, 1 << 32), (7, 1), (8, 0)] {
            assert!(
                WireContext {
                    kind: U32::new(kind),
                    value: U64::new(value)
                }
                .get()
                .is_err()
            );
        }
    }
}
