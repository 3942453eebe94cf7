//! Measures how the throughput of CPU-bound work and of forwarded system calls scales with the number of
//! nodes.
//!
//! Home has a dedicated CPU and only serves the nodes. The CPU capacity and the amount of work per node stay
//! constant as nodes are added.

use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::{Figure, Report, Workload};
use crate::figure::median;
use crate::testbed::{Capacity, Jobs, Testbed, run};
use crate::{Bench, Failure, LinkProfile, Name, sys, workload_command};

const NODES: u32 = 8;

/// Loop count of the CPU-bound workload, chosen to take a few seconds on a full CPU. It is scaled by a node's
/// CPU quota.
const ITERATIONS: f64 = 6e7;

/// Number of processes per node that make forwarded system calls.
const CALLERS: usize = 6;
const CALL_TIME: Duration = Duration::from_secs(1);

const HEAD: &str = "nodes  computing  speedup  home busy      calls  home busy  nodes busy";

/// The measurements for one number of nodes.
#[derive(Debug, Serialize)]
pub struct Point {
    /// The CPU-bound workload's total throughput on all nodes, divided by its throughput on one node without
    /// afield.
    speedup: f64,
    /// The fraction of home's CPU in use while the nodes compute.
    computing_home_busy: f64,
    /// Home's CPU utilization, from 0 to 1, while guests make forwarded system calls in a loop.
    calls_home_busy: f64,
    /// The nodes' CPU utilization while guests make forwarded system calls in a loop. It ranges from 0 to 1.
    calls_nodes_busy: f64,
}

/// The measured rate of system calls forwarded to home, and the CPU utilization of home and the nodes at that
/// rate.
pub struct Calls {
    pub per_second: f64,
    home_busy: f64,
    nodes_busy: f64,
}

/// Measures the throughput of CPU-bound work and of forwarded system calls on increasing numbers of nodes,
/// and adds the results to `report`.
pub(super) fn measure(
    line: Option<LinkProfile>,
    options: &Bench,
    report: &mut Report,
) -> Result<(), Failure> {
    let most = options.nodes.unwrap_or(NODES) as usize;
    let testbed = Testbed::start(&Capacity::pinned(most)?, line.is_some())?;
    testbed.set_links(line.unwrap_or_default());
    let share = testbed.nodes[0].capacity.total();
    options.print_row(&format!("\ncurves: home has 1 CPU, each node {share:.2}\n{HEAD}"))?;
    let iterations = ITERATIONS * share * if options.spread.trial { 0.02 } else { 1.0 };
    let compute = |shells: &mut [Command], programs: usize| {
        let program = format!("BEGIN {{ while (i++ < {iterations:.0}) sum += i }}");
        // Programs would start at home until the job has heard from its nodes.
        let script = format!("sleep 0.5; echo; read line; seq {programs} | xargs -n 1 -P 0 awk '{program}'");
        let mut job = Jobs::new()?;
        for shell in &mut *shells {
            job.spawn(
                shell
                    .args(["-c", &script])
                    .envs([("AFIELD_GO", "awk"), ("AFIELD_STAY", "sleep,seq,xargs")]),
            )?;
        }
        job.await_ready(shells.len())?;
        let start = Instant::now();
        testbed.account(|| job.finish().map(|_| start.elapsed().as_secs_f64()))
    };
    // Connect to the nodes and fill their caches.
    for node in &testbed.nodes {
        run(
            &mut testbed.afield(&["run", "--stay", "--on", &node.name, "awk", "BEGIN {}"])?,
            None,
        )?;
    }
    for nodes in 1..=most {
        let (mut natives, mut times, mut rates) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..options.runs {
            // A CPU that idles between a node's time slices is slower, so the baseline uses as many nodes.
            let shells: Result<Vec<_>, _> = testbed.nodes[..nodes]
                .iter()
                .map(|node| node.command("sh"))
                .collect();
            natives.push(compute(&mut shells?, 1)?.0);
            times.push(compute(&mut [testbed.spread(nodes, "sh")?], nodes)?);
            rates.push(calls(&testbed, nodes)?);
        }
        times.sort_by(|one, other| one.0.total_cmp(&other.0));
        rates.sort_by(|one, other| one.per_second.total_cmp(&other.per_second));
        let ((seconds, usage), calls) = (times[times.len() / 2], &rates[rates.len() / 2]);
        let native = median(natives);
        let point = Point {
            speedup: nodes as f64 * native / seconds,
            computing_home_busy: usage.home_cpu / seconds,
            calls_home_busy: calls.home_busy,
            calls_nodes_busy: calls.nodes_busy,
        };
        options.print_row(&format!(
            "{nodes:>5} {seconds:>8.2} s {:>8.2} {:>9.0}% {:>8.0}/s {:>9.0}% {:>10.0}%",
            point.speedup,
            100.0 * point.computing_home_busy,
            calls.per_second,
            100.0 * calls.home_busy,
            100.0 * calls.nodes_busy,
        ))?;
        report.figures.push(Figure {
            native: Some(native),
            afield: Some(seconds),
            calls: Some(calls.per_second),
            point: Some(point),
            ..Figure::new(Workload::Curves, nodes, line.unwrap_or_default())
        });
    }
    Ok(())
}

/// Measures the rate of system calls forwarded to home from the first `nodes` nodes. Guests on all these
/// nodes make calls concurrently.
pub fn calls(testbed: &Testbed, nodes: usize) -> Result<Calls, Failure> {
    let mut jobs = Jobs::new()?;
    for node in testbed.nodes[..nodes].iter().flat_map(|node| [node; CALLERS]) {
        jobs.spawn(
            testbed
                .afield(&["run", "--stay", "--on", &node.name, "--"])?
                .args(workload_command(Name::Spread)?),
        )?;
    }
    jobs.await_ready(nodes * CALLERS)?;
    let start = Instant::now();
    let (counts, usage) = testbed.account(|| jobs.finish())?;
    let seconds = start.elapsed().as_secs_f64();
    Ok(Calls {
        per_second: counts
            .lines()
            .filter_map(|line| line.parse::<f64>().ok())
            .sum::<f64>()
            / seconds,
        home_busy: usage.home_cpu / seconds / testbed.home.capacity.total(),
        nodes_busy: usage.node_cpu / seconds / (nodes as f64 * testbed.nodes[0].capacity.total()),
    })
}

/// Waits for the end of standard input, then makes forwarded calls for a fixed time. Returns their number.
pub fn count_calls() -> io::Result<f64> {
    println!("ready");
    io::stdin().read_line(&mut String::new())?;
    let (start, mut count) = (Instant::now(), 0.0);
    while start.elapsed() < CALL_TIME {
        sys::call_home();
        count += 1.0;
    }
    Ok(count)
}
