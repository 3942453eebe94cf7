//! Finds the deputies that another process has stopped, continued or reniced.
//!
//! The kernel reports a stop only to the parent, and never a new priority. A parent that is a deputy forwards
//! the `SIGCHLD`, so its children need no polling while it sends nothing.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use afield_home_sys::thread::lock;
use afield_linux::Pid;

use super::{Session, SessionError};
use crate::process::deputies::DeputyEntry;

/// Makes guests follow their deputies. Unless `is_thorough`, examines only those that may have stopped, or that may
/// have changed their own priority.
pub(super) fn watch(session: &Session, mut is_thorough: bool) -> Result<(), SessionError> {
    let deputies = session.all_deputies();
    let quiet = deputies.iter().filter(|deputy| is_quiet(deputy));
    let quiet: HashSet<Pid> = quiet.map(|deputy| deputy.pid).collect();
    let (unchanged, suspects): (Vec<_>, Vec<_>) = deputies.iter().partition(|deputy| {
        quiet.contains(&deputy.pid) && deputy.parent.is_some_and(|parent| quiet.contains(&parent))
    });

    for deputy in suspects {
        // A parent that has just stopped could not report its children.
        is_thorough |= examine(session, deputy)?;
    }
    for deputy in unchanged.into_iter().filter(|_| is_thorough) {
        examine(session, deputy)?;
    }
    Ok(())
}

/// Holds the stopped children of `parent` ahead of a message that may tell it of their stop.
pub(super) fn examine_children(session: &Session, parent: Pid) -> Result<(), SessionError> {
    let deputies = session.all_deputies();
    let mut children = deputies.iter().filter(|deputy| deputy.parent == Some(parent));
    children.try_for_each(|child| examine(session, child).map(drop))
}

/// Returns whether a deputy has sent nothing since the last call, although it would report a child's stop.
fn is_quiet(deputy: &DeputyEntry) -> bool {
    let status = lock(&deputy.status);
    !deputy.has_reported.swap(false, Ordering::Relaxed)
        && deputy.job_record.reports_stops()
        && !status.stop.is_stopped()
        && !status.mobility.is_moving()
}

/// Returns whether the deputy has stopped or continued.
fn examine(session: &Session, deputy: &DeputyEntry) -> Result<bool, SessionError> {
    let pid = deputy.pid;
    {
        let status = lock(&deputy.status);
        if !status.stop.is_polled() || !status.phase.has_started() || status.mobility.is_moving() {
            return Ok(false);
        }
    }
    let Some((stopped, nice)) = deputy.read_state() else {
        return Ok(false);
    };

    let (other_nice, other_stop) = {
        let mut status = lock(&deputy.status);
        let other_nice = std::mem::replace(&mut status.sent.nice, nice) != nice;
        // The deputy may have been asked to stop itself since the check above.
        (other_nice, status.stop.observe(stopped))
    };
    if other_nice {
        session.node.priority(pid, nice)?;
    }

    // The stop reaches the guest late, so it may have printed since the previous poll.
    if stopped {
        session.streams.stop_awaiting(pid);
    }
    if other_stop {
        match stopped {
            true => session.node.hold(pid)?,
            false => session.node.release(pid)?,
        }
    }
    Ok(other_stop)
}
