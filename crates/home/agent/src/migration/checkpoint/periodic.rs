//! Takes the checkpoints of `--checkpoint-every`, with one thread per job.
//!
//! The agent writes the checkpoint's location to a file, so that the job's deputy can restore the job after a
//! node failure. The deputy turns periodic checkpoints off during the restore.
//!
//! Each checkpoint begins a new undo log of the job's changes to files.

use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::{Duration, Instant};
use std::{fs, io};

use afield_checkpoint::{ReadWatch, State, Writer};
use afield_home_sys::process;
use afield_home_sys::thread::spawn;
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::wire::Inherited;
use afield_linux::{Pid, pidfd};
use afield_proto::checkpoint::{SaveRequest, Schedule, resume_file};
use afield_rerun::files::{DeputyFiles, LogDirectory};
use afield_streams::readers::is_afield;
use afield_sync::{Mutex, rank};

use super::save::Series;
use crate::migration::{Migrator, MoveError, RetryPolicy};
use crate::process::lives::Claim;
use crate::process::undo;
use crate::session::peers::Located;

/// Delay of a job's first checkpoint. It doubles with each failed attempt, up to the job's interval.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of warnings about what a job would lose by resuming.
const LOSS_KINDS_MAX: usize = 32;

/// How often the size of a job's undo log is checked.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The jobs with periodic checkpoints, by the pid of their first process.
#[derive(Debug, Default)]
pub(crate) struct Schedules(Mutex<HashMap<Pid, Arc<Scheduled>>>);

impl Schedules {
    /// Returns whether `pid` is the first process of a job with periodic checkpoints (`--checkpoint-every`).
    pub(crate) fn covers(&self, pid: Pid) -> bool {
        self.0.lock().contains_key(&pid)
    }
}

/// The state of one job's periodic checkpoints (`--checkpoint-every`).
#[derive(Debug)]
pub(super) struct Scheduled {
    schedule: Schedule,
    /// Holds the schedule while the job can resume, even if the agent dies.
    resume_file: PathBuf,
    logs: LogDirectory,
    files: Arc<DeputyFiles>,
    thread: OnceLock<ThreadId>,
    /// Records whether the job has read standard input since its last checkpoint. Also records whether
    /// periodic checkpoints were cancelled. The mutex is held while a checkpoint is committed, so that no
    /// checkpoint completes after a cancellation.
    last: Mutex<LastCommit, rank::SessionTask>,
}

#[derive(Debug, Default)]
struct LastCommit {
    is_final: bool,
    /// Detects whether the job has read from the pipe on its standard input since its last checkpoint.
    input: Option<ReadWatch>,
}

impl Scheduled {
    pub fn commit(
        &self,
        writer: &mut Writer,
        state: &State,
        input: Option<ReadWatch>,
    ) -> Result<(), MoveError> {
        let mut last = self.last.lock();
        if last.is_final {
            return Err(MoveError::Resuming);
        }
        writer.commit(state)?;
        last.input = input;
        if let Err(error) = self.logs.remove_before(Some(state.taken_us)) {
            tracing::warn!("{}: {error}", self.logs.path().display());
        }
        self.schedule
            .store(&self.resume_file)
            .map_err(MoveError::system("the agent's directory"))
    }

    /// Tells the undo log which files a stopped guest's deputy holds, and returns their handles.
    pub fn note_handles(
        &self,
        guest: &MovedGuest,
        resolve: &super::Resolver<'_>,
    ) -> Result<Vec<u64>, Refusal> {
        let mut handles = Vec::new();
        for object in guest
            .spawn
            .descriptors
            .iter()
            .map(|open| &open.object)
            .chain(&guest.mapped)
        {
            if let Inherited::Handle { handle, .. } = *object {
                self.files.insert(handle, resolve(object)?)?;
                handles.push(handle);
            }
        }
        Ok(handles)
    }

    /// Begins the undo log of the checkpoint for which the job is stopped.
    pub fn begin_log(&self, taken_us: u64, handles: &[u64], has_natives: bool) -> Result<(), Refusal> {
        let last = self.last.lock();
        if last.is_final {
            return Err(MoveError::Resuming.into());
        }

        let log = self
            .logs
            .begin(taken_us)
            .map_err(|error| format!("{}: {error}", self.logs.path().display()))?;
        self.files.retain(handles);
        self.files.recorder.switch_to(Some(log));
        if has_natives {
            self.files.recorder.set_partial();
        }
        Ok(())
    }

    /// Removes an ended job's checkpoint and logs, unless the user has named the file or the job could not
    /// resume.
    fn finish(&self) -> io::Result<()> {
        let was_resumable = fs::remove_file(&self.resume_file).is_ok();
        if Path::new(&self.schedule.file).exists() && (self.schedule.is_kept || !was_resumable) {
            self.files.recorder.flush();
            return Ok(());
        }

        self.files.recorder.switch_to(None);
        self.logs.remove_before(None)?;
        if was_resumable {
            fs::remove_file(&self.schedule.file)?;
        }
        Ok(())
    }

    /// Waits for `delay`, or with `heeds_log` until the undo log is large. Returns false if the job has ended
    /// or is resuming.
    fn await_turn(&self, pidfd: &OwnedFd, delay: Duration, heeds_log: bool) -> bool {
        let due = Instant::now() + delay;
        loop {
            let left = due.saturating_duration_since(Instant::now());
            if process::ends_within(pidfd, left.min(LOG_CHECK_INTERVAL)) || self.last.lock().is_final {
                return false;
            }
            if left <= LOG_CHECK_INTERVAL || heeds_log && self.files.recorder.needs_checkpoint() {
                return true;
            }
        }
    }

    /// Periodically checkpoints process `pid` and its descendants, until it exits or the checkpoints are
    /// cancelled.
    fn run(&self, migrator: &Migrator, pid: Pid, pidfd: &OwnedFd) {
        let _ = self.thread.set(std::thread::current().id());
        let Schedule {
            interval, ref file, ..
        } = self.schedule;
        let request = SaveRequest {
            pid,
            file: file.clone(),
            tree: true,
            exit: false,
        };
        let mut series = Series::new(migrator, request, Pid::NONE, Some(self));
        let (mut delay, mut failures, mut reported) = (FIRST_DELAY, 0, HashSet::new());
        while self.await_turn(pidfd, delay.min(interval), failures == 0) {
            let guest = migrator
                .sessions
                .find_guest(pid)
                .filter(|Located { deputy, .. }| deputy.phase().has_started());
            if guest.is_none() && is_afield(pid) {
                // The job is queued or starting.
                continue;
            }

            if guest
                .as_ref()
                .is_some_and(|Located { deputy, .. }| crate::migration::swap::file_of(deputy).is_some())
            {
                // The job is frozen to disk, and does no work that could be lost.
                continue;
            }

            let notify = |text: String| {
                tracing::info!(%pid, "{text}");
                if let Some(Located { session, .. }) = &guest {
                    session
                        .guests
                        .end_on_error(session.guests.notices().notice_once(pid, text));
                }
            };
            let begun = Instant::now();
            match series.take(RetryPolicy::none(), &mut |_| Ok(())) {
                Ok(saved) => {
                    tracing::debug!(%pid, saved.memory_bytes, ?saved.pause, "checkpoint taken");
                    if let Some(journal) = guest
                        .as_ref()
                        .and_then(|Located { deputy, .. }| deputy.job_record.recovery.journal())
                    {
                        // The job no longer needs the record from which it could start afresh.
                        journal.rule_out(
                            afield_rerun::Severity::Final,
                            "it has a checkpoint, for `afield restore`",
                        );
                    }
                    // Standard input stays the same pipe when the job resumes.
                    let losses = saved.losses.iter().enumerate();
                    for (_, loss) in losses.filter(|(index, _)| !saved.input_losses.contains(index)) {
                        // Each kind of loss is reported once. Descriptors and pids keep changing.
                        let effect = loss.rsplit(") ").next().unwrap_or(loss);
                        let kind = effect.replace(|letter: char| letter.is_ascii_digit(), "");
                        if !self.schedule.is_resumed
                            && reported.len() < LOSS_KINDS_MAX
                            && reported.insert(kind)
                        {
                            notify(format!("if the job resumes from a checkpoint: {loss}"));
                        }
                    }
                    // However short the interval, the job runs undisturbed for half of it.
                    (delay, failures) = (interval.saturating_sub(begun.elapsed()).max(interval / 2), 0);
                }
                Err(refusal) => {
                    tracing::debug!(%pid, "no checkpoint taken: {refusal}");
                    (delay, failures) = (
                        FIRST_DELAY.saturating_mul(1 << u32::min(failures, 16)),
                        failures + 1,
                    );
                    // A single failure may only mean that the job is exiting or has lost its node.
                    if failures == if refusal.is_temporary { 5 } else { 2 } {
                        notify(format!(
                            "cannot take a checkpoint, and will keep trying: {refusal}"
                        ));
                    }
                }
            }
        }

        series.forget_exited();
        undo::end(&self.files);
        if !self.last.lock().is_final
            && let Err(error) = self.finish()
        {
            tracing::warn!(%pid, "its checkpoint is not removed: {error}");
        }
        migrator
            .schedules
            .0
            .lock()
            .retain(|_, other| !std::ptr::eq(&**other, self));
    }
}

/// Replaces the checkpoint schedule of process `pid`; `None` cancels periodic checkpoints.
///
/// Returns `true` if the process's standard input is a pipe that has certainly not been read since the last
/// checkpoint. Resuming from that checkpoint then loses no input.
pub(super) fn replace(
    migrator: &Arc<Migrator>,
    pid: Pid,
    schedule: Option<Schedule>,
) -> Result<bool, Refusal> {
    let former = migrator.schedules.0.lock().remove(&pid);
    let is_input_unread = former.is_some_and(|former| {
        let mut last = former.last.lock();
        last.is_final = true;
        former.files.recorder.flush();
        former.files.recorder.switch_to(None);
        // The thread may wait for a silent node for a long time.
        former.thread.get().inspect(|thread| Claim::revoke_all(**thread));
        last.input.take().is_some_and(|input| input.is_unread())
    });

    if let Some(schedule) = schedule {
        // Report an unusable path before the job starts.
        Writer::create(Path::new(&schedule.file)).map_err(MoveError::from)?;
        let pidfd = match pidfd::open(pid) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(is_input_unread),
            opened => opened.map_err(MoveError::system("pidfd_open"))?,
        };
        let scheduled = Arc::new(Scheduled {
            resume_file: resume_file(&migrator.connections.options.runtime, pid),
            logs: LogDirectory::beside(schedule.file.as_ref()),
            files: Arc::default(),
            schedule,
            thread: OnceLock::new(),
            last: Mutex::default(),
        });
        if let Some(taken_us) = scheduled.schedule.continues_us {
            scheduled.begin_log(taken_us, &[], false)?;
        }
        if scheduled.schedule.is_resumed {
            scheduled.schedule.store(&scheduled.resume_file)?;
        }

        undo::begin(pid, &scheduled.files);
        migrator.schedules.0.lock().insert(pid, Arc::clone(&scheduled));
        let migrator = Arc::clone(migrator);
        spawn("checkpoints", move || {
            let _busy = migrator.connections.activity.begin();
            scheduled.run(&migrator, pid, &pidfd);
        })?;
    }
    Ok(is_input_unread)
}
