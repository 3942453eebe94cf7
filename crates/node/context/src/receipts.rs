//! Holds a copy of each write to a file, pipe or terminal until home has sent a receipt for it.
//!
//! No guest waits for a receipt. A request for one follows the writes on the link, so home knows which ones it covers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use afield_guests::status::name_of;
use afield_link::stream::LinkError;
use afield_link::undelivered::{Job, TARGETS_MAX, Target};
use afield_linux::Pid;
use afield_pause_points::PausePoint;
use afield_sync::{Mutex, MutexGuard, rank};
use afield_undelivered::format::{Outcome, Position};
use afield_undelivered::ledger::{Ledger, NameChange};
use afield_undelivered::now_ms;
use tracing::debug;

use crate::Context;

/// A writer asks for receipts after this many bytes. Home leaves few requests unanswered, which bounds the ledger.
const INTERVAL_BYTES: usize = 4 << 20;

/// The number of jobs at which those that have ended are forgotten.
const JOBS_MAX: usize = 4096;
const COMMAND_CHARACTERS_MAX: usize = 200;

/// The number of paths at which those of closed files are forgotten.
const PATHS_MAX: usize = 4096;

/// The change that one frame makes to a target.
pub struct Change {
    pub target: Target,
    pub pid: Pid,
    pub parts: Vec<(Position, Arc<[u8]>)>,
    /// Whether `parts` is a truncation that the node has answered by itself.
    pub is_resize: bool,
    /// The target's path, if the ledger may lack it.
    pub path: Option<Vec<u8>>,
    /// The changes to names, also to those of a file that the target replaces.
    pub names: Vec<(Target, NameChange)>,
}

impl Change {
    pub fn new(target: Target, pid: Pid, parts: Vec<(Position, Arc<[u8]>)>) -> Self {
        Self {
            target,
            pid,
            parts,
            is_resize: false,
            path: None,
            names: Vec::new(),
        }
    }
}

#[derive(Debug, Default)]
pub struct Receipts {
    is_enabled: AtomicBool,
    is_closed: AtomicBool,
    /// Counts periods down after a rename. Until it is zero, questions cover all targets.
    renames: AtomicUsize,
    /// Held while a write or a request is recorded and sent.
    order: Mutex<(), rank::ReceiptOrder>,
    answers: Arc<Answers>,
    jobs: Mutex<HashMap<Pid, Arc<Job>>>,
    /// The paths that home has given, by handle. Taken after `ledger`.
    paths: Mutex<HashMap<u64, Vec<u8>>>,
}

/// The state that home's answers need.
#[derive(Debug, Default)]
struct Answers {
    ledger: Mutex<Ledger, rank::Ledger>,
    outstanding: AtomicUsize,
    /// Counts the calls of [`Receipts::doubt`].
    doubts: AtomicUsize,
    /// Home's clock minus the node's, wrapping.
    skew_ms: AtomicU64,
}

impl Receipts {
    /// Records the path of a file that is open at home. `open` lists the handles whose paths are still needed.
    pub fn name_file(&self, handle: u64, mut path: Vec<u8>, open: impl FnOnce() -> HashSet<u64>) {
        if self.paths.lock().len() >= PATHS_MAX {
            let open = open();
            self.paths.lock().retain(|handle, _| open.contains(handle));
        }

        path.truncate(libc::PATH_MAX as usize);
        self.paths.lock().insert(handle, path);
    }

    /// Makes the next few questions cover all targets. The first may overtake the rename.
    pub fn note_rename(&self) {
        self.renames.store(3, Ordering::Release);
    }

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
    pub fn doubt(&self) {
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
pub fn name_job(context: &Context, pid: Pid, command: &[u8]) -> Arc<Job> {
    let jobs = &context.receipts.jobs;
    if jobs.lock().len() >= JOBS_MAX {
        let register = context.guests.lock();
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
pub fn job_of(context: &Context, pid: Pid) -> Option<Arc<Job>> {
    let (job, leader) = context
        .guests
        .lock()
        .process(pid)
        .map(|it| (it.deferral.0, it.leader))?;
    let known = context.receipts.jobs.lock().get(&job).cloned();
    Some(known.unwrap_or_else(|| name_job(context, job, &name_of(leader).unwrap_or_default())))
}

/// Records a guest's wait status.
pub fn note_exit(context: &Context, pid: Pid, status: i32) {
    let outcome = match libc::WIFSIGNALED(status) {
        true => Outcome::Killed(libc::WTERMSIG(status)),
        false => Outcome::Finished(libc::WEXITSTATUS(status)),
    };
    // Before an outage is noticed, a shell's status is the only sign that a member of a contained job has been killed.
    if matches!(outcome, Outcome::Killed(_) | Outcome::Finished(129..=159)) {
        context.receipts.ledger().note_death(pid, now_ms());
    }
    note_outcome(context, pid, outcome);
}

pub fn note_outcome(context: &Context, pid: Pid, outcome: Outcome) {
    let job = context.receipts.jobs.lock().get(&pid).cloned();
    if let Some(job) = job {
        context.receipts.ledger().note_outcome(job, outcome);
    }
}

/// Records a change, and sends its frame with `write`. The echo of a key `overtakes` other writers.
pub fn send(
    context: &Context,
    change: Option<Change>,
    overtakes: bool,
    write: impl FnOnce() -> Result<(), LinkError>,
) -> Result<(), LinkError> {
    let Some(Change {
        target,
        pid,
        parts,
        is_resize,
        path,
        names,
    }) = change
    else {
        return write();
    };
    let (receipts, job) = (&context.receipts, job_of(context, pid));

    let order = (!overtakes).then(|| receipts.order.lock());
    let mut ledger = receipts.ledger();
    if receipts.is_closed.load(Ordering::SeqCst) {
        return Err(LinkError::Unsendable);
    }
    for (position, data) in parts {
        ledger.record(target, job.clone(), position, data);
    }
    if is_resize {
        ledger.note_resize(target);
    }
    let is_writer = names.is_empty() || names.iter().any(|(_, it)| matches!(it, NameChange::Named(..)));
    for (target, change) in names {
        ledger.record_name(target, job.clone(), change);
    }
    if is_writer {
        ledger.note_writer(target, pid, || match target {
            Target::File(handle) => receipts.paths.lock().get(&handle).cloned(),
            _ => path,
        });
    }
    if context.spool.is_open() {
        ledger.note_outage(false);
    }
    let is_due = ledger.unasked_bytes() >= INTERVAL_BYTES;
    drop(ledger);

    write()?;
    drop(order);
    if is_due && !overtakes {
        ask(context);
    }
    Ok(())
}

/// Asks home for the receipts that are due.
pub fn ask(context: &Context) {
    let receipts = &context.receipts;
    let _order = receipts.order.lock();
    if receipts.renames.load(Ordering::Acquire) > 0 {
        receipts.ledger().note_rename();
    }
    let (targets, through) = receipts.ledger().ask();

    for targets in targets.chunks(TARGETS_MAX).map(<[_]>::to_vec) {
        let answers = Arc::clone(&receipts.answers);
        let before = answers.doubts.load(Ordering::SeqCst);
        answers.outstanding.fetch_add(1, Ordering::AcqRel);
        let asked = context.home.receipts_then(targets.clone(), move |answer| {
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
            let outstanding = answers.outstanding.fetch_sub(1, Ordering::AcqRel);
            debug_assert!(outstanding > 0, "receipts arrived without a question");
        });
        if let Err(error) = asked {
            return debug!("asking for receipts: {error}");
        }
    }
}

/// Records which files are `open`, and asks for receipts unless an earlier request is unanswered.
pub fn refresh(context: &Context, open: &BTreeSet<Target>) {
    let receipts = &context.receipts;
    receipts.ledger().set_open(open);

    if receipts.answers.outstanding.load(Ordering::Acquire) == 0 {
        if receipts.renames.load(Ordering::Acquire) > 0 {
            receipts.renames.fetch_sub(1, Ordering::AcqRel);
        }
        ask(context);

        if receipts.answers.outstanding.load(Ordering::Acquire) == 0 {
            PausePoint::SessionSettled.reach();
        }
    }
}
