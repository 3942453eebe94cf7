//! Turns the FUSE requests on a proxy file into operations for the caller's deputy.

use std::sync::Arc;

use afield_abi::fuse::{
    AccessRequest, AllocateRequest, AttributesReply, FileLock, FlushRequest, GetExtendedRequest,
    IoctlRequest, LockRequest, Opcode, OpenRequest, POLL_SCHEDULE_NOTIFY, PollReply, PollRequest,
    READ_LOCK_OWNER, ReadRequest, RequestHeader, SYNC_DATA_ONLY, SeekRequest, SetAttributesRequest,
    SyncRequest, WriteReply, WriteRequest, set_flag,
};
use afield_context::facts::{CacheEffect, FactQuery};
use afield_file_client::page_snapshots::PageFill;
use afield_file_client::request::{Request, data_reply, error_reply};
use afield_fuse_device::{HANDLE, TRANSFER_BYTES_MAX};
use afield_guests::GuestThread;
use afield_guests::calls::{appends, is_status_call, mark_description_lock, try_current_call, write_flags};
use afield_guests::descriptors::current_call;
use afield_guests::sys::memory;
use afield_link::frame::FILE_ID;
use afield_link::shortcuts::Shortcut;
use afield_link::wire::{HandleOp, Variant, tty_signals};
use afield_linux::arch::{has_call, nr};
use afield_linux::proc::CurrentCall;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use crate::ObjectKind;
use crate::ioctl_sizes::{Transfer, legacy_transfer};
use crate::keys::Wait;
use crate::offsets::{follow_seek, hides_call, is_transfer, reads_at_offset, writes_at_offset};
use crate::open::{open_known, open_special, release, without_caller};
use crate::operations::{is_continuation, is_nonblocking_splice};
use crate::pending::{IS_TERMINAL, OperationKind, PendingOperation};
use crate::streams::{BlockedRead, Read, ReadOptions, Retry};
use crate::table::{ObjectState, poll_events};
use crate::whole_writes::{LimitedWrite, Rest, Writer};
use crate::{Operation, Outcome, Proxies, closing, mapped, outage, replies, stdio};

/// The ioctls that programs use to probe for a terminal. They fail on all other objects.
const TERMINAL_IOCTLS: [u32; 4] = [
    IS_TERMINAL,
    libc::TIOCGWINSZ as u32,
    libc::TIOCGPGRP as u32,
    libc::TIOCGSID as u32,
];

pub(super) fn serve(proxies: &Arc<Proxies>, request: &Request<'_>) -> Result<Outcome, Errno> {
    let RequestHeader { unique, inode, .. } = request.header;
    let caller = proxies.context.guests.find_inner(request.header.pid);
    let Some(GuestThread { tid, pid }) =
        caller.or_else(|| mapped::page_reader(proxies, request.opcode, request.body()))
    else {
        return without_caller(proxies, request.opcode, &request.header, request.body());
    };
    if caller.is_some() {
        proxies.handles.transfers.settle_requester(proxies, tid);
    }
    let is_member = proxies.context.guests.member(tid).is_some();
    let pid = is_member
        .then(|| super::members::owner(proxies, inode))
        .flatten()
        .unwrap_or(pid);
    if is_member && let Some(outcome) = super::members::answer(proxies, request, tid, pid)? {
        return Ok(outcome);
    }
    let call = Call {
        proxies,
        request,
        tid,
        pid,
    };

    match request.opcode {
        Opcode::GetAttributes | Opcode::Statx => call.stat(),
        Opcode::SetAttributes => call.set_attributes(request.record()?),
        Opcode::Open => call.open(request.record()?),
        Opcode::Read => call.read(request.record()?),
        Opcode::Write => call.write(request.record()?),
        Opcode::Poll => call.poll(request.record()?),
        Opcode::Ioctl => call.ioctl(request.record()?),
        Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait => call.lock(request.record()?),
        Opcode::Sync => call.sync(request.record()?),
        Opcode::Allocate => call.allocate(request.record()?),
        Opcode::Seek => call.seek(request.record()?),
        Opcode::Access => call.access(request.record()?),
        Opcode::ListExtended => call.list_xattrs(request.record()?),
        Opcode::FileSystem => call.forward(
            OperationKind::FileSystem,
            Operation::new(HandleOp::FileSystem, call.handle()?),
        ),
        Opcode::Flush => {
            let FlushRequest { handle, .. } = request.record()?;
            // A thread that a signal has killed still shows its last call.
            proxies.handles.transfers.settle_thread(proxies, tid);
            proxies
                .handles
                .transfers
                .settle_file(proxies, GuestThread { tid, pid }, handle);
            closing::flush(proxies, unique, handle, inode, GuestThread { tid, pid })
        }
        Opcode::Release => {
            release(proxies, &request.header, request.body());
            Ok(Outcome::Reply(error_reply(unique, Errno::SUCCESS)))
        }
        // The syscall supervisor forwards a guest's own calls, so these come from the kernel.
        Opcode::GetExtended | Opcode::SetExtended | Opcode::RemoveExtended => Err(Errno::EOPNOTSUPP),
        _ => Err(Errno::EPERM),
    }
}

/// A FUSE request, and the guest thread that waits for it.
struct Call<'a> {
    proxies: &'a Arc<Proxies>,
    request: &'a Request<'a>,
    tid: Pid,
    pid: Pid,
}

impl Call<'_> {
    /// Returns the deputy's handle for a request that names only an inode.
    fn handle(&self) -> Result<u64, Errno> {
        let (proxies, inode) = (self.proxies, self.request.header.inode);
        let special = proxies.special.handle_of(inode, self.pid);
        special.or_else(|| proxies.object_of(inode)).ok_or(Errno::EBADF)
    }

    /// Returns the state of an object that is about to be read or written.
    fn state_of(&self, handle: u64) -> Result<ObjectState, Errno> {
        let handles = &self.proxies.handles;
        handles.transfers.settle_file(
            self.proxies,
            GuestThread {
                tid: self.tid,
                pid: self.pid,
            },
            handle,
        );
        handles.get(handle).ok_or(Errno::EBADF)
    }

    fn reply(&self, body: &[u8]) -> Outcome {
        Outcome::Reply(data_reply(self.request.header.unique, &[body]))
    }

    fn pending(&self, handle: u64, kind: OperationKind) -> PendingOperation {
        PendingOperation {
            pid: self.pid,
            interrupted: false,
            tid: self.tid,
            handle,
            kind,
        }
    }

    fn forward(&self, kind: OperationKind, operation: Operation<'_>) -> Result<Outcome, Errno> {
        let pending = self.pending(operation.handle, kind);
        answer_or_send(self.proxies, self.request.header.unique, pending, operation)
    }

    fn stat(&self) -> Result<Outcome, Errno> {
        let Self { proxies, tid, .. } = *self;
        let RequestHeader { unique, inode, .. } = self.request.header;
        let Ok(handle) = self.handle() else {
            // A special file that is still being opened.
            let reply = AttributesReply {
                attributes: proxies.handles.placeholder_attributes(inode),
                ..AttributesReply::default()
            };
            return Ok(self.reply(reply.as_bytes()));
        };

        let correct = current_call(tid).is_some_and(|call| is_status_call(call.number));
        let is_statx = self.request.opcode == Opcode::Statx;
        if let Some(status) = proxies.handles.streams.status(handle) {
            let given = replies::give_status(proxies, unique, inode, tid, is_statx, correct, &status);
            return given.map(|()| Outcome::Later).map_err(|_| Errno::EIO);
        }

        let kind = match is_statx {
            true => OperationKind::Statx { inode, correct },
            false => OperationKind::Attributes { inode, correct },
        };
        let operation = Operation::new(HandleOp::Stat, handle);
        let block_size = proxies.handles.get(handle).and_then(|known| known.block_size);
        let Some(block_size) = block_size.filter(|size| {
            size.is_power_of_two() && correct && !is_statx && proxies.context.guests.are_contained()
        }) else {
            return self.forward(kind, operation);
        };

        let pending = self.pending(handle, kind);
        proxies.with_memory(Box::new(move |proxies| {
            if stdio::is_choosing_buffer(tid) {
                let mut reply = AttributesReply {
                    attributes: proxies.handles.placeholder_attributes(inode),
                    ..AttributesReply::default()
                };
                reply.attributes.block_size = block_size;
                proxies.reply(&data_reply(unique, &[reply.as_bytes()]));
            } else if let Err(errno) = answer_or_send(proxies, unique, pending, operation) {
                proxies.reply(&error_reply(unique, errno));
            }
        }));
        Ok(Outcome::Later)
    }

    fn set_attributes(&self, change: SetAttributesRequest) -> Result<Outcome, Errno> {
        let (handles, inode) = (&self.proxies.handles, self.request.header.inode);
        let mut handle = self.handle()?;
        if change.valid & set_flag::SIZE != 0 {
            handles.set_size(handle, change.size);

            // A reopened file may be writable although the original is not.
            if change.valid & set_flag::HANDLE != 0 {
                handle = change.handle;
                handles.set_size(handle, change.size);
            }
        }

        let operation = Operation {
            data: self.request.body(),
            ..Operation::new(HandleOp::SetAttributes, handle)
        };
        // The reply carries the placeholder attributes.
        self.forward(
            OperationKind::Attributes {
                inode,
                correct: false,
            },
            operation,
        )
    }

    fn open(&self, request: OpenRequest) -> Result<Outcome, Errno> {
        let Self {
            proxies, tid, pid, ..
        } = *self;
        let header = &self.request.header;
        if header.inode & HANDLE == 0 {
            return open_special(proxies, header, GuestThread { tid, pid }, request.flags);
        }

        let handle = header.inode & !HANDLE;
        let is_guest = || {
            let register = proxies.context.guests.lock();
            register.process(pid).is_some_and(|process| process.executed)
        };
        if proxies.handles.is_seekable(handle) && is_guest() {
            // Reopening a regular file, for example through `/dev/stdin`, gives it a separate offset.
            let new = proxies.handles.allocate(1);
            let operation = Operation {
                offset: i64::from(request.flags),
                argument: new,
                ..Operation::new(HandleOp::Reopen, handle)
            };
            let truncates = request.flags & libc::O_TRUNC as u32 != 0;
            return self.forward(OperationKind::Reopen { new, truncates }, operation);
        }

        // Either a reopen through `/proc`, or one of the job's initial descriptors, which the spawner
        // tracks.
        if is_guest() {
            proxies.handles.change(handle, |known| known.is_aliased = true);
            if let Some(process) = proxies.context.guests.lock().process_mut(pid) {
                process.duplicates.add(handle);
            }
        }
        open_known(proxies, header)
    }

    fn read(&self, request: ReadRequest) -> Result<Outcome, Errno> {
        let Self {
            proxies, tid, pid, ..
        } = *self;
        let RequestHeader { unique, inode, .. } = self.request.header;
        let handles = &proxies.handles;

        // Reads that fill the page cache have no lock owner. `readahead` and `mmap` must not consume a stream's data.
        let mapped = request.read_flags & READ_LOCK_OWNER == 0;
        if mapped && !handles.is_seekable(request.handle) {
            return Err(Errno::ENODEV);
        }

        let size = (request.size as usize).min(TRANSFER_BYTES_MAX);
        // The kernel splits longer reads, and would block for more data after a full-sized reply.
        let piece = size.min(TRANSFER_BYTES_MAX - 1);

        if let Some(key) = handles.keys.read(request.handle, size) {
            proxies.tree.cached().count(Shortcut::Keys);
            return Ok(self.reply(&[key]));
        }

        let mut reply = Vec::new();
        let give = |bytes: &[u8]| {
            reply = data_reply(unique, &[bytes]);
            Ok(())
        };
        let blocks =
            match handles
                .streams
                .read(proxies, request.handle, pid, piece, ReadOptions::default(), give)
            {
                Read::Some(_) => return Ok(Outcome::Reply(reply)),
                Read::WouldBlock if request.flags & libc::O_NONBLOCK as u32 != 0 => {
                    return Err(Errno::EAGAIN);
                }
                Read::Failed(errno) => return Err(errno),
                Read::InFlight => {
                    let again = Retry::Request(self.request.bytes.to_vec());
                    handles.streams.park(proxies, request.handle, piece, again);
                    return Ok(Outcome::Later);
                }
                Read::WouldBlock => true,
                Read::Forward => false,
            };

        let known = self.state_of(request.handle)?;
        let filling = mapped.then(|| PageFill::new(inode, request.offset, size));
        if mapped {
            handles.change(request.handle, |known| known.mapper = pid);
        }
        let shared_offset =
            known.kind.is_stream() || !mapped && try_current_call(tid)?.is_some_and(reads_at_offset);
        if shared_offset {
            follow_seek(proxies, pid, request.handle, known, request.offset as i64)?;
        }

        let size = match (known.kind.is_stream(), mapped) {
            (true, _) => piece,
            (_, true) => size,
            _ => handles.transfers.admit_read(tid, size),
        };
        // The proxy keeps `O_DIRECT` after a splice, and home takes that flag to mean one.
        let (mut flags, direct) = (request.flags, libc::O_DIRECT as u32);
        let splices = |call: CurrentCall| matches!(call.number, nr::SPLICE | nr::SENDFILE);
        if flags & direct != 0 && !(known.kind.is_stream() && current_call(tid).is_some_and(splices)) {
            flags &= !direct;
        }
        let is_splice = flags & direct != 0 && is_nonblocking_splice(tid);
        let operation = Operation {
            variant: if is_splice {
                Variant::SpliceRead
            } else {
                Variant::Plain
            },
            offset: if shared_offset { -1 } else { request.offset as i64 },
            size,
            flags: flags | handles.job_control_flags(tid, request.handle),
            ..Operation::new(HandleOp::Read, request.handle)
        };
        let kind = OperationKind::Read {
            shared_offset,
            size,
            filling,
        };
        match blocks && !is_splice {
            true => self.block(kind, operation),
            false => self.forward(kind, operation),
        }
    }

    /// Like [`forward`](Self::forward), for a read that another guest's write may complete.
    fn block(&self, kind: OperationKind, operation: Operation<'_>) -> Result<Outcome, Errno> {
        let (proxies, unique) = (self.proxies, self.request.header.unique);
        let read = BlockedRead {
            id: unique | FILE_ID,
            pid: self.pid,
            size: operation.size,
            how: ReadOptions::default(),
            complete: Box::new(move |proxies, data| {
                if proxies.take(unique).is_some() {
                    proxies.reply(&data_reply(unique, &[data]));
                }
            }),
        };

        proxies.expect(unique, self.pending(operation.handle, kind));
        proxies
            .handles
            .streams
            .block(self.proxies, read, operation)
            .inspect_err(|_| {
                proxies.take(unique);
            })?;
        Ok(Outcome::Later)
    }

    fn write(&self, request: WriteRequest) -> Result<Outcome, Errno> {
        let Self {
            proxies, tid, pid, ..
        } = *self;
        let handles = &proxies.handles;
        let data = &self.request.body()[size_of::<WriteRequest>()..];
        let known = self.state_of(request.handle)?;
        let writer =
            (known.kind.is_stream() && proxies.context.guests.member(tid).is_some()).then_some(Writer {
                header: self.request.header,
                request,
                tid,
                pid,
            });
        if let Some(writer) = writer
            && let Some(write) = LimitedWrite::of(proxies, writer)?
        {
            return write.start(proxies).map(|()| Outcome::Later);
        }

        let call = if known.kind.is_stream() {
            None
        } else {
            try_current_call(tid)?
        };
        let shared_offset = known.kind.is_stream()
            || call.is_some_and(writes_at_offset)
            || call.is_none() && known.offset == request.offset as i64 && hides_call(tid);
        let call_flags = call.map_or(0, write_flags);
        let appends = appends(request.flags, call_flags);
        if shared_offset && appends {
            // The kernel continues from what it takes for the end of the file.
            handles.set_offset(request.handle, request.offset as i64);
        }

        let keep = |errno: &Errno| {
            if is_continuation(tid, &request) {
                handles.streams.keep_failure(request.handle, *errno);
            }
        };
        let goes_on = match known.kind.is_stream() {
            true => {
                !(known.kind == ObjectKind::Terminal
                    && super::terminals::sends_query(proxies, tid, request.handle, data))
            }
            // Asynchronous writes use home's current file offset, so it must match.
            false => shared_offset && call_flags == 0 && (appends || known.is_at(request.offset as i64)),
        };
        if write_behind(
            proxies,
            request.handle,
            pid,
            self.request.header.inode,
            known,
            goes_on,
            data,
        )
        .inspect_err(keep)?
        {
            handles.transfers.note_write(proxies, tid, data.len() as i64);
            if !known.kind.is_stream() {
                handles.advance(request.handle, data.len() as i64);
            }
            let reply = WriteReply {
                size: data.len() as u32,
                padding: 0,
            };
            return Ok(self.reply(reply.as_bytes()));
        }

        if shared_offset && !appends {
            follow_seek(proxies, pid, request.handle, known, request.offset as i64)?;
        }

        let is_splice = match call {
            Some(call) => is_transfer(call) || call.number == nr::SPLICE,
            None => {
                known.kind.is_stream()
                    && request.flags & libc::O_NONBLOCK as u32 == 0
                    && is_nonblocking_splice(tid)
            }
        };
        let operation = Operation {
            variant: if is_splice {
                Variant::SpliceWrite
            } else {
                Variant::Plain
            },
            argument: call_flags as u64,
            offset: if shared_offset { -1 } else { request.offset as i64 },
            flags: request.flags | handles.job_control_flags(tid, request.handle),
            data,
            ..Operation::new(HandleOp::Write, request.handle)
        };
        let kind = OperationKind::Write {
            shared_offset,
            is_continuation: known.kind.is_stream() && is_continuation(tid, &request),
            spoolable: (goes_on && handles.streams.can_spool(request.handle)).then(|| data.to_vec()),
            rest: writer.filter(|_| !is_splice).map(|writer| {
                Box::new(Rest {
                    writer,
                    data: data.to_vec(),
                    is_due: false,
                })
            }),
        };
        self.forward(kind, operation)
    }

    fn poll(&self, request: PollRequest) -> Result<Outcome, Errno> {
        let (handles, pid) = (&self.proxies.handles, self.pid);
        let notify = request.flags & POLL_SCHEDULE_NOTIFY != 0;
        if notify {
            handles.note_poller(request.handle, pid);
            handles.watch(request.handle, request.kernel_handle);
        }

        let initial = || {
            let is_check = !notify && checks_standard_descriptors(self.tid, request.events);
            is_check.then(|| match handles.get(request.handle)?.kind.is_stream() {
                true => handles.streams.take_initial_events(request.handle),
                false => Some(0),
            })?
        };
        let known = handles.get(request.handle).unwrap_or_default();
        let input = libc::POLLIN as u32;
        let is_for_key =
            known.kind == ObjectKind::Terminal && request.events & (input | libc::POLLOUT as u32) == input;
        if is_for_key && let Some(is_readable) = handles.keys.poll(request.handle, self.tid, notify) {
            let events = poll_events(if is_readable { input } else { 0 });
            return Ok(self.reply(PollReply { events, padding: 0 }.as_bytes()));
        }

        let sample = known.ready.filter(|_| known.watcher == pid);
        let streamed = handles.streams.ready(request.handle, request.events, sample);
        if let Some(ready) = streamed.or_else(initial) {
            let events = poll_events(ready) & request.events;
            return Ok(self.reply(PollReply { events, padding: 0 }.as_bytes()));
        }

        let operation = Operation {
            argument: u64::from(request.events),
            variant: match (
                known.edge,
                notify && !handles.terminals.announces(request.handle, request.events),
            ) {
                (true, _) => Variant::NotifyEdges,
                (false, true) => Variant::NotifyOnce,
                (false, false) => Variant::Plain,
            },
            ..Operation::new(HandleOp::Poll, request.handle)
        };
        if is_for_key
            && notify
            && !handles.keys.is_refused(request.handle)
            && self.proxies.context.writer.status().is_some()
            && self.proxies.tree.cached().uses(Shortcut::Keys)
            && let Some(wait) = current_call(self.tid).and_then(Wait::of)
        {
            return Ok(self.await_key(wait, operation));
        }
        let (events, may_block) = (request.events, notify);
        self.forward(OperationKind::Poll { events, may_block }, operation)
    }

    /// Asks home for the next key if `wait` is [readline's](super::keys), and otherwise sends `poll`.
    fn await_key(&self, wait: Wait, poll: Operation<'static>) -> Outcome {
        let (tid, pid, unique) = (self.tid, self.pid, self.request.header.unique);
        self.proxies
            .expect(unique, self.pending(poll.handle, OperationKind::NextKey));

        self.proxies.with_memory(Box::new(move |proxies| {
            if !wait.is_in_readline(tid) {
                let Some(mut pending) = proxies.take(unique) else {
                    return;
                };
                let events = poll.argument as u32;
                pending.kind = OperationKind::Poll {
                    events,
                    may_block: true,
                };
                if let Err(errno) = answer_or_send(proxies, unique, pending, poll) {
                    proxies.reply(&error_reply(unique, errno));
                }
                return;
            }
            match proxies.operations.lock().get(&unique) {
                Some(pending) => proxies.handles.terminals.note_request(unique, pending),
                None => return,
            }

            let operation = Operation {
                variant: Variant::NextKey,
                size: 1,
                // In the background, only the guest's own read may stop it.
                flags: tty_signals::SIGTTIN_MASKED,
                ..Operation::new(HandleOp::Read, poll.handle)
            };
            if let Err(errno) = operation.send(proxies, pid, unique | FILE_ID) {
                proxies.take(unique);
                return proxies.reply(&error_reply(unique, errno));
            }
            // Home has ignored a cancellation that came first.
            let is_interrupted = proxies
                .operations
                .lock()
                .get(&unique)
                .is_some_and(|own| own.interrupted);
            if is_interrupted {
                proxies.cancel(unique | FILE_ID);
            }
        }));
        Outcome::Later
    }

    fn ioctl(&self, request: IoctlRequest) -> Result<Outcome, Errno> {
        let Self { proxies, tid, .. } = *self;
        let (handle, command, place) = (request.handle, request.command, request.argument);
        let known = proxies.handles.get(handle);
        if TERMINAL_IOCTLS.contains(&request.command) && known.is_some_and(|known| known.no_terminal) {
            return Err(Errno::ENOTTY);
        }

        // The kernel copies the argument only if the command encodes its size.
        let inline = &self.request.body()[size_of::<IoctlRequest>()..];
        let encoded = request.in_size != 0 || request.out_size != 0;
        let Transfer { input, output } = match legacy_transfer(command) {
            Some(transfer) if !encoded => transfer,
            _ => Transfer {
                input: 0,
                output: request.out_size as usize,
            },
        };
        let kind = OperationKind::Ioctl {
            command,
            encoded,
            place,
            output,
            concern: match command.into() {
                libc::TIOCSCTTY | libc::TIOCNOTTY => CacheEffect::Changes,
                libc::TIOCGPGRP => proxies.context.facts.begin_query(FactQuery::ControlledBy(handle)),
                _ => CacheEffect::None,
            },
        };
        let operation = Operation {
            offset: place as i64,
            argument: u64::from(command),
            size: output.max(if encoded { inline.len() } else { input }),
            flags: proxies.handles.job_control_flags(tid, handle),
            ..Operation::new(HandleOp::Ioctl, handle)
        };
        if input == 0 {
            return self.forward(
                kind,
                Operation {
                    data: inline,
                    ..operation
                },
            );
        }

        let (unique, pending) = (self.request.header.unique, self.pending(handle, kind));
        proxies.with_memory(Box::new(move |proxies| {
            let data = &mut vec![0; input];
            let sent = memory::read(tid, place, data)
                .map_err(Errno::from)
                .and_then(|()| answer_or_send(proxies, unique, pending, Operation { data, ..operation }));
            if let Err(errno) = sent {
                proxies.reply(&error_reply(unique, errno));
            }
        }));
        Ok(Outcome::Later)
    }

    fn lock(&self, request: LockRequest) -> Result<Outcome, Errno> {
        let opcode = self.request.opcode;
        let mut marked = self.request.bytes.to_vec();
        mark_description_lock(self.tid, &mut marked)?;

        let operation = Operation {
            variant: match opcode {
                Opcode::GetLock => Variant::TestLock,
                Opcode::SetLock => Variant::Plain,
                _ => Variant::AwaitLock,
            },
            size: size_of::<FileLock>(),
            ..Operation::new(HandleOp::Lock, request.handle)
        };
        let kind = OperationKind::Lock {
            test: opcode == Opcode::GetLock,
        };

        let (tid, unique) = (self.tid, self.request.header.unique);
        let Some(call) = try_current_call(tid)?.filter(|call| call.number == nr::FCNTL) else {
            let data = &marked[size_of::<RequestHeader>()..];
            return self.forward(kind, Operation { data, ..operation });
        };
        let pending = self.pending(request.handle, kind);
        self.proxies.expect(unique, pending);
        let pid = self.pid;
        self.proxies.with_memory(Box::new(move |proxies| {
            let data = &marked[size_of::<RequestHeader>()..];
            let sent = lock_start(tid, call.arguments[2]).and_then(|(argument, offset)| {
                Operation {
                    offset,
                    argument,
                    data,
                    ..operation
                }
                .send(proxies, pid, unique | FILE_ID)
            });
            match sent {
                // Home has ignored a cancellation that came first.
                Ok(())
                    if proxies
                        .operations
                        .lock()
                        .get(&unique)
                        .is_some_and(|own| own.interrupted) =>
                {
                    proxies.cancel(unique | FILE_ID)
                }
                Ok(()) => {}
                Err(errno) => {
                    proxies.take(unique);
                    proxies.reply(&error_reply(unique, errno));
                }
            }
        }));
        Ok(Outcome::Later)
    }

    fn sync(&self, request: SyncRequest) -> Result<Outcome, Errno> {
        let operation = Operation {
            variant: match request.flags & SYNC_DATA_ONLY {
                0 => Variant::Plain,
                _ => Variant::DataOnly,
            },
            ..Operation::new(HandleOp::Sync, request.handle)
        };
        self.forward(OperationKind::Plain, operation)
    }

    fn allocate(&self, request: AllocateRequest) -> Result<Outcome, Errno> {
        let length = request.length.to_le_bytes();
        let operation = Operation {
            offset: request.offset as i64,
            argument: u64::from(request.mode),
            data: &length,
            ..Operation::new(HandleOp::Allocate, request.handle)
        };
        self.forward(OperationKind::Plain, operation)
    }

    fn seek(&self, request: SeekRequest) -> Result<Outcome, Errno> {
        let operation = Operation {
            offset: request.offset as i64,
            argument: u64::from(request.whence),
            ..Operation::new(HandleOp::Seek, request.handle)
        };
        self.forward(OperationKind::Seek, operation)
    }

    fn access(&self, request: AccessRequest) -> Result<Outcome, Errno> {
        let operation = Operation {
            argument: request.mask.into(),
            ..Operation::new(HandleOp::Access, self.handle()?)
        };
        self.forward(OperationKind::Access, operation)
    }

    fn list_xattrs(&self, request: GetExtendedRequest) -> Result<Outcome, Errno> {
        let size = request.size as usize;
        let operation = Operation {
            size,
            ..Operation::new(HandleOp::ListAttributes, self.handle()?)
        };
        self.forward(OperationKind::ListAttributes { size }, operation)
    }
}

/// Returns `l_whence` of a guest's `struct flock`, and where the range begins relative to that. The node's kernel has
/// resolved them with the proxy's position or size, which are not the file's.
fn lock_start(tid: Pid, address: u64) -> Result<(u64, i64), Errno> {
    let mut words = [0_i64; 3];
    memory::read(tid, address, words.as_mut_bytes())?;
    let [head, start, length] = words;
    let [_, whence, ..]: [u16; 4] = zerocopy::transmute!(head);
    Ok((whence.into(), start.saturating_add(length.min(0))))
}

/// Returns whether a thread polls three descriptors for no events and without waiting. Runtimes such as Rust's do
/// that at startup, to find out whether the standard descriptors are open.
fn checks_standard_descriptors(tid: Pid, events: u32) -> bool {
    let is_check = |call: CurrentCall| match (call.number, call.arguments) {
        (nr::POLL, [_, 3, timeout, ..]) => timeout as i32 == 0,
        // The timeout is in memory, but a poll that may wait asks for a notification.
        (nr::PPOLL, [_, 3, 1..=u64::MAX, 0, ..]) => !has_call(nr::POLL),
        _ => false,
    };
    events & !((libc::POLLERR | libc::POLLHUP) as u32) == 0 && current_call(tid).is_some_and(is_check)
}

/// Sends `data` without waiting for home, if the guest `goes_on` and there is credit. Otherwise returns false, and the caller must
/// forward the write. Either way, the file's other handles learn of it.
pub(super) fn write_behind(
    proxies: &Proxies,
    handle: u64,
    pid: Pid,
    inode: u64,
    known: ObjectState,
    goes_on: bool,
    data: &[u8],
) -> Result<bool, Errno> {
    let streams = &proxies.handles.streams;
    let is_sent = goes_on && streams.write(proxies, handle, pid, data)?;

    let others = proxies.special.handles_of_file(inode);
    for other in others
        .into_iter()
        .filter(|other| *other != handle && known.kind != ObjectKind::Terminal)
    {
        streams.written_elsewhere(other, data.len());
        if is_sent {
            proxies.wake(other);
        }
    }
    Ok(is_sent)
}

/// Completes the FUSE request `unique` if its answer is known. Otherwise sends `operation` to the deputy, whose reply does that.
fn answer_or_send(
    proxies: &Arc<Proxies>,
    unique: u64,
    pending: PendingOperation,
    operation: Operation<'_>,
) -> Result<Outcome, Errno> {
    if operation.variant != Variant::NotifyEdges
        && let Some(answer) = outage::known_answer(proxies, &pending)
            .or_else(|| super::terminals::idle_change(proxies, &pending, operation.data))
    {
        outage::answer(proxies, unique, &pending, &answer);
        return Ok(Outcome::Later);
    }

    let pid = pending.pid;
    proxies.handles.terminals.note_request(unique, &pending);
    proxies.expect(unique, pending);
    operation.send(proxies, pid, unique | FILE_ID).inspect_err(|_| {
        proxies.take(unique);
    })?;
    Ok(Outcome::Later)
}
