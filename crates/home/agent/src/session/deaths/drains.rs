//! Observes the guests whose deputies were killed, and performs the steps of their [drains](afield_life::drain).
//!
//! A deputy's [exit gate](crate::process::exit_gate) hides its death, and its [keeper](crate::process::lock_keeper) holds
//! its record locks. If it lacks either, other processes may already rely on the death, so its guest's changes are refused
//! from the start. If other processes of the job remain on a silent node, a fenced guest's `flock` and OFD locks stay held
//! until the node answers, because only the node knows who shares them.
//!
//! The checks have their own thread, which never waits for the link: `SIGKILL` must work while the event loop or a move does.
//!
//! # Differences from Linux
//!
//! The parent's `wait` returns before the guest is gone in these cases:
//!
//! * The link has been down for two seconds, or silent for four.
//! * The writes have made no progress for [`STALL_TIME_MAX`]. A restricted
//!   node has that long in all.
//! * The agent may not use `ptrace`, `RLIMIT_NPROC` is below the deputy's `PROCESSES_MIN`, or a debugger has
//!   stopped the deputy before.
//!
//! If the child's node is lost, a message says that its CPU time is missing from the parent's totals.
//!
//! A guest's last writes are also refused if it was being stopped when it took its first record lock. Refused writes
//! can end other jobs that map the same file.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_file_service::files::FileService;
use afield_life::drain::{Check, STALL_TIME_MAX, Step};
use afield_link::stream::Writer;
use afield_linux::Pid;
use afield_rerun::fence::Fence;
use afield_streams::table::Streams;
use afield_sync::{Condvar, Mutex, rank};

use super::Deaths;
use crate::process::deputies::DeputyEntry;
use crate::process::exit_gate::is_killed;
use crate::process::lives::{Life, LifeEvent};
use crate::process::status::EntryStatus;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::link::NodeLink;
use crate::session::outages::{leftovers, reachability};
use crate::session::parts::WeakPart;
use crate::threads::small_thread;

const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// Interval between searches for dead deputies whose channel nothing is reading.
const SWEEP_PERIOD: Duration = Duration::from_secs(4);

/// One session's draining processes.
#[derive(Debug)]
pub(crate) struct Drains {
    state: Mutex<State, rank::Drains>,
    changed: Condvar,
    /// Held from an observation to the end of its step. Lock this first.
    checking: Mutex<(), rank::SessionTask>,
    /// Whether the node has yet to answer [`Deaths::confirm_drains`].
    is_asking: AtomicBool,
    began: Instant,
    deputies: Arc<DeputyTable>,
    fence: Arc<Fence>,
}

#[derive(Debug, Default)]
struct State {
    /// Each deputy, with [`Check::changes`].
    draining: Vec<(Arc<DeputyEntry>, u64)>,
    /// A restricted node must not keep its access by ignoring the kill, so nothing counts as its progress.
    is_restricted: bool,
    is_closed: bool,
    streams: Weak<Streams>,
}

/// Queries.
impl Drains {
    pub fn count(&self) -> usize {
        self.state.lock().draining.len()
    }

    fn all(&self) -> Vec<Arc<DeputyEntry>> {
        let state = self.state.lock();
        state
            .draining
            .iter()
            .map(|(deputy, _)| Arc::clone(deputy))
            .collect()
    }

    fn get(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let state = self.state.lock();
        let (deputy, _) = state.draining.iter().rfind(|(deputy, _)| deputy.pid == pid)?;
        Some(Arc::clone(deputy))
    }

    fn live_or_draining(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        self.deputies.get(pid).or_else(|| self.get(pid))
    }

    /// Returns whether guest `pid` is exempt from the fences of other guests.
    pub(super) fn is_served(&self, pid: Pid) -> bool {
        self.live_or_draining(pid)
            .is_some_and(|deputy| !deputy.life.get(Life::is_fenced))
    }

    /// Returns whether guest `pid` must change nothing more, because other processes may already rely on its death:
    /// its deputy had no exit gate, or has lost its locks.
    pub(crate) fn is_visibly_dead(&self, pid: Pid) -> bool {
        self.is_dead_and(pid, |status| {
            status.exit_gate.is_none() || status.has_unkept_locks()
        })
    }

    /// Returns whether the kernel has released the record locks of guest `pid`, which may still be running.
    pub(super) fn has_lost_locks(&self, pid: Pid) -> bool {
        self.is_dead_and(pid, EntryStatus::has_unkept_locks)
    }

    fn is_dead_and(&self, pid: Pid, test: impl FnOnce(&EntryStatus) -> bool) -> bool {
        self.live_or_draining(pid).is_some_and(|deputy| {
            // A keeper must not report the death between the two tests.
            let status = deputy.status.lock();
            test(&status) && deputy.is_dead()
        })
    }

    /// Returns whether other processes of the job have been killed, and can still change files.
    fn has_killed_relatives(&self, first: &DeputyEntry) -> bool {
        let is_other = |other: &Arc<DeputyEntry>| other.job == first.job && other.pid != first.pid;
        self.relatives(first)
            .any(|other| is_killed(other.pid) || other.is_dead())
            || self.all().iter().any(is_other)
    }

    /// Returns the deputies of the job's other guests on this node.
    fn relatives(&self, deputy: &DeputyEntry) -> impl Iterator<Item = Arc<DeputyEntry>> {
        self.deputies.all().into_iter().filter(|other| {
            other.job == deputy.job
                && other.pid != deputy.pid
                && other
                    .life
                    .get(|life| !life.phase().is_ending() && !life.is_fenced())
        })
    }
}

/// Events.
impl Drains {
    pub(crate) fn new(deputies: &Arc<DeputyTable>, fence: &Arc<Fence>) -> Self {
        Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            checking: Mutex::default(),
            is_asking: AtomicBool::default(),
            began: Instant::now(),
            deputies: Arc::clone(deputies),
            fence: Arc::clone(fence),
        }
    }

    /// Begins to drain a dead deputy's guest, if session `number` has it. Call before unregistering the deputy, so that
    /// requests and the exit report always find it.
    pub fn begin(&self, number: u64, deputy: &Arc<DeputyEntry>) {
        // Home acts on a signal itself only if the user is not to wait for the node.
        let is_impatient = deputy.status.lock().sent.fatal_signal.is_some();

        let mut state = self.state.lock();
        if !state.is_closed && deputy.life.try_record(LifeEvent::Killed(number)).is_ok() {
            if is_impatient {
                deputy.life.record(LifeEvent::Abandoned);
            }
            if let Some(streams) = state.streams.upgrade() {
                streams.begin_drain(deputy.pid);
            }
            leftovers::note_kill(deputy.job);
            debug_assert!(
                !state.draining.iter().any(|(other, _)| Arc::ptr_eq(other, deputy)),
                "a guest drains twice"
            );
            state.draining.push((Arc::clone(deputy), 0));
            self.changed.notify_one();
        }
    }

    /// Records that the deputy of guest `pid` has died before taking a record lock that the node had granted. The guest's later changes
    /// are refused, so to other processes it has died in that call.
    pub(crate) fn note_missed_lock(&self, pid: Pid) {
        if let Some(deputy) = self.live_or_draining(pid) {
            deputy.status.lock().has_missed_lock = true;
        }
    }

    /// Records that a change has arrived from guest `pid`.
    pub(crate) fn note_change(&self, pid: Pid) {
        let Some(writer) = self.get(pid) else { return };
        for (deputy, changes) in &mut self.state.lock().draining {
            *changes += u64::from(deputy.job == writer.job);
        }
    }

    /// Handles the node's report that guest `pid` has exited.
    pub(crate) fn exited(&self, link: &NodeLink, files: &FileService, pid: Pid, status: i32) {
        if let Some(deputy) = self.get(pid)
            && deputy
                .life
                .try_record(LifeEvent::Exited(link.number(), status))
                .is_ok()
        {
            self.reassign_files(&deputy);
        }
        self.check(files, link.writer());
    }

    /// Fences the draining guests of a job that home is cutting off.
    pub(crate) fn abandon(&self, link: &NodeLink, files: &FileService, job: Pid) {
        for deputy in self.all().iter().filter(|deputy| deputy.job == job) {
            deputy.life.record(LifeEvent::Abandoned);
        }
        self.check(files, link.writer());
    }

    /// Ends all drains, once the session has closed its files.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
        self.all().iter().for_each(|deputy| self.release(deputy));
    }

    /// Assigns the files that stay open after a guest has left the node to another guest of its job.
    pub(crate) fn reassign_files(&self, deputy: &DeputyEntry) {
        if let Some(heir) = self.heir(deputy) {
            self.fence.reassign(deputy.pid, heir.pid);
        }
    }

    fn heir(&self, deputy: &DeputyEntry) -> Option<Arc<DeputyEntry>> {
        let is_heir = |other: &Arc<DeputyEntry>| {
            other.job == deputy.job && other.pid != deputy.pid && other.life.get(Life::awaits_writes)
        };
        self.relatives(deputy)
            .next()
            .or_else(|| self.all().into_iter().find(is_heir))
    }

    /// Returns false once the session has ended.
    fn await_check(&self) -> bool {
        let state = self.state.lock();
        let count = state.draining.len();
        let period = if count == 0 { SWEEP_PERIOD } else { CHECK_PERIOD };

        let is_same = |state: &mut State| !state.is_closed && state.draining.len() <= count;
        !self
            .changed
            .wait_timeout_while(state, period, is_same)
            .0
            .is_closed
    }

    fn sweep(&self, number: u64) {
        for deputy in self.deputies.all() {
            // A deputy that becomes its process closes its channel too, but only after its gate has opened.
            if deputy.is_dead() && deputy.status.lock().exit_gate.is_some() {
                self.begin(number, &deputy);
            }
        }
    }

    fn check(&self, files: &FileService, writer: &Writer) {
        if self.count() == 0 {
            return;
        }

        let _checking = self.checking.lock();
        let link = writer.status();
        let state = self.state.lock();
        let (mut draining, is_restricted) = (state.draining.clone(), state.is_restricted);
        drop(state);
        draining.sort_by_key(|(deputy, _)| deputy.pid == deputy.job);

        let progress = |count| if is_restricted { 0 } else { count };
        for (deputy, changes) in &draining {
            let observe = || Check {
                now: self.began.elapsed(),
                is_reachable: !link.as_ref().is_some_and(reachability::is_without_contact),
                frames: progress(link.as_ref().map_or(0, |link| link.traffic.frames_in)),
                changes: progress(*changes),
                is_changing: self.fence.is_changing(deputy.pid),
                awaits_relatives: deputy.pid == deputy.job && self.has_killed_relatives(deputy),
            };

            // Without a gate, the pid may already belong to another guest.
            if self
                .deputies
                .get(deputy.pid)
                .is_some_and(|other| !Arc::ptr_eq(&other, deputy))
            {
                self.release(deputy);
                continue;
            }
            while let Some(step) = deputy.life.check_drain(observe()) {
                self.perform(files, deputy, step);
            }
        }
    }

    fn perform(&self, files: &FileService, deputy: &Arc<DeputyEntry>, step: Step) {
        let pid = deputy.pid;
        match step {
            Step::Fence { is_stalled } => {
                if is_stalled {
                    tracing::warn!(%pid, "fencing a killed guest that has made no progress for {STALL_TIME_MAX:?}");
                }
                if !deputy.status.lock().locks.is_empty() {
                    self.fence.guard_mappings(pid);
                }
                self.fence.exclude(pid);
            }
            Step::Release { has_exited } => {
                debug_assert!(
                    has_exited || deputy.life.get(Life::is_fenced),
                    "the guest could still change files after its death is reported"
                );
                if self.fence.is_changing(pid) {
                    tracing::warn!(%pid, "its death is reported, but one of its writes is stalled and may still take effect");
                }
                if !has_exited && self.relatives(deputy).next().is_none() {
                    match self.heir(deputy) {
                        Some(heir) => self.fence.reassign(pid, heir.pid),
                        None => self.fence.evict(pid, files),
                    }
                }
                self.release(deputy);
            }
        }
    }

    fn release(&self, deputy: &Arc<DeputyEntry>) {
        self.state
            .lock()
            .draining
            .retain(|(other, _)| !Arc::ptr_eq(other, deputy));
        let streams = self.state.lock().streams.upgrade();
        if let Some(streams) = streams {
            streams.end_drain(deputy.pid);
        }

        deputy.status.lock().program.write_guard = None;
        deputy.open_exit_gate();
    }
}

impl Deaths {
    /// Starts the thread that checks the session's drains.
    pub(crate) fn watch_drains(&self) -> io::Result<()> {
        let (fencing, files) = (Arc::clone(&self.fencing), Arc::downgrade(self.export.files()));
        let (number, writer) = (self.link.number(), self.link.writer().clone());
        fencing.drains.state.lock().is_restricted = self.export.view().is_restricted();
        fencing.drains.state.lock().streams = Arc::downgrade(self.guests.streams());

        let watch = move || {
            let (drains, mut swept) = (&fencing.drains, Instant::now());
            while drains.await_check()
                && let Some(files) = files.upgrade()
            {
                if swept.elapsed() >= SWEEP_PERIOD {
                    swept = Instant::now();
                    drains.sweep(number);
                }
                drains.check(&files, &writer);
            }
        };
        small_thread("drains").spawn(watch).map(drop)
    }

    /// Asks the node whether it still has the guests that home has killed. It reports no exit for one that has never
    /// started. Call periodically.
    pub(super) fn confirm_drains(&self, this: &WeakPart<Self>) {
        let drains = self.drains();
        let mut asked = drains.all();
        asked.retain(|deputy| !self.guests.deputies().contains(deputy));
        if asked.is_empty() || drains.is_asking.swap(true, Ordering::AcqRel) {
            return;
        }

        let answered = move |deaths: &Self, guests: Option<Vec<Pid>>| {
            deaths.fencing.drains.is_asking.store(false, Ordering::Release);
            let Some(guests) = guests else { return };
            for deputy in asked {
                deputy
                    .life
                    .record(LifeEvent::Listed(guests.contains(&deputy.pid)));
            }
        };
        if !self.ask_guests(this, answered) {
            drains.is_asking.store(false, Ordering::Release);
        }
    }
}
