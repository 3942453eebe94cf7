//! The `afield explain` command.

use std::time::Duration;

use afield_linux::Pid;
use afield_proto::activity::location;
use afield_proto::reports::{Explained, SlowCommand};
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::{bytes, json_document, span};
use afield_proto::trips::{Cause, Count, Line, PathLine, Paths};
use afield_proto::{agents, client};
use afield_text::{counted, printable};
use serde_json::json;

use super::downloads;
use crate::events::{self, Event};
use crate::failure::Failure;

/// Maximum number of operations that `afield explain` lists per category of round trips. An operation is, for
/// example, one system call. JSON output has no limit.
const OPERATIONS_MAX: usize = 6;

/// Maximum number of paths in the text output, and of operations for each.
const PATHS_MAX: usize = 10;
const PATH_OPERATIONS_MAX: usize = 3;

/// Says where a process ran and why, and which round trips to home it and its job made. For a process that never left home or
/// a child that has exited, the output comes from the event log alone.
pub fn report(runtime: &RuntimeDir, pid: Pid, as_json: bool) -> Result<String, Failure> {
    let explained = client::explain(&agents::of_pid(runtime, pid), pid)?;
    let history = events::history(runtime, explained.as_ref().map_or(pid, |explained| explained.pid));
    let last = history.iter().rev().find_map(Event::machine);
    let (mut object, text) = match (explained, last) {
        (Some(mut explained), last) => {
            // A session remembers a job that began on its node, but not what became of it at home.
            if let Some(last) = last.filter(|_| explained.ended) {
                last.clone_into(&mut explained.node);
            }
            (object(&explained), text(&explained))
        }
        (None, Some(last)) => {
            let ended = history.last().is_some_and(|event| event.kind == "end")
                || afield_home_sys::proc::start_time(pid).is_none();
            let verb = if ended { "ended" } else { "runs" };
            let text = format!("{pid} {verb} {}\n", printable(&location(last)));
            (json!({"pid": pid, "node": last, "ended": ended}), text)
        }
        (None, None) => {
            bail!("process {pid} is not on a node, and no recent job had this pid (see `afield ps`)");
        }
    };
    object["events"] = history.iter().map(Event::object).collect();
    Ok(match as_json {
        true => json_document(object),
        false if history.is_empty() => text,
        false => format!("{text}\n{}", events::table(&history)),
    })
}

/// Reports on the last command that has often waited in the `afield shell` with this `pid`.
pub fn last_slow(runtime: &RuntimeDir, pid: Pid, as_json: bool) -> Result<String, Failure> {
    let Some(explained) = client::explain(&agents::of_pid(runtime, pid), pid)? else {
        bail!("cannot find this shell's agent: run `afield explain {pid}` at home");
    };
    Ok(match (&explained.last_slow, as_json) {
        (slow, true) => {
            json_document(json!({"pid": pid, "last_slow_command": slow.as_ref().map(slow_object)}))
        }
        (Some(slow), false) => {
            let heading = format!("{}\ntook {}\n", printable(&slow.command), span(slow.time));
            let details = details(("The command", &slow.all), &slow.paths, explained.round_trip);
            heading + &details + &meanings(&slow.all)
        }
        (None, false) => format!(
            "No command in this shell has waited for home more than a few times. `afield explain {pid}` reports on the whole shell.\n"
        ),
    })
}

/// Returns the key under which `afield explain` reports this cause of round trips to home in JSON.
pub fn key(cause: Cause) -> &'static str {
    match cause {
        Cause::Miss => "miss",
        Cause::Revalidation => "revalidation",
        Cause::Change => "change",
        Cause::HomeCall => "home_call",
    }
}

/// Returns the label under which `afield explain` lists this cause of round trips to home.
fn name(cause: Cause) -> &'static str {
    match cause {
        Cause::Miss => "miss",
        Cause::Revalidation => "revalidation",
        Cause::Change => "synchronous change",
        Cause::HomeCall => "home call",
    }
}

/// Returns an explanation of a round-trip cause, with advice on avoiding it.
fn meaning(cause: Cause) -> &'static str {
    match cause {
        Cause::Miss => {
            "The node had to fetch a file or a directory from home. The next run finds it in the\n  cache, except on the file systems that `afield doctor` warns of."
        }
        Cause::Revalidation => {
            "The node had to ask whether a cached file is still current. It does so after a change,\n  and on file systems that home cannot watch."
        }
        Cause::Change => {
            "The job created, renamed, removed or locked a file, which only home can confirm. Most changes\n  in a project need not wait after `afield init`."
        }
        Cause::HomeCall => {
            "The job used something that exists only at home, such as a file in /proc, or \"a descriptor\n  of home's\": a socket, the terminal or an inherited pipe. A job with --contain has fewer of these."
        }
    }
}

fn sum<'a>(lines: impl IntoIterator<Item = &'a Line>) -> Count {
    lines
        .into_iter()
        .fold(Count::default(), |sum, line| sum.and(line.count))
}

fn of(lines: &[Line], cause: Cause) -> impl Iterator<Item = &Line> {
    lines.iter().filter(move |line| line.cause == cause)
}

fn totals(lines: &[Line]) -> serde_json::Value {
    let count = |count: Count| json!({"trips": count.trips, "bytes": count.bytes});
    let mut object = count(sum(lines));
    for cause in Cause::ALL {
        let operations = of(lines, cause).map(|line| (line.operation.clone(), count(line.count)));
        object["causes"][key(cause)] = count(sum(of(lines, cause)));
        object["causes"][key(cause)]["operations"] = operations.collect();
    }
    object
}

/// Builds the JSON output of `afield explain PID`. Its `process` field is null if the process has exited. Its
/// byte counts include the payloads sent both to and from home.
fn object(explained: &Explained) -> serde_json::Value {
    json!({
        "pid": explained.pid,
        "job": explained.job,
        "command": explained.command,
        "node": explained.node,
        // A job always starts on its node, but scripts may read this field.
        "instead_of": null,
        "pinned": explained.pinned,
        "ended": explained.ended,
        "seconds": explained.job_ms as f64 / 1e3,
        "processes": explained.processes,
        "rtt_seconds": explained.round_trip.map(|span| span.as_secs_f64()),
        "moves": explained.moves.0,
        "last_moves": explained.moves.1.iter().map(|moved| json!({
            "from": moved.from,
            "to": moved.to,
            "pause_seconds": moved.pause.as_secs_f64(),
            "bytes": moved.bytes,
            "for_call": moved.for_call,
            "waited": moved.loss.map(|loss| json!({"trips": loss.trips, "seconds": loss.time.as_secs_f64()})),
        })).collect::<Vec<_>>(),
        "downloads": explained.downloads.iter().map(downloads::object).collect::<Vec<_>>(),
        "process": explained.own.as_deref().map(totals),
        "all": totals(&explained.all),
        "paths": paths_object(&explained.paths),
        "last_slow_command": explained.last_slow.as_ref().map(slow_object),
    })
}

fn slow_object(slow: &SlowCommand) -> serde_json::Value {
    json!({
        "command": slow.command,
        "seconds": slow.time.as_secs_f64(),
        "all": totals(&slow.all),
        "paths": paths_object(&slow.paths),
    })
}

fn paths_object(paths: &Paths) -> serde_json::Value {
    let object = |line: PathLine| {
        json!({
            "path": line.path,
            "tree": line.is_tree,
            "trips": line.count.trips,
            "bytes": line.count.bytes,
            "operations": serde_json::Value::from_iter(line.operations),
        })
    };
    paths.lines().into_iter().map(object).collect()
}

fn text(explained: &Explained) -> String {
    let command = printable(&explained.command);
    let mut text = format!("{} {command}\n{}\n", explained.pid, whereabouts(explained));
    if let Some(why) = explained.pinned.as_ref().filter(|_| !explained.ended) {
        text += &format!("stays on its node: {}\n", printable(why));
    }
    let (count, last) = &explained.moves;
    if !last.is_empty() {
        text += &format!("moved {}:\n", times((*count).into()));
    }
    for moved in last {
        let why = match (&moved.for_call, moved.loss) {
            (Some(call), _) => format!(" because {call} is possible only there,"),
            (None, Some(loss)) => format!(
                " because it had waited for home {} in {},",
                counted(loss.trips, "time", "times"),
                span(loss.time)
            ),
            (None, None) => String::new(),
        };
        let (from, to, pause) = (printable(&moved.from), printable(&moved.to), span(moved.pause));
        text += &format!("  from {from} to {to},{why} paused for {pause}\n");
    }
    if let Some(own) = explained.own.as_ref().filter(|own| **own != explained.all) {
        text += &format!("\nThis process {}", waits(own));
    }
    text += &details(
        ("The job", &explained.all),
        &explained.paths,
        explained.round_trip,
    );
    text + &downloads::text(&explained.downloads) + &meanings(&explained.all)
}

/// Returns the tables of the waits of `subject`, and the time that those add up to.
fn details((subject, lines): (&str, &[Line]), paths: &Paths, round_trip: Option<Duration>) -> String {
    let mut text = format!("\n{subject} {}", waits(lines));
    path_table(&mut text, paths.clone());
    let all = sum(lines).trips;
    if let Some(trip) = round_trip.filter(|_| all > 0) {
        text += &format!(
            "\nEach wait takes a round trip, now {}. One after the other, they add up to {}.\n",
            span(trip),
            span(trip.mul_f64(all as f64))
        );
    }
    text
}

fn meanings(lines: &[Line]) -> String {
    let causes = Cause::ALL
        .into_iter()
        .filter(|cause| sum(of(lines, *cause)).trips > 0);
    causes
        .map(|cause| format!("\nA \"{}\" means:\n  {}\n", name(cause), meaning(cause)))
        .collect()
}

/// Says where the process runs, and for how long its job has run.
fn whereabouts(explained: &Explained) -> String {
    let job = match explained.job == explained.pid {
        true => "the job".to_owned(),
        false => format!("it is part of job {}, which", explained.job),
    };
    let verb = if explained.ended { "took" } else { "has run for" };
    let time = span(Duration::from_millis(explained.job_ms));

    // Home sees a contained job as one process, however many it has.
    let processes = match explained.processes {
        0 | 1 => String::new(),
        count => format!(", with {count} processes"),
    };
    let place = printable(&location(&explained.node));
    format!("{place}; {job} {verb} {time}{processes}")
}

fn times(count: u64) -> String {
    match count {
        1 => "once".to_owned(),
        count => format!("{count} times"),
    }
}

/// Returns the end of a sentence about how often its subject has waited, and a table of the causes.
fn waits(lines: &[Line]) -> String {
    let all = sum(lines);
    if all.trips == 0 {
        return "has not waited for home.\n".to_owned();
    }

    let mut text = format!("has waited for home {}:\n", times(all.trips));
    text += &format!("  {:<38} {:>9} {:>7} {:>10}\n", "FOR", "WAITS", "SHARE", "DATA");
    let mut row = |name: &str, count: Count| {
        let share = count.trips as f64 * 100.0 / all.trips as f64;
        let (trips, data) = (count.trips, bytes(count.bytes));
        text += &format!("  {name:<38} {trips:>9} {share:>5.1} % {data:>10}\n");
    };
    for cause in Cause::ALL {
        let count = sum(of(lines, cause));
        if count.trips == 0 {
            continue;
        }
        row(name(cause), count);
        for line in of(lines, cause).take(OPERATIONS_MAX) {
            row(&format!("  {}", line.operation), line.count);
        }
        let rest = sum(of(lines, cause).skip(OPERATIONS_MAX));
        if rest.trips > 0 {
            row("  others", rest);
        }
    }
    text
}

fn path_table(text: &mut String, mut paths: Paths) {
    paths.reduce(PATHS_MAX);
    let lines = paths.lines();
    if !lines.is_empty() {
        text.push_str("\nBy path:\n");
    }

    for line in lines {
        let path = match line.is_tree {
            true => format!("{}/**", line.path.trim_end_matches('/')),
            false => line.path,
        };
        let operations = line.operations.iter().take(PATH_OPERATIONS_MAX);
        let operations = Vec::from_iter(operations.map(|(name, trips)| format!("{name} {trips}")));
        let (trips, data, path) = (line.count.trips, bytes(line.count.bytes), printable(&path));
        *text += &format!("  {trips:>9} {data:>10}  {path}  ({})\n", operations.join("; "));
    }
}

#[cfg(test)]
mod tests {
    use afield_proto::trips::Operation;

    use super::*;

    fn line(cause: Cause, operation: &str, trips: u64) -> Line {
        Line {
            cause,
            operation: operation.to_owned(),
            count: Count {
                trips,
                bytes: trips * 100,
            },
        }
    }

    fn explained() -> Explained {
        Explained {
            pinned: None,
            downloads: Vec::new(),
            last_slow: None,
            pid: Pid::new(12),
            job: Pid::new(10),
            command: "cc1\nx.c".to_owned(),
            node: "far".to_owned(),
            job_ms: 1500,
            ended: false,
            processes: 3,
            exited_cpu: Duration::ZERO,
            round_trip: Some(Duration::from_millis(20)),
            moves: (0, Vec::new()),
            own: Some(vec![line(Cause::Miss, "lookup", 5)]),
            all: vec![
                line(Cause::Miss, "lookup", 30),
                line(Cause::Miss, "read", 10),
                line(Cause::HomeCall, "wait4", 2),
            ],
            paths: Paths::default(),
        }
    }

    #[test]
    fn paths_are_summarized_and_safe_to_display() {
        let (mut explained, lookup) = (explained(), Operation::File(1));
        for number in 0..30 {
            explained.paths.add(format!("/lib/{number}").into(), lookup, 10);
            explained.paths.add("/a\x1b[2J\nb".into(), lookup, 1);
        }

        let text = text(&explained);
        assert!(text.contains("30       30 B  /a?[2J?b  (lookup 30)\n"), "{text}");
        assert!(text.contains("22      220 B  /lib/**  (lookup 22)\n"), "{text}");
        assert_eq!(object(&explained)["paths"][0]["operations"]["lookup"], 30);
    }

    #[test]
    fn report_shows_process_job_and_explanation() {
        let text = text(&explained());
        let expected = "\
12 cc1?x.c
on far; it is part of job 10, which has run for 1.5 s, with 3 processes

This process has waited for home 5 times:
  FOR                                        WAITS   SHARE       DATA
  miss                                           5 100.0 %      500 B
    lookup                                       5 100.0 %      500 B

The job has waited for home 42 times:
  FOR                                        WAITS   SHARE       DATA
  miss                                          40  95.2 %    3.9 KiB
    lookup                                      30  71.4 %    2.9 KiB
    read                                        10  23.8 %     1000 B
  home call                                      2   4.8 %      200 B
    wait4                                        2   4.8 %      200 B

Each wait takes a round trip, now 20.0 ms. One after the other, they add up to 840.0 ms.

A \"miss\" means:
";
        assert!(text.starts_with(expected), "{text}");
        assert!(text.contains("A \"home call\" means:"), "{text}");
        assert!(!text.contains("revalidation"), "{text}");
    }

    #[test]
    fn a_job_of_one_process_is_described_in_plain_words() {
        let text = text(&Explained {
            pid: Pid::new(10),
            processes: 1,
            ended: true,
            pinned: Some("its job is tied to node far by --contain".to_owned()),
            own: None,
            ..explained()
        });
        assert!(text.contains("\non far; the job took 1.5 s\n\n"), "{text}");
    }

    #[test]
    fn json_has_every_cause_and_operation() {
        let object = object(&explained());
        assert_eq!(object["all"]["causes"]["miss"]["operations"]["read"]["trips"], 10);
        assert_eq!(object["all"]["causes"]["revalidation"]["trips"], 0);
        assert_eq!(object["process"]["trips"], 5);
        assert_eq!(object["all"]["bytes"], 4200);
    }
}
