//! Lets a job's node predict its changes to files for as long as the job can run again, and starts the job again
//! if a prediction is wrong ([`afield_link::deferred`]).

use std::os::fd::AsFd;
use std::sync::Arc;

use afield_home_sys::thread::lock;
use afield_proto::messages::{LossCause, RunRequest, ToDeputy};
use afield_rerun::Journal;

use super::requests::requester_pid;
use super::{Session, SessionError, fencing};
use crate::process::deputies::DeputyEntry;
use crate::process::job::Speculation;

/// Number of processes on a node from which further jobs get no journal for speculation alone. Each takes one of
/// the agent's descriptors.
const DEPUTIES_MAX: usize = 64;

/// Prepares for the start of a job. One that is not restartable gets a journal all the same, which lasts until
/// its first effect other than a change to files.
pub(super) fn prepare(
    session: &Session,
    first: &DeputyEntry,
    request: &RunRequest,
) -> Result<(), SessionError> {
    let (job, view) = (&first.job_record.recovery, &request.view);
    if let Some(journal) = job.journal() {
        let parents = journal.leftovers().into_iter();
        let guards = parents.filter_map(|path| session.files.deferral.stop_caching(path.parent()?));
        lock(&job.uncached).extend(guards);
    }

    // No undo log covers the state of these layers, or of a device.
    let has_other_state = view.scratch.is_some() || !view.encrypt.is_empty() || !view.devices.is_empty();
    if !session.files.deferral.is_enabled() || has_other_state {
        return Ok(());
    }

    if job.journal().is_none() && session.deputies.count() < DEPUTIES_MAX {
        let created = Journal::for_speculation().and_then(|journal| {
            let file = journal.as_fd().try_clone_to_owned()?;
            Ok((journal, file))
        });
        match created {
            Ok((journal, file)) => {
                job.record_in(Some(journal));
                first.send_message(0, &ToDeputy::Journal, Some(file))?;
            }
            Err(error) => tracing::debug!(pid = %first.pid, %error, "the job gets no journal"),
        }
    }
    *lock(&job.speculation) = Speculation::Possible;
    Ok(())
}

/// Tells the node that the job of `deputy` may predict, unless it knows or that is not so. Call before replying
/// to one of the job's file requests: a job that makes none costs no message.
pub(super) fn grant(session: &Session, deputy: &DeputyEntry) -> Result<(), SessionError> {
    let job = &deputy.job_record.recovery;
    let mut stage = lock(&job.speculation);
    if *stage == Speculation::Possible && job.journal().is_some_and(|journal| journal.may_speculate()) {
        *stage = Speculation::Granted;
        session.node.speculate(deputy.job, true)?;
    }
    Ok(())
}

/// Stops the job of `deputy` from predicting if it can no longer run again unnoticed. Call before sending
/// anything by which one of its guests learns of an effect.
pub(super) fn review(session: &Session, deputy: &DeputyEntry) -> Result<(), SessionError> {
    let job = &deputy.job_record.recovery;
    let mut stage = lock(&job.speculation);
    if *stage == Speculation::Granted && !job.journal().is_some_and(|journal| journal.may_speculate()) {
        *stage = Speculation::Over;
        session.node.speculate(deputy.job, false)?;
    }
    Ok(())
}

/// Compares home's `reply` to a FUSE request with what the node has told the guest. If they differ, the job is cut
/// off before anything that depends on the prediction takes effect, and starts again.
pub(super) fn check(session: &Arc<Session>, request: &[u8], reply: &[u8]) {
    let Some(why) = session.files.deferral.check_prediction(request, reply) else {
        return;
    };
    let pid = requester_pid(request);
    let Some(deputy) = session.deputy(pid).filter(|deputy| !deputy.is_dead()) else {
        return;
    };

    let job = &deputy.job_record;
    let why = format!("{why}, after its node had reported success");
    match job
        .recovery
        .journal()
        .filter(|journal| journal.can_hide_misprediction())
    {
        Some(journal) if session.deputy(job.pid).is_some() => {
            journal.note_misprediction();
            fencing::evict_everywhere(session, job, &LossCause::Misprediction.with(why));
        }
        _ => fencing::end_job_of(session, pid, &format!("{why}; the job was ended at this point")),
    }
}
