//! Finds the jobs for which a project's daemons may be working.
//!
//! A daemon has outlasted its job, and serves the later ones in its container. Nothing shows which of them has asked it.

use std::sync::Arc;

use super::deputies::DeputyEntry;
use super::job::Job;

/// If `deputy` stands for a project's daemons, returns the running jobs of their container. `all` lists the session's deputies.
pub(crate) fn served_jobs(
    deputy: &DeputyEntry,
    all: impl FnOnce() -> Vec<Arc<DeputyEntry>>,
) -> Option<Vec<Arc<Job>>> {
    let project = deputy
        .job_record
        .project
        .get()
        .filter(|_| deputy.pid != deputy.job)?;
    let is_running = |other: &Arc<DeputyEntry>| {
        other.pid == other.job && other.job_record.project.get() == Some(project) && !other.is_dead()
    };
    let running = all().into_iter().filter(is_running);
    Some(running.map(|other| Arc::clone(&other.job_record)).collect())
}
