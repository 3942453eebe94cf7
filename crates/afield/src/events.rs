//! Reads and merges the event logs of the user's agents.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;

use afield_client::{Hub, Line, LineWriter};
use afield_linux::Pid;
use afield_proto::activity::{HOME, program_name};
use afield_proto::agents;
use afield_proto::runtime::RuntimeDir;
use afield_text::printable;
use serde_json::json;

use crate::failure::Failure;

/// The column headings of the log.
const HEADER: &str = "  TIME UTC      EVENT       PID DETAILS\n";

/// An entry in the event log of an agent.
#[derive(Debug, Clone, Default)]
pub struct Event {
    /// The event's Lamport timestamp, which orders it within one daemon's log.
    time: u64,
    wall_ms: u64,
    pub kind: String,
    pid: u64,
    text: String,
}

impl Event {
    fn parse(line: Line<'_>) -> Self {
        let number = |key| line.number::<u64>(key).ok().flatten().unwrap_or(0);
        Self {
            time: number("time"),
            wall_ms: number("wall_ms"),
            kind: line.verb().to_string(),
            pid: number("pid"),
            text: line.value("text").unwrap_or_default().to_string(),
        }
    }

    /// Returns the name of the machine that runs the process after this logged event. Only events of the
    /// kinds `place` (a machine was chosen), `start`, `exec`, `move` and `end` name a machine. Returns `None`
    /// for all others.
    pub fn machine(&self) -> Option<&str> {
        let location = self.text.split(": ").next()?;
        match self.kind.as_str() {
            "move" if location.starts_with("home from ") => Some(HOME),
            "move" => Some(location.strip_prefix("to ")?.trim_end_matches(" from home")),
            "place" | "start" | "exec" | "end" if location == "at home" => Some(HOME),
            "place" | "start" | "exec" | "end" => location.strip_prefix("on "),
            _ => None,
        }
    }

    /// Returns the command line that this event places, starts or executes.
    fn command(&self) -> Option<&str> {
        let (_, details) = self.text.split_once(": ")?;
        match self.kind.as_str() {
            "start" | "exec" => Some(details),
            "place" => details.split_once(": ").map(|(_reason, command)| command),
            _ => None,
        }
    }

    /// Parses the exit code or fatal signal number from a process's `end` event. Pass `"exit"` or `"signal"`
    /// as `word` to choose which. Returns `None` for other events, or if the process ended in another way.
    fn outcome(&self, word: &str) -> Option<u8> {
        let outcome = self.text.split(": ").nth(1).filter(|_| self.kind == "end")?;
        outcome
            .strip_prefix(word)?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    }

    pub fn object(&self) -> serde_json::Value {
        json!({
            "time": self.time,
            "wall_ms": self.wall_ms,
            "kind": self.kind,
            "pid": self.pid,
            "text": self.text,
            "node": self.machine(),
            "exit_code": self.outcome("exit"),
            "signal": self.outcome("signal"),
        })
    }

    /// Formats the event as a line of the log, with control characters replaced.
    pub fn line(&self) -> String {
        let of_day = self.wall_ms / 1000 % 86_400;
        let clock = format!("{:02}:{:02}:{:02}", of_day / 3600, of_day / 60 % 60, of_day % 60);
        let text = printable(&self.text);
        format!(
            "{:>6} {clock} {:<7} {:>7} {text}\n",
            self.time, self.kind, self.pid
        )
    }
}

/// Reads new events from the logs of all agents under one runtime directory.
pub struct Reader {
    runtime: RuntimeDir,
    /// Only events whose Lamport timestamp is greater than this are read.
    after: u64,
    /// The connections to the agents, by runtime directory. Each is paired with the Lamport timestamp of the
    /// last event read from it.
    pub agents: HashMap<PathBuf, (Hub, u64)>,
}

impl Reader {
    pub fn new(runtime: RuntimeDir, after: u64) -> Self {
        Self {
            runtime,
            after,
            agents: HashMap::new(),
        }
    }

    /// Returns the events that the agents have logged since the last call. Connects to agents that have
    /// started meanwhile, and forgets those that have exited.
    pub fn read(&mut self) -> Vec<Event> {
        for agent in agents::all(&self.runtime) {
            if !self.agents.contains_key(agent.path())
                && let Ok(hub) = Hub::connect_in(agent.path())
            {
                self.agents.insert(agent.path().to_owned(), (hub, self.after));
            }
        }
        let mut logs = Vec::new();
        self.agents
            .retain(|_, (hub, after)| read_new(hub, after).map(|log| logs.push(log)).is_ok());
        merge(logs)
    }
}

fn read_new(hub: &mut Hub, after: &mut u64) -> Result<VecDeque<Event>, afield_client::Error> {
    let mut events = VecDeque::new();
    loop {
        let request = LineWriter::new("log").value("after", *after).value("wait", 0);
        events.extend(hub.ask(&request.finish(), &[])?.lines().map(Event::parse));
        match events.back() {
            Some(last) if last.time > *after => *after = last.time,
            _ => return Ok(events),
        }
    }
}

/// Merges the event logs of the agents by wall-clock time, preserving the order within each log. The times
/// are comparable because the agents share a clock.
fn merge(mut logs: Vec<VecDeque<Event>>) -> Vec<Event> {
    let next = || {
        let pending = logs.iter_mut().filter(|log| !log.is_empty());
        pending
            .min_by_key(|log| (log[0].wall_ms, log[0].pid))?
            .pop_front()
    };
    std::iter::from_fn(next).collect()
}

/// Returns the logged events that show where and why process `pid` ran, oldest first. They cover the choice
/// of a machine, the start, `execve` calls, migrations and the exit. Events of earlier processes with the
/// same pid are included.
pub fn history(runtime: &RuntimeDir, pid: Pid) -> Vec<Event> {
    let mut events = Reader::new(runtime.clone(), 0).read();
    events
        .retain(|event| event.pid == u64::from(pid) && (event.kind == "place" || event.machine().is_some()));
    events
}

/// Returns the process that has most recently begun to run the program `name`.
pub fn latest_run(runtime: &RuntimeDir, name: &str) -> Result<Pid, Failure> {
    let events = Reader::new(runtime.clone(), 0).read();
    let is_run = |event: &&Event| event.command().map(program_name) == Some(program_name(name));
    let pid = events
        .iter()
        .rfind(is_run)
        .and_then(|event| u32::try_from(event.pid).ok());
    pid.map(Pid::new).ok_or_else(|| {
        failure!(
            "no recent job has run `{}`: `afield ps` lists processes, and `afield explain` the programs that \
             --spread knows",
            printable(name)
        )
    })
}

/// Formats events as a table. Returns nothing if there are none.
pub fn table(events: &[Event]) -> String {
    let header = events.first().map(|_| HEADER.to_owned());
    header.into_iter().chain(events.iter().map(Event::line)).collect()
}
