//! `afield bench capacity`: what limits a build on a node with many CPUs.
//!
//! CPU times per program hardly depend on the number of CPUs or on the host's load, so a small host can project
//! from them how many CPUs one node fills, and how many one CPU at home feeds. Each build is repeated on nodes of
//! growing size, so a large host also measures the real curve.
//!
//! Each build runs once to fill the caches, and is then measured in two ways: `spread` keeps the build tool
//! at home and sends every compiler to the node, and `on` runs the whole build under `--on NODE`.
//!
//! | `--tools` | work | a *program* is one run of |
//! |---|---|---|
//! | `gcc`, `clang` | generated files that include 73 headers each, under make; 24 files, or 8 per CPU | the driver, with its steps |
//! | `pytest` | as many test files, under make | pytest |
//! | `cargo`, `go` | the workloads `crates` and `go` of `afield bench spread` | `rustc`; `compile` or `asm` |
//!
//! | column | meaning |
//! |---|---|
//! | `ids` | Whether the node has subordinate ids. |
//! | `native` | CPU time of a native build on the node's CPUs, with its build tool. |
//! | `guests` | CPU time of the programs on the node, which includes the kernel's side of their FUSE requests and ptrace stops. |
//! | `node`, `share` | CPU time of afield's processes on the node, and its ratio to `guests`. |
//! | `extra` | How much `guests`, `node` and `tool` together exceed `native`. Unlike `share`, this includes what the guests themselves pay. |
//! | `home`, `tool` | CPU time at home of afield, and of the build tool. For distcc and icecream, `home` is all of it. |
//! | `serial` | The busiest parts that cannot run in parallel: threads of the daemons and of the job's first process, and locks. Each has its median time, less that in a job that does nothing. The pools `files`, `notify` and `member stops` count with their mean time on a node of 128 CPUs, and their locks as further parts. The locks of `notify` belong to one job, so they count only for `on`. Home's four `link` threads count with their mean; what they do one at a time is in the locks `reading the link`, `ordered frames` and `writing the link`. Time for which a lock's holder sleeps is not counted, beyond 20 µs. |
//! | `fills` | `guests` divided by the busiest serial part. |
//! | `alone` | The same without home's parts. |
//! | `feeds` | `guests` divided by `home` and `tool`. |
//! | `busy`, `of native` | The CPUs that guests kept busy, and a native build's time on the node's CPUs divided by this build's. |
//!
//! A lock counts while it is held exclusively. If afield runs as another user, the benchmark removes the
//! directories that this user cannot search from `PATH`, because each lookup there takes a round trip.
//!
//! `fills`, `alone` and `feeds` are **projections**. They leave out contention for caches and kernel locks,
//! and a build's own critical path, which lower the real figures; and that a busy thread handles several
//! requests per wake-up, which raises them. Periodic work counts for the whole duration of the build, so more
//! `--jobs` than CPUs overstate it. The last two columns are measured, for a node with 1, 2, 4 and more CPUs,
//! up to seven eighths of the host (`--cpus`). Only `busy` and `of native` need an idle host.
//!
//! afield runs as the caller of `sudo`, or as `--user NAME`, who must be able to run the tools and to write
//! to `$HOME`. Without either, it runs as root, except that the daemon of a node that lacks subordinate ids
//! runs as `nobody`. The link has 0.25 ms each way, unless `--delay` says otherwise.

mod builds;
mod figure;
mod serial;
mod timeline;

use std::io::{self, Write as _};
use std::num::NonZeroUsize;
use std::process::{Command, Stdio};

use afield_proto::print_notice;
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::project::Project;
use crate::spread::{Contender, Link, Tree, name};
use crate::testbed::{Accounts, Capacity, Testbed, User};
use crate::trips::Tool;
use crate::{Bench, Failure, LinkProfile, sys};
use builds::Setup;
use figure::{Figure, HEAD};

const TOOLS: [Tool; 5] = [Tool::Gcc, Tool::Clang, Tool::Cargo, Tool::Go, Tool::Pytest];

/// Home gets one in this many of the host's CPUs.
const HOME_DIVISOR: usize = 8;

/// The default size of the generated projects: at least the first number of files, and the second per CPU.
const FILES: (usize, usize) = (24, 8);

/// Options of `afield bench capacity`.
#[derive(Debug, Args)]
pub struct CapacityOptions {
    /// For `capacity`: the node's numbers of CPUs [default: 1, 2, 4 and so on, up to what the host has]
    #[arg(long, hide_short_help = true, value_name = "LIST", value_delimiter = ',')]
    cpus: Vec<NonZeroUsize>,
    /// For `capacity`: whether the node has subordinate ids
    #[arg(
        long,
        hide_short_help = true,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "with,without"
    )]
    ids: Vec<Ids>,
    /// For `capacity`: also build with the outputs of cargo and Go in a volume
    #[arg(long, hide_short_help = true)]
    volume: bool,
    /// For `laptop` and the benchmarks of calls and processes: use --contain. For `capacity`: add such a build, with its outputs in a volume
    #[arg(long, hide_short_help = true)]
    pub contain: bool,
    /// For `capacity` and `laptop`: the account that runs afield [default: root; for `capacity`, the caller of sudo]
    #[arg(long, hide_short_help = true, value_name = "NAME")]
    pub user: Option<String>,
}

/// Whether the node can map users other than home's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Ids {
    With,
    Without,
}

/// A tool that is installed.
struct Workload {
    tool: Tool,
    /// The path of Python for pytest, and otherwise the tool's name.
    executable: String,
}

impl Workload {
    /// Returns `None` if `user` cannot run the tool.
    fn find(tool: Tool, user: Option<User>) -> io::Result<Option<Self>> {
        let output = |program: &str, arguments: &[&str]| {
            let mut command = Command::new(program);
            command.args(arguments).current_dir("/").stdin(Stdio::null());
            let output = command.output().ok().filter(|output| output.status.success())?;
            Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        };
        let executable = User::act(user, || {
            Ok(match tool {
                // The interpreter itself is measured, not a version manager's wrapper.
                Tool::Pytest => ["python3", "/usr/bin/python3"]
                    .into_iter()
                    .find_map(|python| output(python, &["-c", "import pytest, sys; print(sys.executable)"])),
                Tool::Go => output("go", &["version"]).map(|_| name(tool)),
                _ => output(&name(tool), &["--version"]).map(|_| name(tool)),
            })
        })?;
        Ok(executable.map(|executable| Self { tool, executable }))
    }

    /// Returns the names of the programs that do the work, and by whose number times are divided.
    fn programs(&self) -> Vec<&str> {
        match self.tool {
            Tool::Cargo => vec!["rustc"],
            Tool::Go => vec!["compile", "asm"],
            _ => self.executable.rsplit('/').take(1).collect(),
        }
    }

    fn create(&self, testbed: &Testbed, files: usize) -> io::Result<Tree> {
        let build = testbed.cluster.directory().join("home/build");
        User::act(testbed.cluster.accounts.home, || match self.tool {
            Tool::Cargo => Tree::crates(build),
            Tool::Go => Ok(Tree::Go { build }),
            Tool::Pytest => Project::of_tests(files, &self.executable).map(Tree::Tests),
            Tool::Clang => Project::with_headers(files).map(|project| Tree::Generated(project, "clang")),
            _ => Project::with_headers(files).map(|project| Tree::Generated(project, "gcc")),
        })
    }
}

/// Measures the selected tools, and prints a table or JSON. `line` is the link given by `--delay`.
pub fn bench(line: Option<LinkProfile>, options: &Bench) -> Result<(), Failure> {
    if let Some(&tool) = options.tools.iter().find(|tool| !TOOLS.contains(tool)) {
        return Err(Failure::Other(format!(
            "`capacity` has no workload for {}: choose from {}",
            name(tool),
            TOOLS.map(name).join(", ")
        )));
    }

    // Fail once, rather than for each tool, if this host cannot simulate machines.
    let host = Capacity::anywhere(1.0)?;
    drop(Testbed::start(std::slice::from_ref(&host), false)?);
    let user = (options.capacity.user.clone()).or_else(|| std::env::var("SUDO_USER").ok());
    let user = user.map_or(Ok(None), |name| User::named(&name))?;
    let peers = [Contender::Native, Contender::Distcc, Contender::Icecc];
    let plan = Plan {
        options,
        user,
        line: line.unwrap_or(Link::Fast.profile()),
        peers: Contender::select(&peers, &options.spread.contenders)?,
        host_cpus: host.cpus,
    };

    let (mut figures, mut failures) = (Vec::new(), 0);
    for tool in TOOLS {
        let is_named = options.tools.contains(&tool);
        if !is_named && !options.tools.is_empty() {
            continue;
        }
        let result = match Workload::find(tool, user)? {
            Some(workload) => plan.measure(&workload, &mut figures),
            None if is_named => Err(Failure::workload_command("it is not installed for this user")),
            None => {
                print_notice(format!(
                    "{} is left out: it is not installed for this user",
                    name(tool)
                ));
                Ok(())
            }
        };
        match result {
            Err(error) if sys::termination_requested() => return Err(error),
            Err(error) => {
                print_notice(format!("{}: {error}", name(tool)));
                failures += 1;
            }
            Ok(()) => {}
        }
    }

    options.print_row(
        "\n`fills` and `feeds` are projections: the CPUs that one node can keep busy, and that one CPU at home can.\n\
         `alone` is `fills` without home's serial parts. `busy` is how many CPUs the guests did keep busy.",
    )?;
    if options.json {
        let text = serde_json::to_string_pretty(&figures).map_err(Failure::workload_command)?;
        writeln!(io::stdout(), "{text}")?;
    }
    match failures {
        0 => Ok(()),
        count => Err(Failure::Other(format!("{count} of the tools failed"))),
    }
}

/// The settings that all tools share.
struct Plan<'a> {
    options: &'a Bench,
    user: Option<User>,
    line: LinkProfile,
    peers: Vec<Contender>,
    host_cpus: Vec<usize>,
}

impl Plan<'_> {
    fn measure(&self, workload: &Workload, figures: &mut Vec<Figure>) -> Result<(), Failure> {
        let options = self.options;
        options.print_row(&format!("\n{}\n{HEAD}", name(workload.tool)))?;
        let mut report = |figure: Figure| options.print_row(&figure.rows()).map(|()| figures.push(figure));

        let sizes = match &options.capacity.cpus[..] {
            [] => node_sizes(self.host_cpus.len()),
            named => named.iter().map(|cpus| cpus.get()).collect(),
        };
        for (round, cpus) in sizes.into_iter().enumerate() {
            let mut native = None;
            for (position, &ids) in options.capacity.ids.iter().enumerate() {
                let testbed = &self.start(cpus, ids)?;
                let usual = if options.spread.trial {
                    3
                } else {
                    FILES.0.max(FILES.1 * cpus)
                };
                let files = options.files.map_or(usual, |files| files as usize);
                let setup = Setup {
                    workload,
                    tree: &workload.create(testbed, files)?,
                    testbed,
                    options,
                    ids,
                    cpus,
                };

                let programs = setup.warm_up()?;
                if position == 0 && self.peers.contains(&Contender::Native) {
                    native = Some(setup.native()?);
                }
                for figure in setup.afield(programs)? {
                    report(Figure {
                        native_seconds: native.map(|native| native.seconds),
                        native_ms: native.map(|native| native.cpu_seconds * 1e3 / programs as f64),
                        ..figure
                    })?;
                }

                // The peers' cost per program depends on neither the ids nor the node's size.
                if round == 0 && position + 1 == options.capacity.ids.len() {
                    for &peer in &self.peers {
                        match setup.peer(peer, programs, self.line) {
                            Ok(figure) => figure.map_or(Ok(()), &mut report)?,
                            Err(error) if sys::termination_requested() => return Err(error),
                            Err(error) => print_notice(format!("{} is left out: {error}", name(peer))),
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts home, and a node with `cpus` CPUs.
    fn start(&self, cpus: usize, ids: Ids) -> Result<Testbed, Failure> {
        let count = self.host_cpus.len();
        if cpus > count {
            return Err(Failure::Other(format!(
                "--cpus {cpus}: this host has only {count}"
            )));
        }
        let home = Capacity {
            cpus: self.host_cpus[..home_size(count)].to_vec(),
            quota: None,
        };
        // A node whose quota is less than its CPUs ignores the host's other load, which would keep programs at home.
        let node = Capacity {
            cpus: self.host_cpus[count.saturating_sub(cpus + 1)..].to_vec(),
            quota: (cpus < count).then_some(cpus as f64),
        };

        let accounts = Accounts {
            home: self.user,
            // Root can map any id.
            node: self.user.or((ids == Ids::Without).then_some(User::NOBODY)),
            lacks_subordinate_ids: ids == Ids::Without,
            counts_lock_times: true,
        };
        let testbed = Testbed::start_as(accounts, &[home, node], true)?;
        testbed.set_links(self.line);
        Ok(testbed)
    }
}

fn home_size(host_cpus: usize) -> usize {
    (host_cpus / HOME_DIVISOR).max(1)
}

/// Returns the powers of two below the number of CPUs that home leaves, and that number.
fn node_sizes(host_cpus: usize) -> Vec<usize> {
    let most = (host_cpus - home_size(host_cpus)).max(1);
    let powers = std::iter::successors(Some(1), |size| Some(size * 2));
    powers.take_while(|&size| size < most).chain([most]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_curve_ends_with_all_cpus_that_home_leaves() {
        assert_eq!(node_sizes(1), [1]);
        assert_eq!(node_sizes(2), [1]);
        assert_eq!(node_sizes(9), [1, 2, 4, 8]);
        assert_eq!(node_sizes(64), [1, 2, 4, 8, 16, 32, 56]);
    }
}
