//! Keeps the node's caches of home's file tree coherent.
//!
//! The node's kernel caches names, attributes, contents and listings until home invalidates them. When a file
//! changes, home sends an invalidation before any message that could reveal the change to a guest
//! ([`afield_link::invalidation`]). Guests see those later messages only after the kernel has applied the
//! invalidation ([`barrier`]).
//!
//! Despite its caches, the kernel sends a FUSE request to open or close a file and to read a symbolic link.
//! The node answers these requests itself while home's earlier replies remain valid ([`opens`],
//! [`query_cache`]).
//!
//! | module | purpose |
//! |---|---|
//! | [`kernel_cache`] | record of what the kernel caches; no I/O |
//! | [`opens`] | cache of open files; no I/O |
//! | [`query_cache`] | cache of access checks and absent extended attributes; no I/O |
//! | `fixed_entries` | cache of the paths to mount points in `/proc` and `/sys`; no I/O |
//! | `attributes` | attribute cache; no I/O |
//! | `new_files` | contents of small files written by guests; no I/O |
//! | [`prefetch`] | cache of prefetched replies; no I/O |
//! | `listing` | prefetched directory listings; no I/O |
//! | `touched` | names and inodes that a request modifies; no I/O |
//! | `status` | cache of birth times; no I/O |
//! | `state` | all caches combined, and change counters |
//! | `effects` | effect of each request on the caches |
//! | `eviction` | bounds on the caches by inode |
//! | `file_handles` | translation of node-local file handles into home's |
//! | `replies` | handling of home's replies and invalidations |
//! | `async_setattr` | attribute changes that are certain to succeed |
//! | `creations` | deferred changes to a job's own files |
//! | `notifier` | FUSE invalidation notifications |
//! | [`revalidate`] | forced refresh of the kernel's attributes |
//! | [`barrier`] | ordering of frame delivery after invalidations |

mod async_setattr;
mod attributes;
pub mod barrier;
mod creations;
mod effects;
mod eviction;
mod file_handles;
mod fixed_entries;
pub mod listing;
mod new_files;
pub mod opens;
pub mod prefetch;
pub mod query_cache;
mod replies;
pub mod revalidate;
mod state;
pub(super) mod status;
mod touched;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use afield_abi::fuse::{
    Attributes, AttributesReply, EntryReply, GET_HANDLE, GetAttributesRequest, LOCK_FLOCK, LOCK_OFD,
    LockRequest, OPEN_ASYNC, Opcode, OpenReply, OpenRequest, ReadRequest, ReleaseRequest, RequestHeader,
    open_reply_flag, release_flag,
};
pub use afield_fuse::{kernel_cache, notifier};
use afield_link::frame::{FILE_ID, Kind};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::{Errno, Pid};
use tracing::debug;
use zerocopy::IntoBytes;

use super::connections::{self, ConnectionSet};
use super::owners::Owner;
use super::{Files, Outcome, Request, data_reply, error_reply, lock, prefetch as prefetched_replies};
use crate::fs::revalidator::Revalidator;
use crate::session::Shared;
use effects::{ReplyEffect, reply_effect};
pub(super) use file_handles::handle_at;
use file_handles::{local_handle_in, open_request, own_request, put_handle, translate};
use kernel_cache::Invalidation;
use notifier::{KernelNotifier, NotifierDescriptors};
use opens::{ExclusiveHandle, HandleToClose, LOCAL, OpenKey};
use prefetch::{Answer, HomeResource};
use query_cache::InodeQuery;
use state::{InFlightRequest, State};
use touched::Modifications;

/// Request ID bit that marks FUSE requests issued by afield itself rather than the kernel.
const OWN_REQUEST: u64 = 1 << 62;

/// The `open` flags that make no difference to the open file at home. Read-only opens with only these flags
/// can share one cached file handle.
const PLAIN_FLAGS: u32 = (libc::O_NONBLOCK | libc::O_DIRECTORY | libc::O_NOFOLLOW | libc::O_CLOEXEC) as u32
    | LARGE_FILE
    | EXECUTION;
const LARGE_FILE: u32 = 0o100000;
const EXECUTION: u32 = afield_abi::fuse::OPEN_FOR_EXECUTION;

/// Number of seconds for which home keeps a file open for reuse after guests stop using it. An `inotify`
/// watcher at home sees the close event that much later.
const IDLE_TICKS_MAX: u64 = 5;

/// The node's caches of home's file tree, and the state that keeps them coherent.
#[derive(Debug)]
pub struct Coherence {
    state: Mutex<State>,
    next: AtomicU64,
    /// The home user's uid and gid.
    owner: Owner,
    /// True once a guest may have lost privileges without changing its uid. An example is root dropping
    /// capabilities. Guests with the same uid and gid may then get different FUSE replies from home, so they
    /// cannot simply share cached ones.
    rights_differ: AtomicBool,
    /// Holds back frames from home until the kernel has applied the cache invalidations that preceded them.
    pub barrier: barrier::Barrier,
    /// State of the lookups that force the kernel to refresh a file's attributes.
    pub revalidation: revalidate::Revalidation,
}

fn is_reading(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Read | Opcode::ReadDirectory | Opcode::ReadDirectoryPlus | Opcode::ReadLink
    )
}

/// What the FUSE server must do with a reply from home: pass it to the kernel, possibly followed by cache
/// invalidations, or discard it.
#[derive(Debug)]
pub enum Delivery {
    /// Pass home's FUSE reply to the kernel. The field is the waiting thread's ID in the sandbox's pid
    /// namespace, or 0 if unknown.
    Deliver(Pid),
    /// Deliver the FUSE reply, then apply these kernel cache invalidations before delivering anything else
    /// from home. The `u32` is the ID, in the sandbox, of the thread that waits for the reply.
    DeliverAndInvalidate(Pid, Vec<Invalidation>),
    /// Discard home's FUSE reply. afield issued the request itself, so the node's kernel expects no reply.
    Drop,
}

impl Coherence {
    /// Creates the node's file caches, initially empty. `owner` is the uid and gid of the user at home.
    pub fn new(owner: Owner) -> Self {
        Self {
            state: Mutex::default(),
            next: AtomicU64::new(1),
            owner,
            rights_differ: AtomicBool::new(false),
            barrier: barrier::Barrier::default(),
            revalidation: revalidate::Revalidation::default(),
        }
    }

    /// Returns the numbers of directory entries and inodes that the kernel caches.
    pub fn counts(&self) -> (usize, usize) {
        lock(&self.state).kernel_cache.counts()
    }

    /// Returns whether the kernel has looked an inode up and not yet forgotten it.
    pub fn is_referenced(&self, inode: u64) -> bool {
        lock(&self.state).kernel_cache.is_referenced(inode)
    }

    /// Returns the logical time, for [`is_unmodified`](Self::is_unmodified).
    pub fn now(&self) -> u64 {
        lock(&self.state).changes
    }

    /// Returns whether guests have left `inode` unmodified since the logical time `since`.
    pub fn is_unmodified(&self, inode: u64, since: u64) -> bool {
        lock(&self.state).is_fresh(inode, since)
    }

    /// Records that the kernel supports `FUSE_EXPIRE_ONLY`. That flag marks a cached directory entry as stale
    /// without removing it.
    pub fn set_expires(&self) {
        lock(&self.state).kernel_cache.set_expires();
    }

    /// Returns a parent directory and a name under which the kernel has cached an inode.
    pub fn entry_of(&self, inode: u64) -> Option<(u64, Box<[u8]>)> {
        lock(&self.state).kernel_cache.entry_of(inode)
    }

    /// Returns whether the sandbox may have a mount point at or below the entry `name` of `directory`.
    pub fn is_anchored(&self, directory: u64, name: &[u8]) -> bool {
        lock(&self.state).kernel_cache.is_anchored(directory, name)
    }

    /// Returns whether `path` is certain to still lead to directory `inode`. This requires that no other path
    /// to the directory is known, and that home is watching `path` for changes. Returns false during any
    /// guest's rename or `rmdir`, which could affect the path.
    pub fn leads_to(&self, path: &[u8], inode: u64) -> bool {
        let state = lock(&self.state);
        let moves = |sent: &InFlightRequest| {
            sent.opcode == Opcode::RemoveDirectory || matches!(sent.effect, ReplyEffect::Moved { .. })
        };
        state.kernel_cache.leads_to(path, inode) && !state.sent.values().any(moves)
    }

    /// Resolves `path` from directory `from` using only cached entries. Fails on `..`.
    pub fn follow(&self, from: u64, path: &[u8]) -> Option<u64> {
        lock(&self.state).kernel_cache.follow(from, path)
    }

    /// Returns the inode of a cached positive directory entry.
    pub fn cached_entry(&self, directory: u64, name: &[u8]) -> Option<u64> {
        let meaning = lock(&self.state).kernel_cache.cached_entry(directory, name);
        meaning.filter(|inode| *inode != 0)
    }

    /// Returns the cached errno for reading the extended attribute `name` of `inode`, if home has
    /// reported that the attribute is absent.
    pub fn absent_xattr_errno(&self, inode: u64, name: &[u8]) -> Option<Errno> {
        let mut state = lock(&self.state);
        let question = InodeQuery::Extended(name.into());
        if let Some(errno) = state.answers.get(inode, &question) {
            return Some(errno);
        }
        let key = prefetch::PrefetchKey::Query(inode, question.clone());
        let errno = state.prefetched.take(&key)?.err()?;
        let now = state.answers.now();
        state.answers.learn(inode, question, errno, now);
        Some(errno)
    }

    /// Returns the FUSE connections on which the kernel may have cached any of these inodes.
    pub fn connections_of(&self, inodes: &[u64]) -> ConnectionSet {
        let state = lock(&self.state);
        inodes
            .iter()
            .map(|inode| state.kernel_cache.connections(*inode))
            .collect()
    }

    /// Returns the FUSE connections over which the kernel must be sent the cache invalidation `notice`.
    fn connections(&self, notice: &Invalidation) -> ConnectionSet {
        lock(&self.state).kernel_cache.connections(notice.inode())
    }

    /// Returns whether the requesting guest has the same privileges as home's file server. Guests with those
    /// privileges all get the same FUSE replies from home, so they can share cached replies.
    fn has_service_credentials(&self, header: &RequestHeader) -> bool {
        let is_owners =
            || (header.uid, header.gid) == self.owner && !self.rights_differ.load(Ordering::Relaxed);
        self.owner.0 != 0 || is_owners()
    }

    /// Records that a guest may have lost privileges without changing its uid. A matching uid no longer
    /// proves that a guest may use cached FUSE replies.
    pub fn rights_differ(&self) {
        self.rights_differ.store(true, Ordering::Relaxed);
    }

    /// Translates a locked file's FUSE handle into home's file handle. Returns `None` if other open files
    /// share home's handle, because locks are never taken on a shared handle.
    pub fn home_of_locked(&self, handle: u64) -> Option<u64> {
        if handle & LOCAL == 0 {
            return Some(handle);
        }
        match lock(&self.state).opens.own(handle)? {
            ExclusiveHandle::Ready(home) => Some(home),
            ExclusiveHandle::NeedsReopen(_) => None,
        }
    }

    /// Returns the cache key for a FUSE `OPEN` or `OPENDIR`. Opens with equal keys can share one file handle
    /// at home. Returns `None` if this open needs its own handle, for example for writing.
    pub fn open_key(&self, request: &Request<'_>) -> Option<OpenKey> {
        let directory = match request.opcode {
            Opcode::Open => false,
            Opcode::OpenDirectory => true,
            _ => return None,
        };
        let OpenRequest { flags, .. } = request.record().ok()?;
        let plain = flags & !PLAIN_FLAGS == libc::O_RDONLY as u32;
        (plain && self.has_service_credentials(&request.header)).then_some(OpenKey {
            inode: request.header.inode,
            // The other flags concern only the guest's own descriptor.
            flags: flags & EXECUTION,
            directory,
        })
    }

    /// Caches `home`, a file handle from home, for reuse by later opens. Home must have declared the file's
    /// contents cacheable.
    ///
    /// Returns a node-allocated handle to give the kernel, or `None` if nothing was cached.
    pub fn hold(&self, key: OpenKey, home: u64) -> Option<u64> {
        lock(&self.state).opens.hold(key, home)
    }

    /// Answers a FUSE request from the node's caches if possible. Otherwise prepares the request for sending
    /// to home, records it as in flight and returns `None`.
    ///
    /// # Errors
    /// Returns the positive errno with which to fail the request.
    pub fn request(&self, shared: &Arc<Shared>, request: &mut Request<'_>) -> Result<Option<Outcome>, Errno> {
        let header = request.header;
        let mut closings = Vec::new();
        let mut back = Vec::new();

        // The replies to a mounter's lookups are recorded, so they must come from home.
        let is_mounter = shared.files.mount_points.is_mounter(header.pid);
        let outcome = {
            let mut state = lock(&self.state);
            let outcome = self.serve(&mut state, request, is_mounter, &mut closings)?;
            if outcome.is_none() {
                let question = InodeQuery::of(request).filter(|_| self.has_service_credentials(&header));
                let asked = state.answers.now();
                let means = question.map_or_else(
                    || reply_effect(request),
                    |question| ReplyEffect::Answer(question, asked),
                );
                let touched = Modifications::by(request, &means, &state.kernel_cache);
                back = state.touch(&touched);
                let state = &mut *state;
                state.creations.sent(request, &touched);
                let opcode = match request.opcode {
                    // A directory lock; see `serve`.
                    Opcode::Ioctl if request.header.opcode != Opcode::Ioctl as u32 => Opcode::SetLockWait,
                    opcode => opcode,
                };
                let sent = InFlightRequest {
                    inner: header.pid,
                    opcode,
                    inode: header.inode,
                    effect: means,
                    touched,
                    changes: state.changes,
                };
                state.sent.insert(header.unique, sent);
            }
            outcome
        };
        self.close(shared, closings);
        prefetched_replies::release(shared, back);
        if let Some(key) = self.open_key(request) {
            self.prepare_next_opens(shared, request, key);
        }
        Ok(outcome)
    }

    /// Makes room at home for more open files, and reopens the dormant ones that are expected after `key`. Home
    /// replies to those opens before it answers the guest's `request`.
    fn prepare_next_opens(&self, shared: &Shared, request: &Request<'_>, key: OpenKey) {
        let mut state = lock(&self.state);
        let to_suspend = state.opens.relieve();
        let mut woken = Vec::new();
        for key in state.opens.wake(key) {
            woken.push((self.expect_open(&mut state, key, ReplyEffect::Reopened(key)), key));
        }
        drop(state);

        self.release(shared, to_suspend, release_flag::SUSPEND);
        // No guest has asked for these.
        let header = RequestHeader {
            pid: Pid::NONE,
            ..request.header
        };
        for (unique, key) in woken {
            let open = open_request(&header, unique, key, OPEN_ASYNC);
            if let Err(error) = shared.writer.write_frame(Kind::File, unique | FILE_ID, &[&open]) {
                return debug!("reopening: {error}");
            }
        }
    }

    fn serve(
        &self,
        state: &mut State,
        request: &mut Request<'_>,
        is_mounter: bool,
        closings: &mut Vec<HandleToClose>,
    ) -> Result<Option<Outcome>, Errno> {
        let RequestHeader { unique, inode, .. } = request.header;
        let is_known = match request.opcode {
            Opcode::Read => state.new_files.has(inode),
            Opcode::GetAttributes => state.attributes.for_page_cache(inode, Instant::now()).is_some(),
            _ => false,
        };
        if let Some(number) = local_handle_in(request).filter(|_| !is_known)
            && state.opens.is_promised(number)
        {
            let waiting = state.waiting.entry(number).or_default();
            waiting.push((request.opcode, request.bytes.to_vec()));
            return Ok(Some(Outcome::Later));
        }

        match request.opcode {
            Opcode::Lookup => {
                let entry = state.fixed_entries.get(inode, request.name()?);
                let entry = entry.filter(|_| !is_mounter);
                return Ok(entry.and_then(|entry| repeat_lookup(state, unique, &entry).map(Outcome::Reply)));
            }
            Opcode::Open | Opcode::OpenDirectory => {
                let Some(key) = self.open_key(request) else {
                    return Ok(None);
                };
                let Some(handle) = state.opens.open(key) else {
                    return Ok(self.open_async(state, request, key));
                };
                let reply = OpenReply {
                    handle,
                    open_flags: cache_flags(key.directory),
                    backing: 0,
                };
                return Ok(Some(Outcome::Reply(data_reply(unique, &[reply.as_bytes()]))));
            }
            Opcode::Release | Opcode::ReleaseDirectory => {
                let release: ReleaseRequest = request.record()?;
                if release.handle & LOCAL == 0 {
                    return Ok(None);
                }
                state.waiting.remove(&release.handle);
                match state.opens.release(release.handle) {
                    Err(home) => put_handle(request, 0, home)?,
                    Ok(closing) => {
                        closings.extend(closing);
                        return Ok(Some(Outcome::Reply(error_reply(unique, Errno::SUCCESS))));
                    }
                }
            }
            Opcode::GetAttributes => {
                if let Some(reply) = cached_attributes(state, inode, request.record()?) {
                    return Ok(Some(Outcome::Reply(data_reply(unique, &[reply.as_bytes()]))));
                }
                translate(state, request)?;
            }
            Opcode::Statx if status::is_plain(request) => {
                let attributes = state.attributes.get(inode, Instant::now());
                let reply = attributes.and_then(|attributes| state.births.reply(inode, &attributes));
                if let Some(reply) = reply {
                    return Ok(Some(Outcome::Reply(data_reply(unique, &[reply.as_bytes()]))));
                }
                translate(state, request)?;
            }
            Opcode::ReadLink => {
                state.kernel_cache.opened(inode, kernel_cache::Contents::Target);
                if let Some(target) = state.links.get(&inode) {
                    return Ok(Some(Outcome::Reply(data_reply(unique, &[target]))));
                }
            }
            Opcode::Access | Opcode::GetExtended if self.has_service_credentials(&request.header) => {
                let known = InodeQuery::of(request).and_then(|question| state.answers.get(inode, &question));
                if let Some(errno) = known {
                    return Ok(Some(Outcome::Reply(error_reply(unique, errno))));
                }
            }
            Opcode::Read | Opcode::ReadDirectory | Opcode::ReadDirectoryPlus => {
                if let (Opcode::Read, Ok(ReadRequest { offset, size, .. })) =
                    (request.opcode, request.record())
                    && let Some(bytes) = state.read_new_file(inode, offset, size as usize)
                {
                    return Ok(Some(Outcome::Reply(data_reply(unique, &[&bytes]))));
                }
                translate(state, request)?;
            }
            // A real ioctl. For an ioctl that stands for a directory lock, the header has been rewritten by
            // now.
            Opcode::Ioctl if request.header.opcode == Opcode::Ioctl as u32 => translate(state, request)?,
            Opcode::SetLock | Opcode::SetLockWait | Opcode::GetLock | Opcode::Ioctl => {
                return self.prepare_lock(state, request);
            }
            Opcode::SetAttributes | Opcode::SetExtended | Opcode::RemoveExtended => {
                if request.opcode == Opcode::SetAttributes
                    && let Some(reply) = cached_attributes(state, inode, GetAttributesRequest::default())
                    && async_setattr::is_idle_truncation(&reply.attributes, &request.record()?)
                {
                    return Ok(Some(Outcome::Reply(data_reply(unique, &[reply.as_bytes()]))));
                }

                closings.extend(state.opens.invalidate(inode));
                state.answers.invalidate_for(request.opcode, inode);
                translate(state, request)?;
            }
            Opcode::Unlink | Opcode::RemoveDirectory => {
                let gone = request
                    .name()
                    .ok()
                    .and_then(|name| state.kernel_cache.cached_entry(inode, name));
                closings.extend(gone.into_iter().flat_map(|gone| state.opens.invalidate(gone)));
            }
            Opcode::Rename | Opcode::Rename2 => {
                if let ReplyEffect::Moved { to, new, .. } = reply_effect(request) {
                    let gone = state.kernel_cache.cached_entry(to, &new);
                    closings.extend(gone.into_iter().flat_map(|gone| state.opens.invalidate(gone)));
                }
            }
            _ => translate(state, request)?,
        }
        Ok(None)
    }

    /// Gives a lock request the handle at home on which the lock must be taken.
    fn prepare_lock(&self, state: &mut State, request: &mut Request<'_>) -> Result<Option<Outcome>, Errno> {
        let record: LockRequest = request.record()?;
        if record.handle & LOCAL == 0 {
            return Ok(None);
        }

        // Process-associated locks belong to the deputy, so a shared handle suffices.
        if record.flags & (LOCK_FLOCK | LOCK_OFD) == 0 {
            put_handle(request, 0, state.opens.home(record.handle).ok_or(Errno::EBADF)?)?;
            return Ok(None);
        }

        match state.opens.own(record.handle).ok_or(Errno::EBADF)? {
            ExclusiveHandle::Ready(home) => put_handle(request, 0, home)?,
            ExclusiveHandle::NeedsReopen(key) => {
                return self.lock_later(state, request, record.handle, key);
            }
        }
        Ok(None)
    }

    /// Answers a read-only open of a newly written file without waiting for home. Home opens the file in the
    /// background.
    ///
    /// Returns `None` unless the whole file is still cached on the node. The guest must also own the file and
    /// have read permission.
    fn open_async(&self, state: &mut State, request: &Request<'_>, key: OpenKey) -> Option<Outcome> {
        let RequestHeader { inode, uid, .. } = request.header;
        let Attributes { mode, uid: owner, .. } = state.attributes.get(inode, Instant::now())?;
        let may = mode & libc::S_IFMT == libc::S_IFREG && mode & libc::S_IRUSR != 0 && uid == owner;
        if !may || !state.new_files.has(inode) || key.flags & EXECUTION != 0 {
            return None;
        }

        let (handle, promised) = self.promise_open(state, &request.header, key);
        let reply = OpenReply {
            handle,
            open_flags: cache_flags(false),
            backing: 0,
        };
        Some(Outcome::Promised {
            request: promised,
            reply: data_reply(request.header.unique, &[reply.as_bytes()]),
        })
    }

    /// Prepares to open a file read-only for guest `pid` without waiting for home. Returns the handle for the kernel, and the
    /// request that the caller must send home.
    pub fn open_behind(&self, request: &Request<'_>, pid: Pid) -> Option<(u64, Vec<u8>)> {
        let key = self.open_key(request).filter(|key| key.flags & EXECUTION == 0)?;
        let header = RequestHeader {
            pid,
            ..request.header
        };
        Some(self.promise_open(&mut lock(&self.state), &header, key))
    }

    fn promise_open(&self, state: &mut State, header: &RequestHeader, key: OpenKey) -> (u64, Vec<u8>) {
        let handle = state.opens.promise();
        let own = self.expect_open(state, key, ReplyEffect::ExclusiveOpen(handle, key));
        (handle, open_request(header, own, key, OPEN_ASYNC))
    }

    /// Builds an uncacheable reply to a lookup from `entry`, an earlier reply by home. Returns `None` if the
    /// kernel has forgotten the inode since.
    pub fn repeat_lookup(&self, request: &Request<'_>, entry: &EntryReply) -> Option<Vec<u8>> {
        repeat_lookup(&mut lock(&self.state), request.header.unique, entry)
    }

    /// Postpones a lock request until home has reopened the file. A lock needs its own file handle at home,
    /// but the current handle is shared with other open files.
    fn lock_later(
        &self,
        state: &mut State,
        request: &mut Request<'_>,
        handle: u64,
        key: OpenKey,
    ) -> Result<Option<Outcome>, Errno> {
        let waiting = state.waiting.entry(handle).or_default();
        waiting.push((request.opcode, request.bytes.to_vec()));
        if waiting.len() > 1 {
            return Ok(Some(Outcome::Later));
        }
        let unique = self.expect_open(state, key, ReplyEffect::ExclusiveOpen(handle, key));
        // The open request is sent instead of the lock request.
        Ok(Some(Outcome::Instead(open_request(
            &request.header,
            unique,
            key,
            0,
        ))))
    }

    /// Records an `OPEN` that the node itself sends home, and returns the request's ID.
    fn expect_open(&self, state: &mut State, key: OpenKey, effect: ReplyEffect) -> u64 {
        let unique = self.new_request_id();
        let sent = InFlightRequest {
            inner: Pid::NONE,
            opcode: Opcode::Open,
            inode: key.inode,
            effect,
            touched: Modifications::default(),
            changes: state.changes,
        };
        state.sent.insert(unique, sent);
        unique
    }

    /// Asks home to close the FUSE file handles in `closings`. Must not be called while handling a message
    /// from home.
    pub fn close(&self, shared: &Shared, closings: Vec<HandleToClose>) {
        self.release(shared, closings, 0);
    }

    /// Sends home a FUSE `RELEASE` or `RELEASEDIR` with `release_flags` for each file handle in `closings`.
    fn release(&self, shared: &Shared, closings: Vec<HandleToClose>, release_flags: u32) {
        for (handle, key) in closings {
            let unique = self.new_request_id();
            let opcode = match key.directory {
                true => Opcode::ReleaseDirectory,
                false => Opcode::Release,
            };
            let sent = InFlightRequest {
                inner: Pid::NONE,
                opcode,
                inode: key.inode,
                effect: match release_flags & release_flag::SUSPEND {
                    0 => ReplyEffect::Closed,
                    _ => ReplyEffect::Suspended(handle),
                },
                touched: Modifications::default(),
                changes: 0,
            };

            lock(&self.state).sent.insert(unique, sent);
            let record = ReleaseRequest {
                handle,
                flags: key.flags,
                release_flags,
                ..ReleaseRequest::default()
            };
            let request = own_request(
                RequestHeader::default(),
                opcode,
                unique,
                key.inode,
                record.as_bytes(),
            );
            if let Err(error) = shared
                .writer
                .write_frame(Kind::File, unique | FILE_ID, &[&request])
            {
                debug!("closing: {error}");
            }
        }
    }

    fn close_later(&self, shared: &Shared, closings: Vec<HandleToClose>) {
        if !closings.is_empty() {
            shared.with_memory(Box::new(|shared| shared.files.coherent.close(shared, closings)));
        }
    }

    /// Allocates an ID for a FUSE request that afield itself sends to home. The node's kernel expects no
    /// reply to such a request.
    pub fn new_request_id(&self) -> u64 {
        OWN_REQUEST | self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Stops expecting home's reply to the FUSE request `unique`. Used, for example, when the request could
    /// not be sent.
    pub fn untrack(&self, unique: u64) {
        lock(&self.state).sent.remove(&unique);
    }

    /// Asks home to close the cached open files that guests have stopped using. Also drops prefetched FUSE
    /// replies that have expired. Call once per second.
    pub fn trim(&self, shared: &Shared) {
        let (idle, back) = {
            let mut state = lock(&self.state);
            (state.opens.trim(IDLE_TICKS_MAX), state.prefetched.trim())
        };
        self.close(shared, idle.closings);
        self.release(shared, idle.to_suspend, release_flag::SUSPEND);
        prefetched_replies::release(shared, back);
        self.report_opened(shared);
    }

    /// Tells home which prefetched files guests have opened, so that home prefetches them again next time.
    /// Must also be called before a guest's exit is reported, because the exit may end the connection to
    /// home.
    pub fn report_opened(&self, shared: &Shared) {
        let inodes = lock(&self.state).prefetched.take_opened();
        if !inodes.is_empty()
            && let Err(error) = shared.home.opened(inodes)
        {
            debug!("notifying home: {error}");
        }
    }

    /// Returns whether this FUSE request may use a reply that home sent in advance. The requesting guest must
    /// have the same privileges as home's file server.
    pub fn may_use_prefetched(&self, request: &Request<'_>) -> bool {
        self.has_service_credentials(&request.header)
    }

    /// Caches a FUSE reply that home has sent in advance. If any replies are evicted or rejected, returns
    /// their inode references and file handles, which the caller must release at home.
    pub fn cache_prefetched(
        &self,
        question: prefetch::PrefetchKey,
        answer: Answer,
        brought: HomeResource,
    ) -> Vec<HomeResource> {
        lock(&self.state).prefetched.hold(question, answer, brought)
    }

    /// Caches a directory listing that home has sent in advance. If any cache entries are evicted or
    /// rejected, returns their inode references and file handles, which the caller must release at home.
    pub fn cache_prefetched_listing(&self, directory: u64, listing: listing::Listing) -> Vec<HomeResource> {
        lock(&self.state).prefetched.hold_listing(directory, listing)
    }

    /// Removes and returns the reply that home sent in advance for the FUSE request `question`, if one is
    /// cached.
    pub fn take_prefetched(&self, question: &prefetch::PrefetchKey) -> Option<Answer> {
        lock(&self.state).prefetched.take(question)
    }

    /// Builds a FUSE `READDIR` or `READDIRPLUS` reply for directory `inode`, if home has sent the directory's
    /// listing in advance.
    pub fn list_prefetched(&self, inode: u64, offset: u64, size: usize, plus: bool) -> Option<Vec<u8>> {
        lock(&self.state).prefetched.list(inode, offset, size, plus)
    }

    /// Returns home's handle for a file that home has opened speculatively.
    pub fn prefetched_handle(&self, inode: u64) -> Option<u64> {
        lock(&self.state).prefetched.open_file(inode)
    }

    /// Subtracts `lookups` from the FUSE lookup count of `inode`, and drops the inode's cached state if
    /// the count reaches zero. Returns the amount by which home must decrease its own lookup count.
    pub fn forget(&self, shared: &Shared, inode: u64, lookups: u64) -> u64 {
        let (closings, lookups) = {
            let mut state = lock(&self.state);
            let (gone, lookups) = state.kernel_cache.forget(inode, lookups);
            if !gone {
                return lookups;
            }
            state.forget_link(inode);
            state.answers.forget(inode);
            state.prefetched.forgotten(inode);
            state.attributes.forget(inode);
            state.new_files.forget(inode);
            state.births.forget(inode);
            state.creations.forget(inode);
            state.fixed_entries.forget(inode);
            (state.opens.invalidate(inode), lookups)
        };
        self.close(shared, closings);
        lookups
    }

    /// Returns whether the reply to FUSE request `unique` may overtake an unfinished cache invalidation.
    ///
    /// Most replies may, because the waiting thread can hold kernel locks that the invalidation needs.
    /// Delaying those replies could deadlock. A thread that waits for a file lock (`SETLKW`) holds no kernel
    /// locks, so its reply stays in order.
    pub fn may_overtake(&self, unique: u64) -> bool {
        lock(&self.state)
            .sent
            .get(&unique)
            .is_none_or(|sent| sent.opcode != Opcode::SetLockWait)
    }

    /// Returns the inode being read, if `unique` is the ID of a FUSE `READ` that awaits home's reply.
    pub fn reads(&self, unique: u64) -> Option<u64> {
        let state = lock(&self.state);
        let sent = state.sent.get(&unique)?;
        (sent.opcode == Opcode::Read).then_some(sent.inode)
    }

    /// Stops tracking all FUSE requests that await home's reply, and returns their IDs.
    pub fn take_unanswered(&self) -> Vec<u64> {
        lock(&self.state).sent.drain().map(|(unique, _)| unique).collect()
    }

    /// Disables the caching that would hide or delay `inotify` events. Home's kernel generates these events,
    /// so it must see guests' file accesses. Called before a guest adds a watch. `reading` is true if the
    /// watch covers open, read or close events.
    pub fn watches(&self, reading: bool) {
        let mut state = lock(&self.state);
        state.new_files.disable();
        if reading {
            state.opens.close_at_once();
        }
    }

    /// Discards the cached contents of a newly written file when a guest's write to it must wait for home.
    /// The node cannot update the cache, because it does not know in which order home applies concurrent
    /// writes.
    pub fn written_at_home(&self, inode: u64) {
        lock(&self.state).new_files.forget(inode);
    }

    /// Records that the access time of `inode` may change, if `opcode` is a read. Call when a FUSE
    /// request is sent to home.
    pub fn asks_home(&self, opcode: Opcode, inode: u64) {
        if is_reading(opcode) {
            lock(&self.state).read(inode);
        }
    }

    /// Invalidates an inode's cached attributes and the cached data that guests wrote to it.
    pub fn forget_attributes(&self, inode: u64) {
        let mut state = lock(&self.state);
        state.attributes.forget(inode);
        state.new_files.forget(inode);
    }
}

impl Files {
    /// Runs the thread that invalidates the kernel's file caches, until shutdown. `by` holds the FUSE devices
    /// to notify. Frames from home are queued during a slow invalidation; `open` is signalled when their
    /// delivery can resume.
    pub fn run_notifier(&self, by: NotifierDescriptors, open: &Sender<()>) {
        let NotifierDescriptors {
            devices,
            liveness: _telling,
            revalidator: revalidator_pid,
        } = by;
        let mut revalidator_pid = Revalidator::new(revalidator_pid);
        let tell = |notice: Invalidation| {
            if let Invalidation::Revalidate { inode, attributes } = notice {
                return self.coherent.revalidate(&mut revalidator_pid, inode, attributes);
            }
            for device in connections::select(&devices, self.coherent.connections(&notice)) {
                KernelNotifier(device).invalidate(&notice);
            }
        };
        // If the receiver is gone, the session is ending.
        let open = || {
            let _ = open.send(());
        };
        self.coherent.barrier.run(tell, open);
    }

    /// Applies those kernel cache invalidations in `notices` that cannot block, and removes them from
    /// `notices`.
    pub fn invalidate_nonblocking(&self, notices: &mut Vec<Invalidation>) {
        if let Some(Invalidation::Revalidate { .. }) = notices.first() {
            // A leading revalidation must run before all invalidations.
            return;
        }
        notices.retain(|notice| {
            let mut devices = self.connections.select(self.coherent.connections(notice));
            !devices.all(|device| KernelNotifier(device).try_invalidate(notice))
        });
    }
}

fn repeat_lookup(state: &mut State, unique: u64, entry: &EntryReply) -> Option<Vec<u8>> {
    let uncacheable = EntryReply {
        inode: entry.inode,
        attributes: Attributes {
            flags: 0,
            ..entry.attributes
        },
        ..EntryReply::default()
    };
    let connection = connections::connection_of(unique);
    let is_known = state.kernel_cache.count_own(entry.inode, connection);
    is_known.then(|| data_reply(unique, &[uncacheable.as_bytes()]))
}

fn cached_attributes(
    state: &mut State,
    inode: u64,
    request: GetAttributesRequest,
) -> Option<AttributesReply> {
    let now = Instant::now();
    let (valid, attributes) = match state.attributes.get(inode, now) {
        Some(attributes) => (FOREVER_SECONDS, attributes),
        // The kernel passes a file handle only when it validates its pages or needs the file size.
        None if request.flags & GET_HANDLE != 0 => (0, state.attributes.for_page_cache(inode, now)?),
        None => return None,
    };
    Some(AttributesReply {
        valid,
        attributes,
        ..AttributesReply::default()
    })
}

/// Returns the FUSE open flags for a file or directory whose contents home has declared cacheable.
pub fn cache_flags(directory: bool) -> u32 {
    open_reply_flag::KEEP_CACHE
        | if directory {
            open_reply_flag::CACHE_DIRECTORY
        } else {
            0
        }
}
