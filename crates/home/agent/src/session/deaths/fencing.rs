//! Cuts guests off from home, so that their job can fail or start again.
//!
//! If their node still runs them, a [fence] rejects their late requests.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_abi::fuse::Opcode;
use afield_coordination::events::Kind;
use afield_file_service::chain::{Chain, Level};
use afield_file_service::files::{DescriptorUsage, Outcome, status_reply};
use afield_life::home::DEBT_TIME_MAX;
use afield_link::wire::{HandleHeader, HandleOp};
use afield_linux::{Errno, Pid};
use afield_proto::messages::{LossCause, Lost, ToDeputy};
use afield_proto::runtime::RuntimeDir;
use afield_rerun::Severity;
use afield_rerun::fence::{self, Fence};
use afield_rerun::files::RecordingLayer;
use afield_rerun::outputs::{Tracker, TrackingLayer};
use afield_streams::table::{Exit, Streams};
use afield_sync::Mutex;
use afield_view::View;

use super::drains::{self, Drains};
use super::exits;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::process::undo;
use crate::session::event_loop::SHUTDOWN_TIMEOUT;
use crate::session::export::confinement::ends_with_job;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::guests::descriptors;
use crate::session::guests::ending::Ending;
use crate::session::table::Peers;
use crate::session::writes::lost_writes::{self, Target};
use crate::session::{Session, SessionError};

/// Delay before home checks that a guest is still alive after one of its inherited descriptors has closed.
/// The close may mean that the guest was killed, and restarting it would need the descriptor. The deputy
/// therefore keeps the file open until the check succeeds.
const EXIT_TIME: Duration = Duration::from_millis(50);

/// Delay before home reports that a restartable program died of `SIGKILL` on a node. The signal may mean that
/// the node is shutting down, in which case the program should be restarted instead.
const KILL_TIME: Duration = Duration::from_secs(1);

/// Home's state for recovering from the loss of one node's guests. It is used to follow their file changes and
/// to reject their late requests.
#[derive(Debug)]
pub(crate) struct Recovery {
    fence: Arc<Fence>,
    pub drains: Drains,
    /// Whether the session only waits for its node to return and end the abandoned guests.
    is_retired: AtomicBool,
    /// The tracker of each guest whose job may be restarted, by pid. Entries expire with their job.
    trackers: Arc<Mutex<HashMap<Pid, Weak<Tracker>>>>,
    deputies: Arc<DeputyTable>,
    peers: Peers,
    runtime: RuntimeDir,
}

impl Recovery {
    pub(crate) fn new(deputies: &Arc<DeputyTable>, peers: &Peers, runtime: &RuntimeDir) -> Self {
        let fence = Arc::default();
        Self {
            drains: Drains::new(deputies, &fence),
            fence,
            is_retired: AtomicBool::default(),
            trackers: Arc::default(),
            deputies: Arc::clone(deputies),
            peers: peers.clone(),
            runtime: runtime.clone(),
        }
    }

    /// Returns whether the session takes no more jobs.
    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Waits for the changes that fenced guests had begun. Returns false, and logs the guest, after `timeout`.
    fn await_changes(&self, pids: &HashSet<Pid>, timeout: Duration) -> bool {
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

    /// Counts a change to `inode` as the progress of a drain.
    fn note_change(&self, pid: Pid, inode: u64) {
        match pid {
            _ if self.drains.count() == 0 => {}
            Pid::NONE => self
                .mappers(inode)
                .into_iter()
                .for_each(|pid| self.drains.note_change(pid)),
            _ => self.drains.note_change(pid),
        }
    }

    fn has_unlocked_mapper(&self, inode: u64) -> bool {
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

    /// Returns whether `job` could continue elsewhere if its node failed now. The job would either restart or
    /// resume from a checkpoint.
    pub(crate) fn is_recoverable(&self, job: &Job) -> bool {
        let has_first_deputy = || {
            let first = self.peers.find_deputy(&self.deputies, job.pid);
            first.is_some_and(|first| !first.phase().is_ending())
        };
        let can_rerun = job
            .recovery
            .journal()
            .is_some_and(|journal| journal.obstacle().is_none());
        (can_rerun || afield_proto::checkpoint::resume_file(&self.runtime, job.pid).exists())
            && has_first_deputy()
    }

    /// Holds back the exit status of a restartable program that died of `SIGKILL` on its node. The whole node may
    /// be shutting down, in which case the program should be restarted instead. Returns `true` if the status was
    /// held back.
    pub(crate) fn defers_exit(&self, exit: Exit) -> bool {
        let first = self
            .deputies
            .get(exit.pid)
            .filter(|deputy| exit.status == libc::SIGKILL && deputy.job == exit.pid);
        first.is_some_and(|first| {
            // The parent of a spread job's worker may ignore `SIGKILL`, so a loss must not pass for that.
            (first.job_record.supervisor.is_some() || self.is_recoverable(&first.job_record))
                && first
                    .job_record
                    .recovery
                    .killed
                    .lock()
                    .replace((exit, Instant::now() + KILL_TIME))
                    .is_none()
        })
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

    /// Returns an error message if a new job cannot yet use `pid` on this node. After an outage, the node may
    /// still run an old guest with that pid. Home would mistake the old guest's messages for the new job's.
    pub(crate) fn refusal(&self, name: &str, ending: &Ending, pid: Pid) -> Option<String> {
        // The late messages of the lost guest would be taken for those of the new one.
        let is_evicted = !ending.is_over() && self.fence.evicted().contains(&pid);
        is_evicted.then(|| format!("node {} has not ended the lost run yet", name))
    }
}

/// Returns the jobs that have guests on a node.
pub(crate) fn jobs(deputies: &DeputyTable) -> impl Iterator<Item = Arc<Job>> + use<> {
    let deputies = deputies.all().into_iter();
    let jobs: HashMap<_, _> = deputies
        .map(|deputy| (deputy.job, Arc::clone(&deputy.job_record)))
        .collect();
    jobs.into_values()
}

/// Has a reachable node confirm the closes, kills and evictions that home holds back. Call periodically.
pub(crate) fn confirm(session: &Arc<Session>) {
    for job in jobs(&session.deputies) {
        confirm_closes(session, &job);
        confirm_kill(session, &job);
    }
    confirm_evictions(session);
    drains::confirm(session);

    if session.recovery.is_retired() && session.deputies.count() == 0 {
        retire(session, &SessionError::Abandoned);
    }
}

/// Ends a session that has no deputies. If its node still runs abandoned guests, the session first keeps
/// reconnecting to have them killed. The node would otherwise keep them for the whole grace period.
pub(crate) fn retire(session: &Session, why: &SessionError) {
    let has_abandoned = !session.recovery.fence.evicted().is_empty();
    match session.recovery.drains.count() > 0 || has_abandoned && !ends_with_job(session.confinement.view()) {
        true => session.recovery.is_retired.store(true, Ordering::Release),
        false => session.ending.end(why),
    }
}

/// Disconnects all of a job's guests from home, so that the job can restart. `lost` is the connection to the
/// node that failed. The reason is logged.
pub(crate) fn evict_everywhere(lost: &Session, job: &Arc<Job>, reason: &Lost) {
    lost.journal
        .record(Kind::Link, job.pid, format!("starts again: {}", reason.why));
    end_everywhere(lost, job, reason);
}

/// Ends the job of guest `pid` because a write has failed, unless the guest has been killed.
pub(crate) fn end_job_of(session: &Session, pid: Pid, why: &str) {
    if let Some(deputy) = session.deputy(pid).filter(|deputy| !deputy.is_dead()) {
        session.journal.record(Kind::Link, deputy.job, why.to_owned());
        lost_writes::report_without_first(session, &deputy, why);
        end_everywhere(session, &deputy.job_record, &LossCause::FailedWrite.with(why));
    }
}

/// Disconnects all of a job's guests from home, on every node. Then notifies their deputies that the guests
/// are lost.
fn end_everywhere(lost: &Session, job: &Arc<Job>, reason: &Lost) {
    let all = lost.peers.all();
    let others = all
        .iter()
        .map(|session| &**session)
        .filter(|session| session.number != lost.number);
    // The first deputy examines the job's files, so it may only be notified when no node can change them.
    let detached: Vec<_> = others
        .chain([lost])
        .map(|session| (session, detach(session, job)))
        .collect();
    for (session, deputies) in detached {
        session.end_on_error(dismiss(session, &deputies, reason));
    }
}

/// Unregisters and returns the deputies of a job's guests on one node. `session` is the connection to that
/// node. Afterwards, home rejects all requests from those guests, including requests already in flight.
pub(crate) fn detach(session: &Session, job: &Arc<Job>) -> Vec<Arc<DeputyEntry>> {
    session.recovery.drains.abandon(session, job.pid);
    let mut deputies = session.all_deputies();
    deputies.retain(|deputy| Arc::ptr_eq(&deputy.job_record, job));
    if deputies.is_empty() {
        return deputies;
    }

    let mut pids = job.recovery.pids.lock().clone();
    for deputy in &deputies {
        pids.insert(deputy.pid);
        session.recovery.fence.exclude(deputy.pid);
        session.streams.discard(deputy.pid);
        session.unregister_this(deputy);
    }

    session.serving.wait_idle(Instant::now() + SHUTDOWN_TIMEOUT);
    if !session.recovery.await_changes(&pids, DEBT_TIME_MAX)
        && let Some(journal) = job.recovery.journal()
    {
        journal.rule_out(Severity::Final, "one of its writes is stalled at home");
    }
    job.recovery.note_loss();
    for pid in pids.into_iter().filter(|&pid| session.deputy(pid).is_none()) {
        session.recovery.fence.evict(pid, &session.files);
    }
    deputies
}

/// Notifies `deputies` that their guests are lost. The deputies must already be unregistered from `session`,
/// the connection to their node. If the node reconnects, it is asked to kill those guests.
pub(crate) fn dismiss(
    session: &Session,
    deputies: &[Arc<DeputyEntry>],
    reason: &Lost,
) -> Result<(), SessionError> {
    for deputy in deputies {
        deputy.open_exit_gate();
        deputy.turn_away(&ToDeputy::SessionEnded(reason.clone()));
        let _ = rustix::net::shutdown(deputy.channel(), rustix::net::Shutdown::Both);
    }
    deputies
        .iter()
        .try_for_each(|deputy| exits::handle_deputy_death(session, deputy))
}

/// Asks the node for the pids of its guests, and returns whether the query was sent. The callback `answered`
/// receives the pids, or `None` on failure. It runs only after all earlier messages from the node have been
/// handled.
pub(crate) fn ask_guests(
    session: &Arc<Session>,
    answered: impl FnOnce(&Session, Option<Vec<Pid>>) + Send + 'static,
) -> bool {
    let weak = Arc::downgrade(session);
    let asked = session.node.guests_then(move |guests| {
        if let Some(session) = weak.upgrade() {
            answered(&session, guests.ok());
        }
    });
    asked.is_ok()
}

/// Checks that a reconnected node has killed the guests declared lost during the outage. Home blocks requests
/// from those guests' pids until this check succeeds.
fn confirm_evictions(session: &Arc<Session>) {
    let evicted = session.recovery.fence.evicted();
    if !evicted.is_empty() {
        ask_guests(session, move |session, guests| {
            if guests.is_some_and(|guests| guests.iter().all(|&pid| session.recovery.drains.is_served(pid))) {
                session.recovery.fence.forget_evicted(&evicted);
            }
        });
    }
}

/// Tells the deputy of a job's first process to close the inherited descriptors that its guest has closed.
///
/// The node must first confirm that the guest still runs. If the guest has died instead, the deputy may need
/// those descriptors to restart the job.
fn confirm_closes(session: &Arc<Session>, job: &Job) {
    let (Some(journal), Some(first)) = (job.recovery.journal(), session.deputy(job.pid)) else {
        return;
    };

    let is_due = job
        .recovery
        .closed
        .lock()
        .take_if(|since| since.elapsed() >= EXIT_TIME)
        .is_some();
    if journal.take_closed() {
        job.recovery.closed.lock().get_or_insert_with(Instant::now);
    }

    let shared = Arc::clone(journal);
    let release = move |session: &Session, guests: Option<Vec<Pid>>| match guests {
        Some(guests) if guests.contains(&first.pid) => {
            session.end_on_error(session.channels.tell(&first, &ToDeputy::CloseRetained));
        }
        _ => shared.note_closed(),
    };
    if is_due && !ask_guests(session, release) {
        journal.note_closed();
    }
}

/// Reports that a job's first process died of `SIGKILL`, provided that its node still answers. Home withholds
/// this exit status at first, because the whole node may have died. In that case the job should restart
/// instead.
fn confirm_kill(session: &Arc<Session>, job: &Job) {
    let exit = match &mut *job.recovery.killed.lock() {
        Some((exit, due)) if *due <= Instant::now() => {
            *due = Instant::now() + KILL_TIME;
            *exit
        }
        _ => return,
    };
    ask_guests(session, move |session, guests| {
        if guests.is_some() {
            session.end_on_error(exits::exit(session, exit));
        }
    });
}

/// Returns whether a guest is still on its node and may therefore migrate home. If the guest is gone, the
/// node may have failed, and the deputy may already be restarting the program.
///
/// If the guest may migrate, this also stops afield from automatically restarting its job after a node
/// failure.
pub(crate) fn may_come_home(session: &Session, deputy: &Arc<DeputyEntry>) -> bool {
    lost_writes::return_trees(&session.name, &session.files, &deputy.job_record);

    let is_present = || !session.is_over() && session.deputies.contains(deputy);
    if let Some(journal) = deputy.job_record.recovery.journal().filter(|_| is_present()) {
        let severity = if deputy.pid == deputy.job {
            Severity::Final
        } else {
            Severity::Noticeable
        };
        journal.rule_out(severity, "one of its processes has moved home");
    }
    if let Some(files) = undo::files_of(deputy).filter(|_| is_present()) {
        files.recorder.set_partial();
    }
    is_present()
}

/// Executes a node's FUSE request at home.
///
/// A request to change a file fails with `EIO` if the guest is fenced. Home fences a guest that it presumes
/// dead, or that held a distributed lock whose lease has expired.
pub(crate) fn serve_file(session: &Session, request: &[u8], reply: &mut Vec<u8>) -> Outcome {
    if let Some(syncer) = &session.receipts.syncer {
        syncer.note_request(&session.files.tree, request);
    }

    if let Some((header, opcode, first)) = fence::parse(request) {
        let (pid, target) = (header.pid, Target::Inode(header.inode));
        let is_change = fence::is_change(opcode, first as i32);
        if is_change {
            session.recovery.note_change(pid, header.inode);
        }

        let errno = match opcode {
            _ if is_change && session.recovery.drains.is_visibly_dead(pid) => Some(Errno::EIO),
            // Mapped stores belong to no process, and may refer to writes that have been discarded.
            Opcode::Write if pid == Pid::NONE && session.recovery.has_unlocked_mapper(header.inode) => {
                Some(Errno::EIO)
            }
            Opcode::Write | Opcode::Sync if !lost_writes::is_behind(opcode, request) => session
                .guests
                .lost_writes
                .deliver(pid, target, opcode == Opcode::Sync),
            // An open that the node has already acknowledged may use the reserve.
            Opcode::Open | Opcode::OpenDirectory | Opcode::Create | Opcode::TemporaryFile
                if !session.files.is_in_order(request) =>
            {
                descriptors::lacks_descriptors(session, pid, DescriptorUsage::NoFiles)
                    .then_some(Errno::EMFILE)
            }
            _ => None,
        };
        if let Some(errno) = errno {
            reply.extend_from_slice(&status_reply(header.unique, errno));
            return Outcome::Reply;
        }
    }

    session
        .recovery
        .fence
        .serve(&session.files, request, reply, |pid| {
            session.recovery.drains.is_served(pid)
        })
}

impl afield_hub::Session for Session {
    fn has_guest(&self, pid: Pid) -> bool {
        self.deputy(pid).is_some()
    }

    fn is_down(&self) -> bool {
        self.link()
            .transport
            .is_some_and(|transport| transport.down.is_some())
            && !self.contact.is_waking()
    }

    fn grant(&self, pid: Pid) {
        // No fence covers the node's own files, network and devices.
        if self.confinement.view().is_pinned() {
            self.end_on_error(self.node.leased(pid));
        }
    }

    fn fence(&self, pid: Pid) {
        self.recovery.lock_lost(pid);
    }

    fn unfence(&self, pid: Pid) {
        self.recovery.fence.renew(pid);
    }
}
