//! `afield bench trips`: counts how often everyday tools wait for home, and the bytes on the link. Unlike times,
//! these figures hardly depend on the machine's load.
//!
//! Each tool first runs natively, which fills its own caches and gives the expected output. The node shares
//! `/usr` with home, so it finds large files there instead of fetching them.
//!
//! *Cold* is a program's first run ever, *known* its first run on a new node, and *warm* a repeated run.
//! Compilers run with `--retry 1`, so that they can run again as under `--spread`.

pub mod edit;
mod terminal;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use afield_proto::print_notice;
use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;

use crate::cluster::{self, Cluster};
use crate::spread::name;
use crate::{Bench, Failure, LinkProfile, repeat};

/// Creates a tool's input and prints its command.
const SETUP: &str = include_str!("tools.sh");

/// The exit status of [`SETUP`] if the tool is not installed.
const MISSING: i32 = 77;

/// The default link. It is long enough for home to treat the node as distant.
const LINE: LinkProfile = LinkProfile {
    delay: Duration::from_millis(5),
    rate: None,
};

/// Home does not prefetch files that have just changed, which a project's files usually have not.
pub const SETTLING_TIME: Duration = Duration::from_secs(3);

/// A program whose round trips are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Tool {
    Gcc,
    Clang,
    Rustc,
    Cargo,
    GoCompile,
    Go,
    Javac,
    Tsc,
    Jest,
    Vitest,
    Pytest,
    Pandas,
    Pdflatex,
    Git,
    Cmake,
    Meson,
    Make,
    Pip,
    Uv,
    Npm,
    Mypy,
    Sqlite3,
    Duckdb,
    Ffmpeg,
    Ripgrep,
    Ls,
    Tar,
    Untar,
    Unzip,
    Bash,
    Bats,
    Pytorch,
    Julia,
    Mpirun,
    Jupyter,
}

impl Tool {
    /// Whether `--spread` sends this program to nodes, where it must be able to run again.
    fn is_compiler(self) -> bool {
        matches!(
            self,
            Self::Gcc | Self::Clang | Self::Rustc | Self::GoCompile | Self::Javac | Self::Tsc
        )
    }
}

/// The cost of one run on the node.
#[derive(Debug, Clone, Serialize)]
struct Cost {
    waits: u64,
    /// Bytes on the link, after compression.
    bytes_to_node: u64,
    bytes_to_home: u64,
    seconds: f64,
    /// These two are as in `afield explain --json`.
    causes: Value,
    paths: Value,
    /// The requests that each shortcut has answered.
    shortcuts: BTreeMap<String, u64>,
}

/// The run with the median number of waits.
#[derive(Debug, Serialize)]
struct Median {
    #[serde(flatten)]
    cost: Cost,
    waits_range: (u64, u64),
}

impl Median {
    fn of(mut costs: Vec<Cost>) -> Option<Self> {
        costs.sort_by_key(|cost| cost.waits);
        Some(Self {
            waits_range: (costs.first()?.waits, costs.last()?.waits),
            cost: costs.swap_remove(costs.len() / 2),
        })
    }
}

/// The states of the caches in which a tool is measured: its first run ever, its first run on a node after it
/// has run on another, and a repeated run.
const STATES: [&str; 3] = ["cold", "known", "warm"];

/// Standard output under the empty path, and the files in `out`.
type Outputs = BTreeMap<PathBuf, Vec<u8>>;

/// A tool with its input.
struct Workload<'a> {
    far: &'a Cluster,
    tool: Tool,
    directory: PathBuf,
    words: Vec<String>,
    has_terminal: bool,
}

/// Measures the selected tools, and prints a table or JSON.
pub fn bench(line: Option<LinkProfile>, options: &Bench) -> Result<(), Failure> {
    let far = far_node(line.unwrap_or(LINE))?;
    let projects = tempfile::TempDir::with_prefix("afield-bench-trips-")?;
    let tools = Tool::value_variants().iter();
    let mut workloads = Vec::new();
    for tool in tools.filter(|tool| options.tools.is_empty() || options.tools.contains(tool)) {
        if let Some(mut workload) = Workload::new(&far, *tool, projects.path())? {
            workload.has_terminal = options.terminal;
            let (_, expected) = workload.run(&[])?;
            workloads.push((workload, expected));
        }
    }
    if workloads.is_empty() {
        return Err(Failure::workload_command("none of the tools is installed"));
    }
    std::thread::sleep(SETTLING_TIME);

    options.print_row(&format!(
        "{:<11} {:<6} {:>6} {:>11} {:>11} {:>11} {:>8}",
        "tool", "caches", "waits", "range", "kB to node", "kB to home", "seconds"
    ))?;
    let mut results = Vec::new();
    for (workload, expected) in &workloads {
        let runs = repeat(options.runs, || workload.measure(expected))?;
        let mut result = serde_json::json!({"tool": workload.tool});
        for (index, state) in STATES.into_iter().enumerate() {
            let Some(median) = Median::of(runs.iter().map(|run| run[index].clone()).collect()) else {
                continue;
            };
            let (cost, (least, most)) = (&median.cost, median.waits_range);
            options.print_row(&format!(
                "{:<11} {state:<6} {:>6} {:>11} {:>11} {:>11} {:>8.2}",
                name(workload.tool),
                cost.waits,
                format!("{least}–{most}"),
                cost.bytes_to_node / 1000,
                cost.bytes_to_home / 1000,
                cost.seconds
            ))?;
            result[state] = serde_json::json!(median);
        }
        results.push(result);
    }

    if options.json {
        writeln!(io::stdout(), "{:#}", Value::from(results))?;
    }
    Ok(())
}

/// Starts a node whose guests make progress on a busy machine.
pub fn far_node(line: LinkProfile) -> Result<Cluster, Failure> {
    let mut far = Cluster::without_nodes(line)?;
    far.has_normal_priority = true;
    far.add(cluster::NAME, None)?;
    Ok(far)
}

impl<'a> Workload<'a> {
    /// Creates the input of `tool` below `projects`. If the tool is not installed, says so and returns `None`.
    fn new(far: &'a Cluster, tool: Tool, projects: &Path) -> Result<Option<Self>, Failure> {
        let name = name(tool);
        let directory = projects.join(&name);
        fs::create_dir(&directory)?;

        let mut setup = Command::new("sh");
        far.enter(&mut setup);
        setup.args(["-c", SETUP, "sh", &name]).current_dir(&directory);
        let output = setup.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
        let printed = String::from_utf8_lossy(&output.stdout);
        match output.status.code() {
            Some(0) => Ok(Some(Self {
                far,
                tool,
                directory,
                has_terminal: false,
                words: printed.lines().map(str::to_owned).collect(),
            })),
            Some(MISSING) => {
                print_notice(format!("{name} is left out: {} is not installed", printed.trim()));
                Ok(None)
            }
            _ => Err(Failure::Other(format!(
                "creating the input of {name} ended with {}",
                output.status
            ))),
        }
    }

    /// Returns the cost in each of the [`STATES`].
    fn measure(&self, expected: &Outputs) -> Result<[Cost; 3], Failure> {
        let first_run = |forgets_program| {
            self.far.ask(&["agent", "stop"])?;
            self.far.clear_caches(forgets_program)?;
            // The start of the session is not the tool's cost.
            self.far.ask(&["run", "--stay", "--on", cluster::NAME, "true"])?;
            self.count(expected)
        };
        let (cold, known) = (first_run(true)?, first_run(false)?);

        // The second run in a session still fetches the access times that the first has changed.
        self.count(expected)?;
        Ok([cold, known, self.count(expected)?])
    }

    /// Runs the tool on the node, and checks its outputs.
    fn count(&self, expected: &Outputs) -> Result<Cost, Failure> {
        let mut options = vec!["run", "--stay", "--on", cluster::NAME];
        options.extend(self.tool.is_compiler().then_some("--retry=1"));
        options.push("--");

        let links = || self.query(&["ps", "--links", "--json"]);
        let (before, hits_before, start) = (links()?, self.hits()?, Instant::now());
        let (pid, outputs) = self.run(&options)?;
        let (seconds, after) = (start.elapsed().as_secs_f64(), links()?);
        let mut paths = expected.keys().chain(outputs.keys());
        if let Some(path) = paths.find(|path| expected.get(*path) != outputs.get(*path)) {
            let what = path.to_str().filter(|path| !path.is_empty());
            return Err(Failure::Other(format!(
                "{}: {} differs from the native run",
                name(self.tool),
                what.unwrap_or("the standard output")
            )));
        }

        let mut explained = self.query(&["explain", "--json", &pid.to_string()])?;
        let number = |value: &Value| {
            let missing = || Failure::Other(format!("{}: the agent reports no counts", name(self.tool)));
            value.as_u64().ok_or_else(missing)
        };
        let mut shortcuts = self.hits()?;
        for (name, hits) in &mut shortcuts {
            *hits = hits.saturating_sub(hits_before.get(name).copied().unwrap_or(0));
        }
        let bytes = |key| Ok::<_, Failure>(number(&after[0][key])?.saturating_sub(number(&before[0][key])?));
        Ok(Cost {
            waits: number(&explained["all"]["trips"])?,
            bytes_to_node: bytes("bytes_out")?,
            bytes_to_home: bytes("bytes_in")?,
            seconds,
            causes: explained["all"]["causes"].take(),
            paths: explained["paths"].take(),
            shortcuts,
        })
    }

    /// Returns the session's counts of each shortcut.
    fn hits(&self) -> Result<BTreeMap<String, u64>, Failure> {
        let all = self.query(&["explain", "--shortcuts", "--json"])?;
        let count = |one: &Value| {
            Some((
                one["name"].as_str()?.to_owned(),
                one["hits"][cluster::NAME].as_u64()?,
            ))
        };
        Ok(all.as_array().into_iter().flatten().filter_map(count).collect())
    }

    fn query(&self, words: &[&str]) -> Result<Value, Failure> {
        serde_json::from_str(&self.far.ask(words)?).map_err(Failure::workload_command)
    }

    /// Runs the tool under afield with `options`, or natively if there are none. Returns its pid and outputs.
    fn run(&self, options: &[&str]) -> Result<(u32, Outputs), Failure> {
        for name in ["out", "scratch"] {
            for entry in fs::read_dir(self.directory.join(name))? {
                let entry = entry?;
                match entry.file_type()?.is_dir() {
                    true => fs::remove_dir_all(entry.path())?,
                    false => fs::remove_file(entry.path())?,
                }
            }
        }

        let mut words = Vec::from_iter((!options.is_empty()).then(crate::own_program).transpose()?);
        words.extend(options.iter().map(Into::into));
        words.extend(self.words.iter().map(Into::into));
        if self.has_terminal {
            words.splice(..0, ["setsid".into(), "-c".into()]);
        }
        let mut command = crate::command(&words);
        self.far.enter(&mut command);
        command.current_dir(&self.directory);
        let (pid, output) = if self.has_terminal {
            terminal::run(command)?
        } else {
            let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
            (child.id(), child.wait_with_output()?)
        };
        if !output.status.success() {
            io::stderr().write_all(&output.stderr)?;
            return Err(Failure::Other(format!("{words:?} ended with {}", output.status)));
        }

        let mut outputs = Outputs::from([(PathBuf::new(), output.stdout)]);
        for entry in fs::read_dir(self.directory.join("out"))? {
            let entry = entry?;
            outputs.insert(entry.file_name().into(), fs::read(entry.path())?);
        }
        Ok((pid, outputs))
    }
}
