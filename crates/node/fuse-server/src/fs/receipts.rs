//! Holds a copy of each write to a file, pipe or terminal until home has sent a receipt for it.
//!
//! No guest waits for a receipt. A request for one follows the writes on the link, so home knows which ones it covers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use afield_abi::fuse::write_flag::RANGES;
use afield_abi::fuse::{Opcode, OpenRequest, RequestHeader, SetAttributesRequest, WriteRequest, set_flag};
use afield_guests::status::name_of;
use afield_link::deferred::{assigned_id, is_deferred};
use afield_link::stream::LinkError;
use afield_link::undelivered::{Job, TARGETS_MAX, Target};
use afield_linux::Pid;
use afield_linux::proc::{Stat, Status};
use afield_sync::{Mutex, MutexGuard};
use afield_undelivered::format::{Outcome, Position};
use afield_undelivered::ledger::Ledger;
use afield_undelivered::now_ms;
use tracing::debug;
use zerocopy::FromBytes;

use crate::session::Shared;

/// A writer asks for receipts after this many bytes. Home leaves few requests unanswered, which bounds the ledger.
const INTERVAL_BYTES: usize = 4 << 20;

/// The number of jobs at which those that have ended are forgotten.
const JOBS_MAX: usize = 4096;
const COMMAND_CHARACTERS_MAX: usize = 200;

/// The number of paths at which those of closed files are forgotten.
const PATHS_MAX: usize = 4096;

/// The change that one frame makes to a target.
pub(super) struct Change {
    pub target: Target,
    pub pid: Pid,
    pub parts: Vec<(Position, Arc<[u8]>)>,
}

#[derive(Debug, Default)]
pub struct Receipts {
    is_enabled: AtomicBool,
    is_closed: AtomicBool,
    /// Counts periods down after a rename. Until it is zero, questions cover all targets.
    renames: AtomicUsize,
    /// Held while a write or a request is recorded and sent. Taken before `ledger`.
    order: Mutex<()>,
    answers: Arc<Answers>,
    jobs: Mutex<HashMap<Pid, Arc<Job>>>,
    /// The paths that home has given, by handle. Taken after `ledger`.
    paths: Mutex<HashMap<u64, Vec<u8>>>,
}

/// The state that home's answers need.
#[derive(Debug, Default)]
struct Answers {
    ledger: Mutex<Ledger>,
    outstanding: AtomicUsize,
    /// Counts the calls of [`Receipts::doubt`].
    doubts: AtomicUsize,
    /// Home's clock minus the node's, wrapping.
    skew_ms: AtomicU64,
}

impl Receipts {
    pub fn enable(&self) {
        self.is_enabled.store(true, Ordering::SeqCst);
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    /// Makes all further writes fail, so that none succeeds after the ledger has been saved for the last time.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Makes the receipts that are on their way confirm no write to a file. Home takes a failed synchronous write for
    /// settled, until it learns that the node has reported its success.
    pub(super) fn doubt(&self) {
        self.answers.doubts.fetch_add(1, Ordering::SeqCst);
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.answers.ledger.lock()
    }

    /// Converts a time from the node's clock to home's.
    pub fn time_at_home(&self, time_ms: u64) -> u64 {
        time_ms.wrapping_add(self.answers.skew_ms.load(Ordering::Relaxed))
    }
}

/// Records the command of a job that is starting. Reading it from the guest's memory could block during an outage.
pub fn name_job(shared: &Shared, pid: Pid, command: &[u8]) -> Arc<Job> {
    let jobs = &shared.files.receipts.jobs;
    if jobs.lock().len() >= JOBS_MAX {
        let register = shared.guests.lock();
        let running: HashSet<Pid> = register
            .pids()
            .into_iter()
            .filter_map(|pid| Some(register.process(pid)?.deferral.0))
            .collect();
        drop(register);
        jobs.lock().retain(|pid, _| running.contains(pid));
    }

    let command = String::from_utf8_lossy(command)
        .chars()
        .take(COMMAND_CHARACTERS_MAX)
        .collect();
    let job = Arc::new(Job {
        started_ms: now_ms(),
        pid,
        command,
    });
    jobs.lock().insert(pid, Arc::clone(&job));
    job
}

/// Returns the job of guest `pid`. One that has moved here gets that guest's name.
pub fn job_of(shared: &Shared, pid: Pid) -> Option<Arc<Job>> {
    let (job, leader) = shared
        .guests
        .lock()
        .process(pid)
        .map(|it| (it.deferral.0, it.leader))?;
    let known = shared.files.receipts.jobs.lock().get(&job).cloned();
    Some(known.unwrap_or_else(|| name_job(shared, job, &name_of(leader).unwrap_or_default())))
}

pub fn name_file(shared: &Shared, handle: u64, mut path: Vec<u8>) {
    let (paths, handles) = (&shared.files.receipts.paths, &shared.files.handles);
    if paths.lock().len() >= PATHS_MAX {
        let open = handles.seekable();
        paths.lock().retain(|handle, _| open.contains(handle));
    }
    path.truncate(libc::PATH_MAX as usize);
    paths.lock().insert(handle, path);
}

/// Tells the ledger which files are still open.
pub fn note_closes(shared: &Shared) {
    let files = &shared.files;
    let mut open = BTreeSet::new();
    // The kernel releases the files of the last guest a moment after its exit.
    if !shared.guests.lock().pids().is_empty() {
        open.extend(files.home.cached().writable_inodes().map(Target::Inode));
        open.extend(files.handles.seekable().into_iter().map(Target::File));
    }
    files
        .receipts
        .ledger()
        .note_closes(|target| open.contains(&target), now_ms());
}

/// Call before killing a guest, or the job with this pid. Its exit may have to wait for home.
pub fn note_kill(shared: &Shared, pid: Pid) {
    if shared.files.receipts.is_enabled() {
        note_closes(shared);
        shared.files.receipts.ledger().note_kill(pid);
        note_outcome(shared, pid, Outcome::Killed(libc::SIGKILL));
    }
}

/// Records a guest's wait status.
pub fn note_exit(shared: &Shared, pid: Pid, status: i32) {
    let outcome = match libc::WIFSIGNALED(status) {
        true => Outcome::Killed(libc::WTERMSIG(status)),
        false => Outcome::Finished(libc::WEXITSTATUS(status)),
    };
    // Before an outage is noticed, a shell's status is the only sign that a member of a contained job has been killed.
    if matches!(outcome, Outcome::Killed(_) | Outcome::Finished(129..=159)) {
        shared.files.receipts.ledger().note_death(pid, now_ms());
    }
    note_outcome(shared, pid, outcome);
}

/// Handles a close by thread `tid` of a contained job, which is all that the session sees of a member's death.
pub(super) fn note_member_close(shared: &Shared, inode: u64, tid: Pid) {
    const FLAGS_FIELD: usize = 9;

    // Reading `stat` could block during `execve`. A thread that is exiting has no memory.
    let is_killed = shared.files.spool.is_open()
        && Status::of(tid).is_ok_and(|status| status.text("VmSize").is_none())
        && Stat::of(tid)
            .is_ok_and(|stat| stat.field::<u32>(FLAGS_FIELD).unwrap_or(0) & libc::PF_SIGNALED as u32 != 0);
    if is_killed {
        shared
            .files
            .receipts
            .ledger()
            .note_dying_close(Target::Inode(inode));
    }
}

fn note_outcome(shared: &Shared, pid: Pid, outcome: Outcome) {
    let job = shared.files.receipts.jobs.lock().get(&pid).cloned();
    if let Some(job) = job {
        shared.files.receipts.ledger().note_outcome(job, outcome);
    }
}

/// Returns how a FUSE request for home changes a file's data.
pub(super) fn change_of(shared: &Shared, request: &[u8]) -> Option<Change> {
    let (header, body) = RequestHeader::read_from_prefix(request)
        .ok()
        .filter(|_| shared.files.receipts.is_enabled())?;
    let truncation = |size| vec![(Position::Truncate(size), Arc::default())];

    let (inode, parts) = match Opcode::from_wire(header.opcode)? {
        Opcode::Write if !shared.files.home.retained.has(header.inode) => {
            let (write, data) = WriteRequest::read_from_prefix(body).ok()?;
            let position = match write.flags & libc::O_APPEND as u32 {
                _ if write.write_flags & RANGES != 0 => Position::Ranges(write.offset),
                0 => Position::At(write.offset),
                _ => Position::Next(None),
            };
            let part = (!data.is_empty()).then(|| (position, data.into()));
            (header.inode, Vec::from_iter(part))
        }
        Opcode::SetAttributes => {
            let (set, _) = SetAttributesRequest::read_from_prefix(body).ok()?;
            (set.valid & set_flag::SIZE != 0).then(|| (header.inode, truncation(set.size)))?
        }
        Opcode::Open => {
            let (open, _) = OpenRequest::read_from_prefix(body).ok()?;
            (open.flags & libc::O_TRUNC as u32 != 0).then(|| (header.inode, truncation(0)))?
        }
        // The first question may overtake the rename.
        Opcode::Rename | Opcode::Rename2 => {
            shared.files.receipts.renames.store(3, Ordering::Release);
            return None;
        }
        Opcode::Create if is_deferred(&header) => (assigned_id(&header), truncation(0)),
        _ => return None,
    };
    Some(Change {
        target: Target::Inode(inode),
        pid: header.pid,
        parts,
    })
}

/// Records a change, and sends its frame with `write`. The echo of a key `overtakes` other writers.
pub(super) fn send(
    shared: &Shared,
    change: Option<Change>,
    overtakes: bool,
    write: impl FnOnce() -> Result<(), LinkError>,
) -> Result<(), LinkError> {
    let Some(Change { target, pid, parts }) = change else {
        return write();
    };
    let (receipts, job) = (&shared.files.receipts, job_of(shared, pid));

    let order = (!overtakes).then(|| receipts.order.lock());
    let mut ledger = receipts.ledger();
    if receipts.is_closed.load(Ordering::SeqCst) {
        return Err(LinkError::Unsendable);
    }
    for (position, data) in parts {
        ledger.record(target, job.clone(), position, data);
    }
    ledger.note_writer(target, pid, || match target {
        Target::File(handle) => receipts.paths.lock().get(&handle).cloned(),
        _ => None,
    });
    if shared.files.spool.is_open() {
        ledger.note_outage(false);
    }
    let is_due = ledger.unasked_bytes() >= INTERVAL_BYTES;
    drop(ledger);

    write()?;
    drop(order);
    if is_due && !overtakes {
        ask(shared);
    }
    Ok(())
}

/// Asks home for the receipts that are due.
pub fn ask(shared: &Shared) {
    let receipts = &shared.files.receipts;
    let _order = receipts.order.lock();
    if receipts.renames.load(Ordering::Acquire) > 0 {
        receipts.ledger().note_rename();
    }
    let (targets, through) = receipts.ledger().ask();

    for targets in targets.chunks(TARGETS_MAX).map(<[_]>::to_vec) {
        let answers = Arc::clone(&receipts.answers);
        let before = answers.doubts.load(Ordering::SeqCst);
        answers.outstanding.fetch_add(1, Ordering::AcqRel);
        let asked = shared.home.receipts_then(targets.clone(), move |answer| {
            // Without an answer the session is ending, and keeps the writes.
            for (target, mut receipt) in targets.into_iter().zip(answer.unwrap_or_default()) {
                receipt.path.truncate(libc::PATH_MAX as usize);
                answers
                    .skew_ms
                    .store(receipt.time_ms.wrapping_sub(now_ms()), Ordering::Relaxed);
                if answers.doubts.load(Ordering::SeqCst) != before && !matches!(target, Target::Stream(_)) {
                    receipt.pending_bytes = u64::MAX;
                }
                answers.ledger.lock().settle(target, through, receipt);
            }
            answers.outstanding.fetch_sub(1, Ordering::AcqRel);
        });
        if let Err(error) = asked {
            return debug!("asking for receipts: {error}");
        }
    }
}

/// Like [`ask`], unless a request is on its way. Also covers targets that are only open. Call periodically.
pub fn refresh(shared: &Shared) {
    let files = &shared.files;
    if !files.receipts.is_enabled() {
        return;
    }

    let mut open: BTreeSet<Target> = files.home.cached().writable_inodes().map(Target::Inode).collect();
    open.extend(files.handles.streams.spoolable().into_iter().map(|handle| {
        match files.handles.is_seekable(handle) {
            true => Target::File(handle),
            false => Target::Stream(handle),
        }
    }));
    files.receipts.ledger().set_open(&open);

    if files.receipts.answers.outstanding.load(Ordering::Acquire) == 0 {
        if files.receipts.renames.load(Ordering::Acquire) > 0 {
            files.receipts.renames.fetch_sub(1, Ordering::AcqRel);
        }
        ask(shared);
    }
}
