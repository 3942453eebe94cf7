//! The `afield queue` command.

use afield_linux::Pid;
use afield_proto::queue::{Change, Queued};
use afield_proto::{agents, client, print_notice};
use afield_snapshot::calls::Order;
use afield_text::printable;
use serde_json::json;

use crate::cli::{JobName, Queue, QueueCommand};
use crate::command::detached::control;
use crate::config::Settings;
use crate::detached::Listed;
use crate::failure::Failure;
use crate::output::{align, clock, json_array, output, since};

/// Lists, reprioritizes or removes queued jobs.
pub fn queue(choice: &Queue, settings: &Settings) -> Result<u8, Failure> {
    let (names, change, order) = match &choice.command {
        None => return show(settings, choice.json).map(|()| 0),
        Some(QueueCommand::Priority { job, priority }) => (
            std::slice::from_ref(job),
            Change::Priority(*priority),
            Order::Priority(*priority),
        ),
        Some(QueueCommand::Remove { jobs }) => (&jobs[..], Change::Remove, Order::Dequeue),
    };

    let (pids, patterns) = JobName::divide(names);
    let mut status = match patterns.is_empty() {
        true => 0,
        false => control::order(settings, &patterns, order)?,
    };
    for pid in pids {
        if let Err(failure) = ask(settings, pid, change) {
            print_notice(&failure);
            status = failure.code;
        }
    }
    Ok(status)
}

fn ask(settings: &Settings, pid: Pid, change: Change) -> Result<Vec<Queued>, Failure> {
    let queues = agents::collect(&settings.runtime(), |agent| client::queue(agent, pid, change))?;
    if queues.is_empty() {
        bail!("process {pid} is not queued (see `afield queue`)");
    }
    Ok(queues.concat())
}

fn show(settings: &Settings, as_json: bool) -> Result<(), Failure> {
    let (queued, mut detached) = (
        ask(settings, Pid::NONE, Change::Show)?,
        control::open_jobs(settings)?,
    );
    detached.retain(Listed::is_queued);
    detached.sort_by_key(|it| std::cmp::Reverse(it.state().job.priority));
    if as_json {
        return output(&json_array(
            queued
                .iter()
                .map(object)
                .chain(detached.iter().map(control::object)),
        ));
    }

    let row = |job: &Listed| {
        let (name, node, own) = (job.name.clone(), job.node.name.clone(), &job.state().job);
        [
            name,
            node,
            own.priority.unwrap_or(0).to_string(),
            job.time(),
            own.command.clone(),
        ]
    };
    let own = (!queued.is_empty() || detached.is_empty()).then(|| table(&queued));
    let others = (!detached.is_empty()).then(|| {
        align(
            ["JOB", "NODE", "PRIORITY", "WAITING", "COMMAND"],
            detached.iter().map(row),
            2,
        )
    });
    output(&Vec::from_iter(own.into_iter().chain(others)).join("\n"))
}

fn object(job: &Queued) -> serde_json::Value {
    json!({
        "pid": job.pid,
        "priority": job.priority,
        "needs_home": job.needs_home,
        "machine": job.machine,
        "preempted": job.is_preempted,
        "command": job.command,
        "since_ms": job.since_ms,
    })
}

fn table(queued: &[Queued]) -> String {
    let machine = |job: &Queued| printable(job.machine.as_deref().unwrap_or("any"));
    let widths = queued.iter().map(|job| machine(job).chars().count());
    let width = widths.fold("MACHINE".len(), usize::max);

    let line = |[pid, priority, place, waits, command]: [String; 5]| {
        format!("{pid:>7} {priority:>8} {place:<width$} {waits:>8} {command}\n")
    };
    let mut text = line(["PID", "PRIORITY", "MACHINE", "WAITING", "COMMAND"].map(String::from));
    for job in queued {
        let waits = match job.is_preempted {
            true => "frozen".to_owned(),
            false => clock(since(job.since_ms)),
        };
        let (pid, priority) = (job.pid.to_string(), job.priority.to_string());
        text += &line([pid, priority, machine(job), waits, printable(&job.command)]);
    }
    text
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn jobs_that_need_home_are_marked() {
        let job = |pid, needs_home: bool| Queued {
            pid: Pid::new(pid),
            priority: -3,
            is_preempted: false,
            needs_home,
            machine: needs_home.then(|| "home".to_owned()),
            command: "make\n-j4".to_owned(),
            since_ms: u64::MAX,
        };
        assert_eq!(
            table(&[job(7, true), job(4711, false)]),
            "    PID PRIORITY MACHINE  WAITING COMMAND\n      7       -3 home       00:00 make?-j4\n   4711       -3 any        00:00 make?-j4\n"
        );
    }
}
