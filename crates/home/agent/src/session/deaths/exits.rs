//! Handles the end of guests and deputies.

use std::sync::Arc;

use afield_life::home::Phase;
use afield_link::wire::Usage;
use afield_linux::{Errno, Pid};
use afield_proto::messages::ToDeputy;
use afield_streams::table::Exit;
use tracing::debug;

use super::fencing;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::{Effect, LifeEvent};
use crate::session::calls::home_calls;
use crate::session::guest_tables::GuestTables;
use crate::session::guests::channels::Channels;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::{Outstanding, Session, SessionError};

pub(crate) fn unfork(session: &Session, parent: Pid, pid: Pid) -> Result<(), SessionError> {
    let Some(child) = session.deputy(pid) else {
        return Ok(());
    };

    if child.forked_by != Some(parent) {
        return Err(SessionError::Violation(format!(
            "{pid} was not created by {parent}"
        )));
    }

    child.life.record(LifeEvent::ForkCancelled);
    // A sibling's parent may not be a deputy, in which case the child can only be killed.
    let keeper = child.parent.unwrap_or(parent);
    match session
        .deputy(keeper)
        .filter(|keeper| !keeper.phase().is_ending())
    {
        // Keep the child's channel open until it is gone. Otherwise it would exit on its own, visibly.
        Some(keeper) => session.channels.tell(&keeper, &ToDeputy::Unfork { pid }),
        // No parent remains that could observe the exit.
        None => {
            session.unregister(pid);
            Ok(())
        }
    }
}

pub(crate) fn exit(session: &Session, exit: Exit) -> Result<(), SessionError> {
    let result = queue_exit(session, exit);
    session.channels.send_queued();
    finish_queued(session);
    result
}

/// The exit of a spread job's program, which its supervisor has yet to learn of. No later frame depends on it.
#[derive(Debug)]
pub(crate) struct QueuedExit {
    deputy: Arc<DeputyEntry>,
    status: i32,
    total: Usage,
    children: Usage,
}

/// Reports the queued exits to the supervisors, and then lets their deputies exit.
pub(crate) fn finish_queued(session: &Session) {
    let queued = std::mem::take(&mut *session.queued_exits.lock());
    for exit in queued {
        if let Some(supervisor) = &exit.deputy.job_record.supervisor {
            supervisor.charge(exit.deputy.pid, exit.total, &exit.children);
        }
        session.end_on_error(dismiss(&session.channels, &exit.deputy, exit.status));
        session.channels.send_queued();
        session.serving.finish();
    }
}

/// Handles a guest's exit, and leaves the messages to deputies [queued](Channels::queue).
pub(crate) fn queue_exit(session: &Session, exit: Exit) -> Result<(), SessionError> {
    if session.streams.defer_exit(exit) || session.recovery.defers_exit(exit) {
        return Ok(());
    }

    let Exit { pid, status, usage } = exit;
    let Some(deputy) = session.deputy(pid) else {
        // The deputy is already gone, but its parent may be waiting for the resource usage.
        if let Some((parent, children)) = session.guests.killed.take(pid) {
            send_usage(session, parent, pid, usage, &children)?;
        }
        session.recovery.drains.exited(session, pid, status);
        return Ok(());
    };
    if let Err(rejection) = deputy.life.try_record(LifeEvent::Exited(session.number, status)) {
        debug!(%pid, ?rejection, "the exit of a copy on {} does not count", session.name);
        return Ok(());
    }

    let (mut total, children) = {
        let mut own = deputy.status.lock();
        own.program.write_guard = None;
        (own.usage.earlier, own.usage.children)
    };

    total.add(&usage);
    // The deputy's own exit may have been recorded just now.
    session.guests.killed.take(pid);
    deputy.job_record.add_usage(&usage);
    session.log.exited(&deputy, status, &usage);
    if let Some(parent) = deputy.parent
        && send_usage(session, parent, pid, total, &children)?
    {
        session.guests.exiting.expect_exit(parent, pid);
        if !deputy.job_record.is_repeatable_step() {
            session.guests.exiting.publish();
        }
    } else if let Some(supervisor) = deputy
        .job_record
        .supervisor
        .as_ref()
        .filter(|_| pid != deputy.job)
    {
        // This may be the job's last guest.
        supervisor.flush();
    }

    let supervisor = deputy
        .job_record
        .supervisor
        .as_ref()
        .filter(|_| pid == deputy.job);
    if let Some(supervisor) = supervisor {
        supervisor.report_usage(&deputy, &usage, &children);
    }

    // The deputy gets its status even if the link has failed.
    session.end_on_error(home_calls::name_refusals(&session.notices, &deputy, status));
    // Release the guest's streams before its exit becomes visible.
    session.streams.left(pid);
    session.files.open_files.close_shared_files(|| {
        session
            .deputies
            .all()
            .iter()
            .all(|other| other.phase().is_ending())
    });
    session.recovery.drains.reassign_files(&deputy);
    // The deputy may have been killed just now.
    session.recovery.drains.exited(session, pid, status);
    if supervisor.is_none() {
        return dismiss(&session.channels, &deputy, status);
    }

    // The session's end waits for this as for a file request.
    session.serving.begin();
    session.queued_exits.lock().push(QueuedExit {
        deputy,
        status,
        total,
        children,
    });
    Ok(())
}

/// Makes a deputy exit like its guest.
fn dismiss(channels: &Channels, deputy: &Arc<DeputyEntry>, status: i32) -> Result<(), SessionError> {
    deputy.open_exit_gate();

    if let Some(node) = deputy.job_record.lost_with.get()
        && (deputy.pid, status) == (deputy.job, 0)
    {
        let text = afield_proto::text::lost_workers(&format!("node {node}"));
        let status = libc::W_EXITCODE(afield_home_sys::process::EXIT_OWN_FAILURE.into(), 0);
        channels.tell(deputy, &ToDeputy::Notice(text))?;
        return channels.tell(deputy, &ToDeputy::Exit { status });
    }
    channels.queue_message(deputy, 0, &ToDeputy::Exit { status })
}

/// Sends the resource usage of the exiting guest `pid` to its parent's deputy. The parent may run on any
/// node. Returns `true` only if the parent runs on the same node as `pid`.
fn send_usage(
    session: &Session,
    parent: Pid,
    pid: Pid,
    mut usage: Usage,
    children: &Usage,
) -> Result<bool, SessionError> {
    usage.add(children);
    let tell = |session: &Session, parent: &Arc<DeputyEntry>| {
        parent.status.lock().usage.child_exited(pid, usage);
        session
            .channels
            .queue_message(parent, 0, &ToDeputy::ChildUsage { pid, usage })
    };
    if let Some(parent) = session.deputy(parent) {
        return tell(session, &parent).map(|()| true);
    }

    if let Some((parent, session)) = session.peers.find_guest(parent)
        && let Err(error) = tell(&session, &parent).map(|()| session.channels.send_queued())
    {
        // The error concerns the other session and must not end this one.
        debug!("node {}: {error}", session.name);
    }
    Ok(false)
}

/// Tells `parent` if it would wait in vain for the resource usage of its killed child `pid`.
pub(crate) fn check_usage(
    session: &Session,
    parent: &Arc<DeputyEntry>,
    pid: Pid,
) -> Result<(), SessionError> {
    // The parent's guest could not get its result anyway.
    if !session.contact.is_connected() {
        return Ok(());
    }

    let owes = |it: &Arc<Session>| {
        (it.deputy(pid).is_some() || it.guests.killed.contains(pid))
            && !it.is_over()
            && !it.contact.is_unreachable()
    };
    let Some(debtor) = session.peers.all().into_iter().find(owes) else {
        return session.channels.tell(parent, &ToDeputy::NoUsage(pid));
    };

    // The guest may never have reached the node. If the query fails, the parent repeats it.
    let (channels, ending, parent) = (
        session.channels.clone(),
        Arc::clone(&session.ending),
        Arc::clone(parent),
    );
    fencing::ask_guests(&debtor, move |_, guests| {
        if guests.is_some_and(|guests| !guests.contains(&pid)) {
            ending.end_on_error(channels.tell(&parent, &ToDeputy::NoUsage(pid)));
        }
    });
    Ok(())
}

/// Makes a deputy reap a child that its guest has already waited for on the node.
pub(crate) fn reap(
    deputies: &DeputyTable,
    channels: &Channels,
    guests: &GuestTables,
    parent: Pid,
    pid: Pid,
) -> Result<(), SessionError> {
    let Some(deputy) = deputies.get(parent) else {
        return Ok(());
    };
    deputy.status.lock().usage.child_reaped(pid);
    guests.exiting.expect_reap(parent, pid);
    if !deputy.job_record.is_repeatable_step() {
        guests.exiting.publish();
    }
    channels.queue_message(&deputy, 0, &ToDeputy::Reap { pid })
}

/// Cleans up after a dead deputy: kills its guest and fails its outstanding requests.
pub fn handle_deputy_death(session: &Session, entry: &Arc<DeputyEntry>) -> Result<(), SessionError> {
    let effects = entry.life.handle(LifeEvent::DeputyGone);
    session.guests.unlocks.forget(entry.pid);

    // The deputy may have died before it could undo a cancelled fork.
    for child in session.all_deputies() {
        if child.parent == Some(entry.pid) && child.phase().is_hidden() {
            session.unregister(child.pid);
        }
    }

    session.guests.exiting.parent_is_gone(entry.pid);
    // The deputy has dumped core like its guest, for the sake of its wait status.
    if matches!(entry.phase(), Phase::Exited(status) if libc::WIFSIGNALED(status) && libc::WCOREDUMP(status))
    {
        let _ = std::fs::remove_dir_all(session.runtime.dump_of(entry.pid));
    }
    match effects.as_deref() {
        Ok([Effect::Kill]) => session.node.kill(entry.pid)?,
        _ => entry.open_exit_gate(),
    }

    for (id, what) in session.pending.remove_all_of(entry) {
        match what {
            Outstanding::Call(..) | Outstanding::Homeward(_) => {
                session.replies.fail_call(id, Errno::EINTR)?
            }
            Outstanding::Handle(..) | Outstanding::Share(..) => {
                session.replies.fail_operation(id, Errno::EINTR)?
            }
            Outstanding::Stream(..) => {}
            Outstanding::Fork { answer, .. } => {
                session.streams.forked(id, None);
                answer.send(&Err(Errno::ESRCH))?;
            }
            Outstanding::File(waiting) => session.guests.locks.finish_waiting(id, waiting, Errno::EINTR)?,
        }
    }
    Ok(())
}
