//! Benchmarks the cost of file-system options such as `--scratch` and `--encrypt`. Unpacking and compiling
//! are timed with and without each option.

use std::fs;
use std::io::{self, Write as _};
use std::process::Command;
use std::time::{Duration, Instant};

use afield_proto::notice::LINE_BREAK;
use serde::Serialize;

use super::FileFixture;
use crate::figure::median;
use crate::{Bench, Failure, repeat};

/// The name and `afield run` options of each file-system feature to benchmark. The workloads write to the
/// directory `out`.
const LAYERS: [(&str, &str); 7] = [
    ("read-only", "--read-only tree"),
    ("hide", "--hide walk"),
    ("allow", "--allow ."),
    ("audit", "--audit audit.jsonl"),
    ("private-tmp", "--private-tmp"),
    ("scratch", "--scratch --scratch-dir scratch"),
    ("encrypt", "--encrypt out --password-file password"),
];

const WORKLOADS: [(&str, &str); 2] = [
    ("untar", "tar -xf tree.tar -C out"),
    ("compile", "cc -O1 -c long.c -o out/long.o"),
];

/// Time after which the benchmark stops repeating a workload. This keeps the whole benchmark under two
/// minutes.
const WORKLOAD_TIME_MAX: Duration = Duration::from_secs(30);

/// The median times of one workload with and without one file-system option, such as `--encrypt`, in
/// milliseconds.
#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    layer: &'static str,
    without_ms: f64,
    with_ms: f64,
    ratio: f64,
    /// The run time of true(1) with the same `afield run` options as the workload. It shows how much of
    /// `with_ms` is fixed startup cost, such as connecting to the node.
    start_ms: f64,
}

impl FileFixture<'_> {
    /// Measures and prints how much each file-system option of `afield run`, such as `--scratch` or
    /// `--encrypt`, slows a job down.
    pub fn bench_layers(&self, options: &Bench) -> Result<(), Failure> {
        let print = |line: String| writeln!(io::stdout(), "{line}").map_err(Failure::workload_command);
        fs::write(self.tree.place().join("password"), "benchmark\n").map_err(Failure::workload_command)?;
        if !options.json {
            print(format!(
                "{:<20} {:>11} {:>11} {:>6} {:>15}",
                "", "without", "with", "ratio", "of which start"
            ))?;
        }
        let mut rows = Vec::new();
        for (name, work) in WORKLOADS {
            self.time_job("", work)?;
            let (began, mut by_layer) = (Instant::now(), vec![Vec::new(); LAYERS.len()]);
            // All layers of a round are compared with the same run without layers.
            for _ in (0..options.runs).take_while(|_| began.elapsed() < WORKLOAD_TIME_MAX) {
                let without = self.time_job("", work)?;
                for ((_, flags), runs) in LAYERS.into_iter().zip(&mut by_layer) {
                    runs.extend(repeat(1, || {
                        let (start, with) = (self.time_job(flags, "true")?, self.time_job(flags, work)?);
                        Ok(vec![without, with, with / without, start])
                    })?);
                }
            }
            for ((layer, _), runs) in LAYERS.into_iter().zip(by_layer) {
                let [without_ms, with_ms, ratio, start_ms] =
                    [0, 1, 2, 3].map(|column| median(runs.iter().map(|run| run[column]).collect()));
                if !options.json {
                    print(format!(
                        "{name:<8} {layer:<11} {without_ms:>8.0} ms {with_ms:>8.0} ms {ratio:>6.2} {start_ms:>12.0} ms"
                    ))?;
                }
                rows.push(Row {
                    name,
                    layer,
                    without_ms,
                    with_ms,
                    ratio,
                    start_ms,
                });
            }
        }
        match options.json {
            true => print(serde_json::to_string_pretty(&rows).map_err(Failure::workload_command)?),
            false => Ok(()),
        }
    }

    /// Runs a job with an empty output directory, and returns its wall time in milliseconds.
    fn time_job(&self, flags: &str, work: &str) -> Result<f64, Failure> {
        let place = self.tree.place();
        self.tree.empty("out").map_err(Failure::workload_command)?;
        let afield = |words: &[&str]| {
            let mut command = self.command(words)?;
            command.current_dir(place);
            Ok::<_, Failure>(command)
        };
        let mut command = afield(&["run", "--stay", "--on", self.on])?;
        command
            .args(flags.split_whitespace())
            .arg("--")
            .args(work.split(' '));
        let start = Instant::now();
        run(command)?;
        let elapsed = start.elapsed();
        if flags.starts_with("--scratch") {
            run(afield(&["changes", "--discard", "--scratch-dir", "scratch"])?)?;
        }
        Ok(elapsed.as_secs_f64() * 1e3)
    }
}

/// Runs a command, and shows its messages only if it fails.
fn run(mut command: Command) -> Result<(), Failure> {
    let output = command.output().map_err(Failure::workload_command)?;
    match output.status.success() {
        true => Ok(()),
        false => Err(Failure::workload_command(format!(
            "{command:?} ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
                .trim_end()
                .replace('\n', LINE_BREAK)
        ))),
    }
}
