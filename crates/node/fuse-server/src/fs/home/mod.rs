//! The FUSE driver for home's tree: a shell around the [file client](afield_file_client).
//!
//! The client decides what is cached and when home is asked. This module answers its questions about guests, and
//! first takes the requests for which the node presents something else than home's file: cgroup limits, a guest's
//! `/proc` entries, and devices.

pub(super) mod annotate;
pub mod cached_opens;
mod cgroup;
mod contained;
mod driving;
mod forgets;
pub mod renames;
mod replies;
pub mod retained;
mod shared_directories;

use std::collections::HashSet;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use afield_abi::fuse::{Opcode, POLL_SCHEDULE_NOTIFY, PollRequest, ReleaseRequest, Statx, init_flag};
pub use afield_file_client::{ACCESS_ACL, PROBE_OFFSET, StatCall};
use afield_file_client::{Caller, Client, Context, Question};
use afield_fuse_device::kernel_cache::Invalidation;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_linux::{Errno, Pid};
use afield_sync::{Mutex, RwLock, RwLockReadGuard};
use tracing::debug;

use self::annotate::{is_writing, mark_append, mark_description_lock, mark_directory, truncates_read_only};
pub(super) use self::driving::{Sending, answer_locally, send_held, start, step};
pub use self::forgets::forget;
use self::replies::Note;
pub(super) use self::replies::replied;
use super::call_kind::call_kind;
use super::connections::Connections;
use super::deferred::{self, Inspection};
use super::owners::{IdMap, Ids, Owner};
use super::snapshot_file::SnapshotFile;
use super::{Driver, Outcome, Request, data_reply, dev, mapped, proc};
use crate::session::Shared;

/// The FUSE driver for home's file tree.
#[derive(Debug)]
pub struct Home {
    client: RwLock<Client>,
    sender: driving::Sender,
    cached_opens: cached_opens::Recorder,
    /// The inodes of the devices and FIFOs that are mount points in the sandbox. The kernel must see their
    /// real file type. Other devices and FIFOs are presented as regular files, so that opening them reaches
    /// the deputy.
    mounted: Mutex<HashSet<u64>>,
    /// `None` if the sandbox's user namespace maps all of home's IDs.
    ids: Option<IdMap>,
    /// True if the user who runs afield at home is root.
    privileged: bool,
    /// The kernel lacks `FUSE_SETXATTR_EXT` (Linux 5.13).
    has_short_setxattr: AtomicBool,
    /// The kernel's FUSE poll handles for polled files in home's tree. Home does not report when these files
    /// become ready, so their pollers are woken every second, which empties this set.
    polled: Mutex<HashSet<u64>>,
    /// Guests whose descriptors afield is replacing. The resulting closes must not release their record
    /// locks.
    replacing: Mutex<Vec<Pid>>,
    /// The threads whose current call may override `O_APPEND`.
    overriding: Mutex<HashSet<Pid>>,
    owner_requests: contained::OwnerRequests,
    pub limit_files: cgroup::LimitFiles,
    pub retained: retained::RetainedFiles,
    pub shared_directories: shared_directories::SharedDirectories,
}

impl Home {
    /// Creates the driver. `ids` says which user and group IDs the sandbox's user namespace maps; `owner`, the user at
    /// home, is always among them.
    pub fn new(ids: Ids, owner: Owner, has_content_cache: bool) -> Self {
        let ids = IdMap::new(ids, owner);
        let mut client = Client::new(owner, ids, has_content_cache, Instant::now());
        client.snapshots.set_disk(Box::<SnapshotFile>::default());
        Self {
            client: RwLock::new(client),
            sender: driving::Sender::default(),
            cached_opens: Default::default(),
            mounted: Mutex::default(),
            ids,
            privileged: owner.0 == 0,
            has_short_setxattr: AtomicBool::new(false),
            polled: Mutex::default(),
            replacing: Mutex::default(),
            overriding: Mutex::default(),
            owner_requests: Default::default(),
            limit_files: cgroup::LimitFiles::default(),
            retained: retained::RetainedFiles::default(),
            shared_directories: Default::default(),
        }
    }

    /// Locks the client for a change that sends nothing. Inputs go through `step`.
    pub fn client(&self) -> impl DerefMut<Target = Client> {
        driving::Exclusive::lock(&self.client)
    }

    /// Locks the client for a query, which other threads may make at the same time.
    pub fn cached(&self) -> RwLockReadGuard<'_, Client> {
        self.client.read()
    }

    /// Switches shortcuts off. Call before the first guest starts.
    pub fn disable(&self, shortcuts: Shortcuts) {
        self.client().disable(shortcuts);
        if shortcuts.contains(Shortcut::RetainedFiles) {
            self.retained.disable();
        }
    }

    /// Runs one of this crate's own shortcuts unless it is switched off, and counts it if it answers.
    pub(super) fn try_shortcut<T>(
        &self,
        shortcut: Shortcut,
        answer: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let is_used = self.cached().uses(shortcut);
        is_used.then(answer)?.inspect(|_| self.cached().count(shortcut))
    }

    /// Records the capabilities negotiated in `FUSE_INIT`.
    pub fn set_kernel(&self, flags: u64, expires: bool) {
        self.client().set_kernel(flags, expires);
        self.has_short_setxattr
            .store(flags & init_flag::SETXATTR_EXTENDED == 0, Ordering::Release);
    }

    /// Returns whether the kernel's `SETXATTR` requests have a layout that home would misread.
    pub fn has_short_setxattr(&self) -> bool {
        self.has_short_setxattr.load(Ordering::Acquire)
    }

    /// Wakes the guests that poll files in home's tree, so that the kernel polls again.
    fn wake_pollers(&self, connections: &Connections) {
        let polled = std::mem::take(&mut *self.polled.lock());
        polled.into_iter().for_each(|handle| connections.wake(handle));
    }

    /// Sets the guests whose record locks must survive while afield replaces their descriptors. The kernel
    /// reports a replacement as a `close`, which would release those locks.
    pub fn keep_locks_of(&self, pids: Vec<Pid>) {
        *self.replacing.lock() = pids;
    }

    /// Returns whether any guest may hold a lock, in which case closes must reach home promptly.
    pub fn has_locks(&self) -> bool {
        self.cached().locks.has_any()
    }

    /// Returns whether the user at home is root. Root may perform operations at home that the node's kernel
    /// denies inside a sandbox.
    pub fn is_privileged(&self) -> bool {
        self.privileged
    }

    /// Returns the IDs that the sandbox maps, if it lacks some of home's.
    pub fn owners(&self) -> Option<&IdMap> {
        self.ids.as_ref()
    }

    /// Returns the calling thread's ID on the node, and its process.
    fn caller(&self, shared: &Shared, request: &Request<'_>) -> Option<(Pid, Caller)> {
        // `RELEASE` has no caller, and searching for one would visit every thread.
        let inner = Some(request.header.pid).filter(|inner| *inner != Pid::NONE)?;
        let (tid, pid) = shared.guests.find_inner(inner)?;
        if request.opcode == Opcode::Flush && self.replacing.lock().contains(&pid) {
            return None;
        }

        Some((tid, describe_caller(shared, pid)))
    }

    /// Answers a request for something that the node presents in place of home's file, or prepares it for the client.
    fn present(
        &self,
        shared: &Arc<Shared>,
        request: &mut Request<'_>,
        tid: Option<Pid>,
        context: &mut Context,
    ) -> Result<Option<Outcome>, Errno> {
        let unique = request.header.unique;
        let found = shared.files.inspections.take(unique);
        if let Some(outcome) = self.limit_files.intercept(shared, request) {
            return outcome.map(Some);
        }
        if found.is_none()
            && let Some(outcome) = defer_for_inspection(shared, request)
        {
            return Ok(Some(outcome));
        }

        let caller = tid.zip(context.caller.map(|caller| caller.pid));
        if let Some(outcome) =
            self.shared_directories
                .intercept(shared, request, caller.map(|(_, pid)| pid))?
        {
            return Ok(Some(outcome));
        }
        let is_contained = shared.guests.are_contained();
        if let Some((tid, pid)) = caller.filter(|_| is_contained)
            && let Some(outcome) = contained::answer(shared, request, tid, pid)?
        {
            return Ok(Some(outcome));
        }

        match (request.opcode, found, tid) {
            (Opcode::Lookup, ..) => {
                if dev::has_no_terminal(shared, request, caller) {
                    return Err(Errno::ENXIO);
                }
                if let Some(reply) = caller.and_then(|(_, pid)| proc::look_up_own(shared, request, pid)) {
                    return Ok(Some(Outcome::Reply(reply)));
                }
                context.note = Note::for_lookup(shared, request);
            }
            (Opcode::Read, Some(Inspection::NodeText(half)), _) => {
                match shared.files.proc.reads(shared, request, half) {
                    Some(proc::Read::Merge(read)) => context.note = Some(Box::new(Note::Merge(read))),
                    Some(proc::Read::Rest(text)) => {
                        return Ok(Some(Outcome::Reply(data_reply(unique, &[&text]))));
                    }
                    None => {}
                }
            }
            (Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait, _, Some(tid)) => {
                mark_description_lock(tid, request.bytes)?;
            }
            // The kernel asks in order to remove them. Home's write does that too, and home may be away.
            (Opcode::GetExtended, _, Some(tid)) => {
                let would_wait = self.cached().misses_capabilities(request);
                if would_wait && is_writing(tid) {
                    return Err(Errno::ENODATA);
                }
            }
            // The processes of a contained job have one deputy, which follows none of them.
            (Opcode::Access, ..)
                if is_contained && context.caller.is_some_and(|caller| caller.has_started) => {}
            (Opcode::Access, _, Some(tid)) => mark_directory(shared, tid, request)?,
            (Opcode::Rename | Opcode::Rename2, _, Some(tid)) => drop(renames::settle(shared, tid)),
            (Opcode::Poll, ..) => self.note_poll(request.record()?),
            _ => {}
        }
        Ok(None)
    }

    fn note_poll(&self, poll: PollRequest) {
        if poll.flags & POLL_SCHEDULE_NOTIFY != 0 {
            self.polled.lock().insert(poll.kernel_handle);
        }
    }
}

impl Driver for Home {
    fn request(&self, shared: &Arc<Shared>, mut request: Request<'_>) -> Result<Outcome, Errno> {
        let (files, header) = (&shared.files, request.header);
        let (tid, caller) = self.caller(shared, &request).unzip();
        if let (Opcode::Write, Some(tid)) = (request.opcode, tid)
            && self.overriding.lock().contains(&tid)
            && !mark_append(tid, &mut request)?
        {
            self.overriding.lock().remove(&tid);
        }

        let changes = matches!(
            request.opcode,
            Opcode::Write | Opcode::SetAttributes | Opcode::SetLock | Opcode::SetLockWait
        );
        if let Some(caller) = caller.filter(|_| changes || request.opcode.changes_names()) {
            files.handles.editors.note_change(caller.pid);
        }

        let mut context = Context {
            caller,
            is_mounter: files.mount_points.is_mounter(header.pid),
            is_building: files.mount_points.is_building(),
            has_lock_owners: shared.guests.are_contained(),
            may_spool: match request.opcode {
                Opcode::Write => files.spool.reserve(request.body().len()),
                Opcode::Flush => files.spool.reserve(0),
                _ => false,
            },
            copy: (request.opcode == Opcode::Write).then(|| request.bytes.to_vec()),
            ..Context::default()
        };
        if let Some(outcome) = self.present(shared, &mut request, tid, &mut context)? {
            return Ok(outcome);
        }
        self.retained.describe(&request, &mut context);
        self.owner_requests.note(shared, &request, tid);

        let outcome = loop {
            match driving::serve(shared, &mut request, &mut context) {
                Ok(outcome) => break outcome,
                Err(Question::SeesResult) => {
                    context.sees_result = Some(tid.is_none_or(afield_linux::proc::has_program))
                }
                Err(Question::Call) => context.call = Some(call_kind(tid)),
            }
        };

        if let (Opcode::Release, Ok(ReleaseRequest { handle, .. })) = (request.opcode, request.record()) {
            files.proc.released(handle);
            mapped::released(shared, header.inode);
        }
        Ok(outcome)
    }
}

fn describe_caller(shared: &Shared, pid: Pid) -> Caller {
    let register = shared.guests.lock();
    let process = register.process(pid);
    let (job, scope) = process.map_or((pid, Default::default()), |process| process.deferral);
    Caller {
        pid,
        has_started: process.is_none_or(|process| process.executed),
        job,
        scope,
        step: process.and_then(|process| process.build_step),
    }
}

/// Records that thread `tid` is about to write with `RWF_APPEND` or `RWF_NOAPPEND`. Inspecting the call behind every
/// write would be slow.
pub fn override_append(shared: &Shared, tid: Pid) {
    let mut threads = shared.files.home.overriding.lock();
    if threads.insert(tid) {
        threads.retain(|thread| shared.guests.pid_of(*thread).is_some());
    }
}

/// [Sets the ACL](Client::set_acl) of a file that guest `pid` has open. Returns `None` if home must do that.
pub fn set_acl(shared: &Arc<Shared>, pid: Pid, inode: u64, acl: &[u8]) -> Option<()> {
    let (caller, parents) = (describe_caller(shared, pid), Vec::new());
    step(shared, Sending::Now, |client| client.set_acl(caller, inode, acl))?;
    shared
        .files
        .invalidate_nonblocking(&mut vec![Invalidation::Attributes { inode, parents }]);
    Some(())
}

/// Answers a `stat` call from the caches. Returns the file's attributes, and its device number on this node.
pub fn status(shared: &Arc<Shared>, call: StatCall<'_>) -> Option<Result<(Statx, u64), Errno>> {
    let files = &shared.files;
    let result = files.home.cached().status(call)?;
    Some(match result {
        Ok(status) => Ok((status.record, files.mount_points.device_of(status.connection)?)),
        Err(errno) => Err(errno),
    })
}

/// Records that a guest reads from a pipe, socket or terminal at home.
pub fn note_receive(shared: &Arc<Shared>) {
    step(shared, Sending::Later, Client::handle_synchronization);
}

/// Closes idle files, drops expired prefetched replies and wakes pollers. Call once per second.
pub fn tick(shared: &Arc<Shared>) {
    if let Some((_, least)) = shared.writer.status().and_then(|status| status.round_trip) {
        shared.files.home.client().set_round_trip(least);
    }
    step(shared, Sending::Now, Client::handle_tick);
    report_opened(shared);
    cached_opens::tick(shared);
    shared.files.home.wake_pollers(&shared.files.connections);
}

/// Tells home which prefetched files guests have opened, so that home prefetches them again next time. Must also be
/// called before a guest's exit is reported, because the exit may end the session.
pub fn report_opened(shared: &Shared) {
    let inodes = shared.files.home.client().take_opened();
    if !inodes.is_empty()
        && let Err(error) = shared.home.opened(inodes)
    {
        debug!("notifying home: {error}");
    }
}

/// Fails all unanswered requests once the link is gone.
pub fn disconnect(shared: &Arc<Shared>) {
    step(shared, Sending::Later, Client::handle_disconnect);
}

/// Returns whether any guest is executing the given home inode.
fn is_executed(shared: &Shared, inode: u64) -> bool {
    let mut leaders = shared
        .guests
        .leaders()
        .into_iter()
        .flat_map(|(pid, _)| shared.guests.processes_of(pid));
    leaders.any(|thread| super::path_walk::inode_of(shared, thread, "exe") == Some(inode))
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
