//! Decides which jobs start again when their node is unreachable or gone.
//!
//! After a few seconds without contact, the agent abandons the guests of restartable jobs, and their deputies
//! start the jobs again. Other jobs wait for the node. [`Deaths`](crate::session::deaths::Deaths) is the mechanism.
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
use crate::session::{Session, SessionError};

/// How long home waits for an unresponsive node before failing a program that cannot be restarted. Applies to
/// programs that `afield run --spread` sent to the node, such as a build's compilers. No user watches them
/// individually, so without this limit the build would hang.
const SPREAD_SILENCE_MAX: Duration = Duration::from_mins(1);

/// The node may have noticed the loss of the connection this much later than home.
const EXPIRY_DELAY: Duration = Duration::from_secs(7);

/// Restarts the jobs of an unreachable node, and fails those that have waited too long.
pub(crate) fn node_is_silent(
    migrator: &Migrator,
    session: &Session,
    silence: Duration,
) -> Result<(), SessionError> {
    let why = LossCause::Node.with(
        session
            .outages
            .gone(&format!("no contact for {}", format_duration(silence))),
    );
    let is_spread_overdue = silence >= SPREAD_SILENCE_MAX && session.outages.contact().time_awake().is_none();
    let expiry = expiry(session.link.welcome(), session.link.writer())
        .map(|why| LossCause::Node.with(session.outages.gone(&why)));

    for job in session.guests.jobs() {
        let is_step = job
            .recovery
            .journal()
            .is_some_and(|journal| journal.is_build_step());
        let failure = match job.supervisor {
            Some(_) if is_spread_overdue => Some(&why),
            _ => expiry.as_ref().filter(|_| !has_terminal(&job)),
        };

        if session.guests.is_recoverable(&job) {
            if is_step || !session.outages.contact().is_waking() {
                session.deaths.evict_everywhere(&job, &why);
            }
        } else if let Some(why) = failure {
            let deputies = session.deaths.detach(&job);
            migrator.lose_workers(session.link.name(), &deputies);
            session.deaths.dismiss_lost(&deputies, why)?;
        }
    }

    if expiry.is_some() && session.guests.deputies().count() == 0 {
        session.guests.ending().end(&SessionError::Abandoned);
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
    for job in session.guests.jobs() {
        if !is_stopped && session.guests.is_recoverable(&job) {
            session
                .deaths
                .evict_everywhere(&job, &LossCause::Node.with(session.outages.close_message()));
        } else if is_stopped && let Some(journal) = job.recovery.journal() {
            journal.rule_out(Severity::Final, "it was ended on request");
        }
    }
}
