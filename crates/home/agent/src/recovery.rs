//! Decides which jobs start again when their node is unreachable or gone.
//!
//! After a few seconds without contact, the agent abandons the guests of restartable jobs, and their deputies
//! start the jobs again. Other jobs wait for the node. [`fencing`] is the mechanism.
//!
//! If home has slept, the node has probably computed on, so home first waits for its own network.

use std::time::Duration;

use afield_link::outage::format_duration;
use afield_link::stream::Writer;
use afield_link::wire::Welcome;
use afield_linux::proc::Stat;
use afield_proto::messages::LossCause;
use afield_rerun::Severity;

use crate::migration::Migrator;
use crate::process::job::Job;
use crate::session::deaths::fencing;
use crate::session::{Session, SessionError};

/// How long home waits for an unresponsive node before failing a program that cannot be restarted. Applies to
/// programs that `afield run --spread` sent to the node, such as a build's compilers. No user watches them
/// individually, so without this limit the build would hang.
const SPREAD_SILENCE_MAX: Duration = Duration::from_secs(60);

/// The node may have noticed the loss of the connection this much later than home.
const EXPIRY_DELAY: Duration = Duration::from_secs(7);

/// Restarts the jobs of an unreachable node, and fails those that have waited too long.
pub(crate) fn node_is_silent(
    migrator: &Migrator,
    session: &Session,
    silence: Duration,
) -> Result<(), SessionError> {
    let why = LossCause::Node.with(session.gone(&format!("no contact for {}", format_duration(silence))));
    let is_spread_overdue = silence >= SPREAD_SILENCE_MAX && session.contact.time_awake().is_none();
    let expiry =
        expiry(&session.welcome, &session.writer).map(|why| LossCause::Node.with(session.gone(&why)));

    for job in fencing::jobs(&session.deputies) {
        let is_step = job
            .recovery
            .journal()
            .is_some_and(|journal| journal.is_build_step());
        let failure = match job.supervisor {
            Some(_) if is_spread_overdue => Some(&why),
            _ => expiry.as_ref().filter(|_| !has_terminal(&job)),
        };

        if session.recovery.is_recoverable(&job) {
            if is_step || !session.contact.is_waking() {
                fencing::evict_everywhere(session, &job, &why);
            }
        } else if let Some(why) = failure {
            let deputies = fencing::detach(session, &job);
            migrator.lose_workers(&session.name, &deputies);
            fencing::dismiss(session, &deputies, why)?;
        }
    }

    if expiry.is_some() && session.deputies.count() == 0 {
        session.ending.end(&SessionError::Abandoned);
    }
    Ok(())
}

/// Returns the message for an outage that has outlasted the node's grace period. The guests are gone then, unless the node
/// has been asleep itself.
fn expiry(welcome: &Welcome, writer: &Writer) -> Option<String> {
    let (status, grace) = (writer.status()?, welcome.outage.grace?);
    let cause = afield_link::wire::presentable(&status.cause?);
    (status.down? > grace.saturating_add(EXPIRY_DELAY))
        .then(|| format!("no connection for {}: {cause}", format_duration(grace)))
}

fn has_terminal(job: &Job) -> bool {
    const TERMINAL_FIELD: usize = 7;
    Stat::of(job.pid).is_ok_and(|stat| {
        stat.field::<i64>(TERMINAL_FIELD)
            .is_some_and(|device| device != 0)
    })
}

/// Restarts the jobs of an ended session, unless the user has stopped the agent.
pub(crate) fn session_ended(session: &Session, is_stopped: bool) {
    for job in fencing::jobs(&session.deputies) {
        if !is_stopped && session.recovery.is_recoverable(&job) {
            fencing::evict_everywhere(session, &job, &LossCause::Node.with(session.close_message()));
        } else if is_stopped && let Some(journal) = job.recovery.journal() {
            journal.rule_out(Severity::Final, "it was ended on request");
        }
    }
}
