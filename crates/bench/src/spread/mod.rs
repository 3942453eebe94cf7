//! Benchmarks how a CPU-bound build and the forwarded system call rate scale with the number of nodes. Each
//! node gets a fraction of a CPU.
//!
//! The baseline for the build is native `make` with the combined CPU of home and the nodes. distcc and icecc,
//! if installed, build on the same simulated machines.

mod limit;
mod peers;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::time::Instant;

use serde::Serialize;

use crate::cluster::Cluster;
use crate::delay::LinkProfile;
use crate::figure::median;
use crate::project::Project;
use crate::{Failure, Name, command, own_program, program, report_of_command, sys, workload_command};
pub use limit::Limit;
use peers::Peer;

/// Number of nodes in each benchmark round.
const ROUNDS: [usize; 3] = [1, 2, 4];

/// Fraction of a CPU given to each node.
const NODE_CPUS: f64 = 0.25;

/// Fraction of a CPU given to home. With much less, home would be throttled and unresponsive most of the
/// time, unlike any real machine.
const HOME_CPUS: f64 = 0.9;

/// Number of functions per source file, which makes each file take almost a second of CPU time to compile.
const FUNCTIONS: usize = 100;

/// Number of processes per node that continuously make forwarded system calls.
const CALLERS: usize = 6;

/// One result row: the medians for one node count.
#[derive(Debug, Serialize)]
struct Figure {
    nodes: usize,
    /// Baseline build time in seconds: plain `make` with as much CPU as home and the nodes combined.
    native: f64,
    afield: f64,
    distcc: Option<f64>,
    icecc: Option<f64>,
    /// Forwarded system calls per second, summed over all nodes.
    calls: f64,
}

/// Runs the scaling benchmark and prints the results.
pub fn bench(line: LinkProfile, options: &super::Bench) -> Result<(), Failure> {
    let (runs, json) = (options.runs, options.json);
    let rounds = options
        .nodes
        .map_or_else(|| ROUNDS.to_vec(), |nodes| vec![nodes as usize]);
    let most = rounds.iter().copied().max().unwrap_or(0);
    let mut output = io::stdout();
    if !json {
        writeln!(
            output,
            "{:>5} {:>9} {:>9} {:>10} {:>9} {:>9} {:>10}",
            "nodes", "native", "afield", "of linear", "distcc", "icecc", "calls"
        )
        .map_err(Failure::workload_command)?;
    }
    let bench = Bench::new(line, most, options.files as usize)?;
    let mut figures = Vec::new();
    // A warm-up build records the programs' profiles and fills the nodes' caches.
    bench.build(&bench.spread(bench.names.len())?)?;
    for nodes in rounds {
        let figure = bench.measure(nodes, runs)?;
        if !json {
            let time = |seconds: f64| format!("{seconds:.1} s");
            writeln!(
                output,
                "{:>5} {:>9} {:>9} {:>10.2} {:>9} {:>9} {:>8.0}/s",
                figure.nodes,
                time(figure.native),
                time(figure.afield),
                figure.native / figure.afield,
                figure.distcc.map_or("-".to_owned(), time),
                figure.icecc.map_or("-".to_owned(), time),
                figure.calls
            )
            .map_err(Failure::workload_command)?;
        }
        figures.push(figure);
    }
    if json {
        let text = serde_json::to_string_pretty(&figures).map_err(Failure::workload_command)?;
        writeln!(output, "{text}").map_err(Failure::workload_command)?;
    }
    Ok(())
}

/// The benchmark fixture: home, all nodes, and the project to build.
struct Bench {
    project: Project,
    far: Cluster,
    names: Vec<String>,
    /// CPU limits: first home's, then one per node.
    limits: Vec<Limit>,
}

impl Bench {
    fn new(line: LinkProfile, most: usize, files: usize) -> Result<Self, Failure> {
        let limits: Result<Vec<_>, _> = (0..=most)
            .map(|number| {
                Limit::new(
                    &number.to_string(),
                    if number == 0 { HOME_CPUS } else { NODE_CPUS },
                )
            })
            .collect();
        let limits = limits?;
        let names: Vec<String> = (1..=most).map(|number| format!("node{number}")).collect();
        let mut far = Cluster::without_nodes(line)?;
        for (name, limit) in names.iter().zip(&limits[1..]) {
            far.add(name, Some(limit))?;
        }
        Ok(Self {
            project: Project::new(files, FUNCTIONS).map_err(Failure::workload_command)?,
            far,
            names,
            limits,
        })
    }

    fn measure(&self, nodes: usize, runs: u32) -> Result<Figure, Failure> {
        let all = Limit::new("all", HOME_CPUS + NODE_CPUS * nodes as f64)?;
        let mut samples: [Vec<f64>; 5] = Default::default();
        for _ in 0..runs {
            samples[0].push(self.build(&all.wrap_command(&self.make(nodes, &[])))?);
            samples[1].push(self.build(&self.spread(nodes)?)?);
            for (peer, sample) in [(Peer::Distcc, 2), (Peer::Icecc, 3)] {
                if peer.is_installed() {
                    let farm = peer.start(&self.limits[0], &self.limits[1..=nodes], self.far.line)?;
                    let mut words = farm.command_prefix.clone();
                    words.extend(self.make(nodes, &farm.make_arguments));
                    samples[sample].push(self.build(&self.limits[0].wrap_command(&words))?);
                }
            }
            samples[4].push(self.calls(nodes)?);
            if sys::termination_requested() {
                return Err(Failure::workload_command("stopped by a signal"));
            }
        }
        let [native, afield, distcc, icecc, calls] = samples;
        let known = |times: Vec<f64>| (!times.is_empty()).then(|| median(times));
        Ok(Figure {
            nodes,
            native: median(native),
            afield: median(afield),
            distcc: known(distcc),
            icecc: known(icecc),
            calls: median(calls),
        })
    }

    /// Returns a `make` command line with one more job than there are machines, so that no machine idles
    /// between jobs.
    fn make(&self, nodes: usize, more: &[OsString]) -> Vec<OsString> {
        let mut words = program(["make", "-s", "-C"]);
        words.push(self.project.directory().into());
        words.push(format!("-j{}", nodes + 2).into());
        words.extend_from_slice(more);
        words
    }

    /// Returns the command line that runs `make` with `--spread` over the first `nodes` nodes.
    fn spread(&self, nodes: usize) -> Result<Vec<OsString>, Failure> {
        let mut words = vec![own_program()?];
        words.extend(program([
            "run",
            "--spread",
            "--on",
            &self.names[..nodes].join(","),
            "--",
        ]));
        words.extend(self.make(nodes, &[]));
        Ok(self.limits[0].wrap_command(&words))
    }

    /// Returns the duration of a clean build in seconds.
    fn build(&self, words: &[OsString]) -> Result<f64, Failure> {
        self.project.clean().map_err(Failure::workload_command)?;
        let mut command = command(words);
        self.far.enter(&mut command);
        let start = Instant::now();
        let status = command.status().map_err(Failure::workload_command)?;
        match status.success() {
            true => Ok(start.elapsed().as_secs_f64()),
            false => Err(Failure::workload_command(format!(
                "{words:?} ended with {status}"
            ))),
        }
    }

    /// Measures the total forwarded system calls per second from `nodes` nodes.
    fn calls(&self, nodes: usize) -> Result<f64, Failure> {
        let call = |name: &String| -> Result<f64, Failure> {
            let mut words = vec![own_program()?];
            words.extend(program(["run", "--stay", "--on", name, "--"]));
            words.extend(workload_command(Name::Null)?);
            let mut command = command(&self.limits[0].wrap_command(&words));
            self.far.enter(&mut command);
            Ok(1e9 / report_of_command(command)?)
        };
        let callers = self.names[..nodes].iter().flat_map(|name| [name; CALLERS]);
        std::thread::scope(|scope| {
            let threads: Vec<_> = callers.map(|name| scope.spawn(move || call(name))).collect();
            let rates = threads.into_iter().map(|thread| match thread.join() {
                Ok(rate) => rate,
                Err(_) => Err(Failure::workload_command("a caller has failed")),
            });
            rates.sum()
        })
    }
}
