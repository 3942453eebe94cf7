//! Exempts a contained job's writes to home's pipes, sockets and terminals from `RLIMIT_FSIZE`.
//!
//! The node's kernel takes a proxy for a regular file, and shortens each write to the limit. A member has no tracer that could lift the
//! limit, and may have lowered its hard limit. So a thread of the session takes the whole call's data from the member's memory.
//!
//! FUSE accepts no count beyond that of the request. The request therefore fails with `EFBIG`, and the member is stopped to have that
//! result replaced. If a debugger prevents the stop, the error remains. With a limit of 0, the kernel fails the call without a request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use afield_abi::fuse::{RequestHeader, WriteReply, WriteRequest};
use afield_guests::descriptors::current_call;
use afield_guests::sys::credentials::{self, UNLIMITED};
use afield_guests::sys::memory;
use afield_link::frame::FILE_ID;
use afield_link::wire::{HandleOp, reply_flags};
use afield_linux::arch::{nr, page_bytes};
use afield_linux::proc::{CurrentCall, Status};
use afield_linux::{Errno, Pid, lock};
use rustix::process::Resource;
use zerocopy::IntoBytes;

use super::operations::Operation;
use super::requests::write_behind;
use super::{OperationKind, PendingOperation, replies, terminals};
use crate::fs::home::annotate::{appends, write_flags};
use crate::fs::{TRANSFER_BYTES_MAX, data_reply, error_reply};
use crate::session::{self, Correction, Shared, TracerCommand};

/// What the thread of a write waits for.
#[derive(Debug)]
pub(super) enum Event {
    /// The member has a signal.
    Interrupted,
    /// Home has answered a piece with this result and these [`reply_flags`].
    Replied(i64, u32),
}

/// The negative result that has ended a write, and its [`reply_flags`].
struct Failure(i64, u32);

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self(errno.negated(), 0)
    }
}

/// A member's `write`, `writev` or `pwritev2`, with the first FUSE request that it has made.
pub(super) struct LimitedWrite {
    header: RequestHeader,
    request: WriteRequest,
    tid: Pid,
    pid: Pid,
    call: CurrentCall,
    limit: u64,
}

impl LimitedWrite {
    /// Returns the call that has made `request` on a stream, if the limit may affect it.
    pub fn of(
        shared: &Shared,
        (header, request): (RequestHeader, WriteRequest),
        (tid, pid): (Pid, Pid),
    ) -> Result<Option<Self>, Errno> {
        // `prlimit` is faster, but needs a permission.
        let limit = credentials::file_limit(tid)
            .ok()
            .or_else(|| afield_linux::proc::soft_limit(tid, Resource::Fsize));
        let Some(limit) = limit.filter(|limit| *limit != UNLIMITED) else {
            return Ok(None);
        };

        let (call, length_max) = match current_call(tid).map(|call| (call, call.number)) {
            Some((call, nr::WRITE)) => (call, call.arguments[2]),
            Some((call, nr::WRITEV | nr::PWRITEV2)) => (call, u64::MAX),
            // These return early natively too.
            Some((_, nr::SPLICE | nr::SENDFILE)) => return Ok(None),
            _ if request.offset.saturating_add(request.size.into()) < limit => return Ok(None),
            _ => return refuse(shared, pid, "hides its calls or uses asynchronous I/O"),
        };
        let write = Self {
            header,
            request,
            tid,
            pid,
            call,
            limit,
        };
        Ok(write.is_affected(length_max).then_some(write))
    }

    /// Returns whether the kernel cannot be left to make a call of `length` bytes.
    fn is_affected(&self, length: u64) -> bool {
        let WriteRequest { offset, size, .. } = self.request;
        match appends(self.request.flags, write_flags(self.call)) {
            false => offset == 0 && length > self.limit,
            // The offset is the proxy's size, which must stay below the limit. It does not tell a call's later requests from its first.
            true => length > size.into() || offset.saturating_add(length) >= self.limit,
        }
    }

    /// Starts the thread that answers the request.
    pub fn start(self, shared: &Arc<Shared>) -> Result<(), Errno> {
        let ((sender, events), unique) = (channel(), self.header.unique);
        shared
            .files
            .expect(unique, self.pending(OperationKind::LimitedWrite(sender)));

        let own = Arc::clone(shared);
        session::start("limited write", move || self.run(&own, &events)).map_err(|error| {
            shared.files.take(unique);
            Errno::from(error)
        })
    }

    fn pending(&self, kind: OperationKind) -> PendingOperation {
        PendingOperation {
            pid: self.pid,
            interrupted: false,
            tid: self.tid,
            handle: self.request.handle,
            kind,
        }
    }

    fn run(&self, shared: &Shared, events: &Receiver<Event>) {
        let (unique, tid) = (self.header.unique, self.tid);
        let (mut done, mut is_affected) = (0, false);
        let outcome = self.buffers().map_err(Failure::from).and_then(|mut buffers| {
            is_affected = self.is_affected(buffers.iter().map(|[_, length]| length).sum());
            match is_affected {
                true => self.check_debugger(shared)?,
                false => truncate(&mut buffers, self.request.size.into()),
            }
            self.write_all(shared, events, buffers.into(), &mut done)
        });

        // The end of the job has answered the request.
        let Some(pending) = shared.files.take(unique) else {
            return;
        };
        match outcome {
            Ok(()) => {}
            Err(Failure(result, notes)) if done == 0 => {
                return replies::failed(shared, unique, &pending, result, notes);
            }
            Err(Failure(result, notes)) => {
                let streams = &shared.files.handles.streams;
                streams.keep_failure(pending.handle, replies::errno_of(result));
                if notes & reply_flags::SOCKET == 0 {
                    replies::raise_signals(shared, (self.pid, tid), notes);
                }
            }
        }

        if is_affected {
            return shared.session.order(TracerCommand::Correct {
                tid,
                correction: Correction::Written(done),
                reply: error_reply(unique, Errno::EFBIG),
            });
        }
        let reply = WriteReply {
            size: done,
            padding: 0,
        };
        shared.files.reply(&data_reply(unique, &[reply.as_bytes()]));
    }

    /// Returns the address and length of each of the call's buffers.
    fn buffers(&self) -> Result<Vec<[u64; 2]>, Errno> {
        let [_, address, count, ..] = self.call.arguments;
        let mut buffers = vec![[address, count]];
        if self.call.number != nr::WRITE {
            buffers.resize(count.min(libc::UIO_MAXIOV as u64) as usize, [0; 2]);
            memory::read(self.tid, address, buffers.as_mut_bytes())?;
        }

        // No call transfers more than the kernel's `MAX_RW_COUNT`.
        truncate(&mut buffers, i32::MAX as u64 & !(page_bytes() - 1));
        Ok(buffers)
    }

    /// Fails if the call's result could not be replaced.
    fn check_debugger(&self, shared: &Shared) -> Result<(), Errno> {
        let is_debugger = |tracer: Pid| {
            tracer != Pid::NONE && !std::path::Path::new(&format!("/proc/self/task/{tracer}")).exists()
        };
        match Status::of(self.tid)?.number("TracerPid").is_some_and(is_debugger) {
            true => refuse(shared, self.pid, "is being debugged"),
            false => Ok(()),
        }
    }

    /// Writes `buffers` until a signal arrives or home takes only a part, and counts the bytes in `done`.
    fn write_all(
        &self,
        shared: &Shared,
        events: &Receiver<Event>,
        mut buffers: VecDeque<[u64; 2]>,
        done: &mut u32,
    ) -> Result<(), Failure> {
        while !buffers.is_empty() {
            let piece = self.read_piece(&mut buffers);
            if piece.is_empty() {
                return Err(Errno::EFAULT.into());
            }

            let count = self.write_piece(shared, events, &piece)?;
            *done += count as u32;
            let is_wanted = lock(&shared.files.operations)
                .get(&self.header.unique)
                .is_some_and(|own| !own.interrupted);
            if count < piece.len() || !is_wanted {
                break;
            }
        }
        Ok(())
    }

    /// Takes as much from `buffers` as one FUSE request can hold, so that a message or an atomic write stays whole. A fault ends them.
    fn read_piece(&self, buffers: &mut VecDeque<[u64; 2]>) -> Vec<u8> {
        let mut piece = Vec::new();
        while piece.len() < TRANSFER_BYTES_MAX
            && let Some([address, length]) = buffers.pop_front()
        {
            let wanted = length.min((TRANSFER_BYTES_MAX - piece.len()) as u64);
            let bytes = memory::read_while_mapped(self.tid, address, wanted as usize);
            piece.extend_from_slice(&bytes);

            if (bytes.len() as u64) < wanted {
                buffers.clear();
            } else if wanted < length {
                buffers.push_front([address.wrapping_add(wanted), length - wanted]);
            }
        }
        piece
    }

    /// Returns how much of `data` home has taken.
    fn write_piece(&self, shared: &Shared, events: &Receiver<Event>, data: &[u8]) -> Result<usize, Failure> {
        let (files, handle) = (&shared.files, self.request.handle);
        let known = files.handles.get(handle).ok_or(Errno::EBADF)?;
        let goes_on = !(known.terminal && terminals::sends_query(shared, (self.tid, handle), data));
        if write_behind(
            shared,
            (handle, self.pid),
            (self.header.inode, known),
            goes_on,
            data,
        )? {
            return Ok(data.len());
        }

        // Home's reports about a stream name the last request, so each piece needs its own ID.
        let id = files.home.client().new_request_id();
        let sender = match lock(&files.operations)
            .get(&self.header.unique)
            .map(|own| &own.kind)
        {
            Some(OperationKind::LimitedWrite(sender)) => sender.clone(),
            _ => return Err(Errno::EINTR.into()),
        };
        files.expect(id, self.pending(OperationKind::Piece(sender)));
        let operation = Operation {
            argument: write_flags(self.call) as u64,
            flags: self.request.flags | files.handles.job_control_flags(self.tid, handle),
            data,
            ..Operation::new(HandleOp::Write, handle)
        };
        operation.send(shared, self.pid, id | FILE_ID).inspect_err(|_| {
            files.take(id);
        })?;

        // The end of the job drops the senders.
        for event in events {
            match event {
                Event::Interrupted => shared.cancel(id | FILE_ID),
                Event::Replied(count @ 0.., notes) => {
                    replies::raise_signals(shared, (self.pid, self.tid), notes);
                    return Ok(data.len().min(count as usize));
                }
                Event::Replied(result, notes) => return Err(Failure(result, notes)),
            }
        }
        Err(Errno::EINTR.into())
    }
}

/// Fails a write that cannot be exempted, and tells the user why.
fn refuse<T>(shared: &Shared, pid: Pid, why: &str) -> Result<T, Errno> {
    let text = format!(
        "a write to an inherited pipe, socket or terminal is subject to the file size limit, because the contained process {why}: \
         raise `ulimit -f`, or add `| cat` inside the job"
    );
    shared.home.notice(pid, text).map_err(|_| Errno::EIO)?;
    Err(Errno::EFBIG)
}

/// Keeps the first `room` bytes of `buffers`, and no empty buffer.
fn truncate(buffers: &mut Vec<[u64; 2]>, mut room: u64) {
    buffers.retain_mut(|[_, length]| {
        *length = room.min(*length);
        room -= *length;
        *length > 0
    });
}
