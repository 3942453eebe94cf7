//! The `afield queue` command.

use afield_linux::Pid;
use afield_proto::queue::{Change, Queued};
use afield_proto::text::json_document;
use afield_proto::{agents, client};
use serde_json::json;

use crate::cli::{Queue, QueueCommand};
use crate::config::Settings;
use crate::failure::Failure;
use crate::output::{clock, output, since};

/// Lists, reprioritizes or removes queued jobs.
pub fn queue(choice: &Queue, settings: &Settings) -> Result<u8, Failure> {
    let (pid, change) = match choice.command {
        None => (Pid::NONE, Change::Show),
        Some(QueueCommand::Priority { pid, priority }) => (pid, Change::Priority(priority)),
        Some(QueueCommand::Remove { pid }) => (pid, Change::Remove),
    };
    let queues = agents::collect(&settings.runtime(), |agent| client::queue(agent, pid, change))?;
    if queues.is_empty() {
        return Err(Failure::internal(format!(
            "process {pid} is not queued (see `afield queue`)"
        )));
    }
    if choice.command.is_none() {
        let queued = queues.concat();
        output(&match choice.json {
            true => json_document(queued.iter().map(object).collect::<serde_json::Value>()),
            false => table(&queued),
        })?;
    }
    Ok(0)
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
    let machine = |job: &Queued| afield_text::printable(job.machine.as_deref().unwrap_or("any")).to_string();
    let width = queued
        .iter()
        .map(|job| machine(job).chars().count())
        .fold("MACHINE".len(), usize::max);

    let mut text = format!(
        "{:>7} {:>8} {:<width$} {:>8} COMMAND\n",
        "PID", "PRIORITY", "MACHINE", "WAITING"
    );
    for job in queued {
        let place = machine(job);
        let waits = if job.is_preempted {
            "frozen".to_owned()
        } else {
            clock(since(job.since_ms))
        };
        let command = afield_text::printable(&job.command);
        text += &format!(
            "{:>7} {:>8} {place:<width$} {waits:>8} {command}\n",
            job.pid, job.priority
        );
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
