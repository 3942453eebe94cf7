//! Evicts guests from a node that is short of memory. A guest migrates to another node if one has enough free
//! memory, or else home; as a last resort it is swapped out to home's disk.
//!
//! A machine has enough if its free memory, less its reserve, covers the guest's size and a margin.
//! [`afield_sched::memory`] decides both amounts.

use std::sync::Arc;
use std::time::Duration;

use afield_coordination::events;
use afield_home_sys::thread::spawn;
use afield_linux::Pid;
use afield_rpc::Answer;

use super::refuges::Refuges;
use super::{Migrator, MoveError, swap};
use crate::process::deputies::DeputyEntry;
use crate::session::Session;
use crate::session::guests::deputy_table::DeputyTable;

/// Interval between checks for termination signals sent to a swapped-out guest.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Range of delays between attempts to resume a swapped-out guest, in units of `POLL_INTERVAL`. Each attempt
/// searches for a machine with enough memory. The delay grows by one unit after each failure.
const POLLS_PER_SEARCH: std::ops::Range<u32> = 5..150;

/// Handles a node's request to free memory by removing guest `pid`, which uses `bytes`. A background thread
/// migrates the guest or swaps it out to home's disk, and replies with the outcome.
pub(crate) fn evict(
    migrator: &Arc<Migrator>,
    session: &Arc<Session>,
    pid: Pid,
    bytes: u64,
    answer: Answer<Result<(), String>>,
) {
    // Dropping `answer` reports a failure to the node.
    let Some(deputy) = session.guests.deputy(pid) else {
        return;
    };
    {
        let swap = &mut deputy.status.lock().mobility.swap;
        if std::mem::replace(&mut swap.is_evicted, true) {
            return;
        }
        swap.is_interrupted = false;
    }

    let (migrator, session) = (Arc::clone(migrator), Arc::clone(session));
    let guest = Arc::clone(&deputy);
    let started = spawn("evict", move || {
        let mut answer = Some(answer);
        let mut reply = |result: Result<(), MoveError>| {
            if let Some(answer) = answer.take() {
                deputy.status.lock().mobility.swap.is_evicted = false;
                let _ = answer.send(&result.map_err(|error| error.to_string()));
            }
        };
        let tell = |outcome: &str| {
            let text = format!(
                "node {} is short of memory: process {pid} ({} MiB) {outcome}",
                session.link.name(),
                bytes >> 20
            );
            // A job that makes no progress must say why even if it has no terminal.
            match swap::file_of(&deputy).and(session.guests.deputy(deputy.job)) {
                Some(_) => drop(session.guests.notices().notice_once(pid, text.clone())),
                None => migrator.notify_job(deputy.job, &text),
            }
            session.reports.journal().record(events::Kind::Place, pid, text);
        };

        match Refuges::find(&migrator, &session).move_anywhere(pid, bytes, false, || reply(Ok(()))) {
            Ok(to) => {
                reply(Ok(()));
                tell(&format!("has moved to {to}"));
            }
            // Its shared memory alone is too large.
            Err(why) if swap::file_of(&deputy).is_some() => reply(Err(why)),
            Err(_) if session.guests.deputy(pid).is_none() => reply(Ok(())),
            Err(why) => {
                reply(swap::swap_out(&migrator, pid).map(drop));
                if swap::file_of(&deputy).is_some() {
                    tell(&format!(
                        "is frozen to disk until a machine can take it, or until `afield thaw {pid}`: {why}"
                    ));
                    await_memory(&migrator, session.guests.deputies(), &deputy);
                }
            }
        }
    });

    if let Err(error) = started {
        tracing::warn!(%pid, "it cannot be evicted: {error}");
        guest.status.lock().mobility.swap.is_evicted = false;
    }
}

/// Waits until some machine has enough memory for a guest that is swapped out to home's disk, then resumes
/// the guest there.
fn await_memory(migrator: &Arc<Migrator>, deputies: &DeputyTable, deputy: &Arc<DeputyEntry>) {
    for polls in POLLS_PER_SEARCH.chain(std::iter::repeat(POLLS_PER_SEARCH.end)) {
        let is_interrupted = (0..polls).any(|_| {
            std::thread::sleep(POLL_INTERVAL);
            std::mem::take(&mut deputy.status.lock().mobility.swap.is_interrupted)
        });
        if swap::file_of(deputy).is_none() || !deputies.contains(deputy) {
            return;
        }
        if (is_interrupted || migrator.frozen.job_of(deputy.pid).is_none())
            && let Ok(Some(machine)) = swap::resume(migrator, deputy.pid, is_interrupted)
        {
            return migrator.notify_job(
                deputy.job,
                &format!("process {} continues on {machine}", deputy.pid),
            );
        }
    }
}
