//! Reads the channels of deputies, and passes their replies and messages on to the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_link::frame::Kind;
use afield_link::wire;
use afield_linux::{Errno, Pid};
use afield_pause_points::PausePoint;
use afield_proto::channel::{ChannelError, Incoming, Received};
use afield_proto::messages::{FromDeputy, ToDeputy};
use afield_streams::table::{JobTerminal, canonical};

use super::deaths::Deaths;
use super::guests::pending::Outstanding;
use super::{Session, SessionError};
use crate::process::deputies::DeputyEntry;
use crate::process::jailed::check_child;
use crate::process::lives::LifeEvent;

/// Reads and handles pending messages from a deputy.
pub(crate) fn read_deputy(session: &Arc<Session>, deputy: &Arc<DeputyEntry>) -> Result<(), SessionError> {
    let mut incoming = deputy.incoming.lock();
    if deputy.listener() != session.link.number() {
        // The guest is migrating or has migrated.
        return Ok(());
    }

    deputy.has_reported.store(true, Ordering::Release);
    let received = match receive(deputy, &mut incoming) {
        Ok(received) => received,
        Err(error) => return drop_deputy(&session.deaths, deputy, &error),
    };
    if received == Received::End {
        PausePoint::AgentRemove.reach();
        return session.deaths.remove_dead(deputy);
    }

    loop {
        match handle_next(session, deputy, &mut incoming) {
            Ok(Some(handled)) => handled?,
            Ok(None) => return Ok(()),
            Err(error) => return drop_deputy(&session.deaths, deputy, &error),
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
        Kind::CallReply | Kind::HandleReply => session.calls.pass_reply(deputy, &frame),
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
fn drop_deputy(deaths: &Deaths, deputy: &Arc<DeputyEntry>, error: &ChannelError) -> Result<(), SessionError> {
    tracing::warn!(pid = %deputy.pid, %error, "dropping a deputy");
    deaths.remove_dead(deputy)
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
            session.calls.pass_to_guest(deputy, message)?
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
        FromDeputy::StoresLost(text) => session.writes.end_job(pid, &text),
        FromDeputy::EventsFlushed => {
            deputy.events_forwarded();
            // Stream updates may have been waiting for this.
            if session.guests.streams().is_unfinished() {
                session.calls.buffering().send_stream_updates()?;
            }
        }
        FromDeputy::Continued => session.guests.life_cycle().apply(deputy, LifeEvent::Continued)?,
        FromDeputy::Shared(result) => session.calls.shared().store(deputy, id, result, descriptor)?,
        FromDeputy::ReadAhead(course) => {
            // The guest may have brought this file from another machine.
            let handle = session.guests.pending().with(id, |what| match what? {
                Outstanding::Stream(_, handle) => Some(*handle),
                _ => None,
            });
            if let (Some(handle), Some(file)) = (handle, &descriptor) {
                session.writes.note_file(handle, file);
            }
            session
                .calls
                .buffering()
                .begin_stream(deputy, id, course, descriptor)?
        }
        FromDeputy::Connected {
            handle,
            local,
            peer,
            own,
            receives,
        } => {
            session
                .guests
                .streams()
                .connected(pid, handle, local.map(canonical), own);
            if let Some(peer) = peer {
                session.guests.streams().connected_to(handle, canonical(peer));
            }
            if let Some(channel) = receives {
                session.guests.streams().receives(handle, channel);
            }
        }
        FromDeputy::Inherited { handle } => session.guests.streams().inherited(pid, handle),
        FromDeputy::Terminal { handle, id, origin } => {
            let job = deputy.job;
            session
                .guests
                .streams()
                .add_terminal(pid, handle, JobTerminal { job, id, origin });
        }
        FromDeputy::Done => session.guests.streams().confirm(deputy.pid, deputy.confirm()),
        FromDeputy::Locked(result) => session.files.locks().finish_lock(id, result)?,
        FromDeputy::Applied => session.guests.unlocks().done(id),
        FromDeputy::Unlocked => session.files.locks().finish_unlock(id)?,
        FromDeputy::RequestPathFd { node } => {
            let way = session.export.files().tree.mirrored_descriptor(node);
            session
                .guests
                .channels()
                .send_message(deputy, 0, &ToDeputy::PathFd(way.is_some()), way)?;
        }
        FromDeputy::Reaped { pid } => {
            deputy.status.lock().usage.child_reaped(pid);
            session.guests.exiting().reaped(pid);
        }
        FromDeputy::Prepared(answer) => deputy.status.lock().mobility.prepared = Some((answer, descriptor)),
        FromDeputy::AwaitsUsage(child) => session.deaths.check_usage(deputy, child)?,
        FromDeputy::Notice(text) => session.guests.notices().notice_once(pid, text)?,
        FromDeputy::Log(text) => tracing::warn!(%pid, "{text}"),
    }
    Ok(())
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
    }) = session.guests.pending().remove(id)
    else {
        return Ok(());
    };

    PausePoint::AgentFork.reach();
    session
        .guests
        .streams()
        .forked(id, result.ok().filter(|_| descriptor.is_some()));
    if !Arc::ptr_eq(&deputy, parent) {
        return Ok(());
    }

    let result = match (result, descriptor) {
        (Ok(pid), Some(channel)) => {
            let of = if sibling { parent.parent } else { Some(parent.pid) };
            let child = Arc::new(DeputyEntry::of_child(parent, pid, of, channel));
            session.enter_child(parent, &child)?;
            if let (true, Some(of)) = (sibling, of.and_then(|of| session.guests.deputy(of))) {
                session
                    .guests
                    .channels()
                    .tell(&of, &ToDeputy::SiblingForked { pid })?;
            }
            Ok(pid)
        }
        (Ok(pid), None) => {
            session
                .guests
                .channels()
                .tell(parent, &ToDeputy::Unfork { pid })?;
            Err(Errno::EAGAIN)
        }
        // `fork` has no error for a lack of descriptors.
        (Err(Errno::EMFILE | Errno::ENFILE), _) => Err(Errno::EAGAIN),
        (Err(errno), _) => Err(errno),
    };

    Ok(answer.send(&result)?)
}
