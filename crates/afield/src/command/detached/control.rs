//! Lists, stops and reorders detached jobs, for `afield ps`, `stop` and `queue`.

use std::path::Path;
use std::time::Instant;

use afield_link::contain::TERMINATION_TIME_MAX;
use afield_proto::print_notice;
use afield_snapshot::calls::{Order, Tell, Watch};
use afield_snapshot::jobs::End;
use afield_submissions::client::{Client, Patience};
use afield_text::counted;
use serde_json::{Value, json};

use crate::config::Settings;
use crate::detached::{self, LISTING_TIME_MAX, Listed};
use crate::failure::{EXIT_INTERNAL, Failure};

/// Returns the jobs that the user has yet to see the end of.
pub fn open_jobs(settings: &Settings) -> Result<Vec<Listed>, Failure> {
    let mut jobs = detached::list(settings, Some(Patience::Brief(LISTING_TIME_MAX)))?;
    jobs.retain(Listed::is_open);
    Ok(jobs)
}

pub fn object(job: &Listed) -> Value {
    let state = job.state();
    let waited = state
        .waited
        .iter()
        .map(|(path, time)| json!({"path": path.to_string_lossy(), "ms": time}));
    json!({
        "detached": true,
        "name": job.name,
        "pid": null,
        "command": state.job.command,
        "node": job.node.name,
        "state": job.condition(),
        "status": job.status(),
        "priority": state.job.priority,
        "waits": job.wait().map(|(path, _)| path.to_string_lossy()),
        "waited": Vec::from_iter(waited),
        "contact": !job.is_stale,
        "since_ms": state.job.submitted_ns / 1_000_000,
        "started_ms": state.started_ms,
        "ended_ms": state.end.as_ref().map(|(_, time)| time),
    })
}

/// Gives an order to the jobs that the `patterns` name, and waits until they have followed it.
pub fn order(settings: &Settings, patterns: &[String], order: Order) -> Result<u8, Failure> {
    let order_node = |jobs: &Vec<Listed>| {
        let client = detached::client(settings, &jobs[0].node, Patience::Normal);
        carry_out(&client, jobs, order).inspect_err(|failure| print_notice(&failure.message))
    };
    let nodes = detached::by_node(&detached::select(settings, patterns)?);
    let results = detached::for_all(&nodes, order_node);
    let count: usize = results.iter().flatten().sum();

    match order {
        _ if results.iter().any(Result::is_err) => return Ok(EXIT_INTERNAL),
        Order::Stop if count == 0 => {
            print_notice("there is nothing to stop, since no such job is still running")
        }
        Order::Stop => print_notice(format!(
            "stopped {}; `afield attach` brings the results so far",
            counted(count, "job", "jobs")
        )),
        _ if count == 0 => {
            bail!("no such job is still queued (see `afield queue`); `afield stop` ends one that has started")
        }
        _ => {}
    }
    Ok(0)
}

/// Returns the number of jobs to which the order has applied.
fn carry_out(client: &Client, jobs: &[Listed], order: Order) -> Result<usize, Failure> {
    let mut status = client.status()?;
    let mut jobs: Vec<Listed> = jobs
        .iter()
        .map(|it| it.in_status(&status))
        .collect::<Result<_, _>>()?;
    jobs.retain(|it| it.is_queued() || order == Order::Stop && it.status().is_none());
    // Otherwise a queued job could take the place of a stopped one.
    jobs.sort_by_key(|it| (!it.is_queued(), it.key()));
    client.call(Tell {
        jobs: jobs.iter().map(Listed::key).collect(),
        order,
    })?;

    let deadline = Instant::now() + 3 * TERMINATION_TIME_MAX;
    let is_due = |it: &Listed| {
        order == Order::Stop && it.status().is_none() || order == Order::Dequeue && it.is_queued()
    };
    while let Some(job) = jobs.iter().find(|it| is_due(it)) {
        if Instant::now() >= deadline {
            bail!("the job {} has not ended yet: see `afield ps`", job.name);
        }
        status = client.call(Watch {
            seen: Some(status.digest()),
        })?;
        jobs = jobs
            .iter()
            .map(|it| it.in_status(&status))
            .collect::<Result<_, _>>()?;
    }

    // A job that has never started has nothing to show.
    let cancelled = jobs
        .iter()
        .filter(|it| matches!(it.state().end, Some((End::Cancelled, _))));
    let cancelled = Vec::from_iter(cancelled.map(Listed::key));
    let count = if order == Order::Dequeue {
        cancelled.len()
    } else {
        jobs.len()
    };
    client.call(Tell {
        jobs: cancelled,
        order: Order::Attached,
    })?;
    Ok(client.status().map(|_| count)?)
}

/// Says that `afield stop` leaves the detached jobs of the project at `root` alone: a night's work must not end with a day's container.
pub fn mention_unfinished(settings: &Settings, root: &Path) -> Result<(), Failure> {
    let mut jobs = detached::list(settings, None)?;
    let is_own = |job: &Listed| {
        job.node
            .record(job.snapshot.id)
            .is_ok_and(|it| it.is_some_and(|it| *it.project == *root))
    };
    jobs.retain(|it| it.status().is_none() && it.absent_from.is_none() && is_own(it));
    if let Some(job) = jobs.first() {
        print_notice(format!(
            "the project has {}, running or queued: to end those, name them, as in `afield stop {}`",
            counted(jobs.len(), "detached job", "detached jobs"),
            job.word()
        ));
    }
    Ok(())
}
