//! Finds the undo log of a process whose job has periodic checkpoints.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use afield_checkpoint::tree;
use afield_linux::Pid;
use afield_rerun::files::{ChangeRecorder, DeputyFiles};
use afield_sync::Mutex;

use super::deputies::DeputyEntry;

type Jobs = Mutex<BTreeMap<Pid, Weak<DeputyFiles>>>;

/// The jobs, by the pid of their first process. Global, because a job's guests may be in any session.
static ROOTS: Jobs = Mutex::new(BTreeMap::new());

/// The job of each recent guest; a dangling entry means none. A guest's requests may outlast its deputy.
static MEMBERS: Jobs = Mutex::new(BTreeMap::new());

/// Assigns process `pid` and its descendants to `job`.
pub(crate) fn begin(pid: Pid, job: &Arc<DeputyFiles>) {
    MEMBERS.lock().retain(|_, job| job.strong_count() > 0);
    ROOTS.lock().insert(pid, Arc::downgrade(job));
}

/// Call when the job's first process has ended. Its remaining guests keep the log.
pub(crate) fn end(job: &Arc<DeputyFiles>) {
    ROOTS.lock().retain(|_, other| other.as_ptr() != Arc::as_ptr(job));
}

fn by_ancestry(pid: Pid) -> Option<Arc<DeputyFiles>> {
    let first = (!ROOTS.lock().is_empty()).then_some(pid);
    std::iter::successors(first, |pid| tree::parent(*pid)).find_map(|pid| ROOTS.lock().get(&pid)?.upgrade())
}

/// Registers a new guest, and returns its job's files if they are logged.
pub(crate) fn admit(deputy: &DeputyEntry) -> Option<&Arc<DeputyFiles>> {
    let job = deputy
        .job_record
        .recovery
        .checkpointed
        .get_or_init(|| by_ancestry(deputy.pid));
    match job.is_none() && ROOTS.lock().is_empty() {
        true => MEMBERS.lock().remove(&deputy.pid),
        false => MEMBERS
            .lock()
            .insert(deputy.pid, job.as_ref().map(Arc::downgrade).unwrap_or_default()),
    };
    job.as_ref()
}

pub(crate) fn files_of(deputy: &DeputyEntry) -> Option<&Arc<DeputyFiles>> {
    deputy.job_record.recovery.checkpointed.get()?.as_ref()
}

pub(crate) fn recorder_of(pid: Pid) -> Option<Arc<ChangeRecorder>> {
    let known = MEMBERS.lock().get(&pid).map(Weak::upgrade);
    // A process that leaves home reopens its files before it is registered.
    known
        .unwrap_or_else(|| by_ancestry(pid))
        .map(|job| Arc::clone(&job.recorder))
}
