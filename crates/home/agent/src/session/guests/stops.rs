//! Finds the deputies that another process has stopped, continued or reniced.
//!
//! The kernel reports a stop only to the parent, and never a new priority. A parent that is a deputy forwards
//! the `SIGCHLD`, so its children need no polling while it sends nothing. Any other deputy that sleeps costs one system call
//! in each round, which has to stay cheap for a thousand jobs.
//!
//! A stopped deputy still completes its unlock, and nothing overtakes its guest's output. If a debugger prevents either
//! for [`DEBT_TIME_MAX`](afield_life::home::DEBT_TIME_MAX), the job ends with 125.
//!
//! A `SIGCONT` can be lost at the instant when an earlier `SIGTTIN` or `SIGTTOU` takes effect at home, or a `SIGTSTP`
//! that was itself simultaneous with another signal or a move. So can a stop at the end of a move home, if the program
//! handles or blocks `SIGCONT` and has one pending.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use afield_linux::Pid;

use super::life_cycle::LifeCycle;
use crate::process::deputies::{DeputyEntry, RunState};
use crate::process::lives::{Life, LifeEvent};
use crate::session::error::SessionError;

impl LifeCycle<'_> {
    /// Makes guests follow their deputies. Unless `is_thorough`, examines only those that may have stopped, or that may
    /// have changed their own priority.
    pub(crate) fn watch(&self, mut is_thorough: bool) -> Result<(), SessionError> {
        let deputies = self.deputies.all();
        let reported = deputies
            .iter()
            .filter(|deputy| deputy.has_reported.swap(false, Ordering::AcqRel));
        let reported: HashSet<Pid> = reported.map(|deputy| deputy.pid).collect();
        let has_reported = |deputy: &DeputyEntry| !reported.is_empty() && reported.contains(&deputy.pid);

        let is_quiet = |deputy: &DeputyEntry| !has_reported(deputy) && would_report(deputy);
        let (unchanged, suspects): (Vec<_>, Vec<_>) = deputies.iter().partition(|deputy| {
            let parent = deputy
                .parent
                .and_then(|parent| self.deputies.lock().get(parent).cloned());
            parent.is_some_and(|parent| is_quiet(&parent) && is_quiet(deputy))
                || !is_thorough && !has_reported(deputy) && deputy.has_slept()
        });

        for deputy in suspects {
            continue_if_due(deputy);
            // A parent that has just stopped could not report its children.
            is_thorough |= self.examine(deputy)?;
        }
        for deputy in unchanged.into_iter().filter(|_| is_thorough) {
            self.examine(deputy)?;
        }
        Ok(())
    }

    /// Holds the stopped children of `parent` ahead of a message that may tell it of their stop.
    pub(crate) fn examine_children(&self, parent: Pid) -> Result<(), SessionError> {
        let deputies = self.deputies.all();
        let mut children = deputies.iter().filter(|deputy| deputy.parent == Some(parent));
        children.try_for_each(|child| self.examine(child).map(drop))
    }

    /// Returns whether the deputy has stopped or continued.
    pub fn examine(&self, deputy: &DeputyEntry) -> Result<bool, SessionError> {
        // The state must not be read while the deputy is traced, and used afterwards.
        let (node, mut runner) = (self.number, deputy.life.lock_effects());
        let is_polled = deputy.life.get(|life| life.is_polled_by(node));
        let Some(RunState { is_stopped, nice }) = is_polled.then(|| deputy.read_state()).flatten() else {
            return Ok(false);
        };

        if !deputy.is_paused() && std::mem::replace(&mut deputy.status.lock().sent.nice, nice) != nice {
            self.node.priority(deputy.pid, nice)?;
        }
        // The stop reaches the guest late, so it may have printed since the previous poll.
        if is_stopped {
            self.streams.stop_awaiting(deputy.pid);
        }

        let was_stopped = deputy.life.get(Life::is_stopped);
        let effects = deputy.life.handle(LifeEvent::Observed { node, is_stopped });
        self.perform(deputy, &mut runner, effects.unwrap_or_default())?;
        Ok(was_stopped != is_stopped)
    }
}

/// Ends a deputy's stop if the node has asked for that. A `SIGCONT` would be lost on a deputy that has yet to stop.
pub(crate) fn continue_if_due(deputy: &DeputyEntry) {
    let is_due = deputy.life.get(Life::is_stop_requested)
        && deputy.status.lock().awaits_continue
        && deputy.read_state().is_some_and(|state| state.is_stopped)
        && std::mem::take(&mut deputy.status.lock().awaits_continue);
    if is_due && let Err(error) = afield_linux::process::kill(deputy.pid, libc::SIGCONT) {
        tracing::warn!(pid = %deputy.pid, "its deputy cannot be continued: {error}");
    }
}

/// Returns whether a deputy would report a child's stop.
fn would_report(deputy: &DeputyEntry) -> bool {
    deputy.job_record.reports_stops()
        && deputy
            .life
            .get(|life| !life.is_stopped() && !life.is_paused() && !life.is_needed())
}
