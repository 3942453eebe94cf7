//! Tells home which files guests have opened from the cache while invalidations were held up.
//!
//! An outage is noticed only after seconds, so the latest open of each file is always recorded. The records go home when an
//! invalidation arrives late. They also precede a guest's exit while home is silent, so that its own job gets the warning.

use std::time::{Duration, Instant};

use afield_abi::fuse::Opcode;
use afield_file_client::request::Request;
use afield_fuse_device::tables::HashMap;
use afield_link::carrier::Status;
use afield_link::invalidation::Stamp;
use afield_link::outage::{CACHED_OPENS_MAX, CachedOpens, LATE_MS};
use afield_sync::{Mutex, rank};

use crate::FuseServer;

/// How long an open is remembered, not counting outages. An invalidation can wait behind file data on a fading link.
const RETAINED_TIME: Duration = Duration::from_secs(60);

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
}

#[derive(Debug, Default)]
struct State {
    /// The time of each inode's latest open.
    opens: HashMap<u64, Instant>,
    /// That of the last [`Stamp`].
    position: u64,
    /// The last contact that no outage has closely preceded.
    contact: Option<Instant>,
    /// When the opens were last reported for an exit.
    reported: Option<Instant>,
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
        for (inode, time) in self.opens.iter().filter(|(_, time)| Some(**time) >= since) {
            report
                .files
                .push((*inode, latest_ms.saturating_sub((now - *time).as_millis() as u64)));
        }

        // A full link must not make the report grow.
        report.files.sort_unstable_by(|one, other| other.cmp(one));
        report.files.dedup_by_key(|(inode, _)| *inode);
    }
}

impl Recorder {
    /// Records a request that has been answered without home.
    pub(super) fn note(&self, request: &Request<'_>) {
        if request.opcode == Opcode::Open {
            let now = Instant::now();
            self.state.lock().opens.insert(request.header.inode, now);
        }
    }
}

fn was_away(server: &FuseServer) -> bool {
    let start = Instant::now().checked_sub(CATCH_UP_TIME);
    start.is_some_and(|start| server.context.spool.time_in_contact(start) < CATCH_UP_TIME)
}

/// Call before the changes with this `stamp` are applied.
pub fn note_changes(server: &FuseServer, stamp: Stamp) {
    let Some(link) = server.context.writer.status() else {
        return;
    };
    let (home, was_away) = (&server.home, was_away(server));

    let mut state = home.cached_opens.state.lock();
    if was_away || link.peer_wall_ms >= Some(stamp.time_ms.saturating_add(LATE_MS)) {
        state.report(None, &link, was_away);
        state.opens.clear();
        home.sender.wake();
    }
    state.position = stamp.position;
}

/// Call before a guest's exit is reported.
pub fn note_exit(server: &FuseServer) {
    let Some(link) = server.context.writer.status() else {
        return;
    };
    let was_away = was_away(server);

    if was_away || link.silent >= SILENCE_MIN {
        let (mut state, now) = (server.home.cached_opens.state.lock(), Instant::now());
        let contact = now.checked_sub(link.silent).filter(|_| !was_away);
        let since = state.reported.replace(now).max(contact);
        state.report(since, &link, was_away);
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

    for files in report.files.chunks(CACHED_OPENS_MAX).map(<[_]>::to_vec) {
        if let Err(error) = server
            .context
            .home
            .opened_from_cache(CachedOpens { files, ..report })
        {
            return tracing::debug!("notifying home: {error}");
        }
    }
}

/// Forgets old opens. Call once per second.
pub(super) fn tick(server: &FuseServer) {
    if was_away(server) {
        return;
    }
    let (link, now) = (server.context.writer.status(), Instant::now());
    let oldest = now
        .checked_sub(RETAINED_TIME)
        .filter(|oldest| server.context.spool.time_in_contact(*oldest) >= RETAINED_TIME);

    let mut state = server.home.cached_opens.state.lock();
    state.contact = link.and_then(|link| now.checked_sub(link.silent));
    state.opens.retain(|_, time| Some(*time) >= oldest);
}
