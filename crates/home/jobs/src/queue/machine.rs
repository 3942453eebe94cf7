//! Tracks the jobs that the job queue has started on one machine.
//!
//! Each job occupies one CPU until its first process exits. A job loses its CPU earlier in three cases:
//!
//! 1. A job of higher priority is waiting, and no CPU is free.
//! 2. The job has used up its time slice, and a job of the same priority is waiting.
//! 3. The job is stopped, for example by `SIGSTOP`. Once continued, it queues for a CPU again.
//!
//! A preempted job is frozen until it gets a CPU again.

use std::cmp::Reverse;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_home_sys::proc;
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_proto::queue::QueueStatus;
use rustix::event::PollFlags;

use super::JobQueue;
use super::job::{Job, ready};
use crate::Holder;

/// Minimum idle fraction at which a CPU counts as free.
const CPU_PART_MIN: f64 = 0.6;

/// Time for which a job may run after `SIGCONT` although no CPU is free, so that it can handle pending
/// signals.
const CONTINUED_TIME_MAX: Duration = Duration::from_secs(1);

/// Time for which a preempted job may run although no CPU is free, so that it can handle a termination
/// signal.
const TERMINATING_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of preempted jobs per running job, since preempted jobs still occupy memory. At this limit,
/// time slices rotate only among the jobs that have already started.
const PREEMPTED_PER_CPU_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The job has had a CPU since this time.
    Running(Instant),
    /// A signal has stopped the job, or the user has frozen it.
    Stopped,
    /// The job was resumed by a signal, but has no CPU assigned. If none becomes free by this deadline, the
    /// job is preempted.
    Continued(Instant),
    /// The job has been frozen to free its CPU, and waits in the job queue for another turn.
    Preempted,
}

struct Run {
    job: Arc<Job>,
    /// A pidfd of the job's first process.
    process: OwnedFd,
    state: State,
    can_freeze: bool,
    /// The last message shown to the user about preempting this job, stored to avoid repeating it for every
    /// time slice.
    notice: String,
}

impl Run {
    fn is_running(&self) -> bool {
        matches!(self.state, State::Running(_))
    }

    /// Freezes the job and tells its user `why`. Returns `false` if that is impossible.
    fn freeze(&mut self, queue: &JobQueue, why: &str) -> bool {
        let pid = self.job.pid;
        let frozen = queue.freezer.freeze(pid, Holder::Queue, false);
        self.can_freeze = frozen.is_ok();
        self.state = if self.can_freeze {
            State::Preempted
        } else {
            State::Running(Instant::now())
        };

        let text = match frozen {
            Ok(_) => format!("job {pid} is frozen and queued again: {why}"),
            Err(error) => format!("job {pid} cannot give way to other queued jobs: {error}"),
        };
        if self.notice != text {
            queue.cluster.notify(pid, &text);
            self.notice = text;
        }
        self.can_freeze
    }
}

pub(super) struct Machine<'a> {
    queue: &'a JobQueue,
    /// This machine's address and name if it is a node, or `None` if it is home.
    pub(super) node: Option<NamedNode>,
    runs: Vec<Run>,
}

impl<'a> Machine<'a> {
    pub(super) fn new(queue: &'a JobQueue, node: Option<NamedNode>) -> Self {
        Self {
            queue,
            node,
            runs: Vec::new(),
        }
    }

    pub(super) fn place(&self) -> Option<&Place> {
        self.node.as_ref().map(|node| &node.place)
    }

    pub(super) fn has_jobs(&self) -> bool {
        !self.runs.is_empty()
    }

    pub(super) fn has_continued_jobs(&self) -> bool {
        self.runs
            .iter()
            .any(|run| matches!(run.state, State::Continued(_)))
    }

    pub(super) fn has_given_way(&self, pid: Pid) -> bool {
        self.runs
            .iter()
            .any(|run| run.job.pid == pid && !run.is_running())
    }

    /// Returns the number of jobs that occupy a CPU.
    pub(super) fn running(&self) -> usize {
        self.runs.iter().filter(|run| run.is_running()).count()
    }

    pub(super) fn lowest_priority(&self) -> Option<i32> {
        self.runs
            .iter()
            .filter(|run| run.is_running())
            .map(|run| run.job.priority())
            .min()
    }

    pub(super) fn processes(&self) -> Vec<&OwnedFd> {
        self.runs.iter().map(|run| &run.process).collect()
    }

    /// Updates the state of this machine's jobs, and forgets those that have exited. A signal or the user may
    /// have stopped or continued a job without the queue's knowledge.
    pub(super) fn observe(&mut self) {
        let JobQueue { queues, freezer, .. } = self.queue;
        self.runs.retain_mut(|run| {
            let (pid, exists) = (run.job.pid, ready(&run.process, PollFlags::IN).is_empty());
            run.state = match run.state {
                State::Preempted if exists && freezer.frozen.holds(pid, Holder::Queue) => State::Preempted,
                State::Preempted => {
                    queues.remove(|job| Arc::ptr_eq(job, &run.job));
                    State::Continued(Instant::now() + TERMINATING_TIME_MAX)
                }
                _ if proc::stat_field(pid, 3).as_deref() == Some("T")
                    || freezer.frozen.holds(pid, Holder::User) =>
                {
                    State::Stopped
                }
                State::Stopped => State::Continued(Instant::now() + CONTINUED_TIME_MAX),
                state => state,
            };
            exists
        });
    }

    /// Assigns a machine's idle CPUs, of which there are `free`, to jobs. Returns true if no idle CPU
    /// remains.
    ///
    /// Jobs that `SIGCONT` has resumed without an assigned CPU come first. Queued jobs come next, but only
    /// those with a sequence number below `ticket`.
    pub(super) fn fill(&mut self, mut free: f64, ticket: u64) -> bool {
        for run in &mut self.runs {
            let State::Continued(deadline) = run.state else {
                continue;
            };
            if free >= CPU_PART_MIN {
                run.state = State::Running(Instant::now());
                free -= 1.0;
            } else if Instant::now() >= deadline && run.freeze(self.queue, "its CPU has been taken meanwhile")
            {
                self.queue.enqueue(&run.job, true);
            }
        }

        while free >= CPU_PART_MIN {
            let fits = |job: &Arc<Job>| job.ticket() < ticket && job.may_run_on(self.place());
            let next = match self.node {
                Some(_) => self.queue.queues.take_for_node(fits),
                None => self.queue.queues.take_for_home(fits),
            };
            let Some(job) = next else { break };
            if self.start(job) {
                free -= 1.0;
            }
        }
        free < CPU_PART_MIN
    }

    /// Preempts running jobs, lowest priority first, in favour of waiting jobs. Jobs are numbered as they
    /// enter the queue, and only those numbered below `ticket` may preempt others.
    pub(super) fn preempt(&mut self, ticket: u64) {
        let queue = self.queue;
        let Some(lowest) = self.lowest_priority() else {
            return;
        };

        let has_slices = self.runs.iter().any(|run| run.job.request.slice.is_some());
        let mut waiting: Vec<_> = queue
            .waiting()
            .filter(|job| has_slices || job.priority() > lowest)
            .filter(|job| job.ticket() < ticket && job.may_run_on(self.place()))
            .collect();
        waiting.sort_by_key(|job| Reverse(job.priority()));
        for job in waiting {
            let victims = self.runs.iter().enumerate().filter_map(|(index, run)| {
                let State::Running(since) = run.state else {
                    return None;
                };
                let is_used_up = run
                    .job
                    .request
                    .slice
                    .is_some_and(|slice| since.elapsed() >= slice);
                let priority = run.job.priority();
                let gives_way = priority < job.priority() || priority == job.priority() && is_used_up;
                (gives_way && run.can_freeze).then_some((priority, since, index))
            });

            let Some((priority, _, index)) = victims.min() else {
                break;
            };
            let is_outranked = priority < job.priority();
            let is_crowded = self.runs.len() >= self.running() * (1 + PREEMPTED_PER_CPU_MAX);
            if !is_outranked && is_crowded && job.machine.get().is_none()
                // The other dispatcher may have taken it.
                || queue.queues.remove(|other| Arc::ptr_eq(other, &job)).is_empty()
            {
                continue;
            }

            let why = if is_outranked {
                "a job of higher priority waits"
            } else {
                "its time slice is used up"
            };
            if !self.runs[index].freeze(queue, why) {
                return queue.enqueue(&job, true);
            }
            queue.enqueue(&self.runs[index].job, is_outranked);
            self.start(job);
        }
    }

    /// Resumes all of this machine's preempted jobs, even if no CPU is free.
    pub(super) fn thaw_all(&mut self) {
        for job in self
            .queue
            .queues
            .remove(|job| job.machine.get().is_some() && job.may_run_on(self.place()))
        {
            self.start(job);
        }
    }

    /// Starts a job that was just taken from the job queue, or thaws the job if it had been preempted.
    /// Returns `false` if the job has exited.
    fn start(&mut self, job: Arc<Job>) -> bool {
        let state = State::Running(Instant::now());
        if let Some(run) = self.runs.iter_mut().find(|run| Arc::ptr_eq(&run.job, &job)) {
            // This fails only if the job is no longer frozen.
            let _ = self.queue.freezer.frozen.thaw(job.pid, Holder::Queue);
            run.state = state;
            return true;
        }

        let _ = job.machine.set(self.place().cloned());
        let Some(process) = job.begin(QueueStatus::Begin(self.node.clone())) else {
            return false;
        };

        self.runs.push(Run {
            job,
            process,
            state,
            can_freeze: true,
            notice: String::new(),
        });
        true
    }
}
