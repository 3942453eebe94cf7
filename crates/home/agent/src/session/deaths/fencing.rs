//! Rejects the late requests of guests that home has given up on, with a [fence](afield_rerun::fence).
//!
//! It also tracks guests' file changes, which decide whether their job can start again.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_file_service::chain::{Chain, Level};
use afield_file_service::files::{FileService, Outcome};
use afield_link::wire::{HandleHeader, HandleOp};
use afield_linux::{Pid, Timer};
use afield_rerun::Severity;
use afield_rerun::fence::Fence;
use afield_rerun::files::RecordingLayer;
use afield_rerun::outputs::{Tracker, TrackingLayer};
use afield_streams::table::Streams;
use afield_sync::{Mutex, rank};
use afield_view::View;

use super::drains::Drains;
use super::shutdown::SHUTDOWN_TIMEOUT;
use crate::process::deputies::DeputyEntry;
use crate::process::undo;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::guests::ending::Ending;

/// Delay before home reports that a restartable program died of `SIGKILL` on a node. The signal may mean that
/// the node is shutting down, in which case the program should be restarted instead.
pub(super) const KILL_TIME: Timer = Timer::new("kill-confirmation", Duration::from_secs(1), Duration::ZERO);

/// Home's state for recovering from the loss of one node's guests. It is used to follow their file changes and
/// to reject their late requests.
#[derive(Debug)]
pub(crate) struct Fencing {
    pub(super) fence: Arc<Fence>,
    pub(super) drains: Drains,
    /// Whether the session only waits for its node to return and end the abandoned guests.
    pub(super) is_retired: AtomicBool,
    /// The tracker of each guest whose job may be restarted, by pid. Entries expire with their job.
    trackers: Arc<Mutex<HashMap<Pid, Weak<Tracker>>, rank::FenceTrackers>>,
    deputies: Arc<DeputyTable>,
}

impl Fencing {
    pub(crate) fn new(deputies: &Arc<DeputyTable>) -> Self {
        let fence = Arc::default();
        Self {
            drains: Drains::new(deputies, &fence),
            fence,
            is_retired: AtomicBool::default(),
            trackers: Arc::default(),
            deputies: Arc::clone(deputies),
        }
    }

    /// Returns whether the session takes no more jobs.
    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Waits for the changes that fenced guests had begun. Returns false, and logs the guest, after `timeout`.
    pub(super) fn await_changes(&self, pids: &HashSet<Pid>, timeout: Duration) -> bool {
        let begun = Instant::now();
        while let Some(pid) = pids.iter().find(|pid| self.fence.is_changing(**pid)) {
            if begun.elapsed() >= timeout {
                tracing::warn!(%pid, "it is fenced, but one of its writes is stalled and may still take effect");
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Returns a guest of each job that may store to a mapping of `inode`.
    pub(crate) fn mappers(&self, inode: u64) -> Vec<Pid> {
        self.fence.mappers(inode)
    }

    /// Returns whether home has given up on any of `pids`, and the node has yet to confirm its end.
    pub(crate) fn is_evicting(&self, pids: &HashSet<Pid>) -> bool {
        !self.fence.evicted().is_disjoint(pids)
    }

    pub(crate) fn own_sizes(&self) -> HashMap<u64, u64> {
        self.fence.own_sizes()
    }

    /// Counts a change to `inode` as the progress of a drain.
    pub(crate) fn note_change(&self, pid: Pid, inode: u64) {
        match pid {
            _ if self.drains.count() == 0 => {}
            Pid::NONE => self
                .mappers(inode)
                .into_iter()
                .for_each(|pid| self.drains.note_change(pid)),
            _ => self.drains.note_change(pid),
        }
    }

    pub(crate) fn has_unlocked_mapper(&self, inode: u64) -> bool {
        self.mappers(inode)
            .into_iter()
            .any(|pid| self.drains.has_lost_locks(pid))
    }

    /// Makes home's file server log guests' file changes, by adding layers to `chain`. The logs decide whether a
    /// job can be restarted, and let it return to a checkpoint.
    pub fn record(&self, mut chain: Chain) -> Chain {
        let trackers = Arc::clone(&self.trackers);
        let find = move |pid: Pid| trackers.lock().get(&pid).and_then(Weak::upgrade);
        chain.register(Level::Journal, Arc::new(TrackingLayer(find)));
        chain.register(Level::Journal, Arc::new(RecordingLayer(undo::recorder_of)));
        chain
    }

    /// Allows a guest to change home's files. Called when the guest has started on this node or migrated to
    /// it. If the guest's job is restartable, the changes are tracked.
    pub fn joined(&self, deputy: &DeputyEntry, view: &View) {
        self.fence.admit(deputy.pid, deputy.forked_by);
        undo::admit(deputy);
        let job = &deputy.job_record.recovery;
        let mut trackers = self.trackers.lock();
        if trackers.len() == trackers.capacity() {
            trackers.retain(|_, tracker| tracker.strong_count() > 0);
        }

        match job.tracker.get().zip(job.journal()) {
            Some((tracker, journal)) => {
                // These layers have state besides home's files, which the tracker does not see.
                if view.scratch.is_some() || !view.encrypt.is_empty() {
                    journal.rule_out(Severity::Noticeable, "it has a scratch or encryption layer");
                }
                job.pids.lock().insert(deputy.pid);
                trackers.insert(deputy.pid, Arc::downgrade(tracker))
            }
            None => trackers.remove(&deputy.pid),
        };
    }

    /// Returns whether home rejects the changes of guest `pid`.
    pub(crate) fn is_fenced(&self, pid: Pid) -> bool {
        self.fence.blocks(pid, |pid| self.drains.is_served(pid)) || self.drains.is_visibly_dead(pid)
    }

    /// Returns whether to reject a guest's operation on a descriptor held at home.
    ///
    /// Only writes and other file changes can be rejected. A guest loses the right to make them when, for
    /// example, its distributed lock expires.
    pub(crate) fn refuses(&self, streams: &Streams, op: HandleOp, header: &HandleHeader) -> bool {
        let (pid, handle, fence) = (header.pid.get(), header.handle.get(), &self.fence);
        // A process that has lost a lock must be able to say so, and to reach the lock service.
        let is_exempt = |deputy: Arc<DeputyEntry>| {
            let is_stderr = deputy.job_record.recovery.stderr.get() == Some(&handle);
            fence.has_lost_lock(pid) && (is_stderr || !streams.is_inherited(handle))
        };
        matches!(
            op,
            HandleOp::Write | HandleOp::Append | HandleOp::Allocate | HandleOp::SetAttributes
        ) && self.is_fenced(pid)
            && !self.deputies.get(pid).is_some_and(is_exempt)
    }

    /// Blocks file changes by guest `holder` after its distributed lock has expired. The block covers home's
    /// files, and extends to the guest's descendants on the same node.
    pub(crate) fn lock_lost(&self, holder: Pid) {
        let mut pids = HashSet::from([holder]);
        let deputies = self.deputies.all();
        let mut count = 0;
        while std::mem::replace(&mut count, pids.len()) < pids.len() {
            for deputy in &deputies {
                if deputy.forked_by.is_some_and(|parent| pids.contains(&parent)) {
                    pids.insert(deputy.pid);
                }
            }
        }
        self.fence.expire(holder, pids.clone());
        // The link may have resumed since the lock service last checked it.
        self.await_changes(&pids, SHUTDOWN_TIMEOUT);
    }

    /// Lifts the block of [`Self::lock_lost`].
    pub(crate) fn lock_renewed(&self, holder: Pid) {
        self.fence.renew(holder);
    }

    /// Executes a FUSE request, unless it is a change by a fenced guest.
    pub(crate) fn serve(&self, files: &FileService, request: &[u8], reply: &mut Vec<u8>) -> Outcome {
        self.fence
            .serve(files, request, reply, |pid| self.drains.is_served(pid))
    }

    /// Returns an error message if a new job cannot yet use `pid` on this node. After an outage, the node may
    /// still run an old guest with that pid. Home would mistake the old guest's messages for the new job's.
    pub(crate) fn refusal(&self, name: &str, ending: &Ending, pid: Pid) -> Option<String> {
        // The late messages of the lost guest would be taken for those of the new one.
        let is_evicted = !ending.is_over() && self.fence.evicted().contains(&pid);
        is_evicted.then(|| format!("node {} has not ended the lost run yet", name))
    }
}
