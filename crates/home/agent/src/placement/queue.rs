//! The job queue behind `afield run --queue`.
//!
//! Each queued client has its own thread, and any of these threads may dispatch: it queries the nodes' load
//! and gives each machine with free capacity the next job from the [run queues](RunQueues). A job occupies
//! one CPU of its machine until its first process exits.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_home_sys::thread::lock;
use afield_link::control::Availability;
use afield_link::machine::CpuTimes;
use afield_proto::channel::{self, ChannelError};
use afield_proto::messages::Answer;
use afield_proto::place::Place;
use afield_proto::queue::{Change, Position, QueueRequest, QueueStatus, Queued};
use afield_sched::{QueueKind, RunQueues};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::{Agent, now_ms};

/// Interval between load polls while jobs are queued.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time to wait for the nodes' replies in one load poll.
const NODES_TIME_MAX: Duration = Duration::from_secs(2);

/// Home's load is computed from two samples of CPU time. The earlier one is ignored if it is older than this.
const HOME_SAMPLE_AGE_MAX: Duration = Duration::from_secs(3);

/// Once a job has been queued this long, home runs queued jobs one at a time even if it has no idle CPU.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum idle fraction at which a CPU counts as free.
const CPU_PART_MIN: f64 = 0.6;

/// Maximum number of jobs in a queue.
const WAITING_MAX: usize = 4096;

#[derive(Debug)]
struct Job {
    pid: u32,
    request: QueueRequest,
    since_ms: u64,
    turn: Mutex<Option<QueueStatus>>,
}

/// A job that the queue has allowed to start, tracked until its first process exits.
#[derive(Debug)]
struct DispatchedJob {
    process: OwnedFd,
    /// The node on which the job runs; `None` for home.
    place: Option<Place>,
}

/// The job queue and its dispatcher.
#[derive(Debug, Default)]
pub struct JobQueue {
    queues: RunQueues<Arc<Job>>,
    dispatcher: Mutex<Dispatcher>,
    changed: Condvar,
    changes: Mutex<u64>,
    /// Nodes that accept no jobs, with the reason.
    closed: Mutex<Vec<(Place, String)>>,
}

#[derive(Debug, Default)]
struct Dispatcher {
    begun: Vec<DispatchedJob>,
    last_polled: Option<Instant>,
    home_times: Option<CpuTimes>,
}

impl Agent {
    /// Serves a queued client until its job is dispatched or removed, or the client disconnects.
    pub(crate) fn queue(
        self: &Arc<Self>,
        pid: u32,
        request: QueueRequest,
        socket: &UnixStream,
    ) -> Result<(), ChannelError> {
        let line = match request.nodes.is_empty() {
            true => QueueKind::Home,
            false => QueueKind::Any,
        };
        let waiting = &self.job_queue;
        if waiting.queues.list(line, |_, _| ()).len() >= WAITING_MAX {
            return send_status(socket, QueueStatus::Removed);
        }
        let priority = request.priority;
        let job = Arc::new(Job {
            pid,
            request,
            since_ms: now_ms(),
            turn: Mutex::default(),
        });
        // An agent with waiting jobs is not idle.
        lock(&self.state).starting += 1;
        waiting.queues.push(line, priority, Arc::clone(&job));
        let served = self.await_turn(&job, line, socket);
        waiting.queues.remove(|other| Arc::ptr_eq(other, &job));
        waiting.notify_change();
        let mut state = lock(&self.state);
        state.starting -= 1;
        state.used_ms = now_ms();
        served
    }

    fn await_turn(
        self: &Arc<Self>,
        job: &Arc<Job>,
        line: QueueKind,
        socket: &UnixStream,
    ) -> Result<(), ChannelError> {
        let mut last_status = None;
        loop {
            self.dispatch();
            let turn = lock(&job.turn).clone().unwrap_or_else(|| {
                let order = self.job_queue.queues.list(line, |other, _| other.pid);
                let before = order.iter().position(|pid| *pid == job.pid).unwrap_or(0);
                QueueStatus::Waits(Position {
                    before: before as u32,
                    length: order.len() as u32,
                    trouble: self.job_queue.trouble_of(&job.request),
                })
            });
            if last_status.as_ref() != Some(&turn) {
                send_status(socket, turn.clone())?;
                if !matches!(turn, QueueStatus::Waits(..)) {
                    return Ok(());
                }
                last_status = Some(turn);
            }
            if has_gone(socket) {
                return Ok(());
            }
            self.job_queue.await_change(POLL_INTERVAL);
        }
    }

    /// Assigns queued jobs to machines with free capacity. Returns immediately if another thread is
    /// dispatching.
    fn dispatch(self: &Arc<Self>) {
        let waiting = &self.job_queue;
        let Ok(mut dispatcher) = waiting.dispatcher.try_lock() else {
            return;
        };
        let is_early = |at: Instant| at.elapsed() < POLL_INTERVAL / 2;
        if waiting.queues.is_empty() || dispatcher.last_polled.is_some_and(is_early) {
            return;
        }
        dispatcher.begun.retain(|begun| !has_ended(&begun.process));
        let mut nodes: Vec<(Place, String)> = Vec::new();
        let mut environment = Vec::new();
        for job in waiting.queues.list(QueueKind::Any, |job, _| Arc::clone(job)) {
            for (place, name) in &job.request.nodes {
                if nodes.iter().all(|(other, _)| other != place) {
                    nodes.push((place.clone(), name.clone()));
                    environment.clone_from(&job.request.environment);
                }
            }
        }
        let states = match nodes.is_empty() {
            true => Vec::new(),
            false => self.ask_nodes(nodes.clone(), environment, NODES_TIME_MAX),
        };
        // Fill the fastest nodes first, but never hold a job back for them while others have capacity.
        let mut candidates: Vec<(f64, f64, (Place, String))> = Vec::new();
        let mut closed = Vec::new();
        for (node, state) in nodes.into_iter().zip(states) {
            match state.load {
                Ok(load) if load.openness == Availability::Open => {
                    let ours = load.guests.max(dispatcher.begun_at(Some(&node.0)));
                    candidates.push((
                        load.speed,
                        f64::from(load.cpus) - load.taken_by_others() - f64::from(ours),
                        node,
                    ));
                }
                Ok(load) if load.openness == Availability::Draining => {
                    closed.push((node.0, format!("node {} is shutting down", node.1)));
                }
                Ok(_) => {}
                Err(why) if why.contains(&node.1) => closed.push((node.0, why)),
                Err(why) => closed.push((node.0, format!("node {}: {why}", node.1))),
            }
        }
        *lock(&waiting.closed) = closed;
        candidates.sort_by(|(one, ..), (other, ..)| other.total_cmp(one));
        for (_, mut idle_cpus, node) in candidates {
            let may_go = |job: &Arc<Job>| job.request.nodes.iter().any(|(place, _)| *place == node.0);
            while idle_cpus >= CPU_PART_MIN
                && let Some(job) = waiting.queues.take_for_node(may_go)
            {
                dispatcher.begin(&job, Some(node.clone()));
                idle_cpus -= 1.0;
            }
        }
        let mut idle_cpus = dispatcher.free_cpus_at_home();
        if dispatcher.begun_at(None) == 0 && self.longest_wait() >= STARVATION_TIMEOUT {
            idle_cpus = idle_cpus.max(1.0);
        }
        while idle_cpus >= CPU_PART_MIN
            && let Some(job) = waiting.queues.take_for_home(|job| job.request.may_run_at_home)
        {
            dispatcher.begin(&job, None);
            idle_cpus -= 1.0;
        }
        dispatcher.last_polled = Some(Instant::now());
        drop(dispatcher);
        waiting.notify_change();
    }

    /// Returns how long the next job eligible for home has been queued.
    fn longest_wait(&self) -> Duration {
        let queues = &self.job_queue.queues;
        let since = |line| queues.list(line, |job, _| (job.request.may_run_at_home, job.since_ms));
        let mut jobs = since(QueueKind::Home).into_iter().chain(since(QueueKind::Any));
        let next = jobs.find(|(home_helps, _)| *home_helps);
        next.map_or(Duration::ZERO, |(_, since_ms)| {
            Duration::from_millis(now_ms().saturating_sub(since_ms))
        })
    }

    /// Applies `change` to the job with this pid and returns the queue, home-only jobs first. Returns `None`
    /// if the job to change is not queued.
    pub(crate) fn change_queue(&self, pid: u32, change: Change) -> Option<Vec<Queued>> {
        let queues = &self.job_queue.queues;
        let found = match change {
            Change::Show => true,
            Change::Priority(priority) => queues.set_priority(priority, |job| job.pid == pid),
            Change::Remove => {
                let removed = queues.remove(|job| job.pid == pid);
                for job in &removed {
                    *lock(&job.turn) = Some(QueueStatus::Removed);
                }
                !removed.is_empty()
            }
        };
        self.job_queue.notify_change();
        let show = |needs_home| {
            move |job: &Arc<Job>, priority| Queued {
                pid: job.pid,
                priority,
                needs_home,
                command: job.request.command.clone(),
                since_ms: job.since_ms,
            }
        };
        let mut all = queues.list(QueueKind::Home, show(true));
        all.extend(queues.list(QueueKind::Any, show(false)));
        found.then_some(all)
    }
}

impl JobQueue {
    /// Returns why a job cannot start anywhere, regardless of free capacity.
    fn trouble_of(&self, request: &QueueRequest) -> Option<String> {
        if request.may_run_at_home || request.nodes.is_empty() {
            return None;
        }
        let closed = lock(&self.closed);
        let why = |(place, _): &(Place, String)| {
            let found = closed.iter().find(|(other, _)| other == place);
            found.map(|(_, why)| why.clone())
        };
        let all: Option<Vec<String>> = request.nodes.iter().map(why).collect();
        all.map(|all| all.join("; "))
    }

    fn notify_change(&self) {
        *lock(&self.changes) += 1;
        self.changed.notify_all();
    }

    /// Waits up to `time_max` for the queue to change.
    fn await_change(&self, time_max: Duration) {
        let changes = lock(&self.changes);
        let before = *changes;
        let waited = self
            .changed
            .wait_timeout_while(changes, time_max, |changes| *changes == before);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }
}

impl Dispatcher {
    fn begun_at(&self, place: Option<&Place>) -> u32 {
        let here = self.begun.iter().filter(|begun| begun.place.as_ref() == place);
        here.count() as u32
    }

    fn begin(&mut self, job: &Job, node: Option<(Place, String)>) {
        let process = Pid::from_raw(job.pid as i32).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        // A process that has already exited occupies no CPU.
        if let Some(process) = process {
            let place = node.as_ref().map(|(place, _)| place.clone());
            self.begun.push(DispatchedJob { process, place });
        }
        *lock(&job.turn) = Some(QueueStatus::Begin(node));
    }

    /// Estimates the number of free CPUs at home. The busy count is the larger of the recent CPU use at
    /// normal priority and the number of jobs that the queue runs at home.
    fn free_cpus_at_home(&mut self) -> f64 {
        let cpus = std::thread::available_parallelism().map_or(1, |count| count.get()) as f64;
        let now = CpuTimes::now();
        let before = std::mem::replace(&mut self.home_times, now);
        // An old sample says nothing about the current load, so wait for the next poll.
        let (Some(before), Some(now)) = (
            before.filter(|before| before.at.elapsed() < HOME_SAMPLE_AGE_MAX),
            now,
        ) else {
            return 0.0;
        };
        let span = (now.at - before.at).as_secs_f64().max(0.001);
        let busy = now
            .busy_without_nice
            .saturating_sub(before.busy_without_nice)
            .as_secs_f64()
            / span;
        cpus - busy.max(f64::from(self.begun_at(None)))
    }
}

fn send_status(socket: &UnixStream, turn: QueueStatus) -> Result<(), ChannelError> {
    channel::send_control(socket.as_fd(), 0, &Answer::Turn(turn), None)
}

/// Returns whether a queued client has disconnected. It sends no more data, so a readable socket means EOF.
fn has_gone(socket: &UnixStream) -> bool {
    is_readable(socket)
}

fn has_ended(process: &OwnedFd) -> bool {
    is_readable(process)
}

fn is_readable(descriptor: impl AsFd) -> bool {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    let mut polls = [PollFd::new(&descriptor, PollFlags::IN)];
    matches!(poll(&mut polls, Some(&now)), Ok(count) if count > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_reports_why_it_cannot_be_placed() {
        let request = |home_helps| QueueRequest {
            priority: 0,
            command: "true".to_owned(),
            nodes: vec![(Place::Embedded, "one".to_owned())],
            may_run_at_home: home_helps,
            environment: Vec::new(),
        };
        let waiting = JobQueue::default();
        assert_eq!(waiting.trouble_of(&request(false)), None);
        lock(&waiting.closed).push((Place::Embedded, "node one is shutting down".to_owned()));
        let trouble = waiting.trouble_of(&request(false));
        assert_eq!(trouble.as_deref(), Some("node one is shutting down"));
        assert_eq!(waiting.trouble_of(&request(true)), None);
    }
}
