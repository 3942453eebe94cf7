//! Decides which changes a job may defer, and ends its delegations of directories.

use std::sync::atomic::Ordering;

use afield_link::deferred::Scope;
use afield_proto::messages::{Holdings, RunRequest};

use super::Export;
use crate::process::job::Job;

impl Export {
    /// Returns which requests a job that is about to start may defer.
    pub(crate) fn deferral_scope(&self, job: &Job, request: &RunRequest) -> Scope {
        // Home cannot tell whether these layers will accept a change, or stop a job before it uses a device.
        let view = &request.view;
        let owns = request
            .holdings
            .as_ref()
            .is_some_and(|it| !it.directories.is_empty());
        let has_other_state =
            view.scratch.is_some() || !view.encrypt.is_empty() || !view.devices.is_empty() && !owns;
        // A build step whose deferred request has failed must get the error itself.
        let is_repeated_step =
            (job.recovery.journal()).is_some_and(|it| it.is_build_step() && it.reruns() > 0);
        let is_alone = job.supervisor.is_none() && allows_owning(self.view());

        if !self.files.deferral.is_enabled() || has_other_state || is_repeated_step {
            Scope::Nothing
        } else if afield_programs::runs_build_step(&request.spawn.program, &request.spawn.arguments) {
            Scope::BuildStep
        } else if let Some(holdings) = request.holdings.as_ref().filter(|_| is_alone) {
            job.holdings.get_or_init(|| holdings.clone());
            match holdings.directories.is_empty() {
                true => Scope::NestedSteps,
                false => Scope::Delegation,
            }
        } else {
            Scope::NestedSteps
        }
    }

    /// Ends a job's delegations before one of its processes moves home, whose changes would look like another process's.
    pub(crate) fn return_trees(&self, job: &Job) {
        if named_trees(job).is_some()
            && !job.has_returned_trees.swap(true, Ordering::SeqCst)
            && let Some(coherence) = self.files.cache.coherence()
            && !coherence.holder.grant().await_return()
        {
            tracing::warn!(
                "{} has not returned the files of job {}",
                self.link.name(),
                job.pid
            );
        }

        // The process keeps its open files, through which it would lock without breaking a lease.
        if named_trees(job).is_some() {
            self.files.open_files.lock_leases.recall_all();
        }
    }
}

pub(crate) fn named_trees(job: &Job) -> Option<&Holdings> {
    job.holdings
        .get()
        .filter(|holdings| !holdings.directories.is_empty())
}

/// Returns whether `--own` has an effect on a job with this view.
fn allows_owning(view: &afield_view::View) -> bool {
    !view.has_layers()
}
