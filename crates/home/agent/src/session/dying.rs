//! Tracks guests whose deputies were killed, until they can no longer affect home.
//!
//! The node reports a guest's exit after its last writes and closes, so that report opens the deputy's
//! [exit gate](crate::process::exit_gate). No acknowledged write is lost, and a lock that a surviving child shares stays
//! held. If the node does not answer, home [fences](afield_rerun::fence) the guest instead.
//!
//! If other processes of the job remain on a silent node, its `flock` and OFD locks stay held until the node
//! answers. Without a [keeper](crate::process::lock_keeper), the kernel releases a deputy's record locks at once, so the
//! guest's writes and mapped stores that home has not begun are discarded.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use afield_export::files::FileService;
use afield_home_sys::thread::lock;
use afield_link::stream::Writer;
use afield_linux::Pid;
use afield_rerun::fence::Fence;

use super::deputy_table::DeputyTable;
use super::event_loop::SHUTDOWN_TIMEOUT;
use super::reachability;
use super::readers::Readers;
use crate::process::deputies::{DeputyEntry, pending_signals};
use crate::process::status::EntryStatus;

/// Maximum time to wait for the node to report the exit of a killed guest.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The killed deputies of one session whose deaths have not been reported to their parents.
#[derive(Debug)]
pub(crate) struct Dying {
    killed: Mutex<Vec<Killed>>,
    deputies: Arc<DeputyTable>,
    fence: Arc<Fence>,
    serving: Arc<Readers>,
}

#[derive(Debug, Clone)]
struct Killed {
    deputy: Arc<DeputyEntry>,
    since: Instant,
    /// Whether the node has reported the guest's exit.
    has_exited: bool,
}

impl Dying {
    pub(super) fn new(deputies: &Arc<DeputyTable>, fence: &Arc<Fence>, serving: &Arc<Readers>) -> Self {
        Self {
            killed: Mutex::default(),
            deputies: Arc::clone(deputies),
            fence: Arc::clone(fence),
            serving: Arc::clone(serving),
        }
    }

    /// Call before unregistering the deputy, so that requests and the exit report always find it.
    pub fn add(&self, deputy: &Arc<DeputyEntry>) {
        if !deputy.phase().is_ending() {
            lock(&self.killed).push(Killed {
                deputy: Arc::clone(deputy),
                since: Instant::now(),
                has_exited: false,
            });
        }
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.killed).is_empty()
    }

    /// Reports all deaths, once the session has closed its files.
    pub fn clear(&self) {
        let all = std::mem::take(&mut *lock(&self.killed));
        all.iter().for_each(|killed| killed.deputy.open_exit_gate());
    }

    fn get(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let all = lock(&self.killed);
        all.iter()
            .find(|killed| killed.deputy.pid == pid)
            .map(|killed| Arc::clone(&killed.deputy))
    }

    /// Returns whether guest `pid` must change nothing more, because other processes may already rely on its death:
    /// its deputy had no exit gate, or has lost its locks.
    pub(crate) fn is_visibly_dead(&self, pid: Pid) -> bool {
        self.is_dead_and(pid, |status| {
            status.exit_gate.is_none() || status.has_unkept_locks()
        })
    }

    /// Returns whether the kernel has released the record locks of guest `pid`, which may still be running.
    pub(crate) fn has_lost_locks(&self, pid: Pid) -> bool {
        self.is_dead_and(pid, EntryStatus::has_unkept_locks)
    }

    fn is_dead_and(&self, pid: Pid, test: impl FnOnce(&EntryStatus) -> bool) -> bool {
        let deputy = self.deputies.get(pid).or_else(|| self.get(pid));
        deputy.is_some_and(|deputy| {
            // A keeper must not report the death between the two tests.
            let status = lock(&deputy.status);
            test(&status) && deputy.is_dead()
        })
    }

    /// Handles the node's report that guest `pid` has exited.
    pub(crate) fn exited(&self, files: &FileService, writer: &Writer, pid: Pid) {
        if let Some(deputy) = self.get(pid) {
            self.reassign_files(&deputy);
        }
        for killed in lock(&self.killed).iter_mut() {
            killed.has_exited |= killed.deputy.pid == pid;
        }
        self.settle(files, writer);
    }

    /// Assigns the files that stay open after a guest has left the node to another guest of its job.
    pub(crate) fn reassign_files(&self, deputy: &DeputyEntry) {
        if let Some(heir) = self.relatives(deputy).next() {
            self.fence.reassign(deputy.pid, heir.pid);
        }
    }

    /// Reports the deaths that are complete or overdue. Call periodically.
    pub(crate) fn settle(&self, files: &FileService, writer: &Writer) {
        let all = lock(&self.killed).clone();

        for Killed {
            deputy,
            since,
            has_exited,
        } in &all
        {
            let is_overdue = since.elapsed() >= EXIT_TIMEOUT || !reachability::is_up(writer);
            if !is_overdue && (!has_exited || deputy.pid == deputy.job && self.is_job_dying(deputy)) {
                continue;
            }

            // Without a gate, the pid may already belong to another guest.
            if !has_exited && self.deputies.get(deputy.pid).is_none() {
                self.fence.exclude(deputy.pid);
                if self.fence.is_changing(deputy.pid) {
                    continue;
                }
                // Only the node knows which files the surviving processes share.
                if self.relatives(deputy).next().is_none() {
                    self.serving.wait_idle(*since + EXIT_TIMEOUT + SHUTDOWN_TIMEOUT);
                    self.fence.evict(deputy.pid, files);
                }
            }

            lock(&deputy.status).program.write_guard = None;
            deputy.open_exit_gate();
            lock(&self.killed).retain(|killed| !Arc::ptr_eq(&killed.deputy, deputy));
        }
    }

    /// Returns whether other processes of the job have been killed but still run on the node. A parent that kills the
    /// group can wait only for the job's first process.
    fn is_job_dying(&self, first: &DeputyEntry) -> bool {
        let is_killed = |deputy: Arc<DeputyEntry>| {
            let sigkill = afield_home_sys::signals::only(libc::SIGKILL);
            pending_signals(deputy.pid).is_some_and(|signals| signals & sigkill != 0) || deputy.is_dead()
        };

        self.relatives(first).any(is_killed)
            || lock(&self.killed)
                .iter()
                .any(|killed| killed.deputy.job == first.job && !killed.has_exited)
    }

    /// Returns the deputies of the job's other guests on this node.
    fn relatives(&self, deputy: &DeputyEntry) -> impl Iterator<Item = Arc<DeputyEntry>> {
        self.deputies
            .all()
            .into_iter()
            .filter(|other| other.job == deputy.job && other.pid != deputy.pid && !other.phase().is_ending())
    }
}
