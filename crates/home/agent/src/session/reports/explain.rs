//! Per-job round-trip statistics for `afield explain`.

use std::collections::VecDeque;
use std::sync::Arc;

use afield_linux::Pid;
use afield_proto::reports::Explained;
use afield_sync::{Mutex, rank};

use super::Reports;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::stats::now_ms;

/// Maximum number of finished jobs whose statistics are retained.
const ENDED_JOBS_MAX: usize = 32;

/// A finished job and its end time.
#[derive(Debug, Clone)]
struct Ended {
    job: Arc<Job>,
    ended_ms: u64,
}

/// The jobs that ended most recently on one node, oldest first.
#[derive(Debug, Default)]
pub struct EndedJobs(Mutex<VecDeque<Ended>, rank::DeputyRecord>);

impl EndedJobs {
    /// Adds a removed deputy's round-trip statistics to the totals of its job. If this was the job's last
    /// deputy, also records the job as ended. `others` yields the job of each remaining deputy. The caller
    /// must hold the lock on home's table of deputies for this node.
    pub(crate) fn merge_tally(&self, entry: &DeputyEntry, mut others: impl Iterator<Item = Pid>) {
        let job = &entry.job_record;
        {
            let mut left = job.exited.lock();
            left.tally.merge(&entry.tally.lock());
            let moves = entry.status.lock().mobility.history.clone();
            let status = entry.status.lock();
            left.processes += u32::from(!entry.phase().is_hidden());
            if entry.pid == job.pid {
                left.command.clone_from(&status.program.command);
                left.moves = moves;
            }
        }

        if others.all(|other| other != job.pid) {
            let mut ended = self.0.lock();
            // A retried job has the same pid as its first attempt.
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

    /// Looks up a finished job by the pid of its first process.
    fn find(&self, pid: Pid) -> Option<Ended> {
        let jobs = self.0.lock();
        jobs.iter().find(|ended| ended.job.pid == pid).cloned()
    }
}

impl Reports {
    /// Returns the round-trip statistics of process `pid` and its job. Returns `None` if this session has no
    /// record of `pid`.
    pub(crate) fn explain(&self, pid: Pid) -> Option<Explained> {
        let link = self.link.writer().status();
        // No deputy is removed while the table is locked, so each is counted exactly once.
        let deputies = self.guests.deputies().lock();
        let entry = deputies.get(pid);
        let same_job = |job: Pid| deputies.iter().filter(move |other| other.job == job);
        let member = entry.or_else(|| same_job(pid).next());
        let (job, ended_ms) = match member {
            Some(member) => (Arc::clone(&member.job_record), None),
            None => {
                let Ended { job, ended_ms } = self.ended_jobs.find(pid)?;
                (job, Some(ended_ms))
            }
        };

        let downloads = (self.export.downloads()).between(job.started_ms, ended_ms.unwrap_or(u64::MAX));
        let last_slow = job
            .shell
            .get()
            .and_then(|it| it.commands.lock().last_slow.clone());
        let left = job.exited.lock();
        let mut all = left.tally.clone();
        let mut processes = left.processes;
        for other in same_job(job.pid) {
            all.merge(&other.tally.lock());
            processes += u32::from(!other.phase().is_hidden());
        }

        Some(Explained {
            pid,
            job: job.pid,
            command: entry.map_or_else(|| left.command.clone(), |entry| entry.command()),
            node: self.link.name().to_owned(),
            exited_cpu: left.cpu,
            pinned: self.export.device_obstacle(),
            job_ms: ended_ms.unwrap_or_else(now_ms).saturating_sub(job.started_ms),
            ended: ended_ms.is_some(),
            processes,
            round_trip: link
                .and_then(|status| status.round_trip)
                .map(|(smoothed, _)| smoothed),
            moves: entry.map_or_else(
                || left.moves.clone(),
                |entry| entry.status.lock().mobility.history.clone(),
            ),
            own: entry.map(|entry| entry.tally.lock().lines()),
            all: all.lines(),
            paths: job.paths.lock().clone(),
            downloads,
            last_slow,
        })
    }
}
