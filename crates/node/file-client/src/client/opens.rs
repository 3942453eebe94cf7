//! The stages that open and close files, and that translate the node's file handles into home's.

use std::time::Duration;

use afield_abi::fuse::{
    Attributes, FLUSH_ASYNC, FlushRequest, IoctlRequest, LOCK_FLOCK, LOCK_OFD, LockRequest, OPEN_ASYNC,
    OPEN_FOR_EXECUTION, Opcode, OpenReply, OpenRequest, ReleaseRequest, RequestHeader, open_reply_flag,
    release_flag,
};
use afield_fuse_device::connections::connection_of;
use afield_link::shortcuts::Shortcut;
use afield_linux::arch::LARGE_FILE;
use afield_linux::{Errno, Pid, Timer};
use zerocopy::IntoBytes;

use super::stages::{Exchange, Step};
use super::{Client, Event, Question};
use crate::caches::opens::{ExclusiveHandle, LOCAL, OpenKey};
use crate::inodes::InodeEvent;
use crate::request::{Request, data_reply, error_reply, open_in};
use crate::table::{Entry, PendingOpen, Purpose};
use crate::write_behind::CloseMode;

/// The `open` flags that make no difference to the open file at home. Read-only opens with only these flags
/// can share one cached file handle.
const PLAIN_FLAGS: u32 = (libc::O_NONBLOCK | libc::O_DIRECTORY | libc::O_NOFOLLOW | libc::O_CLOEXEC) as u32
    | LARGE_FILE
    | OPEN_FOR_EXECUTION;

/// How long home keeps a file open for reuse after guests stop using it. An `inotify`
/// watcher at home sees the close event that much later.
const IDLE_TIME_MAX: Timer = Timer::new("idle-files", Duration::from_secs(5), Duration::from_secs(1));

/// Returns the open flags for a file or directory whose contents home has declared cacheable.
fn cache_flags(is_directory: bool) -> u32 {
    match is_directory {
        true => open_reply_flag::KEEP_CACHE | open_reply_flag::CACHE_DIRECTORY,
        false => open_reply_flag::KEEP_CACHE,
    }
}

pub(super) fn open_reply(handle: u64, open_flags: u32) -> OpenReply {
    OpenReply {
        handle,
        open_flags,
        backing: 0,
    }
}

/// The result of [`Client::handle_local`].
#[derive(Debug, Clone, Copy)]
pub enum LocalReply {
    Opened(OpenReply),
    Status(Errno),
}

impl LocalReply {
    /// Returns the FUSE reply to request `unique`.
    pub fn encode(self, unique: u64) -> Vec<u8> {
        match self {
            Self::Opened(reply) => data_reply(unique, &[reply.as_bytes()]),
            Self::Status(errno) => error_reply(unique, errno),
        }
    }
}

pub(super) fn local_handle(request: &Request<'_>) -> Option<u64> {
    request.handle().filter(|handle| handle & LOCAL != 0)
}

/// Makes the kernel drop its cache of a file if the reply to an open, in `body`, demands that.
pub(super) fn apply_reload(opcode: Opcode, body: &mut [u8]) -> Option<()> {
    let (_, open) = open_in(opcode, body)?;
    if open.open_flags & open_reply_flag::RELOAD != 0 {
        open.open_flags &= !(open_reply_flag::RELOAD | cache_flags(true));
    }
    Some(())
}

impl Client {
    /// Returns the key under which opens share one handle at home, or `None` if `request` needs its own.
    pub(super) fn open_key(&self, request: &Request<'_>) -> Option<OpenKey> {
        let directory = match request.opcode {
            Opcode::Open => false,
            Opcode::OpenDirectory => true,
            _ => return None,
        };
        let OpenRequest { flags, .. } = request.record().ok()?;
        let is_plain = flags & !PLAIN_FLAGS == libc::O_RDONLY as u32;
        (is_plain && self.has_service_credentials(&request.header)).then_some(OpenKey {
            inode: request.header.inode,
            // The other flags concern only the guest's own descriptor.
            flags: flags & OPEN_FOR_EXECUTION,
            directory,
        })
    }

    /// Returns whether `request` only opens or closes a shared handle, or asks whether that is a terminal. Home does not
    /// notice such a request, so it may overtake any other.
    pub fn is_local(&self, request: &Request<'_>) -> bool {
        let opens = &self.caches.opens;
        match (request.opcode, local_handle(request)) {
            (Opcode::Open | Opcode::OpenDirectory, _) => {
                self.uses(Shortcut::CachedOpens)
                    && self.open_key(request).is_some_and(|key| opens.is_active(key))
            }
            (Opcode::Flush | Opcode::Release | Opcode::ReleaseDirectory, Some(handle)) => {
                self.uses(Shortcut::LocalClose)
                    && opens.stays_open(handle)
                    && !self.locks.has_inode(request.header.inode)
                    && !self.is_reading_watched(request.header.inode)
            }
            (Opcode::Ioctl, Some(_)) => request
                .record::<IoctlRequest>()
                .is_ok_and(|control| [libc::TCGETS, libc::TCGETS2].contains(&control.command.into())),
            _ => false,
        }
    }

    /// Serves a request if it [is local](Self::is_local), and returns the reply. Nearly all requests of a build are, so
    /// this leaves out the stages that cannot apply, and needs no exclusive access.
    pub fn handle_local(&self, request: &Request<'_>) -> Option<LocalReply> {
        if !self.is_local(request) {
            return None;
        }

        match request.opcode {
            Opcode::Open | Opcode::OpenDirectory => {
                let key = self.open_key(request)?;
                let reply = self.reuse_handle(request, key, self.caches.opens.open_active(key)?);
                self.count(Shortcut::CachedOpens);
                return Some(LocalReply::Opened(reply));
            }
            Opcode::Ioctl => return Some(LocalReply::Status(Errno::ENOTTY)),
            Opcode::Flush => self.count(Shortcut::LocalClose),
            _ => self.caches.opens.release_lasting(request.handle()?)?,
        }
        Some(LocalReply::Status(Errno::SUCCESS))
    }

    /// Makes room at home for more open files, and reopens the dormant ones that are expected after this one. Home
    /// replies to those opens before it answers the guest's.
    pub(super) fn prepare_next_opens(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let key = self.open_key(&exchange.request)?;
        let idle = self.caches.opens.relieve();
        self.suspend(idle);
        if !self.uses(Shortcut::DormantFiles) {
            return None;
        }

        // No guest has asked for these.
        let header = RequestHeader {
            pid: Pid::NONE,
            ..exchange.request.header
        };
        for key in self.caches.opens.wake(key) {
            let (unique, sent_at) = (self.send_open(header, key, OPEN_ASYNC), self.caches.changes);
            self.table.insert(unique, Entry::Reopen { key, sent_at });
        }
        None
    }

    /// Caches a handle that no guest has asked for yet, if it `is_current` and may be shared. Returns false if it is closed instead.
    pub(super) fn keep_unused(&mut self, key: OpenKey, open: &OpenReply, is_current: bool) -> bool {
        let flags = open.open_flags & (open_reply_flag::KEEP_CACHE | open_reply_flag::SINGLE_USE);
        let is_kept = is_current
            && self.caches.kernel_cache.is_watched(key.inode)
            && flags == open_reply_flag::KEEP_CACHE;
        let handle = match is_kept {
            true => self.caches.opens.hold_unused(key, open.handle),
            false => Some((open.handle, key)),
        };
        self.close(handle);
        is_kept
    }

    pub(super) fn open_cached(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let key = self.open_key(&exchange.request)?;
        let handle = self.caches.opens.open(key)?;
        exchange.answer(self.reuse_handle(&exchange.request, key, handle).as_bytes())
    }

    fn reuse_handle(&self, request: &Request<'_>, key: OpenKey, handle: u64) -> OpenReply {
        let mut flags = cache_flags(key.directory);
        if self.inode(key.inode).is_generated() {
            self.count(Shortcut::KernelFiles);
            flags |= open_reply_flag::DIRECT_IO;
        }
        if !key.directory && self.needs_no_flush(&request.header) {
            self.count(Shortcut::NoFlush);
            flags |= open_reply_flag::NO_FLUSH;
        }
        open_reply(handle, flags)
    }

    /// Returns whether a reader's `FLUSH` can be left out. It only releases record locks, which no writer contends for
    /// on a file that the user cannot write. [`unlock_unflushed`](Self::unlock_unflushed) releases them instead.
    fn needs_no_flush(&self, open: &RequestHeader) -> bool {
        let real = |file: &Attributes| self.real_owner(connection_of(open.unique), file.inode);
        let owner = |file: &Attributes| real(file).map_or(file.uid, |(uid, _)| uid);
        let is_foreign = |file: Attributes| owner(&file) != open.uid && file.mode & 0o022 == 0;
        self.uses(Shortcut::NoFlush)
            && open.uid != 0
            && !self.locks.has_inode(open.inode)
            && self.known(open.inode).is_some_and(is_foreign)
    }

    /// Answers a read-only open of a file that the node still has whole, and that the guest owns and may read.
    pub(super) fn open_new_file(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (key, header) = (self.open_key(&exchange.request)?, exchange.request.header);
        let held = || Some(self.caches.recent(key.inode, self.now)?.attributes);
        let Attributes { mode, uid, .. } = self.current(key.inode).or_else(held)?;
        let may_read = mode & libc::S_IFMT == libc::S_IFREG && mode & libc::S_IRUSR != 0 && uid == header.uid;
        if !may_read || !self.caches.written.is_whole(key.inode) {
            return None;
        }
        let handle = self.open_behind(&exchange.request, header.pid)?;
        exchange.answer(open_reply(handle, cache_flags(false)).as_bytes())
    }

    /// Asks home to open a file read-only for guest `pid`, and returns the handle for the kernel at once.
    pub fn open_behind(&mut self, request: &Request<'_>, pid: Pid) -> Option<u64> {
        let key = self
            .open_key(request)
            .filter(|key| key.flags & OPEN_FOR_EXECUTION == 0)?;
        let handle = self.caches.opens.promise();
        let unique = self.send_open(
            RequestHeader {
                pid,
                ..request.header
            },
            key,
            OPEN_ASYNC,
        );
        self.table.insert(unique, Entry::Open { handle, key });
        Some(handle)
    }

    fn send_open(&mut self, header: RequestHeader, key: OpenKey, open_flags: u32) -> u64 {
        let record = OpenRequest {
            flags: key.flags,
            open_flags,
        };
        let opcode = match key.directory {
            true => Opcode::OpenDirectory,
            false => Opcode::Open,
        };
        let inode = key.inode;
        self.return_lease(inode);
        self.send_own(RequestHeader { inode, ..header }, opcode, record.as_bytes())
    }

    /// Makes a request wait until home has opened its file, unless the node can answer it.
    pub(super) fn await_open(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let handle =
            local_handle(&exchange.request).filter(|handle| self.caches.opens.is_promised(*handle))?;
        let inode = exchange.inode();
        let is_known = match exchange.request.opcode {
            Opcode::Read => {
                let read = exchange.request.record().ok()?;
                self.uses(Shortcut::NewFiles) && self.caches.written_range(inode, &read, self.now).is_some()
            }
            Opcode::Release | Opcode::ReleaseDirectory => true,
            _ => false,
        };
        (!is_known).then(|| self.park(exchange, handle))
    }

    fn park(&mut self, exchange: &mut Exchange<'_, '_>, handle: u64) -> Step {
        let request = exchange
            .ioctl
            .take()
            .unwrap_or_else(|| exchange.request.bytes.to_vec());
        self.table
            .insert(exchange.unique(), Entry::Parked { handle, request });
        Step::Taken
    }

    /// Gives the file `handle` the handle that home has opened for it, and resumes the requests that have waited.
    pub(super) fn opened_behind(&mut self, handle: u64, key: OpenKey, result: Result<u64, Errno>) {
        match result {
            Ok(home) => {
                let previous = self.caches.opens.set_own(handle, home, key);
                self.close(previous);
            }
            Err(_) => self.caches.opens.fail_async_open(handle),
        }

        for unique in self.table.parked_on(handle) {
            match (self.table.remove(unique), result) {
                (Some(Entry::Parked { request, .. }), Ok(_)) => self.events.push(Event::Retry(request)),
                (_, result) => self.reply(error_reply(unique, result.err().unwrap_or(Errno::EIO))),
            }
        }
    }

    /// Returns home's handle behind one that the kernel has.
    pub fn handle_at_home(&self, handle: u64) -> Option<u64> {
        match handle & LOCAL {
            0 => Some(handle),
            _ => self.caches.opens.home(handle),
        }
    }

    /// Replaces a handle of the node with home's. A lock that belongs to the open file needs one that is not shared.
    pub(super) fn translate_handle(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let handle = local_handle(&exchange.request)?;
        let is_lock = matches!(
            exchange.request.opcode,
            Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait
        );
        // Process-associated locks belong to the deputy.
        let is_exclusive = |record: LockRequest| record.flags & (LOCK_FLOCK | LOCK_OFD) != 0;
        let home = match is_lock && exchange.request.record().is_ok_and(is_exclusive) {
            true => self.caches.opens.own(handle),
            false => self.caches.opens.home(handle).map(ExclusiveHandle::Ready),
        };

        match home {
            None => exchange.fail(Errno::EBADF),
            Some(ExclusiveHandle::Ready(home)) => {
                exchange.request.set_handle(home);
                None
            }
            Some(ExclusiveHandle::NeedsReopen(key)) => {
                if self.table.parked_on(handle).is_empty() {
                    let unique = self.send_open(exchange.request.header, key, 0);
                    self.table.insert(unique, Entry::Open { handle, key });
                }
                Some(self.park(exchange, handle))
            }
        }
    }

    /// Prepares an open or a creation for home.
    pub(super) fn begin_open(&mut self, exchange: &mut Exchange<'_, '_>) -> PendingOpen {
        let request = &mut exchange.request;
        // Both records begin with the flags.
        let flags = request.record::<u32>().unwrap_or(0);
        let mut open = PendingOpen::new(request.opcode, flags, self.now);
        open.key = self
            .open_key(request)
            .filter(|_| self.uses(Shortcut::CachedOpens));

        if let (Opcode::Open | Opcode::OpenDirectory, Some(contents)) = (request.opcode, &self.contents) {
            contents.annotate_open(request);
        }
        open
    }

    /// Records the handle in the `body` of a successful reply to an open or creation, and sets the flags that tell the
    /// kernel what to cache.
    pub(super) fn opened(
        &mut self,
        (opcode, inode): (Opcode, u64),
        how: &PendingOpen,
        body: &mut [u8],
    ) -> Option<()> {
        let (created, open) = open_in(opcode, body)?;
        let (inode, is_new) = (created.map_or(inode, |entry| entry.inode), created.is_some());
        let flags = open.open_flags;
        let has = |flag: u32| flags & flag != 0;

        if !how.is_read_only
            && let known = created.map(|it| it.attributes).or_else(|| self.known(inode))
            && let Some(contents) = &mut self.contents
        {
            contents.opened_for_writing(inode, open, is_new, known.map(|file| file.mode));
            if is_new && !self.caches.written.has(inode) {
                self.caches.written.collect(inode);
            }
        }

        open.open_flags &= !(open_reply_flag::BEHIND
            | open_reply_flag::HAS_WRITER
            | open_reply_flag::RETAIN
            | open_reply_flag::SINGLE_USE
            | open_reply_flag::STORE_WRITES
            | cache_flags(true));
        let is_directory = opcode == Opcode::OpenDirectory;
        let is_cached = has(open_reply_flag::KEEP_CACHE) && !how.is_uncached;
        if is_cached {
            open.open_flags |= cache_flags(is_directory);
            if has(open_reply_flag::DIRECT_IO) {
                self.apply(inode, InodeEvent::Generated);
            }
        } else if !is_directory && self.maps_direct_files {
            // Revalidating cached pages would cost as much as reading them again. Home itself selects direct I/O for
            // files that are generated as they are read.
            open.open_flags |= open_reply_flag::DIRECT_IO;
            if how.is_read_only && !has(open_reply_flag::DIRECT_IO) {
                self.read_ahead.opened(open.handle);
            }
        }

        let key = how.key.filter(|_| is_cached && !has(open_reply_flag::SINGLE_USE));
        if let Some(handle) = key.and_then(|key| self.caches.opens.hold(key, open.handle)) {
            open.handle = handle;
        } else if how.is_read_only {
            self.readers.insert(open.handle);
            if has(open_reply_flag::HAS_WRITER) {
                self.written_elsewhere.insert((inode, open.handle));
            }
        } else {
            let has_lease = has(open_reply_flag::BEHIND) && self.uses(Shortcut::WriteBehind);
            self.write_behind
                .opened(open.handle, inode, has_lease, how.is_mappable, self.now);
        }
        Some(())
    }

    /// Completes a `FLUSH` of init, which only holds files on behalf of guests and must not wait for home.
    pub(super) fn close_for_init(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        (exchange.request.header.pid == Pid::INIT).then(|| exchange.answer(&[]))?
    }

    /// Returns the handle that a `FLUSH` closes, unless that may release a record lock.
    fn unlocked_handle(&self, exchange: &Exchange<'_, '_>) -> Option<u64> {
        let FlushRequest {
            handle, lock_owner, ..
        } = exchange.request.record().ok()?;
        (!self.locks.has_records(exchange.inode(), lock_owner)).then_some(handle)
    }

    pub(super) fn close_locally(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let handle = self.unlocked_handle(exchange)?;
        let is_reader = handle & LOCAL != 0 || self.readers.contains(&handle);
        if is_reader || self.write_behind.closing(handle, self.now) == CloseMode::Settled {
            return exchange.answer(&[]);
        }

        // The guest does not see the result of a close during exit or `execve`. The writes still reach home before any later
        // message from the process or its parent.
        match exchange.context.sees_result {
            _ if !self.write_behind.has_lease(handle) => None,
            None => Some(Step::Ask(Question::SeesResult)),
            Some(true) => None,
            Some(false) => exchange.answer(&[]),
        }
    }

    /// Completes a `FLUSH`, and sends it home so that the reply confirms the earlier writes.
    pub(super) fn close_behind(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let handle = self.unlocked_handle(exchange)?;
        (self.write_behind.closing(handle, self.now) == CloseMode::Behind)
            .then(|| self.flush_behind(exchange, handle))?
    }

    /// Answers the `FLUSH` of home's `handle`, which home then executes before any later request.
    pub(super) fn flush_behind(&mut self, exchange: &mut Exchange<'_, '_>, handle: u64) -> Option<Step> {
        let closed = exchange.answer(&[]);
        exchange.request.edit::<FlushRequest>()?.flags |= FLUSH_ASYNC;
        exchange.request.header.unique = self.table.new_id();
        self.track(exchange);
        exchange.forwarded.as_mut()?.purpose = Purpose::Confirms(self.write_behind.sync_point(handle));
        self.forward(exchange);
        closed
    }

    /// Releases a handle of the node. Home sees the request only if its own handle is not shared.
    pub(super) fn release_shared(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let handle = local_handle(&exchange.request)?;
        if self.is_reading_watched(exchange.inode()) {
            self.drop_handles(exchange.inode());
        }
        match self.caches.opens.release(handle) {
            Ok(unused) => {
                self.close(unused);
                exchange.answer(&[])
            }
            Err(home) => {
                exchange.request.set_handle(home);
                if self.caches.opens.is_lent(exchange.inode(), home) {
                    exchange.request.edit::<ReleaseRequest>()?.release_flags |= release_flag::KEEP;
                }
                None
            }
        }
    }

    /// Asks home to close the files that guests have stopped using, and drops expired prefetched replies.
    pub fn handle_tick(&mut self) {
        // Nothing that is dropped now could be fetched again.
        if self.outage.is_away {
            return;
        }

        let idle = self.caches.opens.trim(IDLE_TIME_MAX.get().as_secs());
        self.close(idle.closings);
        self.suspend(idle.to_suspend);

        let expired = self.caches.prefetched.trim();
        self.release(expired);
        self.caches.written.trim();
        self.return_unused();
        self.return_idle_leases();
    }
}
