//! `afield explain` without a pid: lists the recorded resource usage of programs. `afield run --spread` uses
//! these records to choose a machine for each program.

use afield_proto::text::{bytes, span};
use afield_sched::{Pins, ProgramSummary};
use afield_supervisor::program_summaries;
use afield_text::printable;
use serde_json::json;

use crate::config::Settings;
use crate::failure::Failure;
use crate::output::list;

/// Maximum number of programs shown when listing their recorded resource usage as text. JSON output has no
/// limit.
const ROWS_MAX: usize = 40;

/// Lists the recorded resource usage of programs.
pub fn programs(settings: &Settings, as_json: bool) -> Result<(), Failure> {
    let known = program_summaries(&settings.profiles());
    list(&known, as_json, object, |known| table(known, &settings.pins()))
}

fn object(program: &ProgramSummary) -> serde_json::Value {
    json!({
        "program": program.name,
        "runs": program.runs,
        "runs_at_home": program.home_runs,
        "runs_on_nodes": program.node_runs,
        "cpu_seconds": program.cpu.as_secs_f64(),
        "memory_bytes": program.memory,
        "home_calls": program.home.map(|(calls, _)| calls),
        "home_bytes": program.home.map(|(_, bytes)| bytes),
        "executes_others": program.executes,
    })
}

fn table(known: &[ProgramSummary], pins: &Pins) -> String {
    if known.is_empty() {
        return "No program has run with --spread yet. To examine a job, give its pid or its program's name, as in `afield explain make`.\n".to_owned();
    }
    let mut text = format!(
        "{:<16} {:>7} {:>8} {:>9} {:>9} {:>6} {:>9} NEXT RUN\n",
        "PROGRAM", "AT HOME", "ON NODES", "CPU", "MEMORY", "TRIPS", "DATA"
    );
    for program in known.iter().take(ROWS_MAX) {
        let (trips, data) = match program.home {
            Some((trips, data)) => (format!("{trips:.0}"), bytes(data as u64)),
            None => ("-".to_owned(), "-".to_owned()),
        };
        let is_in = |names: &[String]| names.contains(&program.name);
        let place = match () {
            () if is_in(&pins.stay) => "home, by `stay`",
            () if is_in(&pins.go) => "nodes, by `go`",
            () if program.is_launcher() => "home: executes others",
            () => "where it finishes first",
        };
        text += &format!(
            "{:<16} {:>7} {:>8} {:>9} {:>9} {trips:>6} {data:>9} {place}\n",
            printable(&program.name),
            program.home_runs,
            program.node_runs,
            span(program.cpu),
            bytes(program.memory),
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_program_is_a_line() {
        let program = |name: &str, cpu_ms, home, executes| ProgramSummary {
            name: name.to_owned(),
            runs: 12,
            home_runs: 3,
            node_runs: 9,
            cpu: Duration::from_millis(cpu_ms),
            memory: 100 << 20,
            home,
            executes,
        };
        let known = [
            program("cc1", 2000, Some((30.4, 2e6)), false),
            program("make", 20, None, true),
        ];
        let pins = Pins {
            stay: vec!["ld".to_owned()],
            go: Vec::new(),
        };
        assert_eq!(
            table(&known, &pins),
            "PROGRAM          AT HOME ON NODES       CPU    MEMORY  TRIPS      DATA NEXT RUN\n\
             cc1                    3        9     2.0 s 100.0 MiB     30   1.9 MiB where it finishes first\n\
             make                   3        9   20.0 ms 100.0 MiB      -         - home: executes others\n"
        );
        assert_eq!(object(&known[1])["home_calls"], serde_json::Value::Null);
    }
}
