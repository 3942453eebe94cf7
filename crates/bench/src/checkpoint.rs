//! Benchmarks checkpoints against writing the same number of bytes to the same disk.
//!
//! The checkpointed process holds random data, so compression saves nothing. The process keeps rewriting the
//! same sixteenth of its memory, so an incremental checkpoint costs the same at any interval. The slowdown
//! from one checkpoint per minute can therefore be extrapolated from a run with a shorter interval.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_proto::checkpoint::{self, SaveRequest};
use serde::Serialize;

use crate::cluster::{self, Cluster};
use crate::figure::median;
use crate::{Bench, Failure, command, own_program};

/// A fixed stride dirties memory at the same rate with any page size.
const PAGE_WORDS: usize = afield_linux::arch::PAGE_BYTES_MIN as usize / size_of::<u64>();

/// How many random numbers the benchmark's workload generates between page writes. This delay limits the
/// workload to dirtying roughly 100 MB/s.
const STEPS_PER_PAGE: u32 = 20_000;

/// Time between checkpoints while the benchmark measures how much they slow a workload down.
const INTERVAL: Duration = Duration::from_secs(3);

/// The median results of the checkpoint benchmark, either at home or on a node.
#[derive(Debug, Serialize)]
struct Figure {
    place: &'static str,
    mebibytes: u32,
    pause_ms: f64,
    total_ms: f64,
    /// The time to write and flush a file of the memory's size.
    write_ms: f64,
    restore_ms: f64,
    /// Percentage by which one checkpoint per minute slows the workload down. `None` if the workload runs at
    /// home.
    slowdown_percent: Option<f64>,
}

/// Runs a CPU-bound workload that allocates `mebibytes` MiB and keeps dirtying some of those pages. For each
/// line of standard input, prints the number of page writes so far.
pub fn compute(mebibytes: u32) -> io::Result<()> {
    static DONE: AtomicU64 = AtomicU64::new(0);
    let mut random = fastrand::Rng::with_seed(1);
    let mut memory: Vec<u64> = (0..(mebibytes as usize) << 17).map(|_| random.u64(..)).collect();
    std::thread::Builder::new().spawn(move || {
        for index in (0..memory.len() / 16).step_by(PAGE_WORDS).cycle() {
            memory[index] = (0..STEPS_PER_PAGE).fold(0, |sum, _| sum ^ random.u64(..));
            std::hint::black_box(&mut memory);
            DONE.fetch_add(1, Ordering::Relaxed);
        }
    })?;
    io::stdin()
        .lines()
        .try_for_each(|line| line.and_then(|_| writeln!(io::stdout(), "{}", DONE.load(Ordering::Relaxed))))
}

/// A process that runs [`compute`], killed on drop.
struct Workload(Child);

impl Workload {
    /// Starts or restores the process to be checkpointed, by running afield with `arguments` followed by
    /// `paths`. Waits for the process's first progress report.
    fn start(far: &Cluster, arguments: &[&str], paths: &[OsString]) -> io::Result<Self> {
        let mut command = command(&[own_program().map_err(io::Error::other)?]);
        far.enter(command.args(arguments).args(paths));
        let mut workload = Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()?,
        );
        workload.done().map(|_| workload)
    }

    fn done(&mut self) -> io::Result<f64> {
        let mut line = String::new();
        if let (Some(input), Some(output)) = (&mut self.0.stdin, &mut self.0.stdout) {
            writeln!(input)?;
            BufReader::new(output).read_line(&mut line)?;
        }
        line.trim().parse().map_err(|_| {
            let message = self
                .0
                .stderr
                .take()
                .and_then(|errors| io::read_to_string(errors).ok())
                .unwrap_or_default();
            io::Error::other(format!("the workload has ended: {}", message.trim()))
        })
    }

    fn speed(&mut self) -> io::Result<f64> {
        let (before, begun) = (self.done()?, Instant::now());
        std::thread::sleep(2 * INTERVAL);
        Ok((self.done()? - before) / begun.elapsed().as_secs_f64())
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn milliseconds<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<(f64, T)> {
    let begun = Instant::now();
    work().map(|result| (begun.elapsed().as_secs_f64() * 1e3, result))
}

fn write_plainly(path: &Path, mebibytes: u32) -> io::Result<()> {
    let (mut file, mut block) = (File::create(path)?, vec![0; 1 << 20]);
    fastrand::Rng::with_seed(1).fill(&mut block);
    (0..mebibytes).try_for_each(|_| file.write_all(&block))?;
    file.sync_data()
}

/// Checkpoints and restores a process of `mebibytes` MiB on the machine `on`. Returns its downtime, the
/// checkpoint's duration, the time to write a plain file of that size, the restore's duration, and the
/// slowdown from periodic checkpoints.
fn measure(far: &Cluster, on: &str, mebibytes: u32) -> io::Result<[f64; 5]> {
    let [file, program] = ["checkpoint", "workload"].map(|name| far.runtime().path().with_file_name(name));
    // afield refuses to save its own executable, but not a copy.
    if !program.exists() {
        fs::copy("/proc/self/exe", &program)?;
    }
    let words: [OsString; 3] = [
        program.into(),
        "bench-compute".into(),
        mebibytes.to_string().into(),
    ];
    let (write, ()) = milliseconds(|| write_plainly(&file, mebibytes))?;
    fs::remove_file(&file)?;
    let mut workload = Workload::start(far, &["run", "--stay", "--on", on], &words)?;
    let undisturbed = (on != "home").then(|| workload.speed()).transpose()?;
    let request = SaveRequest {
        pid: Pid::of(&workload.0),
        file: file.clone().into(),
        tree: false,
        exit: false,
    };
    let (total, saved) =
        milliseconds(|| checkpoint::save(&far.runtime(), request, drop).map_err(io::Error::other))?;
    drop(workload);
    let (restore, _) =
        milliseconds(|| Workload::start(far, &["restore", "--on", on], &[file.clone().into()]))?;
    fs::remove_file(&file)?;
    let mut slowdown = 0.0;
    if let Some(undisturbed) = undisturbed {
        let every = format!("--checkpoint-every={}", INTERVAL.as_secs());
        let paths = [&[OsString::from(&file)], &words[..]].concat();
        let mut workload = Workload::start(
            far,
            &["run", "--stay", "--on", on, &every, "--checkpoint-file"],
            &paths,
        )?;
        // The first checkpoint may precede the allocation, and the file is then rewritten once.
        std::thread::sleep(2 * INTERVAL + Duration::from_secs_f64(3.0 * total / 1e3));
        slowdown = 100.0 * (1.0 - workload.speed()? / undisturbed) * INTERVAL.as_secs_f64() / 60.0;
        drop(workload);
        fs::remove_file(&file)?;
    }
    Ok([saved.pause.as_secs_f64() * 1e3, total, write, restore, slowdown])
}

/// Runs the checkpoint benchmark and prints the results.
pub fn bench(far: &Cluster, options: &Bench) -> Result<(), Failure> {
    let (mebibytes, mut figures) = (options.memory, Vec::new());
    let mut text = format!(
        "{:<15} {:>9} {:>9} {:>9} {:>11} {:>9}  slowdown at 1/min",
        "process", "pause", "total", "write", "total/write", "restore"
    );
    // The first job on the node starts the agent.
    for (place, on) in [("node", cluster::NAME), ("home", "home")] {
        let runs: io::Result<Vec<_>> = (0..options.runs).map(|_| measure(far, on, mebibytes)).collect();
        let runs = runs.map_err(Failure::workload_command)?;
        let [pause_ms, total_ms, write_ms, restore_ms, slowdown]: [f64; 5] =
            std::array::from_fn(|column| median(runs.iter().map(|run| run[column]).collect()));
        let slowdown_percent = (on != "home").then_some(slowdown);
        text += &format!(
            "\n{place}, {mebibytes:>5} MiB {pause_ms:>6.0} ms {total_ms:>6.0} ms {write_ms:>6.0} ms {:>11.2} {restore_ms:>6.0} ms  {}",
            total_ms / write_ms,
            slowdown_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent:.2} %"))
        );
        figures.push(Figure {
            place,
            mebibytes,
            pause_ms,
            total_ms,
            write_ms,
            restore_ms,
            slowdown_percent,
        });
    }
    if options.json {
        text = serde_json::to_string_pretty(&figures).map_err(Failure::workload_command)?;
    }
    writeln!(io::stdout(), "{text}").map_err(Failure::workload_command)
}
