//! Serves home's tree, as a shell around the [file client](afield_file_client).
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
mod old_versions;
mod readers;
mod renames;
mod replies;
pub mod retained;
mod shared_directories;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{Opcode, POLL_SCHEDULE_NOTIFY, PollRequest, ReleaseRequest, init_flag};
use afield_file_client::request::{Request, data_reply};
use afield_file_client::{Caller, Client, Question, RequestContext};
use afield_fuse_device::connections::Connections;
use afield_fuse_device::kernel_cache::Invalidation;
use afield_guests::GuestThread;
use afield_guests::calls::mark_description_lock;
use afield_linux::{Errno, Pid};
use afield_proxies::Outcome;
use afield_sync::{Mutex, rank};
use afield_tree::Tree;
use tracing::debug;

use self::annotate::{is_writing, mark_append, mark_directory, truncates_read_only};
use self::replies::Note;
use crate::call_kind::call_kind;
use crate::deferred::{self, Inspection};
use crate::{FuseServer, dev, proc};

pub(super) use self::contained::{corrects_owners, describe_foreign, is_stat};
pub(super) use self::driving::{Sending, answer_locally, send_held, start, step};
pub use self::forgets::forget;
pub(super) use self::replies::replied;

/// Serves home's file tree.
#[derive(Debug, Default)]
pub struct Home {
    sender: driving::Sender,
    cached_opens: cached_opens::Recorder,
    /// The inodes of the devices and FIFOs that are mount points in the sandbox. The kernel must see their
    /// real file type. Other devices and FIFOs are presented as regular files, so that opening them reaches
    /// the deputy.
    mounted: Mutex<HashSet<u64>>,
    /// The kernel lacks `FUSE_SETXATTR_EXT` (Linux 5.13).
    has_short_setxattr: AtomicBool,
    /// The kernel's FUSE poll handles for polled files in home's tree. Home does not report when these files
    /// become ready, so their pollers are woken every second, which empties this set.
    polled: Mutex<HashSet<u64>>,
    /// Guests whose descriptors afield is replacing. The resulting closes must not release their record
    /// locks.
    pub(crate) replacing: Mutex<Vec<Pid>>,
    /// The threads whose current call may override `O_APPEND`.
    overriding: Mutex<HashSet<Pid>, rank::FuseTable>,
    owner_requests: contained::OwnerRequests,
    pub limit_files: cgroup::LimitFiles,
    pub retained: retained::RetainedFiles,
    pub shared_directories: shared_directories::SharedDirectories,
}

impl Home {
    /// Records the capabilities negotiated in `FUSE_INIT`.
    pub fn set_kernel(&self, tree: &Tree, flags: u64, expires: bool) {
        tree.client().set_kernel(flags, expires);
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

    /// Returns the calling thread's ID on the node, and its process.
    fn caller(&self, server: &FuseServer, request: &Request<'_>) -> Option<(Pid, Caller)> {
        // `RELEASE` has no caller, and searching for one would visit every thread.
        let inner = Some(request.header.pid).filter(|inner| *inner != Pid::NONE)?;
        let GuestThread { tid, pid } = server.context.guests.find_inner(inner)?;
        if request.opcode == Opcode::Flush && self.replacing.lock().contains(&pid) {
            return None;
        }

        Some((tid, describe_caller(server, pid)))
    }

    /// Answers a request for something that the node presents in place of home's file, or prepares it for the client.
    fn present(
        &self,
        server: &Arc<FuseServer>,
        request: &mut Request<'_>,
        tid: Option<Pid>,
        context: &mut RequestContext,
    ) -> Result<Option<Outcome>, Errno> {
        let unique = request.header.unique;
        let found = server.inspections.take(unique);
        if let Some(outcome) = self.limit_files.intercept(server, request) {
            return outcome.map(Some);
        }
        if found.is_none()
            && let Some(outcome) = defer_for_inspection(server, request)
        {
            return Ok(Some(outcome));
        }

        let caller = tid
            .zip(context.caller)
            .map(|(tid, caller)| GuestThread { tid, pid: caller.pid });
        if let Some(outcome) =
            self.shared_directories
                .intercept(server, request, caller.map(|caller| caller.pid))?
        {
            return Ok(Some(outcome));
        }
        let is_contained = server.context.guests.are_contained();
        if let Some(GuestThread { tid, pid }) = caller.filter(|_| is_contained)
            && let Some(outcome) = contained::answer(server, request, tid, pid)?
        {
            return Ok(Some(outcome));
        }

        let member = context.caller.filter(|caller| is_contained && caller.has_started);
        match (request.opcode, found, tid) {
            (Opcode::Lookup, ..) => {
                if dev::has_no_terminal(server, request, caller) {
                    return Err(Errno::ENXIO);
                }
                if let Some(reply) = caller.and_then(|caller| proc::look_up_own(server, request, caller.pid))
                {
                    return Ok(Some(Outcome::Reply(reply)));
                }
                context.note = Note::for_lookup(server, request);
            }
            (Opcode::Read, Some(Inspection::NodeText(half)), _) => {
                match server.proc.reads(server, request, half) {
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
                let would_wait = server.tree.cached().misses_capabilities(request);
                if would_wait && is_writing(tid) {
                    return Err(Errno::ENODATA);
                }
            }
            // The processes of a contained job have one deputy, which follows none of them.
            (Opcode::Access, ..) if member.is_some() => {
                member.inspect(|member| server.note_entering(member.pid, request));
            }
            (Opcode::Access, _, Some(tid)) => mark_directory(server, tid, request)?,
            (Opcode::Rename | Opcode::Rename2, _, Some(tid)) => {
                server.context.guests.replace_stale_rename(tid, false);
            }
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

impl Home {
    pub(crate) fn request(
        &self,
        server: &Arc<FuseServer>,
        mut request: Request<'_>,
    ) -> Result<Outcome, Errno> {
        let header = request.header;
        debug_assert_eq!(
            header.inode & afield_fuse_device::RESERVED_BITS,
            0,
            "home must not see the node's own inodes"
        );

        let (tid, caller) = self.caller(server, &request).unzip();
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
            server.proxies.note_file_change(caller.pid);
        }

        let mut context = RequestContext {
            caller,
            is_mounter: server.tree.mounts.is_mounter(header.pid),
            is_building: server.tree.mounts.is_building(),
            has_lock_owners: server.context.guests.are_contained(),
            may_spool: match request.opcode {
                Opcode::Write => server.context.spool.reserve(request.body().len()),
                Opcode::Flush => server.context.spool.reserve(0),
                _ => false,
            },
            copy: (request.opcode == Opcode::Write).then(|| request.bytes.to_vec()),
            ..RequestContext::default()
        };
        if let Some(outcome) = self.present(server, &mut request, tid, &mut context)? {
            return Ok(outcome);
        }
        if let Some((tid, caller)) = tid.zip(caller) {
            context.former_view = cached_opens::examine(server, &request, (tid, caller.job));
        }
        self.retained.describe(&request, &mut context);
        self.owner_requests.note(server, &request, tid);

        let outcome = loop {
            match driving::serve(server, &mut request, &mut context) {
                Ok(outcome) => break outcome,
                Err(Question::SeesResult) => {
                    context.sees_result = Some(tid.is_none_or(afield_linux::proc::has_program))
                }
                Err(Question::Call) => context.call = Some(call_kind(tid)),
            }
        };

        if let (Opcode::Release, Ok(ReleaseRequest { handle, .. })) = (request.opcode, request.record()) {
            server.proc.released(handle);
            server.tree.end_mappings(header.inode);
        }
        Ok(outcome)
    }
}

fn describe_caller(server: &FuseServer, pid: Pid) -> Caller {
    let guests = &server.context.guests;
    let register = guests.lock();
    let process = register.process(pid);
    let (job, scope) = process.map_or((pid, Default::default()), |process| process.deferral);
    let mut caller = Caller {
        pid,
        has_started: process.is_none_or(|process| process.executed),
        job,
        scope,
        step: process.and_then(|process| process.build_step),
    };
    drop(register);

    // A daemon acts as a part of the running job, so that the two do not take directories from each other.
    if job != pid
        && let Some(served) = guests.job_served_by(pid)
    {
        (caller.job, caller.scope) = (served, afield_link::deferred::Scope::Delegation);
    }
    caller
}

/// Records that thread `tid` is about to write with `RWF_APPEND` or `RWF_NOAPPEND`. Inspecting the call behind every
/// write would be slow.
pub fn override_append(server: &FuseServer, tid: Pid) {
    let mut threads = server.home.overriding.lock();
    if threads.insert(tid) {
        threads.retain(|thread| server.context.guests.pid_of(*thread).is_some());
    }
}

/// [Sets the ACL](Client::set_acl) of a file that guest `pid` has open. Returns `None` if home must do that.
pub fn set_acl(server: &Arc<FuseServer>, pid: Pid, inode: u64, acl: &[u8]) -> Option<()> {
    let (caller, parents) = (describe_caller(server, pid), Vec::new());
    step(server, Sending::Now, |client| client.set_acl(caller, inode, acl))?;
    server.invalidate_nonblocking(&mut vec![Invalidation::Attributes { inode, parents }]);
    Some(())
}

/// Records that a guest reads from a pipe, socket or terminal at home.
pub fn note_receive(server: &Arc<FuseServer>) {
    server.home.cached_opens.note_receive();
    step(server, Sending::Later, Client::handle_synchronization);
}

/// Closes idle files, drops expired prefetched replies and wakes pollers. Call once per second.
pub fn tick(server: &Arc<FuseServer>) {
    if let Some((_, least)) = server
        .context
        .writer
        .status()
        .and_then(|status| status.round_trip)
    {
        server.tree.client().set_round_trip(least);
    }
    step(server, Sending::Now, Client::handle_tick);
    report_opened(server);
    cached_opens::tick(server);
    server.home.wake_pollers(&server.context.kernel);
}

/// Tells home which prefetched files guests have opened, so that home prefetches them again next time. Must also be
/// called before a guest's exit is reported, because the exit may end the session.
pub fn report_opened(server: &FuseServer) {
    let inodes = server.tree.client().take_opened();
    if !inodes.is_empty()
        && let Err(error) = server.context.home.opened(inodes)
    {
        debug!("notifying home: {error}");
    }
}

/// Returns the leases of the job with the first process `job`.
pub fn return_leases(server: &Arc<FuseServer>, job: Pid) {
    let has_leases = server.tree.cached().has_leases(job);
    if has_leases {
        step(server, Sending::Now, |client| client.handle_job_end(job));
    }
}

/// Records that init has made the mounts for which home has sent lookups, or has given up.
pub fn end_mounts(server: &Arc<FuseServer>) {
    step(server, Sending::Later, Client::handle_mounted);
}

/// Fails all unanswered requests once the link is gone.
pub fn disconnect(server: &Arc<FuseServer>) {
    step(server, Sending::Later, Client::handle_disconnect);
}

/// Returns whether any guest is executing the given home inode.
fn is_executed(server: &FuseServer, inode: u64) -> bool {
    let mut leaders = server
        .context
        .guests
        .leaders()
        .into_iter()
        .flat_map(|leader| server.context.guests.processes_of(leader.pid));
    leaders.any(|thread| server.tree.inode_of(thread, "exe") == Some(inode))
}

/// Postpones a request whose answer requires inspecting guests, which the FUSE thread must not do.
fn defer_for_inspection(server: &Arc<FuseServer>, request: &Request<'_>) -> Option<Outcome> {
    if truncates_read_only(request) {
        let inode = request.header.inode;
        // The kernel would check for `ETXTBSY` only after home has truncated the file.
        let inspect = move |server: &FuseServer| match is_executed(server, inode) {
            true => Err(Errno::ETXTBSY),
            false => Ok(Inspection::Unexecuted),
        };
        return Some(deferred::defer(server, request, inspect));
    }

    let (leader, file) = server.proc.merged_file_of(server, request)?;
    let inspect =
        move |server: &FuseServer| Ok(Inspection::NodeText(file.of_node(&server.context.guests, leader)));
    Some(deferred::defer(server, request, inspect))
}
