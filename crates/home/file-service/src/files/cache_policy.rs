//! Decides which FUSE replies a node may cache until home invalidates them. A reply qualifies only if home
//! watches its inode for changes ([`crate::coherence`]).
//!
//! Home always starts watching an inode before reading the inode's state, so every later change is reported.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use afield_abi::fuse::{ATTRIBUTES_ATIME_STABLE, Attributes, EntryReply, Opcode};
use afield_link::invalidation::{Change, FOREVER_SECONDS};
use afield_linux::Pid;
use afield_linux::proc::age_of;
use rustix::fs::{OFlags, Statx};
use rustix::io::Errno;
use tracing::debug;

use super::atime::Mounts;
use super::attributes::attributes;
use super::devices::SizeReliability;
use super::guest_watches::GuestWatches;
use super::inodes::{DEPTH_MAX, Inode, PathDescriptor};
use super::open::OpenFile;
use super::{Result, Tree, shared};
use crate::chain::File;
use crate::coherence::{
    self, Candidate, Coherence, ForeignChange, KernelFile, LogPosition, Mark, WatchError, Writers,
};

/// Returns a FUSE cache timeout in seconds: unlimited if `holds` is set, otherwise zero. Set `holds` only if
/// home will invalidate the node's cached reply when it becomes stale.
pub(super) fn cache_timeout(holds: bool) -> u64 {
    if holds { FOREVER_SECONDS } else { 0 }
}

/// Whether a node may cache an inode's attributes and contents until home invalidates them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cacheability {
    Cacheable,
    Uncacheable,
}

impl Cacheability {
    fn of_file(mark: &Mark) -> Self {
        match mark.is_alive() && mark.writers() == Writers::None {
            true => Self::Cacheable,
            false => Self::Uncacheable,
        }
    }

    pub(super) fn is_cacheable(self) -> bool {
        self == Self::Cacheable
    }
}

/// State for detecting file changes that race with a FUSE request. Such a change may make the reply stale, so
/// home sends cache invalidations right after the reply.
#[derive(Debug, Clone, Copy)]
pub struct Validity {
    pub(super) begun: LogPosition,
    pub(super) hot: Option<u64>,
}

impl Validity {
    /// Returns the inode ID if this FUSE request read data that could change unnoticed. For example, another
    /// process may have the file open for writing, and not every write causes a change notification.
    pub fn hot_inode(&self) -> Option<u64> {
        self.hot
    }
}

/// Watches the inodes that a node knows, and decides what the node may cache.
#[derive(Debug)]
pub struct CachePolicy {
    tree: Arc<Tree>,
    /// The subscription to changes in the files that the node caches; `None` if caching is disabled.
    session: Option<coherence::Subscription>,
    mounts: Mounts,
    pub(super) poller: shared::Poller,
    pub guest_watches: GuestWatches,
    /// Whether the node may cache parts of `/sys` and `/proc`.
    watches_kernel_files: bool,
}

impl CachePolicy {
    pub(super) fn new(
        tree: &Arc<Tree>,
        coherence: Option<&Arc<Coherence>>,
        watches_kernel_files: bool,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            tree: Arc::clone(tree),
            session: coherence.map(|coherence| coherence.join(Arc::downgrade(&tree.inodes) as _)),
            mounts: Mounts::default(),
            poller: shared::Poller::new(tree, this.clone()),
            guest_watches: GuestWatches::new(tree),
            watches_kernel_files,
        })
    }

    /// Returns whether an idle file may stay open on this mount without getting in the way of an unmount.
    pub(super) fn is_permanent_mount(&self, mount: u64) -> bool {
        let generation = self.session.as_ref().map_or(0, coherence::Subscription::resets);
        self.mounts.is_permanent(mount, generation)
    }

    /// Returns the node's subscription to changes in home's files, or `None` if caching is disabled.
    pub fn coherence(&self) -> Option<&coherence::Subscription> {
        self.session.as_ref()
    }

    /// Returns whether file caching is enabled but excludes `inode`, because home cannot watch that
    /// inode for changes, or because home's kernel generates it.
    pub fn is_uncacheable(&self, inode: u64) -> bool {
        self.session.is_some()
            && self
                .tree
                .inodes
                .get(inode)
                .is_ok_and(|inode| inode.is_unwatchable() || inode.kernel_file().is_some())
    }

    /// If `inode` is in a tree of ordinary files that cannot be cached, returns the root of its file system and
    /// the reason.
    pub fn uncacheable_tree(&self, inode: u64) -> Option<(PathBuf, WatchError)> {
        let inode = self.tree.inodes.get(inode).ok()?;
        let failure = inode.watch().failure?;

        // Stale locations can form a cycle.
        let device = inode.identity.device;
        let root = std::iter::successors(Some(inode), |inode| self.tree.inodes.get(inode.parent()?).ok())
            .take(DEPTH_MAX)
            .take_while(|inode| inode.identity.device == device)
            .last()?;
        let path = self
            .tree
            .descriptor_of(&root)
            .and_then(|root| self.tree.layers().path(&root.file));
        Some((path.ok()?, failure))
    }

    /// Invalidates what other clients of shared file systems have changed before a job began, at `job_start`. Call
    /// before one of its programs starts on the node. Blocks for at most a second.
    pub fn revalidate_shared(&self, job_start: Instant) {
        // Polling ends with the node's last guest, so a long job's later programs may need a round too.
        let oldest = Instant::now().checked_sub(shared::PAUSE_MAX);
        self.poller.refresh(
            job_start.max(oldest.unwrap_or(job_start)),
            shared::Occasion::JobStart,
        );
    }

    /// Returns whether the node may have cached anything of a shared file system.
    pub fn has_shared(&self) -> bool {
        !self.poller.is_empty()
    }

    /// Invalidates what other clients of shared file systems have changed so far. Call between taking a lock and
    /// replying. Blocks briefly if the node [has such files](Self::has_shared).
    pub fn revalidate_for_lock(&self) {
        self.poller.refresh(Instant::now(), shared::Occasion::Lock);
    }

    /// Watches an inode again. Another client may have replaced its file with one of the same number.
    pub(super) fn renew_watch(&self, inode: &Arc<Inode>) {
        let previous = inode.watch().mark.take();
        let current = self.marked(inode, None);
        if let (Some(session), Some(previous)) = (&self.session, previous)
            && previous.is_alive()
            && current.is_some_and(|current| !Arc::ptr_eq(&current, &previous))
        {
            session.unwatch(inode.id, &previous, None);
        }
    }

    /// Ends caching of a shared file that a guest locks. The holder of a lock must see all earlier writes.
    pub(super) fn prepare_lock(&self, id: u64) {
        if let Ok(inode) = self.tree.inodes.get(id)
            && inode.is_shared_file()
            && !inode.is_unwatchable()
        {
            inode.set_unwatchable();
            self.invalidate(id);
        }
    }

    /// Records the current position in the log of file changes, to detect changes that race with a request.
    /// Call before executing the request, and keep the result until the reply is sent.
    pub fn begin(&self) -> Option<Validity> {
        let begun = self.session.as_ref()?.begin();
        Some(Validity { begun, hot: None })
    }

    /// Appends to `payload` cache invalidations for the files that changed while a FUSE request was being
    /// served. The node must receive them after the request's reply.
    pub fn trailer(&self, validity: Option<Validity>, payload: &mut Vec<u8>) {
        if let (Some(session), Some(validity)) = (&self.session, validity) {
            session.trailer(validity.begun, validity.hot, payload);
        }
    }

    /// Tells the node to drop everything that it has cached for `inode`.
    pub(super) fn invalidate(&self, inode: u64) {
        if let Some(session) = self.coherence() {
            session.notify_other(&*self.tree.inodes, Change::Contents { inode });
        }
    }

    /// Keeps the node from caching the target of a `link` in a locked fscrypt directory. A key can arrive there unnoticed.
    pub(super) fn expire_locked_link(&self, link: &Arc<Inode>) {
        let directory = link.parent().and_then(|parent| self.tree.inodes.get(parent).ok());
        let is_encrypted = |stat: Statx| {
            stat.stx_attributes
                .contains(rustix::fs::StatxAttributes::ENCRYPTED)
        };
        if directory.is_none_or(|it| it.mark().is_none()) && self.tree.stat(link).map_or(true, is_encrypted) {
            self.invalidate(link.id);
        }
    }

    /// Invalidates an inode in the caches of other machines that use the same file-system layers, such as a
    /// copy-on-write overlay. `inode` is the inode's ID. If `name` is given, the inode is a directory, and
    /// only that entry is invalidated.
    ///
    /// Home cannot rely on fanotify for this. A write goes to the overlay's copy of a file, while fanotify
    /// may still be watching the original.
    pub(super) fn notify_peers(&self, inode: u64, name: Option<&CStr>) {
        let chain = &self.tree.inodes.chain;
        if !chain.redirects() {
            return;
        }
        let (Some(session), Ok(inode)) = (&self.session, self.tree.inodes.get(inode)) else {
            return;
        };

        for table in chain.peers.all() {
            if !Arc::ptr_eq(&table, &self.tree.inodes)
                && let Some(theirs) = table.find(&inode.identity)
            {
                let change = match name {
                    Some(name) => Change::Name {
                        directory: theirs.id,
                        name: name.to_bytes(),
                    },
                    None => Change::Contents { inode: theirs.id },
                };
                session.notify_other(&*table, change);
            }
        }
    }

    /// Invalidates the node's cached attributes of an inode. Call after a change to the inode that raises no
    /// fanotify event.
    pub(super) fn changed_silently(&self, inode: u64) {
        let mark = self.tree.inodes.get(inode).ok().and_then(|inode| inode.mark());
        if let (Some(session), Some(mark)) = (&self.session, mark) {
            session.invalidate_attributes(&mark);
        }
    }

    /// Returns whether any process or guest may be writing to `file`, an `O_PATH` descriptor. Unlike the tests for
    /// caching, this needs no watch on the file.
    ///
    /// Where no lease is available, returns whether the file may have been modified after process `reader` started.
    pub fn may_have_writer(&self, file: BorrowedFd<'_>, reader: Pid) -> bool {
        let is_modified = |status: std::fs::Metadata| {
            // A file server's clock may be ahead.
            let distance = status
                .modified()
                .ok()?
                .elapsed()
                .unwrap_or_else(|ahead| ahead.duration());
            Some(distance < age_of(reader)?)
        };
        let status = std::fs::metadata(format!("/proc/thread-self/fd/{}", file.as_raw_fd()));
        let log = |error: &std::io::Error| debug!(%reader, "a mapped file counts as being written: {error}");
        status.inspect_err(log).map_or(true, |status| {
            status.is_file()
                && coherence::has_writer(self.session.as_ref(), file).or_else(|| is_modified(status))
                    != Some(false)
        })
    }

    /// Returns true if only the guests served by this file server can have `file` open for writing.
    ///
    /// Call after reading the file, to learn whether the node may cache the data. A writer that has already
    /// closed the file is harmless, because its `close` invalidates the node's cache.
    pub(super) fn has_no_external_writers(&self, file: &Arc<OpenFile>) -> bool {
        let inode = &file.inode.0;
        // The file that was opened last may have been closed, and probes without a reader are rate-limited.
        if !file.writes() {
            inode.set_reader(file);
        }

        let Some(mark) = inode.mark().filter(|mark| {
            mark.is_alive() && !inode.is_unwatchable() && mark.kernel_file.is_none_or(KernelFile::is_text)
        }) else {
            // Restore the watch for the next read.
            self.cacheability(inode, None);
            return false;
        };

        self.writers(&mark, file.as_fd(), file.writes()) == Writers::None
    }

    /// Tests for other writers through the open file `open`, unless it is known that there are none.
    fn writers(&self, mark: &Arc<Mark>, open: BorrowedFd<'_>, is_writable: bool) -> Writers {
        let (Some(session), false) = (&self.session, mark.writers() == Writers::None) else {
            return mark.writers();
        };

        self.tree.credentials.as_service(|| match is_writable {
            true => session.writers_beside(mark, open),
            false => session.probe_via_reader(mark, open),
        })
    }

    /// Tests for other writers while that is possible: before home opens `inode` for a guest to write. `file` is its
    /// `O_PATH` descriptor.
    pub(super) fn prepare_writing(&self, inode: &Arc<Inode>, file: BorrowedFd<'_>) {
        if let (Some(session), Some(mark)) = (&self.session, self.watched(inode, None))
            && mark.writers() != Writers::None
        {
            self.tree
                .credentials
                .as_service(|| session.probe_before_writing(&mark, file));
        }
    }

    /// Tests for other writers beside `file`, which a process has brought along in a move.
    pub(super) fn adopt_writer(&self, inode: &Arc<Inode>, file: BorrowedFd<'_>) {
        if let (Some(session), Some(mark)) = (&self.session, self.watched(inode, None)) {
            (self.tree.credentials).as_service(|| session.probe_moved_writer(&mark, file));
        }
    }

    /// Records that home has just created `inode`, which therefore has no other writers.
    pub(super) fn note_creation(&self, inode: &Arc<Inode>) {
        if let (Some(session), Some(mark)) = (&self.session, self.watched(inode, None)) {
            session.note_creation(&mark);
        }
    }

    /// Returns whether another process may have changed the data of `inode` without the node's knowledge.
    pub fn has_unseen_change(&self, inode: u64) -> bool {
        let changes = [ForeignChange::Data(inode), ForeignChange::Unknown];
        (self.session.as_ref()).is_some_and(|session| {
            session.has_missed(true) && changes.iter().any(|it| session.missed(it).is_some())
        })
    }

    /// Returns a sequence number that separates existing fanotify watches from later ones. Call before
    /// reading an inode's attributes. [`watch_and_stat`](Self::watch_and_stat) uses the number to tell
    /// whether the inode was already watched during the read.
    pub(super) fn stamp(&self) -> u64 {
        self.session.as_ref().map_or(0, coherence::Subscription::stamp)
    }

    /// Returns an inode's fanotify mark, creating one if necessary. Returns `None` if the inode cannot be
    /// watched for changes.
    fn watched(&self, inode: &Arc<Inode>, file: Option<BorrowedFd<'_>>) -> Option<Arc<Mark>> {
        // Only polling notices that the watched file has been replaced.
        if inode.is_shared()
            && !inode.is_unwatchable()
            && inode.mark().is_some()
            && !self.poller.is_tracked(inode.id)
        {
            self.renew_watch(inode);
        }
        self.marked(inode, file)
            .filter(|_| !inode.is_shared() || !inode.is_unwatchable() && self.poller.track(inode))
    }

    fn marked(&self, inode: &Arc<Inode>, file: Option<BorrowedFd<'_>>) -> Option<Arc<Mark>> {
        let session = self.session.as_ref()?;
        if let Some(mark) = inode.mark()
            && mark.is_alive()
        {
            return Some(mark);
        }
        if inode.is_unwatchable()
            || !matches!(inode.identity.kind, libc::S_IFREG | libc::S_IFDIR | libc::S_IFLNK)
        {
            return None;
        }

        let log = |errno: &Errno| debug!(inode.id, "not cached: cannot be watched: {errno}");
        let descriptor;
        let (origin, file) = match file {
            Some(file) if self.tree.inodes.chain.is_transparent() => (None, file),
            _ => {
                descriptor = self.tree.descriptor_of(inode).inspect_err(log).ok()?;
                if inode.is_directory() {
                    let names = self
                        .tree
                        .layers()
                        .name_map(&descriptor.file)
                        .inspect_err(log)
                        .ok()?;
                    inode.watch().names = names;
                }
                (descriptor.copied_from(), descriptor.as_fd())
            }
        };

        let mark = self.add_mark(session, inode, file)?;
        let origin_mark = match origin.filter(|_| inode.is_directory()) {
            Some(origin) => Some(self.add_mark(session, inode, origin)?),
            None => None,
        };

        let mut watch = inode.watch();
        let previous = watch.mark.replace(Arc::clone(&mark));
        let is_new_copy = origin.is_some() && !watch.is_on_copy;
        (watch.is_on_copy, watch.origin) = (origin.is_some(), origin_mark);
        drop(watch);
        if let Some(previous) = previous
            && is_new_copy
            && !inode.is_directory()
            && !Arc::ptr_eq(&previous, &mark)
        {
            session.unwatch(inode.id, &previous, origin);
        }

        // If the inode was forgotten concurrently, the watch would leak.
        if !self
            .tree
            .inodes
            .get(inode.id)
            .is_ok_and(|known| Arc::ptr_eq(&known, inode))
        {
            session.unwatch(inode.id, &mark, Some(file));
            return None;
        }
        Some(mark)
    }

    /// Starts watching `inode` with fanotify. `file` is a descriptor of that inode. If the inode cannot
    /// be watched, records that fact and returns `None`.
    fn add_mark(
        &self,
        session: &coherence::Subscription,
        inode: &Inode,
        file: BorrowedFd<'_>,
    ) -> Option<Arc<Mark>> {
        let watch = || {
            let on = self.tree.inodes.classify(inode, file)?;
            session.watch(inode.id, inode.identity.kind, on, file)
        };
        let failure = match self.tree.credentials.as_service(watch) {
            Ok(mark) => return Some(mark),
            Err(WatchError::Locked) => return None,
            Err(failure) => failure,
        };

        if self.tree.devices.class(inode.identity.device, file) == SizeReliability::Pseudo {
            return self
                .tree
                .credentials
                .as_service(|| self.add_kernel_mark(session, inode, file));
        }
        inode.set_unwatchable();
        debug!(inode.id, "not cached: {failure}");
        // An unreadable or removed directory says nothing about its file system.
        if inode.is_directory()
            && !matches!(
                failure,
                WatchError::Disabled | WatchError::Refused(Errno::ACCESS | Errno::STALE | Errno::NOENT)
            )
        {
            inode.watch().failure = Some(failure);
        }
        None
    }

    fn add_kernel_mark(
        &self,
        session: &coherence::Subscription,
        inode: &Inode,
        file: BorrowedFd<'_>,
    ) -> Option<Arc<Mark>> {
        let format = inode.identity.kind;
        let Some(candidate) = Candidate::of(file, format).filter(|_| self.watches_kernel_files) else {
            inode.set_unwatchable();
            return None;
        };

        inode.watch().has_fixed_name = candidate.is_in_proc;
        let mark = session.watch_kernel_file(inode.id, format, candidate, file);
        mark.inspect_err(|error| debug!(inode.id, "not cached for now: {error}"))
            .ok()
    }

    /// Watches an inode and determines what the node may cache. `file` is its `O_PATH` descriptor, if
    /// available.
    pub(super) fn cacheability(&self, inode: &Arc<Inode>, file: Option<BorrowedFd<'_>>) -> Cacheability {
        let (Some(session), Some(mark)) = (&self.session, self.watched(inode, file)) else {
            return Cacheability::Uncacheable;
        };
        if inode.identity.kind != libc::S_IFREG {
            return Cacheability::Cacheable;
        }

        if mark.writers() == Writers::Unknown {
            let settle = || {
                let descriptor;
                let file = match file {
                    Some(file) => file,
                    None => {
                        descriptor = self.tree.descriptor_of(inode)?;
                        descriptor.as_fd()
                    }
                };
                session.probe_writers(&mark, file);
                Ok::<_, Errno>(())
            };
            if let Err(errno) = self.tree.credentials.as_service(settle) {
                debug!(inode.id, "not cached: cannot test for writers: {errno}");
            }
        }
        if mark.lacks_leases.load(Ordering::Relaxed) && mark.kernel_file.is_none() {
            let directory = inode
                .parent()
                .and_then(|parent| self.tree.inodes.get(parent).ok());
            for inode in directory.iter().chain([inode]) {
                inode.watch().failure = Some(WatchError::NoLeases);
            }
        }

        Cacheability::of_file(&mark)
    }

    pub(super) fn cacheability_by_id(&self, inode: u64) -> Cacheability {
        if self.coherence().is_none() {
            return Cacheability::Uncacheable;
        }
        self.tree
            .inodes
            .get(inode)
            .map_or(Cacheability::Uncacheable, |inode| self.cacheability(&inode, None))
    }

    /// Starts watching a newly opened file for changes, and returns what the node may cache. The descriptor
    /// `open` is used to test whether other processes have the file open for writing.
    pub(super) fn cacheability_of_open(
        &self,
        inode: &Arc<Inode>,
        open: BorrowedFd<'_>,
        flags: OFlags,
    ) -> Cacheability {
        let Some(mark) = self.watched(inode, None) else {
            return Cacheability::Uncacheable;
        };

        self.writers(&mark, open, flags & OFlags::RWMODE != OFlags::RDONLY);

        Cacheability::of_file(&mark)
    }

    /// Returns true if subsequent lookups in a directory may be cached for all guests.
    pub(super) fn are_entries_cacheable(&self, directory: &Arc<Inode>, file: &PathDescriptor) -> bool {
        self.is_searchable(directory, file) && has_watched_entries(directory)
    }

    fn is_searchable(&self, directory: &Arc<Inode>, file: &PathDescriptor) -> bool {
        let (Some(session), Some(mark)) = (&self.session, self.watched(directory, Some(file.as_fd()))) else {
            return false;
        };
        directory.is_directory() && session.is_searchable_by_all(&mark, file.as_fd())
    }

    /// Returns true if `directory` is a watched cgroup that all guests may search.
    pub(super) fn is_watched_cgroup(&self, directory: &Arc<Inode>, file: &PathDescriptor) -> bool {
        directory.kernel_file() == Some(KernelFile::Cgroup) && self.is_searchable(directory, file)
    }

    /// Watches an inode for changes, and returns its current attributes and whether the node may cache them.
    ///
    /// `stat` holds attributes that the caller has already read. `stamp` is a logical time, which must be
    /// taken with `Self::stamp` before that read. If the watch began after that time, a change could have
    /// been missed, so the attributes are read again.
    pub(super) fn watch_and_stat(
        &self,
        inode: &Arc<Inode>,
        file: &File,
        stat: Statx,
        stamp: u64,
    ) -> Result<(Statx, Cacheability)> {
        if self.session.is_none() {
            return Ok((stat, Cacheability::Uncacheable));
        }
        let held = !inode.is_shared() && inode.mark().is_some_and(|mark| mark.is_active_since(stamp));
        let cacheability = self.cacheability(inode, Some(file.as_fd()));
        if held || !cacheability.is_cacheable() {
            return Ok((stat, cacheability));
        }
        Ok((self.tree.layers().stat(file)?, cacheability))
    }

    /// Decreases an inode's lookup count, and stops watching the inode at zero.
    pub(super) fn forget_inode(&self, id: u64, lookups: u64) {
        let Some(inode) = self.tree.inodes.forget(id, lookups) else {
            return;
        };
        let Some(session) = &self.session else { return };
        let descriptor = inode.resident().filter(|file| file.copied_from().is_none());
        let watch = inode.watch();
        let marks = [watch.mark.clone(), watch.origin.clone()];
        drop(watch);
        for mark in marks.iter().flatten() {
            session.unwatch(id, mark, descriptor.as_ref().map(|descriptor| descriptor.as_fd()));
        }
    }

    /// Calls `open`, and retries once if a non-blocking open fails with `EAGAIN`. The agent can cause
    /// that error itself, because it briefly takes file leases to detect writers. It takes none during the
    /// retry.
    pub(super) fn open_past_probes<T>(&self, flags: OFlags, open: impl Fn() -> Result<T>) -> Result<T> {
        match (open(), &self.session) {
            (Err(Errno::AGAIN), Some(session)) if flags.contains(OFlags::NONBLOCK) => {
                session.without_probes(open)
            }
            (result, _) => result,
        }
    }

    /// Builds the reply to a FUSE request that looks up or creates a name. `named` says whether the parent
    /// directory's entries are cacheable. If so, and if the file type allows it, the node may cache the
    /// dentry until home invalidates it.
    pub(super) fn entry(
        &self,
        inode: u64,
        stat: &Statx,
        cacheability: Cacheability,
        named: bool,
    ) -> EntryReply {
        EntryReply {
            inode,
            // Inode IDs are never reused, so the generation can be constant.
            generation: 0,
            entry_valid: cache_timeout(named && is_dentry_cacheable(stat)),
            attributes_valid: cache_timeout(cacheability.is_cacheable()),
            entry_valid_nanoseconds: 0,
            attributes_valid_nanoseconds: 0,
            attributes: self.attributes(stat),
        }
    }

    /// Converts `statx` output to FUSE attributes.
    pub(super) fn attributes(&self, stat: &Statx) -> Attributes {
        let space = self.tree.devices.number_space(stat);
        let mut attributes = attributes(stat, self.tree.shown_inode(stat), space);
        if self.is_atime_stable(stat) {
            attributes.flags |= ATTRIBUTES_ATIME_STABLE;
        }
        attributes
    }

    /// Returns true if reading the file will not update its atime under the current mount options.
    pub(super) fn is_atime_stable(&self, stat: &Statx) -> bool {
        let session = self.coherence();
        session.is_some_and(|session| self.mounts.is_atime_stable(stat, session.resets()))
    }

    /// Stats an inode and returns true if reading it will not update its atime.
    pub(super) fn has_stable_atime(&self, inode: &Arc<Inode>) -> bool {
        let stat = self.tree.stat(inode);
        stat.is_ok_and(|stat| self.is_atime_stable(&stat))
    }
}

/// Returns whether the watch on a directory covers all its entries.
pub(super) fn has_watched_entries(directory: &Inode) -> bool {
    matches!(directory.kernel_file(), None | Some(KernelFile::Directory))
}

/// Returns true for requests that may modify files.
pub(super) fn may_change(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::SetAttributes
            | Opcode::SymbolicLink
            | Opcode::MakeNode
            | Opcode::MakeDirectory
            | Opcode::Unlink
            | Opcode::RemoveDirectory
            | Opcode::Rename
            | Opcode::Rename2
            | Opcode::Link
            | Opcode::Open
            | Opcode::Create
            | Opcode::TemporaryFile
            | Opcode::Write
            | Opcode::Release
            | Opcode::SetExtended
            | Opcode::RemoveExtended
            | Opcode::Ioctl
            | Opcode::Allocate
            | Opcode::CopyRange
            | Opcode::CopyRange64
    )
}

/// Returns true if a node may cache lookups of this file type. FIFOs, sockets and block devices must be
/// looked up on every use.
///
/// Character devices count as cacheable so that afield can cache the lookup of the controlling terminal.
fn is_dentry_cacheable(stat: &Statx) -> bool {
    matches!(
        u32::from(stat.stx_mode) & libc::S_IFMT,
        libc::S_IFREG | libc::S_IFDIR | libc::S_IFLNK | libc::S_IFCHR
    )
}
