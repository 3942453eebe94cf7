//! Passes a guest's operations on descriptors at home to its deputy.

use std::sync::Arc;

use afield_link::frame::{Frame, Kind};
use afield_link::message;
use afield_link::wire::{self, HandleHeader, HandleOp, Inherited, Variant};
use afield_linux::Errno;
use afield_proto::messages::ToDeputy;
use afield_proto::trips::Operation;
use afield_streams::backlog::Disposition;
use zerocopy::little_endian::U64;

use super::Calls;
use crate::process::undo;
use crate::session::error::SessionError;
use crate::session::guests::handles::new_handles;
use crate::session::guests::pending::Outstanding;
use crate::session::guests::write_errors::Target;

impl Calls {
    pub(crate) fn pass_operation(&self, frame: &Frame) -> Result<(), SessionError> {
        let (header, data) = wire::split::<HandleHeader>(&frame.payload, "operation")?;
        let op = HandleOp::from_wire(header.op.get());
        let handle = header.handle.get();
        let (pid, target) = (header.pid.get(), Target::Handle(handle));
        let variant = header.variant()?;
        let is_writeback = variant == Variant::WriteBack;
        self.reports
            .transfers()
            .count_operation(self.guests.streams(), header, data);
        match op {
            Some(HandleOp::Close) => self.writes.check_close(pid, target),
            Some(HandleOp::Reopen) => self.writes.note_reopened(handle, header.argument.get()),
            Some(op @ (HandleOp::Write | HandleOp::Sync)) if !is_writeback => {
                if let Some(errno) = self
                    .guests
                    .write_errors()
                    .deliver(pid, target, op == HandleOp::Sync)
                {
                    return self.guests.replies().fail_operation(frame.id, errno);
                }
            }
            _ => {}
        }

        self.deaths.drains().note_change(pid);
        let writers = match op {
            Some(HandleOp::Close) => self.guests.streams().writers_of(handle),
            _ => Vec::new(),
        };
        match op {
            Some(op) if self.deaths.fencing().refuses(self.guests.streams(), op, header) => {
                if op == HandleOp::Append {
                    self.guests.streams().refuse(handle, data.len());
                }
                return match op.is_answered() {
                    true => self.guests.replies().fail_operation(frame.id, Errno::EIO),
                    false => Ok(()),
                };
            }
            Some(HandleOp::Consume) => {
                if self.guests.streams().consume(handle, header.argument.get()) {
                    if let Some(pipe) = self.guests.streams().take_conflict(handle) {
                        let why = format!(
                            "process {pid} was ended, because another process has read the same data from {}; \
                         run all readers of that pipe in one job, or at home",
                            pipe.display()
                        );
                        self.deaths.end_job_of(pid, &why);
                    }
                    self.buffering.send_stream_updates()?;
                }
                return Ok(());
            }
            Some(HandleOp::Append) => {
                let data = match variant {
                    Variant::Repeated => self.writes.settle_repeated(header, data)?,
                    _ => data,
                };
                let writer = self.guests.deputy(header.pid.get());
                // A process that sees this output may check the effects of the guest's earlier operations.
                if let Some(writer) = &writer
                    && self.buffering.delay_writes(handle, writer)?
                    && writer.is_responsive()
                    && !self.buffering.await_confirmation(handle, writer)
                {
                    let why = format!(
                        "process {pid} is blocked at home, and was ended because its later calls would overtake its output; \
                     check for a debugger or a stalled file system"
                    );
                    self.deaths.end_job_of(pid, &why);
                    self.guests.streams().refuse(handle, data.len());
                    return Ok(());
                }
                let writer = writer.map(|writer| writer.pid);
                let ends = (writer, header.argument.get());
                let appended = match variant {
                    Variant::Delivered => self.guests.streams().append_delivered(handle, ends, data),
                    _ => self.guests.streams().append(handle, ends, data),
                };
                if appended.map_err(|error| SessionError::Violation(error.to_string()))? {
                    if let Some((path, errno)) = self.guests.streams().take_lost_write(handle) {
                        self.writes.record_error(pid, target, &path, errno)?;
                    }
                    self.buffering.send_stream_updates()?;
                }
                return Ok(());
            }
            Some(HandleOp::Close)
                if self
                    .guests
                    .streams()
                    .pass_close(handle, header.pid.get(), &frame.payload) =>
            {
                return Ok(());
            }
            _ => {}
        }

        let answered = op.is_none_or(HandleOp::is_answered);
        let Some(deputy) = self.guests.deputy(header.pid.get()) else {
            if !answered {
                return Ok(());
            }
            self.link.node().kill(header.pid.get())?;
            return self.guests.replies().fail_operation(frame.id, Errno::EINTR);
        };
        if answered && deputy.listener() == 0 {
            // The process is moving from or to home, and has no deputy. The node's kernel polls a descriptor
            // that is added to an epoll instance. False readiness is harmless, because it polls again later.
            return match op {
                Some(HandleOp::Poll) => {
                    self.guests
                        .replies()
                        .answer_operation(frame.id, header.argument.get() as i64, 0)
                }
                _ => self.guests.replies().fail_operation(frame.id, Errno::EIO),
            };
        }

        // Count all unknown operations under one key, since each key takes memory.
        let operation = Operation::Object(op.map_or(0, |op| op as u32));
        let mut passing = Disposition::Forward;
        if let Some(op) = op.filter(|_| answered) {
            let gift = match op {
                HandleOp::Send => {
                    self.placeholders.note(data)?;
                    self.guests
                        .streams()
                        .pass_descriptors(frame.id, &frame.payload, data)?
                }
                _ => None,
            };
            let pass = || {
                self.guests
                    .streams()
                    .pass_operation(op, header, frame.id, &frame.payload)
            };
            passing = gift.unwrap_or_else(pass);
            match passing {
                Disposition::Kept => return Ok(()),
                Disposition::TooMuch => return Err(SessionError::flooded()),
                Disposition::Failed(Errno::EPIPE) => {
                    return self.guests.replies().break_pipe(frame.id, &frame.payload);
                }
                Disposition::Failed(errno) => return self.guests.replies().fail_operation(frame.id, errno),
                _ => {}
            }
        }

        if passing == Disposition::Begin && self.guests.streams().terminal(handle).is_some() {
            // In this order, the terminal's state reaches the node before the reply.
            self.buffering
                .want(&deputy, handle, &ToDeputy::WriteBehind(handle))?;
            passing = Disposition::Forward;
        }

        if answered {
            deputy.count_home_call(operation, frame.payload.len());
        }
        if op == Some(HandleOp::Open) {
            // The deputy does not know FUSE inode numbers. Send it an `O_PATH` descriptor, or the open file
            // if that holds a lock or is being written.
            let (inode, flags, files) = (
                header.handle.get(),
                header.argument.get() as u32,
                &self.export.files().open_files,
            );
            // With record locks, the deputy could not renumber a descriptor that it has received.
            let is_locked = || {
                self.guests
                    .all_deputies()
                    .iter()
                    .any(|deputy| deputy.status.lock().locks.contains(inode))
            };
            let open = match variant {
                Variant::LockedFile => {
                    Some(files.transfer_locked_file(wire::split::<U64>(data, "locked file")?.0.get(), inode))
                }
                Variant::Replacement if self.export.view().is_plain() && !is_locked() => files
                    .transfer_writer(inode, flags)
                    .map_err(Errno::from)
                    .transpose(),
                _ => None,
            };
            let is_open = open.is_some();
            let file = open.map_or_else(|| self.admission.open(&deputy, inode, flags), Ok)?;

            let handle = new_handles(1);
            let file = file.and_then(|file| {
                let noted = undo::files_of(&deputy).map_or(Ok(()), |files| files.insert(handle, &file));
                noted.map(|()| file).map_err(Errno::from)
            });
            return match file {
                Err(errno) => self.guests.replies().fail_operation(frame.id, errno),
                Ok(descriptor) => {
                    if flags & libc::O_ACCMODE as u32 != 0 {
                        self.writes.note_file(handle, &descriptor);
                    }
                    self.guests
                        .pending()
                        .insert(frame.id, Outstanding::Handle(Arc::clone(&deputy), operation))?;
                    let message = ToDeputy::Open {
                        handle,
                        flags,
                        offset: header.offset.get(),
                        is_open,
                    };
                    self.guests
                        .channels()
                        .send_message(&deputy, frame.id, &message, Some(descriptor))
                }
            };
        }

        if !self.shared.is_empty() {
            if op == Some(HandleOp::Close) {
                // Closing releases record locks, so the deputy needs a descriptor to close.
                let has_locks = !deputy.status.lock().locks.is_empty();
                if has_locks {
                    self.shared.lend(&deputy, header.handle.get())?;
                }
                deputy.status.lock().sent.lent.remove(&header.handle.get());
            } else {
                self.shared.lend(&deputy, header.handle.get())?;
            }
        }

        if op == Some(HandleOp::Share) {
            return self.shared.share(&deputy, frame.id, header.handle.get());
        }

        if op == Some(HandleOp::Send) {
            for object in message::decode_outgoing(data)?.1 {
                if let Inherited::Held(handle) = object {
                    self.shared.lend(&deputy, handle)?;
                    self.guests.streams().give_away(handle);
                }
            }
        }

        if answered {
            self.guests
                .pending()
                .insert(frame.id, Outstanding::Handle(Arc::clone(&deputy), operation))?;
        }
        if is_writeback {
            self.writes.expect_writeback(deputy.job, frame.id);
        }

        // A guest whose exec failed closes its descriptors before its deputy can be confined.
        if op == Some(HandleOp::Close) {
            self.guests
                .channels()
                .queue(&deputy, Kind::Handle, frame.id, &frame.payload)?;
            for writer in writers {
                self.buffering.delay_writes(writer, &deputy)?;
            }
        } else if let Some(payload) = self.admission.admit(&deputy, frame)? {
            if let Some(files) = undo::files_of(&deputy) {
                files.begin(frame.id, header, data);
            }
            self.guests
                .channels()
                .deliver(&deputy, Kind::Handle, frame.id, &payload)?;
        }

        match passing {
            Disposition::Begin => self.buffering.want_stream(&deputy, handle),
            _ => Ok(()),
        }
    }
}
