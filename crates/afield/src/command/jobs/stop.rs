//! The `afield stop` command.
//!
//! It chooses the jobs and waits for their end. The agents send the signals, because this process may itself be in one of the
//! containers, where home's pids mean nothing.
//!
//! Inside a container it therefore returns at once, and looks for survivors of a restart only on connected nodes. A
//! renamed project is recognized if its file system has birth times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use afield_home_sys::signals;
use afield_link::contain::{ProjectRoot, TERMINATION_TIME_MAX};
use afield_link::origin;
use afield_linux::{Pid, Timer};
use afield_proto::messages::Recovery;
use afield_proto::notice::LINE_BREAK;
use afield_proto::place::NamedNode;
use afield_proto::reports::Process;
use afield_proto::{agents, client, print_notice};
use afield_snapshot::calls::Order;
use afield_text::counted;
use afield_undelivered::store::Store;

use crate::cli::JobName;
use crate::command::detached::control;
use crate::command::storage::recover;
use crate::config::Settings;
use crate::failure::{EXIT_INTERNAL, Failure, about};
use crate::job::nested;
use crate::output::output;
use crate::project::{Approvals, NAME};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Processes get as long again after `SIGKILL`.
const WAIT_MAX: Timer = Timer::new(
    "stop-wait",
    TERMINATION_TIME_MAX.saturating_mul(2),
    Duration::from_millis(200),
);

/// Ends the jobs with these names or pids, or without any those of the current project.
pub fn stop_all(settings: &Settings, names: &[JobName]) -> Result<u8, Failure> {
    let (pids, patterns) = JobName::divide(names);
    let mut status = match (names.is_empty(), patterns.is_empty()) {
        (true, _) => stop(settings, None)?,
        (_, true) => 0,
        (_, false) => control::order(settings, &patterns, Order::Stop)?,
    };
    for pid in pids {
        status = status.max(stop(settings, Some(pid))?);
    }
    Ok(status)
}

/// Ends all jobs and daemons in the container of `pid`, or else in the containers of the current project and in its queue.
fn stop(settings: &Settings, pid: Option<Pid>) -> Result<u8, Failure> {
    let runtime = settings.runtime();
    let all = agents::processes(&runtime)?;
    if all.is_empty() && nested::is_contained() {
        return Err(Failure::internal(
            "this contained job cannot reach the agent that has started it: run `afield stop` at home",
        ));
    }

    let (jobs, project) = match pid {
        Some(pid) => (beside(pid, &all, settings)?, None),
        None => {
            let project = current_project(settings)?;
            (of_project(&project, &all), Some(project))
        }
    };
    let project = project.as_ref();
    // This comes first, or the queued jobs would take the places of the ended ones.
    let has_cancelled = project.map_or(Ok(false), |it| cancel_queued(settings, it))?;
    let end = || -> Result<(), Failure> {
        let path = project.map(|root| root.path.as_os_str());
        let request = |agent| client::end_jobs(agent, jobs.iter().copied().collect(), path);
        Ok(agents::all(&runtime).iter().try_for_each(request)?)
    };

    // The container's end would wait for this process, which must first reach all agents.
    if nested::is_contained() {
        signals::set_blocked(signals::blocked() | signals::only(libc::SIGTERM));
        return end().map(|()| 0);
    }

    project.map_or(Ok(()), |it| {
        control::mention_unfinished(settings, it.path.as_ref())
    })?;
    let (nodes, status) = project.map_or(Ok((Vec::new(), 0)), |it| find_orphans(settings, it))?;
    if jobs.is_empty() && nodes.is_empty() && status == 0 && !has_cancelled {
        return output("the project has no container running, so there is nothing to stop\n").map(|()| 0);
    }
    end()?;

    let deadline = Instant::now() + WAIT_MAX.get();
    let in_time = || {
        std::thread::sleep(POLL_INTERVAL);
        (Instant::now() < deadline).then_some(()).ok_or_else(|| {
            Failure::internal(
                "the container has not ended yet: see `afield ps`. If `afield ps --links` shows no contact with its node, \
                 its processes get SIGTERM as soon as that is back",
            )
        })
    };
    while agents::processes(&runtime)?
        .iter()
        .any(|it| jobs.contains(&it.job))
    {
        in_time()?;
    }
    for (node, project) in nodes.iter().zip(project.into_iter().cycle()) {
        while has_orphans(settings, node, project)? {
            in_time()?;
        }
    }
    Ok(status)
}

/// Removes the jobs of `project` from the queues, and returns whether there were any.
fn cancel_queued(settings: &Settings, project: &ProjectRoot) -> Result<bool, Failure> {
    let cancelled = agents::collect(&settings.runtime(), |agent| {
        client::cancel_queued(agent, &project.path)
    })?;
    if !cancelled.is_empty() {
        output(&format!(
            "cancelled {}\n",
            counted(cancelled.len(), "queued job", "queued jobs")
        ))?;
    }
    Ok(!cancelled.is_empty())
}

/// Returns the jobs in the container of `pid`, and tells the user of those that `pid` does not name.
fn beside(pid: Pid, all: &[Process], settings: &Settings) -> Result<BTreeSet<Pid>, Failure> {
    let is_named = |process: &&Process| process.is_contained && [process.pid, process.job].contains(&pid);
    let named = all.iter().find(is_named).ok_or_else(|| {
        Failure::internal(match recover::orphans(settings).iter().any(|it| it.pid == pid) {
            true => format!(
                "job {pid} is from before a restart: run `afield stop` in its project, or `afield recover --end {pid}`"
            ),
            false => format!(
                "{pid} is not a job that runs in a container: take a pid from the first column of `afield ps`, \
                 or end any other job with `kill`"
            ),
        })
    })?;

    let shares = |other: &&Process| other.container.is_some() && other.container == named.container;
    let mut others = BTreeMap::from_iter(all.iter().filter(shares).map(|process| (process.job, process)));
    others.remove(&named.job);

    if !others.is_empty() {
        let lines = (others.values()).map(|it| format!("{LINE_BREAK}  {} {:.100}", it.pid, it.command));
        print_notice(format!(
            "also ending {} in the container of {pid}; to end only one job, use `kill PID`{}",
            counted(others.len(), "other job", "other jobs"),
            String::from_iter(lines)
        ));
    }
    Ok(others.into_keys().chain([named.job]).collect())
}

fn current_project(settings: &Settings) -> Result<ProjectRoot, Failure> {
    let directory = std::env::current_dir().map_err(about("working directory"))?;
    let file = Approvals::read(settings)?.nearest(&directory)?.ok_or_else(|| {
        Failure::internal(format!(
            "there is no {NAME} in or above {}: run this in a project, or name a contained job by its pid from `afield ps`",
            directory.display()
        ))
    })?;
    Ok(ProjectRoot::at(file.root))
}

/// Returns the jobs in the containers that `project` has on any node.
fn of_project(project: &ProjectRoot, all: &[Process]) -> BTreeSet<Pid> {
    let belongs = |process: &&Process| {
        process
            .started_in
            .as_ref()
            .is_some_and(|root| root.has_become(project))
    };
    all.iter().filter(belongs).map(|process| process.job).collect()
}

/// Connects to the nodes that may have jobs of `project` from before a restart. Returns those that do, and the exit status.
fn find_orphans(settings: &Settings, project: &ProjectRoot) -> Result<(Vec<NamedNode>, u8), Failure> {
    let store = Store::new(&settings.store());
    let names = store.nodes_with_orphans(project);

    let (mut found, mut status) = (Vec::new(), 0);
    for name in names.map_err(about(store.path().display()))? {
        let mut ask = || -> Result<(), Failure> {
            for node in settings.places(std::slice::from_ref(&name))? {
                found.extend(has_orphans(settings, &node, project)?.then_some(node));
            }
            Ok(())
        };
        if let Err(failure) = ask() {
            print_notice(format!(
                "the project may still have a container from before a restart on {name}; run this again when that is reachable: {failure}"
            ));
            status = EXIT_INTERNAL;
        }
    }
    Ok((found, status))
}

fn has_orphans(settings: &Settings, node: &NamedNode, project: &ProjectRoot) -> Result<bool, Failure> {
    let sessions = recover::ask(settings, node, Recovery::FetchOwn)?.sessions;
    let mut own = (sessions.iter()).filter(|it| it.is_orphan && it.origin.machine == origin::OURS.machine);
    Ok(own.any(|session| session.jobs_of(project).next().is_some()))
}
