//! The FUSE driver for home's tree. Forwards requests to home's file service and passes the replies to the
//! kernel.

pub(super) mod annotate;
mod cgroup;
mod early_locks;
mod forgets;
mod locked_files;
mod new_directories;
mod pending;
mod read_ahead;
pub mod retained;

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use afield_abi::fuse::{
    ACCESS_JOB_START, AccessRequest, Attributes, AttributesReply, CreateRequest, FLUSH_ASYNC, FileIoctl,
    FlushRequest, Opcode, OpenReply, OpenRequest, POLL_SCHEDULE_NOTIFY, PollRequest, ReleaseRequest,
    ReplyHeader, RequestHeader, WriteReply, WriteRequest, init_flag, open_reply_flag, write_flag,
};
use afield_link::frame::{FILE_ID, Kind};
use afield_linux::{Errno, Pid};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use self::annotate::{
    directory_lock, drops_lock, mark_description_lock, mark_directory, set_caller, truncates_read_only,
};
use self::early_locks::EarlyLocks;
pub use self::forgets::{forget, send_forgets};
pub use self::locked_files::{LockedFiles, PROBE_OFFSET};
use self::pending::PendingOpen;
pub use self::pending::{PendingRequest, replied};
use super::coherent::cache_flags;
use super::coherent::opens::LOCAL;
use super::connections::Connections;
use super::create_lookup::CreateLookup;
use super::deferred::{self, Inspection};
use super::owners::{Ids, Owner, Owners};
use super::page_snapshots::PageFill;
use super::write_behind::{CloseMode, WriteCompletion};
use super::{Driver, Files, INIT, Outcome, Pending, Request, contents, dev, lock, prefetch, proc};
use crate::session::Shared;

/// The FUSE driver for home's file tree.
#[derive(Debug)]
pub struct Home {
    /// The inodes of the devices and FIFOs that are mount points in the sandbox. The kernel must see their
    /// real file type. Other devices and FIFOs are presented as regular files, so that opening them reaches
    /// the deputy.
    mounted: Mutex<HashSet<u64>>,
    /// Translates the uids and gids of file owners between home and the sandbox. `None` if the sandbox's user
    /// namespace maps all of home's IDs.
    owners: Option<Owners>,
    /// True if the user who runs afield at home is root.
    privileged: bool,
    /// The kernel supports `mmap` on files opened for FUSE direct I/O.
    direct: AtomicBool,
    /// The kernel lacks `FUSE_SETXATTR_EXT` (Linux 5.13).
    has_short_setxattr: AtomicBool,
    /// Read-only file handles, whose `FLUSH` need not be sent to home.
    readers: Mutex<HashSet<u64>>,
    /// The inode and handle of each open file that home has marked with [`open_reply_flag::HAS_WRITER`].
    written_elsewhere: Mutex<BTreeSet<(u64, u64)>>,
    /// The kernel's FUSE poll handles for polled files in home's tree. Home does not report when these files
    /// become ready, so their pollers are woken periodically.
    polled: Mutex<HashSet<u64>>,
    /// The inodes on which guests have requested file locks. Closing such a file may release a lock, so the
    /// `close` must wait for home.
    locked: Mutex<HashSet<u64>>,
    /// Guests whose descriptors afield is replacing. The resulting closes must not release their record
    /// locks.
    replacing: Mutex<Vec<Pid>>,
    /// Open files that hold `flock` or open file description locks.
    pub locked_files: LockedFiles,
    /// The `flock` locks that home takes on newly created files before guests request them.
    early_locks: EarlyLocks,
    pub limit_files: cgroup::LimitFiles,
    pub retained: retained::RetainedFiles,
    pub read_ahead: read_ahead::ReadAhead,
}

/// Maximum number of FUSE poll handles to wake periodically. Home does not report when files in its tree
/// become ready, so the kernel must be made to poll again.
const POLLED_MAX: usize = 1024;

impl Home {
    /// Creates the FUSE handler for home's file tree. `ids` says which user and group IDs the sandbox's user
    /// namespace maps; `owner`, the user at home, is always among them.
    pub fn new(ids: Ids, owner: Owner) -> Self {
        Self {
            mounted: Mutex::default(),
            owners: match ids {
                Ids::Range => None,
                Ids::Below(below) => Some(Owners::new(owner, Some(below))),
                Ids::Single => Some(Owners::new(owner, None)),
            },
            privileged: owner.0 == 0,
            direct: AtomicBool::new(false),
            has_short_setxattr: AtomicBool::new(false),
            readers: Mutex::default(),
            written_elsewhere: Mutex::default(),
            polled: Mutex::default(),
            locked: Mutex::default(),
            replacing: Mutex::default(),
            locked_files: LockedFiles::default(),
            early_locks: EarlyLocks::default(),
            limit_files: cgroup::LimitFiles::default(),
            retained: retained::RetainedFiles::default(),
            read_ahead: read_ahead::ReadAhead::default(),
        }
    }

    /// Records the capabilities negotiated in `FUSE_INIT`.
    pub fn set_flags(&self, flags: u64) {
        self.direct
            .store(flags & init_flag::DIRECT_IO_ALLOW_MMAP != 0, Ordering::Relaxed);
        self.has_short_setxattr
            .store(flags & init_flag::SETXATTR_EXTENDED == 0, Ordering::Relaxed);
    }

    /// Returns whether the kernel's `SETXATTR` requests have a layout that home would misread.
    pub fn has_short_setxattr(&self) -> bool {
        self.has_short_setxattr.load(Ordering::Relaxed)
    }

    /// Decides whether a guest's `close` must wait for home to answer the FUSE `FLUSH` in `request`. Returns
    /// `Waits` if `request` is not a `FLUSH`.
    fn closing(&self, shared: &Shared, request: &Request<'_>) -> CloseMode {
        if request.opcode != Opcode::Flush {
            return CloseMode::Waits;
        }
        if request.header.pid == INIT {
            // Init only holds files on behalf of guests, and must not wait for home.
            return CloseMode::Settled;
        }

        let Ok(FlushRequest { handle, .. }) = request.record() else {
            return CloseMode::Waits;
        };
        if lock(&self.locked).contains(&request.header.inode) {
            return CloseMode::Waits;
        }
        if handle & LOCAL != 0 || lock(&self.readers).contains(&handle) {
            return CloseMode::Settled;
        }

        let write_behind = &shared.files.write_behind;
        match write_behind.closing(handle, Instant::now()) {
            CloseMode::Settled => CloseMode::Settled,
            _ if write_behind.has_lease(handle) && !sees_close_result(shared, request.header.pid) => {
                CloseMode::Settled
            }
            closing => closing,
        }
    }

    /// Updates the node's content cache and its records of open and locked files to reflect a FUSE request.
    ///
    /// Locked files are recorded because closing one must wait for home's reply.
    fn note(&self, shared: &Shared, request: &Request<'_>) {
        self.retained.note(request);
        if let Some(contents) = &shared.files.contents {
            if request.opcode == Opcode::Write && self.retained.has(request.header.inode) {
                contents.discard_written(request.header.inode);
            }
            contents.note(shared, request);
        }
        match request.opcode {
            Opcode::Ioctl if request.header.opcode == Opcode::Ioctl as u32 => {}
            Opcode::SetLock | Opcode::SetLockWait | Opcode::Ioctl => {
                lock(&self.locked).insert(request.header.inode);
            }
            Opcode::Poll => {
                if let Ok(poll) = request.record::<PollRequest>()
                    && poll.flags & POLL_SCHEDULE_NOTIFY != 0
                {
                    let mut polled = lock(&self.polled);
                    if polled.len() < POLLED_MAX {
                        polled.insert(poll.kernel_handle);
                    }
                }
            }
            Opcode::Release => {
                if let Ok(release) = request.record::<ReleaseRequest>() {
                    lock(&self.readers).remove(&release.handle);
                    lock(&self.written_elsewhere).remove(&(request.header.inode, release.handle));
                    self.locked_files.closed(release.handle);
                    self.read_ahead.released(release.handle);
                    shared.files.write_behind.released(release.handle);
                    if !shared.files.write_behind.is_mappable(request.header.inode) {
                        shared.files.unmapped(request.header.inode);
                    }
                    shared.files.proc.released(release.handle);
                }
            }
            _ => {}
        }
    }

    /// Processes home's reply to a FUSE open or create. Records the file handle, and sets the flags that tell
    /// the kernel what to cache.
    ///
    /// If home will not report changes to the file, direct I/O is selected. Revalidating cached pages would
    /// cost as much as reading them again.
    fn opened(&self, files: &Files, inode: u64, reply: &mut OpenReply, how: PendingOpen) {
        let may = reply.open_flags & open_reply_flag::BEHIND != 0;
        let has_writer = reply.open_flags & open_reply_flag::HAS_WRITER != 0;
        let is_reusable = reply.open_flags & open_reply_flag::SINGLE_USE == 0;
        reply.open_flags &= !(open_reply_flag::BEHIND
            | open_reply_flag::HAS_WRITER
            | open_reply_flag::LOCKED
            | open_reply_flag::RETAIN
            | open_reply_flag::SINGLE_USE
            | open_reply_flag::STORE_WRITES);

        let directory = how.opcode == Opcode::OpenDirectory;
        let kept = reply.open_flags & open_reply_flag::KEEP_CACHE != 0 && !how.uncached;
        if kept {
            reply.open_flags |= cache_flags(directory);
        } else {
            reply.open_flags &= !(open_reply_flag::KEEP_CACHE | open_reply_flag::CACHE_DIRECTORY);
            if !directory && self.direct.load(Ordering::Relaxed) {
                // Home itself selects direct I/O for files that are generated as they are read.
                if how.read_only && reply.open_flags & open_reply_flag::DIRECT_IO == 0 {
                    self.read_ahead.opened(reply.handle);
                }
                reply.open_flags |= open_reply_flag::DIRECT_IO;
            }
        }

        let key = how.open_key.filter(|_| kept && is_reusable);
        if let Some(handle) = key.and_then(|key| files.coherent.hold(key, reply.handle)) {
            reply.handle = handle;
        } else if how.read_only {
            lock(&self.readers).insert(reply.handle);
            if has_writer {
                lock(&self.written_elsewhere).insert((inode, reply.handle));
            }
        } else if !directory {
            files
                .write_behind
                .opened(reply.handle, inode, may, how.is_mappable, Instant::now());
        }
    }

    /// Wakes the guests that poll files in home's tree, so that the kernel polls again.
    pub fn wake_pollers(&self, connections: &Connections) {
        let polled = std::mem::take(&mut *lock(&self.polled));
        polled.into_iter().for_each(|handle| connections.wake(handle));
    }

    /// Returns whether a guest is reading a file that another process had open for writing when the guest
    /// opened it.
    pub fn is_written_elsewhere(&self, inode: u64) -> bool {
        let files = lock(&self.written_elsewhere);
        files.range((inode, 0)..=(inode, u64::MAX)).next().is_some()
    }

    /// Records that a guest moving to this node may hold locks on a file.
    pub fn note_locks(&self, inode: u64) {
        lock(&self.locked).insert(inode);
    }

    /// Whether a guest may hold a lock on this file.
    pub fn may_be_locked(&self, inode: u64) -> bool {
        lock(&self.locked).contains(&inode)
    }

    /// Sets the guests whose record locks must survive while afield replaces their descriptors. The kernel
    /// reports a replacement as a `close`, which would release those locks.
    pub fn keep_locks_of(&self, pids: Vec<Pid>) {
        *lock(&self.replacing) = pids;
    }

    /// Returns whether any guest may hold a lock, in which case closes must reach home promptly.
    pub fn has_locks(&self) -> bool {
        !lock(&self.locked).is_empty()
    }

    /// Returns whether the user at home is root. Root may perform operations at home that the node's kernel
    /// denies inside a sandbox.
    pub fn is_privileged(&self) -> bool {
        self.privileged
    }

    /// Returns the translation of file owners' uids and gids, if the sandbox does not map all of home's IDs.
    pub fn owners(&self) -> Option<&Owners> {
        self.owners.as_ref()
    }

    /// Returns the context needed to process home's reply to a FUSE request. Returns `None` if the reply
    /// needs no special handling.
    fn reply_context(&self, shared: &Shared, request: &mut Request<'_>) -> Option<PendingRequest> {
        let inner = request.header.pid;
        match request.opcode {
            Opcode::Lookup => Some(PendingRequest::Lookup {
                inner,
                proc: shared.files.proc.classify_lookup(shared, request),
                terminal: dev::tty_lookup_directory(request),
                limit_file: cgroup::sought_by(request),
            }),
            Opcode::SetLockWait => Some(PendingRequest::Wait {
                inner,
                interrupted: false,
                is_ioctl: false,
            }),
            Opcode::FileSystem => Some(PendingRequest::FileSystem { inner }),
            opcode @ (Opcode::Open | Opcode::OpenDirectory) => {
                let flags = request.record::<OpenRequest>().map_or(0, |open| open.flags);
                let key = shared.files.coherent.open_key(request);
                if let Some(contents) = &shared.files.contents {
                    contents.annotate_open(request);
                }
                Some(PendingRequest::Open(PendingOpen {
                    inner: request.header.pid,
                    ..PendingOpen::new(opcode, request.header.inode, flags, key)
                }))
            }
            Opcode::Create => {
                let flags = request.record::<CreateRequest>().map_or(0, |create| create.flags);
                let making = self.early_locks.ask(shared, request);
                Some(PendingRequest::Open(PendingOpen {
                    create: making,
                    ..PendingOpen::new(Opcode::Create, 0, flags, None)
                }))
            }
            Opcode::TemporaryFile => {
                let flags = request.record::<CreateRequest>().map_or(0, |create| create.flags);
                Some(PendingRequest::Open(PendingOpen::new(
                    Opcode::TemporaryFile,
                    0,
                    flags,
                    None,
                )))
            }
            Opcode::Flush | Opcode::Sync => {
                // Both records begin with the handle.
                let handle = request.record::<u64>().unwrap_or(0);
                let settling = shared.files.write_behind.sync_point(handle);
                Some(PendingRequest::Flushed(settling))
            }
            opcode => (self.owners.is_some() && Owners::reply_has_owners(opcode))
                .then_some(PendingRequest::Owner { opcode }),
        }
    }
}

impl Driver for Home {
    fn request(&self, shared: &Arc<Shared>, request: Request<'_>) -> Result<Outcome, Errno> {
        let locks = match request.opcode {
            Opcode::Ioctl => directory_lock(&request)?,
            _ => None,
        };
        let Some(mut bytes) = locks else {
            return self.relay(shared, request);
        };

        let (header, _) = RequestHeader::read_from_prefix(&bytes).map_err(|_| Errno::EINVAL)?;
        let asked = PendingRequest::Wait {
            inner: header.pid,
            interrupted: false,
            is_ioctl: true,
        };
        shared.files.expect(header.unique, Pending::Home(asked));
        self.relay(
            shared,
            Request {
                opcode: request.opcode,
                header,
                bytes: &mut bytes,
            },
        )
    }
}

impl Home {
    /// Answers a FUSE request on home's file tree from the node's caches, or forwards the request to home.
    pub(super) fn relay(&self, shared: &Arc<Shared>, mut request: Request<'_>) -> Result<Outcome, Errno> {
        let unique = request.header.unique;
        if let Some(outcome) = self.answer_locally(shared, &mut request)? {
            return Ok(outcome);
        }

        let found = shared.files.inspections.take(unique);
        if found.is_none()
            && let Some(outcome) = defer_for_inspection(shared, &request)
        {
            return Ok(outcome);
        }

        self.note(shared, &request);
        // `RELEASE` has no caller, and searching for one would visit every thread.
        let caller = (request.header.pid != Pid::NONE)
            .then(|| shared.guests.find_inner(request.header.pid))
            .flatten();
        let caller =
            caller.filter(|(_, pid)| request.opcode != Opcode::Flush || !lock(&self.replacing).contains(pid));
        if let Some(outcome) = self.predict(shared, &mut request, caller)? {
            return Ok(outcome);
        }

        let filling = shared.files.snapshots.filling(&request);
        let cached = match self.retained.answer(&request) {
            Some(reply) => Some(Outcome::Reply(reply)),
            None => shared.files.coherent.request(shared, &mut request)?,
        };
        match cached {
            None => {}
            Some(Outcome::Instead(bytes)) => return self.send(shared, &request, &bytes),
            Some(Outcome::Promised {
                request: promised,
                reply,
            }) => {
                self.send(shared, &request, &promised)?;
                return Ok(Outcome::Reply(reply));
            }
            Some(outcome) => {
                if let (Outcome::Reply(reply), Some(filling)) = (&outcome, filling) {
                    let data = reply.get(size_of::<ReplyHeader>()..).unwrap_or_default();
                    shared.files.snapshots.filled(filling, data);
                }
                return Ok(outcome);
            }
        }

        self.forward(shared, request, caller, found, filling)
    }

    /// Answers the requests that depend only on this driver's own state.
    fn answer_locally(
        &self,
        shared: &Arc<Shared>,
        request: &mut Request<'_>,
    ) -> Result<Option<Outcome>, Errno> {
        let unique = request.header.unique;
        if let Some(reply) = self.locked_files.answer(request) {
            return Ok(Some(Outcome::Reply(reply)));
        }
        if let Some(reply) = self.limit_files.intercept(shared, request) {
            return Ok(Some(Outcome::Reply(reply?)));
        }
        if self.early_locks.grants(shared, request) {
            self.note(shared, request);
            self.locked_files.note(request);
            return Ok(Some(Outcome::Reply(super::error_reply(unique, Errno::SUCCESS))));
        }

        match self.closing(shared, request) {
            CloseMode::Settled => {
                return Ok(Some(Outcome::Reply(super::error_reply(unique, Errno::SUCCESS))));
            }
            CloseMode::Behind => return self.close_behind(shared, request).map(Some),
            CloseMode::Waits => {}
        }

        if request.header.opcode == Opcode::Ioctl as u32
            && request
                .record()
                .is_ok_and(|control| FileIoctl::from_request(&control).is_none())
        {
            return Err(Errno::ENOTTY);
        }
        Ok(None)
    }

    /// Annotates a request from the caller's system call, and answers it if home's result is predictable.
    fn predict(
        &self,
        shared: &Arc<Shared>,
        request: &mut Request<'_>,
        caller: Option<(Pid, Pid)>,
    ) -> Result<Option<Outcome>, Errno> {
        if dev::has_no_terminal(shared, request, caller) {
            return Err(Errno::ENXIO);
        }

        if let (Some((tid, _)), Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait) =
            (caller, request.opcode)
        {
            mark_description_lock(tid, request.bytes);
            if request.opcode != Opcode::GetLock {
                self.locked_files.note(request);
            }
        }
        if let (Some((tid, pid)), Opcode::Access) = (caller, request.opcode)
            && mark_directory(tid, request.bytes)
            && shared.guests.process(pid) == Some(false)
        {
            return initial_chdir(shared, pid, request).map(Some);
        }

        if let (Some((_, pid)), Opcode::Lookup) = (caller, request.opcode)
            && let Some(reply) = proc::look_up_own(shared, request, pid)
        {
            return Ok(Some(Outcome::Reply(reply)));
        }
        if let Some(reply) = caller.and_then(|caller| new_directories::answer(shared, request, caller)) {
            return Ok(Some(Outcome::Reply(reply)));
        }
        if let Some(attributes) = shared.files.coherent.predict_attributes(request)
            && shared.files.write_behind.set(request, Instant::now())
        {
            return self.set_behind(shared, request, caller, attributes).map(Some);
        }
        Ok(None)
    }

    /// Sends home a request that [`Coherence`](super::coherent::Coherence) has recorded as in flight, unless a
    /// prefetched reply or the content cache answers it.
    fn forward(
        &self,
        shared: &Arc<Shared>,
        mut request: Request<'_>,
        caller: Option<(Pid, Pid)>,
        found: Option<Inspection>,
        filling: Option<PageFill>,
    ) -> Result<Outcome, Errno> {
        let unique = request.header.unique;
        if request.opcode == Opcode::Write {
            return self.write(shared, request, caller);
        }
        if drops_lock(&mut request) {
            // An unlock cannot fail, and home executes it before any later request.
            shared.files.coherent.untrack(unique);
            set_caller(&mut request, caller);
            self.send(shared, &request, request.bytes)?;
            return Ok(Outcome::Reply(super::error_reply(unique, Errno::SUCCESS)));
        }

        let is_sought = found.is_some();
        if request.opcode == Opcode::Read
            && let Some(Inspection::NodeText(half)) = found
            && let Some(read) = shared.files.proc.reads(shared, &mut request, half)
        {
            match read {
                proc::Read::Merge(reading) => shared
                    .files
                    .expect(unique, Pending::Home(PendingRequest::Merge(reading))),
                proc::Read::Rest(text) => {
                    shared.files.coherent.untrack(unique);
                    return Ok(Outcome::Reply(super::data_reply(unique, &[&text])));
                }
            }
        }
        if let Some(filling) = filling {
            // The data must pass through the session so that the pages can be snapshotted.
            shared
                .files
                .expect(unique, Pending::Home(PendingRequest::Fill(filling)));
            set_caller(&mut request, caller);
            return self.send(shared, &request, request.bytes);
        }

        if let Some(asked) = self.reply_context(shared, &mut request) {
            shared.files.expect(unique, Pending::Home(asked));
        }
        if let Some(outcome) = prefetch::answer(shared, &request) {
            return Ok(outcome);
        }
        if !is_sought && let Some(sought) = CreateLookup::by(shared, &request) {
            shared.files.take(unique);
            shared.files.coherent.untrack(unique);
            return Ok(sought.resolve(shared, &request));
        }

        match self.read_ahead.read(shared, &mut request) {
            None => {}
            Some(read_ahead::Step::Reply(reply)) => {
                shared.files.coherent.untrack(unique);
                return Ok(Outcome::Reply(reply));
            }
            Some(read_ahead::Step::Enlarged(read)) => {
                shared
                    .files
                    .expect(unique, Pending::Home(PendingRequest::Enlarged(read)));
                set_caller(&mut request, caller);
                return self.send(shared, &request, request.bytes);
            }
        }

        set_caller(&mut request, caller);
        if request.opcode == Opcode::Read
            && let Some(contents) = &shared.files.contents
            && let Some(outcome) = self.read_cached(shared, contents, &mut request)
        {
            return outcome;
        }
        self.send(shared, &request, request.bytes)
    }

    /// Sends a `WRITE` home, and answers it at once if write-behind is allowed.
    fn write(
        &self,
        shared: &Arc<Shared>,
        mut request: Request<'_>,
        caller: Option<(Pid, Pid)>,
    ) -> Result<Outcome, Errno> {
        let RequestHeader { unique, inode, .. } = request.header;
        let files = &shared.files;
        if files.snapshots.has(inode)
            && let Some(reply) = self.write_stored(shared, &request)?
        {
            return Ok(Outcome::Reply(reply));
        }

        let completion = files.write_behind.write(&mut request, Instant::now());
        set_caller(&mut request, caller);
        let settling = match completion.inspect_err(|_| files.coherent.untrack(unique))? {
            Some(WriteCompletion::Answer(reply)) => {
                files.coherent.untrack(unique);
                let coalesce = || {
                    files
                        .coalescer
                        .send(&shared.writer, request.bytes, Instant::now())
                };
                if self.retained.has(inode) || !coalesce().map_err(|_| Errno::EIO)? {
                    self.send(shared, &request, request.bytes)?;
                }
                files.coherent.sent_behind(&request);
                return Ok(Outcome::Reply(reply));
            }
            Some(WriteCompletion::Wait(settling)) => Some(settling),
            None => None,
        };

        files.coherent.written_at_home(inode);
        files.expect(unique, Pending::Home(PendingRequest::Write { settling }));
        self.send(shared, &request, request.bytes)
    }

    /// Lets a guest's `close` return at once, and sends its FUSE `FLUSH` to home without waiting. Home's
    /// reply confirms that it has executed the earlier writes.
    fn close_behind(&self, shared: &Arc<Shared>, request: &mut Request<'_>) -> Result<Outcome, Errno> {
        let closed = Ok(Outcome::Reply(super::error_reply(
            request.header.unique,
            Errno::SUCCESS,
        )));
        let FlushRequest { handle, .. } = request.record()?;
        let settling = shared.files.write_behind.sync_point(handle);
        self.note(shared, request);
        let caller = shared.guests.find_inner(request.header.pid);

        let own = shared.files.coherent.new_request_id();
        request.header.unique = own;
        if let Ok((header, body)) = RequestHeader::mut_from_prefix(request.bytes)
            && let Ok((flush, _)) = FlushRequest::mut_from_prefix(body)
        {
            header.unique = own;
            flush.flags |= FLUSH_ASYNC;
        }
        if shared.files.coherent.request(shared, request)?.is_some() {
            return closed;
        }

        shared
            .files
            .expect(own, Pending::Home(PendingRequest::Flushed(settling)));
        set_caller(request, caller);
        self.send(shared, request, request.bytes)?;
        closed
    }

    /// Answers a `SETATTR` that is certain to succeed, and sends it home without waiting. The predicted
    /// attributes in the reply are uncacheable, so the kernel fetches the real ones when needed.
    fn set_behind(
        &self,
        shared: &Shared,
        request: &mut Request<'_>,
        caller: Option<(Pid, Pid)>,
        attributes: Attributes,
    ) -> Result<Outcome, Errno> {
        set_caller(request, caller);
        self.send(shared, request, request.bytes)?;
        shared.files.coherent.set_behind(shared, request, &attributes);
        let reply = AttributesReply {
            valid: 0,
            valid_nanoseconds: 0,
            padding: 0,
            attributes,
        };
        Ok(Outcome::Reply(super::data_reply(
            request.header.unique,
            &[reply.as_bytes()],
        )))
    }

    /// Handles a FUSE `WRITE` to a file that guests may have memory-mapped.
    ///
    /// When the kernel writes back partly modified pages, only the modified bytes are sent home. The function
    /// then returns the reply for the kernel without waiting. For any other write it returns `None`, and the
    /// caller must forward the request.
    fn write_stored(&self, shared: &Arc<Shared>, request: &Request<'_>) -> Result<Option<Vec<u8>>, Errno> {
        let record: WriteRequest = request.record()?;
        let data = &request.body()[size_of::<WriteRequest>()..];
        let (inode, snapshots) = (request.header.inode, &shared.files.snapshots);
        if record.write_flags & write_flag::CACHE == 0 || self.retained.is_unshared(inode) {
            snapshots.written(inode, record.offset, data);
            return Ok(None);
        }

        let stored = snapshots.modified_ranges(inode, record.offset, data);
        let is_all = stored.iter().any(|range| range.len() == data.len());
        if is_all || !shared.files.write_behind.knows(record.handle, inode) {
            return Ok(None);
        }

        shared.files.coherent.untrack(request.header.unique);
        for range in stored {
            let part = &data[range.clone()];
            let header = RequestHeader {
                length: (size_of::<RequestHeader>() + size_of::<WriteRequest>() + part.len()) as u32,
                unique: shared.files.coherent.new_request_id(),
                pid: Pid::NONE,
                ..request.header
            };
            let record = WriteRequest {
                offset: record.offset + range.start as u64,
                size: part.len() as u32,
                ..record
            };
            let mut bytes = [header.as_bytes(), record.as_bytes(), part].concat();
            let mut request = Request {
                opcode: Opcode::Write,
                header,
                bytes: &mut bytes,
            };
            // Page writeback is always asynchronous.
            shared.files.write_behind.write(&mut request, Instant::now())?;
            self.send(shared, &request, request.bytes)?;
            shared.files.coherent.sent_behind(&request);
        }

        let reply = WriteReply {
            size: record.size,
            padding: 0,
        };
        Ok(Some(super::data_reply(
            request.header.unique,
            &[reply.as_bytes()],
        )))
    }

    /// Serves a read from the content cache, or fetches the data from home so that it can be cached.
    fn read_cached(
        &self,
        shared: &Arc<Shared>,
        contents: &contents::ContentCache,
        request: &mut Request<'_>,
    ) -> Option<Result<Outcome, Errno>> {
        let unique = request.header.unique;
        let (step, flights) = contents.read(request);
        let outcome = match step {
            contents::Step::Pass => return None,
            contents::Step::Reply(reply) => {
                shared.files.coherent.untrack(unique);
                Ok(Outcome::Reply(reply))
            }
            contents::Step::Later => Ok(Outcome::Later),
            contents::Step::Ask(reading) => {
                shared
                    .files
                    .expect(unique, Pending::Home(PendingRequest::Read(reading)));
                self.send(shared, request, request.bytes)
            }
        };
        contents::send_readahead(shared, contents, flights, request.bytes);
        Some(outcome)
    }

    fn send(&self, shared: &Shared, request: &Request<'_>, bytes: &[u8]) -> Result<Outcome, Errno> {
        let coherent = &shared.files.coherent;
        coherent.asks_home(request.opcode, request.header.inode);
        let unique = RequestHeader::read_from_prefix(bytes).map_or(0, |(header, _)| header.unique);
        let contents = shared.files.contents.as_ref();
        let conditional = contents.and_then(|contents| contents.make_conditional(bytes));
        match self
            .retained
            .send(shared, conditional.as_deref().unwrap_or(bytes))
        {
            Ok(()) => Ok(Outcome::Later),
            Err(error) => {
                debug!("relaying {:?}: {error}", request.opcode);
                shared.files.take(unique);
                shared.files.coherent.untrack(unique);
                Err(Errno::EIO)
            }
        }
    }
}

/// Returns whether a thread that is closing a file will see the result. Returns false for an implicit close
/// during exit or `execve`.
///
/// An implicit close need not wait for pending writes. Those writes always reach home before any later
/// message from the process or its parent.
fn sees_close_result(shared: &Shared, inner: Pid) -> bool {
    let caller = shared.guests.find_inner(inner);
    caller.is_none_or(|(tid, _)| afield_linux::proc::has_program(tid))
}

/// Lets a new job's initial `chdir` succeed without waiting for home. The deputy is already in the requested
/// directory. Home is notified but does not reply.
fn initial_chdir(shared: &Shared, pid: Pid, request: &mut Request<'_>) -> Result<Outcome, Errno> {
    let unique = request.header.unique;
    if let Ok((header, body)) = RequestHeader::mut_from_prefix(request.bytes)
        && let Ok((access, _)) = AccessRequest::mut_from_prefix(body)
    {
        header.pid = pid;
        access.mask |= ACCESS_JOB_START;
    }
    let sent = shared
        .writer
        .write_frame(Kind::File, unique | FILE_ID, &[request.bytes]);
    sent.map_err(|_| Errno::EIO)?;
    Ok(Outcome::Reply(super::error_reply(unique, Errno::SUCCESS)))
}

/// Returns whether any guest is executing the given home inode.
fn is_executed(shared: &Shared, inode: u64) -> bool {
    let mut leaders = shared.guests.leaders().into_iter();
    leaders.any(|(_, thread)| super::path_walk::inode_of(shared, thread, "exe") == Some(inode))
}

/// Postpones a request whose answer requires inspecting guests, which the FUSE thread must not do.
fn defer_for_inspection(shared: &Arc<Shared>, request: &Request<'_>) -> Option<Outcome> {
    if truncates_read_only(request) {
        let inode = request.header.inode;
        // The kernel would check for `ETXTBSY` only after home has truncated the file.
        let inspect = move |shared: &Shared| match is_executed(shared, inode) {
            true => Err(Errno::ETXTBSY),
            false => Ok(Inspection::Unexecuted),
        };
        return Some(deferred::defer(shared, request, inspect));
    }

    let (leader, file) = shared.files.proc.merged_file_of(shared, request)?;
    let inspect = move |shared: &Shared| Ok(Inspection::NodeText(file.of_node(&shared.guests, leader)));
    Some(deferred::defer(shared, request, inspect))
}
