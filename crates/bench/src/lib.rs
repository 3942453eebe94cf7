//! `afield bench`: measures afield's overhead, comparing each result with a baseline from the same run.
//!
//! This crate never depends on the agent or the node daemon as libraries.
//!
//! This binary provides the workloads itself (`afield bench-work NAME`). Native and remote runs alternate, so
//! that drift in machine speed affects both. Rely on medians and ratios; single measurements on a shared
//! machine mean little.
//!
//! Waking an idle virtual CPU takes 5 to 100 µs, so short ping-pongs vary by a factor of two.
//!
//! | benchmark | baseline |
//! |---|---|
//! | `null` | a ping-pong over a socket pair |
//! | `files`, which stay on their node | a native run; and sshfs at its defaults, with the node's own programs |
//! | `read`, `fill`, `move`, `drain` | a plain copy over the same link |
//! | `requests`, `accept`, `send`, `receive` | the native server behind a TCP relay, which also adds one hop |
//! | `checkpoint` | writing as many bytes to `$TMPDIR` |
//! | `edit`: change a file and run pytest, 15 ms away | rsync and ssh over an open connection |
//! | `edit --projects`: the same with real projects, contained and on a terminal | the same, and a native run |
//! | `laptop` | ssh, with rsync where files have to be copied; for everyday tools, also a native run |
//! | `layers` | afield without layers |
//! | `messages` | a ping-pong, and redis |
//!
//! There is no comparison with CRIU, because Debian 12's version fails on Linux 6.18.

#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

mod baseline;
mod between_nodes;
mod capacity;
mod checkpoint;
mod cluster;
mod delay;
mod edit;
mod figure;
mod files;
mod laptop;
mod link;
mod messages;
mod migration;
mod project;
mod rpc;
mod scale;
mod sealed;
mod sockets;
mod spread;
mod stop;
mod sys;
mod termination;
mod testbed;
mod trips;
mod work;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use clap::{Args, ValueEnum};
use serde::Serialize;

pub use between_nodes::exchange;
pub use checkpoint::compute;
use cluster::Cluster;
pub use delay::LinkProfile;
pub use delay::relay::relay_with_delay;
use figure::{Figure, Unit};
use files::FileFixture;
pub use migration::hold;
use project::Project;
use sockets::Side;
pub use sockets::relay_to;
pub use work::do_work;

/// The directory in afield's cache directory that has the projects that benchmarks build.
pub const CACHE: &str = "bench";

/// The argument of `--program`.
static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Why a benchmark failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A request for a lock or a mailbox failed.
    #[error(transparent)]
    Hub(#[from] afield_client::Error),
    /// Any other failure, as a message for the user.
    #[error("{0}")]
    Other(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::workload_command(error)
    }
}

impl Failure {
    fn workload_command(message: impl std::fmt::Display) -> Self {
        Self::Other(message.to_string())
    }
}

/// The user's settings, for the benchmarks that talk to the agent directly.
pub trait Configuration {
    /// Returns the agent's runtime directory.
    fn runtime(&self) -> Result<RuntimeDir, Failure>;

    /// Resolves the argument of `--on`, and returns it with the agent's runtime directory. Returns `None` if
    /// the argument does not name a single node.
    fn node(&self, on: &str) -> Result<Option<(Place, RuntimeDir)>, Failure>;
}

/// Options of `afield bench`.
#[derive(Debug, Args)]
#[command(
    after_help = "Names: null cpu pipe futex stat open write fork start make stop requests requests-recv accept send\n\
                  requests-threads receive ping1 ping4k ping64k link-ping link-bulk link-calls link-resume.\n\
                  Only if named: files (session python cold-python script compile long-compile cold-compile untar\n\
                  status grep cold-tree cold-walk print input read fill random storm), layers, rpc, messages, move,\n\
                  checkpoint, drain, ioctl, trips, edit, laptop, spread, capacity, scale (more options with --help).\n\
                  Prints medians and the median ratio of afield to floor: lower is better for times, not for rates."
)]
pub struct Bench {
    /// Benchmarks [default: all]
    #[arg(value_name = "NAME", hide_possible_values = true)]
    pub names: Vec<Name>,
    /// Node to measure on [default: embedded]
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
    /// Private nodes with this one-way delay: files, sockets, messages, trips
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub delay: Option<u32>,
    /// With --delay: bandwidth limit per direction, in Mbit/s
    #[arg(long, value_name = "MBIT", requires = "delay", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: Option<u32>,
    /// Pairs of runs; 1 for spread, capacity, laptop and trips
    #[arg(long, default_value_t = 7, default_value_ifs([("names", "spread", "1"), ("names", "capacity", "1"), ("names", "laptop", "1"), ("names", "trips", "1")]), value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub runs: u32,
    /// For `spread` and `scale`: number of nodes
    #[arg(long, hide_short_help = true, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=500))]
    pub nodes: Option<u32>,
    /// For `spread`: number of generated files, each taking almost a second to compile [default: 24]. For `capacity`: [default: 24, or 8 per CPU]
    #[arg(long, hide_short_help = true, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub files: Option<u32>,
    #[command(flatten)]
    spread: spread::SpreadOptions,
    #[command(flatten)]
    capacity: capacity::CapacityOptions,
    #[command(flatten)]
    laptop: laptop::LaptopOptions,
    /// For `edit`: download these real projects, or all, and run them contained. For `laptop`: [default: dotenv,strsim]
    #[arg(long, hide_short_help = true, value_name = "LIST", value_delimiter = ',', num_args = 0..=1)]
    projects: Option<Vec<edit::Kind>>,
    /// For `trips` and `capacity`: the tools to measure [default: all that are installed]
    #[arg(long, hide_short_help = true, value_name = "LIST", value_delimiter = ',')]
    tools: Vec<trips::Tool>,
    /// For `trips`: run the tools on a terminal, and compare only the files that they write
    #[arg(long, hide_short_help = true)]
    terminal: bool,
    /// For `scale`: number of simultaneous guests
    #[arg(long, hide_short_help = true, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub guests: u32,
    /// For `checkpoint`: the process's memory
    #[arg(long, hide = true, default_value_t = 1024, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub memory: u32,
    /// For `edit`, `laptop` and `trips`: measure this afield program, such as an older release [default: this one]
    #[arg(long, hide_short_help = true, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
}

impl Bench {
    /// Prints a row of a table. With `--json` it goes to standard error, as a progress report.
    fn print_row(&self, row: &str) -> io::Result<()> {
        match self.json {
            true => writeln!(io::stderr(), "{row}"),
            false => writeln!(io::stdout(), "{row}"),
        }
    }
}

/// A benchmark name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Name {
    /// Forwarded null call, against an 80-byte ping-pong between two processes over the same transport
    Null,
    /// CPU-bound loop, against a native run
    Cpu,
    /// Ping-pong over private pipes between two guests
    Pipe,
    /// Ping-pong over a futex between two threads of a guest
    Futex,
    /// Repeated `stat` of one file
    Stat,
    /// Open, read 4 KiB, close
    Open,
    /// Writes of 4 KiB to a file
    Write,
    /// fork, exit and wait
    Fork,
    /// Start of `true` against fork and exec of `true`
    Start,
    /// `make -j2` of a small C project (needs make and cc)
    Make,
    /// How long a process keeps running after SIGSTOP
    Stop,
    /// Requests to a server, 64 bytes each way, over 16 connections
    Requests,
    /// Like `requests`, but the server uses `recv`/`send`, not `read`/`write`
    RequestsRecv,
    /// Like `requests`, with a server thread per connection
    RequestsThreads,
    /// Sequential connections to a server, with one request each
    Accept,
    /// 256 MiB from a server, in writes of 64 KiB
    Send,
    /// 256 MiB to a server, in reads of 64 KiB
    Receive,
    /// Ping-pong of 1 byte with a native echo server
    Ping1,
    /// 4 KiB TCP ping-pong
    Ping4k,
    /// 64 KiB TCP ping-pong
    Ping64k,
    /// 64-byte ping-pong over the encrypted link, against TCP
    LinkPing,
    /// 512 MiB one way over the link, in frames of 256 KiB
    LinkBulk,
    /// Calls of 64 bytes over the link, 1,000 at a time
    LinkCalls,
    /// Time from connection loss to the next reply, against a plain TCP connect
    LinkResume,
    /// `ioctl` on a device that the node lends, its `/dev/urandom` (only if named)
    Ioctl,
    /// Per-stage latency of a null RPC to the node (only if named)
    Rpc,
    /// Messages and locks against a ping-pong and redis (only if named)
    Messages,
    /// Move of an idle or writing process of 16 MiB to 1 GiB to a node and home, against a plain copy
    /// (only if named)
    Move,
    /// Drain of a node with 20 writing guests of 60 MiB, against a plain copy (only if named)
    Drain,
    /// Checkpoint of a busy process of 1 GiB, against writing as many bytes to disk (only if named)
    Checkpoint,
    /// Spread builds of C, C++ and Rust projects, against native builds, distcc and icecream; scaling with the
    /// number of nodes; Python workers, against Dask and GNU parallel (only if named)
    Spread,
    /// CPU time per program of gcc, clang, cargo, go and pytest, and from it the number of CPUs that one node can
    /// fill (only if named)
    Capacity,
    /// Waits for home and bytes on the link of everyday tools, with cold and warm caches (only if named)
    Trips,
    /// Changing a file and running pytest on a node 15 ms away, against rsync and ssh (only if named)
    Edit,
    /// Typing during transfers, sleep, large data and a day in a project on a node behind Wi-Fi, against ssh (only if named)
    Laptop,
    /// The agent's CPU time and memory with 20 and 200 nodes and 1,000 guests (only if named)
    Scale,
    /// `tar -x` and `cc -c` with each file-system layer, against no layers (only if named)
    Layers,
    /// All file benchmarks (only if named)
    Files,
    /// `true` including session setup, on a node with cold caches
    Session,
    /// Warm start of `python3`
    Python,
    /// Start of `python3` with cold caches, in an existing session
    ColdPython,
    /// Shell script of 40 processes, warm
    Script,
    /// `cc -c` of a small file, warm
    Compile,
    /// Like `compile`, with four times the code
    LongCompile,
    /// `cc -c` of a small file with cold caches
    ColdCompile,
    /// `tar -x` of 2,000 small files
    Untar,
    /// `git status` of 2,000 files, warm
    Status,
    /// `grep -r` through 2,000 files, warm
    Grep,
    /// `grep -r` through 2,000 files with cold caches
    ColdTree,
    /// `find` through 500 directories with cold caches
    ColdWalk,
    /// A million numbers printed into a pipe
    Print,
    /// 10 MB read from a pipe
    Input,
    /// Sequential read of a new 1 GiB file
    Read,
    /// Write and `fsync` a 1 GiB file
    Fill,
    /// 2,000 random uncached 4 KiB reads
    Random,
    /// Create, stat, rename and remove 500 files
    Storm,
}

impl Name {
    /// Returns the benchmark's command-line name.
    fn text(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }

    /// Returns the names of the benchmark's baselines, in measurement order.
    fn baselines(self) -> &'static [&'static str] {
        match self {
            Self::Null => &["ping-pong over the transport"],
            Self::Start => &["fork and exec"],
            _ if self.is_stream() => &["copy over the link", "native"],
            Self::LinkBulk => &["TCP", "TCP with AES", "link without encryption"],
            _ if self.is_link() => &["TCP", "link without encryption"],
            _ if self.has_sockets() => &["relay", "native"],
            _ => &["native"],
        }
    }

    fn unit(self) -> Unit {
        match self {
            Self::Requests | Self::RequestsRecv | Self::RequestsThreads | Self::Accept | Self::LinkCalls => {
                Unit::PerSecond
            }
            Self::Send | Self::Receive | Self::LinkBulk => Unit::BytesPerSecond,
            _ => Unit::Nanoseconds,
        }
    }

    fn is_ping(self) -> bool {
        matches!(self, Self::Ping1 | Self::Ping4k | Self::Ping64k)
    }

    /// Returns whether the benchmark reads or writes a whole file sequentially.
    fn is_stream(self) -> bool {
        matches!(self, Self::Read | Self::Fill)
    }

    /// The benchmarks that [`Files`](Self::Files) expands to.
    const FILES: &[Self] = &[
        Self::Session,
        Self::Python,
        Self::ColdPython,
        Self::Script,
        Self::Compile,
        Self::LongCompile,
        Self::ColdCompile,
        Self::Untar,
        Self::Status,
        Self::Grep,
        Self::ColdTree,
        Self::ColdWalk,
        Self::Print,
        Self::Input,
        Self::Read,
        Self::Fill,
        Self::Random,
        Self::Storm,
    ];

    /// Returns whether the benchmark runs only when named explicitly.
    fn is_special(self) -> bool {
        matches!(
            self,
            Self::Ioctl
                | Self::Rpc
                | Self::Messages
                | Self::Move
                | Self::Checkpoint
                | Self::Drain
                | Self::Spread
                | Self::Capacity
                | Self::Scale
                | Self::Trips
                | Self::Edit
                | Self::Laptop
                | Self::Files
                | Self::Layers
        ) || Self::FILES.contains(&self)
    }

    fn is_link(self) -> bool {
        matches!(
            self,
            Self::LinkPing | Self::LinkBulk | Self::LinkCalls | Self::LinkResume
        )
    }

    fn has_sockets(self) -> bool {
        !self.is_link() && (self.is_ping() || self.unit() != Unit::Nanoseconds)
    }
}

/// Runs the selected benchmarks and prints the results.
pub fn bench(configuration: &dyn Configuration, options: &Bench) -> Result<(), Failure> {
    let names = if options.names.is_empty() {
        let figures = Name::value_variants().iter().copied();
        figures.filter(|name| !name.is_special()).collect()
    } else {
        let all = |name: &Name| match name {
            Name::Files => Name::FILES.to_vec(),
            name => vec![*name],
        };
        options.names.iter().flat_map(all).collect::<Vec<_>>()
    };
    let of_files = names.iter().filter(|name| Name::FILES.contains(name)).count();
    let can_be_far = names.iter().all(|name| {
        Name::FILES.contains(name)
            || name.has_sockets()
            || matches!(
                name,
                Name::Move
                    | Name::Checkpoint
                    | Name::Drain
                    | Name::Spread
                    | Name::Capacity
                    | Name::Trips
                    | Name::Edit
                    | Name::Laptop
                    | Name::Messages
                    | Name::Layers
            )
    });
    if options.delay.is_some() && (!can_be_far || options.on.is_some()) {
        return Err(Failure::workload_command(
            "--delay applies only to the socket, message and file benchmarks, and starts its own nodes",
        ));
    }

    if let Some(program) = &options.program {
        if !matches!(names[..], [Name::Edit | Name::Laptop | Name::Trips]) {
            return Err(Failure::workload_command(
                "--program applies only to `edit`, `laptop` and `trips`",
            ));
        }
        let path = program.canonicalize();
        let path =
            path.map_err(|error| Failure::Other(format!("--program {}: {error}", program.display())))?;
        PROGRAM.get_or_init(|| path);
    }

    let line = options.delay.map(|delay| LinkProfile {
        delay: Duration::from_millis(delay.into()),
        rate: options
            .rate
            .and_then(|rate| NonZeroU64::new(u64::from(rate) * 125_000)),
    });
    // Catch termination signals so that temporary files and processes are always cleaned up.
    let _guard = termination::Guard::install()?;
    if let Some(name) = names.iter().find(|name| {
        matches!(
            name,
            Name::Spread | Name::Capacity | Name::Scale | Name::Trips | Name::Edit | Name::Laptop
        )
    }) {
        afield_home_sys::signals::ignore_broken_pipes();
        return match (&names[..], &options.on) {
            ([Name::Spread], None) => spread::bench(line, options),
            ([Name::Capacity], None) => capacity::bench(line, options),
            ([Name::Trips], None) => trips::bench(line, options),
            ([Name::Edit], None) if options.projects.is_some() => edit::bench(line, options),
            ([Name::Edit], None) => trips::edit::bench(line, options),
            ([Name::Laptop], None) => laptop::bench(line, options),
            ([Name::Scale], None) => scale::bench(options),
            _ => Err(Failure::Other(format!(
                "`{}` starts its own nodes and must be run alone",
                name.text()
            ))),
        };
    }
    if let (Some(line), [Name::Messages]) = (line, &names[..]) {
        return between_nodes::bench(line, options.runs, options.json);
    }
    let far = line.map(Cluster::new).transpose()?;
    let on = match &far {
        Some(_) => cluster::NAME,
        None => options.on.as_deref().unwrap_or("embedded"),
    };
    // Report a dead server or a closed output pipe as an error instead of dying of SIGPIPE.
    afield_home_sys::signals::ignore_broken_pipes();
    let mut output = io::stdout();
    // Start the agent and the sandbox before any measurement.
    if !names.iter().all(|name| name.is_link()) && options.delay.is_none() {
        run_once(&afield(on, &[OsString::from("true")])?)?;
    }
    let files = (of_files > 0)
        .then(|| FileFixture::new(on, far.as_ref()))
        .transpose()?;
    let mut figures = Vec::new();
    for name in names {
        if name == Name::Messages {
            messages::bench(configuration, options.runs, options.json)?;
            continue;
        }
        if name == Name::Drain {
            let near = LinkProfile {
                delay: Duration::ZERO,
                rate: None,
            };
            migration::drain(
                far.as_ref().map_or(near, |far| far.line),
                options.runs,
                options.json,
            )?;
            continue;
        }
        if matches!(name, Name::Move | Name::Checkpoint) {
            let near = LinkProfile {
                delay: Duration::ZERO,
                rate: None,
            };
            let own = far.is_none().then(|| Cluster::new(near)).transpose()?;
            if let Some(far) = far.as_ref().or(own.as_ref()) {
                if name == Name::Checkpoint {
                    checkpoint::bench(far, options)?;
                } else {
                    migration::bench(far, options.runs, options.json)?;
                }
            }
            continue;
        }
        if name == Name::Layers {
            FileFixture::new(on, far.as_ref())?.bench_layers(options)?;
            continue;
        }
        if name == Name::Rpc {
            rpc::bench(configuration, on, options.runs, options.json)?;
            continue;
        }
        let figure = match files.as_ref().filter(|_| Name::FILES.contains(&name)) {
            Some(files) => {
                let values = repeat(options.runs, || files.measure(name))?;
                Figure::new(name, &files.floors(name), &values)
            }
            None => measure(name, on, far.as_ref(), options)?,
        };
        if !options.json {
            if figures.is_empty() {
                Figure::write_head(&mut output).map_err(Failure::workload_command)?;
            }
            figure.write(&mut output).map_err(Failure::workload_command)?;
        }
        figures.push(figure);
    }
    if options.json && !figures.is_empty() {
        let text = serde_json::to_string_pretty(&figures).map_err(Failure::workload_command)?;
        writeln!(output, "{text}").map_err(Failure::workload_command)?;
    }
    Ok(())
}

fn measure(name: Name, on: &str, far: Option<&Cluster>, options: &Bench) -> Result<Figure, Failure> {
    let project = (name == Name::Make)
        .then(|| Project::new(12, 60))
        .transpose()
        .map_err(Failure::workload_command)?;
    let values = repeat(options.runs, || {
        run(name, on, far, project.as_ref(), options.capacity.contain)
    })?;
    Ok(Figure::new(name, name.baselines(), &values))
}

/// Calls `measure` `runs` times, stopping with an error on a termination signal.
fn repeat<T>(runs: u32, measure: impl Fn() -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
    let once = |_| {
        let values = measure();
        match sys::termination_requested() {
            true => Err(Failure::workload_command("stopped by a signal")),
            false => values,
        }
    };
    (0..runs).map(once).collect()
}

/// Performs one run of a benchmark: first the baselines, then afield.
fn run(
    name: Name,
    on: &str,
    far: Option<&Cluster>,
    project: Option<&Project>,
    is_contained: bool,
) -> Result<Vec<f64>, Failure> {
    let on_node = |command: &[OsString]| {
        let mut words = afield(on, command)?;
        words.splice(2..2, is_contained.then(|| "--contain".into()));
        Ok::<_, Failure>(words)
    };

    if name.is_link() {
        use link::Transport;
        let ways = [
            Transport::Raw,
            Transport::Sealed,
            Transport::Plain,
            Transport::Secure,
        ]
        .into_iter();
        let ways = ways.filter(|way| *way != Transport::Sealed || name == Name::LinkBulk);
        let values: io::Result<_> = ways.map(|way| link::measure(name, way)).collect();
        return values.map_err(Failure::workload_command);
    }
    if name.has_sockets() {
        let sides = [Side::Relay, Side::Native, Side::Afield].into_iter();
        return sides.map(|side| sockets::measure(name, side, on, far)).collect();
    }
    if matches!(name, Name::Start | Name::Make) {
        let words = match project {
            Some(project) => {
                let make = program(["make", "-s", "-j2", "-C"]).into_iter();
                make.chain([project.directory().into()]).collect()
            }
            None => program(["true"]),
        };
        let timed = |words: &[OsString]| {
            project
                .map_or(Ok(()), Project::clean)
                .map_err(Failure::workload_command)?;
            time(words)
        };
        return Ok(vec![timed(&words)?, timed(&on_node(&words)?)?]);
    }
    let command = workload_command(name)?;
    let mut away = on_node(&command)?;
    if name == Name::Ioctl {
        away.insert(2, format!("--device=/dev/urandom:{}", work::LENT_DEVICE).into());
    }
    Ok(match name {
        Name::Stop => vec![stop::measure(&command)?, stop::measure(&away)?],
        Name::Null => vec![
            baseline::ping_pong(on == "embedded").map_err(Failure::workload_command)?,
            report_of(&away)?,
        ],
        _ => vec![report_of(&command)?, report_of(&away)?],
    })
}

/// Returns the afield program that is measured.
fn own_program() -> Result<OsString, Failure> {
    if let Some(program) = PROGRAM.get() {
        return Ok(program.into());
    }
    Ok(std::env::current_exe()
        .map_err(Failure::workload_command)?
        .into_os_string())
}

fn program<const N: usize>(words: [&str; N]) -> Vec<OsString> {
    words.iter().map(Into::into).collect()
}

fn workload_command(work: Name) -> Result<Vec<OsString>, Failure> {
    Ok(vec![own_program()?, "bench-work".into(), work.text().into()])
}

/// Builds the command line that runs `command` on the node `on`.
fn afield(on: &str, command: &[OsString]) -> Result<Vec<OsString>, Failure> {
    let mut words = vec![own_program()?];
    words.extend(["run", "--stay", "--on", on, "--"].map(OsString::from));
    words.extend_from_slice(command);
    Ok(words)
}

fn command(words: &[OsString]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).stdin(Stdio::null());
    command
}

fn run_once(words: &[OsString]) -> Result<(), Failure> {
    let status = command(words).status().map_err(Failure::workload_command)?;
    if status.success() {
        Ok(())
    } else {
        Err(Failure::workload_command(format!(
            "{words:?} ended with {status}"
        )))
    }
}

/// Wall time of a command, in nanoseconds.
fn time(words: &[OsString]) -> Result<f64, Failure> {
    let start = Instant::now();
    run_once(words)?;
    Ok(start.elapsed().as_nanos() as f64)
}

/// Runs a workload process and returns the nanoseconds per operation that it prints.
fn report_of(words: &[OsString]) -> Result<f64, Failure> {
    report_of_command(command(words))
}

fn report_of_command(command: Command) -> Result<f64, Failure> {
    let name = format!("{command:?}");
    let text = cluster::output_of(command)?;
    text.parse()
        .map_err(|_| Failure::workload_command(format!("{name} printed {text:?} instead of a number")))
}
