//! Reads the channels of deputies, and passes their replies and messages on to the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_abi::syscalls::nr;
use afield_jobs::THAWING_SIGNALS;
use afield_life::home::MessageKind;
use afield_link::frame::{Frame, Kind};
use afield_link::wire::{self, HandleOp, HandleReply};
use afield_linux::{Errno, Pid};
use afield_proto::channel::{ChannelError, Incoming, Received};
use afield_proto::messages::{FromDeputy, ToDeputy};
use afield_proto::trips::Operation;
use afield_streams::table::{JobTerminal, canonical};

use super::calls::group_signals;
use super::calls::system_calls::changes_rights;
use super::deaths::exits;
use super::guests::events::Event;
use super::reports::transfers::Direction;
use super::writes::{lost_writes, receipts};
use super::{Outstanding, Session, SessionError};
use crate::process::deputies::DeputyEntry;
use crate::process::jailed::check_child;
use crate::process::lives::LifeEvent;
use crate::process::undo;

/// Reads and handles pending messages from a deputy.
pub(crate) fn read_deputy(session: &Arc<Session>, deputy: &Arc<DeputyEntry>) -> Result<(), SessionError> {
    let mut incoming = deputy.incoming.lock();
    if deputy.listener() != session.number {
        // The guest is migrating or has migrated.
        return Ok(());
    }

    deputy.has_reported.store(true, Ordering::Release);
    let received = match receive(deputy, &mut incoming) {
        Ok(received) => received,
        Err(error) => return drop_deputy(session, deputy, &error),
    };
    if received == Received::End {
        return remove_dead(session, deputy);
    }

    loop {
        match handle_next(session, deputy, &mut incoming) {
            Ok(Some(handled)) => handled?,
            Ok(None) => return Ok(()),
            Err(error) => return drop_deputy(session, deputy, &error),
        }
    }
}

/// Reads what a deputy has sent, without blocking.
pub(crate) fn receive(deputy: &DeputyEntry, incoming: &mut Incoming) -> Result<Received, ChannelError> {
    match incoming.receive(deputy.channel(), false) {
        Err(ChannelError::Io(_)) => Ok(Received::End),
        received => received,
    }
}

/// Handles the next received frame, if there is one. The outer error is the deputy's, and the inner one the session's.
pub(crate) fn handle_next(
    session: &Arc<Session>,
    deputy: &Arc<DeputyEntry>,
    incoming: &mut Incoming,
) -> Result<Option<Result<(), SessionError>>, ChannelError> {
    let Some(frame) = incoming.next_frame()? else {
        return Ok(None);
    };

    Ok(Some(match frame.kind {
        Kind::CallReply | Kind::HandleReply => pass_reply(session, deputy, &frame),
        Kind::Control => {
            let message: FromDeputy = wire::decode(&frame.payload)?;
            let descriptor = match message.has_descriptor() {
                true => incoming.try_take_descriptor()?,
                false => None,
            };
            handle_message(session, deputy, frame.id, message, descriptor)
        }
        kind => {
            tracing::warn!(pid = %deputy.pid, ?kind, "unexpected frame from a deputy");
            Ok(())
        }
    }))
}

/// Drops a deputy that sent invalid data, which indicates tampering.
fn drop_deputy(
    session: &Session,
    deputy: &Arc<DeputyEntry>,
    error: &ChannelError,
) -> Result<(), SessionError> {
    tracing::warn!(pid = %deputy.pid, %error, "dropping a deputy");
    remove_dead(session, deputy)
}

fn remove_dead(session: &Session, deputy: &Arc<DeputyEntry>) -> Result<(), SessionError> {
    // The target of a move leaves this to the source, which reads the channel again after the rollback.
    session.recovery.drains.begin(session.number, deputy);
    session.unregister_this(deputy);
    exits::handle_deputy_death(session, deputy)
}

fn pass_reply(session: &Session, deputy: &Arc<DeputyEntry>, frame: &Frame) -> Result<(), SessionError> {
    if let Some(files) = undo::files_of(deputy) {
        files.end(deputy.pid, frame.id);
    }

    let asked = session.pending.with(frame.id, |what| {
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
        session.files.callers.rights_changed(deputy.pid);
    }
    if let Operation::Call(nr::PRLIMIT64 | nr::SETRLIMIT) = operation {
        session.streams.recheck_outputs(deputy.pid);
    }
    if matches!(operation, Operation::Call(nr::WAIT4 | nr::WAITID)) && deputy.status.lock().has_sent_stop {
        session.life_cycle().examine_children(deputy.pid)?;
    }

    if let Operation::Object(op) = operation
        && let Ok((reply, _)) = wire::split::<HandleReply>(&frame.payload, "reply")
        && let Ok(count) = usize::try_from(reply.result.get())
    {
        match HandleOp::from_wire(op) {
            Some(HandleOp::Write) => session.streams.note_written(frame.id, count),
            Some(HandleOp::Ioctl) => session.streams.note_controlled(frame.id, deputy.pid),
            _ => {}
        }
    }

    session.pending.remove(frame.id);
    deputy.count_answer(operation, frame.payload.len());
    if frame.kind == Kind::HandleReply {
        session
            .transfers
            .count(deputy, Direction::Up, frame.payload.len());
    }
    session.streams.answered(frame.id);
    Ok(session
        .writer
        .write_frame(frame.kind, frame.id, &[&frame.payload])?)
}

pub(crate) fn handle_message(
    session: &Arc<Session>,
    deputy: &Arc<DeputyEntry>,
    id: u64,
    message: FromDeputy,
    descriptor: Option<std::os::fd::OwnedFd>,
) -> Result<(), SessionError> {
    let pid = deputy.pid;
    match check_child(deputy, message) {
        message @ (FromDeputy::Signal(_) | FromDeputy::Ready { .. }) => {
            pass_to_guest(session, deputy, message)?
        }
        FromDeputy::Forked(result) => return forked(session, deputy, id, result, descriptor),
        FromDeputy::EventCounter => deputy.set_announced(descriptor),
        FromDeputy::EpollCreated => deputy.set_watching(descriptor),
        FromDeputy::ExitGate { tid } => {
            if let Some(pipe) = descriptor {
                deputy.close_exit_gate(tid, pipe);
            }
        }
        FromDeputy::LockKeeper { tid } => {
            if let Err(error) = crate::process::lock_keeper::attach(deputy, tid) {
                tracing::debug!(%pid, "no lock keeper: {error}");
            }
        }
        FromDeputy::StoresLost(text) => lost_writes::end_job(session, pid, &text),
        FromDeputy::EventsFlushed => {
            deputy.events_forwarded();
            // Stream updates may have been waiting for this.
            if session.streams.is_unfinished() {
                session.buffering.send_stream_updates()?;
            }
        }
        FromDeputy::Continued => session.life_cycle().apply(deputy, LifeEvent::Continued)?,
        FromDeputy::Shared(result) => session.guests.shared.store(deputy, id, result, descriptor)?,
        FromDeputy::ReadAhead(course) => {
            // The guest may have brought this file from another machine.
            let handle = session.pending.with(id, |what| match what? {
                Outstanding::Stream(_, handle) => Some(*handle),
                _ => None,
            });
            if let (Some(handle), Some(file)) = (handle, &descriptor) {
                receipts::note_file(session, handle, file);
            }
            session.buffering.begin_stream(deputy, id, course, descriptor)?
        }
        FromDeputy::Connected {
            handle,
            local,
            peer,
            own,
            receives,
        } => {
            session.streams.connected(pid, handle, local.map(canonical), own);
            if let Some(peer) = peer {
                session.streams.connected_to(handle, canonical(peer));
            }
            if let Some(channel) = receives {
                session.streams.receives(handle, channel);
            }
        }
        FromDeputy::Inherited { handle } => session.streams.inherited(pid, handle),
        FromDeputy::Terminal { handle, id, origin } => {
            let job = deputy.job;
            session
                .streams
                .add_terminal(pid, handle, JobTerminal { job, id, origin });
        }
        FromDeputy::Done => session.streams.confirm(deputy.pid, deputy.confirm()),
        FromDeputy::Locked(result) => session.guests.locks.finish_lock(id, result)?,
        FromDeputy::Applied => session.guests.unlocks.done(id),
        FromDeputy::Unlocked => session.guests.locks.finish_unlock(id)?,
        FromDeputy::RequestPathFd { node } => {
            let way = session.files.tree.mirrored_descriptor(node);
            session
                .channels
                .send_message(deputy, 0, &ToDeputy::PathFd(way.is_some()), way)?;
        }
        FromDeputy::Reaped { pid } => {
            deputy.status.lock().usage.child_reaped(pid);
            session.guests.exiting.reaped(pid);
        }
        FromDeputy::Prepared(answer) => deputy.status.lock().mobility.prepared = Some((answer, descriptor)),
        FromDeputy::AwaitsUsage(child) => exits::check_usage(session, deputy, child)?,
        FromDeputy::Notice(text) => session.notices.notice_once(pid, text)?,
        FromDeputy::Log(text) => tracing::warn!(%pid, "{text}"),
    }
    Ok(())
}

/// Gives a signal or a readiness event to the guest's life cycle, which holds it back during a pause.
fn pass_to_guest(
    session: &Session,
    deputy: &Arc<DeputyEntry>,
    message: FromDeputy,
) -> Result<(), SessionError> {
    let kind = match &message {
        FromDeputy::Signal(info) => {
            let signal = info.first_chunk().map_or(0, |number| i32::from_ne_bytes(*number));
            if THAWING_SIGNALS.contains(&signal) {
                deputy.status.lock().mobility.swap.is_interrupted = true;
                session.events.emit(Event::Interrupted(deputy.pid))?;
            }
            match signal {
                libc::SIGCONT => MessageKind::Continue,
                _ => MessageKind::Signal,
            }
        }
        _ => MessageKind::Readiness,
    };

    let due = session
        .life_cycle()
        .handle(deputy, LifeEvent::Message(kind, message))?;
    deliver(session, deputy, due.messages)
}

/// Passes on the messages that a guest's life cycle has released.
pub(crate) fn deliver(
    session: &Session,
    deputy: &Arc<DeputyEntry>,
    messages: Vec<FromDeputy>,
) -> Result<(), SessionError> {
    messages.into_iter().try_for_each(|message| match message {
        FromDeputy::Signal(info) => group_signals::forward(session, deputy, info),
        FromDeputy::Ready {
            handle,
            events,
            sequence,
        } => Ok(session.node.ready(deputy.pid, handle, events, sequence)?),
        _ => Ok(()),
    })
}

fn forked(
    session: &Session,
    parent: &Arc<DeputyEntry>,
    id: u64,
    result: Result<Pid, Errno>,
    descriptor: Option<std::os::fd::OwnedFd>,
) -> Result<(), SessionError> {
    let Some(Outstanding::Fork {
        deputy,
        sibling,
        answer,
    }) = session.pending.remove(id)
    else {
        return Ok(());
    };

    session
        .streams
        .forked(id, result.ok().filter(|_| descriptor.is_some()));
    if !Arc::ptr_eq(&deputy, parent) {
        return Ok(());
    }

    let result = match (result, descriptor) {
        (Ok(pid), Some(channel)) => {
            let of = if sibling { parent.parent } else { Some(parent.pid) };
            let child = Arc::new(DeputyEntry::of_child(parent, pid, of, channel));
            session.enter_child(parent, &child)?;
            if let (true, Some(of)) = (sibling, of.and_then(|of| session.deputy(of))) {
                session.channels.tell(&of, &ToDeputy::SiblingForked { pid })?;
            }
            Ok(pid)
        }
        (Ok(pid), None) => {
            session.channels.tell(parent, &ToDeputy::Unfork { pid })?;
            Err(Errno::EAGAIN)
        }
        // `fork` has no error for a lack of descriptors.
        (Err(Errno::EMFILE | Errno::ENFILE), _) => Err(Errno::EAGAIN),
        (Err(errno), _) => Err(errno),
    };

    Ok(answer.send(&result)?)
}
