//! Handles frames from the node. Several threads take turns reading the link.

use std::path::Path;
use std::sync::Arc;

use afield_abi::fuse::{Opcode, ReplyHeader, RequestHeader};
use afield_abi::syscalls::{self, Arg, nr};
use afield_export::files::is_record_lock;
use afield_home_sys::thread::lock;
use afield_link::control::dispatch_home;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::message::{self, PassedDescriptor};
use afield_link::shared_reader::Next;
use afield_link::wire::{self, CallContext, CallHeader, HandleHeader, HandleOp, Usage, Variant};
use afield_linux::{Errno, Pid};
use afield_proto::messages::{ToDeputy, ToSupervisor};
use afield_proto::trips::Operation;
use afield_streams::backlog::Disposition;
use afield_streams::table::{Cancelled, Exit};
use tracing::debug;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

use super::confinement::reporting;
use super::lost_writes::{self, Target};
use super::record_locks::{self, PendingLock};
use super::server::Server;
use super::{
    Outstanding, Session, SessionError, admission, dying, event_log, fencing, home_calls, prefetch, shared,
    spares,
};
use crate::process::deputies::DeputyEntry;
use crate::process::refusals::call_name;
use crate::process::status::Phase;
use crate::process::undo;
use crate::stats::file_trips::cause_of_file;

impl Session {
    /// Reads requests from the node and serves them until the connection ends. Several threads run this loop,
    /// taking turns to read.
    pub(crate) fn read_link(self: &Arc<Self>) {
        let mut reply = Vec::new();
        while let Some(request) = self.next_file_request() {
            self.end_on_error(self.serve_file(request, &mut reply));
        }
    }

    /// Executes and answers a FUSE request from the node, while another thread reads the node's next frames.
    /// `reply` is a reusable buffer in which the answer is built.
    fn serve_file(self: &Arc<Self>, request: Frame, reply: &mut Vec<u8>) -> Result<(), SessionError> {
        reply.clear();
        let validity = self.files.cache.begin();
        let outcome = reporting(self, requester_pid(&request.payload), || {
            fencing::serve_file(self, &request.payload, reply)
        })?;
        let validity = self.files.open_files.update_validity(&request.payload, validity);
        self.serving.finish();
        lost_writes::check_file(self, &request.payload, reply)?;
        self.count_file(&request, reply);
        self.report_uncacheable(&request.payload)?;
        prefetch::for_request(self, &request.payload, reply)?;

        let (id, asker) = (request.id, requester_pid(&request.payload));
        if let Some((program, why)) = self.files.open_files.unusable_program(&request.payload, reply) {
            let may_come = self.deputy(asker).is_some_and(|deputy| {
                let status = lock(&deputy.status);
                // A program of a spread job that cannot move may still start again at home.
                let is_spread = deputy.job_record.supervisor.is_some();
                status.phase.has_started()
                    && (is_spread || !status.mobility.stays)
                    && self.confinement.view().is_plain()
            });
            match ReplyHeader::read_from_prefix(reply) {
                Ok((mut header, _)) if may_come => {
                    header.error = -afield_abi::rendezvous::EXECUTE_AT_HOME.as_raw();
                    *reply = header.as_bytes().to_vec();
                }
                _ => self.report_unusable(asker, &program, why)?,
            }
        }
        drop(request);
        record_locks::finish_file(self, id, asker, outcome, validity, reply)
    }

    /// Returns the node's next FUSE request that can be served concurrently. All frames before it are handled
    /// here, in arrival order. Returns `None` once the connection to the node has ended.
    fn next_file_request(self: &Arc<Self>) -> Option<Frame> {
        self.turns.next(|frame| {
            if self.is_over() {
                return Next::Stop;
            }

            match frame
                .map_err(SessionError::from)
                .and_then(|frame| self.handle_frame(frame))
            {
                Ok(None) => Next::More,
                Ok(Some(request)) => {
                    self.serving.begin();
                    Next::Leave(request)
                }
                Err(error) => {
                    // End the session while still the exclusive reader, so that no other thread reads
                    // further.
                    self.end(&error);
                    match self.is_over() {
                        true => Next::Stop,
                        // The error was only a failure to send a reply.
                        false => Next::More,
                    }
                }
            }
        })
    }

    /// Handles one frame from the node, while no thread can read the next. Frames are thus handled in arrival
    /// order. If the frame is a FUSE request that may run out of order, it is returned for the caller to
    /// serve concurrently.
    fn handle_frame(self: &Arc<Self>, frame: Frame) -> Result<Option<Frame>, SessionError> {
        self.guests.unlocks.settle(|| deputy_of(&frame));
        if let Kind::File | Kind::Call | Kind::Handle | Kind::Streams = frame.kind {
            self.guests.exiting.settle();
        }
        match frame.kind {
            Kind::File => {
                self.note_file(&frame)?;
                if !self.files.is_in_order(&frame.payload) {
                    return Ok(Some(frame));
                }
                let mut reply = Vec::new();
                self.serving.begin();
                let validity = self.files.cache.begin();
                let outcome = reporting(self, requester_pid(&frame.payload), || {
                    fencing::serve_file(self, &frame.payload, &mut reply)
                })?;
                self.serving.finish();
                lost_writes::check_file(self, &frame.payload, &reply)?;
                self.count_file(&frame, &reply);
                record_locks::finish_file(
                    self,
                    frame.id,
                    requester_pid(&frame.payload),
                    outcome,
                    validity,
                    &mut reply,
                )?;
                prefetch::after_ordered_request(self, &frame.payload)?;
            }
            Kind::Call => self.pass_call(&frame)?,
            Kind::Handle => self.pass_operation(&frame)?,
            Kind::Cancel => self.cancel(frame.id)?,
            Kind::Control => {
                if let Some(execution) = self.calls.receive(&frame.payload)? {
                    admission::check_procedure(self, execution.operation)?;
                    dispatch_home(&Server { session: self }, execution)?;
                }
            }
            Kind::Memory => self.memory.push(frame.id, frame.payload)?,
            Kind::Hello
            | Kind::Welcome
            | Kind::CachedMemory
            | Kind::Compressed
            | Kind::Probe
            | Kind::CallReply
            | Kind::FileReply
            | Kind::HandleReply
            | Kind::Invalidate
            | Kind::Streams
            | Kind::Prefetch => {
                return Err(SessionError::Violation(format!("frame of kind {:?}", frame.kind)));
            }
        }
        Ok(None)
    }

    /// Adds a FUSE request to the round-trip statistics of the guest that made it, if that guest waits for
    /// the reply.
    fn count_file(&self, request: &Frame, reply: &[u8]) {
        let Some(deputy) = self.deputy(requester_pid(&request.payload)) else {
            return;
        };
        if let Some((cause, operation)) = cause_of_file(&self.files, &request.payload, reply) {
            let bytes = request.payload.len() + reply.len();
            let path = self.files.tree.path_of_request(&request.payload);
            tracing::trace!(pid = %deputy.pid, ?cause, ?path, bytes, "waits: {}", operation.name());
            lock(&deputy.tally).add(cause, operation, bytes);
            lock(&deputy.job_record.paths).add(path, operation, bytes);
        }
    }

    /// Records `frame` as unanswered if it is a FUSE lock request. A lock request may block, and the node's
    /// next frame may cancel it. Call this before reading that next frame.
    fn note_file(&self, frame: &Frame) -> Result<(), SessionError> {
        if frame.id & FILE_ID == 0 {
            return Err(SessionError::Violation(format!(
                "file request with id {:#x}",
                frame.id
            )));
        }

        let opcode = RequestHeader::ref_from_prefix(&frame.payload)
            .ok()
            .and_then(|(header, _)| Opcode::from_wire(header.opcode));
        match opcode {
            Some(Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait) => self
                .pending
                .insert(frame.id, Outstanding::File(PendingLock::Beginning(false))),
            _ => Ok(()),
        }
    }

    fn pass_call(self: &Arc<Self>, frame: &Frame) -> Result<(), SessionError> {
        let (header, _) = wire::split::<CallHeader>(&frame.payload, "call")?;
        let (number, context) = (header.number.get(), header.context.get()?);
        // The deputy may just have been killed. Kill the guest first, so that the reply does not resume it.
        let Some(deputy) = self.deputy(header.pid.get()) else {
            self.node.kill(header.pid.get())?;
            return self.fail_call(frame.id, Errno::EINTR);
        };
        if home_calls::is_sharing(header) {
            return home_calls::share_at_home(self, &deputy, frame.id, header, context);
        }

        if let Some(errno) = home_calls::refusal(header) {
            return home_calls::call_home(self, &deputy, frame.id, (header, context), errno);
        }

        let operation = Operation::call(number);
        let passing = self.streams.pass_call(header, frame.id, &frame.payload);
        match passing {
            Disposition::Kept => return Ok(()),
            Disposition::TooMuch => return Err(flooded()),
            Disposition::Ended(writers) => return self.end_stream(frame.id, writers),
            _ => {}
        }

        deputy.count_home_call(operation, frame.payload.len());
        spares::terminate_for_call(self, &deputy, header)?;
        let [first, second] = [0, 1].map(|index: usize| header.arguments[index].get());
        if changes_rights(number) && !is_harmless(number, first) {
            /// `SECBIT_NOROOT`, the `PR_SET_SECUREBITS` flag that stops uid 0 from gaining capabilities on
            /// `execve`.
            const NO_ROOT: u64 = 1;
            self.files.callers.set_mixed_credentials();
            if matches!(number, nr::CAPSET | nr::PRCTL) {
                self.node.rights_differ()?;
            }
            if number == nr::PRCTL && first as i32 == libc::PR_SET_SECUREBITS {
                lock(&deputy.status).program.no_root = second & NO_ROOT != 0;
            }
        }

        if let CallContext::AclOf(inode) = context {
            prefetch::sibling_acls(self, inode)?;
        }
        if number == nr::INOTIFY_ADD_WATCH {
            self.files.cache.watch(header.arguments[2].get() as u32);
        }
        if (number, context) == (nr::SETPGID, CallContext::TargetHasExecuted)
            && let Some(errno) = self.refuse_group(&deputy, header)
        {
            return self.fail_call(frame.id, errno);
        }

        let arguments = header.arguments.map(|argument| argument.get());
        if !self.guests.shared.is_empty() {
            let shape = syscalls::row(number).map(|row| row.shape(&arguments));
            for (argument, handle) in shape.into_iter().flatten().zip(arguments) {
                if *argument == Arg::Fd {
                    shared::lend(self, &deputy, handle)?;
                }
            }
        }

        self.guests.facts.watch_call(deputy.pid, number, arguments);
        self.pending
            .insert(frame.id, Outstanding::Call(Arc::clone(&deputy), operation))?;
        match admission::admit(self, &deputy, frame)? {
            Some(payload) => self.deliver(&deputy, Kind::Call, frame.id, &payload),
            None => Ok(()),
        }
    }

    /// Returns the errno of a `setpgid` whose target has called `execve`, if that target is the caller's child. Home's
    /// kernel would allow the call, because it never saw the `execve`.
    fn refuse_group(&self, deputy: &DeputyEntry, header: &CallHeader) -> Option<Errno> {
        let [target, group] = [0, 1].map(|index: usize| header.arguments[index].get() as i32);
        let child = self.deputy(Pid::new(u32::try_from(target).ok()?))?;
        if child.parent != Some(deputy.pid) {
            return None;
        }
        let session = afield_home_sys::process::session;
        Some(match () {
            () if group < 0 => Errno::EINVAL,
            () if session(child.pid) != session(deputy.pid) => Errno::EPERM,
            () => Errno::EACCES,
        })
    }

    fn pass_operation(&self, frame: &Frame) -> Result<(), SessionError> {
        let (header, data) = wire::split::<HandleHeader>(&frame.payload, "operation")?;
        let op = HandleOp::from_wire(header.op.get());
        let handle = header.handle.get();
        let (pid, target) = (header.pid.get(), Target::Handle(handle));
        let variant = header.variant()?;
        let is_writeback = variant == Variant::WriteBack;
        match op {
            Some(HandleOp::Close) => lost_writes::closed(self, pid, target),
            Some(op @ (HandleOp::Write | HandleOp::Sync)) if !is_writeback => {
                if let Some(errno) = self.guests.lost_writes.deliver(pid, target, op == HandleOp::Sync) {
                    return self.fail_operation(frame.id, errno);
                }
            }
            _ => {}
        }

        let writers = match op {
            Some(HandleOp::Close) => self.streams.writers_of(handle),
            _ => Vec::new(),
        };
        match op {
            Some(op) if fencing::refuses(self, op, header) => {
                return match op.is_answered() {
                    true => self.fail_operation(frame.id, Errno::EIO),
                    false => Ok(()),
                };
            }
            Some(HandleOp::Consume) => {
                if self.streams.consume(handle, header.argument.get()) {
                    self.send_stream_updates()?;
                }
                return Ok(());
            }
            Some(HandleOp::Append) => {
                let writer = self.deputy(header.pid.get());
                // A process that sees this output may check the effects of the guest's earlier operations.
                if let Some(writer) = &writer
                    && self.delay_writes(handle, writer)?
                    && writer.is_responsive()
                {
                    self.streams.wait_for_confirmation(handle, writer.pid);
                }
                let writer = writer.map(|writer| writer.pid);
                let appended = self.streams.append(handle, (writer, header.argument.get()), data);
                if appended.map_err(|error| SessionError::Violation(error.to_string()))? {
                    if let Some((path, errno)) = self.streams.take_lost_write(handle) {
                        lost_writes::record(self, pid, target, &path, errno)?;
                    }
                    self.send_stream_updates()?;
                }
                return Ok(());
            }
            Some(HandleOp::Close) if self.streams.pass_close(handle, header.pid.get(), &frame.payload) => {
                return Ok(());
            }
            _ => {}
        }

        let answered = op.is_none_or(HandleOp::is_answered);
        let Some(deputy) = self.deputy(header.pid.get()) else {
            if !answered {
                return Ok(());
            }
            self.node.kill(header.pid.get())?;
            return self.fail_operation(frame.id, Errno::EINTR);
        };
        if answered && deputy.listener() == 0 {
            // The process is moving from or to home, and has no deputy. The node's kernel polls a descriptor
            // that is added to an epoll instance. False readiness is harmless, because it polls again later.
            return match op {
                Some(HandleOp::Poll) => self.answer_operation(frame.id, header.argument.get() as i64, 0),
                _ => self.fail_operation(frame.id, Errno::EIO),
            };
        }

        // Count all unknown operations under one key, since each key takes memory.
        let operation = Operation::Object(op.map_or(0, |op| op as u32));
        let mut passing = Disposition::Forward;
        if let Some(op) = op.filter(|_| answered) {
            let gift = match op {
                HandleOp::Send => {
                    self.guests.placeholders.note(data)?;
                    self.streams.pass_descriptors(frame.id, &frame.payload, data)?
                }
                _ => None,
            };
            let pass = || self.streams.pass_operation(op, header, frame.id, &frame.payload);
            passing = gift.unwrap_or_else(pass);
            match passing {
                Disposition::Kept => return Ok(()),
                Disposition::TooMuch => return Err(flooded()),
                Disposition::Failed(Errno::EPIPE) => return self.break_pipe(frame.id, &frame.payload),
                Disposition::Failed(errno) => return self.fail_operation(frame.id, errno),
                _ => {}
            }
        }

        if answered {
            deputy.count_home_call(operation, frame.payload.len());
            spares::terminate_for_operation(self, &deputy, header)?;
        }
        if op == Some(HandleOp::Open) {
            // The deputy does not know FUSE inode numbers. Send it an `O_PATH` descriptor, or the open file
            // if that holds a lock.
            let (inode, is_open) = (header.handle.get(), variant == Variant::LockedFile);
            let file = if is_open {
                let (open, _) = wire::split::<U64>(data, "locked file")?;
                self.files.open_files.transfer_locked_file(open.get(), inode)
            } else {
                admission::open(self, &deputy, inode, header.argument.get() as u32)?
            };
            let handle = self.new_handles(1);
            let file = file.and_then(|file| {
                let noted = undo::files_of(&deputy).map_or(Ok(()), |files| files.insert(handle, &file));
                noted.map(|()| file).map_err(Errno::from)
            });
            return match file {
                Err(errno) => self.fail_operation(frame.id, errno),
                Ok(descriptor) => {
                    self.pending
                        .insert(frame.id, Outstanding::Handle(Arc::clone(&deputy), operation))?;
                    let message = ToDeputy::Open {
                        handle,
                        flags: header.argument.get() as u32,
                        offset: header.offset.get(),
                        is_open,
                    };
                    self.send_message(&deputy, frame.id, &message, Some(descriptor))
                }
            };
        }

        if !self.guests.shared.is_empty() {
            if op == Some(HandleOp::Close) {
                // Closing releases record locks, so the deputy needs a descriptor to close.
                let has_locks = !lock(&deputy.status).locks.is_empty();
                if has_locks {
                    shared::lend(self, &deputy, header.handle.get())?;
                }
                lock(&deputy.status).sent.lent.remove(&header.handle.get());
            } else {
                shared::lend(self, &deputy, header.handle.get())?;
            }
        }

        if op == Some(HandleOp::Share) {
            return shared::share(self, &deputy, frame.id, header.handle.get());
        }

        if op == Some(HandleOp::Send) {
            for object in message::decode_outgoing(data)?.1 {
                if let PassedDescriptor::Handle(handle) = object {
                    shared::lend(self, &deputy, handle)?;
                    self.streams.give_away(handle);
                }
            }
        }

        if answered {
            self.pending
                .insert(frame.id, Outstanding::Handle(Arc::clone(&deputy), operation))?;
        }
        if is_writeback {
            lost_writes::expect_writeback(self, deputy.job, frame.id);
        }

        // A guest whose exec failed closes its descriptors before its deputy can be confined.
        if op == Some(HandleOp::Close) {
            self.deliver(&deputy, Kind::Handle, frame.id, &frame.payload)?;
            for writer in writers {
                self.delay_writes(writer, &deputy)?;
            }
        } else if let Some(payload) = admission::admit(self, &deputy, frame)? {
            if let Some(files) = undo::files_of(&deputy) {
                files.begin(frame.id, header, data);
            }
            self.deliver(&deputy, Kind::Handle, frame.id, &payload)?;
        }

        match passing {
            Disposition::Begin => self.want_stream(&deputy, handle),
            _ => Ok(()),
        }
    }

    /// Interrupts the guest's forwarded call or lock wait `id`, which the node has cancelled. Home still
    /// sends a reply for `id`.
    pub(crate) fn cancel(&self, id: u64) -> Result<(), SessionError> {
        let is_homeward = |what: Option<&mut Outstanding>| matches!(what, Some(Outstanding::Homeward(_)));
        if self.pending.with(id, is_homeward) && self.pending.remove(id).is_some() {
            return self.fail_call(id, Errno::EINTR);
        }

        let deputy = match self.pending.interrupt(id) {
            Some(deputy) => Some(deputy),
            None => match self.streams.cancel(id) {
                Some(Cancelled::Deferred(Kind::Call)) => return self.fail_call(id, Errno::EINTR),
                Some(Cancelled::Deferred(_)) => return self.fail_operation(id, Errno::EINTR),
                // The request may have reached the deputy in the meantime.
                Some(Cancelled::Passing) => self.pending.interrupt(id),
                None => None,
            },
        };
        let Some(deputy) = deputy else {
            return Ok(());
        };
        let _sent = lock(&deputy.status);
        self.deliver(&deputy, Kind::Cancel, id, &[])
    }

    /// Forwards to the deputy a guest's call that was postponed until the guest's buffered writes had
    /// finished.
    ///
    /// This function must not wait for pending process exits or file unlocks: the current thread may be
    /// needed to complete them, and would deadlock. Those that preceded the guest's call are already
    /// complete.
    pub(crate) fn pass_on(
        self: &Arc<Self>,
        kind: Kind,
        id: u64,
        payload: Vec<u8>,
    ) -> Result<(), SessionError> {
        let frame = Frame { kind, id, payload };
        match kind {
            Kind::Call => self.pass_call(&frame),
            _ => self.pass_operation(&frame),
        }
    }

    /// Tells the user if a guest's FUSE request concerns a tree that nodes cannot cache.
    fn report_uncacheable(&self, request: &[u8]) -> Result<(), SessionError> {
        let (header, _) = RequestHeader::read_from_prefix(request).unwrap_or_default();
        // Merely listing the directory that contains the mount point is no use of the tree.
        let is_use = matches!(
            Opcode::from_wire(header.opcode),
            Some(Opcode::Lookup | Opcode::OpenDirectory)
        );
        let Some((root, why)) = is_use
            .then(|| self.files.cache.uncacheable_tree(header.inode))
            .flatten()
        else {
            return Ok(());
        };

        let root = wire::presentable(&root.to_string_lossy());
        let text = format!("files in {root} are not cached, so each access waits for home: {why}");
        self.notice_once(requester_pid(request), text)
    }

    /// Tells the user why a guest's `execve` of `program` fails on the node although it would work at home.
    fn report_unusable(&self, pid: Pid, program: &Path, why: &str) -> Result<(), SessionError> {
        let program = wire::presentable(&program.to_string_lossy());
        let text = format!("execve: {program} {why}; `afield run --on home` runs it at home");
        self.notice_once(pid, text)
    }

    /// Shows a node's diagnostic message `text` to the user who runs guest `pid`. Repeated messages are
    /// suppressed.
    pub(crate) fn notice(&self, pid: Pid, text: &str) -> Result<(), SessionError> {
        self.notice_once(pid, format!("node {}: {}", self.name, wire::presentable(text)))
    }

    pub(crate) fn notice_once(&self, pid: Pid, text: String) -> Result<(), SessionError> {
        let Some(guest) = self.deputy(pid) else {
            return Ok(());
        };
        let root = self.deputy(guest.job).unwrap_or(guest);
        if !lock(&root.status).notices.admit_text(&text) {
            return Ok(());
        }

        // Only the deputy of a program's first process prints, and that process may have exited or left the node.
        if let (true, Some(supervisor)) = (root.pid != root.job, &root.job_record.supervisor) {
            supervisor.send(&ToSupervisor::Notice(text));
            return Ok(());
        }
        self.tell(&root, &ToDeputy::Notice(text))
    }

    pub(crate) fn unfork(&self, parent: Pid, pid: Pid) -> Result<(), SessionError> {
        if spares::take_back(self, parent, pid)? {
            return Ok(());
        }
        let Some(child) = self.deputy(pid) else {
            return Ok(());
        };

        if child.forked_by != Some(parent) {
            return Err(SessionError::Violation(format!(
                "{pid} was not created by {parent}"
            )));
        }

        lock(&child.status).phase = Phase::ForkCancelled;
        // A sibling's parent may not be a deputy, in which case the child can only be killed.
        let keeper = child.parent.unwrap_or(parent);
        match self.deputy(keeper).filter(|keeper| !keeper.phase().is_ending()) {
            // Keep the child's channel open until it is gone. Otherwise it would exit on its own, visibly.
            Some(keeper) => self.tell(&keeper, &ToDeputy::Unfork { pid }),
            // No parent remains that could observe the exit.
            None => {
                self.unregister(pid);
                Ok(())
            }
        }
    }

    pub(crate) fn exit(&self, exit: Exit) -> Result<(), SessionError> {
        if self.streams.defer_exit(exit) || fencing::defers_exit(self, exit) {
            return Ok(());
        }

        let Exit { pid, status, usage } = exit;
        let Some(deputy) = self.deputy(pid) else {
            // The deputy is already gone, but its parent may be waiting for the resource usage.
            if let Some((parent, children)) = self.guests.killed.take(pid) {
                self.send_usage(parent, pid, usage, &children)?;
            }
            dying::exited(self, pid);
            return Ok(());
        };
        let (mut total, children) = {
            let mut own = lock(&deputy.status);
            own.phase.exit(status);
            own.program.write_guard = None;
            (own.usage.earlier, own.usage.children)
        };

        total.add(&usage);
        // The deputy's own exit may have been recorded just now.
        self.guests.killed.take(pid);
        deputy.job_record.add_usage(&usage);
        event_log::exited(self, &deputy, status, &usage);
        if let Some(parent) = deputy.parent
            && self.send_usage(parent, pid, total, &children)?
        {
            self.guests.exiting.expect_exit(pid);
        }

        if deputy.pid == deputy.job
            && let Some(supervisor) = &deputy.job_record.supervisor
        {
            supervisor.report_usage(&deputy, &usage, &children);
            supervisor.charge(pid, total, &children);
        }

        home_calls::name_refusals(self, &deputy, status)?;
        spares::forget_owner(self, pid)?;
        // Release the guest's streams before its exit becomes visible.
        self.streams.left(pid);
        self.files
            .open_files
            .close_shared_files(|| self.deputies.all().iter().all(|other| other.phase().is_ending()));
        dying::reassign_files(self, &deputy);
        // The deputy may have been killed just now.
        dying::exited(self, pid);
        deputy.open_exit_gate();

        if let Some(node) = deputy.job_record.lost_with.get()
            && (pid, status) == (deputy.job, 0)
        {
            let text = afield_proto::text::lost_workers(&format!("node {node}"));
            let status = libc::W_EXITCODE(afield_home_sys::process::EXIT_OWN_FAILURE.into(), 0);
            self.tell(&deputy, &ToDeputy::Notice(text))?;
            return self.tell(&deputy, &ToDeputy::Exit { status });
        }
        self.tell(&deputy, &ToDeputy::Exit { status })
    }

    /// Sends the resource usage of the exiting guest `pid` to its parent's deputy. The parent may run on any
    /// node. Returns `true` only if the parent runs on the same node as `pid`.
    fn send_usage(
        &self,
        parent: Pid,
        pid: Pid,
        mut usage: Usage,
        children: &Usage,
    ) -> Result<bool, SessionError> {
        usage.add(children);
        let tell = |session: &Self, parent: &DeputyEntry| {
            lock(&parent.status).usage.child_exited(pid, usage);
            session.tell(parent, &ToDeputy::ChildUsage { pid, usage })
        };
        if let Some(parent) = self.deputy(parent) {
            return tell(self, &parent).map(|()| true);
        }

        if let Some((parent, session)) = self.find_anywhere(parent)
            && let Err(error) = tell(&session, &parent)
        {
            // The error concerns the other session and must not end this one.
            debug!("node {}: {error}", session.name);
        }
        Ok(false)
    }

    /// Makes a deputy reap a child that its guest has already waited for on the node.
    pub(crate) fn reap(&self, parent: Pid, pid: Pid) -> Result<(), SessionError> {
        let Some(deputy) = self.deputy(parent) else {
            return Ok(());
        };
        lock(&deputy.status).usage.child_reaped(pid);
        self.guests.exiting.expect_reap(parent, pid);
        self.tell(&deputy, &ToDeputy::Reap { pid })
    }

    pub(crate) fn unsupported(&self, pid: Pid, call: u32, errno: Errno) -> Result<(), SessionError> {
        let Some(root) = self.verbose_root(pid) else {
            return Ok(());
        };
        if !lock(&root.status).notices.admit_call(call) {
            return Ok(());
        }

        let text = self.refusal(pid, call, errno);
        self.tell(&root, &ToDeputy::Notice(text))
    }

    /// With `-v`, tells the user that the node refused a guest's system call, and gives `why` as the reason.
    /// Duplicate messages are suppressed.
    pub(crate) fn refused(&self, pid: Pid, call: u32, errno: Errno, why: &str) -> Result<(), SessionError> {
        if self.verbose_root(pid).is_none() {
            return Ok(());
        }
        let text = self.refusal(pid, call, errno);
        self.notice_once(pid, format!("{text}: {}", wire::presentable(why)))
    }

    /// With `-v`, tells the user why a guest cannot migrate home. The guest has attempted the operation
    /// `what`, which works only at home.
    pub(crate) fn explain_stay(&self, pid: Pid, what: &str, why: &str) {
        if self.deputy(pid).is_some_and(|guest| guest.verbose) {
            self.end_on_error(
                self.notice_once(pid, format!("process {pid} cannot come home for {what}: {why}")),
            );
        }
    }

    /// If guest `pid` belongs to a job run with `-v`, returns the job's first deputy. That deputy prints
    /// messages to the user.
    fn verbose_root(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let deputy = self.deputy(pid)?;
        self.deputy(deputy.job).filter(|root| root.verbose)
    }

    fn refusal(&self, pid: Pid, call: u32, errno: Errno) -> String {
        let name = call_name(call);
        let error = format!("{errno:?}");
        let command = self
            .deputy(pid)
            .map_or_else(String::new, |deputy| deputy.command());
        let program = command.split(' ').next().unwrap_or_default();
        format!("{program} ({pid}): {name} is not supported on a node and fails with {error}")
    }
}

/// Returns the protocol error for a node that floods one descriptor with requests. Requests wait in a queue
/// until the descriptor's buffered writes finish. Real guests cannot exceed that queue's limit.
fn flooded() -> SessionError {
    SessionError::Violation("too many requests about a connection".to_owned())
}

/// Returns whether system call `number` can change a guest's credentials, and thus its file access. `prctl`
/// counts because its capability options are forwarded to home.
pub(crate) fn changes_rights(number: u32) -> bool {
    matches!(
        number,
        nr::SETUID
            | nr::SETGID
            | nr::SETREUID
            | nr::SETREGID
            | nr::SETRESUID
            | nr::SETRESGID
            | nr::SETFSUID
            | nr::SETFSGID
            | nr::SETGROUPS
            | nr::CAPSET
            | nr::PRCTL
    )
}

/// Returns true for a `prctl` call whose `option` does not affect the guest's capabilities. Returns false for
/// all other system calls.
fn is_harmless(number: u32, option: u64) -> bool {
    let rights = [
        libc::PR_CAPBSET_DROP,
        libc::PR_SET_SECUREBITS,
        libc::PR_CAP_AMBIENT,
    ];
    number == nr::PRCTL && !rights.contains(&(option as i32))
}

/// Returns the pid of the deputy that will execute the node's request in `frame`. Returns `None` if home's
/// daemon executes any part of the request itself.
fn deputy_of(frame: &Frame) -> Option<Pid> {
    match frame.kind {
        Kind::Call => wire::split::<CallHeader>(&frame.payload, "call")
            .ok()
            .map(|(header, _)| header.pid.get()),
        // The agent performs `Append` writes itself.
        Kind::Handle => wire::split::<HandleHeader>(&frame.payload, "operation")
            .ok()
            .filter(|(header, _)| HandleOp::from_wire(header.op.get()) != Some(HandleOp::Append))
            .map(|(header, _)| header.pid.get()),
        Kind::File => is_record_lock(&frame.payload).then(|| requester_pid(&frame.payload)),
        _ => None,
    }
}

/// Returns the pid that issued a file request, as reported by the node.
pub(crate) fn requester_pid(request: &[u8]) -> Pid {
    RequestHeader::ref_from_prefix(request).map_or(Pid::NONE, |(header, _)| header.pid)
}

/// Joins NUL-separated arguments with spaces.
pub(crate) fn join_arguments(arguments: &[u8]) -> String {
    let arguments = arguments.strip_suffix(b"\0").unwrap_or(arguments);
    let line: Vec<u8> = arguments
        .iter()
        .map(|&byte| if byte == 0 { b' ' } else { byte })
        .collect();
    String::from_utf8_lossy(&line).into_owned()
}
