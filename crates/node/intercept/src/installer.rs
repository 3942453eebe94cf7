//! Gives guests descriptors for sockets and other objects newly opened at home.
//!
//! On the node, a FUSE file represents each such object. The init process of the guests' sandbox opens that
//! file, installs it in the guest through seccomp, and changes its flags when needed. The FUSE server's
//! process cannot do this, for two reasons:
//!
//! - Only a process inside the sandbox may open the file.
//! - Closing the file sends a FUSE request. If the server exited with the file open, it would wait forever
//!   for its own reply.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU32, Ordering};

use afield_file_client::PROBE_OFFSET;
use afield_fuse_device::connections::{self, ConnectionSet};
use afield_guests::sys::inodes::tie_directory;
use afield_guests::sys::seccomp::{self, Answer, Listener};
use afield_guests::sys::sockets;
use afield_link::wire::INHERITED_DIRECTORY;
use afield_linux::seccomp::Listener as KernelListener;
use afield_linux::{Errno, Pid, pidfd};
use afield_sync::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags, SeekFrom};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// A request to the sandbox's init process, for example to install a descriptor in a guest. The struct is
/// sent as raw bytes, since sender and receiver run the same executable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct InitRequest {
    /// The request code, such as `INSTALL`.
    opcode: u32,
    /// The id of the seccomp listener that intercepts the guest's system calls. Some opcodes, such as `HOLD`,
    /// put a descriptor number here instead.
    listener: u32,
    /// The seccomp notification id of the guest's blocked system call. Some opcodes, such as `HOLD`, put the
    /// guest's pid here instead.
    notification: u64,
    /// For `INSTALL`, the id of the file or socket at home for which the guest gets a descriptor. Other
    /// opcodes may use this field differently.
    handle: u64,
    /// An argument that depends on the opcode. For `INSTALL`, it is the initial file offset of the guest's
    /// new descriptor, or negative if the file is not seekable.
    offset: i64,
    /// The `O_*` flags for the descriptor that the guest is to receive.
    flags: u32,
    /// 1 if installing a descriptor must also complete the guest's blocked system call. That call then
    /// returns the new descriptor number. Applies to `INSTALL` requests.
    answers: u32,
}

/// Request to give a guest a descriptor for a file or socket open at home. The four-byte reply is the
/// descriptor number or a negated errno.
const INSTALL: u32 = 1;
/// Gives the sandbox's init a seccomp listener, through which it can install descriptors in guests. The
/// listener's descriptor is attached with `SCM_RIGHTS`.
const ADD_LISTENER: u32 = 2;
const REMOVE_LISTENER: u32 = 3;
/// The opcode that asks the sandbox's init to set `O_DIRECT` on a guest's descriptor. In the `InitRequest`,
/// `listener` holds the descriptor number and `notification` holds the guest's pid in the sandbox. If `flags`
/// is 1, init also refreshes the size. It replies with 0 or a negated errno.
const SET_DIRECT: u32 = 4;
/// Asks the sandbox's init to write back the dirty pages of memory-mapped files. The `handle` field is a bit
/// mask of the FUSE connections to sync. Init replies with a four-byte result, in the format of the
/// [`INSTALL`] reply.
const WRITE_OUT: u32 = 5;

/// The opcode that asks the sandbox's init process to keep a duplicate of a guest's descriptor. Like
/// [`INSTALL`], returns a negated errno on failure.
///
/// The fields of `InitRequest` are used as follows:
///
/// - `notification`: the guest's pid in the sandbox.
/// - `listener`: the descriptor number.
/// - `handle`: the id under which to store the duplicate.
const HOLD: u32 = 6;
/// The opcode that asks the sandbox's init process to deliver an `SCM_RIGHTS` descriptor to a blocked guest.
/// Init stores such descriptors while they are in transit. As with [`INSTALL`], the reply is the new
/// descriptor number or a negated errno.
///
/// In the `InitRequest`, `handle` identifies the stored descriptor. If `offset` is 1, init keeps a duplicate,
/// as `MSG_PEEK` requires.
const INSTALL_HELD: u32 = 7;
/// Asks the sandbox's init to close the descriptor stored under the id `handle`. Init stores `SCM_RIGHTS`
/// descriptors while they are in transit between guests.
const DROP_HELD: u32 = 8;

/// Asks the sandbox's init to open a path with `flags` and give the descriptor to a blocked guest. Like
/// [`INSTALL`], returns the new descriptor number or a negated errno.
///
/// The path follows the request header. This request reuses three header fields:
///
/// * `answers` is the path's length.
/// * `handle` is the inode number that the file must have.
/// * `offset` is the device number that the file must have, or negative to accept any.
const OPEN: u32 = 9;

/// Asks the sandbox's init to redirect existing guest descriptors to home's open file `handle`, at file
/// offset `offset`. Init replies with the number of descriptors replaced.
///
/// The descriptors follow the request as [`Target`]s, and the `answers` field carries their count.
const REPLACE: u32 = 10;

/// Asks the sandbox's init to create a `NETLINK_SOCK_DIAG` socket. The reply has the four-byte format of the
/// [`INSTALL`] reply, and carries the socket in `SCM_RIGHTS`.
const OPEN_SOCK_DIAG: u32 = 11;

/// Asks the sandbox's init process to reveal the FUSE file handle behind a guest's descriptor. Init [tests
/// for a lock](PROBE_OFFSET) on the descriptor, which makes the kernel send the file handle to the FUSE
/// server. On failure, init replies with a negated errno, as for [`INSTALL`].
///
/// The message to init uses these fields:
///
/// * `listener`: the descriptor number.
/// * `notification`: the guest's pid in the sandbox.
/// * `handle`: an id for this test, which is added to the lock's offset.
const IDENTIFY_FILE: u32 = 12;

/// A guest's descriptor to replace, with the seccomp notification in which that guest is blocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Target {
    /// The seccomp notification id of the system call in which the guest is blocked.
    pub notification: u64,
    /// The id of the seccomp listener that intercepted the guest's blocked system call.
    pub listener: u32,
    /// The descriptor number to replace.
    pub number: u32,
    /// 1 to set close-on-exec on the descriptor being installed in the guest, otherwise 0.
    pub cloexec: u32,
    /// Explicit padding; always zero.
    pub padding: u32,
}

/// Open flags that are preserved when a descriptor is installed in a guest.
const PRESERVED_FLAGS: u32 = (libc::O_ACCMODE | libc::O_APPEND | libc::O_NONBLOCK | libc::O_CLOEXEC) as u32;

/// A client that asks the sandbox's init process to install descriptors in guests.
#[derive(Debug)]
pub struct Installer {
    /// The socket connected to the sandbox's init process; `None` until the sandbox is mounted.
    channel: Mutex<Option<UnixStream>>,
    listener_next: AtomicU32,
}

/// A descriptor to install in a guest, for a file or socket that is open at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewDescriptor {
    /// The id under which the deputy holds the file or socket open. It must already be registered with the
    /// node's FUSE server.
    pub handle: u64,
    /// Open flags. `O_CLOEXEC` is the only per-descriptor flag among them.
    pub flags: u32,
    /// The initial file offset, if the object is seekable.
    pub offset: Option<i64>,
    /// True if installing the descriptor also completes the guest's blocked system call, with the new
    /// descriptor number as the result.
    pub answers: bool,
}

/// A file at home to open by path for a guest. The inode and device numbers verify that the path still leads
/// to the intended file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedFile<'a> {
    /// The file's expected inode number, used to verify that `path` still leads to the same file.
    pub inode: u64,
    /// The `st_dev` that the file must have inside the sandbox, if known. Used to verify that `path` still
    /// leads to the intended file.
    pub device: Option<u64>,
    /// The path of the file to open for the guest. The sandbox's init process resolves this path.
    pub path: &'a [u8],
    /// The deputy's handle of the file.
    pub original: u64,
}

/// Parameters for delivering an `SCM_RIGHTS` descriptor from one guest to another. The sandbox's init keeps
/// the descriptor open while it is in transit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldDescriptor {
    /// The id under which the sandbox's init holds the descriptor that one guest is sending to another.
    pub placeholder: u64,
    /// Whether to install the descriptor as close-on-exec.
    pub cloexec: bool,
    /// Whether the sandbox's init keeps its copy of the descriptor after installing it, as `MSG_PEEK`
    /// requires.
    pub peek: bool,
}

impl Default for Installer {
    fn default() -> Self {
        Self {
            channel: Mutex::default(),
            listener_next: AtomicU32::new(1),
        }
    }
}

impl Installer {
    /// Sets the socket for sending requests to the sandbox's init process.
    pub fn set_channel(&self, channel: UnixStream) {
        *self.channel.lock() = Some(channel);
    }

    /// Passes a seccomp listener to the sandbox's init, which needs it to install descriptors in guests.
    /// Returns the id assigned to the listener.
    pub fn add_listener(&self, listener: OwnedFd) -> io::Result<u32> {
        let number = self.listener_next.fetch_add(1, Ordering::Relaxed);
        let request = InitRequest {
            opcode: ADD_LISTENER,
            listener: number,
            ..InitRequest::default()
        };
        let channel = self.channel.lock();
        let channel = channel.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        sockets::send_with(channel, request.as_bytes(), listener.as_fd())?;
        Ok(number)
    }

    /// Unregisters a seccomp listener that has no blocked calls left.
    pub fn remove_listener(&self, number: u32) {
        let request = InitRequest {
            opcode: REMOVE_LISTENER,
            listener: number,
            ..InitRequest::default()
        };
        if let Some(channel) = &mut *self.channel.lock() {
            // If init is gone, there is nothing to remove.
            let _ = channel.write_all(request.as_bytes());
        }
    }

    /// Gives a guest a descriptor for a file or socket open at home. The guest must be blocked on the seccomp
    /// notification `notification`. Returns the new descriptor number.
    ///
    /// Blocks until the sandbox's init and the FUSE server have responded. The wait is short, because neither
    /// has to wait for anything else.
    ///
    /// # Errors
    ///
    /// `EMFILE` if the guest's descriptor table is full, `ENOENT` if the guest is gone.
    pub fn install(&self, listener: &Listener, notification: u64, gift: NewDescriptor) -> io::Result<i32> {
        let pinned = listener.pin(notification)?;
        let request = InitRequest {
            opcode: INSTALL,
            listener: listener.number(),
            notification: pinned.kernel_id,
            handle: gift.handle,
            offset: gift.offset.unwrap_or(-1),
            flags: gift.flags & PRESERVED_FLAGS,
            answers: u32::from(gift.answers && listener.answers_with_descriptor()),
        };
        let number = self.ask(request)?;

        if gift.answers && !listener.answers_with_descriptor() {
            listener.answer(notification, Answer::Result(number.into()))?;
        }
        Ok(number)
    }

    /// Sets `O_DIRECT` on the open file behind a guest's descriptor, and optionally refreshes its size.
    pub fn set_direct(&self, pid: Pid, number: u32, refreshes: bool) -> io::Result<()> {
        self.ask(InitRequest {
            opcode: SET_DIRECT,
            flags: refreshes.into(),
            listener: number,
            notification: u64::from(pid),
            ..InitRequest::default()
        })
        .map(drop)
    }

    /// Finds the FUSE file handle behind descriptor `number` of guest `pid`. Blocks until the FUSE server has
    /// recorded the handle in the file client under the id `question`.
    ///
    /// The kernel reveals file handles only in FUSE requests. To trigger such a request, the sandbox's init
    /// process queries the file's locks.
    pub fn identify_file(&self, pid: Pid, number: u32, question: u32) -> io::Result<()> {
        self.ask(InitRequest {
            opcode: IDENTIFY_FILE,
            listener: number,
            notification: u64::from(pid),
            handle: question.into(),
            ..InitRequest::default()
        })
        .map(drop)
    }

    /// Makes the kernel write back the dirty pages of memory-mapped files on the given FUSE connections.
    /// Blocks until the sandbox's init process has synced those files, which requires the FUSE server to
    /// respond.
    pub fn write_out(&self, connections: ConnectionSet) -> io::Result<()> {
        self.ask(InitRequest {
            opcode: WRITE_OUT,
            handle: connections.into(),
            ..InitRequest::default()
        })
        .map(drop)
    }

    /// Asks the sandbox's init to keep a duplicate of a guest's descriptor. The descriptor may be of any
    /// type, and is stored under the id `promise` until another guest receives it. Blocks until init has
    /// responded.
    ///
    /// # Errors
    ///
    /// `EBADF` if the descriptor is not open.
    pub fn keep(&self, promise: u64, pid: Pid, number: u32) -> io::Result<()> {
        self.ask(InitRequest {
            opcode: HOLD,
            listener: number,
            notification: u64::from(pid),
            handle: promise,
            ..InitRequest::default()
        })
        .map(drop)
    }

    /// Installs an `SCM_RIGHTS` descriptor in the receiving guest, and returns the new descriptor number. The
    /// sandbox's init has kept the descriptor open in transit.
    ///
    /// The guest must be blocked on a seccomp notification. An `O_PATH` descriptor is delivered indirectly:
    /// the guest gets a socket with the descriptor queued on it. Like [`Self::install`], blocks until init
    /// has responded.
    ///
    /// # Errors
    ///
    /// The errors of [`Self::install`], such as `EMFILE`. Init closes its copy of the descriptor even on
    /// failure, unless `peek` is set.
    pub fn install_held(
        &self,
        listener: &Listener,
        notification: u64,
        kept: HeldDescriptor,
    ) -> io::Result<i32> {
        let pinned = listener.pin(notification)?;
        self.ask(InitRequest {
            opcode: INSTALL_HELD,
            listener: listener.number(),
            notification: pinned.kernel_id,
            handle: kept.placeholder,
            offset: i64::from(kept.peek),
            flags: if kept.cloexec { libc::O_CLOEXEC as u32 } else { 0 },
            ..InitRequest::default()
        })
    }

    /// Asks the sandbox's init to close the descriptor stored under the id `promise`. Init stores
    /// `SCM_RIGHTS` descriptors in transit between guests, and this one will never be received.
    pub fn drop_held(&self, promise: u64) {
        let request = InitRequest {
            opcode: DROP_HELD,
            handle: promise,
            ..InitRequest::default()
        };
        if let Some(channel) = &mut *self.channel.lock() {
            // If init is gone, so is the descriptor.
            let _ = channel.write_all(request.as_bytes());
        }
    }

    /// Opens a path in home's file tree, and installs the descriptor in a guest. The guest must be blocked on
    /// a seccomp notification. Returns the new descriptor number.
    ///
    /// Only directories can be opened without `O_PATH`. An `O_PATH` descriptor is delivered indirectly: the
    /// guest gets a socket with the descriptor queued on it. Blocks until the sandbox's init and home have
    /// responded.
    ///
    /// # Errors
    ///
    /// `ESTALE` if the path does not lead to the expected file, and the errors of [`Self::install`], such as
    /// `EMFILE`.
    pub fn open(
        &self,
        listener: &Listener,
        notification: u64,
        sought: ExpectedFile<'_>,
        flags: u32,
    ) -> io::Result<i32> {
        let kept = libc::O_PATH
            | libc::O_NONBLOCK
            | libc::O_APPEND
            | libc::O_DIRECTORY
            | libc::O_NOFOLLOW
            | libc::O_CLOEXEC;
        let pinned = listener.pin(notification)?;
        let request = InitRequest {
            opcode: OPEN,
            listener: listener.number(),
            notification: pinned.kernel_id,
            handle: sought.inode,
            offset: sought.device.map_or(-1, |device| device as i64),
            flags: flags & (kept as u32 | INHERITED_DIRECTORY),
            answers: sought.path.len() as u32,
        };
        self.ask_with(request, &[sought.original.as_bytes(), sought.path].concat())
    }

    /// Points the guest descriptors in `targets` at a file or socket open at home, and returns how many were
    /// replaced. Blocks until the sandbox's init has done so and the previous files are closed.
    ///
    /// # Errors
    /// The file or socket cannot be opened.
    pub fn replace(&self, gift: NewDescriptor, targets: &[Target]) -> io::Result<usize> {
        let request = InitRequest {
            opcode: REPLACE,
            handle: gift.handle,
            offset: gift.offset.unwrap_or(-1),
            flags: gift.flags & PRESERVED_FLAGS,
            answers: targets.len() as u32,
            ..InitRequest::default()
        };
        self.ask_with(request, targets.as_bytes())
            .map(|count| count as usize)
    }

    /// Returns a `NETLINK_SOCK_DIAG` socket for the sandbox's network namespace. Blocks until the sandbox's
    /// init process has created the socket.
    pub fn open_sock_diag(&self) -> io::Result<OwnedFd> {
        let request = InitRequest {
            opcode: OPEN_SOCK_DIAG,
            ..InitRequest::default()
        };
        let mut channel = self.channel.lock();
        let channel = channel.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        channel.write_all(request.as_bytes())?;
        let mut answer = [0; 4];
        let received = sockets::receive_with(channel, &mut answer)?;
        channel.read_exact(&mut answer[received.count..])?;
        received
            .descriptor
            .ok_or_else(|| io::Error::from_raw_os_error(-i32::from_ne_bytes(answer)))
    }

    fn ask(&self, request: InitRequest) -> io::Result<i32> {
        self.ask_with(request, &[])
    }

    fn ask_with(&self, request: InitRequest, path: &[u8]) -> io::Result<i32> {
        let mut channel = self.channel.lock();
        let channel = channel.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        channel.write_all(request.as_bytes())?;
        channel.write_all(path)?;
        let mut answer = [0; 4];
        channel.read_exact(&mut answer)?;
        match i32::from_ne_bytes(answer) {
            number if number >= 0 => Ok(number),
            error => Err(io::Error::from_raw_os_error(-error)),
        }
    }
}

/// A server that installs descriptors in guests on request. It runs in the sandbox's init process.
#[derive(Debug)]
pub struct Helper {
    channel: UnixStream,
    listeners: HashMap<u32, KernelListener>,
    /// A directory on each FUSE connection, opened on first use for `syncfs`.
    roots: Vec<OwnedFd>,
    /// The `SCM_RIGHTS` descriptors in transit between guests, by id. Only the id travels through the socket
    /// at home; the descriptor waits here.
    kept: HashMap<u64, OwnedFd>,
}

impl AsFd for Helper {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.channel.as_fd()
    }
}

impl Helper {
    /// Creates the server that installs descriptors in guests. It runs in the sandbox's init, and reads
    /// requests from `channel`.
    pub fn new(channel: UnixStream) -> Self {
        Self {
            channel,
            listeners: HashMap::new(),
            roots: Vec::new(),
            kept: HashMap::new(),
        }
    }

    /// Reads and executes one request to the sandbox's init process, such as installing a descriptor in a
    /// guest.
    ///
    /// `hidden` is a FUSE directory whose entries represent the files that deputies hold open. `roots` holds
    /// one directory per FUSE connection, for calling `syncfs`.
    ///
    /// # Errors
    ///
    /// Fails if the process that sends the requests is gone.
    pub fn serve(&mut self, hidden: &OwnedFd, roots: &[OwnedFd]) -> io::Result<()> {
        let mut request = InitRequest::default();
        let received = sockets::receive_with(&self.channel, request.as_mut_bytes())?;
        if received.count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.channel
            .read_exact(&mut request.as_mut_bytes()[received.count..])?;

        match (request.opcode, received.descriptor) {
            (INSTALL, _) => {
                let result = self.install(&request, hidden);
                let (answer, file) = match result {
                    Ok((number, file)) => (number, Some(file)),
                    Err(error) => (-Errno::from(&error).as_raw(), None),
                };
                self.channel.write_all(&answer.to_ne_bytes())?;
                // Close after replying, so that the session does not wait for the close.
                drop(file);
            }
            (SET_DIRECT, _) => {
                let result = seccomp::set_direct(
                    Pid::from_raw(request.notification as i32),
                    request.listener as i32,
                    request.flags != 0,
                );
                let answer = result.map_or_else(|error| -Errno::from(&error).as_raw(), |()| 0);
                self.channel.write_all(&answer.to_ne_bytes())?;
            }
            (IDENTIFY_FILE, _) => {
                let start = PROBE_OFFSET + request.handle as i64;
                let result = seccomp::test_lock(
                    Pid::from_raw(request.notification as i32),
                    request.listener as i32,
                    start,
                );
                let answer = result.map_or_else(|error| -Errno::from(&error).as_raw(), |()| 0);
                self.channel.write_all(&answer.to_ne_bytes())?;
            }
            (HOLD, _) => {
                let result = pidfd::descriptor_of(
                    Pid::from_raw(request.notification as i32),
                    request.listener as i32,
                );
                let answer = result.map_or_else(
                    |error| -Errno::from(&error).as_raw(),
                    |file| {
                        self.kept.insert(request.handle, file);
                        0
                    },
                );
                self.channel.write_all(&answer.to_ne_bytes())?;
            }
            (INSTALL_HELD, _) => {
                let answer = self
                    .install_held(&request)
                    .unwrap_or_else(|error| -Errno::from(&error).as_raw());
                self.channel.write_all(&answer.to_ne_bytes())?;
                if request.offset == 0 {
                    self.kept.remove(&request.handle);
                }
            }
            (OPEN, _) => {
                let (mut original, mut path) = (0u64, vec![0; request.answers as usize]);
                self.channel.read_exact(original.as_mut_bytes())?;
                self.channel.read_exact(&mut path)?;
                let answer = self
                    .open(&request, original, &path)
                    .unwrap_or_else(|error| -Errno::from(&error).as_raw());
                self.channel.write_all(&answer.to_ne_bytes())?;
            }
            (REPLACE, _) => {
                let mut targets = vec![Target::default(); request.answers as usize];
                self.channel.read_exact(targets.as_mut_bytes())?;
                let (answer, file) = match open_object(&request, hidden) {
                    Ok(file) => (self.replace(&targets, &file), Some(file)),
                    Err(error) => (-Errno::from(&error).as_raw(), None),
                };
                self.channel.write_all(&answer.to_ne_bytes())?;
                drop(file);
            }
            (DROP_HELD, _) => {
                self.kept.remove(&request.handle);
            }
            (WRITE_OUT, _) => {
                let answer = self
                    .write_out(request.handle.into(), roots)
                    .map_or_else(|error| -Errno::from(&error).as_raw(), |()| 0);
                self.channel.write_all(&answer.to_ne_bytes())?;
            }
            (OPEN_SOCK_DIAG, _) => match open_sock_diag() {
                Ok(socket) => sockets::send_with(&self.channel, &0i32.to_ne_bytes(), socket.as_fd())?,
                Err(error) => self
                    .channel
                    .write_all(&(-Errno::from(&error).as_raw()).to_ne_bytes())?,
            },
            (ADD_LISTENER, Some(listener)) => {
                self.listeners.insert(request.listener, KernelListener(listener));
            }
            (REMOVE_LISTENER, _) => {
                self.listeners.remove(&request.listener);
            }
            _ => {}
        }
        Ok(())
    }

    fn write_out(&mut self, connections: ConnectionSet, roots: &[OwnedFd]) -> io::Result<()> {
        if self.roots.is_empty() {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            for root in roots {
                let root = rustix::fs::openat(root, c".", flags, Mode::empty())?;
                self.roots.push(root);
            }
        }
        for root in connections::select(&self.roots, connections) {
            rustix::fs::syncfs(root)?;
        }
        Ok(())
    }

    /// Replaces each target descriptor with `file`. Returns the number replaced.
    fn replace(&self, targets: &[Target], file: &OwnedFd) -> i32 {
        let replaced = targets.iter().filter(|target| {
            let listener = self.listeners.get(&target.listener);
            listener.is_some_and(|listener| {
                let cloexec = target.cloexec != 0;
                listener
                    .replace_descriptor(target.notification, file.as_fd(), cloexec, target.number)
                    .is_ok()
            })
        });
        replaced.count() as i32
    }

    fn install_held(&self, request: &InitRequest) -> io::Result<i32> {
        let listener = self
            .listeners
            .get(&request.listener)
            .ok_or(io::ErrorKind::NotFound)?;
        let file = self.kept.get(&request.handle).ok_or(io::ErrorKind::NotFound)?;
        let only_path = rustix::fs::fcntl_getfl(file)?.contains(OFlags::PATH);
        give(listener, request, file, only_path)
    }

    fn open(&self, request: &InitRequest, original: u64, path: &[u8]) -> io::Result<i32> {
        let listener = self
            .listeners
            .get(&request.listener)
            .ok_or(io::ErrorKind::NotFound)?;
        let flags = OFlags::from_bits_retain(request.flags) | OFlags::CLOEXEC;
        let only_path = flags.contains(OFlags::PATH);

        // Avoid files whose `open` blocks or has side effects, such as FIFOs and devices.
        let flags = flags
            | if only_path {
                OFlags::empty()
            } else {
                OFlags::DIRECTORY
            };
        // The path of an open file contains no symlinks, and `/proc` links could lead out of the sandbox.
        let file = rustix::fs::openat2(
            rustix::fs::CWD,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::NO_SYMLINKS,
        )?;
        let status = rustix::fs::fstat(&file)?;
        if status.st_ino != request.handle || request.offset >= 0 && status.st_dev != request.offset as u64 {
            return Err(Errno::ESTALE.into());
        }

        if !only_path {
            tie_directory(file.as_fd(), original)?;
        }
        give(listener, request, &file, only_path)
    }

    fn install(&self, request: &InitRequest, hidden: &OwnedFd) -> io::Result<(i32, OwnedFd)> {
        let listener = self
            .listeners
            .get(&request.listener)
            .ok_or(io::ErrorKind::NotFound)?;
        let file = open_object(request, hidden)?;
        let cloexec = request.flags & libc::O_CLOEXEC as u32 != 0;
        let number =
            listener.add_descriptor(request.notification, file.as_fd(), cloexec, request.answers != 0)?;
        Ok((number, file))
    }
}

/// Creates a `NETLINK_SOCK_DIAG` socket in the caller's network namespace.
pub fn open_sock_diag() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(rustix::net::netlink::SOCK_DIAG),
    )?)
}

/// Opens the FUSE file that represents a file or socket open at home. `hidden` is the directory of such
/// files.
fn open_object(request: &InitRequest, hidden: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = OFlags::from_bits_retain(request.flags) | OFlags::CLOEXEC;
    let file = rustix::fs::openat(hidden, request.handle.to_string(), flags, Mode::empty())?;
    if request.offset >= 0 {
        rustix::fs::seek(&file, SeekFrom::Start(request.offset as u64))?;
    }
    Ok(file)
}

/// Installs a duplicate of `file` in a guest that is blocked on a seccomp notification. Seccomp cannot
/// install an `O_PATH` descriptor, so if `only_path` is set, the guest gets a socket from which to receive
/// `file` (`SCM_RIGHTS`).
fn give(
    listener: &KernelListener,
    request: &InitRequest,
    file: &OwnedFd,
    only_path: bool,
) -> io::Result<i32> {
    let cloexec = request.flags & libc::O_CLOEXEC as u32 != 0;
    if only_path {
        let socket = sockets::socket_with_descriptor(file.as_fd())?;
        return listener.add_descriptor(request.notification, socket.as_fd(), cloexec, false);
    }
    listener.add_descriptor(request.notification, file.as_fd(), cloexec, false)
}
