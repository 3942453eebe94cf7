//! Removes deputies from the session, and fails the requests of dead ones.

use std::sync::Arc;

use afield_life::home::Phase;
use afield_linux::{Errno, Pid};

use super::Deaths;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::{Effect, LifeEvent};
use crate::session::error::SessionError;
use crate::session::guests::deputy_table::LockedDeputies;
use crate::session::guests::pending::Outstanding;
use crate::session::guests::pending_locks::PendingLock;

impl Deaths {
    /// Removes deputy `pid` from home's table for this node, and returns the deputy's entry.
    pub fn unregister(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let entry = self.take_out(&mut self.guests.deputies().lock(), pid)?;
        self.export.files().names.starts.end_start(pid);
        self.guests.poller().remove(&entry);
        Some(entry)
    }

    /// Unregisters a deputy whose socket to the agent has closed. Leaves alone a newer entry with the same
    /// pid, which exists if the process has retried starting its job.
    pub fn unregister_this(&self, entry: &Arc<DeputyEntry>) {
        {
            let mut deputies = self.guests.deputies().lock();
            if deputies.contains(entry) {
                self.take_out(&mut deputies, entry.pid);
                // Under the table's lock, since the node may report the guest's exit at any moment.
                self.killed.record(entry);
                self.export.files().names.starts.end_start(entry.pid);
            }
        }
        self.guests.poller().remove(entry);
    }

    fn take_out(&self, deputies: &mut LockedDeputies<'_>, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let entry = deputies.remove(pid)?;
        self.guests.streams().left(pid);
        self.guests.write_errors().forget(pid);
        self.reports
            .log()
            .removed(&entry, self.guests.is_over() || self.outages.contact().is_lost());
        self.export.files().callers.capability_overrides().forget(pid);
        self.export.files().labels.forget(pid);
        self.reports
            .ended_jobs()
            .merge_tally(&entry, deputies.iter().map(|other| other.job));
        Some(entry)
    }

    pub(crate) fn remove_dead(&self, deputy: &Arc<DeputyEntry>) -> Result<(), SessionError> {
        // The target of a move leaves this to the source, which reads the channel again after the rollback.
        self.drains().begin(self.link.number(), deputy);
        self.unregister_this(deputy);
        self.handle_deputy_death(deputy)
    }

    /// Cleans up after a dead deputy: kills its guest and fails its outstanding requests.
    pub fn handle_deputy_death(&self, entry: &Arc<DeputyEntry>) -> Result<(), SessionError> {
        let effects = entry.life.handle(LifeEvent::DeputyGone);
        self.guests.unlocks().forget(entry.pid);

        // The deputy may have died before it could undo a cancelled fork.
        for child in self.guests.all_deputies() {
            if child.parent == Some(entry.pid) && child.phase().is_hidden() {
                self.unregister(child.pid);
            }
        }

        self.guests.exiting().parent_is_gone(entry.pid);
        // The deputy has dumped core like its guest, for the sake of its wait status.
        if matches!(entry.phase(), Phase::Exited(status) if libc::WIFSIGNALED(status) && libc::WCOREDUMP(status))
        {
            let _ = std::fs::remove_dir_all(self.guests.runtime().dump_of(entry.pid));
        }
        match effects.as_deref() {
            Ok([Effect::Kill]) => self.link.node().kill(entry.pid)?,
            _ => entry.open_exit_gate(),
        }

        for (id, what) in self.guests.pending().remove_all_of(entry) {
            match what {
                Outstanding::Call(..) | Outstanding::Homeward(_) => {
                    self.guests.replies().fail_call(id, Errno::EINTR)?
                }
                Outstanding::Handle(..) | Outstanding::Share(..) => {
                    self.guests.replies().fail_operation(id, Errno::EINTR)?
                }
                Outstanding::Stream(..) => {}
                Outstanding::Fork { answer, .. } => {
                    self.guests.streams().forked(id, None);
                    answer.send(&Err(Errno::ESRCH))?;
                }
                Outstanding::File(waiting) => self.fail_lock_request(id, waiting, Errno::EINTR)?,
            }
        }
        Ok(())
    }

    /// Completes a pending file lock or unlock request whose deputy has exited. A lock request fails with
    /// `errno`.
    fn fail_lock_request(&self, id: u64, waiting: PendingLock, errno: Errno) -> Result<(), SessionError> {
        match waiting {
            PendingLock::Record { unique, .. } => self.guests.replies().answer_file(id, unique, errno),
            PendingLock::Flush { reply, .. } => self.guests.replies().reply_file(id, &reply),
            PendingLock::Granted { deputy, .. } => {
                self.drains().note_missed_lock(deputy.pid);
                self.guests.unlocks().done(id);
                Ok(())
            }
            PendingLock::Unlock(_) => {
                self.guests.unlocks().done(id);
                Ok(())
            }
            PendingLock::Beginning(_) | PendingLock::Thread(_) => Ok(()),
        }
    }
}
