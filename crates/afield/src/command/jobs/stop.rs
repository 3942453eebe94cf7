//! The `afield stop` command.
//!
//! It signals the containers' processes at home, which pass the signals on. So it needs no request of its own, and a job ends as after `kill`.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use afield_linux::{Errno, Pid, process};
use afield_proto::agents;
use afield_proto::reports::Process;
use afield_proto::runtime::RuntimeDir;

use crate::config::Settings;
use crate::failure::{Failure, about, error_text};
use crate::output::output;
use crate::project::{NAME, ProjectFile};

/// How long processes get after `SIGTERM`, as with Docker, and again after `SIGKILL`.
const GRACE_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Ends all jobs and daemons in the container of `pid`, or else in the containers of the current project.
pub fn stop(settings: &Settings, pid: Option<Pid>) -> Result<u8, Failure> {
    let runtime = settings.runtime();
    let all = agents::processes(&runtime)?;
    let jobs = match pid {
        Some(pid) => beside(pid, &all)?,
        None => of_project(&all)?,
    };
    if jobs.is_empty() {
        return output("the project has no container running, so there is nothing to stop\n").map(|()| 0);
    }

    // A stopped process would not act on the first.
    if end(&runtime, &jobs, &[libc::SIGTERM, libc::SIGCONT])? || end(&runtime, &jobs, &[libc::SIGKILL])? {
        return Ok(0);
    }
    Err(Failure::internal(
        "the container has not ended after SIGKILL: see `afield ps`, and `afield ps --links` for its node",
    ))
}

/// Returns the jobs in the container of `pid`.
fn beside(pid: Pid, all: &[Process]) -> Result<HashSet<Pid>, Failure> {
    let is_named = |process: &&Process| process.is_contained && [process.pid, process.job].contains(&pid);
    let named = all.iter().find(is_named).ok_or_else(|| {
        Failure::internal(format!(
            "{pid} is not a job that runs in a container: take a pid from the first column of `afield ps`, \
             or end any other job with `kill`"
        ))
    })?;

    let shares = |other: &&Process| other.container.is_some() && other.container == named.container;
    Ok(all
        .iter()
        .filter(shares)
        .chain([named])
        .map(|process| process.job)
        .collect())
}

/// Returns the jobs in the containers that the project of the working directory has on any node.
fn of_project(all: &[Process]) -> Result<HashSet<Pid>, Failure> {
    let directory = std::env::current_dir().map_err(about("working directory"))?;
    let file = ProjectFile::find(&directory)?.ok_or_else(|| {
        Failure::internal(format!(
            "there is no {NAME} in or above {}: run this in a project, or name a contained job by its pid from `afield ps`",
            directory.display()
        ))
    })?;

    let is_of_project = |process: &&Process| {
        process
            .container
            .as_ref()
            .is_some_and(|it| file.root == it.directory)
    };
    Ok(all
        .iter()
        .filter(is_of_project)
        .map(|process| process.job)
        .collect())
}

/// Sends `signals` once to each pid of these `jobs`, including those that their daemons get when they end. Returns whether all have
/// ended in time.
fn end(runtime: &RuntimeDir, jobs: &HashSet<Pid>, signals: &[i32]) -> Result<bool, Failure> {
    let (deadline, mut signalled) = (Instant::now() + GRACE_TIME, HashSet::new());
    while Instant::now() < deadline {
        let mut left = agents::processes(runtime)?;
        left.retain(|process| jobs.contains(&process.job));
        if left.is_empty() {
            return Ok(true);
        }

        for Process { pid, .. } in left.into_iter().filter(|process| signalled.insert(process.pid)) {
            match signals.iter().try_for_each(|signal| process::kill(pid, *signal)) {
                Err(error) if Errno::from(&error) != Errno::ESRCH => {
                    return Err(Failure::internal(format!(
                        "cannot signal job {pid}: {}",
                        error_text(&error)
                    )));
                }
                _ => {}
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}
