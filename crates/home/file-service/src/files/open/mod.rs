//! Handles the FUSE requests that open and release files and directories.

mod acknowledged;
mod formats;
mod handles;
mod leased;
mod offers;
mod programs;

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{
    CreateRequest, EntryReply, FlushRequest, OPEN_ASYNC, OPEN_FOR_EXECUTION, OPEN_HAS_HASHES, Opcode,
    OpenReply, OpenRequest, READ_LOCK_OWNER, ReadRequest, ReleaseRequest, ReplyHeader, RequestHeader,
    open_reply_flag, release_flag,
};
use afield_link::deferred::{assigned_id, is_deferred};
use afield_link::invalidation::Change;
use afield_link::lock_leases::OPEN_LEASE;
use afield_linux::Pid;
use afield_sync::{Mutex, rank};
use rustix::fs::{Access, Mode, OFlags};
use rustix::io::Errno;
use zerocopy::{FromBytes, IntoBytes};

use super::cache_policy::{Cacheability, Validity, has_watched_entries};
use super::contents::ContentHashes;
use super::credentials::with_umask;
use super::decode::{Reply, RequestCursor};
use super::devices::SizeReliability;
use super::directory::OpenDirectory;
use super::disclosure::Advance;
use super::inodes::{Inode, InodeIdentity, Pin, stat_descriptor, sync_attributes};
use super::lock_leases::LockLeases;
use super::lock_memory::{Description, LockMemory};
use super::{CachePolicy, Options, Outcome, Result, Tree, cgroup, sys, write_behind};
use crate::chain::{File, Handle, Intent, Next};
pub use formats::formats_for_node;
use handles::{HandleTable, Slot, SuspendedHandle};
pub use handles::{Open, OpenFile};
pub use offers::Offer;
pub use programs::ExecutedVersion;

/// The flags of a FUSE open or create request that home passes to `open`. Creation flags are omitted because
/// the opcode implies them, and symlink flags because the node's kernel has handled them.
pub(super) const OPEN_FLAGS: OFlags = OFlags::RWMODE
    .union(OFlags::APPEND)
    .union(OFlags::TRUNC)
    .union(OFlags::NONBLOCK)
    .union(OFlags::SYNC)
    .union(OFlags::DSYNC)
    .union(OFlags::DIRECT)
    .union(OFlags::LARGEFILE)
    .union(OFlags::NOATIME);

/// How long a node keeps a handle that no guest uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    Indefinite,
    /// Until it expires unused, or the node asks to suspend it. Such handles have a share of their own, so that a
    /// full cache does not end prefetching, and wrong guesses do not displace files in use.
    Prefetch,
}

/// The files and directories that a node has open.
#[derive(Debug)]
pub struct OpenFiles {
    pub owner_locks: super::owner_locks::OwnerLocks,
    /// Dropped first, so that the files are closed before their layers.
    handles: HandleTable,
    offers: Mutex<Vec<offers::OfferedFile>, rank::Offers>,
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    pub(super) contents: ContentHashes,
    pub lock_memory: LockMemory,
    pub lock_leases: Arc<LockLeases>,
    /// Whether anything on a shared file system was opened since the last [`close_shared_files`](Self::close_shared_files).
    has_shared_files: AtomicBool,
    /// Whether files may be opened before a guest asks for them.
    speculates: bool,
    node_page_bytes: u64,
}

impl OpenFiles {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>, options: &Options) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            contents: ContentHashes::new(tree, cache, options.clone()),
            handles: HandleTable::new(),
            owner_locks: Default::default(),
            lock_memory: LockMemory::default(),
            lock_leases: LockLeases::new(tree, cache),
            offers: Mutex::default(),
            has_shared_files: AtomicBool::new(false),
            speculates: options.speculates,
            node_page_bytes: options.node_page_bytes,
        }
    }

    pub(super) fn of_inode(&self, inode: u64) -> Vec<Arc<OpenFile>> {
        self.handles.of_inode(inode)
    }

    pub(super) fn count(&self) -> usize {
        self.handles.count()
    }

    /// Returns whether home can afford another handle in the node's cache. Each pins an `O_PATH` descriptor. The
    /// other cached descriptors do not count, because they can be evicted.
    pub(super) fn has_capacity(&self, tenure: Tenure) -> bool {
        let limit = self.tree.inodes.budget.limit();
        match tenure {
            Tenure::Indefinite => {
                let prefetched = self.handles.prefetched.lock().len();
                self.count() < limit.min(limit / 2 + prefetched)
            }
            Tenure::Prefetch => self.count() < limit / 4 * 3,
        }
    }

    /// Closes cached descriptors, and makes the node close the files that it keeps open for reuse.
    pub fn release_caches(&self) {
        self.tree.inodes.evict_all();

        let table = self.handles.table.read();
        let next = self.handles.next.load(Ordering::Acquire);
        let recalled = self.handles.recalled.swap(next, Ordering::AcqRel);
        let cached = table.iter().filter(|&(&handle, slot)| {
            handle >= recalled
                && match slot {
                    Slot::Open(open) => open.is_cached_reader(),
                    Slot::Suspended(_) => true,
                }
        });
        let inodes: Vec<u64> = cached.map(|(_, slot)| slot.inode()).collect();
        drop(table);

        inodes.into_iter().for_each(|inode| self.cache.invalidate(inode));
    }

    /// Withdraws the unused prefetched opens of shared files, so that they can be removed at once and the next job
    /// revalidates them. Home can tell that they are unused only if `is_last_guest` returns true.
    pub fn close_shared_files(&self, is_last_guest: impl FnOnce() -> bool) {
        if !self.has_shared_files.load(Ordering::Acquire) || !is_last_guest() {
            return;
        }
        self.has_shared_files.store(false, Ordering::Release);

        let table = self.handles.table.read();
        let unused: Vec<(u64, Open)> = table
            .iter()
            .filter_map(|(handle, slot)| match slot {
                Slot::Open(open) if open.pin().0.is_shared() && open.is_cached_reader() => {
                    Some((*handle, open.clone()))
                }
                _ => None,
            })
            .collect();
        drop(table);

        for (handle, open) in unused {
            let inode = &open.pin().0;
            // A job that is just starting may still use the handle.
            match self.handles.suspend(handle, &open) {
                Ok(closed) => drop((closed, inode.take_descriptor())),
                Err(errno) => tracing::debug!(inode.id, "a shared file stays open: {errno}"),
            }
            // Invalidating a directory would drop everything below it, and its open delays no removal.
            if let Some(session) = self.cache.coherence().filter(|_| !inode.is_directory()) {
                session.notify_other(&*self.tree.inodes, Change::Attributes { inode: inode.id });
            }
        }
    }

    /// Closes the files behind all handles that the node keeps for reuse. Returns whether none stays open.
    pub(super) fn suspend_all(&self) -> bool {
        let table = self.handles.table.read();
        let open_files = table.iter().filter_map(|(handle, slot)| match slot {
            Slot::Open(open) => Some((*handle, open.clone())),
            Slot::Suspended(_) => None,
        });
        let open_files: Vec<_> = open_files.collect();
        drop(table);

        let stays = |(handle, open): &&(u64, Open)| {
            !open.is_cached_reader() || self.handles.suspend(*handle, open).is_err()
        };
        open_files.iter().filter(stays).count() == 0
    }

    /// Closes all open files and directories and releases their locks. Call when the node is gone.
    pub fn close_all(&self) {
        self.cache
            .coherence()
            .inspect(|session| session.holder.take_back());
        self.handles.clear();
        self.lock_leases.end_all();
    }

    /// Returns the open file or directory for a handle, reopening it if it was closed while idle.
    pub(super) fn open_any(&self, handle: u64, inode: u64) -> Result<Open> {
        let suspended = match self.handles.find(handle, inode)? {
            Ok(open) => return Ok(open),
            Err(suspended) => suspended,
        };
        let pin = suspended.inode.clone();
        let open = self
            .tree
            .credentials
            .as_service(|| self.reopen(&suspended, pin))?;
        self.handles.resume(handle, &suspended, open)
    }

    /// Reopens a file or directory that home closed while its FUSE handle was idle. The contents remain
    /// cacheable on the node.
    fn reopen(&self, suspended: &SuspendedHandle, pin: Pin) -> Result<Open> {
        let reached = self.tree.descriptor_of(&suspended.inode.0)?;
        let (layers, flags) = (self.tree.layers(), suspended.flags);
        if pin.0.is_directory() {
            let open = layers.open_directory(&reached.file, flags)?;
            return Ok(Open::Directory(Arc::new(OpenDirectory::new(open, pin, true))));
        }

        let file = Arc::new(OpenFile {
            owners: Default::default(),
            handle: self
                .cache
                .open_past_probes(flags, || layers.open(&reached.file, flags))?,
            reads: true,
            cached: true,
            appends: false,
            writes: false,
            locks: AtomicBool::new(false),
            transferred: AtomicBool::new(false),
            is_named: AtomicBool::new(false),
            is_borrowed: AtomicBool::new(false),
            description: Mutex::default(),
            inode: pin,
        });
        file.inode.0.set_reader(&file);
        Ok(Open::File(file))
    }

    /// Returns the open regular file behind a FUSE file handle, or `EBADF` for a directory.
    pub(super) fn open_file(&self, handle: u64, inode: u64) -> Result<Arc<OpenFile>> {
        match self.open_any(handle, inode)? {
            Open::File(file) => Ok(file),
            Open::Directory(_) => Err(Errno::BADF),
        }
    }

    /// Returns whether a handle is open for writing. Unlike other uses, this reopens no idle file, and so cannot wait for a lease.
    pub(super) fn is_writer(&self, handle: u64, inode: u64) -> bool {
        matches!(self.handles.find(handle, inode), Ok(Ok(Open::File(file))) if file.writes)
    }

    /// Returns the open directory behind a FUSE file handle, or `EBADF` for a regular file.
    pub(super) fn open_listing(&self, handle: u64, inode: u64) -> Result<Arc<OpenDirectory>> {
        match self.open_any(handle, inode)? {
            Open::Directory(directory) => Ok(directory),
            Open::File(_) => Err(Errno::BADF),
        }
    }

    /// Closes the file behind an idle FUSE handle. Home keeps an `O_PATH` descriptor, through which the next
    /// use reopens the file.
    ///
    /// Fails with `EBUSY` if the file is in use, open for writing or not cacheable. Also fails if the
    /// `O_PATH` descriptor could block an unmount, or if home has no descriptors to spare; `EAGAIN` then allows
    /// the node to open the file again before a guest does.
    pub(super) fn suspend(&self, handle: u64, inode: u64, tenure: Tenure) -> Result<()> {
        self.handles.prefetched.lock().remove(&handle);
        let refusal = if self.speculates {
            Errno::AGAIN
        } else {
            Errno::BUSY
        };
        let Ok(open) = self.handles.find(handle, inode)? else {
            return self.has_capacity(tenure).then_some(()).ok_or(refusal);
        };
        let inode = &open.pin().0;
        let stays = self.cache.is_permanent_mount(inode.identity.mount) && !inode.is_shared();
        if !open.is_cached_reader() {
            return Err(Errno::BUSY);
        }
        if !stays || !self.has_capacity(tenure) {
            return Err(refusal);
        }

        let closed = self.handles.suspend(handle, &open)?;
        drop((open, closed));
        if tenure == Tenure::Prefetch {
            self.handles.prefetched.lock().insert(handle);
        }
        Ok(())
    }

    /// Assigns a FUSE file handle to a file that home has just opened, and builds the reply to the node's
    /// open request.
    fn opened(
        &self,
        pin: Pin,
        descriptor: Box<dyn Handle>,
        flags: OFlags,
        fresh: bool,
        shared: Option<Arc<Description>>,
    ) -> Result<OpenReply> {
        if flags.contains(OFlags::DIRECT) {
            // The node's kernel bypasses its cache and home's kernel has accepted `O_DIRECT`. Clear the flag
            // now, because the service's buffers are not suitably aligned.
            let now = rustix::fs::fcntl_getfl(&descriptor)?;
            rustix::fs::fcntl_setfl(&descriptor, now - OFlags::DIRECT)?;
        }

        let direct = match self.tree.devices.class(pin.0.identity.device, &descriptor) {
            // Appends bypass the cache, because the node's kernel does not know the current end of the file.
            SizeReliability::Real => {
                flags.contains(OFlags::APPEND) && flags & OFlags::RWMODE == OFlags::WRONLY
            }
            SizeReliability::Pseudo => true,
            SizeReliability::Unknown => !fresh && stat_descriptor(&descriptor)?.stx_size == 0,
        };
        let mut open_flags = if direct { open_reply_flag::DIRECT_IO } else { 0 };
        let waits = OFlags::SYNC | OFlags::DSYNC | OFlags::DIRECT;
        let writes = flags & OFlags::RWMODE != OFlags::RDONLY;
        if writes && !flags.intersects(waits) && write_behind::allows_write_behind(&descriptor) {
            open_flags |= open_reply_flag::BEHIND;
        }
        if writes && self.contents.allows_storing_writes() {
            open_flags |= open_reply_flag::STORE_WRITES;
        }

        // Start watching before any data is read.
        let is_cacheable = (!direct || !writes && self.contents.sends_text(&pin.0))
            && self
                .cache
                .cacheability_of_open(&pin.0, descriptor.as_fd(), flags)
                .is_cacheable();
        // The node keeps a cacheable file open after its guests have closed it.
        // That would prevent a lease.
        let is_lock_memory = self.lock_memory.covers(&self.tree, &pin.0);
        let cached = is_cacheable
            && (writes || !is_lock_memory && !self.tree.inodes.budget.is_near_limit(descriptor.as_fd()));
        if cached {
            open_flags |= open_reply_flag::KEEP_CACHE;
        } else if !writes && pin.0.mark().is_some_and(|mark| mark.has_known_writer()) {
            open_flags |= open_reply_flag::HAS_WRITER;
        }

        open_flags |= self.revalidate(&pin.0, descriptor.as_fd());

        let file = Arc::new(OpenFile {
            owners: Default::default(),
            handle: descriptor,
            reads: !flags.contains(OFlags::WRONLY),
            cached,
            appends: flags.contains(OFlags::APPEND),
            writes,
            locks: AtomicBool::new(false),
            transferred: AtomicBool::new(false),
            is_named: AtomicBool::new(false),
            is_borrowed: AtomicBool::new(false),
            description: Mutex::default(),
            inode: pin,
        });
        if !writes {
            file.inode.0.set_reader(&file);
        }

        let handle = self.handles.insert(Open::File(Arc::clone(&file)));
        if is_lock_memory {
            self.lock_memory
                .share(&file, shared)
                .inspect_err(|_| self.close_unsent(handle))?;
        }
        Ok(OpenReply {
            handle,
            open_flags,
            backing: 0,
        })
    }

    /// Gives the node close-to-open consistency for an inode that was just opened as `file`. Returns flags for the reply.
    fn revalidate(&self, inode: &Inode, file: BorrowedFd<'_>) -> u32 {
        if !inode.is_shared() {
            return 0;
        }

        self.has_shared_files.store(true, Ordering::Release);
        if inode.mark().is_some()
            && inode.is_loose()
            && let Err(errno) = sync_attributes(file)
        {
            tracing::debug!(inode.id, "cannot refresh a shared file's attributes: {errno}");
            self.cache.invalidate(inode.id);
        }
        self.cache.poller.revalidate(inode.id);
        open_reply_flag::SINGLE_USE
            | if inode.is_loose() {
                open_reply_flag::RELOAD
            } else {
                0
            }
    }

    /// Opens the regular file `inode` at home, and returns the FUSE reply. The file is opened through its
    /// `O_PATH` descriptor, so its current name does not matter.
    pub(super) fn open_inode(&self, layers: Next<'_>, inode: &Arc<Inode>, flags: u32) -> Result<OpenReply> {
        match inode.identity.kind {
            libc::S_IFREG => {}
            libc::S_IFDIR => return Err(Errno::ISDIR),
            libc::S_IFLNK => return Err(Errno::LOOP),
            // The caller's deputy opens FIFOs and devices; sockets cannot be opened.
            _ => return Err(Errno::NXIO),
        }

        let pin = inode.pin();
        let reached = self.tree.descriptor_of(inode)?;
        if flags & OPEN_FOR_EXECUTION != 0 {
            layers.access(&reached.file, Access::EXEC_OK)?;
        }

        let asked = flags;
        let flags = OFlags::from_bits_retain(flags) & OPEN_FLAGS;
        let shared = self.lock_memory.shareable(inode.id, flags);
        if flags.contains(OFlags::RDWR) || flags.contains(OFlags::WRONLY) && !flags.contains(OFlags::APPEND) {
            self.cache.prepare_writing(inode, reached.as_fd());
        }
        let file = self.cache.open_past_probes(flags, || {
            layers.sharing(shared.as_deref()).open(&reached.file, flags)
        })?;
        if Intent::of_open(flags) == Intent::Change {
            self.cache.notify_peers(inode.id, None);
        }
        if asked & OPEN_FOR_EXECUTION != 0 {
            formats::check_alignment(&*file, self.node_page_bytes)?;
        }
        let goes_by_name = asked & OPEN_FOR_EXECUTION != 0
            && formats::check(&self.tree, inode, &*file, layers.path(&reached.file))?;

        self.tree.inodes.restore(inode, &reached);
        let mut open = self.opened(pin, file, flags, false, shared)?;
        if goes_by_name {
            open.open_flags &= !open_reply_flag::KEEP_CACHE;
        }
        Ok(open)
    }

    pub(super) fn open(&self, request: &mut RequestCursor<'_>, reply: &mut Reply<'_>) -> Result<()> {
        let record: OpenRequest = request.record()?;
        let inode = self.tree.inodes.get(request.header.inode)?;
        let is_prefetch = request.header.unique == super::PREFETCH_ID;
        if is_prefetch && (self.lock_memory.covers(&self.tree, &inode) || self.is_leased(&inode)) {
            return Err(Errno::AGAIN);
        }

        // This is the only way in which contents or hashes can precede a guest's open.
        let (disclosure, has_hashes) = (
            &self.contents.disclosure,
            record.open_flags & OPEN_HAS_HASHES != 0,
        );
        let hashed = match is_prefetch.then(|| disclosure.advance(&inode)) {
            None | Some((Advance::Contents, _)) => None,
            // With that flag, the prefetcher reads the file by itself.
            Some((Advance::Hashes, version)) if !has_hashes => version,
            Some(_) => return Err(Errno::AGAIN),
        };

        let flags = record.flags;
        let is_in_order = record.open_flags & OPEN_ASYNC != 0 || is_deferred(&request.header);
        let mut open = match self.claim(request.header.pid, &inode, flags) {
            Some(claimed) => claimed?,
            None if is_in_order => self.open_in_order(&request.header, &inode, record)?,
            None => self.open_inode(self.tree.layers_for(request.header.pid), &inode, flags)?,
        };
        let wants_lease = !is_in_order && record.open_flags & OPEN_LEASE != 0;
        if wants_lease
            && self
                .lease(request.header.pid, (open.handle, inode.id), false)
                .is_ok()
        {
            open.open_flags |= OPEN_LEASE;
            // This reply stands for those of the locks, which can guard shared files.
            self.cache.revalidate_for_lock();
        }
        if flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32
            && open.open_flags & open_reply_flag::KEEP_CACHE == 0
            && let Some(file) = cgroup::limit_file(&self.tree, &inode, request.header.pid)
        {
            open.backing = file.code();
        }
        if inode.is_loose() && self.cache.poller.keeps_contents(inode.id, is_prefetch) {
            open.open_flags &= !open_reply_flag::RELOAD;
        }
        let keeps_hashes = is_prefetch || open.open_flags & open_reply_flag::RELOAD == 0;

        if record.flags & OPEN_FOR_EXECUTION != 0 {
            self.note_execution(&inode, open.handle)
                .inspect_err(|_| self.close_unsent(open.handle))?;
            self.contents.hash_needed(inode.id);
        }

        reply.record(&open);
        if record.open_flags & OPEN_ASYNC == 0
            && let Ok(file) = self.open_file(open.handle, inode.id)
        {
            if !is_prefetch && !file.writes {
                disclosure.note_open(&inode);
            }
            self.contents
                .append_contents(&inode, &file, &open, has_hashes && keeps_hashes, hashed, reply);
        }
        Ok(())
    }

    /// Checks whether a FUSE open for `execve` failed because the program can run only at home.
    /// If so, returns the program's path and an explanation for the user.
    pub fn unusable_program(&self, request: &[u8], reply: &[u8]) -> Option<(PathBuf, &'static str)> {
        let (answer, _) = ReplyHeader::read_from_prefix(reply).ok()?;
        let explain = formats::reason(-answer.error)?;

        let mut request = RequestCursor::new(request).ok()?;
        if Opcode::from_wire(request.header.opcode) != Some(Opcode::Open)
            || request.record::<OpenRequest>().ok()?.flags & OPEN_FOR_EXECUTION == 0
        {
            return None;
        }

        let header = request.header;
        let _assumed = self
            .tree
            .credentials
            .assume(Opcode::Open, header.uid, header.gid, header.pid)
            .ok()?;
        let reached = self.tree.descriptor(header.inode).ok()?;
        self.tree.layers().access(&reached.file, Access::EXEC_OK).ok()?;
        let path = self.tree.layers().path(&reached.file).ok()?;
        let why = explain(&path);
        Some((path, why))
    }

    pub(super) fn temporary_file(
        &self,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let record: CreateRequest = request.record()?;
        let directory = self.tree.descriptor(request.header.inode)?;
        let asked = OFlags::from_bits_retain(record.flags);
        // With `O_TMPFILE`, `O_EXCL` means that the file can never be linked.
        let flags = asked & OPEN_FLAGS.difference(OFlags::TRUNC);
        let make = asked & OFlags::EXCL;
        let mode = Mode::from_raw_mode(record.mode & 0o7777);
        let layers = self.tree.layers_for(request.header.pid);
        let file = with_umask(record.umask, || {
            layers.create_unnamed(&directory.file, flags | make, mode)
        })?;
        self.created(file, flags, None, reply)
    }

    pub(super) fn created(
        &self,
        (reached, file): (File, Box<dyn Handle>),
        flags: OFlags,
        place: Option<(u64, &std::ffi::CStr)>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let stat = self.tree.layers().stat(&reached)?;
        let inode = self.tree.enter(InodeIdentity::of(&stat), reached.as_fd(), place);
        let pin = inode.pin();
        let reached = self.tree.inodes.cache_descriptor(&inode, reached);
        if !flags.contains(OFlags::WRONLY | OFlags::APPEND) {
            self.cache.note_creation(&inode);
        }
        let opened = self.opened(pin, file, flags, true, None);

        let inspect = || {
            let named = match place {
                Some((parent, _)) if self.cache.coherence().is_some() => {
                    let parent = self.tree.inodes.get(parent)?;
                    let directory = self.tree.descriptor_of(&parent)?;
                    self.cache.are_entries_cacheable(&parent, &directory)
                }
                _ => false,
            };
            let (stat, cacheability) = self.cache.watch_and_stat(&inode, &reached.file, stat, 0)?;
            Ok::<_, Errno>(self.cache.entry(inode.id, &stat, cacheability, named))
        };

        match opened {
            Ok(mut open) => {
                if reached.file.is_private() && self.tree.is_alone() {
                    open.open_flags |= open_reply_flag::RETAIN;
                }
                if let Ok(file) = self.open_file(open.handle, inode.id) {
                    inode.set_creator(&file);
                }
                let entry = inspect().unwrap_or_else(|_| {
                    self.cache
                        .entry(inode.id, &stat, Cacheability::Uncacheable, false)
                });
                reply.record(&entry);
                reply.record(&open);
                Ok(())
            }
            Err(errno) => {
                self.cache.forget_inode(inode.id, 1);
                Err(errno)
            }
        }
    }

    pub(super) fn open_directory(
        &self,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let record: OpenRequest = request.record()?;
        let inode = self.tree.inodes.get(request.header.inode)?;
        if !inode.is_directory() {
            return Err(Errno::NOTDIR);
        }

        let pin = inode.pin();
        let reached = self.tree.descriptor_of(&inode)?;
        let flags = OFlags::from_bits_retain(record.flags) & OFlags::NOATIME;
        let descriptor = self
            .tree
            .layers_for(request.header.pid)
            .open_directory(&reached.file, flags)?;
        self.tree.inodes.restore(&inode, &reached);

        let cached = self
            .cache
            .cacheability(&inode, Some(reached.as_fd()))
            .is_cacheable()
            && has_watched_entries(&inode);
        let open_flags = self.revalidate(&inode, reached.as_fd());
        let directory = OpenDirectory::new(descriptor, pin, cached);
        reply.record(&OpenReply {
            handle: self.handles.insert(Open::Directory(Arc::new(directory))),
            open_flags: open_flags | if cached { open_reply_flag::KEEP_CACHE } else { 0 },
            backing: 0,
        });
        Ok(())
    }

    /// Gives a file the FUSE file handle that the node chose when it deferred the `CREATE` or `OPEN`. This updates
    /// `reply` and home's table of open files, and does nothing for other requests.
    pub(super) fn assign_handle(&self, header: &RequestHeader, reply: &mut [u8]) {
        let entry_bytes = match Opcode::from_wire(header.opcode) {
            Some(Opcode::Create) => size_of::<EntryReply>(),
            Some(Opcode::Open) => 0,
            _ => return,
        };
        if is_deferred(header)
            && let Some(rest) = reply.get_mut(size_of::<ReplyHeader>() + entry_bytes..)
            && let Ok((mut open, _)) = OpenReply::read_from_prefix(rest)
        {
            self.handles.renumber(open.handle, assigned_id(header));
            open.handle = assigned_id(header);
            rest[..size_of::<OpenReply>()].copy_from_slice(open.as_bytes());
        }
    }

    /// Closes a file whose FUSE handle was never sent to the node. Prefetching opens files before the node
    /// asks for them, and does not send every handle.
    pub(super) fn close_unsent(&self, handle: u64) {
        drop(self.handles.remove(handle));
    }

    pub(super) fn release(&self, request: &mut RequestCursor<'_>) -> Result<()> {
        let record: ReleaseRequest = request.record()?;
        if record.release_flags & release_flag::SUSPEND != 0 {
            return self.suspend(record.handle, request.header.inode, Tenure::Indefinite);
        }
        if record.release_flags & release_flag::KEEP != 0 {
            return self.keep(record.handle, request.header.inode);
        }

        let Ok(open) = self.handles.find(record.handle, request.header.inode)? else {
            drop(self.handles.remove(record.handle));
            return Ok(());
        };
        if matches!(&open, Open::File(file) if file.writes) {
            self.note_own_write(&open.pin().0);
        }
        if matches!(&open, Open::File(file) if file.transferred.load(Ordering::Acquire)) {
            drop(open);
            drop(self.handles.remove(record.handle));
            return Ok(());
        }

        // A deputy may hold the same open file for its record locks, so closing is not enough.
        if let Err(errno) = open.unlock(record.release_flags) {
            tracing::warn!("cannot unlock a file that a guest has closed: {errno}");
        }

        drop(open);
        // Closing may write to a network file system; it happens here, outside of the table's lock.
        drop(self.handles.remove(record.handle));
        Ok(())
    }

    /// Releases the locks of an open file as its close would, so that guests can share its handle again.
    fn keep(&self, handle: u64, inode: u64) -> Result<()> {
        let file = self.open_file(handle, inode)?;
        // The open file and its locks are another process's now.
        if file.transferred.load(Ordering::Acquire) {
            return Err(Errno::BUSY);
        }

        let open = Open::File(Arc::clone(&file));
        open.unlock(release_flag::FLOCK_UNLOCK)?;
        let owners = std::mem::take(&mut *file.owners.lock());
        drop(owners);
        if !open.is_cached_reader() || file.description().is_some() {
            return Err(Errno::BUSY);
        }

        file.locks.store(false, Ordering::Release);
        Ok(())
    }

    /// Returns true if a FUSE release request must run in arrival order. Order matters when other processes
    /// can observe the close: it releases a lock, ends a write access that blocks `execve`, triggers a
    /// guest's inotify watch, or lets NFS remove the file.
    pub(super) fn closes_in_order(&self, request: &mut RequestCursor<'_>) -> bool {
        if self.cache.guest_watches.has(libc::IN_CLOSE_NOWRITE) {
            return true;
        }
        let Ok(record) = request.record::<ReleaseRequest>() else {
            return false;
        };
        let file = match self.handles.find(record.handle, request.header.inode) {
            Ok(Ok(Open::File(file))) => file,
            Ok(Ok(Open::Directory(directory))) => return directory.locks.load(Ordering::Acquire),
            Ok(Err(_)) | Err(_) => return false,
        };
        // Closing an unlinked file frees its blocks, which can be slow and is not observable.
        file.locks.load(Ordering::Acquire)
            || file.inode.0.is_shared()
            || file.writes && stat_descriptor(&file.handle).map_or(true, |status| status.stx_nlink > 0)
    }

    pub(super) fn flush(&self, request: &mut RequestCursor<'_>) -> Result<Outcome> {
        let record: FlushRequest = request.record()?;
        let file = match self.handles.find(record.handle, request.header.inode)? {
            Ok(Open::File(file)) => Some(file),
            _ => None,
        };
        self.owner_locks
            .close(request.header.inode, record.lock_owner, file.as_deref())?;

        if let Some(file) = file {
            // Network file systems report failed writes when a descriptor is closed.
            let copy = rustix::io::fcntl_dupfd_cloexec(file.as_fd(), 0)?;
            sys::close(copy)?;
        }
        Ok(Outcome::Flush {
            pid: request.header.pid,
            owner: record.lock_owner,
            inode: request.header.inode,
        })
    }

    /// Returns a duplicate of the descriptor behind a FUSE file handle. The caller takes over the file's
    /// locks: closing the handle no longer releases them.
    pub fn transfer_locked_file(
        &self,
        handle: u64,
        inode: u64,
    ) -> std::result::Result<OwnedFd, afield_linux::Errno> {
        let give = || {
            let file = self.open_file(handle, inode)?;
            file.inode.0.check_complete()?;
            if file.handle.contents().is_some() {
                return Err(Errno::OPNOTSUPP);
            }
            file.description().inspect(|description| description.escape());
            file.transferred.store(true, Ordering::Release);
            self.lock_leases.escape(inode);
            rustix::io::fcntl_dupfd_cloexec(file.handle.lockable()?, 0)
        };
        give().map_err(afield_linux::Errno::from)
    }

    /// Returns an `O_PATH` descriptor of an inode, for the deputy of guest `pid`. `intent` says whether the
    /// deputy will inspect, read or change the file. Fails if a file-system layer, such as the job's access
    /// rules, forbids that.
    pub fn expose(
        &self,
        pid: Pid,
        inode: u64,
        intent: Intent,
    ) -> std::result::Result<OwnedFd, afield_linux::Errno> {
        let expose = || {
            self.tree.inodes.get(inode)?.check_complete()?;
            self.tree
                .layers_for(pid)
                .expose(&self.tree.descriptor(inode)?.file, intent)
        };
        let descriptor = expose()?;
        if intent == Intent::Change {
            // A layer may have copied the file, and the deputy's writes to the copy must be noticed.
            self.cache.cacheability_by_id(inode);
            self.cache.notify_peers(inode, None);
        }
        Ok(descriptor)
    }

    /// Records in `validity` whether the result of a FUSE read may be stale. Call after reading a file or
    /// directory, so that the node does not keep stale data cached.
    ///
    /// File data may be stale because some writes raise no change notification. Directory entries may be
    /// stale because home buffered them during an earlier request.
    pub fn update_validity(&self, request: &[u8], validity: Option<Validity>) -> Option<Validity> {
        let mut validity = validity?;
        let Ok(mut request) = RequestCursor::new(request) else {
            return Some(validity);
        };

        let inode = request.header.inode;
        match Opcode::from_wire(request.header.opcode) {
            Some(Opcode::Read) => {
                let Ok(record) = request.record::<ReadRequest>() else {
                    return Some(validity);
                };
                // Direct reads carry a lock owner. All other reads fill the page cache, which for an uncached
                // file means a mapping.
                let fills = record.read_flags & READ_LOCK_OWNER == 0;
                if let Ok(file) = self.open_file(record.handle, inode)
                    && (file.cached || fills)
                    && !self.cache.has_no_external_writers(&file)
                {
                    validity.hot = Some(inode);
                }
            }
            Some(Opcode::ReadDirectory | Opcode::ReadDirectoryPlus) => {
                let Ok(record) = request.record::<ReadRequest>() else {
                    return Some(validity);
                };
                if let Ok(directory) = self.open_listing(record.handle, inode) {
                    // The entries may have been buffered by an earlier request.
                    validity.begun = validity.begun.min(directory.filled().unwrap_or(validity.begun));
                    if directory.cached && !directory.inode.0.mark().is_some_and(|mark| mark.is_alive()) {
                        validity.hot = Some(inode);
                    }
                }
            }
            _ => {}
        }
        Some(validity)
    }
}
