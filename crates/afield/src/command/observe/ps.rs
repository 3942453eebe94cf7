//! The `afield ps` command.

use std::path::Path;

use afield_link::undelivered::{Detached, Job};
use afield_proto::agents;
use afield_proto::reports::{Process, State};
use afield_proto::trips::{Cause, Count};
use afield_text::printable;
use afield_undelivered::store::Store;
use serde_json::json;

use super::explain::key;
use crate::command::detached::control;
use crate::command::storage::recover;
use crate::config::Settings;
use crate::detached::{HEADINGS, Listed};
use crate::failure::Failure;
use crate::output::{align, clock, json_array, output, since};

/// Lists the processes that run on nodes, and the detached jobs.
pub fn ps(settings: &Settings, as_json: bool) -> Result<(), Failure> {
    let mut processes = agents::processes_with_members(&settings.runtime())?;
    processes.extend(recover::orphans(settings));
    // The line above has reported any error.
    let sessions = Store::new(&settings.store()).orphans().unwrap_or_default();

    let detached = control::open_jobs(settings)?;

    let text = if as_json {
        let own = processes.iter().map(|it| object(it, wait_of(it, &sessions)));
        json_array(own.chain(detached.iter().map(control::object)))
    } else {
        for process in &mut processes {
            if let Some(wait) = wait_of(process, &sessions) {
                process.command.insert_str(0, &format!("[waits {wait}] "));
            }
        }

        // Only a terminal has a size.
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
        let columns = size.map(|size| usize::from(size.ws_col));
        let columns = columns.filter(|columns| *columns > 0);
        let own = (!processes.is_empty() || detached.is_empty()).then(|| table(&processes, columns));
        let others = (!detached.is_empty()).then(|| {
            let cut = |line: &str| String::from_iter(line.chars().take(columns.unwrap_or(usize::MAX))) + "\n";
            align(HEADINGS, detached.iter().map(Listed::row), 3)
                .lines()
                .map(cut)
                .collect()
        });
        Vec::from_iter(own.into_iter().chain(others)).join("\n")
    };
    output(&text)?;

    recover::announce(settings);
    recover::suggest_nodes(settings);
    if !as_json && processes.iter().any(|process| process.state == State::Orphaned) {
        afield_proto::print_notice(
            "an orphaned job has no process here, so do not `kill` its pid: use `afield recover --end PID`",
        );
    }
    Ok(())
}

/// Returns what `process` waits for, if it is a job of these orphaned `sessions`.
fn wait_of<'a>(process: &Process, sessions: &'a [(String, Detached)]) -> Option<&'a str> {
    let is_it = |job: &Job| (job.pid, job.started_ms) == (process.pid, process.started_ms);
    let (_, session) = sessions
        .iter()
        .find(|(_, session)| session.jobs.iter().any(is_it))?;
    session
        .waits
        .iter()
        .find_map(|(pid, wait)| (*pid == process.pid).then_some(wait.as_str()))
}

fn state(state: State) -> &'static str {
    match state {
        State::Starting => "starting",
        State::Running => "running",
        State::Stopped => "stopped",
        State::Frozen => "frozen",
        State::OnDisk => "on disk",
        State::WithoutContact => "no link",
        State::Orphaned => "orphaned",
    }
}

pub(super) fn trips(process: &Process) -> u64 {
    process.trips.iter().map(|count| count.trips).sum()
}

/// Returns what precedes the command of a contained job, or of a process during a long transfer.
pub(super) fn labels(process: &Process) -> String {
    let way = match &process.container {
        Some(container) => {
            let name = Path::new(&container.directory)
                .file_name()
                .unwrap_or(&container.directory);
            Some(format!("[contained in {}] ", name.display()))
        }
        None => process.is_contained.then(|| "[contained] ".to_owned()),
    };
    // Once its first process has ended, the rest of a contained job gets a new pid.
    let is_leftover = process.is_contained && process.pid != process.job;
    way.into_iter()
        .chain(is_leftover.then(|| "left running by: ".to_owned()))
        .chain(process.transfer.as_ref().map(|transfer| format!("[{transfer}] ")))
        .collect()
}

/// Describes the processes of a contained job in at most `lines_max` lines, which belong below its command. Servers are omitted last.
pub(super) fn member_lines(process: &Process, lines_max: usize) -> Vec<String> {
    let Some(members) = &process.members else {
        return Vec::new();
    };
    let mut shown = Vec::from_iter(&members.listed);
    let total = shown.len() + members.omitted as usize;
    if total > lines_max {
        shown.sort_by_key(|member| member.ports.is_empty());
        shown.truncate(lines_max - 1);
    }

    let mut lines = Vec::from_iter(shown.iter().map(|member| {
        let ports = member.ports.iter().map(|port| {
            let published = member.published.iter().filter(|pair| pair.job == *port);
            let at_home = published.map(|pair| format!(", home's port {}", pair.home));
            format!("[port {port}{}] ", String::from_iter(at_home))
        });
        format!("- {} {}{}", member.pid, String::from_iter(ports), member.command)
    }));
    if total > shown.len() {
        lines.push(format!("- and {} more", total - shown.len()));
    }
    lines
}

fn by_cause(trips: &[Count; 4]) -> serde_json::Value {
    let named = Cause::ALL.into_iter().zip(trips);
    named.map(|(cause, count)| (key(cause), count.trips)).collect()
}

fn object(process: &Process, wait: Option<&str>) -> serde_json::Value {
    json!({
        "pid": process.pid,
        "job": process.job,
        "command": process.command,
        "node": process.node,
        "state": state(process.state),
        "waits": wait,
        "round_trips": by_cause(&process.trips),
        "contained": process.is_contained,
        "container": process.container.as_ref().map(|container| {
            let mut object = json!({"id": format!("{:016x}", container.id)});
            crate::json_path::insert(&mut object, "project", container.directory.as_ref());
            object
        }),
        "processes": process.members.as_ref().map(|members| &members.listed),
        "omitted_processes": process.members.as_ref().map(|members| members.omitted),
        "started_ms": process.started_ms,
        "transfer": process.transfer.as_ref().map(|transfer| json!({
            "direction": if transfer.is_upload { "to_node" } else { "from_node" },
            "path": transfer.path,
            "bytes": transfer.bytes,
            "bytes_per_second": transfer.bytes_per_second,
        })),
    })
}

/// Formats the process table, truncating lines to the terminal width `columns` if given.
fn table(processes: &[Process], columns: Option<usize>) -> String {
    let width = |heading: &str, text: fn(&Process) -> usize| {
        processes.iter().map(text).fold(heading.len(), usize::max)
    };
    let pid = width("PID", |process| process.pid.to_string().len());
    let node = width("NODE", |process| process.node.chars().count());
    let trips = width("TRIPS", |process| trips(process).to_string().len());
    let time = width("TIME", |process| clock(since(process.started_ms)).len());
    let mut text = String::new();
    let mut line = |fields: [&str; 6]| {
        let [f_pid, f_node, f_state, f_trips, f_time, f_command] = fields;
        let full = format!(
            "{f_pid:>pid$} {f_node:<node$} {f_state:<8} {f_trips:>trips$} {f_time:>time$} {f_command}"
        );
        text.extend(printable(&full).chars().take(columns.unwrap_or(usize::MAX)));
        text.push('\n');
    };
    line(["PID", "NODE", "STATE", "TRIPS", "TIME", "COMMAND"]);
    for process in processes {
        line([
            &process.pid.to_string(),
            &process.node,
            state(process.state),
            &self::trips(process).to_string(),
            &clock(since(process.started_ms)),
            &(labels(process) + &process.command),
        ]);
        for member in member_lines(process, usize::MAX) {
            line(["", "", "", "", "", &member]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use afield_linux::Pid;

    use super::*;

    #[test]
    fn the_table_is_aligned_and_cut() {
        let process = Process {
            pid: Pid::new(4711),
            job: Pid::new(4711),
            command: "cc1 -O2\nx.c".to_owned(),
            node: "embedded".to_owned(),
            state: State::Running,
            trips: [3, 4, 5, 0].map(|trips| Count { trips, bytes: 0 }),
            started_ms: u64::MAX,
            transfer: None,
            is_contained: false,
            container: None,
            started_in: None,
            members: None,
        };
        let text = table(std::slice::from_ref(&process), None);
        assert_eq!(
            text,
            " PID NODE     STATE    TRIPS  TIME COMMAND\n4711 embedded running     12 00:00 cc1 -O2?x.c\n"
        );
        assert!(
            table(&[process], Some(20))
                .lines()
                .all(|line| line.chars().count() <= 20)
        );
        assert_eq!(table(&[], None).lines().count(), 1);
    }
}
