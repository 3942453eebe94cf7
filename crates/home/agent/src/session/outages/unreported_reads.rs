//! Finds the files that guests may have [read too early](super::stale_reads), if the session ends before the node can report them.
//!
//! Guests that can write to the node's disk leave results without home. While there are any, the session keeps a
//! [snapshot](afield_undelivered::snapshots) of the files that the node caches. It does not wait for an outage, because home can
//! fall asleep and never wake up. The results of other guests arrive only if the session resumes, so they get a snapshot only if it
//! then ends before the report.
//!
//! A file that the node has first opened just before the agent's death may be missing. If the agent is stopped in the first two
//! seconds of an outage, it takes the guests for ended.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_file_service::files::FileService;
use afield_file_service::files::stale_reads::{CachedFiles, changed_since};
use afield_home_sys::thread::spawn;
use afield_link::carrier::Status;
use afield_pause_points::PausePoint;
use afield_sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use afield_undelivered::now_ms;
use afield_undelivered::snapshots::{Snapshot, Snapshots};

use super::Outages;
use super::reachability::{SILENCE_MAX, is_without_contact};
use crate::files::stale_sources::RenewalError;
use crate::session::error::SessionError;
use crate::session::parts::WeakPart;

/// The silence from which a session that ends may already be in an outage. The node pings every two seconds.
const DOUBTFUL_SILENCE: Duration = Duration::from_millis(2500);

/// How long the end of a session waits for its snapshot.
const FINISH_TIME_MAX: Duration = Duration::from_secs(2);

/// The limits of the pause between two updates of a snapshot. It grows with the snapshot's age, to spare the disk.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The pause is also at least this many times as long as an update.
const PAUSE_RATIO: u32 = 50;

/// The intended contents of the session's snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Wanted {
    #[default]
    Absent,
    /// Kept up to date, and locked so that it counts only from an outage or the agent's death.
    Current,
    /// As of an outage, before which the node was last heard at this time.
    Final { contact_ms: u64 },
}

/// An outage whose reads the node has yet to report.
#[derive(Debug)]
struct Outage {
    contact_ms: u64,
    has_resumed: bool,
    /// Gets whether the node has reported. Unset until it is asked, and by each loss of contact.
    answer: Option<Receiver<bool>>,
}

impl Outage {
    fn new(outages: &Outages) -> Self {
        Self {
            contact_ms: now_ms().saturating_sub(outages.contact.time_away().as_millis() as u64),
            has_resumed: false,
            answer: None,
        }
    }

    /// A question that has failed is asked again.
    fn is_reported(&mut self) -> bool {
        let answer = self.answer.as_ref().and_then(|answer| answer.try_recv().ok());
        self.answer.take_if(|_| answer.is_some());
        answer == Some(true)
    }
}

/// Decides what a session's snapshot should be. The event loop owns it.
pub(crate) struct UnreportedReads {
    outages: WeakPart<Outages>,
    had_guests: bool,
    outage: Option<Outage>,
    wanted: Wanted,
    /// The channel to the [`Writer`], and one that closes when that has ended.
    writer: Option<(Sender<Wanted>, Receiver<()>)>,
}

impl UnreportedReads {
    pub(crate) fn new(outages: WeakPart<Outages>) -> Self {
        Self {
            outages,
            had_guests: false,
            outage: None,
            wanted: Wanted::Absent,
            writer: None,
        }
    }

    /// Call periodically, and when the last guest has gone.
    pub(crate) fn check(&mut self, outages: &Outages, has_guests: bool) -> Result<(), SessionError> {
        let Some(link) = outages.link.writer().status() else {
            return Ok(());
        };
        // Ctrl-C removes the guests as soon as the outage is noticed.
        let is_in_use = std::mem::replace(&mut self.had_guests, has_guests) || has_guests;

        if is_without_contact(&link) {
            if is_in_use || self.outage.is_some() {
                self.outage.get_or_insert_with(|| Outage::new(outages)).answer = None;
            }
        } else if self.outage.take_if(Outage::is_reported).is_some() {
            // A job that has waited for the link may be about to use another session's results.
            outages.settle_unreported_reads()?;
        } else if let Some(outage) = self.outage.as_mut().filter(|it| it.answer.is_none())
            && link.down.is_none()
        {
            (outage.has_resumed, outage.answer) = (true, Some(outages.ask_for_report()));
        }

        let changes_node = outages.export.changes_node();
        let wanted = match self.outage {
            // The next job may have other volumes.
            Some(Outage { contact_ms, .. }) if changes_node || self.wanted != Wanted::Absent => {
                Wanted::Final { contact_ms }
            }
            None if changes_node && has_guests => Wanted::Current,
            _ => Wanted::Absent,
        };
        self.want(outages, wanted);
        Ok(())
    }

    /// Call when the session has ended, before its deputies are dismissed. `was_down` describes the connection before that end.
    pub(crate) fn finish(&mut self, outages: &Outages, was_down: bool) {
        self.outage.take_if(Outage::is_reported);
        let is_doubtful = |link: &Status| was_down || link.silent >= DOUBTFUL_SILENCE;
        let link = outages.link.writer().status().filter(is_doubtful);

        let has_snapshot = self.wanted != Wanted::Absent;
        let outage = self.outage.take().or(link.map(|_| Outage::new(outages)));
        let wanted = match outage.filter(|outage| has_snapshot || outage.has_resumed) {
            Some(Outage { contact_ms, .. }) => Wanted::Final { contact_ms },
            None => Wanted::Absent,
        };
        self.want(outages, wanted);

        if let Some(ended) = self.writer.take().map(|(_, ended)| ended)
            && ended.recv_timeout(FINISH_TIME_MAX) == Err(RecvTimeoutError::Timeout)
        {
            tracing::warn!("the list of the files that the node has cached is not stored yet");
        }
    }

    fn want(&mut self, outages: &Outages, wanted: Wanted) {
        if self.wanted != wanted && self.writer.is_none() {
            let started = Writer::start(outages, &self.outages);
            self.writer = started
                .inspect_err(|error| tracing::warn!("cannot list the node's cached files yet: {error}"))
                .ok();
        }
        if self.wanted != wanted
            && let Some((writer, _)) = &self.writer
            && writer.send(wanted).is_ok()
        {
            self.wanted = wanted;
        }
    }
}

/// The thread that writes a session's snapshot. Examining the files can take long, and must not delay a Ctrl-C.
struct Writer {
    outages: WeakPart<Outages>,
    files: Arc<FileService>,
    snapshots: Snapshots,
    path: PathBuf,
    grace: Duration,
}

impl Writer {
    fn start(outages: &Outages, this: &WeakPart<Outages>) -> io::Result<(Sender<Wanted>, Receiver<()>)> {
        let records = outages.records.get().ok_or(io::ErrorKind::NotFound)?;
        let writer = Self {
            outages: this.clone(),
            files: Arc::clone(outages.export.files()),
            snapshots: records.snapshots.clone(),
            path: records.own_snapshot.clone(),
            grace: outages.link.welcome().outage.grace.unwrap_or(Duration::MAX),
        };

        let ((sender, orders), (running, ended)) = (channel(), channel());
        spawn("snapshot", move || {
            writer.run(&orders);
            drop(running);
        })?;
        Ok((sender, ended))
    }

    fn run(&self, orders: &Receiver<Wanted>) {
        let mut lock = None;
        let mut next = orders.recv().ok();
        while let Some(mut wanted) = next {
            while let Ok(newer) = orders.try_recv() {
                wanted = newer;
            }

            match wanted {
                Wanted::Current => {
                    next = self.follow(orders, &mut lock);
                    continue;
                }
                Wanted::Final { contact_ms } => {
                    // The update can take long. A job that starts meanwhile uses the previous snapshot.
                    lock = None;
                    self.save_final(contact_ms);
                }
                Wanted::Absent => {
                    self.log(self.snapshots.discard(&self.path));
                    lock = None;
                }
            }
            next = orders.recv().ok();
        }
    }

    /// Updates the snapshot whenever the node caches other files. Returns the next order.
    fn follow(&self, orders: &Receiver<Wanted>, lock: &mut Option<std::fs::File>) -> Option<Wanted> {
        let (started, mut saved) = (Instant::now(), None);
        loop {
            let (began, cached) = (Instant::now(), CachedFiles::of(&self.files));
            if saved.as_ref() != Some(&cached) {
                // An outage may have begun unnoticed.
                let snapshot = self.take(&cached, now_ms().saturating_sub(SILENCE_MAX.as_millis() as u64));
                self.log(self.snapshots.save_locked(&self.path, &snapshot, lock));
                saved = Some(cached);
            }

            let pause = (started.elapsed() / 20).clamp(PAUSE_MIN, PAUSE_MAX);
            match orders.recv_timeout(pause.max(began.elapsed() * PAUSE_RATIO)) {
                Err(RecvTimeoutError::Timeout) => {}
                order => return order.ok(),
            }
        }
    }

    fn save_final(&self, contact_ms: u64) {
        PausePoint::AgentSnapshot.reach();
        let snapshot = self.take(&CachedFiles::of(&self.files), contact_ms);
        if let Err(error) = self.snapshots.save(&self.path, &snapshot)
            && let Some(outages) = self.outages.upgrade()
        {
            outages.fail_jobs(&RenewalError::at(&self.path)(error));
        }
    }

    fn take(&self, cached: &CachedFiles, contact_ms: u64) -> Snapshot {
        // In this order, no change falls between the two.
        let mut snapshot = Snapshot::take(cached.paths(&self.files), self.grace);
        snapshot.add_changed(changed_since(&self.files, cached, contact_ms));
        snapshot
    }

    fn log(&self, result: io::Result<()>) {
        if let Err(error) = result {
            tracing::warn!("{}: {error}", self.path.display());
        }
    }
}

impl Outages {
    /// The answer follows the node's report on all changes so far.
    fn ask_for_report(&self) -> Receiver<bool> {
        let ((sender, answer), guests) = (channel(), Arc::downgrade(&self.guests));
        let failure = sender.clone();

        // The receiver is gone if contact has been lost again.
        let asked = self.link.node().report_opens_then(move |result| {
            if sender.send(result.is_ok()).is_ok()
                && let Some(guests) = guests.upgrade()
            {
                guests.poller().wake();
            }
        });
        if asked.is_err() {
            _ = failure.send(false);
        }
        answer
    }

    /// Renews the files that jobs of lost sessions may have read during an outage. Call once a new job is registered, and before it starts.
    pub(crate) fn settle_unreported_reads(&self) -> Result<(), SessionError> {
        if let Err(error) = self.record_snapshots() {
            self.fail_jobs(&error);
        }
        self.renew_recorded()
    }

    /// Moves the changed files of the node's other sessions from their snapshots to the lasting list.
    fn record_snapshots(&self) -> Result<(), RenewalError> {
        let (Some(records), Some(link)) = (self.records.get(), self.link.writer().status()) else {
            return Ok(());
        };
        let snapshots = &records.snapshots;
        let paths = match snapshots.outdated(self.node_names(), link.silent) {
            // No agent can have stored any there either.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            paths => paths.map_err(RenewalError::at(snapshots.path()))?,
        };

        for path in paths.iter().filter(|path| **path != records.own_snapshot) {
            if let Some(files) = snapshots.changed(path).map_err(RenewalError::at(path))? {
                self.record(&files)?;
                snapshots.discard(path).map_err(RenewalError::at(path))?;
            }
        }
        Ok(())
    }
}
