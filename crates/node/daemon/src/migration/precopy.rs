//! Pre-copy on the source: sends a guest's memory in rounds while it runs, so that it is paused only for the
//! pages it dirtied last.

use std::sync::Arc;
use std::time::Instant;

use afield_guests::GuestThread;
use afield_image::{Image, SleepSamples, Throttle, Tracking};
use afield_intercept::sockets::promotion::acquire_guard;
use afield_link::migration::{PrecopyStart, Refusal};
use afield_linux::Pid;
use afield_rpc::Answer;
use afield_sync::mpsc::Receiver;

use super::departure::{self, DepartingGuest, PAUSE_TIMEOUT, capture, pause_guest, stay};
use super::descriptors::{self, Table};
use super::{Moves, Step, common, reply};

/// Sends a running guest's memory to home in pre-copy rounds. Home requests each round, and finally has the
/// guest [stopped for the last transfer](departure).
pub(super) fn send(
    moves: &Moves,
    pid: Pid,
    steps: &Receiver<Step>,
    answer: Answer<Result<PrecopyStart, Refusal>>,
) {
    afield_linux::process::keep_freed_memory();
    let mut tracking = match begin(moves, pid) {
        Ok((described, tracking)) => {
            reply(answer, &Ok(described));
            tracking
        }
        Err(refusal) => return reply(answer, &Err(refusal)),
    };
    let (mut pages, mut piece) = (None, Vec::new());
    // Whether the pages go to a checkpoint file, which also takes those of new mappings.
    let mut is_periodic = false;
    let mut throttle = None;
    for step in steps {
        if !matches!(step, Step::Pages(_)) {
            throttle = None;
        }

        match step {
            Step::Round(answer) => {
                let begun = tracking.round().map(|round| pages = Some(round));
                let begun = begun.map_err(|error| format!("its memory: {}", Refusal::from(error)));
                reply(answer, &begun);
            }
            Step::NextRound(helpful, answer) => {
                let helps = tracking.dirty_bytes().is_ok_and(|bytes| helpful.contains(&bytes));
                let next = |image: Image| match is_periodic {
                    true => tracking.extend(&image),
                    false => tracking.next_round(),
                };
                // If the guest cannot be stopped now, the final stop retries or reports that.
                let begun = match helps.then(|| while_stopped(moves, pid, next)) {
                    Some(Ok((Ok(round), pause_ns))) => {
                        pages = Some(round);
                        Ok(Some(pause_ns))
                    }
                    Some(Ok((Err(error), _))) => Err(format!("its memory: {}", Refusal::from(error))),
                    _ => Ok(None),
                };
                reply(answer, &begun);
            }
            Step::Pages(answer) => {
                let sent = match &mut pages {
                    Some(pages) => departure::send(&moves.supervisor.context, pid, pages, &mut piece),
                    None => Ok(0),
                };
                if let (Ok(bytes @ 1..), false) = (&sent, is_periodic) {
                    throttle
                        .get_or_insert_with(|| start_throttle(moves, pid, &tracking))
                        .record(*bytes as usize);
                }
                reply(answer, &sent);
            }
            Step::Depart(answer) => {
                pages = None;
                match departure::depart(moves, pid, Some(tracking), steps, answer) {
                    Some((kept, is_new)) => (tracking, is_periodic) = (kept, is_periodic || is_new),
                    None => return,
                }
            }
            Step::Stay => return,
            other => other.refuse("its memory is being pre-copied"),
        }
    }
}

/// Slows a guest down for the current round, if it writes too fast.
fn start_throttle(moves: &Moves, pid: Pid, tracking: &Tracking) -> Throttle {
    let supervisor = Arc::clone(&moves.supervisor);
    tracking.throttle(move |threads, wait| {
        let stopped = supervisor
            .tracer
            .run(move |tracer| tracer.tracees.throttle(pid, threads));
        wait();
        let resumed = supervisor
            .tracer
            .run(move |tracer| tracer.tracees.end_throttle(pid));
        if let Err(refusal) = stopped.and(resumed) {
            tracing::debug!("throttling {pid}: {refusal}");
        }
    })
}

/// Briefly stops a guest to checkpoint it and start tracking its dirty pages.
fn begin(moves: &Moves, pid: Pid) -> Result<(PrecopyStart, Tracking), Refusal> {
    let supervisor = &moves.supervisor;
    let guest = DepartingGuest::from_registry(&supervisor.context, &supervisor.tree, pid)?;
    common::promote_descriptors(
        &supervisor.calls,
        &supervisor.sockets.promotions,
        GuestThread {
            tid: guest.leader,
            pid,
        },
    )?;
    let track = |image: Image| {
        supervisor
            .tracer
            .run(move |tracer| (tracer.migrations.track(pid, &image), image))
    };
    let (tracked, pause_ns) = while_stopped(moves, pid, track)?;
    let (tracking, image) = tracked?;
    let tracking = tracking?;
    if image.files.iter().any(|file| file.memory)
        && !super::sharing::deferred(
            &supervisor.context,
            &supervisor.tree,
            GuestThread {
                tid: guest.leader,
                pid,
            },
        )
        .is_empty()
    {
        return Err(Refusal::new("it has descriptors of shared memory"));
    }
    let open = Table {
        descriptors: descriptors::with_offsets_at_home(&supervisor.tree, &supervisor.proxies, guest.leader)?,
        ..Table::default()
    };
    let guest = guest.describe(&supervisor.proxies, &image, open)?;
    Ok((PrecopyStart { guest, pause_ns }, tracking))
}

/// Stops a guest, passes its checkpoint image to `work`, and resumes the guest. Returns the result of `work`
/// and how long the guest was stopped, in nanoseconds.
fn while_stopped<T>(moves: &Moves, pid: Pid, work: impl FnOnce(Image) -> T) -> Result<(T, u64), Refusal> {
    let supervisor = &moves.supervisor;
    let leader = supervisor.context.guests.leader_of(pid).ok_or("it has ended")?;
    let turn = acquire_guard(&supervisor.calls, &supervisor.sockets.promotions, PAUSE_TIMEOUT)
        .ok_or_else(|| Refusal::temporary("other guests' descriptors are being replaced"))?;
    moves.set_priority_boost(pid, true);
    let sleepers = Arc::new(SleepSamples::sample(leader));
    let begun = Instant::now();
    let result = pause_guest(&turn, pid)
        .and_then(|()| capture(&supervisor.calls, GuestThread { tid: leader, pid }, &sleepers))
        .map(work);
    drop(turn);
    stay(moves, pid);
    Ok((result?, begun.elapsed().as_nanos() as u64))
}
