//! Writes a job's history in the Chrome trace event format, which Perfetto reads.
//!
//! Each machine appears as a process, and each row (lane) of its timeline as a thread. A row does not stand
//! for a physical CPU, since kernels move programs between CPUs all the time. Instead, a program is drawn in
//! the first row that is free when the program starts. Programs in one row thus never overlap, as viewers
//! require.

use std::collections::HashMap;
use std::io::{self, Write};
use std::time::Duration;

use afield_proto::activity::{outcome, program_name};
use serde_json::{Value, json};

use super::ledger::{Ledger, Run, RunStart};

/// Number of rows reserved for each machine in a job's timeline. The first half is for programs that compute,
/// and the second half for programs that mostly wait.
const LANES_MAX: usize = 200_000;

/// Maximum CPU count assumed for one machine in a job's timeline. The timeline has a row for each CPU, even
/// an idle one.
const CPUS_MAX: u32 = 4096;

/// Minimum run time for a job's timeline to show a program as mostly waiting. CPU time is sampled too
/// coarsely to judge shorter runs. This minimum does not apply to programs with child processes.
const SAMPLED_AFTER: Duration = Duration::from_millis(200);

/// One machine's rows in a job's timeline. Each element is the end time of the last program drawn in that
/// row.
#[derive(Debug, Default)]
struct Lanes {
    computing: Vec<Duration>,
    waiting: Vec<Duration>,
}

impl Lanes {
    /// Assigns a program to the first timeline row that is free at its start, and returns the row number.
    /// Programs that mostly wait get separate rows from those that compute.
    fn assign(&mut self, run: &Run) -> usize {
        let length = run.end - run.ready;
        // A program without children may only be starved by an overloaded machine, hence its lower limit.
        let waits = match run.has_children {
            true => run.cpu < length / 20,
            false => length > SAMPLED_AFTER && run.cpu < length / 100,
        };
        let (lanes, first) = match waits {
            true => (&mut self.waiting, LANES_MAX / 2),
            false => (&mut self.computing, 0),
        };
        let lane = lanes
            .iter()
            .position(|free| *free <= run.start)
            .unwrap_or(lanes.len());
        lanes.resize(lanes.len().max(lane + 1), Duration::ZERO);
        lanes[lane] = run.end;
        first + lane
    }
}

/// A row of the job's timeline: a machine's index and a row number within that machine.
type Track = (usize, usize);

/// Writes a job's timeline as a JSON array of Chrome trace events.
struct Trace<W> {
    out: W,
    separator: &'static str,
}

impl<W: Write> Trace<W> {
    fn event(&mut self, (machine, lane): Track, at: Duration, mut event: Value) -> io::Result<()> {
        event["pid"] = json!(machine + 1);
        event["tid"] = json!((machine + 1) * LANES_MAX + lane);
        event["ts"] = json!(at.as_micros() as u64);
        write!(
            self.out,
            "{}{event}",
            std::mem::replace(&mut self.separator, ",\n")
        )
    }

    fn bar(&mut self, track: Track, start: Duration, end: Duration, mut event: Value) -> io::Result<()> {
        event["ph"] = json!("X");
        event["dur"] = json!((end.as_micros() - start.as_micros()) as u64);
        self.event(track, start, event)
    }

    /// Writes the Chrome trace events that set the name and sort position of a machine or a row in the
    /// timeline. `kind` is `process` for a machine and `thread` for a row.
    fn label(&mut self, track: Track, kind: &str, name: &str, position: usize) -> io::Result<()> {
        for (key, value) in [("name", json!(name)), ("sort_index", json!(position))] {
            let event = json!({"ph": "M", "cat": "__metadata", "name": format!("{kind}_{key}"), "args": {key: value}});
            self.event(track, Duration::ZERO, event)?;
        }
        Ok(())
    }
}

/// Writes a Chrome trace that shows when and where each finished program in `ledger` ran. `queued` is how
/// long the job waited in the job queue before it started.
pub fn write(ledger: &Ledger, queued: Duration, mut out: impl Write) -> io::Result<()> {
    out.write_all(b"{\"displayTimeUnit\":\"ms\",\"traceEvents\":[\n")?;
    let mut trace = Trace { out, separator: "" };
    let mut lanes: Vec<Lanes> = ledger.machines.iter().map(|_| Lanes::default()).collect();
    if !queued.is_zero() {
        lanes[0].waiting.push(queued);
        let event = json!({"cat": "wait", "name": "wait in the queue"});
        trace.bar((0, LANES_MAX / 2), Duration::ZERO, queued, event)?;
    }
    let mut runs: Vec<&Run> = ledger.finished.iter().flatten().collect();
    runs.sort_by_key(|run| run.start);
    let mut last_tracks = HashMap::new();
    for (id, run) in runs.into_iter().enumerate() {
        let track = (run.machine, lanes[run.machine].assign(run));
        trace.bar(track, run.start, run.end, describe(ledger, run))?;
        let name = &ledger.machines[run.machine].name;
        let previous = last_tracks.insert(run.pid, track);
        if let (RunStart::Moved(from), Some(previous)) = (run.origin, previous) {
            let name = format!("move from {} to {name}", ledger.machines[from].name);
            trace.bar(track, run.start, run.ready, json!({"cat": "move", "name": name}))?;
            // Each end of an arrow must lie inside the bar to which it is attached.
            let arrow =
                |phase: &str| json!({"ph": phase, "bp": "e", "cat": "move", "name": "move", "id": id});
            let step = Duration::from_micros(1);
            trace.event(previous, run.start.saturating_sub(step), arrow("s"))?;
            trace.event(track, run.start + step, arrow("f"))?;
        } else if run.ready > run.start {
            let event = json!({"cat": "wait", "name": "wait for the start on the node"});
            trace.bar(track, run.start, run.ready, event)?;
        }
    }
    for (index, (machine, lanes)) in ledger.machines.iter().zip(&lanes).enumerate() {
        trace.label((index, 0), "process", &machine.name, index)?;
        let cpus = machine.cpus.min(CPUS_MAX) as usize;
        for lane in 0..lanes.computing.len().max(cpus) {
            let name = match lane < cpus || cpus == 0 {
                true => format!("CPU {lane}"),
                false => format!("over capacity {}", lane - cpus),
            };
            trace.label((index, lane), "thread", &name, lane)?;
        }
        for number in 0..lanes.waiting.len() {
            let lane = LANES_MAX / 2 + number;
            trace.label((index, lane), "thread", &format!("waiting {number}"), lane)?;
        }
    }
    trace.out.write_all(b"\n]}\n")?;
    trace.out.flush()
}

fn describe(ledger: &Ledger, run: &Run) -> Value {
    let mut details = json!({
        "pid": run.pid,
        "command": run.command,
        "reason": run.reason.to_string(),
        "cpu_ms": run.cpu.as_millis() as u64,
    });
    if let Some(status) = run.status {
        details["status"] = json!(outcome(status));
    }
    if run.trips > 0 {
        let round_trip = ledger.machines[run.machine].round_trip;
        details["round_trips"] = json!(run.trips);
        details["round_trips_ms"] = json!((round_trip.as_secs_f64() * 1e3 * run.trips as f64).round());
    }
    json!({"cat": "program", "name": program_name(&run.command), "args": details})
}
