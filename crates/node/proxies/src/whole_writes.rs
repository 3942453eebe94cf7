//! Keeps a contained job's writes to home's pipes, sockets and terminals from being cut short. Such a write gets a thread, which sends it
//! in pieces.
//!
//! **A new deputy.** When the job passes to an heir, the relay's deputy must give up a blocked write. The heir's gets the [`Rest`].
//!
//! **`RLIMIT_FSIZE`.** The node's kernel takes a proxy for a regular file, and shortens each write to the limit. A member has no tracer that
//! could lift the limit, and may have lowered its hard limit. So the whole call's data is taken from its memory ([`LimitedWrite`]).
//!
//! FUSE accepts no count beyond that of the request. The request therefore fails with `EFBIG`, and the member is stopped to have that
//! result replaced. If a debugger prevents the stop, the error remains. With a limit of 0, the kernel fails the call without a request.

use std::collections::VecDeque;
use std::sync::Arc;

use afield_abi::fuse::{RequestHeader, WriteReply, WriteRequest};
use afield_context::threads;
use afield_context::tracer::{Correction, TracerCommand};
use afield_file_client::request::{data_reply, error_reply};
use afield_fuse_device::TRANSFER_BYTES_MAX;
use afield_guests::GuestThread;
use afield_guests::calls::{appends, write_flags};
use afield_guests::descriptors::current_call;
use afield_guests::sys::credentials::{self, UNLIMITED};
use afield_guests::sys::memory;
use afield_link::frame::FILE_ID;
use afield_link::wire::{HandleOp, reply_flags};
use afield_linux::arch::{RESTART_ALWAYS, nr, page_bytes};
use afield_linux::proc::{CurrentCall, Status};
use afield_linux::{Errno, Pid};
use afield_sync::mpsc::{Receiver, Sender, channel};
use rustix::process::Resource;
use zerocopy::IntoBytes;

use crate::ObjectKind;
use crate::pending::{OperationKind, PendingOperation};
use crate::requests::write_behind;
use crate::{Operation, Proxies, members, replies, terminals};

/// An event for the thread of a write.
#[derive(Debug)]
pub(super) enum Event {
    /// The member has a signal.
    Interrupted,
    /// The job has passed to an heir.
    Restarted,
    /// Home has answered a piece with this result and these [`reply_flags`].
    Replied(i64, u32),
}

impl Event {
    pub fn send(self, events: &Sender<Self>) {
        if let Err(error) = events.send(self) {
            tracing::debug!("a write has ended before {:?}", error.0);
        }
    }
}

/// The negative result that has ended a write, and its [`reply_flags`].
struct Failure(i64, u32);

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self(errno.negated(), 0)
    }
}

/// A member's FUSE request to write to a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Writer {
    pub header: RequestHeader,
    pub request: WriteRequest,
    pub tid: Pid,
    /// The relay whose deputy has the stream.
    pub pid: Pid,
}

impl Writer {
    fn pending(&self, kind: OperationKind) -> PendingOperation {
        PendingOperation {
            pid: self.pid,
            interrupted: false,
            tid: self.tid,
            handle: self.request.handle,
            kind,
        }
    }

    /// Starts the thread that answers the request.
    fn start(
        &self,
        proxies: &Arc<Proxies>,
        run: impl FnOnce(&Proxies, &Receiver<Event>) + Send + 'static,
    ) -> Result<(), Errno> {
        let ((sender, events), unique) = (channel(), self.header.unique);
        proxies.expect(unique, self.pending(OperationKind::WholeWrite(sender)));

        let own = Arc::clone(proxies);
        threads::start("whole write", move || run(&own, &events)).map_err(|error| {
            proxies.take(unique);
            Errno::from(error)
        })
    }

    /// Writes `data`, and adds the count to `done`. Returns whether home has taken all of it, and no signal has arrived.
    fn write(
        &mut self,
        proxies: &Proxies,
        events: &Receiver<Event>,
        mut data: &[u8],
        done: &mut u32,
    ) -> Result<bool, Failure> {
        loop {
            let sender = self.follow_job(proxies)?;
            let (count, is_restarted) = self.write_piece(proxies, sender, events, data)?;
            *done += count as u32;
            data = &data[count..];

            let is_wanted = proxies
                .operations
                .lock()
                .get(&self.header.unique)
                .is_some_and(|own| !own.interrupted);
            if !is_wanted && *done == 0 {
                return Err(Errno::EINTR.into());
            }
            if data.is_empty() || !is_restarted || !is_wanted {
                return Ok(data.is_empty() && is_wanted);
            }
        }
    }

    /// Passes the request to the job's current relay. The former one waits for that before it ends.
    fn follow_job(&mut self, proxies: &Proxies) -> Result<Sender<Event>, Errno> {
        self.pid = members::owner(proxies, self.header.inode)
            .or_else(|| Some(proxies.context.guests.member(self.tid)?.guest))
            .unwrap_or(self.pid);

        match proxies.operations.lock().get_mut(&self.header.unique) {
            Some(PendingOperation {
                pid,
                kind: OperationKind::WholeWrite(sender),
                ..
            }) => {
                *pid = self.pid;
                Ok(sender.clone())
            }
            _ => Err(Errno::EINTR),
        }
    }

    /// Returns how much of `data` home has taken, and whether the rest is for an heir.
    fn write_piece(
        &self,
        proxies: &Proxies,
        sender: Sender<Event>,
        events: &Receiver<Event>,
        data: &[u8],
    ) -> Result<(usize, bool), Failure> {
        let handle = self.request.handle;
        let known = proxies.handles.get(handle).ok_or(Errno::EBADF)?;
        let goes_on =
            !(known.kind == ObjectKind::Terminal && terminals::sends_query(proxies, self.tid, handle, data));
        if write_behind(proxies, handle, self.pid, self.header.inode, known, goes_on, data)? {
            return Ok((data.len(), false));
        }

        // Home's reports about a stream name the last request, so each piece needs its own ID.
        let id = proxies.tree.client().new_request_id();
        proxies.expect(id, self.pending(OperationKind::Piece(sender)));
        let operation = Operation {
            flags: self.request.flags | proxies.handles.job_control_flags(self.tid, handle),
            data,
            ..Operation::new(HandleOp::Write, handle)
        };
        operation.send(proxies, self.pid, id | FILE_ID).inspect_err(|_| {
            proxies.take(id);
        })?;

        // The end of the job drops the senders.
        let mut is_restarted = false;
        for event in events {
            match event {
                Event::Interrupted => proxies.cancel(id | FILE_ID),
                Event::Restarted => {
                    is_restarted = true;
                    proxies.cancel(id | FILE_ID);
                }
                Event::Replied(result, notes) => {
                    return match count_before_cancel(result, notes).filter(|_| is_restarted) {
                        Some(count) => Ok((count.min(data.len()), true)),
                        None if result < 0 => Err(Failure(result, notes)),
                        None => {
                            proxies.raise_signals(
                                GuestThread {
                                    tid: self.tid,
                                    pid: self.pid,
                                },
                                notes,
                            );
                            Ok((data.len().min(result as usize), false))
                        }
                    };
                }
            }
        }
        Err(Errno::EINTR.into())
    }

    /// Answers the request if the write has failed without any data. Returns whether the caller must answer it.
    fn finish(&self, proxies: &Proxies, failure: Option<Failure>, done: u32) -> bool {
        // Otherwise the end of the job has answered it.
        let Some(pending) = proxies.take(self.header.unique) else {
            return false;
        };
        let handles = &proxies.handles;
        handles.transfers.note_write(proxies, self.tid, done.into());

        match failure {
            None => {}
            Some(Failure(result, notes)) if done == 0 => {
                replies::failed(proxies, self.header.unique, &pending, result, notes);
                return false;
            }
            Some(Failure(result, notes)) => {
                handles
                    .streams
                    .keep_failure(pending.handle, replies::errno_of(result));
                if notes & reply_flags::SOCKET == 0 {
                    proxies.raise_signals(
                        GuestThread {
                            tid: self.tid,
                            pid: self.pid,
                        },
                        notes,
                    );
                }
            }
        }
        true
    }

    fn reply(&self, proxies: &Proxies, size: u32) {
        let reply = WriteReply { size, padding: 0 };
        proxies.reply(&data_reply(self.header.unique, &[reply.as_bytes()]));
    }
}

/// Returns how much a write or send had transferred when it was cancelled for an heir, or `None` if it ended for a reason of its own.
pub fn count_before_cancel(result: i64, notes: u32) -> Option<usize> {
    match result {
        _ if notes & reply_flags::PIPE_SIGNAL != 0 => None,
        _ if result == Errno::EINTR.negated() || result == RESTART_ALWAYS => Some(0),
        _ => result.try_into().ok(),
    }
}

/// A write that waits for home, with the data that an heir would need.
#[derive(Debug)]
pub(super) struct Rest {
    pub writer: Writer,
    pub data: Vec<u8>,
    /// Set once the write has been cancelled for an heir.
    pub is_due: bool,
}

impl Rest {
    /// Handles home's reply if that leaves a part for the heir, and returns whether it does.
    pub fn resume(self, proxies: &Arc<Proxies>, result: i64, notes: u32) -> bool {
        let Self {
            mut writer,
            data,
            is_due,
        } = self;
        let Some(count) = count_before_cancel(result, notes).filter(|count| is_due && *count < data.len())
        else {
            return false;
        };

        let original = writer;
        let started = original.start(proxies, move |proxies, events| {
            let mut done = count as u32;
            let outcome = writer.write(proxies, events, &data[count..], &mut done);
            if writer.finish(proxies, outcome.err(), done) {
                writer.reply(proxies, done);
            }
        });
        if let Err(errno) = started {
            proxies.reply(&error_reply(original.header.unique, errno));
        }
        true
    }
}

/// A member's `write`, `writev` or `pwritev2` under a file size limit, with the first FUSE request that it has made.
pub(super) struct LimitedWrite {
    writer: Writer,
    call: CurrentCall,
    limit: u64,
}

impl LimitedWrite {
    /// Returns the call that has made a request, if the limit may affect it.
    pub fn of(proxies: &Proxies, writer: Writer) -> Result<Option<Self>, Errno> {
        let Writer {
            request, tid, pid, ..
        } = writer;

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
            _ => return refuse(proxies, pid, "hides its calls or uses asynchronous I/O"),
        };
        let write = Self { writer, call, limit };
        Ok(write.is_affected(length_max).then_some(write))
    }

    /// Returns whether the kernel cannot be left to make a call of `length` bytes.
    fn is_affected(&self, length: u64) -> bool {
        let WriteRequest { offset, size, .. } = self.writer.request;
        match appends(self.writer.request.flags, write_flags(self.call)) {
            false => offset == 0 && length > self.limit,
            // The offset is the proxy's size, which must stay below the limit. It does not tell a call's later requests from its first.
            true => length > size.into() || offset.saturating_add(length) >= self.limit,
        }
    }

    pub fn start(self, proxies: &Arc<Proxies>) -> Result<(), Errno> {
        let writer = self.writer;
        writer.start(proxies, move |proxies, events| self.run(proxies, events))
    }

    fn run(mut self, proxies: &Proxies, events: &Receiver<Event>) {
        let (mut done, mut is_affected) = (0, false);
        let outcome = self.buffers().map_err(Failure::from).and_then(|mut buffers| {
            is_affected = self.is_affected(buffers.iter().map(|[_, length]| length).sum());
            match is_affected {
                true => self.check_debugger(proxies)?,
                false => truncate(&mut buffers, self.writer.request.size.into()),
            }
            self.write_all(proxies, events, buffers.into(), &mut done)
        });

        match self.writer.finish(proxies, outcome.err(), done) {
            true if is_affected => proxies.queues.tracer.order(TracerCommand::Correct {
                tid: self.writer.tid,
                correction: Correction::Written(done),
                reply: error_reply(self.writer.header.unique, Errno::EFBIG),
            }),
            true => self.writer.reply(proxies, done),
            false => {}
        }
    }

    /// Returns the address and length of each of the call's buffers.
    fn buffers(&self) -> Result<Vec<[u64; 2]>, Errno> {
        let [_, address, count, ..] = self.call.arguments;
        let mut buffers = vec![[address, count]];
        if self.call.number != nr::WRITE {
            buffers.resize(count.min(libc::UIO_MAXIOV as u64) as usize, [0; 2]);
            memory::read(self.writer.tid, address, buffers.as_mut_bytes())?;
        }

        // No call transfers more than the kernel's `MAX_RW_COUNT`.
        truncate(&mut buffers, i32::MAX as u64 & !(page_bytes() - 1));
        Ok(buffers)
    }

    /// Fails if the call's result could not be replaced.
    fn check_debugger(&self, proxies: &Proxies) -> Result<(), Errno> {
        let is_debugger = |tracer: Pid| {
            tracer != Pid::NONE && !std::path::Path::new(&format!("/proc/self/task/{tracer}")).exists()
        };
        match Status::of(self.writer.tid)?
            .number("TracerPid")
            .is_some_and(is_debugger)
        {
            true => refuse(proxies, self.writer.pid, "is being debugged"),
            false => Ok(()),
        }
    }

    /// Writes `buffers` until a signal arrives or home takes only a part, and counts the bytes in `done`.
    fn write_all(
        &mut self,
        proxies: &Proxies,
        events: &Receiver<Event>,
        mut buffers: VecDeque<[u64; 2]>,
        done: &mut u32,
    ) -> Result<(), Failure> {
        while !buffers.is_empty() {
            let piece = self.read_piece(&mut buffers);
            if piece.is_empty() {
                return Err(Errno::EFAULT.into());
            }

            if !self.writer.write(proxies, events, &piece, done)? {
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
            let bytes = memory::read_while_mapped(self.writer.tid, address, wanted as usize);
            piece.extend_from_slice(&bytes);

            if (bytes.len() as u64) < wanted {
                buffers.clear();
            } else if wanted < length {
                buffers.push_front([address.wrapping_add(wanted), length - wanted]);
            }
        }
        piece
    }
}

/// Fails a write that cannot be exempted, and tells the user why.
fn refuse<T>(proxies: &Proxies, pid: Pid, why: &str) -> Result<T, Errno> {
    let text = format!(
        "a write to an inherited pipe, socket or terminal is subject to the file size limit, because the contained process {why}: \
         raise `ulimit -f`, or add `| cat` inside the job"
    );
    proxies.context.home.notice(pid, text).map_err(|_| Errno::EIO)?;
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
