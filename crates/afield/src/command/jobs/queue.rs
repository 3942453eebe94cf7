//! The `afield queue` command.

use afield_linux::Pid;
use afield_proto::queue::{Change, Queued};
use afield_proto::{agents, client};
use afield_text::printable;
use serde_json::json;

use crate::cli::{Queue, QueueCommand};
use crate::config::Settings;
use crate::failure::Failure;
use crate::output::{clock, list, since};

/// Lists, reprioritizes or removes queued jobs.
pub fn queue(choice: &Queue, settings: &Settings) -> Result<(), Failure> {
    let (pid, change) = match choice.command {
        None => (Pid::NONE, Change::Show),
        Some(QueueCommand::Priority { pid, priority }) => (pid, Change::Priority(priority)),
        Some(QueueCommand::Remove { pid }) => (pid, Change::Remove),
    };
    let queues = agents::collect(&settings.runtime(), |agent| client::queue(agent, pid, change))?;
    if queues.is_empty() {
        bail!("process {pid} is not queued (see `afield queue`)");
    }
    if choice.command.is_none() {
        list(&queues.concat(), choice.json, object, table)?;
    }
    Ok(())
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
