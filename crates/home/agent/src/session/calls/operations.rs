//! Passes a guest's operations on descriptors at home to its deputy.

use std::sync::Arc;

use afield_link::frame::{Frame, Kind};
use afield_link::message;
use afield_link::wire::{self, HandleHeader, HandleOp, Inherited, Variant};
use afield_linux::{Errno, Pid};
use afield_proto::messages::ToDeputy;
use afield_proto::trips::Operation;
use afield_streams::backlog::Disposition;

use super::Calls;
use crate::process::deputies::DeputyEntry;
use crate::process::undo;
use crate::session::error::SessionError;
use crate::session::guests::pending::Outstanding;
use crate::session::guests::write_errors::Target;

/// A node's request for an operation on a descriptor.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub frame: &'a Frame,
    pub header: &'a HandleHeader,
    pub data: &'a [u8],
    /// `None` if home does not know the operation.
    pub op: Option<HandleOp>,
    pub variant: Variant,
    pub pid: Pid,
    pub handle: u64,
}

impl<'a> Request<'a> {
    fn parse(frame: &'a Frame) -> Result<Self, SessionError> {
        let (header, data) = wire::split::<HandleHeader>(&frame.payload, "operation")?;
        Ok(Self {
            frame,
            header,
            data,
            op: HandleOp::from_wire(header.op.get()),
            variant: header.variant()?,
            pid: header.pid.get(),
            handle: header.handle.get(),
        })
    }

    fn is_answered(&self) -> bool {
        self.op.is_none_or(HandleOp::is_answered)
    }

    /// Counts all unknown operations under one key, since each key takes memory.
    pub fn category(&self) -> Operation {
        Operation::Object(self.op.map_or(0, |op| op as u32))
    }
}

impl Calls {
    pub(crate) fn pass_operation(&self, frame: &Frame) -> Result<(), SessionError> {
        let request = &Request::parse(frame)?;
        let (streams, handle) = (self.guests.streams(), request.handle);
        self.reports
            .transfers()
            .count_operation(streams, request.header, request.data);
        if let Some(errno) = self.check_earlier_writes(request) {
            return self.guests.replies().fail_operation(frame.id, errno);
        }

        self.deaths.drains().note_change(request.pid);
        let writers = match request.op {
            Some(HandleOp::Close) => streams.writers_of(handle),
            _ => Vec::new(),
        };
        match request.op {
            Some(op) if self.deaths.fencing().refuses(streams, op, request.header) => {
                self.refuse_fenced(request)
            }
            Some(HandleOp::Consume) => self.consume(request),
            Some(HandleOp::Append) => self.append(request),
            Some(HandleOp::Close) if streams.pass_close(handle, request.pid, &frame.payload) => Ok(()),
            _ => self.pass_to_deputy(request, writers),
        }
    }

    /// Relates an operation to the asynchronous writes before it. Returns the error of one of those, if this operation
    /// must report it.
    fn check_earlier_writes(&self, request: &Request<'_>) -> Option<Errno> {
        let (pid, target) = (request.pid, Target::Handle(request.handle));
        match request.op? {
            HandleOp::Close => self.writes.check_close(pid, target),
            HandleOp::Reopen => self
                .writes
                .note_reopened(request.handle, request.header.argument.get()),
            op @ (HandleOp::Write | HandleOp::Sync) if request.variant != Variant::WriteBack => {
                return self
                    .guests
                    .write_errors()
                    .deliver(pid, target, op == HandleOp::Sync);
            }
            _ => {}
        }
        None
    }

    fn refuse_fenced(&self, request: &Request<'_>) -> Result<(), SessionError> {
        if request.op == Some(HandleOp::Append) {
            self.guests.streams().refuse(request.handle, request.data.len());
        }
        match request.is_answered() {
            true => self.guests.replies().fail_operation(request.frame.id, Errno::EIO),
            false => Ok(()),
        }
    }

    /// Passes an operation on, unless the guest has no deputy or its stream keeps or fails the operation. After a close, the
    /// streams in `writers` wait for the deputy.
    fn pass_to_deputy(&self, request: &Request<'_>, writers: Vec<u64>) -> Result<(), SessionError> {
        let (frame, handle, replies) = (request.frame, request.handle, self.guests.replies());
        let Some(deputy) = self.guests.deputy(request.pid) else {
            return self.answer_without_deputy(request);
        };
        if request.is_answered() && deputy.listener() == 0 {
            return self.answer_while_moving(request);
        }

        let mut begins_stream = match self.offer_to_stream(request)? {
            Disposition::Kept => return Ok(()),
            Disposition::TooMuch => return Err(SessionError::flooded()),
            Disposition::Failed(Errno::EPIPE) => return replies.break_pipe(frame.id, &frame.payload),
            Disposition::Failed(errno) => return replies.fail_operation(frame.id, errno),
            other => other == Disposition::Begin,
        };
        if begins_stream && self.guests.streams().terminal(handle).is_some() {
            // In this order, the terminal's state reaches the node before the reply.
            self.buffering
                .want(&deputy, handle, &ToDeputy::WriteBehind(handle))?;
            begins_stream = false;
        }

        if request.is_answered() {
            deputy.count_home_call(request.category(), frame.payload.len());
        }
        if request.op == Some(HandleOp::Open) {
            return self.open(&deputy, request);
        }
        self.lend_descriptors(&deputy, request)?;
        if request.op == Some(HandleOp::Share) {
            return self.shared.share(&deputy, frame.id, handle);
        }

        self.send_operation(&deputy, request, writers)?;
        match begins_stream {
            true => self.buffering.want_stream(&deputy, handle),
            false => Ok(()),
        }
    }

    fn answer_without_deputy(&self, request: &Request<'_>) -> Result<(), SessionError> {
        if !request.is_answered() {
            return Ok(());
        }
        self.link.node().kill(request.pid)?;
        self.guests
            .replies()
            .fail_operation(request.frame.id, Errno::EINTR)
    }

    /// Answers for a process that is moving from or to home, and has no deputy.
    fn answer_while_moving(&self, request: &Request<'_>) -> Result<(), SessionError> {
        let (id, replies) = (request.frame.id, self.guests.replies());
        match request.op {
            // The node's kernel polls a descriptor that is added to an epoll instance. False readiness is harmless,
            // because it polls again later.
            Some(HandleOp::Poll) => replies.answer_operation(id, request.header.argument.get() as i64, 0),
            _ => replies.fail_operation(id, Errno::EIO),
        }
    }

    fn offer_to_stream(&self, request: &Request<'_>) -> Result<Disposition, SessionError> {
        let (frame, streams) = (request.frame, self.guests.streams());
        let Some(op) = request.op.filter(|op| op.is_answered()) else {
            return Ok(Disposition::Forward);
        };

        if op == HandleOp::Send {
            self.placeholders.note(request.data)?;
            if let Some(disposition) = streams.pass_descriptors(frame.id, &frame.payload, request.data)? {
                return Ok(disposition);
            }
        }
        Ok(streams.pass_operation(op, request.header, frame.id, &frame.payload))
    }

    /// Gives the deputy the descriptors that the operation uses, if its guest has received them from another.
    fn lend_descriptors(&self, deputy: &Arc<DeputyEntry>, request: &Request<'_>) -> Result<(), SessionError> {
        if !self.shared.is_empty() {
            if request.op == Some(HandleOp::Close) {
                // Closing releases record locks, so the deputy needs a descriptor to close.
                let has_locks = !deputy.status.lock().locks.is_empty();
                if has_locks {
                    self.shared.lend(deputy, request.handle)?;
                }
                deputy.status.lock().sent.lent.remove(&request.handle);
            } else {
                self.shared.lend(deputy, request.handle)?;
            }
        }

        if request.op == Some(HandleOp::Send) {
            for object in message::decode_outgoing(request.data)?.1 {
                if let Inherited::Held(handle) = object {
                    self.shared.lend(deputy, handle)?;
                    self.guests.streams().give_away(handle);
                }
            }
        }
        Ok(())
    }

    fn send_operation(
        &self,
        deputy: &Arc<DeputyEntry>,
        request: &Request<'_>,
        writers: Vec<u64>,
    ) -> Result<(), SessionError> {
        let (frame, channels) = (request.frame, self.guests.channels());
        if request.is_answered() {
            let what = Outstanding::Handle(Arc::clone(deputy), request.category());
            self.guests.pending().insert(frame.id, what)?;
        }
        if request.variant == Variant::WriteBack {
            self.writes.expect_writeback(deputy.job, frame.id);
        }

        // A guest whose exec failed closes its descriptors before its deputy can be confined.
        if request.op == Some(HandleOp::Close) {
            channels.queue(deputy, Kind::Handle, frame.id, &frame.payload)?;
            for writer in writers {
                self.buffering.delay_writes(writer, deputy)?;
            }
        } else if let Some(payload) = self.admission.admit(deputy, frame)? {
            if let Some(files) = undo::files_of(deputy) {
                files.begin(frame.id, request.header, request.data);
            }
            channels.deliver(deputy, Kind::Handle, frame.id, &payload)?;
        }
        Ok(())
    }
}
