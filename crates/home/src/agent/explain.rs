//! What a job has waited for: for `afield explain`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use afield_link::wire::Usage;
use serde::{Deserialize, Serialize};

use super::deputies::DeputyEntry;
use super::migration::Moved;
use super::spread::Supervisor;
use super::trips::{Count, Line, Tally};
use super::{lock, now_ms, session::Session};

/// Jobs that have ended and can still be asked about.
const ENDED_JOBS_MAX: usize = 32;

/// What is known of a job as a whole.
#[derive(Debug)]
pub struct Job {
    /// Pid of its first process.
    pub pid: u32,
    /// Who wants to know what it uses, if it is the program of a job that is spread.
    pub supervisor: Option<Arc<Supervisor>>,
    started_ms: u64,
    left: Mutex<Left>,
    /// A process other than the first one has executed a program.
    executes: AtomicBool,
    /// The thread that looks what the job does on its node.
    follower: OnceLock<Thread>,
}

/// What processes that have ended leave behind.
#[derive(Debug, Default)]
struct Left {
    tally: Tally,
    /// How many.
    processes: u32,
    /// The first process's arguments, when it has ended.
    command: String,
    /// CPU time.
    cpu: Duration,
    /// How often the first process was moved, and the last times.
    moves: (u32, Vec<Moved>),
}

impl Job {
    /// A job that starts now.
    pub fn new(pid: u32, supervisor: Option<Arc<Supervisor>>) -> Arc<Self> {
        Arc::new(Self {
            pid,
            supervisor,
            started_ms: now_ms(),
            left: Mutex::default(),
            executes: AtomicBool::new(false),
            follower: OnceLock::new(),
        })
    }

    /// This thread follows the job from now on. It is woken when the first process ends.
    pub(super) fn follow(&self) {
        let _ = self.follower.set(std::thread::current());
    }

    /// One of its processes has executed a program on a node.
    pub(super) fn executed(&self, pid: u32) {
        self.executes.fetch_or(pid != self.pid, Ordering::Relaxed);
    }

    /// Whether the job executes other programs, as build tools do.
    pub(super) fn executes(&self) -> bool {
        self.executes.load(Ordering::Relaxed)
    }

    /// One of its processes has used this, and is about to end.
    pub(super) fn add_usage(&self, usage: &Usage) {
        let used = Duration::from_micros(usage.user_us.saturating_add(usage.system_us));
        let cpu = &mut lock(&self.left).cpu;
        *cpu = cpu.saturating_add(used);
    }

    /// Round trips of processes that have ended, by cause, and their CPU time.
    pub(super) fn left(&self) -> ([Count; 4], Duration) {
        let left = lock(&self.left);
        (left.tally.by_cause(), left.cpu)
    }
}

/// A job that has ended.
#[derive(Debug)]
struct Ended {
    job: Arc<Job>,
    ended_ms: u64,
}

/// A session's most recently ended jobs, oldest first.
#[derive(Debug, Default)]
pub struct EndedJobs(Mutex<VecDeque<Ended>>);

/// Why a process and its job wait for home, as `afield explain` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explained {
    /// The process that was asked about.
    pub pid: u32,
    /// Pid of its job's first process.
    pub job: u32,
    /// Arguments of the process, joined by spaces; of the job's first one if the process has ended.
    pub command: String,
    /// The node's name as the user gave it.
    pub node: String,
    /// The node that its user has named, and what such a job has lost there by waiting for home, if it has begun at home for that reason.
    pub instead_of: Option<(String, Duration)>,
    /// For how long the job has run, or ran, milliseconds.
    pub job_ms: u64,
    /// The job has ended.
    pub ended: bool,
    /// Processes that the job has had so far.
    pub processes: u32,
    /// A round trip on the link, smoothed, where it is measured.
    pub round_trip: Option<Duration>,
    /// How often the process was moved, and the last times, first to last.
    pub moves: (u32, Vec<Moved>),
    /// The process's own round trips; `None` if it has ended.
    pub own: Option<Vec<Line>>,
    /// Those of the whole job, processes that have ended included.
    pub all: Vec<Line>,
}

impl EndedJobs {
    /// Adds a removed deputy's statistics to its job, and records the job as ended if it is not among `others`,
    /// the jobs of the remaining deputies. The caller holds the deputy table's lock.
    pub(super) fn keep_tally(&self, entry: &DeputyEntry, mut others: impl Iterator<Item = u32>) {
        let job = &entry.job_record;
        {
            let mut left = lock(&job.left);
            left.tally.merge(&lock(&entry.tally));
            let moves = entry.moves();
            let status = lock(&entry.status);
            left.processes += u32::from(!status.hidden);
            if entry.pid == job.pid {
                left.command.clone_from(&status.command);
                left.moves = moves;
                // The next such job may begin at once.
                if let Some(follower) = job.follower.get() {
                    follower.unpark();
                }
            }
        }
        if others.all(|other| other != job.pid) {
            let mut ended = lock(&self.0);
            // One that tries again has the pid of its first try.
            ended.retain(|other| other.job.pid != job.pid);
            if ended.len() >= ENDED_JOBS_MAX {
                ended.pop_front();
            }
            ended.push_back(Ended {
                job: Arc::clone(job),
                ended_ms: now_ms(),
            });
        }
    }

    /// The ended job whose first process was `pid`, and its end time.
    fn find(&self, pid: u32) -> Option<(Arc<Job>, u64)> {
        let jobs = lock(&self.0);
        let ended = jobs.iter().find(|ended| ended.job.pid == pid)?;
        Some((Arc::clone(&ended.job), ended.ended_ms))
    }
}

impl Session {
    /// What a process and its job have waited for; `None` if it is not of this session.
    pub(super) fn explain(&self, pid: u32) -> Option<Explained> {
        let link = self.writer.status();
        // No deputy is removed while the table is locked, so each is counted exactly once.
        let deputies = self.deputies.lock();
        let entry = deputies.get(pid);
        let same_job = |job: u32| deputies.iter().filter(move |other| other.job == job);
        let member = entry.or_else(|| same_job(pid).next());
        let (job, ended_ms) = match member {
            Some(member) => (Arc::clone(&member.job_record), None),
            None => {
                let (job, ended_ms) = self.ended_jobs.find(pid)?;
                (job, Some(ended_ms))
            }
        };
        let left = lock(&job.left);
        let mut all = left.tally.clone();
        let mut processes = left.processes;
        for other in same_job(job.pid) {
            all.merge(&lock(&other.tally));
            processes += u32::from(!lock(&other.status).hidden);
        }
        Some(Explained {
            pid,
            job: job.pid,
            command: entry.map_or_else(
                || left.command.clone(),
                |entry| lock(&entry.status).command.clone(),
            ),
            node: self.name.clone(),
            instead_of: None,
            job_ms: ended_ms.unwrap_or_else(now_ms).saturating_sub(job.started_ms),
            ended: ended_ms.is_some(),
            processes,
            round_trip: link
                .and_then(|status| status.round_trip)
                .map(|(smoothed, _)| smoothed),
            moves: entry.map_or_else(|| left.moves.clone(), |entry| entry.moves()),
            own: entry.map(|entry| lock(&entry.tally).lines()),
            all: all.lines(),
        })
    }
}
