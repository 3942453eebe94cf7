//! `afield bench spread`: builds under `--spread` beside native builds, distcc and icecream (`builds`), and the
//! scaling of computation and of system calls with the number of nodes (`curves`). Python workers are compared
//! with Dask and GNU parallel (`tasks`).
//!
//! # Builds
//!
//! All contenders use the same link, which is simulated packet by packet on those CPUs. distcc runs without
//! pump mode, and with LZO on links with a rate limit. icecream's compiler is installed on the nodes
//! beforehand; it sees the load of the whole host and avoids nodes that look busy, so check its `node CPU`
//! column. afield's first build is shown as `cold`, and further links keep its caches on disk.
//!
//! `of native` is the native build's time divided by this build's, and `overhead` the nodes' CPU time in
//! afield's own processes. The command fails if afield's outputs differ from the native ones.
//!
//! # Tasks
//!
//! The link has 0.25 ms each way and 1 Gbit/s. Dask and `parallel --sshlogin` get single tasks in `pool`, and
//! otherwise one share per worker. They find Python and the script on the node, while afield sends them.
//!
//! # Curves
//!
//! On a host with fewer than nine CPUs the nodes get equal quotas, and the points are noisy.

mod builds;
mod curves;
pub mod peers;
mod projects;
mod tasks;

use std::io::{self, Write as _};
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use afield_proto::print_notice;
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::figure::median;
use crate::testbed::{Capacity, Testbed};
use crate::{Bench, Failure, LinkProfile, sys};
use builds::Build;
pub use builds::{Contender, ICECC_PAUSE};
pub use curves::count_calls;
pub use projects::{FETCH_SOURCE, Tree, cache};

/// Number of concurrent compilations per machine. The second keeps the CPU busy while the first waits.
const JOBS_PER_MACHINE: usize = 2;

/// The numbers of nodes on which the generated project is built.
const GENERATED_ROUNDS: [usize; 3] = [1, 2, 4];

/// The CPU quotas of home and of each node for the generated project.
const GENERATED_QUOTAS: (f64, f64) = (0.9, 0.25);

/// Options of `afield bench spread`.
#[derive(Debug, Args)]
pub struct SpreadOptions {
    /// For `spread`: what to measure [default: all, or `generated` with --nodes, --files or --delay]
    #[arg(long, hide_short_help = true, value_name = "LIST", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// For `spread`: the links of the real projects, unless --delay gives one
    #[arg(
        long,
        hide_short_help = true,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "fast,slow",
        conflicts_with = "delay"
    )]
    links: Vec<Link>,
    /// For `spread` and `capacity`: what to compare; `alone` builds on home's CPUs only [default: the others that are installed]
    #[arg(long, hide_short_help = true, value_name = "LIST", value_delimiter = ',')]
    pub contenders: Vec<Contender>,
    /// For `spread` and `capacity`: the number of compilations or workers [default: by the number of CPUs]
    #[arg(long, hide_short_help = true, value_name = "N")]
    pub jobs: Option<NonZeroUsize>,
    /// For `spread` and `capacity`: use only a few files or tasks, to download the projects and check the setup
    #[arg(long, hide_short_help = true)]
    pub trial: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// Generated C files, on nodes with a quarter of a CPU each
    Generated,
    /// Debian's libgit2 (C)
    Libgit2,
    /// The same, compiled with clang
    Libgit2Clang,
    /// Debian's ninja-build (C++)
    Ninja,
    /// The crates regex, clap, serde and serde_json (Rust)
    Crates,
    /// Go's own `vet`, with the standard library
    Go,
    /// Computing and call-bound work on 1 to 8 nodes
    Curves,
    /// Half-second tasks in a `multiprocessing.Pool`
    Pool,
    /// The same tasks, divided among workers from `os.fork`
    Fork,
    /// The same tasks as tests under `pytest -n`
    Pytest,
    /// Tasks in a pool that each convert a file, line by line
    Convert,
    /// The half-second tasks, with a new pool for every two per worker
    Rounds,
    /// Millisecond tasks in a pool, against home alone
    Short,
    /// Moving 32 workers with a common heap of 200 MiB to a node
    Heap,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Link {
    /// 0.25 ms each way
    Fast,
    /// 10 ms each way, 100 Mbit/s
    Slow,
}

impl Link {
    pub fn profile(self) -> LinkProfile {
        let (microseconds, rate) = match self {
            Self::Fast => (250, None),
            Self::Slow => (10_000, NonZeroU64::new(12_500_000)),
        };
        LinkProfile {
            delay: Duration::from_micros(microseconds),
            rate,
        }
    }
}

/// Returns the name of `value` on the command line.
pub fn name(value: impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// The results for one workload, link and number of nodes. Times are medians, in seconds.
#[derive(Debug, Default, Serialize)]
struct Figure {
    workload: String,
    nodes: usize,
    delay_ms: f64,
    mbit: Option<u64>,
    native: Option<f64>,
    afield: Option<f64>,
    distcc: Option<f64>,
    icecc: Option<f64>,
    dask: Option<f64>,
    parallel: Option<f64>,
    /// Forwarded system calls per second, summed over all nodes.
    calls: Option<f64>,
    /// Every single build.
    builds: Vec<Build>,
    #[serde(flatten)]
    point: Option<curves::Point>,
}

impl Figure {
    fn new(workload: Workload, nodes: usize, line: LinkProfile) -> Self {
        Self {
            workload: name(workload),
            nodes,
            delay_ms: line.delay.as_micros() as f64 / 1e3,
            mbit: line.rate.map(|rate| rate.get() / 125_000),
            ..Self::default()
        }
    }

    /// Prints the median and the range of each contender that has run more than once.
    fn print_ranges(&self, options: &Bench) -> io::Result<()> {
        for &contender in Contender::value_variants() {
            let times = builds::warm_seconds(&self.builds, contender);
            let [least, .., most] = times[..] else { continue };

            let median = median(times);
            let share = self
                .native
                .map_or("-".to_owned(), |native| format!("{:.2}", native / median));
            options.print_row(&format!(
                "{:<20} {:<14} {median:>6.1} s {share:>10}   from {least:.1} to {most:.1} s",
                "median",
                name(contender)
            ))?;
        }
        Ok(())
    }
}

/// The results so far. A failed measurement does not prevent the others.
#[derive(Default)]
struct Report {
    figures: Vec<Figure>,
    failures: usize,
}

impl Report {
    fn fail(&mut self, what: &str, why: impl std::fmt::Display) {
        print_notice(format!("{what}: {why}"));
        self.failures += 1;
    }
}

/// Runs the selected workloads and prints their results. `line` is the link given by `--delay`.
pub fn bench(line: Option<LinkProfile>, options: &Bench) -> Result<(), Failure> {
    let workloads: &[Workload] = match &options.spread.workloads[..] {
        [] if line.is_some() || options.nodes.is_some() || options.files.is_some() => &[Workload::Generated],
        [] => Workload::value_variants(),
        named => named,
    };

    // Fail once, rather than for each workload, if this host cannot simulate machines.
    drop(Testbed::start(&[Capacity::anywhere(1.0)?], false)?);
    let mut report = Report::default();
    for &workload in workloads.iter().take_while(|_| !sys::termination_requested()) {
        if let Err(error) = measure(workload, line, options, &mut report) {
            report.fail(&name(workload), error);
        }
    }
    if options.json {
        let text = serde_json::to_string_pretty(&report.figures).map_err(Failure::workload_command)?;
        writeln!(io::stdout(), "{text}")?;
    }
    match report.failures {
        0 => Ok(()),
        count => Err(Failure::Other(format!("{count} of the measurements failed"))),
    }
}

fn measure(
    workload: Workload,
    line: Option<LinkProfile>,
    options: &Bench,
    report: &mut Report,
) -> Result<(), Failure> {
    let nodes = options.nodes.map(|nodes| nodes as usize);
    let builders = [
        Contender::Native,
        Contender::Alone,
        Contender::Afield,
        Contender::Distcc,
        Contender::Icecc,
    ];
    let contenders = || Contender::select(&builders, &options.spread.contenders);

    let prepare: fn(PathBuf) -> io::Result<Tree> = match workload {
        Workload::Pool
        | Workload::Fork
        | Workload::Pytest
        | Workload::Convert
        | Workload::Rounds
        | Workload::Short
        | Workload::Heap => {
            return tasks::measure(workload, line, options, report);
        }
        Workload::Curves => return curves::measure(line, options, report),
        Workload::Generated => {
            let line = line.unwrap_or(LinkProfile {
                delay: Duration::from_millis(1),
                rate: None,
            });
            let files = options.files.unwrap_or(if options.spread.trial { 3 } else { 24 });
            let tree = &Tree::generated(files as usize)?;
            for nodes in nodes.map_or(GENERATED_ROUNDS.to_vec(), |nodes| vec![nodes]) {
                let mut capacities = vec![Capacity::anywhere(GENERATED_QUOTAS.0)?];
                capacities.resize(nodes + 1, Capacity::anywhere(GENERATED_QUOTAS.1)?);
                let testbed = &Testbed::start(&capacities, true)?;
                builds::Setup {
                    workload,
                    tree,
                    testbed,
                    options,
                }
                .measure(&[line], &contenders()?, report)?;
                let calls = curves::calls(testbed, nodes)?.per_second;
                options.print_row(&format!("{calls:.0} forwarded calls per second"))?;
                if let Some(figure) = report.figures.last_mut() {
                    figure.calls = Some(calls);
                }
            }
            return Ok(());
        }
        Workload::Libgit2 => |build| Tree::debian(&projects::LIBGIT2, "cc", build),
        Workload::Libgit2Clang => |build| Tree::debian(&projects::LIBGIT2, "clang", build),
        Workload::Ninja => |build| Tree::debian(&projects::NINJA, "c++", build),
        Workload::Crates => Tree::crates,
        Workload::Go => |build| Ok(Tree::Go { build }),
    };
    let testbed = &Testbed::start(&Capacity::pinned(nodes.unwrap_or(1))?, true)?;
    let tree = &prepare(testbed.cluster.directory().join("build"))?;
    let lines: Vec<_> = match line {
        Some(line) => vec![line],
        None => options.spread.links.iter().map(|link| link.profile()).collect(),
    };
    builds::Setup {
        workload,
        tree,
        testbed,
        options,
    }
    .measure(&lines, &contenders()?, report)
}
