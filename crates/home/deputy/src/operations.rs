//! I/O and control operations on the files that the deputy holds open for its guest.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use afield_abi::fuse::{LOCK_FLOCK, LockRequest, SetAttributesRequest, set_flag};
use afield_export::files::{file_system_of, locks};
use afield_home_sys::interrupt::Flag;
use afield_home_sys::object::{self, Operand};
use afield_home_sys::signals::{self, Set};
use afield_home_sys::stream::ready_for;
use afield_home_sys::thread::lock;
use afield_home_sys::{message, proc};
use afield_link::frame::PAYLOAD_BYTES_MAX;
use afield_link::sys::{Area, RawSlice, RawSliceMut};
use afield_link::wire::{self, HandleHeader, HandleOp, WireError, reply_flags};
use afield_proto::messages::FromDeputy;
use rustix::event::{PollFlags, Timespec};
use rustix::fs::{Gid, Mode, OFlags, SeekFrom, Timestamps, UTIME_NOW, UTIME_OMIT, Uid};
use rustix::io::Errno;
use zerocopy::{FromBytes, IntoBytes};

use crate::Deputy;
use crate::handles::{FileKind, Handle, is_socket};
use crate::readiness::ReadinessSample;
use crate::rerun::effects;
use crate::workers::{Work, Worker};

/// Maximum size of one read: the data must fit in a frame together with the reply header.
const READ_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 64;

/// A guest's decoded request to read, write or control a file that its deputy holds open.
pub(crate) struct Operation {
    id: u64,
    pub(crate) op: HandleOp,
    number: u64,
    pub(crate) handle: Handle,
    /// Number of bytes to skip at the start of this write. The program has been restarted after a node
    /// failure, and its earlier run already wrote them.
    pub(crate) delivered: usize,
    /// The file offset, or -1 to use the shared file position.
    offset: i64,
    pub(crate) argument: u64,
    pub(crate) size: usize,
    /// Whether the guest's descriptor has `O_NONBLOCK` set.
    pub(crate) nonblocking: bool,
    /// For terminals: which of `SIGTTIN` and `SIGTTOU` the caller neither blocks nor ignores.
    tty_signals: Set,
    /// The node's request as received: a `HandleHeader`, followed by any data, such as the bytes to write.
    payload: Vec<u8>,
    /// The memory shared with the node, and the offset and length of the guest's I/O buffer in it. `None` if
    /// the data travels in the request or reply instead.
    pub(crate) shared: Option<(Arc<Area>, usize, usize)>,
}

/// The result of a guest's read, write or other operation on a file that its deputy holds open.
pub(crate) struct Outcome {
    /// The return value or an errno.
    pub(crate) result: Result<i64, i32>,
    /// The bytes to return to the guest with the result, such as the data of a read.
    pub(crate) data: Vec<u8>,
    /// The [`reply_flags`] bits to send with the result, for example to make the node raise `SIGPIPE`.
    pub(crate) notes: u32,
}

impl Outcome {
    /// Creates an outcome without data.
    pub(crate) fn plain(result: Result<i64, i32>) -> Self {
        Self {
            result,
            data: Vec::new(),
            notes: 0,
        }
    }

    /// Creates the result of a guest's descriptor operation that failed with `errno`.
    pub(crate) fn error(errno: i32) -> Self {
        Self::plain(Err(errno))
    }

    /// Creates the outcome of a read that returned `data`.
    fn read(data: Vec<u8>) -> Self {
        Self {
            result: Ok(data.len() as i64),
            data,
            notes: 0,
        }
    }

    /// Creates the outcome of a failed write. An accompanying `SIGPIPE` or `SIGXFSZ` is dequeued and flagged
    /// in the reply, so that the node raises it.
    fn write_error(file: BorrowedFd<'_>, errno: i32) -> Self {
        let (signal, note) = match errno {
            libc::EPIPE if is_socket(file) => (libc::SIGPIPE, reply_flags::PIPE_SIGNAL | reply_flags::SOCKET),
            libc::EPIPE => (libc::SIGPIPE, reply_flags::PIPE_SIGNAL),
            libc::EFBIG => (libc::SIGXFSZ, reply_flags::SIZE_SIGNAL),
            _ => return Self::error(errno),
        };
        let raised = signals::take_pending(signals::only(signal)).is_some();
        Self {
            notes: if raised { note } else { 0 },
            ..Self::error(errno)
        }
    }
}

impl Operation {
    pub(crate) fn data(&self) -> &[u8] {
        &self.payload[size_of::<HandleHeader>()..]
    }

    pub(crate) fn file(&self) -> std::os::fd::BorrowedFd<'_> {
        self.handle.file.as_fd()
    }

    /// Returns the data that the guest wants to write or send. It is either in memory shared with the node,
    /// or else in `own`, the bytes that arrived with the request.
    pub(crate) fn contents<'a>(&'a self, own: &'a [u8]) -> RawSlice<'a> {
        let shared = self.shared.as_ref();
        shared
            .and_then(|(area, place, length)| area.slice(*place, *length))
            .unwrap_or_else(|| own.into())
    }

    /// Returns the shared-memory destination buffer of a read or receive, if any.
    pub(crate) fn shared_buffer(&self) -> Option<RawSliceMut<'_>> {
        let (area, place, length) = self.shared.as_ref()?;
        area.slice_mut(*place, *length)
    }

    /// Returns whether the operation's data is in shared memory.
    pub(crate) fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    /// Saves an error that followed a partial transfer, so that the next operation on the file returns it.
    pub(crate) fn save_error(&self, errno: i32) {
        self.handle.save_error(errno);
    }

    /// Returns the id of the file on which this operation acts. The id is a key into the deputy's table of
    /// open files.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the requested file offset, or -1 to use the shared file position.
    pub(crate) fn offset(&self) -> i64 {
        self.offset
    }

    /// Returns whether this operation's file is of kind `sort` and was created by the guest.
    pub(crate) fn is_guest_created(&self, sort: FileKind) -> bool {
        self.handle.guest_created && self.handle.kind == sort
    }

    fn position(&self) -> Option<i64> {
        (self.offset >= 0).then_some(self.offset)
    }

    /// Runs a blocking read, write or sync. On a regular file the call is uninterruptible, because programs
    /// rely on that and do not retry.
    fn transfer<T>(&self, worker: &mut Worker<'_>, call: impl FnOnce(&Flag) -> T) -> T {
        worker.wait(|flag| match self.handle.kind {
            FileKind::Regular => call(&Flag::default()),
            _ => call(flag),
        })
    }
}

impl Deputy {
    /// Executes a guest's read, write or other operation on a file that this deputy holds open, on this
    /// thread or a worker thread. The node gets a reply to every operation except `Close`.
    pub(crate) fn begin_operation(self: &Arc<Self>, id: u64, payload: Vec<u8>) -> Result<(), WireError> {
        let (header, _) = wire::split::<HandleHeader>(&payload, "operation")?;
        let header = *header;
        let number = header.handle.get();
        let Some(op) = HandleOp::from_wire(header.op.get()) else {
            self.answer_operation(id, Err(libc::EINVAL), &[]);
            return Ok(());
        };
        if op == HandleOp::Close {
            let closed = lock(&self.handles).remove(number);
            if let Some(handle) = closed {
                self.readiness.forget(number, handle.file.as_fd());
                self.retained.retain(number, &handle.file);
                self.keep_if_stderr(number, handle.file);
            }
            return Ok(());
        }
        if op == HandleOp::Make {
            let made = self.create_object(&payload)?;
            self.answer_operation(id, made, &[]);
            return Ok(());
        }
        let Some(handle) = lock(&self.handles).get(number) else {
            self.answer_operation(id, Err(libc::EBADF), &[]);
            return Ok(());
        };
        let moves = matches!(
            op,
            HandleOp::Read | HandleOp::Write | HandleOp::Send | HandleOp::Receive
        );
        if moves && let Some(errno) = handle.take_error() {
            self.answer_operation(id, Err(errno), &[]);
            return Ok(());
        }
        let shared = match self.shared_memory(&header, op, &handle) {
            Ok(shared) => shared,
            Err(errno) => {
                self.answer_operation(id, Err(errno), &[]);
                return Ok(());
            }
        };
        let mut operation = Operation {
            id,
            op,
            delivered: 0,
            number,
            shared,
            handle,
            offset: header.offset.get(),
            argument: header.argument.get(),
            size: (header.size.get() as usize).min(READ_BYTES_MAX),
            nonblocking: header.flags.get() & libc::O_NONBLOCK as u32 != 0,
            tty_signals: deliverable_tty_signals(header.flags.get()),
            payload,
        };
        if let Some(replayed) = effects::before(&mut operation) {
            self.answer_replayed(id, &operation, &replayed);
            return Ok(());
        }
        match op {
            _ if !crate::confinement::is_within_mode(op, &operation) => {
                self.answer_operation(id, Err(libc::EACCES), &[])
            }
            HandleOp::Read => self.begin_read(operation),
            HandleOp::Write => self.begin_write(operation),
            HandleOp::Poll => self.poll(&operation),
            HandleOp::Ioctl if operation.argument == libc::SIOCGIFCONF => {
                match object::interfaces(operation.file(), operation.size) {
                    Ok((length, list)) => self.answer_operation(id, Ok(length), &list),
                    Err(errno) => self.answer_operation(id, Err(errno), &[]),
                }
            }
            HandleOp::Ioctl => self.in_worker(operation, Deputy::control),
            HandleOp::Sync => self.in_worker(operation, |_, worker, operation| {
                let data_only = operation.argument == 1;
                Outcome::plain(
                    operation.transfer(worker, |flag| object::sync(flag, operation.file(), data_only)),
                )
            }),
            HandleOp::Allocate => self.in_worker(operation, |_, worker, operation| {
                let length = operation.data().first_chunk::<8>();
                let result = length.ok_or(libc::EINVAL).and_then(|length| {
                    let length = i64::from_le_bytes(*length);
                    worker.wait(|flag| {
                        object::allocate(
                            flag,
                            operation.file(),
                            operation.argument,
                            operation.offset,
                            length,
                        )
                    })
                });
                result.map_or_else(
                    |errno| Outcome::write_error(operation.file(), errno),
                    |done| Outcome::plain(Ok(done)),
                )
            }),
            HandleOp::Seek => {
                let result = object::seek(operation.file(), operation.offset, operation.argument);
                self.answer_operation(id, result, &[]);
            }
            HandleOp::Stat => match object::status(operation.file()) {
                Ok(status) => self.answer_operation(id, Ok(0), &status),
                Err(errno) => self.answer_operation(id, Err(errno), &[]),
            },
            HandleOp::FileSystem => match file_system_of(operation.file()) {
                Ok(figures) => self.answer_operation(id, Ok(0), figures.as_bytes()),
                Err(errno) => self.answer_operation(id, Err(errno.raw_os_error()), &[]),
            },
            HandleOp::SetFlags => {
                let result = object::set_flags(operation.file(), operation.argument);
                if result.is_ok() && operation.argument & libc::O_ASYNC as u64 != 0 {
                    self.signals
                        .register_async_fd(operation.file(), operation.offset as i32);
                }
                self.answer_operation(id, result, &[]);
            }
            HandleOp::GetFlags => self.answer_operation(id, object::flags(operation.file()), &[]),
            HandleOp::SetAttributes => {
                let outcome = match set_attributes(&operation) {
                    Ok(()) => Outcome::plain(Ok(0)),
                    Err(errno) => Outcome::write_error(operation.file(), errno.raw_os_error()),
                };
                self.reply_with_readiness(&operation, outcome);
            }
            HandleOp::Name => match proc::link(&format!("self/fd/{}", operation.file().as_raw_fd())) {
                Ok(name) => {
                    self.answer_operation(id, Ok(name.len() as i64), &name);
                }
                Err(error) => {
                    self.answer_operation(id, Err(error.raw_os_error().unwrap_or(libc::EIO)), &[]);
                }
            },
            HandleOp::Lock => {
                self.in_worker(operation, |_, worker, operation| lock_object(worker, operation))
            }
            HandleOp::Send => self.begin_send(operation)?,
            HandleOp::Receive => self.begin_receive(operation)?,
            HandleOp::Filter => self.filter(&operation),
            HandleOp::PeerProcess => {
                let result = if self.is_valid_new_handle(operation.argument) {
                    object::peer_process(operation.file()).map(|process| {
                        lock(&self.handles).insert(operation.argument, process);
                        0
                    })
                } else {
                    Err(libc::EINVAL)
                };
                self.answer_operation(id, result, &[]);
            }
            HandleOp::Reopen => {
                let result = if self.is_valid_new_handle(operation.argument) {
                    object::open_again(operation.file(), operation.offset as u32).map(|file| {
                        lock(&self.handles).insert(operation.argument, file);
                        0
                    })
                } else {
                    Err(libc::EINVAL)
                };
                self.answer_operation(id, result, &[]);
            }
            HandleOp::Control => {
                let mut memory = [0; 8];
                if let Some(data) = operation.data().first_chunk::<8>() {
                    memory = *data;
                }
                let result = message::control(
                    operation.file(),
                    operation.argument as i32,
                    operation.offset,
                    &mut memory,
                );
                self.answer_operation(id, result, &memory[..operation.size.min(8)]);
            }
            HandleOp::Seal => {
                let result = self.seal(&operation, header.flags.get());
                self.answer_operation(id, result, &[]);
            }
            // These are either translated into separate messages by the agent or already handled.
            HandleOp::Open
            | HandleOp::Share
            | HandleOp::Close
            | HandleOp::Consume
            | HandleOp::Append
            | HandleOp::Make => self.answer_operation(id, Err(libc::EINVAL), &[]),
        }
        Ok(())
    }

    /// Performs a guest's descriptor operation by calling `execute` on a worker thread, and sends the result
    /// to the node. Calls `execute` again after a spurious `EINTR`.
    pub(crate) fn in_worker(
        self: &Arc<Self>,
        operation: Operation,
        mut execute: impl FnMut(&Deputy, &mut Worker<'_>, &Operation) -> Outcome + Send + 'static,
    ) {
        let id = operation.id;
        self.submit_or_fail(
            id,
            Box::new(move |worker| {
                let deputy = worker.deputy;
                let outcome = loop {
                    let catches = signals::caught_count();
                    let outcome = execute(deputy, worker, &operation);
                    if outcome.result != Err(libc::EINTR) || worker.cancelled() {
                        break outcome;
                    }
                    if signals::caught_count() != catches {
                        break Outcome::error(wire::RESTART);
                    }
                };
                deputy.reply_with_readiness(&operation, outcome);
            }),
        );
    }

    /// Sends the node the result of a guest's descriptor operation, together with the poll events that are
    /// now ready on the descriptor.
    pub(crate) fn reply_with_readiness(&self, operation: &Operation, outcome: Outcome) {
        effects::after(operation, &outcome);
        let known = self
            .readiness
            .sample_for_reply(operation.number, operation.file());
        let known = ReadinessSample {
            notes: known.notes | outcome.notes,
            ..known
        };
        self.answer_operation_with(operation.id, outcome.result, &outcome.data, known);
    }

    fn submit_or_fail(self: &Arc<Self>, id: u64, work: Work) {
        if let Err(errno) = self.submit(id, work) {
            self.answer_operation(id, Err(errno), &[]);
        }
    }

    /// Locates a guest's I/O buffer in the memory shared with the node. Returns `None` if the I/O does not
    /// use shared memory. Fails with `EINVAL` if the buffer is out of bounds or the file is a regular file.
    fn shared_memory(
        &self,
        header: &HandleHeader,
        op: HandleOp,
        handle: &Handle,
    ) -> Result<Option<(Arc<Area>, usize, usize)>, i32> {
        let (place, length) = (
            header.area_offset.get() as usize,
            header.area_length.get() as usize,
        );
        if length == 0 {
            return Ok(None);
        }
        let moves = matches!(
            op,
            HandleOp::Read | HandleOp::Write | HandleOp::Send | HandleOp::Receive
        );
        if !moves || handle.kind == FileKind::Regular {
            return Err(libc::EINVAL);
        }
        // The area is missing only if mapping it failed for lack of memory.
        let area = lock(&self.area).clone().ok_or(libc::ENOMEM)?;
        match area.slice(place, length) {
            Some(_) => Ok(Some((area, place, length))),
            None => Err(libc::EINVAL),
        }
    }

    /// Reads from a pipe or socket into the memory shared with a node on the home machine, and replies. Uses
    /// a worker thread if the read would block.
    fn begin_shared_read(self: &Arc<Self>, operation: Operation) {
        let counted = |result: Result<usize, i32>| Outcome::plain(result.map(|count| count as i64));
        let read = |operation: &Operation, flag: Option<&Flag>| {
            let buffer = operation
                .shared_buffer()
                .unwrap_or_else(|| RawSliceMut::from(&mut [][..]));
            match flag {
                None => object::read_now(operation.file(), &buffer, None),
                Some(flag) => object::read(flag, operation.file(), &buffer, None),
            }
        };
        let outcome = match read(&operation, None) {
            Err(libc::EOPNOTSUPP) if operation.nonblocking && is_nonblocking(operation.file()) => {
                counted(read(&operation, Some(&Flag::default())))
            }
            Err(libc::EAGAIN | libc::EOPNOTSUPP) => {
                if !operation.nonblocking || !ready_for(operation.file(), PollFlags::IN).is_empty() {
                    return self.in_worker(operation, move |_, worker, operation| {
                        counted(worker.wait(|flag| read(operation, Some(flag))))
                    });
                }
                Outcome::error(libc::EAGAIN)
            }
            result => counted(result),
        };
        self.reply_with_readiness(&operation, outcome);
    }

    fn begin_read(self: &Arc<Self>, operation: Operation) {
        if operation.handle.kind == FileKind::Terminal {
            return self.read_terminal(operation);
        }
        if operation.is_shared() {
            return self.begin_shared_read(operation);
        }
        let mut bytes = vec![0u8; operation.size];
        let mut done = 0;
        match object::read_now(
            operation.file(),
            &RawSliceMut::from(&mut bytes[..]),
            operation.position(),
        ) {
            // On a regular file, a short read may cover only the part in the page cache.
            Ok(count) if operation.handle.kind != FileKind::Regular || count == bytes.len() => {
                bytes.truncate(count);
                return self.reply_with_readiness(&operation, Outcome::read(bytes));
            }
            Ok(count) => done = count,
            Err(libc::EOPNOTSUPP) if operation.nonblocking && is_nonblocking(operation.file()) => {
                // A FIFO opened with `O_NONBLOCK`. Only a real read can tell whether it is at end of file.
                let outcome = match rustix::io::read(operation.file(), &mut bytes[..]) {
                    Ok(count) => {
                        bytes.truncate(count);
                        Outcome::read(bytes)
                    }
                    Err(errno) => Outcome::error(errno.raw_os_error()),
                };
                return self.reply_with_readiness(&operation, outcome);
            }
            Err(libc::EAGAIN | libc::EOPNOTSUPP) => {
                if operation.nonblocking
                    && operation.handle.kind != FileKind::Regular
                    && ready_for(operation.file(), PollFlags::IN).is_empty()
                {
                    return self.reply_with_readiness(&operation, Outcome::error(libc::EAGAIN));
                }
            }
            Err(errno) => return self.reply_with_readiness(&operation, Outcome::error(errno)),
        }
        // Keep the bytes already read: they have advanced the shared file position.
        bytes.truncate(done);
        bytes.shrink_to_fit();
        self.in_worker(operation, move |_, worker, operation| {
            // Freshly allocated pages stay untouched until the kernel fills them.
            let kept = &bytes;
            let mut bytes = vec![0u8; operation.size];
            bytes[..done].copy_from_slice(kept);
            let position = operation.position().map(|offset| offset + done as i64);
            let result = operation.transfer(worker, |flag| {
                object::read(
                    flag,
                    operation.file(),
                    &RawSliceMut::from(&mut bytes[done..]),
                    position,
                )
            });
            match result {
                Ok(count) => {
                    bytes.truncate(done + count);
                    Outcome::read(bytes)
                }
                Err(_) if done > 0 => {
                    bytes.truncate(done);
                    Outcome::read(bytes)
                }
                Err(errno) => Outcome::error(errno),
            }
        });
    }

    /// Reads from a terminal on a worker thread. The kernel checks job-control access first, then whether
    /// input is available.
    fn read_terminal(self: &Arc<Self>, operation: Operation) {
        self.in_worker(operation, move |deputy, worker, operation| {
            if operation.nonblocking
                && !is_nonblocking(operation.file())
                && ready_for(operation.file(), PollFlags::IN).is_empty()
            {
                return Outcome::error(libc::EAGAIN);
            }
            let mut bytes = match operation.is_shared() {
                true => Vec::new(),
                false => vec![0u8; operation.size],
            };
            let result = deputy.with_terminal(operation, || {
                worker.wait(|flag| {
                    let buffer = operation
                        .shared_buffer()
                        .unwrap_or_else(|| RawSliceMut::from(&mut bytes[..]));
                    object::read(flag, operation.file(), &buffer, operation.position())
                })
            });
            match result {
                Ok(count) if operation.is_shared() => Outcome::plain(Ok(count as i64)),
                Ok(count) => {
                    bytes.truncate(count);
                    Outcome::read(bytes)
                }
                Err(errno) => Outcome::error(errno),
            }
        });
    }

    fn begin_write(self: &Arc<Self>, operation: Operation) {
        if operation.size == 1 {
            // Write inline, so that the data is in the file before any later message takes effect.
            return self.reply_with_readiness(&operation, write_back_mapped(&operation));
        }
        let delivered = operation.delivered;
        if operation.handle.kind == FileKind::Terminal || delivered > 0 {
            return self.write_in_worker(operation, delivered);
        }
        let data = operation.contents(operation.data());
        let length = data.length();
        let mut done = 0;
        match object::write_now(operation.file(), data, operation.position()) {
            Ok(count)
                if count == length || operation.nonblocking && operation.handle.kind != FileKind::Regular =>
            {
                return self.reply_with_readiness(&operation, Outcome::plain(Ok(count as i64)));
            }
            Ok(count) => done = count,
            Err(libc::EAGAIN | libc::EOPNOTSUPP) => {
                if operation.nonblocking
                    && operation.handle.kind != FileKind::Regular
                    && ready_for(operation.file(), PollFlags::OUT).is_empty()
                {
                    return self.reply_with_readiness(&operation, Outcome::error(libc::EAGAIN));
                }
            }
            Err(errno) => {
                return self.reply_with_readiness(&operation, Outcome::write_error(operation.file(), errno));
            }
        }
        self.write_in_worker(operation, done);
    }

    fn write_in_worker(self: &Arc<Self>, operation: Operation, done: usize) {
        let id = operation.id;
        self.submit_or_fail(
            id,
            Box::new(move |worker| {
                let deputy = worker.deputy;
                let outcome = deputy.write_all(worker, &operation, done);
                deputy.reply_with_readiness(&operation, outcome);
            }),
        );
    }

    /// Writes all data like a blocking `write`, stopping early only on an error or interruption.
    fn write_all(&self, worker: &mut Worker<'_>, operation: &Operation, mut done: usize) -> Outcome {
        let data = operation.contents(operation.data());
        loop {
            let catches = signals::caught_count();
            let position = operation.position().map(|offset| offset + done as i64);
            let result = self.with_terminal(operation, || {
                operation.transfer(worker, |flag| {
                    let write =
                        |flag: &Flag| object::write(flag, operation.file(), data.after(done), position);
                    match write(flag) {
                        // A signal only interrupts a write that waits. ZeroMQ aborts if one to an eventfd fails.
                        Err(libc::EINTR)
                            if operation.handle.kind != FileKind::Terminal
                                && data.length() <= libc::PIPE_BUF
                                && !ready_for(operation.file(), PollFlags::OUT).is_empty() =>
                        {
                            write(&Flag::default())
                        }
                        result => result,
                    }
                })
            });
            match result {
                Ok(count) => {
                    done += count;
                    // A short write means the file is full or at a limit, which the guest's next write will
                    // report.
                    let whole = done == data.length() || count == 0;
                    if whole || operation.nonblocking || worker.cancelled() {
                        return Outcome::plain(Ok(done as i64));
                    }
                }
                Err(libc::EINTR) if !worker.cancelled() && signals::caught_count() == catches => {}
                Err(errno) if done > 0 => {
                    operation.save_error(errno);
                    // Discard the signal. The next write raises it again.
                    let _ = Outcome::write_error(operation.file(), errno);
                    return Outcome::plain(Ok(done as i64));
                }
                Err(libc::EINTR) if !worker.cancelled() => return Outcome::error(wire::RESTART),
                Err(errno) => return Outcome::write_error(operation.file(), errno),
            }
        }
    }

    /// Runs `access`, which performs a guest's I/O or `ioctl` on an open file. If the file is a terminal, the
    /// job-control signals `SIGTTIN` and `SIGTTOU` apply as they would to the guest.
    fn with_terminal<T>(&self, operation: &Operation, access: impl FnOnce() -> T) -> T {
        if operation.handle.kind != FileKind::Terminal {
            return access();
        }
        self.signals.with_job_control(operation.tty_signals, access)
    }

    fn control(&self, worker: &mut Worker<'_>, operation: &Operation) -> Outcome {
        let command = operation.argument as u32;
        let mut memory = operation.data().to_vec();
        match object::operand(command) {
            None => self.log(format!("ioctl {command:#x} is not one that home executes")),
            Some(Operand::Memory(bytes)) if memory.len() < bytes => memory.resize(bytes, 0),
            Some(_) => {}
        }
        let result = self.with_terminal(operation, || {
            worker.wait(|flag| {
                object::control(
                    flag,
                    operation.file(),
                    command,
                    operation.offset as u64,
                    &mut memory,
                )
            })
        });
        memory.resize(operation.size, 0);
        Outcome {
            result,
            data: memory,
            notes: 0,
        }
    }

    fn poll(&self, operation: &Operation) {
        let events = PollFlags::from_bits_truncate(operation.argument as u16);
        let (notify, edge) = (operation.size > 0, operation.size == 2);
        match self.readiness.init_epoll() {
            Ok(Some(epoll)) => self.send_message_with_fd(0, &FromDeputy::EpollCreated, Some(epoll)),
            Ok(None) => {}
            Err(error) => self.log(format!("cannot watch descriptors: {error}")),
        }
        let (found, known) = self
            .readiness
            .poll(operation.number, operation.file(), events, notify, edge);
        let found = found & (events | PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL);
        self.answer_operation_with(operation.id, Ok(i64::from(found.bits())), &[], known);
    }

    /// Opens a file for the guest, and stores the descriptor under the id `handle`. With `flags`, the
    /// `O_PATH` descriptor `file` is reopened; without, `file` is stored as it is. Uses a worker thread,
    /// since opening a file such as a FIFO may block.
    pub(crate) fn open(
        self: &Arc<Self>,
        id: u64,
        handle: u64,
        (flags, offset): (Option<u32>, i64),
        file: OwnedFd,
    ) {
        let work = move |worker: &mut Worker<'_>| {
            let deputy = worker.deputy;
            // A descriptor of a locked file cannot be renumbered later, when the guest comes home and needs its number.
            let may_be_locked = offset >= 0 && lock(&deputy.locks).open().next().is_some();
            let occupied = may_be_locked.then(|| crate::high_fds::occupy_low_numbers(deputy.signals.as_fd()));
            let opened = match flags {
                Some(flags) => reopen_path_fd(worker, file, flags),
                None => Ok(file),
            };
            drop(occupied);
            let result = opened.inspect(|opened| {
                if let Ok(offset) = u64::try_from(offset) {
                    // Ignore errors: an unseekable file needs no offset.
                    let _ = rustix::fs::seek(opened, SeekFrom::Start(offset));
                }
            });
            let mut kind = 0;
            let result = result.map(|opened| {
                let mut handles = lock(&deputy.handles);
                handles.insert(handle, opened);
                kind = match handles.get(handle).map(|opened| opened.kind) {
                    Some(FileKind::Terminal) => 1,
                    Some(FileKind::Regular) => 2,
                    _ => 0,
                };
                handle as i64
            });
            deputy.answer_operation(id, result, &[kind]);
        };
        self.submit_or_fail(id, Box::new(work));
    }
}

/// Reopens the `O_PATH` descriptor `way` with `flags`. Returns it unchanged if `flags` contains `O_PATH`.
fn reopen_path_fd(worker: &mut Worker<'_>, way: OwnedFd, flags: u32) -> Result<OwnedFd, i32> {
    if flags & libc::O_PATH as u32 != 0 {
        return Ok(way);
    }
    let (directory, path) = proc::resolve(&format!("self/fd/{}", way.as_raw_fd()));
    loop {
        match worker.wait(|flag| object::open(flag, directory, &path, flags)) {
            Err(libc::EINTR) if !worker.cancelled() => {}
            result => return result,
        }
    }
}

/// Writes back data from a shared mapping. Never extends the file, which may have been truncated since.
fn write_back_mapped(operation: &Operation) -> Outcome {
    let data = operation.contents(operation.data());
    let length = data.length();
    let flags = rustix::fs::fcntl_getfl(operation.file()).unwrap_or(OFlags::APPEND);
    let Some(position) = operation.position().filter(|_| !flags.contains(OFlags::APPEND)) else {
        // With `O_APPEND` the data would land at the end of the file.
        return Outcome::error(libc::EIO);
    };
    let size = rustix::fs::fstat(operation.file()).map_or(0, |status| status.st_size);
    let reaches = usize::try_from(size.saturating_sub(position)).unwrap_or(0);
    let mut rest = data.truncate(length.min(reaches));
    let mut position = position;
    while rest.length() > 0 {
        match object::write(&Flag::default(), operation.file(), rest, Some(position)) {
            Ok(count) => {
                rest = rest.after(count);
                position += count as i64;
            }
            Err(errno) => return Outcome::write_error(operation.file(), errno),
        }
    }
    Outcome::plain(Ok(length as i64))
}

/// Returns which of `SIGTTIN` and `SIGTTOU` the guest's thread neither blocks nor ignores, according to the
/// `flags` that the node sent with its I/O request.
fn deliverable_tty_signals(flags: u32) -> Set {
    let mut set = 0;
    for (signal, deaf) in [
        (libc::SIGTTIN, wire::tty_signals::SIGTTIN_MASKED),
        (libc::SIGTTOU, wire::tty_signals::SIGTTOU_MASKED),
    ] {
        if flags & deaf == 0 {
            set |= signals::only(signal);
        }
    }
    set
}

/// Tests, acquires or releases a lock on a handle's file. The deputy makes the call so that the right process
/// owns the lock.
fn lock_object(worker: &mut Worker<'_>, operation: &Operation) -> Outcome {
    let Ok((request, _)) = LockRequest::read_from_prefix(operation.data()) else {
        return Outcome::error(libc::EINVAL);
    };
    let (test, wait) = (operation.argument == 0, operation.argument == 2);
    if request.flags & LOCK_FLOCK != 0 {
        let result = worker.wait(|flag| object::flock(flag, operation.file(), request.lock.kind, wait));
        return Outcome::plain(result);
    }
    let mut record = match locks::to_home(&request.lock) {
        Ok(record) => record,
        Err(errno) => return Outcome::error(errno.raw_os_error()),
    };
    let command = match (request.flags & locks::LOCK_OFD != 0, test, wait) {
        (false, true, _) => libc::F_GETLK,
        (false, false, true) => libc::F_SETLKW,
        (false, false, false) => libc::F_SETLK,
        (true, true, _) => libc::F_OFD_GETLK,
        (true, false, true) => libc::F_OFD_SETLKW,
        (true, false, false) => libc::F_OFD_SETLK,
    };
    let result = worker.wait(|flag| object::record_lock(flag, operation.file(), command, &mut record));
    Outcome {
        result,
        data: if test {
            locks::from_home(&record).as_bytes().to_vec()
        } else {
            Vec::new()
        },
        notes: 0,
    }
}

/// Returns whether the open file description at home has `O_NONBLOCK` set.
pub(crate) fn is_nonblocking(file: std::os::fd::BorrowedFd<'_>) -> bool {
    rustix::fs::fcntl_getfl(file).is_ok_and(|flags| flags.contains(rustix::fs::OFlags::NONBLOCK))
}

fn set_attributes(operation: &Operation) -> Result<(), Errno> {
    let request = SetAttributesRequest::ref_from_prefix(operation.data())
        .map(|(request, _)| *request)
        .map_err(|_| Errno::INVAL)?;
    let file = operation.file();
    let has = |flag: u32| request.valid & flag != 0;
    if has(set_flag::SIZE) {
        rustix::fs::ftruncate(file, request.size)?;
    }
    if has(set_flag::UID | set_flag::GID) {
        let uid = has(set_flag::UID).then(|| Uid::from_raw(request.uid));
        let gid = has(set_flag::GID).then(|| Gid::from_raw(request.gid));
        rustix::fs::fchown(file, uid, gid)?;
    }
    if has(set_flag::MODE) {
        rustix::fs::fchmod(file, Mode::from_raw_mode(request.mode & 0o7777))?;
    }
    let time = |set: u32, now: u32, seconds: u64, nanoseconds: u32| Timespec {
        tv_sec: seconds as i64,
        tv_nsec: match (has(set), has(now)) {
            (_, true) => UTIME_NOW,
            (true, false) => i64::from(nanoseconds),
            (false, false) => UTIME_OMIT,
        },
    };
    let times = [
        set_flag::ACCESS_TIME,
        set_flag::ACCESS_TIME_NOW,
        set_flag::MODIFY_TIME,
        set_flag::MODIFY_TIME_NOW,
    ];
    if times.iter().any(|&flag| has(flag)) {
        let stamps = Timestamps {
            last_access: time(
                set_flag::ACCESS_TIME,
                set_flag::ACCESS_TIME_NOW,
                request.atime,
                request.atime_nanoseconds,
            ),
            last_modification: time(
                set_flag::MODIFY_TIME,
                set_flag::MODIFY_TIME_NOW,
                request.mtime,
                request.mtime_nanoseconds,
            ),
        };
        rustix::fs::futimens(file, &stamps)?;
    }
    Ok(())
}
