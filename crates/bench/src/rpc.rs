//! Measures the latency of each stage of a null RPC between home and a node.

use std::io::{self, Write};

use afield_proto::client::{self, Measured};
use serde::Serialize;

use crate::{Configuration, Failure};

/// Number of null calls for each run requested with `--runs`.
const CALLS_PER_RUN: u32 = 300;

/// One row of the latency table.
#[derive(Debug, Serialize)]
struct Line {
    side: &'static str,
    stage: &'static str,
    median_ns: u64,
}

/// Measures null RPCs to the node `on` and prints the latency of each stage.
pub fn bench(configuration: &dyn Configuration, on: &str, runs: u32, json: bool) -> Result<(), Failure> {
    let Some((place, runtime)) = configuration.node(on)? else {
        return Err(Failure::workload_command(
            "this benchmark needs a node: use `--on embedded` or name another",
        ));
    };
    let calls = runs.saturating_mul(CALLS_PER_RUN);
    let measured = client::measure(&runtime, place, on, calls).map_err(Failure::workload_command)?;
    let lines = lines(&measured);
    let mut output = io::stdout();
    if json {
        let text = serde_json::to_string_pretty(&lines).map_err(Failure::workload_command)?;
        return writeln!(output, "{text}").map_err(Failure::workload_command);
    }
    let whole = lines.last().map_or(1, |line| line.median_ns.max(1));
    let sum: u64 = lines.iter().rev().skip(1).map(|line| line.median_ns).sum();
    writeln!(
        output,
        "{:<6} {:<34} {:>10} {:>6}",
        "side", "stage", "median", "share"
    )
    .map_err(Failure::workload_command)?;
    for Line {
        side,
        stage,
        median_ns,
    } in lines
    {
        writeln!(
            output,
            "{side:<6} {stage:<34} {:>7.2} us {:>5.1}%",
            median_ns as f64 / 1000.0,
            median_ns as f64 * 100.0 / whole as f64
        )
        .map_err(Failure::workload_command)?;
    }
    if sum > whole {
        writeln!(
            output,
            "The stages add up to more than the total because sending overlaps with the peer's work."
        )
        .map_err(Failure::workload_command)?;
    }
    Ok(())
}

fn lines(measured: &[Measured]) -> Vec<Line> {
    let line = |side, stage, of: fn(&Measured) -> u64| {
        let mut values: Vec<u64> = measured.iter().map(of).collect();
        values.sort_unstable();
        let median_ns = values.get(values.len() / 2).copied().unwrap_or(0);
        Line {
            side,
            stage,
            median_ns,
        }
    };
    vec![
        line("home", "call the stub, marshal arguments", |it| it.stub),
        line("home", "number and envelope", |it| it.envelope),
        line("home", "encrypt", |it| it.encrypt),
        line("home", "send", |it| it.send),
        line("way", "to the node, and wake its reader", transit_time),
        line("node", "receive and decrypt", |it| it.served.decrypt),
        line("node", "dispatch", |it| it.served.dispatch),
        line("node", "hand over to the executing thread", |it| it.served.begin),
        line("node", "execute", |it| it.served.execute),
        line("node", "marshal the result", |it| it.served.marshal),
        line("node", "envelope", |it| it.served.envelope),
        line("node", "encrypt", |it| it.served.encrypt),
        line("node", "send", |it| it.served.send),
        line("way", "to home, and wake its reader", transit_time),
        line("home", "receive and decrypt", |it| it.decrypt),
        line("home", "dispatch", |it| it.dispatch),
        line("home", "wake the caller, unmarshal", |it| it.wake),
        line("", "whole call", |it| it.whole),
    ]
}

/// Estimates an RPC's one-way network time as half of the round-trip time not spent on processing. The
/// estimate may be low, because the reply can be in transit before the node's send call returns.
fn transit_time(it: &Measured) -> u64 {
    let home = it.stub + it.envelope + it.encrypt + it.send + it.decrypt + it.dispatch + it.wake;
    it.whole.saturating_sub(home + it.served.total()) / 2
}
