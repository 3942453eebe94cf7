//! Handles the end of guests and deputies.

use std::sync::Arc;

use afield_home_sys::thread::lock;
use afield_link::wire::Usage;
use afield_linux::{Errno, Pid};
use afield_proto::messages::ToDeputy;
use afield_streams::table::Exit;
use tracing::debug;

use super::channels::Channels;
use super::deputy_table::DeputyTable;
use super::guest_tables::GuestTables;
use super::{
    Outstanding, Session, SessionError, dying, event_log, fencing, home_calls, record_locks, spares,
};
use crate::process::deputies::DeputyEntry;
use crate::process::status::Phase;

pub(crate) fn unfork(session: &Session, parent: Pid, pid: Pid) -> Result<(), SessionError> {
    if spares::take_back(session, parent, pid)? {
        return Ok(());
    }
    let Some(child) = session.deputy(pid) else {
        return Ok(());
    };

    if child.forked_by != Some(parent) {
        return Err(SessionError::Violation(format!(
            "{pid} was not created by {parent}"
        )));
    }

    lock(&child.status).phase = Phase::ForkCancelled;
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
    if session.streams.defer_exit(exit) || fencing::defers_exit(session, exit) {
        return Ok(());
    }

    let Exit { pid, status, usage } = exit;
    let Some(deputy) = session.deputy(pid) else {
        // The deputy is already gone, but its parent may be waiting for the resource usage.
        if let Some((parent, children)) = session.guests.killed.take(pid) {
            send_usage(session, parent, pid, usage, &children)?;
        }
        dying::exited(session, pid);
        return Ok(());
    };
    let (mut total, children) = {
        let mut own = lock(&deputy.status);
        own.phase.exit(status);
        own.program.write_guard = None;
        (own.usage.earlier, own.usage.children)
    };

    total.add(&usage);
    // The deputy's own exit may have been recorded just now.
    session.guests.killed.take(pid);
    deputy.job_record.add_usage(&usage);
    event_log::exited(session, &deputy, status, &usage);
    if let Some(parent) = deputy.parent
        && send_usage(session, parent, pid, total, &children)?
    {
        session.guests.exiting.expect_exit(pid);
    }

    if deputy.pid == deputy.job
        && let Some(supervisor) = &deputy.job_record.supervisor
    {
        supervisor.report_usage(&deputy, &usage, &children);
        supervisor.charge(pid, total, &children);
    }

    home_calls::name_refusals(session, &deputy, status)?;
    spares::forget_owner(session, pid)?;
    // Release the guest's streams before its exit becomes visible.
    session.streams.left(pid);
    session.files.open_files.close_shared_files(|| {
        session
            .deputies
            .all()
            .iter()
            .all(|other| other.phase().is_ending())
    });
    dying::reassign_files(session, &deputy);
    // The deputy may have been killed just now.
    dying::exited(session, pid);
    deputy.open_exit_gate();

    if let Some(node) = deputy.job_record.lost_with.get()
        && (pid, status) == (deputy.job, 0)
    {
        let text = afield_proto::text::lost_workers(&format!("node {node}"));
        let status = libc::W_EXITCODE(afield_home_sys::process::EXIT_OWN_FAILURE.into(), 0);
        session.channels.tell(&deputy, &ToDeputy::Notice(text))?;
        return session.channels.tell(&deputy, &ToDeputy::Exit { status });
    }
    session.channels.tell(&deputy, &ToDeputy::Exit { status })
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
    let tell = |session: &Session, parent: &DeputyEntry| {
        lock(&parent.status).usage.child_exited(pid, usage);
        session
            .channels
            .tell(parent, &ToDeputy::ChildUsage { pid, usage })
    };
    if let Some(parent) = session.deputy(parent) {
        return tell(session, &parent).map(|()| true);
    }

    if let Some((parent, session)) = session.peers.find_guest(parent)
        && let Err(error) = tell(&session, &parent)
    {
        // The error concerns the other session and must not end this one.
        debug!("node {}: {error}", session.name);
    }
    Ok(false)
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
    lock(&deputy.status).usage.child_reaped(pid);
    guests.exiting.expect_reap(parent, pid);
    channels.tell(&deputy, &ToDeputy::Reap { pid })
}

/// Cleans up after a dead deputy: kills its guest and fails its outstanding requests.
pub fn handle_deputy_death(session: &Session, entry: &Arc<DeputyEntry>) -> Result<(), SessionError> {
    // The deputy may have died before it could undo a cancelled fork.
    for child in session.all_deputies() {
        if child.parent == Some(entry.pid) && child.phase().is_hidden() {
            session.unregister(child.pid);
        }
    }

    session.guests.exiting.parent_is_gone(entry.pid);
    spares::forget_owner(session, entry.pid)?;
    if entry.phase().has_dumped() {
        let _ = std::fs::remove_dir_all(session.runtime.dump_of(entry.pid));
    }
    if entry.phase().is_ending() {
        entry.open_exit_gate();
    } else {
        session.node.kill(entry.pid)?;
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
            Outstanding::File(waiting) => record_locks::finish_waiting(session, id, waiting, Errno::EINTR)?,
        }
    }
    Ok(())
}
