//! The `afield queue` command, and queueing for `afield run --queue`.

use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

use afield_link::devices::DeviceRequest;
use afield_linux::Pid;
use afield_proto::place::NamedNode;
use afield_proto::queue::{Change, Position, QueueRequest, QueueStatus, Queued};
use afield_proto::text::json_document;
use afield_proto::{agents, client, notice, progress};
use afield_text::counted;
use serde_json::json;

use super::agent::{clock, since};
use super::{nodes, output, run};
use crate::cli::{Queue, QueueCommand};
use crate::config::{Options, Settings, Source, Target};
use crate::failure::Failure;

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

/// Waits in the queue until there is capacity for `command`, and returns where to run it.
pub fn await_turn(
    command: &[OsString],
    priority: i32,
    options: &Options,
) -> Result<(Target, String), Failure> {
    let mut settings = Settings::load(options)?;
    let is_named = settings.on.source != Source::Default;
    let computes_at_home = settings.scheduling.compute_at_home.value;
    let (places, home_helps) = if settings.spread.value {
        (settings.spread_nodes()?, computes_at_home)
    } else if settings.is_choice() {
        (nodes::any_places(&mut settings)?, false)
    } else {
        match settings.target()? {
            Target::Home => (Vec::new(), true),
            target if is_named => (target.places(&settings.on.value), false),
            _ => match nodes::places(&mut settings, &[])? {
                places if places.is_empty() => {
                    run::refuse_home(&settings)?;
                    (vec![NamedNode::embedded()], false)
                }
                places => (places, computes_at_home),
            },
        }
    };
    let runtime = settings.runtime();
    afield_deputy::run::start_agent(&runtime, &run::agent_arguments(options)).map_err(Failure::internal)?;
    let Turn { target, name, .. } = wait(
        command,
        priority,
        &settings,
        places,
        home_helps,
        DeviceRequest::default(),
    )?;
    Ok((target, name))
}

/// The machine on which a queued job may start.
pub struct Turn {
    pub target: Target,
    pub name: String,
    /// The names of the devices that the job has for itself.
    pub devices: Vec<String>,
}

/// Waits in the job queue until `command` may start on one of the nodes in `places`, or at home if
/// `home_helps` is set. The agent must be running.
pub fn wait(
    command: &[OsString],
    priority: i32,
    settings: &Settings,
    places: Vec<NamedNode>,
    home_helps: bool,
    devices: DeviceRequest,
) -> Result<Turn, Failure> {
    let words: Vec<_> = command.iter().map(|word| word.to_string_lossy()).collect();
    let request = QueueRequest {
        priority,
        command: words.join(" "),
        nodes: places,
        may_run_at_home: home_helps,
        devices: devices.clone(),
        slice: Some(Duration::from_secs(settings.scheduling.slice_seconds.value))
            .filter(|slice| !slice.is_zero()),
        environment: Vec::new(),
    };
    let mut line = StatusLine::default();
    let turn = client::await_turn(&settings.runtime(), request, |position| line.show(position));
    line.end();
    match turn? {
        QueueStatus::Begin(None) => Ok(Turn {
            target: Target::Home,
            name: "home".to_owned(),
            devices: Vec::new(),
        }),
        QueueStatus::Begin(Some(NamedNode { place, name })) => Ok(Turn {
            target: Target::Node(place),
            name,
            devices: Vec::new(),
        }),
        QueueStatus::BeginWithDevices {
            node: NamedNode { place, name },
            devices,
        } => Ok(Turn {
            target: Target::Node(place),
            name,
            devices,
        }),
        QueueStatus::Full { limit, lacks_files } => {
            let remedy = match lacks_files {
                true => ", or start the agent with a higher limit on open files (`ulimit -Hn`)",
                false => "",
            };
            Err(Failure::internal(format!(
                "the queue is full ({}): wait until some have started{remedy}",
                counted(limit, "job", "jobs")
            )))
        }
        QueueStatus::NoDevices(reasons) => Err(super::devices::unavailable(&devices, &reasons)),
        QueueStatus::Untracked(error) => Err(Failure::internal(format!(
            "the queue cannot start this job: pidfd_open: {error}; see `afield doctor` and the agent's limit on open files (`ulimit -Hn`)"
        ))),
        QueueStatus::Removed | QueueStatus::Waits(..) => {
            Err(Failure::internal("removed from the queue without running"))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    /// One line that is updated in place.
    InPlace,
    /// A line at first, and another for each new reason why jobs cannot start.
    Lines,
    /// Only the lines with such a reason.
    Quiet,
}

/// The status display of a queued job.
#[derive(Default)]
struct StatusLine {
    shown: bool,
    /// Whether the cursor is at the end of the line.
    is_unfinished: bool,
    blocked_reason: Option<String>,
}

impl StatusLine {
    fn show(&mut self, position: &Position) {
        let mut stderr = std::io::stderr();
        let style = match rustix::termios::tcgetpgrp(&stderr) == Ok(rustix::process::getpgrp()) {
            _ if progress::is_disabled() => Style::Quiet,
            true => Style::InPlace,
            // A background job would overwrite the shell's prompt.
            false => Style::Lines,
        };

        match self.update(position, style) {
            Some(text) if style == Style::InPlace => {
                // Status output is best-effort.
                let _ = stderr.write_all(format!("\r{}\x1b[K", notice::in_place(text)).as_bytes());
            }
            Some(text) => notice::print_notice(text),
            None => {}
        }
    }

    /// Returns what to print for a new position, if anything.
    fn update(&mut self, position: &Position, style: Style) -> Option<String> {
        let mut text = format!("queued (position {} of {})", position.before + 1, position.length);
        let mut is_news = !self.shown && style != Style::Quiet;
        if let Some(trouble) = &position.trouble {
            text += &format!(": {trouble}");
            is_news |= self.blocked_reason.as_ref() != Some(trouble);
            self.blocked_reason = Some(trouble.clone());
        }

        (self.shown, self.is_unfinished) = (true, style == Style::InPlace);
        (is_news || style == Style::InPlace).then_some(text)
    }

    fn end(&mut self) {
        let mut stderr = std::io::stderr();
        if self.is_unfinished {
            let _ = write!(stderr, "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_the_foreground_shows_each_position() {
        let printed = |style| {
            let mut line = StatusLine::default();
            let steps = [
                (2, None),
                (1, None),
                (1, Some("big is down")),
                (0, Some("big is down")),
            ];
            steps.map(|(before, trouble)| {
                let position = Position {
                    before,
                    length: 3,
                    trouble: trouble.map(str::to_owned),
                };
                line.update(&position, style).unwrap_or_default()
            })
        };

        let reason = "queued (position 2 of 3): big is down";
        assert_eq!(printed(Style::Quiet), ["", "", reason, ""]);
        assert_eq!(
            printed(Style::Lines),
            ["queued (position 3 of 3)", "", reason, ""]
        );
        assert_eq!(printed(Style::InPlace)[1], "queued (position 2 of 3)");
    }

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
