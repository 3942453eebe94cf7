//! Tells home which files guests have opened from the cache while invalidations were held up.
//!
//! An outage is noticed only after seconds, so the latest open of each file is always recorded. The records go home when an
//! invalidation arrives late. They also precede a guest's exit while home is silent, so that home acts before that job ends.

use std::time::{Duration, Instant};

use afield_abi::fuse::{OPEN_FOR_EXECUTION, Opcode};
use afield_file_client::FormerView;
use afield_file_client::request::Request;
use afield_fuse_device::tables::HashMap;
use afield_link::carrier::Status;
use afield_link::invalidation::{Change, Stamp};
use afield_link::outage::{CACHED_OPENS_MAX, CachedOpens, LATE};
use afield_linux::{Pid, Timer};
use afield_sync::{Mutex, rank};

use super::old_versions::{Delay, OldVersions, Reads, reads};
use super::readers::Readers;
use crate::FuseServer;

/// How long an open is remembered, not counting outages. An invalidation can wait behind file data on a fading link.
const RETAINED_TIME: Duration = Duration::from_mins(1);

/// The delay of an invalidation, besides that of a sound link, from which the link counts as stalled.
const STALL_MIN: Timer = Timer::new("stalls", Duration::from_millis(50), Duration::ZERO);

/// The silence from which an exit may be one during an outage.
const SILENCE_MIN: Duration = Duration::from_millis(200);

/// For this long after an outage, every invalidation counts as late: an agent that was stopped has only just noticed the changes.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// The error of home's estimated clock, apart from the link's delay. During an outage, drift and suspension add up to a hundredth.
const CLOCK_ERROR: Duration = Duration::from_millis(20);
const DRIFT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// Held from taking a report until the link has it.
    order: Mutex<(), rank::CachedOpensOrder>,
    state: Mutex<State, rank::FuseTable>,
    old_versions: OldVersions,
    readers: Readers,
}

/// A file's latest opens for reading.
#[derive(Debug)]
struct Opens {
    all: Reads,
    /// The latest that was answered without home, unless it has been reported.
    cached: Option<Instant>,
}

#[derive(Debug, Default)]
struct State {
    opens: HashMap<u64, Opens>,
    /// That of the last [`Stamp`].
    position: u64,
    /// The last contact that no outage has closely preceded.
    contact: Option<Instant>,
    unsent: Option<CachedOpens>,
}

impl State {
    /// Adds the opens from `since` on to the next report.
    fn report(&mut self, since: Option<Instant>, link: &Status, was_away: bool) {
        let Some(now_ms) = link.peer_wall_ms else { return };
        let now = Instant::now();
        let away = self.contact.map_or(link.silent, |contact| now - contact);
        let error = CLOCK_ERROR + link.round_trip.unwrap_or_default().0 + DRIFT_MAX.min(away / 100);
        let latest_ms = now_ms.saturating_add(error.as_millis() as u64);

        let report = self.unsent.get_or_insert(CachedOpens {
            position: self.position,
            contact_ms: now_ms.saturating_sub((away + error).as_millis() as u64),
            ..CachedOpens::default()
        });
        report.was_away |= was_away;
        for (inode, opens) in &mut self.opens {
            // Home knows every change before the open by the time it gets this.
            if let Some(time) = opens.cached.take_if(|time| Some(*time) >= since) {
                let opened_ms = latest_ms.saturating_sub((now - time).as_millis() as u64);
                report.files.push((*inode, opened_ms));
            }
        }

        // A full link must not make the report grow.
        report.files.sort_unstable_by(|one, other| other.cmp(one));
        report.files.dedup_by_key(|(inode, _)| *inode);
    }
}

impl Recorder {
    /// Records a request, which the node has answered if it `is_cached`.
    pub(super) fn note(&self, request: &Request<'_>, is_cached: bool) {
        if request.opcode == Opcode::Open && request.record().is_ok_and(reads) {
            let (thread, now, mut state) = (request.header.pid, Instant::now(), self.state.lock());
            let opens = state.opens.entry(request.header.inode).or_insert_with(|| Opens {
                all: Reads::new(thread, now),
                cached: None,
            });
            opens.all.add(thread, now);
            opens.cached = is_cached.then_some(now).or(opens.cached);
        }
    }

    /// Records that a guest begins to receive from home.
    pub(super) fn note_receive(&self) {
        self.old_versions.note_synchronization();
    }
}

fn is_execution(request: &Request<'_>) -> bool {
    request.opcode == Opcode::Open
        && request
            .record()
            .is_ok_and(|flags: u32| flags & OPEN_FOR_EXECUTION != 0)
}

/// Returns whether a request must be [examined](examine) although the node can answer it.
pub(super) fn needs_examination(server: &FuseServer, request: &Request<'_>) -> bool {
    let Recorder {
        old_versions,
        readers,
        ..
    } = &server.home.cached_opens;
    readers.has_any() && is_execution(request)
        || request.opcode == Opcode::Open && old_versions.concerns(server, request.header.inode)
}

/// Call before the client gets a request by a thread of a job. Returns the view that the request must have, unless that is the present one.
pub(super) fn examine(server: &FuseServer, request: &Request<'_>, caller: (Pid, Pid)) -> Option<FormerView> {
    let recorder = &server.home.cached_opens;
    // The new program may be the next build.
    if recorder.readers.has_any() && is_execution(request) && report_ended_readers(server) {
        server.tree.client().reopen_at_home(request.header.inode);
    }
    recorder.old_versions.examine(server, request, caller)
}

/// Returns whether there were any.
fn report_ended_readers(server: &FuseServer) -> bool {
    let recorder = &server.home.cached_opens;
    let has_ended = recorder.readers.take_ended();
    if has_ended {
        let mut state = recorder.state.lock();
        let position = state.position;
        state
            .unsent
            .get_or_insert(CachedOpens {
                position,
                ..CachedOpens::default()
            })
            .has_reader_ended = true;
        drop(state);
        send(server);
    }
    has_ended
}

fn was_away(server: &FuseServer) -> bool {
    let start = Instant::now().checked_sub(CATCH_UP_TIME);
    start.is_some_and(|start| server.context.spool.time_in_contact(start) < CATCH_UP_TIME)
}

/// Call before the `changes` with this `stamp` are applied.
pub fn note_changes(server: &FuseServer, stamp: Stamp, changes: &[Change<'_>]) {
    let Some(link) = server.context.writer.status() else {
        return;
    };
    let (recorder, was_away) = (&server.home.cached_opens, was_away(server));
    let held_up = Duration::from_millis(link.peer_wall_ms.unwrap_or(0).saturating_sub(stamp.time_ms));
    let delay = match held_up {
        _ if was_away || held_up >= LATE.get() => Delay::Outage,
        _ if held_up >= STALL_MIN.get() => Delay::Stall,
        _ => Delay::None,
    };

    let mut state = recorder.state.lock();
    if delay > Delay::None {
        let start = Instant::now().checked_sub(held_up + STALL_MIN.get());
        state.report(start.filter(|_| delay == Delay::Stall), &link, was_away);
        server.home.sender.wake();
    }
    state.position = stamp.position;

    let opens = (
        |inode| Some(state.opens.get(&inode)?.all),
        state.opens.keys().copied(),
    );
    let is_any_used = recorder.old_versions.suspect(server, (changes, delay), opens);
    drop(state);
    if is_any_used && delay > Delay::None {
        recorder.readers.follow();
    }
}

/// Call when the client has the changes.
pub fn note_applied(server: &FuseServer) {
    server.home.cached_opens.old_versions.applied(server);
}

/// Call before a guest's exit is reported.
pub fn note_exit(server: &FuseServer) {
    let Some(link) = server.context.writer.status() else {
        return;
    };
    let was_away = was_away(server);

    if was_away || link.silent >= SILENCE_MIN {
        let contact = Instant::now().checked_sub(link.silent).filter(|_| !was_away);
        server
            .home
            .cached_opens
            .state
            .lock()
            .report(contact, &link, was_away);
    }
    send(server);
}

/// Sends the report, if there is one. It must precede any `FORGET`, after which home cannot name a replaced file.
pub fn send(server: &FuseServer) {
    let recorder = &server.home.cached_opens;
    let _order = recorder.order.lock();
    let Some(report) = recorder.state.lock().unsent.take() else {
        return;
    };

    let empty = (report.has_reader_ended && report.files.is_empty()).then(Vec::new);
    for files in report
        .files
        .chunks(CACHED_OPENS_MAX)
        .map(<[_]>::to_vec)
        .chain(empty)
    {
        if let Err(error) = server
            .context
            .home
            .opened_from_cache(CachedOpens { files, ..report })
        {
            return tracing::debug!("notifying home: {error}");
        }
    }
}

/// Forgets old opens, and reports ended readers. Call once per second.
pub(super) fn tick(server: &FuseServer) {
    if was_away(server) {
        return;
    }
    let recorder = &server.home.cached_opens;
    recorder.old_versions.tick(server);
    if recorder.readers.has_any()
        && !report_ended_readers(server)
        && server.context.guests.lock().pids().is_empty()
    {
        recorder.readers.clear();
    }

    let (link, now) = (server.context.writer.status(), Instant::now());
    let oldest = now
        .checked_sub(RETAINED_TIME)
        .filter(|oldest| server.context.spool.time_in_contact(*oldest) >= RETAINED_TIME);

    let mut state = recorder.state.lock();
    state.contact = link.and_then(|link| now.checked_sub(link.silent));
    state.opens.retain(|_, opens| Some(opens.all.time) >= oldest);
}
