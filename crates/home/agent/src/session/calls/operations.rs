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

use crate::process::undo;
use crate::session::deaths::fencing;
use crate::session::writes::lost_writes::{self, Target};
use crate::session::writes::{receipts, spool};
use crate::session::{Outstanding, Session, SessionError, new_handles};

pub(crate) fn pass_operation(session: &Session, frame: &Frame) -> Result<(), SessionError> {
    let (header, data) = wire::split::<HandleHeader>(&frame.payload, "operation")?;
    let op = HandleOp::from_wire(header.op.get());
    let handle = header.handle.get();
    let (pid, target) = (header.pid.get(), Target::Handle(handle));
    let variant = header.variant()?;
    let is_writeback = variant == Variant::WriteBack;
    session.transfers.count_operation(&session.streams, header, data);
    match op {
        Some(HandleOp::Close) => lost_writes::closed(session, pid, target),
        Some(HandleOp::Reopen) => receipts::note_reopened(session, handle, header.argument.get()),
        Some(op @ (HandleOp::Write | HandleOp::Sync)) if !is_writeback => {
            if let Some(errno) = session
                .guests
                .lost_writes
                .deliver(pid, target, op == HandleOp::Sync)
            {
                return session.replies.fail_operation(frame.id, errno);
            }
        }
        _ => {}
    }

    session.recovery.drains.note_change(pid);
    let writers = match op {
        Some(HandleOp::Close) => session.streams.writers_of(handle),
        _ => Vec::new(),
    };
    match op {
        Some(op) if session.recovery.refuses(&session.streams, op, header) => {
            if op == HandleOp::Append {
                session.streams.refuse(handle, data.len());
            }
            return match op.is_answered() {
                true => session.replies.fail_operation(frame.id, Errno::EIO),
                false => Ok(()),
            };
        }
        Some(HandleOp::Consume) => {
            if session.streams.consume(handle, header.argument.get()) {
                if let Some(pipe) = session.streams.take_conflict(handle) {
                    let why = format!(
                        "process {pid} was ended, because another process has read the same data from {}; \
                         run all readers of that pipe in one job, or at home",
                        pipe.display()
                    );
                    fencing::end_job_of(session, pid, &why);
                }
                session.buffering.send_stream_updates()?;
            }
            return Ok(());
        }
        Some(HandleOp::Append) => {
            let data = match variant {
                Variant::Repeated => spool::settle_repeated(session, header, data)?,
                _ => data,
            };
            let writer = session.deputy(header.pid.get());
            // A process that sees this output may check the effects of the guest's earlier operations.
            if let Some(writer) = &writer
                && session.buffering.delay_writes(handle, writer)?
                && writer.is_responsive()
                && !session
                    .buffering
                    .await_confirmation(&session.ending, handle, writer)
            {
                let why = format!(
                    "process {pid} is blocked at home, and was ended because its later calls would overtake its output; \
                     check for a debugger or a stalled file system"
                );
                fencing::end_job_of(session, pid, &why);
                session.streams.refuse(handle, data.len());
                return Ok(());
            }
            let writer = writer.map(|writer| writer.pid);
            let ends = (writer, header.argument.get());
            let appended = match variant {
                Variant::Delivered => session.streams.append_delivered(handle, ends, data),
                _ => session.streams.append(handle, ends, data),
            };
            if appended.map_err(|error| SessionError::Violation(error.to_string()))? {
                if let Some((path, errno)) = session.streams.take_lost_write(handle) {
                    lost_writes::record(session, pid, target, &path, errno)?;
                }
                session.buffering.send_stream_updates()?;
            }
            return Ok(());
        }
        Some(HandleOp::Close)
            if session
                .streams
                .pass_close(handle, header.pid.get(), &frame.payload) =>
        {
            return Ok(());
        }
        _ => {}
    }

    let answered = op.is_none_or(HandleOp::is_answered);
    let Some(deputy) = session.deputy(header.pid.get()) else {
        if !answered {
            return Ok(());
        }
        session.node.kill(header.pid.get())?;
        return session.replies.fail_operation(frame.id, Errno::EINTR);
    };
    if answered && deputy.listener() == 0 {
        // The process is moving from or to home, and has no deputy. The node's kernel polls a descriptor
        // that is added to an epoll instance. False readiness is harmless, because it polls again later.
        return match op {
            Some(HandleOp::Poll) => {
                session
                    .replies
                    .answer_operation(frame.id, header.argument.get() as i64, 0)
            }
            _ => session.replies.fail_operation(frame.id, Errno::EIO),
        };
    }

    // Count all unknown operations under one key, since each key takes memory.
    let operation = Operation::Object(op.map_or(0, |op| op as u32));
    let mut passing = Disposition::Forward;
    if let Some(op) = op.filter(|_| answered) {
        let gift = match op {
            HandleOp::Send => {
                session.guests.placeholders.note(data)?;
                session.streams.pass_descriptors(frame.id, &frame.payload, data)?
            }
            _ => None,
        };
        let pass = || {
            session
                .streams
                .pass_operation(op, header, frame.id, &frame.payload)
        };
        passing = gift.unwrap_or_else(pass);
        match passing {
            Disposition::Kept => return Ok(()),
            Disposition::TooMuch => return Err(SessionError::flooded()),
            Disposition::Failed(Errno::EPIPE) => return session.replies.break_pipe(frame.id, &frame.payload),
            Disposition::Failed(errno) => return session.replies.fail_operation(frame.id, errno),
            _ => {}
        }
    }

    if passing == Disposition::Begin && session.streams.terminal(handle).is_some() {
        // In this order, the terminal's state reaches the node before the reply.
        session
            .buffering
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
            &session.files.open_files,
        );
        // With record locks, the deputy could not renumber a descriptor that it has received.
        let is_locked = || {
            session
                .all_deputies()
                .iter()
                .any(|deputy| deputy.status.lock().locks.contains(inode))
        };
        let open = match variant {
            Variant::LockedFile => {
                Some(files.transfer_locked_file(wire::split::<U64>(data, "locked file")?.0.get(), inode))
            }
            Variant::Replacement if session.confinement.view().is_plain() && !is_locked() => files
                .transfer_writer(inode, flags)
                .map_err(Errno::from)
                .transpose(),
            _ => None,
        };
        let is_open = open.is_some();
        let file = open.map_or_else(|| session.admission.open(&deputy, inode, flags), Ok)?;

        let handle = new_handles(1);
        let file = file.and_then(|file| {
            let noted = undo::files_of(&deputy).map_or(Ok(()), |files| files.insert(handle, &file));
            noted.map(|()| file).map_err(Errno::from)
        });
        return match file {
            Err(errno) => session.replies.fail_operation(frame.id, errno),
            Ok(descriptor) => {
                if flags & libc::O_ACCMODE as u32 != 0 {
                    receipts::note_file(session, handle, &descriptor);
                }
                session
                    .pending
                    .insert(frame.id, Outstanding::Handle(Arc::clone(&deputy), operation))?;
                let message = ToDeputy::Open {
                    handle,
                    flags,
                    offset: header.offset.get(),
                    is_open,
                };
                session
                    .channels
                    .send_message(&deputy, frame.id, &message, Some(descriptor))
            }
        };
    }

    if !session.guests.shared.is_empty() {
        if op == Some(HandleOp::Close) {
            // Closing releases record locks, so the deputy needs a descriptor to close.
            let has_locks = !deputy.status.lock().locks.is_empty();
            if has_locks {
                session.guests.shared.lend(&deputy, header.handle.get())?;
            }
            deputy.status.lock().sent.lent.remove(&header.handle.get());
        } else {
            session.guests.shared.lend(&deputy, header.handle.get())?;
        }
    }

    if op == Some(HandleOp::Share) {
        return session
            .guests
            .shared
            .share(&deputy, frame.id, header.handle.get());
    }

    if op == Some(HandleOp::Send) {
        for object in message::decode_outgoing(data)?.1 {
            if let Inherited::Held(handle) = object {
                session.guests.shared.lend(&deputy, handle)?;
                session.streams.give_away(handle);
            }
        }
    }

    if answered {
        session
            .pending
            .insert(frame.id, Outstanding::Handle(Arc::clone(&deputy), operation))?;
    }
    if is_writeback {
        session.guests.lost_writes.expect_writeback(deputy.job, frame.id);
    }

    // A guest whose exec failed closes its descriptors before its deputy can be confined.
    if op == Some(HandleOp::Close) {
        session
            .channels
            .queue(&deputy, Kind::Handle, frame.id, &frame.payload)?;
        for writer in writers {
            session.buffering.delay_writes(writer, &deputy)?;
        }
    } else if let Some(payload) = session.admission.admit(&session.peers, &deputy, frame)? {
        if let Some(files) = undo::files_of(&deputy) {
            files.begin(frame.id, header, data);
        }
        session
            .channels
            .deliver(&deputy, Kind::Handle, frame.id, &payload)?;
    }

    match passing {
        Disposition::Begin => session.buffering.want_stream(&deputy, handle),
        _ => Ok(()),
    }
}
