//! Passes a deputy's replies on to the node.

use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_link::frame::{Frame, Kind};
use afield_link::wire::{self, HandleOp, HandleReply};
use afield_proto::trips::Operation;

use super::Calls;
use super::system_calls::changes_rights;
use crate::process::deputies::DeputyEntry;
use crate::process::undo;
use crate::session::error::SessionError;
use crate::session::guests::pending::Outstanding;
use crate::session::reports::transfers::Direction;

impl Calls {
    pub(crate) fn pass_reply(&self, deputy: &Arc<DeputyEntry>, frame: &Frame) -> Result<(), SessionError> {
        if let Some(files) = undo::files_of(deputy) {
            files.end(deputy.pid, frame.id);
        }

        let asked = self.guests.pending().with(frame.id, |what| {
            let (kind, of, operation) = match what? {
                Outstanding::Call(of, operation) => (Kind::CallReply, of, *operation),
                Outstanding::Handle(of, operation) => (Kind::HandleReply, of, *operation),
                _ => return None,
            };
            (frame.kind == kind && Arc::ptr_eq(of, deputy)).then_some(operation)
        });
        let Some(operation) = asked else {
            tracing::warn!(pid = %deputy.pid, id = frame.id, "unsolicited reply from a deputy");
            return Ok(());
        };

        if let Operation::Call(number) = operation
            && changes_rights(number)
        {
            self.export.files().callers.rights_changed(deputy.pid);
        }
        if let Operation::Call(nr::PRLIMIT64 | nr::SETRLIMIT) = operation {
            self.guests.streams().recheck_outputs(deputy.pid);
        }
        if matches!(operation, Operation::Call(nr::WAIT4 | nr::WAITID)) && deputy.status.lock().has_sent_stop
        {
            self.guests.life_cycle().examine_children(deputy.pid)?;
        }

        if let Operation::Object(op) = operation
            && let Ok((reply, _)) = wire::split::<HandleReply>(&frame.payload, "reply")
            && let Ok(count) = usize::try_from(reply.result.get())
        {
            match HandleOp::from_wire(op) {
                Some(HandleOp::Write) => self.guests.streams().note_written(frame.id, count),
                Some(HandleOp::Ioctl) => self.guests.streams().note_controlled(frame.id, deputy.pid),
                _ => {}
            }
        }

        self.guests.pending().remove(frame.id);
        deputy.count_answer(operation, frame.payload.len());
        if frame.kind == Kind::HandleReply {
            self.reports
                .transfers()
                .count(deputy, Direction::Up, frame.payload.len());
        }
        self.guests.streams().answered(frame.id);
        Ok(self
            .link
            .writer()
            .write_frame(frame.kind, frame.id, &[&frame.payload])?)
    }
}
