//! Asks the node which guests it still has, before home acts on a close, a kill or an eviction.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_proto::messages::ToDeputy;
use afield_rpc::CallError;

use super::Deaths;
use super::fencing::KILL_TIME;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::error::SessionError;
use crate::session::parts::WeakPart;

/// Delay before home checks that a guest is still alive after one of its inherited descriptors has closed.
/// The close may mean that the guest was killed, and restarting it would need the descriptor. The deputy
/// therefore keeps the file open until the check succeeds.
const EXIT_TIME: Duration = Duration::from_millis(50);

impl Deaths {
    /// Has a reachable node confirm the closes, kills and evictions that home holds back. Call periodically.
    pub(crate) fn confirm(&self, this: &WeakPart<Self>) {
        for deputy in self.guests.all_deputies() {
            if deputy.pid == deputy.job {
                self.confirm_closes(this, &deputy);
            }
            self.confirm_kill(this, &deputy.job_record);
        }
        self.confirm_evictions(this);
        self.confirm_drains(this);

        if self.fencing.is_retired() && self.guests.deputies().count() == 0 {
            self.retire(&SessionError::Abandoned);
        }
    }

    /// Asks the node for the pids of its guests, and returns whether the query was sent. The callback `answered`
    /// receives the pids, or `None` on failure. It runs only after all earlier messages from the node have been
    /// handled.
    pub(super) fn ask_guests(
        &self,
        this: &WeakPart<Self>,
        answered: impl FnOnce(&Self, Option<Vec<Pid>>) + Send + 'static,
    ) -> bool {
        let weak = this.clone();
        let asked = self.link.node().guests_then(move |guests| {
            if let Some(deaths) = weak.upgrade() {
                answered(&deaths, guests.ok());
            }
        });
        asked.is_ok()
    }

    /// Checks that a reconnected node has killed the guests declared lost during the outage. Home blocks requests
    /// from those guests' pids until this check succeeds.
    fn confirm_evictions(&self, this: &WeakPart<Self>) {
        let evicted = self.fencing.fence.evicted();
        if !evicted.is_empty() {
            self.ask_guests(this, move |deaths, guests| {
                if guests.is_some_and(|guests| guests.iter().all(|&pid| deaths.fencing.drains.is_served(pid)))
                {
                    deaths.fencing.fence.forget_evicted(&evicted);
                }
            });
        }
    }

    /// Tells the deputy of a job's first process to close the inherited descriptors that its guest has closed.
    ///
    /// The node must first confirm that the guest still runs. If the guest has died instead, the deputy may need
    /// those descriptors to restart the job.
    fn confirm_closes(&self, this: &WeakPart<Self>, first: &Arc<DeputyEntry>) {
        let job = &first.job_record;
        let Some(journal) = job.recovery.journal() else {
            return;
        };

        let is_due = job
            .recovery
            .closed
            .lock()
            .take_if(|since| since.elapsed() >= EXIT_TIME)
            .is_some();
        if journal.take_closed() {
            job.recovery.closed.lock().get_or_insert_with(Instant::now);
        }

        if !is_due {
            return;
        }

        let (shared, first) = (Arc::clone(journal), Arc::clone(first));
        let release = move |deaths: &Self, guests: Option<Vec<Pid>>| match guests {
            Some(guests) if guests.contains(&first.pid) => {
                deaths
                    .guests
                    .end_on_error(deaths.guests.channels().tell(&first, &ToDeputy::CloseRetained));
            }
            _ => shared.note_closed(),
        };
        if !self.ask_guests(this, release) {
            journal.note_closed();
        }
    }

    /// Reports that a job's first process died of `SIGKILL`, provided that its node still answers. Home withholds
    /// this exit status at first, because the whole node may have died. In that case the job should restart
    /// instead.
    fn confirm_kill(&self, this: &WeakPart<Self>, job: &Job) {
        let exit = match &mut *job.recovery.killed.lock() {
            Some((exit, due)) if *due <= Instant::now() => {
                *due = Instant::now() + KILL_TIME.get();
                *exit
            }
            _ => return,
        };
        self.ask_guests(this, move |deaths, guests| {
            if guests.is_some() {
                deaths.guests.end_on_error(deaths.handle_exit(exit));
            }
        });
    }

    /// Kills guests that have no deputy. This is a safety net, since each deputy's death is normally reported
    /// at once.
    pub(crate) fn kill_orphans(&self, this: &WeakPart<Self>) -> Result<(), SessionError> {
        let weak = this.clone();
        let asked = self.link.node().guests_then(move |guests| {
            let (Some(deaths), Ok(guests)) = (weak.upgrade(), guests) else {
                return;
            };
            // No race: a deputy is registered before its guest exists.
            for pid in guests
                .into_iter()
                .filter(|&pid| deaths.guests.deputy(pid).is_none())
            {
                tracing::warn!(%pid, "killing a guest without a deputy");
                deaths.guests.end_on_error(deaths.link.node().kill(pid));
            }
        });
        match asked {
            Ok(()) | Err(CallError::TooMany) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
