//! The job queue behind `afield run --queue`.
//!
//! A waiting job costs one socket and no thread. Two threads (module `dispatch`) take jobs from the
//! [`RunQueues`] concurrently: one starts them on nodes, the other at home. They share only the queues'
//! locks. Each tracks and preempts the jobs that it has started (module `machine`).
//!
//! If other work keeps home fully busy, queued jobs start there one at a time, after 30 seconds. A job that
//! is stopped or frozen frees its CPU. After Ctrl-C or `SIGTERM`, a preempted job runs for up to ten seconds
//! without one. Frozen jobs keep their memory, so time slices start no new job once eight per CPU are frozen.

mod devices;
mod dispatch;
mod job;
mod machine;
mod sampling;

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use afield_home_sys::thread::spawn;
use afield_home_sys::{daemon, process};
use afield_link::contain::ProjectRoot;
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_proto::queue::{Change, Position, QueueRequest, QueueStatus, Queued};
use afield_sched::{QueueKind, RunQueues};
use afield_sync::{Mutex, rank};
use rustix::event::{EventfdFlags, eventfd};

use self::job::Job;
use crate::{Cluster, Freezer};

/// Maximum number of waiting jobs, each a process of about 1.3 MB. They may also take only three quarters of the agent's descriptors.
const WAITING_MAX: u64 = 16_384;

/// Maximum total bytes of command lines in a listing of the job queue. The whole listing must fit into one
/// protocol frame.
const LISTED_BYTES_MAX: usize = 7 << 20;

/// The shared state of a thread that starts queued jobs, either at home or on nodes.
struct Dispatcher {
    /// An eventfd that wakes this scheduling thread of the job queue.
    event: OwnedFd,
    /// How far this scheduling thread has got through the job queue, as a job sequence number. The thread has
    /// tried to find a CPU for every waiting job with a lower number.
    ///
    /// One thread starts jobs on nodes, and another starts them at home. This value orders their attempts: a
    /// job is offered to the nodes first, to home second, and only after that may it preempt a job on a node.
    passed: AtomicU64,
    /// True if a job started by this scheduling thread is still alive.
    has_jobs: AtomicBool,
}

impl Dispatcher {
    fn new() -> io::Result<Self> {
        Ok(Self {
            event: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            passed: AtomicU64::default(),
            has_jobs: AtomicBool::default(),
        })
    }

    fn wake(&self) {
        // The write fails only if the eventfd is readable already.
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }
}

/// Jobs that wait for a free CPU, and the threads that start them.
pub struct JobQueue {
    cluster: Arc<dyn Cluster>,
    freezer: Arc<Freezer>,
    queues: RunQueues<Arc<Job>>,
    next_ticket: AtomicU64,
    nodes: Dispatcher,
    home: Dispatcher,
    /// Nodes that accept no jobs, with the reason.
    closed: Mutex<HashMap<Place, String>>,
    /// The list of candidate nodes of the most recently submitted job. If the next job names the same nodes,
    /// it shares this list to save memory.
    latest_nodes: Mutex<Arc<[NamedNode]>, rank::JobQueue>,
}

impl JobQueue {
    /// Creates an empty queue and starts its threads, which sleep while there are no jobs.
    pub fn start(cluster: Arc<dyn Cluster>, freezer: Arc<Freezer>) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self {
            cluster,
            freezer,
            queues: RunQueues::default(),
            next_ticket: AtomicU64::default(),
            nodes: Dispatcher::new()?,
            home: Dispatcher::new()?,
            closed: Mutex::default(),
            latest_nodes: Mutex::default(),
        });
        let (for_nodes, for_home) = (Arc::clone(&queue), Arc::clone(&queue));
        spawn("queue nodes", move || dispatch::fill_nodes(&for_nodes))?;
        spawn("queue home", move || dispatch::fill_home(&for_home))?;
        Ok(queue)
    }

    /// Queues the job of process `pid`. Through `socket`, the process learns its queue position and when it
    /// may start.
    pub fn submit(&self, pid: Pid, mut request: QueueRequest, socket: UnixStream) {
        let (nodes, mut latest) = (std::mem::take(&mut request.nodes), self.latest_nodes.lock());
        if latest[..] != nodes[..] {
            *latest = nodes.into();
        }

        let job = Arc::new(Job::new(pid, request, Arc::clone(&latest), socket));
        // `latest` stays locked, so that concurrent submissions cannot exceed the limit.
        // Running jobs need descriptors too.
        let limit = WAITING_MAX.min(daemon::files_max() / 4 * 3);
        if self.queues.len() as u64 >= limit {
            job.finish(QueueStatus::Full {
                limit,
                lacks_files: limit < WAITING_MAX,
            });
            return;
        }

        self.enqueue(&job, false);
        self.nodes.wake();
        self.home.wake();
    }

    /// Puts a job behind the other waiting jobs of the same priority, or before them if `is_first` is set.
    fn enqueue(&self, job: &Arc<Job>, is_first: bool) {
        // The ticket is drawn last, so that a dispatcher cannot pass a job that it has not seen.
        job.ticket.store(u64::MAX, Ordering::SeqCst);
        match is_first {
            true => self
                .queues
                .push_front(job.kind(), job.priority(), Arc::clone(job)),
            false => self.queues.push(job.kind(), job.priority(), Arc::clone(job)),
        }
        job.ticket
            .store(self.next_ticket.fetch_add(1, Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Returns true if any job submitted to the queue is still waiting or running.
    pub fn is_busy(&self) -> bool {
        !self.queues.is_empty()
            || [&self.nodes, &self.home]
                .iter()
                .any(|side| side.has_jobs.load(Ordering::SeqCst))
    }

    /// Applies `change` to the queued job `pid`, and lists all waiting jobs. Jobs that must run at home come
    /// first. Returns `None` if the job to change is not waiting.
    pub fn change(&self, pid: Pid, change: Change) -> Option<Vec<Queued>> {
        let is_it = |job: &Arc<Job>| job.pid == pid;
        match change {
            Change::Show => {}
            Change::Priority(priority) => {
                self.waiting()
                    .find(is_it)?
                    .priority
                    .store(priority, Ordering::SeqCst);
                self.queues.set_priority(priority, is_it);
            }
            // A preempted job keeps its place, in case it ignores the signal.
            Change::Remove if self.waiting().find(is_it)?.machine.get().is_some() => {
                process::kill(pid, libc::SIGTERM).ok()?
            }
            Change::Remove => _ = self.queues.remove(is_it).pop()?.finish(QueueStatus::Removed),
        }

        let bytes_max = LISTED_BYTES_MAX / self.queues.len().max(1);
        let show = |job: Arc<Job>| Queued {
            pid: job.pid,
            priority: job.priority(),
            needs_home: job.kind() == QueueKind::Home,
            machine: job.awaited_machine().map(str::to_owned),
            is_preempted: job.machine.get().is_some(),
            command: job.request.command[..job.request.command.ceil_char_boundary(bytes_max)].to_owned(),
            since_ms: job
                .since
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_millis() as u64,
        };
        Some(self.waiting().map(show).collect())
    }

    /// Removes the jobs of `project` that have not started, and returns the pids of those that were still waiting.
    pub fn cancel(&self, project: &ProjectRoot) -> Vec<Pid> {
        let is_cancelled = |job: &Arc<Job>| {
            let root = job.request.project.as_ref();
            job.machine.get().is_none() && root.is_some_and(|root| root.has_become(project))
        };
        let mut jobs = self.queues.remove(is_cancelled);
        jobs.retain(|job| job.finish(QueueStatus::Removed));
        jobs.iter().map(|job| job.pid).collect()
    }

    fn waiting(&self) -> impl Iterator<Item = Arc<Job>> {
        [QueueKind::Home, QueueKind::Any]
            .into_iter()
            .flat_map(|kind| self.queues.list(kind, |job, _| Arc::clone(job)))
    }

    /// Sends each waiting job its position in the queue, and removes the jobs that have exited.
    fn report(&self) {
        let (closed, passed) = (
            self.closed.lock().clone(),
            self.home.passed.load(Ordering::SeqCst),
        );
        for kind in [QueueKind::Home, QueueKind::Any] {
            let jobs = self.queues.list(kind, |job, _| Arc::clone(job));
            let mut gone = std::collections::HashSet::new();
            for (before, job) in (0..).zip(&jobs).filter(|(_, job)| job.ticket() < passed) {
                let reasons = job
                    .nodes
                    .iter()
                    .map(|node| closed.get(&node.place).map(String::as_str));
                let reasons: Option<Vec<&str>> = reasons.collect();
                let trouble = reasons
                    .filter(|_| !job.may_run_on(None))
                    .map(|reasons| reasons.join("; "))
                    .or_else(|| {
                        let devices = &job.request.devices;
                        (!devices.is_empty()).then(|| format!("waiting for {devices}"))
                    });
                if !job.report(Position {
                    before,
                    length: jobs.len() as u32,
                    trouble,
                }) {
                    gone.insert(job.ticket());
                }
            }

            if !gone.is_empty() {
                self.queues.remove(|job| gone.contains(&job.ticket()));
            }
        }
    }
}
