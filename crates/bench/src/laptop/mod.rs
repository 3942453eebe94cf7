//! `afield bench laptop`: daily work on a node that is reached by ssh over a slow link, against ssh over the same link.

mod big_data;
mod checkout;
mod day;
mod everyday;
mod new_node;
mod responsiveness;
mod setup;
mod shell;
mod sleep;
mod trees;

use std::cell::RefCell;
use std::io::{self, Write as _};
use std::time::Duration;

use afield_proto::print_notice;
use clap::{Args, ValueEnum};
use serde::Serialize;

use self::day::Day;
use self::everyday::Everyday;
use self::setup::{Laptop, Network};
use self::trees::Installer;
use crate::edit::Kind;
use crate::edit::recipe::Recipe;
use crate::figure::{median, range};
use crate::spread::name;
use crate::testbed::User;
use crate::{Bench, Failure, LinkProfile, repeat, sys};

/// The default projects.
const PROJECTS: [Kind; 2] = [Kind::Dotenv, Kind::Strsim];

/// Options of `afield bench laptop`.
#[derive(Debug, Args)]
pub struct LaptopOptions {
    /// For `laptop`: what to measure [default: all but `break` and `new-torch`]
    #[arg(long, hide_short_help = true, value_name = "LIST", value_delimiter = ',')]
    rows: Vec<Row>,
    /// For `laptop`: sizes and durations, in percent of the usual ones
    #[arg(long, hide_short_help = true, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    percent: u32,
    /// For `laptop`: the length of the row `break`
    #[arg(long, hide_short_help = true, default_value_t = 1200, value_name = "N")]
    break_seconds: u32,
    /// For `laptop`'s rows `untar` to `pip`: further options of `afield run`, such as '--own .'
    #[arg(
        long,
        hide_short_help = true,
        value_name = "WORDS",
        allow_hyphen_values = true
    )]
    job_options: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Row {
    /// Echo at bash's prompt, with 20 Mbit/s up, 100 down and a round trip of 30 ms
    Idle,
    /// Echo and throughput while a job reads a large file
    Read,
    /// The same while a job writes one
    Write,
    /// The same while a job reads a pipe
    Pipe,
    /// Starting `true` during a large read, and Ctrl-C for the reader
    Start,
    /// The share of a job with one reader, beside a job with four
    Fair,
    /// `read` and `write` at 1 Gbit/s: four transfers of 2 GB, which take over a minute
    Gigabit,
    /// `read` and `write` with 1 % loss, and a rate that halves or doubles every 2 s
    Lossy,
    /// The steps of a job that prints and logs, while home sleeps for 30 s
    Sleep,
    /// Editing a file and running `cargo test`, with `target` in a volume, against rsync and ssh
    Cargo,
    /// Unpacking 10,000 files in a volume
    Unpack,
    /// 2,000 SQLite commits in a volume
    Sqlite,
    /// Downloading 1 GB from a simulated server into a volume
    Download,
    /// Reading 2 GB from home again, after both sides have restarted
    Model,
    /// The very first run of a real project's tests, contained and on a terminal, against rsync and ssh
    First,
    /// Editing a file of that project and running its tests, repeatedly
    Edit,
    /// The same after a break, after which ssh needs a new login
    Break,
    /// The same after `afield agent stop`, and with a new login
    Stop,
    /// The first run in a new worktree of that project
    Worktree,
    /// The very first `cargo test` on a node without Rust, against rustup there, rsync and ssh
    NewCargo,
    /// The same for PyTorch with a small model, against `uv sync`
    NewTorch,
    /// The same for scikit-learn
    NewSklearn,
    /// The same for pytest
    NewPytest,
    /// The waits of `npm ci` from a warm cache
    Npm,
    /// The waits of `pnpm install` from a warm cache
    Pnpm,
    /// The waits of `uv sync` from a warm cache
    Uv,
    /// The waits of `uv add`, for a package that is not in its cache
    UvAdd,
    /// The waits of `git commit`, `git stash` and a rebase of two commits, against a native run
    Git,
    /// The waits and the agent's CPU time for `git status` of 2,000 and 20,000 files, cold and after a checkout
    Status,
    /// Removing libffi's sources and unpacking them in a checkout, against a native run and against rsync and ssh
    Untar,
    /// The same for `rm -rf dist; tsc` in Immer
    Tsc,
    /// The same for libffi's `./configure`
    Configure,
    /// The same for mypy in ItsDangerous, after an edit
    Mypy,
    /// The same for `cargo test` in strsim, after an edit
    Rebuild,
    /// The same for Django's `migrate`, into a new SQLite database
    Django,
    /// The same for tox in ItsDangerous, after an edit
    Tox,
    /// The same for `pip install` of Flask, into a new environment
    Pip,
}

impl Row {
    /// Returns whether the row measures an [everyday tool](everyday).
    fn is_everyday(self) -> bool {
        matches!(
            self,
            Self::Untar
                | Self::Tsc
                | Self::Configure
                | Self::Mypy
                | Self::Rebuild
                | Self::Django
                | Self::Tox
                | Self::Pip
        )
    }

    /// Returns whether the row begins with a [node that has no software](new_node).
    fn has_new_node(self) -> bool {
        matches!(
            self,
            Self::NewCargo | Self::NewTorch | Self::NewSklearn | Self::NewPytest
        )
    }

    /// Returns whether the row is measured for each project.
    fn has_project(self) -> bool {
        matches!(
            self,
            Self::First | Self::Edit | Self::Break | Self::Stop | Self::Worktree
        )
    }
}

/// One line of the table.
#[derive(Debug, Clone, Serialize)]
struct Figure {
    what: String,
    unit: &'static str,
    afield: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ssh: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    native: Option<f64>,
}

impl Figure {
    fn new(what: impl Into<String>, unit: &'static str, [afield, ssh]: [f64; 2]) -> Self {
        Self {
            ssh: Some(ssh),
            ..Self::alone(what, unit, afield)
        }
    }

    /// Creates a figure that ssh has no counterpart of.
    fn alone(what: impl Into<String>, unit: &'static str, afield: f64) -> Self {
        Self {
            what: what.into(),
            unit,
            afield,
            ssh: None,
            native: None,
        }
    }
}

#[derive(Debug, Serialize)]
struct Line {
    row: Row,
    #[serde(flatten)]
    figure: Figure,
    /// Minimum and maximum of the runs.
    afield_range: (f64, f64),
    #[serde(skip_serializing_if = "Option::is_none")]
    ssh_range: Option<(f64, f64)>,
}

/// Measures a row once. Those that [have a project](Row::has_project) need its `day`.
fn measure(
    laptop: &Laptop,
    row: Row,
    day: Option<&mut Day<'_>>,
    options: &LaptopOptions,
) -> Result<Vec<Figure>, Failure> {
    use responsiveness::Load::{Pipe, Read, Write};

    let on = |network| laptop.set_network(network).map(|()| laptop);
    let loaded = |network, loads| responsiveness::loaded(on(network)?, network, loads);
    let wifi = || on(Network::WIFI);
    let day = day.ok_or_else(|| Failure::workload_command("this row needs a project"));

    match row {
        Row::Idle => responsiveness::idle(wifi()?),
        Row::Read => loaded(Network::WIFI, &[Read][..]),
        Row::Write => loaded(Network::WIFI, &[Write]),
        Row::Pipe => loaded(Network::WIFI, &[Pipe]),
        Row::Start => responsiveness::start_and_interrupt(wifi()?),
        Row::Fair => responsiveness::fairness(wifi()?),
        Row::Gigabit => loaded(Network::GIGABIT, &[Read, Write]),
        Row::Lossy => loaded(Network::LOSSY, &[Read, Write]),
        Row::Sleep => sleep::steps(wifi()?),
        Row::Cargo => big_data::cargo(wifi()?),
        Row::Unpack => big_data::unpack(wifi()?),
        Row::Sqlite => big_data::sqlite(wifi()?),
        Row::Download => big_data::download(wifi()?),
        Row::Model => big_data::model(wifi()?),
        Row::First => day?.first(),
        Row::Edit => day?.repeated(),
        Row::Break => day?.after_break(Duration::from_secs(options.break_seconds.into())),
        Row::Stop => day?.after_stop(),
        Row::Worktree => day?.in_worktree(),
        Row::NewCargo | Row::NewTorch | Row::NewSklearn | Row::NewPytest => {
            new_node::first_run(laptop, &Recipe(name(row)))
        }
        Row::Npm => trees::install(laptop, Installer::Npm),
        Row::Pnpm => trees::install(laptop, Installer::Pnpm),
        Row::Uv => trees::install(laptop, Installer::Uv),
        Row::UvAdd => trees::install(laptop, Installer::UvAdd),
        Row::Git => trees::git(laptop),
        Row::Status => trees::status(laptop),
        Row::Untar
        | Row::Tsc
        | Row::Configure
        | Row::Mypy
        | Row::Rebuild
        | Row::Django
        | Row::Tox
        | Row::Pip => Err(Failure::workload_command("this row needs its checkouts")),
    }
}

/// The lines that have been printed so far.
struct Table<'a> {
    options: &'a Bench,
    lines: Vec<Line>,
    failures: u32,
}

impl Table<'_> {
    /// Prints the medians and ranges of a row's runs. A row that fails does not end the benchmark.
    fn add(&mut self, row: Row, measure: impl Fn() -> Result<Vec<Figure>, Failure>) -> Result<(), Failure> {
        let runs = match repeat(self.options.runs, measure) {
            Ok(runs) => runs,
            Err(error) => return self.fail(&name(row), error),
        };

        for (
            index,
            Figure {
                what,
                unit,
                ssh,
                native,
                ..
            },
        ) in runs[0].iter().enumerate()
        {
            let all = || runs.iter().filter_map(|run| run.get(index));
            let afield = Vec::from_iter(all().map(|figure| figure.afield));
            let ssh = ssh.map(|_| Vec::from_iter(all().filter_map(|figure| figure.ssh)));
            let (afield_range, ssh_range) = (range(&afield), ssh.as_deref().map(range));
            let (afield, ssh) = (median(afield), ssh.map(median));
            let native = native.map(|_| median(all().filter_map(|figure| figure.native).collect()));

            let show =
                |value: Option<f64>, digits| value.map_or("-".into(), |value| format!("{value:.digits$}"));
            self.options.print_row(&format!(
                "{:<12}{what:<39} {afield:>9.1} {:>9} {:>7} {:>9}  {unit}",
                name(row),
                show(ssh, 1_usize),
                show(ssh.filter(|ssh| *ssh > 0.0).map(|ssh| afield / ssh), 2),
                show(native, 1),
            ))?;
            if runs.len() > 1 {
                let show = |(least, most): (f64, f64)| format!("{least:.1} to {most:.1}");
                let of_ssh = ssh_range.map_or(String::new(), |range| format!(", ssh {}", show(range)));
                let text = format!("{:<12}  range: afield {}{of_ssh}", "", show(afield_range));
                self.options.print_row(&text)?;
            }

            let figure = Figure {
                what: what.clone(),
                unit,
                afield,
                ssh,
                native,
            };
            self.lines.push(Line {
                row,
                figure,
                afield_range,
                ssh_range,
            });
        }
        Ok(())
    }

    fn fail(&mut self, what: &str, error: Failure) -> Result<(), Failure> {
        if sys::termination_requested() {
            return Err(error);
        }
        print_notice(format!("{what}: {error}"));
        self.failures += 1;
        Ok(())
    }
}

/// Measures the selected rows, and prints a table or JSON.
pub fn bench(line: Option<LinkProfile>, options: &Bench) -> Result<(), Failure> {
    let rows = match &options.laptop.rows[..] {
        [] => Vec::from_iter(
            Row::value_variants()
                .iter()
                .copied()
                .filter(|row| !matches!(row, Row::Break | Row::NewTorch)),
        ),
        named => named.to_vec(),
    };
    let (everyday, rows): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|row| row.is_everyday());
    let job_options = options.laptop.job_options.as_deref();
    if !rows.is_empty() && (line.is_some() || job_options.is_some()) {
        return Err(Failure::workload_command(
            "in `laptop`, --delay and --job-options apply only to --rows untar,tsc,configure,mypy,rebuild,django,tox,pip",
        ));
    }

    let (of_projects, others): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|row| row.has_project());
    let projects = match options.projects.as_deref() {
        _ if of_projects.is_empty() => &[],
        None => &PROJECTS[..],
        Some([]) => Kind::value_variants(),
        Some(named) => named,
    };

    let user = options.capacity.user.as_deref().map_or(Ok(None), User::named)?;
    let laptop = Laptop::start(options.laptop.percent, options.capacity.contain, user)?;
    options.print_row(&format!(
        "{:<51} {:>9} {:>9} {:>7} {:>9}",
        "", "afield", "ssh", "ratio", "native"
    ))?;

    let mut table = Table {
        options,
        lines: Vec::new(),
        failures: 0,
    };
    for row in others {
        let is_optional = row.has_new_node() && options.laptop.rows.is_empty();
        if is_optional && !laptop.as_user(|| Ok(Recipe(name(row)).probe()))? {
            continue;
        }
        table.add(row, || measure(&laptop, row, None, &options.laptop))?;
    }

    // A project's rows follow each other, so that they share its runs for warming up.
    for recipe in projects.iter().map(|project| project.recipe()) {
        if !laptop.as_user(|| Ok(recipe.probe()))? {
            continue;
        }
        let day = match Day::new(&laptop, recipe.clone()) {
            Ok(day) => RefCell::new(day),
            Err(error) => {
                table.fail(&recipe.0, error)?;
                continue;
            }
        };
        for &row in &of_projects {
            table.add(row, || {
                measure(&laptop, row, Some(&mut day.borrow_mut()), &options.laptop)
            })?;
        }
    }

    for row in everyday {
        let recipe = Recipe(name(row));
        if options.laptop.rows.is_empty() && !laptop.as_user(|| Ok(recipe.probe()))? {
            continue;
        }
        match Everyday::prepare(&laptop, recipe, job_options.unwrap_or_default(), line) {
            Ok(project) => table.add(row, || project.measure())?,
            Err(error) => table.fail(&name(row), error)?,
        }
    }

    if options.json {
        writeln!(io::stdout(), "{:#}", serde_json::json!(table.lines))?;
    }
    match table.failures {
        0 => Ok(()),
        count => Err(Failure::Other(format!("{count} of the rows failed"))),
    }
}
