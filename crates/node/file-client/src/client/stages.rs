//! The ordered list of stages through which each request of the kernel passes, until one of them takes it.
//!
//! Requests that home does not notice usually take [`Client::handle_local`] instead.

use afield_abi::fuse::{AllocateRequest, FileIoctl, Opcode, ReleaseRequest, release_flag};
use afield_fuse_device::kernel_cache::Contents;
use afield_link::deferred::Scope;
use afield_link::shortcuts::Shortcut;
use afield_linux::{Errno, Pid};

use super::{Caller, Client, Event, Question, RequestContext};
use crate::caches::effects::{ReplyEffect, reply_effect};
use crate::caches::touched::Modifications;
use crate::inodes::Cause;
use crate::inodes::answers::InodeQuery;
use crate::locks::directory_lock;
use crate::own_sizes;
use crate::request::{Request, data_reply, error_reply};
use crate::table::{Forwarded, Purpose};

/// A request on its way through the stages.
#[derive(Debug)]
pub struct Exchange<'a, 'b> {
    pub request: Request<'a>,
    pub context: &'b mut RequestContext,
    /// The kernel's `ioctl`, if `request` is the lock on a directory for which that stands.
    pub ioctl: Option<Vec<u8>>,
    /// Set by [`Client::track`].
    pub forwarded: Option<Box<Forwarded>>,
}

/// How a stage has taken a request.
#[derive(Debug)]
pub enum Step {
    Reply(Vec<u8>),
    /// The request is in the table, or has been answered.
    Taken,
    /// The request must start again with this answer. No stage before may have had an effect that cannot be repeated.
    Ask(Question),
}

impl Exchange<'_, '_> {
    pub fn inode(&self) -> u64 {
        self.request.header.inode
    }

    pub fn unique(&self) -> u64 {
        self.request.header.unique
    }

    /// Returns the caller's pid at home.
    pub fn pid(&self) -> Pid {
        self.context.caller.map_or(Pid::NONE, |caller| caller.pid)
    }

    pub fn answer(&self, body: &[u8]) -> Option<Step> {
        Some(Step::Reply(data_reply(self.unique(), &[body])))
    }

    pub fn fail(&self, errno: Errno) -> Option<Step> {
        Some(Step::Reply(error_reply(self.unique(), errno)))
    }
}

pub(super) type Handler = fn(&mut Client, &mut Exchange<'_, '_>) -> Option<Step>;

struct Stage {
    /// The switch and the counter. `None` for a stage that correctness depends on, or that counts for itself.
    shortcut: Option<Shortcut>,
    /// The requests that reach the stage. See [`set_of`].
    opcodes: u64,
    handler: Handler,
}

/// Returns a bit for each opcode, or all bits if there are none.
const fn set_of(opcodes: &[Opcode]) -> u64 {
    match opcodes {
        [] => u64::MAX,
        [last] => 1 << *last as u32,
        [first, rest @ ..] => 1 << *first as u32 | set_of(rest),
    }
}

const fn always(opcodes: &'static [Opcode], handler: Handler) -> Stage {
    Stage {
        shortcut: None,
        opcodes: set_of(opcodes),
        handler,
    }
}

const fn shortcut(shortcut: Shortcut, opcodes: &'static [Opcode], handler: Handler) -> Stage {
    Stage {
        shortcut: Some(shortcut),
        opcodes: set_of(opcodes),
        handler,
    }
}

#[rustfmt::skip]
const STAGES: &[Stage] = {
    use Opcode::*;
    use Shortcut as S;
    &[
        always(&[GetLock, SetLock, SetLockWait, Flush, Release, SetAttributes, SetExtended], Client::note_for_leases),
        always(&[GetLock], Client::answer_probe),
        always(&[Flush], Client::close_for_init),
        shortcut(S::LocalClose, &[Flush], Client::close_locally),
        shortcut(S::CloseBehind, &[Flush], Client::close_behind),
        always(&[Ioctl], Client::refuse_unknown_ioctl),
        always(&[], Client::note),
        always(&[Access], Client::enter_first_directory),
        always(&[Lookup], Client::look_up_pinned),

        // A job's own files.
        shortcut(S::LockLeases, &[Open], Client::open_leased),
        shortcut(S::LockLeases, &[FileSystem], Client::describe_leased),
        shortcut(S::NewNames, &[Lookup], Client::look_up_new),
        shortcut(S::ExistingDirectories, &[Lookup], Client::look_up_existing),
        shortcut(S::DeferredCreations, &[Create, MakeDirectory, SymbolicLink, Link], Client::defer),
        shortcut(S::DeferredAttributes, &[SetAttributes], Client::defer),
        shortcut(S::DeferredNames, &[Unlink, RemoveDirectory, Rename, Rename2], Client::defer),
        always(&[Unlink], Client::note_token),
        shortcut(S::Delegation, &[Open], Client::adopt_output),
        shortcut(S::Delegation, &[Open], Client::defer),
        shortcut(S::Delegation, &[Access], Client::access_held),
        shortcut(S::Delegation, &[RemoveDirectory], Client::refuse_full_directory),
        always(&[Link], Client::make_room_for_sources),
        always(&[GetAttributes, Statx], Client::answer_stat),
        shortcut(S::AttributesBehind, &[SetAttributes], Client::set_behind),
        shortcut(S::RetainedFiles, &[Read, Seek, CopyRange, CopyRange64], Client::read_retained),
        shortcut(S::SmallCopies, &[CopyRange, CopyRange64], Client::copy_on_node),

        // Home's earlier replies.
        always(&[], Client::await_open),
        shortcut(S::FixedEntries, &[Lookup], Client::look_up_fixed),
        always(&[Open, OpenDirectory], Client::prepare_next_opens),
        shortcut(S::CachedOpens, &[Open, OpenDirectory], Client::open_cached),
        shortcut(S::OpenBehind, &[Open], Client::open_new_file),
        always(&[Release, ReleaseDirectory], Client::release_shared),
        shortcut(S::Queries, &[ReadLink], Client::read_link),
        shortcut(S::Queries, &[Access, GetExtended], Client::answer_query),
        shortcut(S::Queries, &[Lookup, MakeDirectory], Client::refuse_bytecode_cache),
        shortcut(S::Queries, &[ListExtended], Client::list_no_xattrs),
        shortcut(S::FreeSpace, &[FileSystem], Client::describe_file_system),
        shortcut(S::NewFiles, &[Read], Client::read_written),
        shortcut(S::IdleTruncation, &[SetAttributes], Client::skip_idle_truncation),
        shortcut(S::Delegation, &[Create, MakeDirectory, SymbolicLink, Link], Client::keep_prefetched_directory),

        // From here on, the request has home's handle, and the caches assume that home will execute it.
        always(&[], Client::translate_handle),
        always(&[], Client::prepare_dates),
        always(&[], Client::track),
        always(&[Write], Client::write),
        always(&[GetLock, SetLock, SetLockWait], Client::lock_leased),
        always(&[Release], Client::release_leased),
        shortcut(S::UnlockBehind, &[SetLock, SetLockWait], Client::unlock_behind),
        shortcut(S::UnlockBehind, &[SetLock, SetLockWait], Client::downgrade_behind),
        shortcut(S::UnlockBehind, &[Flush], Client::unlock_by_close),
        always(&[Read], Client::fill_mapped_pages),
        always(&[], Client::choose_purpose),
        always(&[Lookup], Client::look_up_for_mount),
        always(&[], Client::use_prefetched),
        always(&[Open], Client::open_with_lease),
        always(&[ReadDirectory, ReadDirectoryPlus], Client::list_held),
        always(&[GetAttributes, Statx], Client::note_wait),
        shortcut(S::ReadAhead, &[Read], Client::read_ahead),
        always(&[Read], Client::read_contents),
        shortcut(S::FreeSpace, &[Open, SetLock, SetLockWait], Client::expect_free_space),
    ]
};

impl Client {
    /// Serves a request of the kernel for an inode of home's tree, other than `FORGET` and `INTERRUPT`. If this
    /// returns a question, put the answer into `context`, and call it again.
    #[must_use]
    pub fn handle_request(
        &mut self,
        request: &mut Request<'_>,
        context: &mut RequestContext,
    ) -> Option<Question> {
        let (opcode, queued) = (request.opcode, self.outbox.len());
        let question = self.run_stages(request, context);
        self.tell_lateness(opcode, queued, context.former_view);
        question
    }

    fn run_stages(&mut self, request: &mut Request<'_>, context: &mut RequestContext) -> Option<Question> {
        let mut lock = match directory_lock(request) {
            Ok(lock) => lock,
            Err(errno) => {
                self.reply(error_reply(request.header.unique, errno));
                return None;
            }
        };
        let ioctl = lock.is_some().then(|| request.bytes.to_vec());
        let request = lock.as_deref_mut().and_then(Request::parse).unwrap_or(Request {
            bytes: request.bytes,
            ..*request
        });
        let exchange = &mut Exchange {
            request,
            context,
            ioctl,
            forwarded: None,
        };

        self.write_behind.is_spooling = exchange.context.may_spool;
        let opcode = set_of(&[exchange.request.opcode]);
        for stage in STAGES {
            let applies = stage.opcodes & opcode != 0;
            if !applies || stage.shortcut.is_some_and(|shortcut| !self.uses(shortcut)) {
                continue;
            }
            match (stage.handler)(self, exchange) {
                None => continue,
                Some(Step::Ask(question)) => return Some(question),
                Some(Step::Taken) => {}
                Some(Step::Reply(reply)) => {
                    stage
                        .shortcut
                        .into_iter()
                        .for_each(|shortcut| self.count(shortcut));
                    self.reply(reply);
                }
            }
            return None;
        }

        self.forward(exchange);
        None
    }

    fn refuse_unknown_ioctl(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let control = exchange.request.record().ok()?;
        FileIoctl::from_request(&control)
            .is_none()
            .then(|| exchange.fail(Errno::ENOTTY))?
    }

    /// Updates the records of open, locked and written files.
    fn note(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (request, inode) = (&exchange.request, exchange.inode());
        if let Some(event) = own_sizes::event_for(request) {
            self.apply(inode, event);
        }
        let is_placed = self.end_of_append(request).is_some();
        if let Some(contents) = &mut self.contents {
            if request.opcode == Opcode::Write && exchange.context.is_retained {
                self.caches.written.withhold(inode);
            }
            let noted = contents.note(request, is_placed, &mut self.caches.written, self.now);
            if !noted.chunks.is_empty() {
                self.events.push(Event::SaveWritten(noted.chunks));
            }
            if noted.wants_reopen {
                self.drop_handles(inode);
            }
        }

        match request.opcode {
            Opcode::SetLock | Opcode::SetLockWait => self.note_lock(exchange),
            Opcode::Release => {
                let ReleaseRequest { handle, .. } = request.record().ok()?;
                self.send_headers(|_, of| of == inode);
                self.unlock_unflushed(request.header, handle);
                self.readers.remove(&handle);
                self.written_elsewhere.remove(&(inode, handle));
                self.locks.closed(handle);
                self.locks.write_locks.remove(&inode);
                self.read_ahead.released(handle);
                self.write_behind.released(handle);
            }
            Opcode::Flush => {
                self.locks.write_locks.remove(&inode);
                self.locks.unflushed.remove(&request.handle()?);
            }
            // Home's reply to `OPENDIR` is recorded like that to `OPEN`.
            Opcode::ReleaseDirectory => drop(self.readers.remove(&request.handle()?)),
            Opcode::ReadLink => self.caches.kernel_cache.opened(inode, Contents::Target),
            _ => {}
        }
        None
    }

    /// Drops what the request may make stale, and prepares its entry in the table.
    pub(super) fn track(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let request = &exchange.request;
        let (header, opcode) = (request.header, request.opcode);
        let is_like_service = self.has_service_credentials(&header);
        let effect = match InodeQuery::of(request).filter(|_| is_like_service) {
            Some(query) => ReplyEffect::Answer(query, self.caches.inodes.generation()),
            None => reply_effect(request),
        };

        let entry = |directory, name: &[u8]| self.caches.kernel_cache.cached_entry(directory, name);
        let closed = match (opcode, &effect) {
            (Opcode::SetAttributes | Opcode::SetExtended | Opcode::RemoveExtended, _) => Some(header.inode),
            (_, ReplyEffect::Removed(name)) => entry(header.inode, name),
            (_, ReplyEffect::Moved { to, new, .. }) => entry(*to, new),
            _ => None,
        };
        closed.into_iter().for_each(|inode| self.drop_handles(inode));

        let touched = match self.end_of_append(request) {
            Some(end) => Modifications::one(header.inode, Cause::Written(end)),
            None => Modifications::by(request, &effect, &self.caches.kernel_cache),
        };
        let bases = self.bases(&touched);
        self.touch(&touched);
        if opcode == Opcode::Write {
            // Its reply may never come this way.
            self.forget_shown(opcode, &touched);
        }
        self.caches.sent(request, &touched);

        let caller = self.deferring_caller(exchange);
        if let Some(caller) =
            caller.filter(|it| it.scope == Scope::Delegation && self.uses(Shortcut::Delegation))
        {
            exchange.request.header.padding |= self.holding_bits(&exchange.request, caller.job);
        }
        let context = &*exchange.context;
        let mut forwarded = Box::new(Forwarded {
            thread: header.pid,
            opcode,
            inode: header.inode,
            is_like_service,
            is_mounter: context.is_mounter,
            is_building: context.is_building,
            creator: caller.map(Caller::creator),
            effect,
            touched,
            bases,
            sent_at: self.caches.changes,
            is_contested: false,
            is_prefetched: false,
            purpose: Purpose::Plain,
            written: None,
            note: None,
        });
        self.table.note_contest(&mut forwarded);
        exchange.forwarded = Some(forwarded);
        None
    }

    fn choose_purpose(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let is_ioctl = exchange.ioctl.is_some();
        exchange.forwarded.as_mut()?.purpose = match exchange.request.opcode {
            Opcode::Open | Opcode::OpenDirectory | Opcode::Create | Opcode::TemporaryFile => {
                Purpose::Open(self.begin_open(exchange))
            }
            Opcode::Flush | Opcode::Sync => {
                Purpose::Confirms(self.write_behind.sync_point(exchange.request.handle()?))
            }
            Opcode::Release => {
                let release: ReleaseRequest = exchange.request.record().ok()?;
                (release.release_flags & release_flag::KEEP != 0).then_some(Purpose::Keeps(release.handle))?
            }
            Opcode::Allocate => {
                let AllocateRequest {
                    offset, length, mode, ..
                } = exchange.request.record().ok()?;
                let zeroes = mode as i32 & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0;
                zeroes.then(|| Purpose::Zeroes(offset..offset.saturating_add(length)))?
            }
            opcode if is_ioctl || opcode == Opcode::SetLockWait => Purpose::Lock {
                is_interrupted: false,
                is_ioctl,
            },
            _ => return None,
        };
        None
    }
}
