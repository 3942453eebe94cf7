//! Registers the deputies that join a session, and unregisters those that move on.

use std::sync::Arc;

use afield_life::home::Phase;
use afield_linux::Pid;

use super::{JoinError, Session, SessionError};
use crate::process::deputies::DeputyEntry;
use crate::process::lives::{Effect, Life, LifeEvent};

impl Session {
    /// Returns whether `pid` is a guest that runs on this node. A deputy is registered for longer than that: one whose
    /// program could not be executed may ask to start another before home has seen its first channel close.
    pub(crate) fn runs(&self, pid: Pid) -> bool {
        let deputy = self.guests.deputy(pid);
        !self.guests.is_over() && deputy.is_some_and(|deputy| deputy.phase() == Phase::Running)
    }

    /// Registers a deputy whose guest runs on this node. If the connection to the node has already ended,
    /// registers nothing and returns the reason.
    pub fn register(&self, entry: &Arc<DeputyEntry>) -> Result<Option<String>, SessionError> {
        let old = {
            let mut deputies = self.guests.deputies().lock();
            if let Some(reason) = self.guests.ending().reason().cloned() {
                return Ok(Some(reason.why));
            }
            entry.life.record(LifeEvent::Assigned(self.link.number()));
            self.assert_owns(entry);
            let old = deputies.insert(entry);
            self.guests.streams().joined(entry);
            self.deaths.fencing().joined(entry, self.export.view());
            self.reports.log().registered(entry);
            if let Some(old) = &old {
                self.reports
                    .ended_jobs()
                    .merge_tally(old, deputies.iter().map(|other| other.job));
            }
            old
        };

        if let Some(old) = old {
            // The pid was reused before EOF was seen on its previous owner's channel.
            self.guests.poller().remove(&old);
            old.open_exit_gate();
            self.deaths.handle_deputy_death(&old)?;
        }

        self.guests.poller().add(entry)?;
        if self.guests.deputies().count() == 1 {
            // The event loop uses a longer time-out while there are no deputies.
            self.guests.poller().wake();
        }
        Ok(None)
    }

    /// Registers the new deputy of a process that arrives from home or from a checkpoint.
    pub(crate) fn register_running(&self, entry: &Arc<DeputyEntry>) -> Result<(), JoinError> {
        entry.job_record.set_reports_stops(false);
        let pins = self.export.files().names.starts.end_start(entry.pid);
        entry.status.lock().directory.pins = pins;
        entry.life.record(LifeEvent::Started);
        self.register(entry)?
            .map_or(Ok(()), |why| Err(JoinError::Over(self.outages.gone(&why))))
    }

    /// Registers `child`, the deputy of a newly forked guest. Copies the command line, working directory and
    /// other inherited state from the record of `parent`.
    pub(crate) fn enter_child(
        &self,
        parent: &DeputyEntry,
        child: &Arc<DeputyEntry>,
    ) -> Result<(), SessionError> {
        {
            let mut status = child.status.lock();
            // No other thread knows the child yet.
            parent.status.lock_nested().fork(&mut status);
        }
        child.life.record(LifeEvent::Started);
        self.export
            .files()
            .callers
            .capability_overrides()
            .inherit(parent.pid, child.pid);
        self.export.files().labels.inherit(parent.pid, child.pid);
        self.calls.facts().forked(parent.pid, child.pid);
        // If the session has ended, the reason need not be reported.
        self.register(child).map(drop)
    }

    /// Commits the move of a guest from another node to this one, and returns the effects.
    pub(crate) fn adopt(&self, entry: &Arc<DeputyEntry>) -> Result<Vec<Effect>, JoinError> {
        let mut deputies = self.guests.deputies().lock();
        if self.guests.is_over() {
            return Err(JoinError::Over(self.outages.close_message()));
        }

        let effects = entry
            .life
            .handle(LifeEvent::Commit)
            .map_err(|_| JoinError::Ended)?;

        self.assert_owns(entry);
        deputies.insert(entry);
        self.guests.streams().joined(entry);
        self.deaths.fencing().joined(entry, self.export.view());
        // Log the migration before anything that the guest does on this node.
        self.reports.journal().record(
            afield_coordination::events::Kind::Move,
            entry.pid,
            format!("to {}", self.link.name()),
        );

        drop(deputies);
        self.guests.poller().wake();
        Ok(effects)
    }

    /// Call under the lock of the table, before entering a deputy.
    fn assert_owns(&self, entry: &DeputyEntry) {
        debug_assert!(!self.guests.is_over(), "nothing would dismiss the deputy");
        debug_assert!(!self.rest.is_resting(), "nobody has woken the session");
        debug_assert_eq!(
            entry.life.get(Life::owner),
            Some(self.link.number()),
            "a guest belongs to one session"
        );
    }

    /// Unregisters a deputy from this session after its guest has migrated to another node.
    pub(crate) fn remove_migrated(&self, entry: &DeputyEntry) {
        self.guests.deputies().lock().remove(entry.pid);
        self.guests.streams().left(entry.pid);
        self.deaths.drains().reassign_files(entry);
    }
}
