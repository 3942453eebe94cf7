//! Cuts the guests of a job off from home, so that the job can fail or start again.

use std::sync::Arc;
use std::time::Instant;

use afield_coordination::events::Kind;
use afield_life::home::DEBT_TIME_MAX;
use afield_linux::Pid;
use afield_proto::messages::{LossCause, Lost, ToDeputy};
use afield_rerun::Severity;

use super::Deaths;
use super::shutdown::SHUTDOWN_TIMEOUT;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::error::SessionError;

impl Deaths {
    /// Disconnects all of a job's guests from home, so that the job can restart after this node has failed. The reason
    /// is logged.
    pub(crate) fn evict_everywhere(&self, job: &Arc<Job>, reason: &Lost) {
        self.reports
            .journal()
            .record(Kind::Link, job.pid, format!("starts again: {}", reason.why));
        self.end_everywhere(job, reason);
    }

    /// Ends the job of guest `pid` because a write has failed, unless the guest has been killed.
    pub(crate) fn end_job_of(&self, pid: Pid, why: &str) {
        if let Some(writer) = self.guests.deputy(pid) {
            self.end_neighbours(&writer.job_record, why);
        }

        if let Some(deputy) = self.guests.deputy(pid).filter(|deputy| !deputy.is_dead()) {
            self.reports
                .journal()
                .record(Kind::Link, deputy.job, why.to_owned());
            self.report_without_first(&deputy, why);
            self.end_everywhere(&deputy.job_record, &LossCause::FailedWrite.with(why));
        }
    }

    /// Ends the other running jobs in the container of a job whose write has failed. The writer may be a server that has just reported
    /// success to any of them.
    fn end_neighbours(&self, writer: &Job, why: &str) {
        let Some(project) = writer.project.get() else {
            return;
        };

        let mut running = self.guests.all_deputies();
        running.retain(|other| {
            other.pid == other.job
                && other.job != writer.pid
                && other.job_record.project.get() == Some(project)
                && !other.is_dead()
                && !other.phase().is_ending()
        });
        let why = format!(
            "a process in the project's container, which may have been working for this job, has failed: {why}"
        );
        for deputy in running {
            self.reports.journal().record(Kind::Link, deputy.job, why.clone());
            self.end_everywhere(&deputy.job_record, &LossCause::FailedWrite.with(&why));
        }
    }

    /// Disconnects all of a job's guests from home, on every node. Then notifies their deputies that the guests
    /// are lost.
    fn end_everywhere(&self, job: &Arc<Job>, reason: &Lost) {
        let all = self.peers.all();
        let others = all
            .iter()
            .map(|peer| &**peer)
            .filter(|peer| peer.link.number() != self.link.number());

        // The first deputy examines the job's files, so it may only be notified when no node can change them.
        let detached: Vec<_> = others
            .chain([self])
            .map(|deaths| (deaths, deaths.detach(job)))
            .collect();
        for (deaths, deputies) in detached {
            deaths.guests.end_on_error(deaths.dismiss_lost(&deputies, reason));
        }
    }

    /// Unregisters and returns the deputies of a job's guests on this node. Afterwards, home rejects all requests from
    /// those guests, including requests already in flight.
    pub(crate) fn detach(&self, job: &Arc<Job>) -> Vec<Arc<DeputyEntry>> {
        self.drains().abandon(&self.link, self.export.files(), job.pid);
        let mut deputies = self.guests.all_deputies();
        deputies.retain(|deputy| Arc::ptr_eq(&deputy.job_record, job));
        if deputies.is_empty() {
            return deputies;
        }

        let mut pids = job.recovery.pids.lock().clone();
        for deputy in &deputies {
            pids.insert(deputy.pid);
            self.fencing.fence.exclude(deputy.pid);
            self.guests.streams().discard(deputy.pid);
            self.unregister_this(deputy);
        }

        self.guests.serving().wait_idle(Instant::now() + SHUTDOWN_TIMEOUT);
        if !self.fencing.await_changes(&pids, DEBT_TIME_MAX)
            && let Some(journal) = job.recovery.journal()
        {
            journal.rule_out(Severity::Final, "one of its writes is stalled at home");
        }
        job.recovery.note_loss();
        for pid in pids.into_iter().filter(|&pid| self.guests.deputy(pid).is_none()) {
            self.fencing.fence.evict(pid, self.export.files());
        }
        deputies
    }

    /// Notifies `deputies` that their guests are lost. The deputies must already be unregistered. If the node
    /// reconnects, it is asked to kill those guests.
    pub(crate) fn dismiss_lost(
        &self,
        deputies: &[Arc<DeputyEntry>],
        reason: &Lost,
    ) -> Result<(), SessionError> {
        for deputy in deputies {
            deputy.open_exit_gate();
            deputy.turn_away(&ToDeputy::SessionEnded(reason.clone()));
            let _ = rustix::net::shutdown(deputy.channel(), rustix::net::Shutdown::Both);
        }
        deputies
            .iter()
            .try_for_each(|deputy| self.handle_deputy_death(deputy))
    }

    /// Tells the user `why` the job of `guest` is about to be ended, if its first process is no longer a guest.
    pub(super) fn report_without_first(&self, guest: &Arc<DeputyEntry>, why: &str) {
        let job = &guest.job_record;
        let first = self.guests.find_deputy(job.pid);
        if first.is_some_and(|first| first.pid == guest.pid || !first.phase().is_ending())
            || job.native_first.get().is_some_and(|first| first.0(why))
        {
            return;
        }

        if let Some(&stderr) = job.recovery.stderr.get() {
            self.guests.end_on_error(
                self.guests
                    .channels()
                    .tell(guest, &ToDeputy::NoticeTo(stderr, why.to_owned())),
            );
        }
        // A daemon has closed that.
        self.outages
            .announce_failure(&format!("job {} has failed in the background: {why}", job.pid));
    }
}
