//! Decides whether a job could run again if its node failed.

use std::collections::HashMap;
use std::sync::Arc;

use afield_rerun::Severity;

use super::Guests;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::process::undo;

impl Guests {
    /// Returns whether `job` could continue elsewhere if its node failed now. The job would either restart or
    /// resume from a checkpoint.
    pub(crate) fn is_recoverable(&self, job: &Job) -> bool {
        let has_first_deputy = || {
            let first = self.find_deputy(job.pid);
            first.is_some_and(|first| !first.phase().is_ending())
        };
        let can_rerun = job
            .recovery
            .journal()
            .is_some_and(|journal| journal.obstacle().is_none());
        (can_rerun || afield_proto::checkpoint::resume_file(&self.runtime, job.pid).exists())
            && has_first_deputy()
    }

    /// Returns the jobs that have guests on a node.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = Arc<Job>> + use<> {
        let deputies = self.deputies.all().into_iter();
        let jobs: HashMap<_, _> = deputies
            .map(|deputy| (deputy.job, Arc::clone(&deputy.job_record)))
            .collect();
        jobs.into_values()
    }

    /// Returns whether a guest is still on its node and may therefore migrate home. If the guest is gone, the
    /// node may have failed, and the deputy may already be restarting the program.
    ///
    /// If the guest may migrate, this also stops afield from automatically restarting its job after a node
    /// failure.
    pub(crate) fn may_come_home(&self, deputy: &Arc<DeputyEntry>) -> bool {
        self.export.return_trees(&deputy.job_record);

        let is_present = || !self.is_over() && self.deputies.contains(deputy);
        if let Some(journal) = deputy.job_record.recovery.journal().filter(|_| is_present()) {
            let severity = if deputy.pid == deputy.job {
                Severity::Final
            } else {
                Severity::Noticeable
            };
            journal.rule_out(severity, "one of its processes has moved home");
        }
        if let Some(files) = undo::files_of(deputy).filter(|_| is_present()) {
            files.recorder.set_partial();
        }
        is_present()
    }
}
