//! The source side of a migration: stops and checkpoints a guest, and kills the local copy once it runs
//! elsewhere.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_context::Context;
use afield_fuse_server::drain_requests;
use afield_fuse_server::mapped;
use afield_guests::GuestThread;
use afield_guests::sys::credentials;
use afield_image::{Image, Pages, SleepSamples, Tracking};
use afield_intercept::sockets::promotion::{QuiesceGuard, acquire_guard};
use afield_intercept::{Calls, waits};
use afield_link::frame::Kind;
use afield_link::migration::{CHUNK_BYTES_MAX, MovedGuest, Refusal, SwapStep};
use afield_link::wire::{DeviceNumbers, Spawn};
use afield_linux::Pid;
use afield_linux::proc::{Status, limits_of};
use afield_proxies::Proxies;
use afield_rpc::Answer;
use afield_sync::mpsc::Receiver;
use afield_trace::{CaptureError, Handle};
use afield_tree::Tree;
use tracing::debug;

use super::descriptors::{self, Table};
use super::{Moves, Step, common, reply, sharing};

/// Timeout for a guest's threads to stop.
pub(super) const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial polling interval while waiting for a migrating guest's threads to stop.
pub(super) const POLL_INTERVAL_MIN: Duration = Duration::from_micros(100);
pub(super) const POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);

/// Stops a guest and migrates it off this node, following home's commands in `steps`. If the guest's memory
/// was copied in advance, `precopy` tracks the pages dirtied since.
///
/// Returns `Some` if the guest resumes on this node and its dirty pages are still tracked. The `bool` is true
/// if home only wanted a periodic checkpoint, and false if the migration failed for a temporary reason.
pub(super) fn depart(
    moves: &Moves,
    pid: Pid,
    mut precopy: Option<Tracking>,
    steps: &Receiver<Step>,
    answer: Answer<Result<MovedGuest, Refusal>>,
) -> Option<(Tracking, bool)> {
    // Guest memory is sent in large frames.
    afield_linux::process::keep_freed_memory();
    let files = &moves.files;
    let _departure = match files.retained().begin_departure(files) {
        Ok(departure) => departure,
        Err(error) => {
            let why = format!("the temporary files on its node cannot be copied home: {error}");
            reply(answer, &Err(Refusal::new(why)));
            return None;
        }
    };
    let (mut pages, image, given, guest) = match leave(moves, pid, &mut precopy) {
        Ok(Captured { guest, pages, image }) => {
            let given: Vec<u32> = guest.spawn.descriptors.iter().map(|open| open.number).collect();
            reply(answer, &Ok(guest.clone()));
            (pages, image, given, guest)
        }
        Err(refusal) => {
            stay(moves, pid);
            let precopy = precopy.filter(|_| refusal.is_temporary);
            reply(answer, &Err(refusal));
            return precopy.map(|tracking| (tracking, false));
        }
    };
    let mut piece = Vec::new();
    // The channel closes if home kills the guest because its deputy is gone.
    for step in steps {
        match step {
            Step::Pages(answer) => reply(
                answer,
                &send(&moves.supervisor.context, pid, &mut pages, &mut piece),
            ),
            Step::Shared(group, answer) => {
                let shared = sharing::describe(
                    &moves.supervisor.context,
                    &moves.supervisor.tree,
                    pid,
                    &group,
                    &image,
                    &given,
                    &mut pages,
                );
                reply(answer, &shared);
            }
            Step::Stay => {
                stay(moves, pid);
                break;
            }
            Step::Swap(SwapStep::Save, answer) => {
                super::swap::serve(moves, (&guest, &image), steps, answer);
                break;
            }
            Step::Round(answer) => {
                let leader = moves.supervisor.context.guests.leader_of(pid);
                let resumed = leader.and_then(|leader| Tracking::resume(leader, pages, &image));
                let begin = || {
                    moves
                        .supervisor
                        .tracer
                        .run(move |tracer| tracer.migrations.track(pid, &image))?
                        .map_err(String::from)
                };
                let tracking: Result<Tracking, String> = resumed.map_or_else(begin, Ok);
                stay(moves, pid);
                reply(answer, &tracking.as_ref().map(|_| ()).map_err(String::clone));
                return tracking.ok().map(|tracking| (tracking, true));
            }
            Step::Departed => {
                end(&moves.supervisor.context, &moves.supervisor.tracer, pid);
                moves.set_priority_boost(pid, false);
                break;
            }
            other => other.refuse("it is leaving"),
        }
    }
    None
}

/// Sends home the next chunk of a guest's memory. Returns the chunk's length in bytes, or 0 if no pages
/// remain.
pub(super) fn send(
    context: &Context,
    pid: Pid,
    pages: &mut Pages,
    piece: &mut Vec<u8>,
) -> Result<u32, String> {
    let there = pages.next(CHUNK_BYTES_MAX, piece);
    if !there.map_err(|error| format!("reading its memory: {}", Refusal::from(error)))? {
        return Ok(0);
    }
    let sent = context.writer.write_frame(Kind::Memory, pid.into(), &[piece]);
    sent.map_err(|error| error.to_string())?;
    Ok(piece.len() as u32)
}

/// Resumes a stopped guest on this node.
pub(super) fn stay(moves: &Moves, pid: Pid) {
    let supervisor = &moves.supervisor;
    supervisor.context.guests.lock().set_departing(pid, false);
    if let Err(refusal) = supervisor
        .tracer
        .run(move |tracer| tracer.migrations.resume_captured(&mut tracer.tracees, pid))
    {
        debug!("{pid} stays: {refusal}");
    }
    moves.set_priority_boost(pid, false);
}

/// Kills the process that a guest has left on this node after migrating away. The deputy's descriptors at
/// home stay open.
pub(super) fn end(context: &Context, tracer: &Handle, pid: Pid) {
    sharing::disown_mutexes(&context.guests, pid);
    if let Err(refusal) = tracer.run(move |tracer| tracer.migrations.end_copy(&mut tracer.tracees, pid)) {
        debug!("{pid} has left: {refusal}");
    }
}

/// A migrating guest's IDs, signal settings and device numbers, copied from the node's table of guests.
#[derive(Debug, Clone)]
pub(super) struct DepartingGuest {
    pub pid: Pid,
    pub leader: Pid,
    of_children: (bool, u32),
    death_signal: bool,
    devices: DeviceNumbers,
}

impl DepartingGuest {
    pub(super) fn from_registry(context: &Context, tree: &Tree, pid: Pid) -> Result<Self, Refusal> {
        let register = context.guests.lock();
        let process = register.process(pid).filter(|process| process.executed);
        let process = process.ok_or_else(|| Refusal::temporary("it has not started yet, or has ended"))?;
        Ok(Self {
            pid,
            leader: process.leader,
            of_children: (process.sigchld.ignored, process.sigchld.flags),
            death_signal: process.death_signal,
            devices: process
                .devices
                .clone()
                .unwrap_or_else(|| tree.mounts.device_numbers()),
        })
    }

    /// Builds the message from which another machine restores a migrating guest: its checkpoint image,
    /// descriptors, mapped files and process settings.
    pub(super) fn describe(
        &self,
        proxies: &Proxies,
        image: &Image,
        open: Table,
    ) -> Result<MovedGuest, Refusal> {
        let files = image.files.iter().filter(|file| !file.memory);
        let mapped = files.map(|file| sharing::mapped_file(proxies, file));
        Ok(MovedGuest {
            spawn: Spawn {
                pid: self.pid,
                program: Vec::new(),
                arguments: Vec::new(),
                environment: Vec::new(),
                directory: Vec::new(),
                umask: Status::of(self.leader)?.umask().unwrap_or(0o022),
                limits: limits_of(self.leader)?,
                ignored: 0,
                blocked: 0,
                ids: [0; 6],
                ipc_owner: credentials::owns_ipc(self.leader),
                childless: false,
                clocks_ns: [0; 2],
                clock_use: Default::default(),
                cpus: Vec::new(),
                is_spread: false,
                containment: None,
                deferral: Default::default(),
                python_module: None,
                devices: Some(self.devices.clone()),
                descriptors: open.descriptors,
            },
            closed_on_execve: open.closed_on_execve,
            ties: open.ties,
            mapped: mapped.collect(),
            sharers: Vec::new(),
            // Filled in by home.
            locked: Vec::new(),
            sigchld_disposition: self.of_children,
            death_signal: self.death_signal,
            image: image.encode().map_err(|error| Refusal::new(error.to_string()))?,
        })
    }
}

/// A guest that has been stopped for its departure.
struct Captured {
    guest: MovedGuest,
    pages: Pages,
    image: Image,
}

/// Stops a guest and captures its state.
fn leave(moves: &Moves, pid: Pid, precopy: &mut Option<Tracking>) -> Result<Captured, Refusal> {
    let supervisor = &moves.supervisor;
    let guest = DepartingGuest::from_registry(&supervisor.context, &supervisor.tree, pid)?;
    let leader = guest.leader;
    moves.set_priority_boost(pid, true);
    // From now on, home handles `wait` calls both by this guest and by its parent.
    waits::defer_to_home(&supervisor.calls, pid);
    let parent = supervisor.calls.families.lock().parent_of(pid);
    if let Some(parent) = parent {
        waits::defer_to_home(&supervisor.calls, parent);
    }
    common::promote_descriptors(
        &supervisor.calls,
        &supervisor.sockets.promotions,
        GuestThread { tid: leader, pid },
    )?;
    // Exclude other operations that pause guests or replace descriptors until the capture is done.
    let turn = acquire_guard(&supervisor.calls, &supervisor.sockets.promotions, PAUSE_TIMEOUT)
        .ok_or_else(|| Refusal::temporary("other guests' descriptors are being replaced"))?;
    let sleepers = Arc::new(SleepSamples::sample(leader));
    pause_guest(&turn, pid)?;
    let mut image = capture(&supervisor.calls, GuestThread { tid: leader, pid }, &sleepers)?;
    sharing::check_address_space(&supervisor.context.guests, GuestThread { tid: leader, pid })?;
    // Writes to mapped files and pending closes must reach home before the guest appears elsewhere.
    if supervisor.tree.has_mappings() {
        mapped::flush(&moves.files, None);
    }
    drain_requests(&moves.files).map_err(|errno| Refusal::from(std::io::Error::from(errno)))?;
    let open = descriptors::describe_table(
        &supervisor.context,
        &supervisor.tree,
        &supervisor.proxies,
        &moves.files,
        &supervisor.descriptors.installer,
        GuestThread { tid: leader, pid },
        &mut image,
    )?;
    let pages = match precopy.take() {
        Some(tracking) => tracking.finish(&mut image)?,
        None => Pages::new(leader, &image)?,
    };
    let mut described = guest.describe(&supervisor.proxies, &image, open)?;
    described
        .sharers
        .extend(sharing::is_involved(&supervisor.context, GuestThread { tid: leader, pid }).then_some(pid));
    drop(turn);
    Ok(Captured {
        guest: described,
        pages,
        image,
    })
}

/// Waits until every thread of a guest is stopped or blocked in a call at home.
pub(super) fn pause_guest(turn: &QuiesceGuard, pid: Pid) -> Result<(), Refusal> {
    match turn.quiesce(pid, PAUSE_TIMEOUT) {
        true => Ok(()),
        false => Err(Refusal::temporary("its threads do not stop")),
    }
}

/// Checkpoints a guest as soon as all its threads are at a point where their state can be saved. System calls
/// blocked at home are interrupted first: those that complete keep their results, and the others are
/// restarted.
pub(super) fn capture(
    calls: &Calls,
    GuestThread { tid: leader, pid }: GuestThread,
    sleepers: &Arc<SleepSamples>,
) -> Result<Image, Refusal> {
    let until = Instant::now() + PAUSE_TIMEOUT;
    let mut pause = POLL_INTERVAL_MIN;
    calls.context.guests.lock().set_departing(pid, true);
    loop {
        calls.interrupt_calls_of(pid);
        let sleepers = Arc::clone(sleepers);
        match calls
            .tracer
            .run(move |tracer| tracer.migrations.capture(&mut tracer.tracees, pid, &sleepers))?
        {
            Ok(mut image) => {
                afield_image::capture_signal_frames(leader, &mut image)
                    .map_err(|error| Refusal::temporary(error.to_string()))?;
                return Ok(image);
            }
            Err(CaptureError::Later(why)) => return Err(Refusal::temporary(why)),
            Err(CaptureError::Never(why)) => return Err(Refusal::new(why)),
            Err(CaptureError::Busy(why)) if Instant::now() >= until => return Err(Refusal::temporary(why)),
            Err(CaptureError::Busy(_)) => std::thread::sleep(pause),
        }
        pause = (2 * pause).min(POLL_INTERVAL_MAX);
    }
}
