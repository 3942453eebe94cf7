//! Takes the checkpoints of `--checkpoint-every`, with one thread per job.
//!
//! Home's daemon writes the checkpoint's location to a file, so that the job's deputy can restore the job
//! after a node failure. The deputy turns periodic checkpoints off during the restore.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use afield_checkpoint::effects::{EffectLog, ReadWatch};
use afield_checkpoint::{State, Writer};
use afield_home_sys::thread::{lock, spawn};
use afield_home_sys::{proc, process};
use afield_link::migration::Refusal;
use afield_proto::checkpoint::{SaveRequest, Schedule, resume_file};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::save::Series;
use crate::Agent;
use crate::migration::RetryPolicy;

/// Delay of a job's first checkpoint. It doubles with each failed attempt, up to the job's interval.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// The jobs with periodic checkpoints, by the pid of their first process.
#[derive(Debug, Default)]
pub(crate) struct Schedules(Mutex<HashMap<u32, Arc<Scheduled>>>);

impl Schedules {
    /// Returns whether `pid` is the first process of a job with periodic checkpoints (`--checkpoint-every`).
    pub(crate) fn covers(&self, pid: u32) -> bool {
        lock(&self.0).contains_key(&pid)
    }
}

/// The state of one job's periodic checkpoints (`--checkpoint-every`).
#[derive(Debug)]
pub(super) struct Scheduled {
    pub log: Arc<EffectLog>,
    thread: OnceLock<ThreadId>,
    /// Records whether the job has read standard input since its last checkpoint. Also records whether
    /// periodic checkpoints were cancelled. The mutex is held while a checkpoint is committed, so that no
    /// checkpoint completes after a cancellation.
    last: Mutex<LastCommit>,
}

#[derive(Debug, Default)]
struct LastCommit {
    is_final: bool,
    /// Detects whether the job has read from the pipe on its standard input since its last checkpoint.
    input: Option<ReadWatch>,
}

impl Scheduled {
    pub fn commit(&self, writer: &mut Writer, state: &State, input: Option<ReadWatch>) -> Result<(), String> {
        let mut last = lock(&self.last);
        if last.is_final {
            return Err("the job is resuming".to_owned());
        }
        writer.commit(state)?;
        last.input = input;
        self.log
            .publish(state.taken_us)
            .map_err(|error| format!("the agent's directory: {error}"))
    }

    /// Periodically checkpoints process `pid` and its descendants, until it exits or the checkpoints are
    /// cancelled.
    fn run(&self, agent: &Agent, pid: u32, pidfd: &OwnedFd) {
        let _ = self.thread.set(std::thread::current().id());
        let Schedule {
            interval, ref file, ..
        } = self.log.schedule;
        let request = SaveRequest {
            pid,
            file: file.clone(),
            tree: true,
            exit: false,
        };
        let mut series = Series::new(agent, request, 0, Some(self));
        let (mut delay, mut failures, mut may_warn) = (FIRST_DELAY, 0, !self.log.schedule.is_resumed);
        while !process::ends_within(pidfd, delay.min(interval)) && !lock(&self.last).is_final {
            let guest = agent
                .find_guest(pid)
                .filter(|(deputy, _)| lock(&deputy.status).started);
            if guest.is_none() && proc::link(&format!("{pid}/exe")).ok() == proc::link("self/exe").ok() {
                // The job is queued or starting.
                continue;
            }
            if guest
                .as_ref()
                .is_some_and(|(deputy, _)| crate::migration::swap::file_of(deputy).is_some())
            {
                // The job is frozen to disk, and does no work that could be lost.
                continue;
            }
            let notify = |text: String| {
                tracing::info!(pid, "{text}");
                // The session notices a failed channel by itself.
                let _ = guest.as_ref().map(|(_, session)| session.notice_once(pid, text));
            };
            let begun = Instant::now();
            match series.take(RetryPolicy::none(), &mut |_| Ok(())) {
                Ok(saved) => {
                    tracing::debug!(pid, saved.memory_bytes, ?saved.pause, "checkpoint taken");
                    if let Some(journal) = guest
                        .as_ref()
                        .and_then(|(deputy, _)| deputy.job_record.recovery.journal())
                    {
                        // The job no longer needs the record from which it could start afresh.
                        journal.rule_out(afield_rerun::Severity::Final, "it has a checkpoint");
                    }
                    // Standard input stays the same pipe when the job resumes.
                    let is_new = may_warn;
                    for loss in saved
                        .losses
                        .iter()
                        .filter(|loss| is_new && !loss.contains("standard input"))
                    {
                        may_warn = false;
                        notify(format!("if the job resumes from a checkpoint: {loss}"));
                    }
                    // However short the interval, the job runs undisturbed for half of it.
                    (delay, failures) = (interval.saturating_sub(begun.elapsed()).max(interval / 2), 0);
                }
                Err(refusal) => {
                    tracing::debug!(pid, "no checkpoint taken: {refusal}");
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
        if !lock(&self.last).is_final {
            self.log.finish();
        }
        lock(&agent.schedules.0).retain(|_, other| !std::ptr::eq(&**other, self));
    }
}

/// Replaces the checkpoint schedule of process `pid`; `None` cancels periodic checkpoints.
///
/// Returns `true` if the process's standard input is a pipe that has certainly not been read since the last
/// checkpoint. Resuming from that checkpoint then loses no input.
pub(super) fn replace(agent: &Arc<Agent>, pid: u32, schedule: Option<Schedule>) -> Result<bool, Refusal> {
    let former = lock(&agent.schedules.0).remove(&pid);
    let is_input_unread = former.is_some_and(|former| {
        let mut last = lock(&former.last);
        last.is_final = true;
        // The thread may wait for a silent node for a long time.
        former
            .thread
            .get()
            .inspect(|thread| agent.movers.revoke(**thread));
        last.input.take().is_some_and(|input| input.is_unread())
    });
    if let Some(schedule) = schedule {
        // Report an unusable path before the job starts.
        Writer::create(Path::new(&schedule.file)).map_err(String::from)?;
        let pidfd = Pid::from_raw(pid as i32).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let Some(pidfd) = pidfd else {
            return Ok(is_input_unread);
        };
        let log = EffectLog::begin(pid, resume_file(&agent.options.runtime, pid), schedule);
        if log.schedule.is_resumed {
            log.publish(0)?;
        }
        let scheduled = Arc::new(Scheduled {
            log,
            thread: OnceLock::new(),
            last: Mutex::default(),
        });
        lock(&agent.schedules.0).insert(pid, Arc::clone(&scheduled));
        let agent = Arc::clone(agent);
        spawn("checkpoints", move || {
            super::keep_alive(&agent, || scheduled.run(&agent, pid, &pidfd))
        })?;
    }
    Ok(is_input_unread)
}
