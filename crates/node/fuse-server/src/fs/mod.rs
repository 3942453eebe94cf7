//! The FUSE server for the root file system that guests see.
//!
//! Each request is dispatched to a module by its inode ID:
//!
//! | IDs | module | inodes |
//! |---|---|---|
//! | below [`PROC`] | [`home`] | home's tree; requests are forwarded to home |
//! | [`PROC`] | [`proc`] | `/proc` entries that depend on the caller |
//! | [`SPECIAL`] | [`handles`], created by [`dev`] | FIFOs and devices in home's tree, opened by the deputy |
//! | [`HANDLE`], [`HIDDEN`] | [`handles`] | the objects behind inherited descriptors, and their directory |
//!
//! The server has several FUSE mounts ([`connections`]), because home has several file systems. [`afield_file_client`]
//! manages the node's caches of home's files.
//!
//! **Closed files.** Home must close a guest's files before it handles the guest's exit. Otherwise locks
//! would stay held, and newly written programs could not be executed. The kernel sends `RELEASE`
//! asynchronously, so the `readers` keep its order, and queued requests are sent home ahead of the
//! exit. Home closes locked or writable files in the order received.
//!
//! **Working directories.** A deputy has the same working directory as its guest. Home changes the deputy's
//! directory before answering the last FUSE request of a `chdir`. The node answers `getcwd` itself only if
//! home watches every component of the path for changes. `chroot` runs in the deputy first, so that home's
//! kernel checks the permission.
//!
//! **Inspecting processes.** A thread that serves FUSE requests must not read `stat`, `maps`, `exe` or `fd/N`
//! in `/proc/PID` if that process may be in `execve`. The read could deadlock: `execve` blocks such reads
//! while it closes descriptors, and each close waits for the FUSE server. The `deferred` module does such
//! reads on another thread. A reader may do them only without a turn, and while another reader is free.

mod barrier;
mod call_kind;
pub mod contents;
pub mod deferred;
pub mod delivery;
pub mod dev;
pub mod epoll;
pub mod exits;
mod expiry;
pub mod handles;
pub mod home;
mod lanes;
pub mod mapped;
pub mod mount_points;
pub mod pacing;
pub mod path_walk;
pub mod proc;
pub mod programs;
mod readers;
pub mod receipts;
mod revalidate;
mod snapshot_file;
pub mod spool;
mod terminal;
mod timeout;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use afield_abi::fuse::{
    Attributes, AttributesReply, CopyRangeRequest, EXPIRE_ONLY_MINOR, InitReply, InitRequest,
    InterruptRequest, Opcode, ROOT_INODE, ReplyHeader, RequestHeader, StatxReply, VERSION_MAJOR,
    VERSION_MINOR, init_flag,
};
use afield_content_cache::Store;
use afield_file_client::request::header_of;
pub use afield_file_client::request::{Request, data_reply, error_reply};
pub use afield_fuse_device::{
    HANDLE, HIDDEN, OWN_DEVICES, PROC, REQUEST_BYTES, RESERVED_BITS, SPECIAL, TRANSFER_BYTES_MAX,
    connections, grafts, notifier, owners, revalidator,
};
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_link::frame::FILE_ID;
use afield_link::stream::LinkError;
use afield_link::wire::{self, HandleReply, MountPoint};
use afield_linux::{Errno, Pid};
use afield_sync::{Condvar, Mutex};
use tracing::warn;
use zerocopy::{FromBytes, IntoBytes};

use crate::session::Shared;
use connections::{Connections, connection_of};
use handles::PendingOperation;
pub use readers::drain_requests;

/// What the FUSE server must do next, after a `Driver` has handled a request from the kernel.
#[derive(Debug)]
pub enum Outcome {
    /// Send this complete reply to the kernel.
    Reply(Vec<u8>),
    /// Send the kernel nothing now. The FUSE request is answered later, or needs no reply.
    Later,
    /// The reply depends on a guest's descriptors, which must not be inspected during a turn.
    Close(handles::Closing),
}

/// A handler for FUSE requests. Each implementation serves one range of inode IDs, such as those of home's
/// file tree.
pub trait Driver {
    /// Serves a FUSE request from the node's kernel.
    ///
    /// Must not wait for home, because other requests wait for this one. Must not access guest memory,
    /// because a page fault could be one of those.
    ///
    /// # Errors
    /// Returns the positive errno to reply with.
    fn request(&self, shared: &Arc<Shared>, request: Request<'_>) -> Result<Outcome, Errno>;
}

/// The capabilities that the server requests in its `FUSE_INIT` reply.
const FLAGS: u64 = init_flag::ASYNC_READ
    | init_flag::POSIX_LOCKS
    | init_flag::ATOMIC_O_TRUNC
    | init_flag::BIG_WRITES
    | init_flag::DONT_MASK
    | init_flag::FLOCK_LOCKS
    | init_flag::AUTO_INVALIDATE_DATA
    | init_flag::DO_READDIRPLUS
    | init_flag::READDIRPLUS_AUTO
    | init_flag::ASYNC_DIRECT_IO
    | init_flag::PARALLEL_DIRECTORY_OPERATIONS
    // Home's kernel clears set-ID bits and file capabilities. With `V2`, the node's kernel does not query
    // capabilities on every write.
    | init_flag::HANDLE_KILLPRIV
    | init_flag::HANDLE_KILLPRIV_V2
    | init_flag::MAX_PAGES
    | init_flag::SETXATTR_EXTENDED
    | init_flag::INIT_EXTENDED
    | init_flag::DIRECT_IO_ALLOW_MMAP;

/// The pid of the sandbox's init process, as seen inside the sandbox.
pub const INIT: Pid = Pid::INIT;

/// The state of the FUSE server.
#[derive(Debug)]
pub struct Files {
    /// The sandbox's FUSE connections.
    pub connections: Connections,
    readers: readers::Readers,
    /// Held while a request is served, unless that is [local](afield_file_client::Client::is_local).
    lanes: lanes::Lanes,
    pacer: pacing::Pacer,
    /// The requests on descriptors that await a deputy's reply, by request ID.
    operations: Mutex<HashMap<u64, PendingOperation>>,
    /// The part of the FUSE server that serves home's file tree.
    pub home: home::Home,
    /// The sandbox's mount points in home's tree.
    pub mount_points: mount_points::MountPoints,
    /// Directory entries that the FUSE server adds to home's tree, so that guests can reach the node's
    /// devices and driver files.
    pub grafts: grafts::Grafts,
    /// Holds back FUSE requests until earlier stores to shared writable mappings have been sent home.
    pub mapped: mapped::MappingBarrier,
    /// The cache of file contents, if enabled on this node.
    pub contents: Option<contents::DiskCache>,
    /// The part of the FUSE server that serves descriptors held open at home, such as sockets and inherited
    /// files.
    pub handles: handles::Handles,
    fdinfo: handles::fdinfo::Snapshots,
    /// The proxy inodes for home's devices and FIFOs. Each looks like a regular file, because the node's
    /// kernel would open a real device or FIFO locally instead of asking the FUSE server.
    pub special: dev::SpecialFiles,
    /// Information about guests, gathered by a worker thread for deferred FUSE requests. The FUSE server's
    /// thread cannot gather it: inspecting a process that is in `execve` could deadlock.
    pub inspections: deferred::InspectionResults,
    /// The part of the FUSE server that serves process-specific `/proc` entries, such as `/proc/self`.
    pub proc: proc::Proc,
    programs: programs::Programs,
    /// Held while a frame from home is handled; see [`delivery::Delivery`].
    delivery: Mutex<delivery::Delays>,
    delay_ended: Condvar,
    barrier: barrier::Barrier,
    expiry: expiry::Expiry,
    /// Admits writes while home is away.
    pub spool: spool::Spool,
    exits: exits::Exits,
    pub receipts: receipts::Receipts,
    revalidation: revalidate::Revalidation,
}

impl Files {
    /// Creates the FUSE server for a sandbox. `owner` is the uid and gid of the user at home, `store` is the
    /// disk cache of file contents.
    pub fn new(
        connections: Connections,
        ids: owners::Ids,
        owner: owners::Owner,
        store: Option<Store>,
    ) -> Self {
        Self {
            connections,
            readers: readers::Readers::default(),
            lanes: lanes::Lanes::default(),
            pacer: pacing::Pacer::default(),
            operations: Mutex::default(),
            home: home::Home::new(ids, owner, store.is_some()),
            mount_points: mount_points::MountPoints::default(),
            grafts: grafts::Grafts::default(),
            mapped: mapped::MappingBarrier::default(),
            expiry: expiry::Expiry::new(),
            spool: spool::Spool::default(),
            exits: Default::default(),
            receipts: receipts::Receipts::default(),
            contents: store.map(contents::DiskCache::new),
            handles: handles::Handles::new(owner),
            fdinfo: handles::fdinfo::Snapshots::default(),
            special: dev::SpecialFiles::default(),
            inspections: deferred::InspectionResults::default(),
            proc: proc::Proc::default(),
            programs: programs::Programs::default(),
            delivery: Mutex::default(),
            delay_ended: Condvar::new(),
            barrier: barrier::Barrier::default(),
            revalidation: revalidate::Revalidation::default(),
        }
    }

    /// Records that home's file systems are about to be mounted at `points` in the sandbox.
    pub fn begin_mounts(&self, points: &[MountPoint]) {
        self.mount_points.begin(points);
        self.home.client().begin_mounts();
    }

    fn driver(&self, inode: u64) -> &dyn Driver {
        if inode & (HANDLE | HIDDEN | SPECIAL) != 0 {
            &self.handles
        } else if inode & PROC != 0 {
            &self.proc
        } else {
            &self.home
        }
    }

    /// Writes a FUSE reply, including its header, to the node's kernel.
    pub fn reply(&self, reply: &[u8]) {
        self.programs.note_reply(reply);
        self.handles.transfers.note_reply(reply);
        match self
            .connections
            .reply(self.grafts.edit(reply).as_deref().unwrap_or(reply))
        {
            Ok(()) => {}
            // The caller was killed, or the mount is gone.
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::NODEV) => {}
            Err(error) => {
                warn!("reply of {} bytes to FUSE: {error}", reply.len());
                // The kernel rejected the reply. Send an error so that the caller does not hang.
                if let Ok((header, _)) = ReplyHeader::read_from_prefix(reply)
                    && header.error == 0
                    && header.unique != 0
                {
                    self.reply(&error_reply(header.unique, Errno::EIO));
                }
            }
        }
    }

    /// Returns the ID of the open file at home that `inode` represents. Guests reach home's open
    /// sockets, pipes and files through proxy inodes; any other inode yields `None`.
    pub fn object_of(&self, inode: u64) -> Option<u64> {
        if inode & HANDLE != 0 {
            Some(inode & !HANDLE)
        } else {
            self.special.handle(inode)
        }
    }

    /// Returns the inode that the pending FUSE request `unique` pages in or writes back. Returns `None`
    /// unless the request is paging I/O on a memory-mapped file that a deputy holds open.
    pub fn pages_of(&self, unique: u64) -> Option<u64> {
        self.operations.lock().get(&unique)?.pages_of()
    }

    fn expect(&self, unique: u64, pending: PendingOperation) {
        self.operations.lock().insert(unique, pending);
    }

    fn take(&self, unique: u64) -> Option<PendingOperation> {
        self.operations.lock().remove(&unique)
    }

    /// Records the poll events that home reports for a file or socket, and wakes the processes polling it.
    pub fn ready(&self, pid: Pid, handle: u64, sample: handles::ReadinessSample) {
        self.handles.notify_ready(handle, pid, sample);
        self.wake(handle);
    }

    /// Wakes the processes that are polling a file or socket held open at home.
    pub fn wake(&self, handle: u64) {
        for kernel_handle in self.handles.take_watchers(handle) {
            for _ in 0..self.handles.poller_count(handle) {
                self.connections.wake(kernel_handle);
            }
        }
    }

    /// Makes the kernel poll again what guest `pid`, which has ended, has polled. Its deputy reports no more events, but its
    /// registrations last as long as other guests have the file and the `epoll` instance.
    pub fn end_polls_of(&self, pid: Pid) {
        self.handles
            .remove_poller(pid)
            .into_iter()
            .for_each(|handle| self.wake(handle));
    }

    /// Unblocks guest `pid` so that it can be killed. Answers `EINTR` to the guest's pending FUSE requests on
    /// descriptors held at home, such as sockets.
    pub fn end_requests_of(&self, pid: Pid) {
        let mut operations = self.operations.lock();
        let ended = operations.extract_if(|_, operation| operation.pid == pid);
        let ended: Vec<u64> = ended
            .filter_map(|(unique, operation)| operation.waiting(unique))
            .collect();
        drop(operations);

        self.handles.mapped.ended(pid);
        for unique in ended {
            self.handles.streams.abandon(unique | FILE_ID);
            self.reply(&error_reply(unique, Errno::EINTR));
        }
    }

    /// Answers the FUSE request `unique` with the result of the deputy's I/O. The deputy does the I/O for
    /// sockets, pipes and files that are held open at home. Does nothing if the requesting guest has been
    /// killed.
    pub fn handle_replied(&self, shared: &Arc<Shared>, unique: u64, payload: &[u8]) -> Result<(), LinkError> {
        wire::split::<HandleReply>(payload, "reply to an operation")?;
        match self.take(unique) {
            Some(asked) => handles::replied(shared, unique, asked, payload),
            // The calling process has been killed in the meantime.
            _ => Ok(()),
        }
    }
}

/// Starts the threads that serve FUSE requests, and those that work for the file client.
pub fn start(shared: &Arc<Shared>) -> io::Result<()> {
    readers::start(shared)?;
    pacing::start(shared)?;
    home::start(shared)?;
    contents::start(shared)
}

/// Serves a FUSE request that was postponed earlier.
fn serve_again(shared: &Arc<Shared>, bytes: &mut [u8]) {
    if let Some(request) = Request::parse(bytes) {
        let (opcode, header) = (request.opcode, request.header);
        let outcome = shared.files.lanes.run(None, || serve_one(shared, request));
        complete(shared, (opcode, &header), outcome);
    }
}

/// Answers `GETATTR` or `STATX` for a file that the node provides. The kernel sends the latter if the caller asks for the birth time.
fn attributes_reply(request: &Request<'_>, attributes: Attributes) -> Vec<u8> {
    let unique = request.header.unique;
    if request.opcode == Opcode::Statx {
        let reply = StatxReply {
            statx: afield_file_client::basic_status(&attributes),
            ..StatxReply::default()
        };
        return data_reply(unique, &[reply.as_bytes()]);
    }

    let reply = AttributesReply {
        attributes,
        ..AttributesReply::default()
    };
    data_reply(unique, &[reply.as_bytes()])
}

/// Makes the system calls that serving a request has left. They need no turn.
fn complete(
    shared: &Arc<Shared>,
    (opcode, header): (Opcode, &RequestHeader),
    outcome: Result<Outcome, Errno>,
) {
    use Opcode::{Access, Open, OpenDirectory, Read, Release, SetLock, SetLockWait};

    // Requests for which no guest waits can share a write with later ones.
    let is_awaited = match opcode {
        Release => shared.files.home.has_locks(),
        Access | Open | OpenDirectory | Read | SetLock | SetLockWait => true,
        _ => matches!(outcome, Ok(Outcome::Later)),
    };
    match is_awaited || shared.writer.has_full_batch() {
        true => home::send_held(shared),
        false => shared.writer.schedule_held(),
    }

    match outcome {
        Ok(Outcome::Reply(reply)) => pacing::reply(shared, header, reply),
        Ok(Outcome::Later) => {}
        Ok(Outcome::Close(closing)) => closing.postpone(shared),
        Err(errno) => shared.files.reply(&error_reply(header.unique, errno)),
    }
}

fn serve_one(shared: &Arc<Shared>, request: Request<'_>) -> Result<Outcome, Errno> {
    let files = &shared.files;
    if let Some(body) = files
        .grafts
        .answer(request.opcode, &request.header, request.body())
    {
        return Ok(Outcome::Reply(data_reply(request.header.unique, &[&body?])));
    }

    if request.opcode == Opcode::Read && request.header.inode & (HANDLE | SPECIAL) != 0 {
        home::note_receive(shared);
    }
    if request.opcode == Opcode::Write && request.header.inode & (HANDLE | SPECIAL) == 0 {
        files.handles.transfers.note_request(shared, &request.header);
    }
    match request.opcode {
        Opcode::Init => initialise(files, &request),
        Opcode::Interrupt => {
            interrupt(shared, &request);
            Ok(Outcome::Later)
        }
        Opcode::Destroy => Ok(Outcome::Later),
        Opcode::SetExtended if files.home.has_short_setxattr() => Err(Errno::EOPNOTSUPP),
        // These may cover inodes of several drivers, but only home keeps lookup counts.
        Opcode::Forget | Opcode::BatchForget => {
            home::forget(shared, &request);
            Ok(Outcome::Later)
        }
        _ if files.revalidation.wants(&request) => files.answer_revalidation(&request),
        // The roots of additional connections are synthetic directories, in which init looks up what to
        // mount.
        _ if files.mount_points.wants(&request) => mount_points::request(shared, request),
        Opcode::Lookup
            if request.header.inode == ROOT_INODE && request.name()? == HIDDEN_DIRECTORY.as_bytes() =>
        {
            Ok(Outcome::Reply(handles::hidden_entry(request.header.unique)))
        }
        Opcode::Lookup if files.proc.wants(shared, &request) => files.proc.request(shared, request),
        // Home can copy only between files in its tree. On `EXDEV` the kernel does the copy itself.
        Opcode::CopyRange | Opcode::CopyRange64 if copies_own(&request)? => Err(Errno::EXDEV),
        _ => files.driver(request.header.inode).request(shared, request),
    }
}

/// Returns whether either file of a FUSE `copy_file_range` is a synthetic inode. The node creates such inodes
/// itself, for example to represent a descriptor inherited from home.
fn copies_own(request: &Request<'_>) -> Result<bool, Errno> {
    let copy: CopyRangeRequest = request.record()?;
    Ok((request.header.inode | copy.inode_out) & RESERVED_BITS != 0)
}

fn initialise(files: &Files, request: &Request<'_>) -> Result<Outcome, Errno> {
    // Before Linux 5.17, the request ends after `flags`.
    let mut asked = InitRequest::default();
    let length = request.body().len().min(size_of::<InitRequest>());
    asked.as_mut_bytes()[..length].copy_from_slice(&request.body()[..length]);
    if asked.major != VERSION_MAJOR {
        return Err(Errno::EPROTO);
    }

    let offered = u64::from(asked.flags) | u64::from(asked.flags2) << 32;
    // Link targets are immutable except in `/proc` and similar file systems, so cache them only if those are
    // on other connections.
    let has_fixed_links = connection_of(request.header.unique) == 0
        && files.mount_points.have_own_connections(files.connections.count());
    let links = if has_fixed_links {
        init_flag::CACHE_SYMLINKS
    } else {
        0
    };
    let flags = (FLAGS | links) & offered;
    files.home.set_kernel(flags, asked.minor >= EXPIRE_ONLY_MINOR);

    let reply = InitReply {
        major: VERSION_MAJOR,
        minor: VERSION_MINOR.min(asked.minor),
        max_readahead: asked.max_readahead,
        flags: flags as u32,
        flags2: (flags >> 32) as u32,
        // `RELEASE` is a background request. It must not be throttled, or later requests would overtake it.
        max_background: u16::MAX,
        congestion_threshold: u16::MAX,
        max_write: TRANSFER_BYTES_MAX as u32,
        // Each piece of a `writev` takes a page of the request, so larger pages must not lower this number.
        // `max_write` and the mount's `max_read` limit the bytes.
        max_pages: (TRANSFER_BYTES_MAX as u64 / afield_linux::arch::PAGE_BYTES_MIN) as u16,
        time_granularity: 1,
        ..InitReply::default()
    };
    Ok(Outcome::Reply(data_reply(
        request.header.unique,
        &[reply.as_bytes()],
    )))
}

/// Handles `FUSE_INTERRUPT`. If the interrupted FUSE request was forwarded to home and may block there, asks
/// home to cancel it.
fn interrupt(shared: &Arc<Shared>, request: &Request<'_>) {
    let Ok(InterruptRequest { unique }) = request.record() else {
        return;
    };
    let operation = shared
        .files
        .operations
        .lock()
        .get_mut(&unique)
        .map(PendingOperation::interrupt);
    if operation.unwrap_or_else(|| shared.files.home.client().handle_interrupt(unique)) {
        shared.cancel(unique | FILE_ID);
    }
}
