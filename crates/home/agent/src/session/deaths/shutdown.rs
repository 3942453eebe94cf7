//! Cleans up after a session has ended, in the kernel's order: file requests, files, deputies.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use afield_proto::messages::{LossCause, ToDeputy};

use super::Deaths;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::LifeEvent;
use crate::session::error::SessionError;
use crate::session::export::confinement::ends_with_job;
use crate::session::guests::ending::EndReason;

/// Maximum time to wait during cleanup after a node's guests are lost. It covers finishing their file
/// requests and notifying their deputies.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

impl Deaths {
    /// Ends a session that has no deputies. If its node still runs abandoned guests, the session first keeps
    /// reconnecting to have them killed. The node would otherwise keep them for the whole grace period.
    pub(crate) fn retire(&self, why: &SessionError) {
        match self.drains().count() > 0 || self.has_abandoned_guests() {
            true => self.fencing.is_retired.store(true, Ordering::Release),
            false => self.guests.ending().end(why),
        }
    }

    /// Returns whether the node may still run guests that have ended at home, and has to be reached for that.
    pub(crate) fn has_abandoned_guests(&self) -> bool {
        !self.fencing.fence.evicted().is_empty() && !ends_with_job(self.export.view())
    }

    /// Waits for an ended session's file requests, then closes its files and releases their locks. This precedes
    /// the deputies' exits.
    ///
    /// A kernel uses the same order at process exit. Otherwise, for example, the next holder of a lock could
    /// see an unfinished write.
    pub(crate) fn close_files(&self, deadline: Instant) {
        debug_assert!(self.guests.is_over(), "guests still use the files");
        debug_assert!(
            self.guests.ending().is_closed(),
            "file requests still wait for deputies"
        );

        self.guests.serving().wait_idle(deadline);
        // Closing the files releases locks, which waiting requests must not acquire.
        self.guests.pending().interrupt_lock_waits();
        self.guests.jobs().for_each(|job| job.recovery.note_loss());
        self.export.files().open_files.close_all();
        self.drains().close();
    }

    /// Tells the deputies of an ended session to exit.
    pub(crate) fn dismiss_all(&self, deadline: Instant) {
        debug_assert!(self.guests.is_over(), "deputies can still join");
        debug_assert!(self.drains().count() == 0, "the files must be closed first");

        // The node may not have heard of the end, and then keeps the jobs.
        if self.guests.deputies().count() == 0 {
            self.outages.forget_projects();
        }

        for deputy in self.guests.all_deputies() {
            self.guests.streams().discard(deputy.pid);
        }
        for deputy in self.guests.all_deputies() {
            self.abandon_copies(&deputy);
            self.dismiss_at_end(&deputy);
        }

        while Instant::now() < deadline
            && self
                .guests
                .all_deputies()
                .iter()
                .any(|deputy| !deputy.try_flush())
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        for deputy in self.guests.all_deputies() {
            self.unregister(deputy.pid);
        }
        debug_assert_eq!(
            self.guests.deputies().count(),
            0,
            "a deputy has joined an ended session"
        );

        // Pending requests keep their deputies' channels open, and thereby those of newly forked children that
        // are not registered yet and would wait forever.
        self.guests.pending().clear();
        self.guests.events().clear();
        // A pipe's reader would otherwise wait for its end until the next session replaces this one.
        self.guests.streams().release_all();
    }

    /// Notifies a deputy that the connection to its node has ended. The deputy's guest is therefore gone, or
    /// will never start.
    fn dismiss_at_end(&self, entry: &DeputyEntry) {
        let Some(EndReason { why, stopped, .. }) = self.guests.ending().reason().cloned() else {
            return;
        };

        let ended = entry.life.try_record(LifeEvent::SessionEnded(self.link.number()));
        if entry.phase().is_ending() {
            entry.open_exit_gate();
        }
        if ended.is_err() {
            return;
        }

        let started = entry.phase().has_started();
        let text = self.outages.gone(&why);
        let message = match stopped {
            // `Refused` keeps the deputy from retrying.
            true if !started => ToDeputy::Refused(text),
            true => ToDeputy::SessionEnded(LossCause::AgentStopped.with(text)),
            false => ToDeputy::SessionEnded(LossCause::Node.with(text)),
        };
        self.guests
            .end_on_error(self.guests.channels().tell(entry, &message));
    }
}
