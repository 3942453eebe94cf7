//! Decides which jobs start again when their node is unreachable or gone.
//!
//! After a few seconds without contact, the agent abandons the guests of restartable jobs, and their deputies
//! start the jobs again. Other jobs wait for the node. [`fencing`] is the mechanism.

use std::time::Duration;

use afield_proto::messages::LossCause;
use afield_rerun::Severity;

use crate::migration::Migrator;
use crate::session::{Session, SessionError, fencing};

/// How long home waits for an unresponsive node before failing a program that cannot be restarted. Applies to
/// programs that `afield run --spread` sent to the node, such as a build's compilers. No user watches them
/// individually, so without this limit the build would hang.
const SPREAD_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Restarts the jobs of an unreachable node, and fails the programs of spread jobs that have waited too long.
pub(crate) fn node_is_silent(
    migrator: &Migrator,
    session: &Session,
    silence: Duration,
) -> Result<(), SessionError> {
    let why = LossCause::Node.with(session.gone(&format!("no contact for {} s", silence.as_secs())));
    for job in fencing::jobs(session) {
        if fencing::is_recoverable(session, &job) {
            fencing::evict_everywhere(session, &job, &why);
        } else if job.supervisor.is_some() && silence >= SPREAD_SILENCE_MAX {
            let deputies = fencing::detach(session, &job);
            migrator.lose_workers(session, &deputies);
            fencing::dismiss(session, &deputies, &why)?;
        }
    }
    Ok(())
}

/// Restarts the jobs of an ended session, unless the user has stopped the agent.
pub(crate) fn session_ended(session: &Session, is_stopped: bool) {
    for job in fencing::jobs(session) {
        if !is_stopped && fencing::is_recoverable(session, &job) {
            fencing::evict_everywhere(session, &job, &LossCause::Node.with(session.close_message()));
        } else if is_stopped && let Some(journal) = job.recovery.journal() {
            journal.rule_out(Severity::Final, "it was ended on request");
        }
    }
}
