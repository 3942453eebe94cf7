//! Handles writes that fail at home after the node has reported their success.
//!
//! The user is notified at once, and the writer's next synchronous write or `fsync` of the file returns the error. If
//! the writer closes the file or exits first, its job ends with status 125. Few programs check `close`, and their
//! next step may be to rename the file over the last good copy. Home sees these events in order, so nothing that
//! follows them takes effect. Lost stores to a mapping end the job at once, as `SIGBUS` would, and so does a
//! [deferred request](afield_link::deferred) that fails.
//!
//! The data is not lost: the [receipt](super::receipts) makes the node keep it.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_abi::fuse::{
    Opcode, ReplyHeader, RequestHeader, SetAttributesRequest, WriteRequest, set_flag, write_flag,
};
use afield_coordination::events::Kind;
use afield_file_service::files::FileService;
use afield_link::deferred::Scope;
use afield_linux::{Errno, Pid};
use afield_proto::messages::{Holdings, RunRequest, ToDeputy};
use afield_proto::text::strip_os_error_codes;
use afield_rerun::salvage::Salvage;
use afield_sync::Mutex;
use zerocopy::FromBytes;

use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::deaths::fencing::{self, Recovery};
use crate::session::export::confinement::Confinement;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::guests::ending::Ending;
use crate::session::guests::notices::Notices;
use crate::session::guests::pending::PendingRequests;
use crate::session::outages::leftovers;
use crate::session::{Outstanding, Session, SessionError};

/// Maximum number of errors that wait for delivery in one session. Any further one ends its job at once.
const UNDELIVERED_MAX: usize = 4096;

/// Maximum number of failed jobs whose late writes are still saved.
const SALVAGES_MAX: usize = 16;

/// How the node refers to a written file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Target {
    /// A file that a guest has opened by name.
    Inode(u64),
    /// An inherited file, which the deputy holds.
    Handle(u64),
}

/// The errors that one session's guests have yet to receive.
#[derive(Debug)]
pub(crate) struct LostWrites {
    /// The errno and message, by writer and file.
    undelivered: Mutex<HashMap<(Pid, Target), (Errno, String)>>,
    /// The job and request id of each writeback of mapped pages that a deputy may still be executing.
    writebacks: Mutex<Vec<(Pid, u64)>>,
    /// The data of the jobs whose deferred request has failed, each with the job's guests.
    salvages: Mutex<VecDeque<(HashSet<Pid>, Salvage)>>,
    deputies: Arc<DeputyTable>,
    pending: Arc<PendingRequests>,
    recovery: Arc<Recovery>,
    notices: Arc<Notices>,
    ending: Arc<Ending>,
}

impl LostWrites {
    pub(crate) fn new(
        deputies: &Arc<DeputyTable>,
        pending: &Arc<PendingRequests>,
        recovery: &Arc<Recovery>,
        notices: &Arc<Notices>,
        ending: &Arc<Ending>,
    ) -> Self {
        Self {
            undelivered: Mutex::default(),
            writebacks: Mutex::default(),
            salvages: Mutex::default(),
            deputies: Arc::clone(deputies),
            pending: Arc::clone(pending),
            recovery: Arc::clone(recovery),
            notices: Arc::clone(notices),
            ending: Arc::clone(ending),
        }
    }

    /// Returns the errno with which a synchronous write or `fsync` must fail. An `fsync` also covers the writes of
    /// other processes.
    pub fn deliver(&self, pid: Pid, target: Target, is_fsync: bool) -> Option<Errno> {
        let mut all = self.undelivered.lock();
        let own = all.remove(&(pid, target)).map(|(errno, _)| errno);
        own.or_else(|| {
            all.iter()
                .find_map(|((_, file), (errno, _))| (is_fsync && *file == target).then_some(*errno))
        })
    }

    /// Returns the message of an error that guest `pid` has yet to receive.
    pub fn undelivered(&self, pid: Pid) -> Option<String> {
        self.undelivered
            .lock()
            .iter()
            .find_map(|((writer, _), (_, text))| (*writer == pid).then(|| text.clone()))
    }

    /// Returns the deputy and the id of each write-back in progress.
    pub(crate) fn owed(&self) -> Vec<(Pid, u64)> {
        let owed = |&(_, id): &(Pid, u64)| Some((debtor(&self.pending, id)?, id));
        self.writebacks.lock().iter().filter_map(owed).collect()
    }

    pub fn forget(&self, pid: Pid) {
        self.undelivered.lock().retain(|(writer, _), _| *writer != pid);
    }

    fn add_salvage(&self, job: Pid, salvage: Salvage) {
        let guests = self.deputies.all().into_iter().filter(|deputy| deputy.job == job);
        let mut all = self.salvages.lock();
        all.truncate(SALVAGES_MAX - 1);
        all.push_front((guests.map(|deputy| deputy.pid).chain([job]).collect(), salvage));
    }

    /// Saves the data in a request that home has not executed, if the writes of guest `pid` are being saved. Returns
    /// whether it has.
    fn salvage(&self, files: &FileService, pid: Pid, request: &[u8]) -> bool {
        let mut all = self.salvages.lock();
        // A child that was forked after the failure is in no list.
        let is_late_child = || self.recovery.is_fenced(pid) && self.deputies.get(pid).is_none();
        let index = all.iter().position(|(guests, _)| guests.contains(&pid));
        let index = index.or_else(|| (!all.is_empty() && is_late_child()).then_some(0));
        let Some((_, salvage)) = index.and_then(|index| all.get_mut(index)) else {
            return false;
        };

        let Err(error) = salvage.add(&files.tree, request) else {
            return true;
        };
        drop(all);
        let text =
            format!("a write that home could not execute is not saved there: {error}; see `afield recover`");
        self.ending
            .end_on_error(self.notices.notice_once(pid, strip_os_error_codes(&text)));
        false
    }

    /// Records that request `id` makes a deputy of `job` write back mapped pages.
    pub(crate) fn expect_writeback(&self, job: Pid, id: u64) {
        let mut all = self.writebacks.lock();
        if all.len() == all.capacity() {
            all.retain(|&(_, id)| self.pending.contains(id));
        }
        all.push((job, id));
    }

    /// Waits until the deputies of a guest's job have written back its mapped pages, or reported that they cannot.
    /// Returns `false` if the link has failed first. [`super::debts`] bounds the wait.
    #[must_use]
    pub(crate) fn await_writebacks(&self, pid: Pid) -> bool {
        let job = self.deputies.get(pid).map(|deputy| deputy.job);
        let mut owed = self.writebacks.lock().clone();
        owed.retain(|&(of, _)| Some(of) == job);

        let is_owed = |&(_, id): &(Pid, u64)| {
            debtor(&self.pending, id).is_some_and(|pid| self.deputies.get(pid).is_some())
        };
        while owed.iter().any(is_owed) {
            if self.ending.is_closed() {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }
}

/// Returns which requests a job that is about to start may defer.
pub(crate) fn deferral_scope(
    files: &FileService,
    confinement: &Confinement,
    job: &Job,
    request: &RunRequest,
) -> Scope {
    // Home cannot tell whether these layers will accept a change, or stop a job before it uses a device.
    let view = &request.view;
    let owns = request
        .holdings
        .as_ref()
        .is_some_and(|it| !it.directories.is_empty());
    let has_other_state =
        view.scratch.is_some() || !view.encrypt.is_empty() || !view.devices.is_empty() && !owns;
    // A build step whose deferred request has failed must get the error itself.
    let is_repeated_step = (job.recovery.journal()).is_some_and(|it| it.is_build_step() && it.reruns() > 0);
    let is_alone = job.supervisor.is_none() && allows_owning(confinement.view());

    if !files.deferral.is_enabled() || has_other_state || is_repeated_step {
        Scope::Nothing
    } else if afield_programs::runs_build_step(&request.spawn.program, &request.spawn.arguments) {
        Scope::BuildStep
    } else if let Some(holdings) = request.holdings.as_ref().filter(|_| is_alone) {
        job.holdings.get_or_init(|| holdings.clone());
        match holdings.directories.is_empty() {
            true => Scope::NestedSteps,
            false => Scope::Delegation,
        }
    } else {
        Scope::NestedSteps
    }
}

fn named_trees(job: &Job) -> Option<&Holdings> {
    job.holdings
        .get()
        .filter(|holdings| !holdings.directories.is_empty())
}

/// Ends a job's delegations before one of its processes moves home, whose changes would look like another process's.
pub(crate) fn return_trees(name: &str, files: &FileService, job: &Job) {
    if named_trees(job).is_some()
        && !job.has_returned_trees.swap(true, Ordering::SeqCst)
        && let Some(coherence) = files.cache.coherence()
        && !coherence.holder.grant().await_return()
    {
        tracing::warn!("{} has not returned the files of job {}", name, job.pid);
    }
}

/// Returns whether `--own` has an effect on a job with this view.
pub(crate) fn allows_owning(view: &afield_view::View) -> bool {
    !view.has_layers()
}

/// Returns whether the node has answered a FUSE request by itself, under a write-behind lease.
pub(crate) fn is_behind(opcode: Opcode, request: &[u8]) -> bool {
    match opcode {
        Opcode::Write => {
            body(request).is_some_and(|write: WriteRequest| write.write_flags & write_flag::BEHIND != 0)
        }
        Opcode::SetAttributes => {
            body(request).is_some_and(|set: SetAttributesRequest| set.valid & set_flag::BEHIND != 0)
        }
        _ => false,
    }
}

/// Examines an executed FUSE request for a lost write, or a close after one. Call before sending the reply.
pub(crate) fn check_file(session: &Session, request: &[u8], reply: &[u8]) -> Result<(), SessionError> {
    let Some((header, opcode, _)) = afield_rerun::fence::parse(request) else {
        return Ok(());
    };

    let errno = ReplyHeader::read_from_prefix(reply)
        .map_or(Errno::SUCCESS, |(reply, _)| Errno::from_raw(-reply.error));
    let failure = session.files.deferral.failure(request, reply);
    if let Some(text) = &failure {
        deferred_request_failed(session, header.pid, text);
    }
    let is_lost = (failure.is_some() || errno != Errno::SUCCESS)
        && !session
            .guests
            .lost_writes
            .salvage(&session.files, header.pid, request);
    if let (Some(syncer), Errno::SUCCESS) = (&session.receipts.syncer, errno) {
        syncer.note_names(&session.files.tree, request);
    }
    if opcode == Opcode::Write && is_lost && is_behind(opcode, request) {
        session.receipts.note_loss(header.inode);
    }
    if failure.is_some() {
        return Ok(());
    }

    let (target, path) = (Target::Inode(header.inode), || {
        session.files.tree.shown_path(header.inode, None)
    });

    match opcode {
        Opcode::Flush => closed(session, header.pid, target),
        _ if errno == Errno::SUCCESS => {}
        // The kernel does not say whose stores it writes back.
        Opcode::Write
            if body(request)
                .is_some_and(|write: WriteRequest| write.write_flags & write_flag::CACHE != 0) =>
        {
            for pid in session.recovery.mappers(header.inode) {
                end_job(session, pid, &describe(&path(), errno));
            }
        }
        _ if is_behind(opcode, request) => record(session, header.pid, target, &path(), errno)?,
        _ => {}
    }
    Ok(())
}

/// Ends the job of guest `pid`. If it holds files, begins to save what the node has yet to send of them.
fn deferred_request_failed(session: &Session, pid: Pid, text: &str) {
    let deputy = session.deputy(pid).filter(|_| !session.recovery.is_fenced(pid));
    let Some((job, holdings)) = deputy
        .as_ref()
        .and_then(|it| Some((it.job, named_trees(&it.job_record)?)))
    else {
        return end_job(session, pid, text);
    };

    let store = Path::new(&holdings.store);
    let saved = match Salvage::new(store.to_owned()) {
        Ok(salvage) => {
            let saved = format!("is saved in {:?}", salvage.directory().unwrap_or(store));
            session.guests.lost_writes.add_salvage(job, salvage);
            saved
        }
        Err(error) => strip_os_error_codes(&format!("is lost: {error}")),
    };
    let advice = format!(
        ". What it has written since {saved}. If other processes change that directory, do not name it in `--own` or the setting `own`"
    );
    end_job_with(session, pid, text, &advice);
}

/// Records that a write of guest `pid` has failed.
pub(crate) fn record(
    session: &Session,
    pid: Pid,
    target: Target,
    path: &Path,
    errno: Errno,
) -> Result<(), SessionError> {
    let text = describe(path, errno);
    if session.deputy(pid).is_none() {
        return Ok(());
    }

    let mut all = session.guests.lost_writes.undelivered.lock();
    // Home does not see the writer's exit in a contained job.
    let ends_job = all.len() >= UNDELIVERED_MAX || session.confinement.view().resources.is_contained;
    let is_new = !ends_job && all.insert((pid, target), (errno, text.clone())).is_none();
    drop(all);

    if ends_job {
        end_job(session, pid, &text);
    } else if is_new && !session.recovery.is_fenced(pid) {
        session.journal.record(Kind::Link, pid, text.clone());
        session.notices.notice_once(pid, text)?;
    }
    Ok(())
}

/// Ends the job if guest `pid` closes a file whose error it has not received.
pub(crate) fn closed(session: &Session, pid: Pid, target: Target) {
    let lost = session
        .guests
        .lost_writes
        .undelivered
        .lock()
        .remove(&(pid, target));
    if let Some((_, text)) = lost {
        end_job(session, pid, &text);
    }
}

/// Ends the job if guest `pid` exits without having received an error.
pub(crate) fn exiting(session: &Session, pid: Pid) {
    if !session.guests.lost_writes.await_writebacks(pid) {
        end_job(
            session,
            pid,
            "the link failed before its stores to a mapped file were confirmed",
        );
    }
    if let Some(text) = session.guests.lost_writes.undelivered(pid) {
        end_job(session, pid, &text);
    }
}

/// Tells the user `why` the job of `guest` is about to be ended, if its first process is no longer a guest.
pub(crate) fn report_without_first(session: &Session, guest: &Arc<DeputyEntry>, why: &str) {
    let job = &guest.job_record;
    let first = session
        .deputy(job.pid)
        .or_else(|| Some(session.peers.find_guest(job.pid)?.0));
    if first.is_some_and(|first| first.pid == guest.pid || !first.phase().is_ending())
        || job.native_first.get().is_some_and(|first| first.0(why))
    {
        return;
    }

    if let Some(&stderr) = job.recovery.stderr.get() {
        session.end_on_error(
            session
                .channels
                .tell(guest, &ToDeputy::NoticeTo(stderr, why.to_owned())),
        );
    }
    // A daemon has closed that.
    leftovers::announce_failure(
        session,
        &format!("job {} has failed in the background: {why}", job.pid),
    );
}

fn debtor(pending: &PendingRequests, id: u64) -> Option<Pid> {
    pending.with(id, |what| match what? {
        Outstanding::Handle(deputy, _) => Some(deputy.pid),
        _ => None,
    })
}

/// Ends the job of guest `pid`, unless home has refused the write on purpose.
pub(crate) fn end_job(session: &Session, pid: Pid, text: &str) {
    end_job_with(session, pid, text, "");
}

fn end_job_with(session: &Session, pid: Pid, text: &str, advice: &str) {
    if !session.recovery.is_fenced(pid) {
        let why = format!(
            "{}; the program was ended, because it could no longer get this error{advice}",
            strip_os_error_codes(text)
        );
        // The first deputy prints the reason. If that has left, only a supervisor can.
        let is_orphan = session
            .deputy(pid)
            .is_some_and(|deputy| session.deputy(deputy.job).is_none());
        if is_orphan {
            session.end_on_error(session.notices.notice_once(pid, why.clone()));
        }
        fencing::end_job_of(session, pid, &why);
    }
}

fn describe(path: &Path, errno: Errno) -> String {
    strip_os_error_codes(&format!("cannot write {path:?}: {}", io::Error::from(errno)))
}

fn body<T: FromBytes>(request: &[u8]) -> Option<T> {
    let (record, _) = T::read_from_prefix(request.get(size_of::<RequestHeader>()..)?).ok()?;
    Some(record)
}
