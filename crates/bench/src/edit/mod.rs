//! `afield bench edit --projects`: changes one file of a real project, and runs its tests on a terminal.
//!
//! Each way to run has its own copy of the project and its own `HOME`, so that none profits from another's caches. All
//! get the same few environment variables, and the user's `CARGO_HOME`. afield's only options are those of `afield init`.

pub mod recipe;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use afield_proto::print_notice;
use afield_text::shell_word;
use clap::ValueEnum;
use serde::Serialize;

use self::recipe::{Recipe, remote_command, variables};
use crate::cluster::{self, Cluster, output_of};
use crate::figure::{Figure, median, range};
use crate::files::sshfs::Sshfs;
use crate::spread::name;
use crate::testbed::{run, run_on_terminal};
use crate::trips::edit::{LINE, WARM_UP_RUNS, refuse_root};
use crate::trips::{SETTLING_TIME, far_node};
use crate::{Bench, Failure, LinkProfile, Name, own_program, repeat, sys};

const HEAD: &str = "             native  rsync and ssh  contained  ratio to ssh  round trips over native";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Click
    Pytest,
    /// Three of Zod's test files
    Vitest,
    /// gorilla/mux
    Go,
    /// cJSON, with CTest
    Ninja,
    /// LibYAML
    Automake,
    /// semver
    Cargo,
    /// python-dotenv, whose pytest suite takes a second
    Dotenv,
    /// strsim, whose `cargo test` takes a second
    Strsim,
}

impl Kind {
    pub fn recipe(self) -> Recipe {
        Recipe(name(self))
    }
}

#[derive(Debug, Clone, Copy)]
enum Way {
    Ssh,
    Native,
    Contained,
}

/// In the order of a [`Figure`]'s values.
const WAYS: [Way; 3] = [Way::Ssh, Way::Native, Way::Contained];

#[derive(Serialize)]
struct Row {
    project: Kind,
    #[serde(flatten)]
    figure: Figure,
}

/// Measures the selected projects, and prints a table or JSON.
pub fn bench(line: Option<LinkProfile>, options: &Bench) -> Result<(), Failure> {
    refuse_root()?;
    let line = line.unwrap_or(LINE);
    let far = far_node(line)?;
    let server = Sshfs::unmounted(far.directory(), Some(line)).map_err(Failure::workload_command)?;
    let (ssh, _connection) = server.log_in().map_err(Failure::workload_command)?;
    options.print_row(HEAD)?;

    let named = options.projects.as_deref().filter(|named| !named.is_empty());
    let (mut rows, mut failures) = (Vec::new(), 0);
    for &project in named.unwrap_or(Kind::value_variants()) {
        if named.is_none() && !project.recipe().probe() {
            continue;
        }

        match (Copies {
            project: project.recipe(),
            far: &far,
            ssh: &ssh,
        })
        .measure(options.runs)
        {
            Ok(runs) => {
                options.print_row(&format_row(project, &runs, line))?;
                let figure = Figure::new(Name::Edit, &["rsync and ssh", "native"], &runs);
                rows.push(Row { project, figure });
            }
            Err(error) if sys::termination_requested() => return Err(error),
            Err(error) => {
                print_notice(format!("{}: {error}", name(project)));
                failures += 1;
            }
        }
    }

    if options.json {
        writeln!(io::stdout(), "{:#}", serde_json::json!(rows))?;
    }
    match failures {
        0 => Ok(()),
        count => Err(Failure::Other(format!("{count} of the projects failed"))),
    }
}

fn format_row(project: Kind, runs: &[Vec<f64>], line: LinkProfile) -> String {
    let seconds = WAYS.map(|way| Vec::from_iter(runs.iter().map(|run| run[way as usize] / 1e9)));
    let [ssh_range, native_range, contained_range] = seconds.each_ref().map(|seconds| {
        let (least, most) = range(seconds);
        format!("{least:.2}–{most:.2}")
    });
    let [ssh, native, contained] = seconds.map(median);
    let trips = match line.delay.is_zero() {
        true => "-".to_owned(),
        false => format!("{:.1}", (contained - native) / (2 * line.delay).as_secs_f64()),
    };
    format!(
        "{:<9} {native:>7.2} s {ssh:>12.2} s {contained:>8.2} s {:>13.2} {trips:>24}\n\
         {:<7} {native_range:>11} {ssh_range:>14} {contained_range:>10}",
        name(project),
        contained / ssh,
        "  range"
    )
}

/// One project's copies.
struct Copies<'a> {
    project: Recipe,
    far: &'a Cluster,
    /// The command that uses the open connection.
    ssh: &'a str,
}

impl Copies<'_> {
    /// Returns the nanoseconds that each way has taken in each run.
    fn measure(&self, runs: u32) -> Result<Vec<Vec<f64>>, Failure> {
        self.create()?;
        let (configure, tests) = (
            output_of(self.project.step("configure"))?,
            output_of(self.project.step("tests"))?,
        );
        for way in WAYS {
            self.time(way, &configure)?;
        }

        let cycle = |way| {
            run(
                self.project
                    .step("edit")
                    .current_dir(self.home(way).join("project")),
                None,
            )?;
            self.time(way, &tests)
        };
        let round = || WAYS.into_iter().map(cycle).collect();
        repeat(WARM_UP_RUNS, round)?;
        repeat(runs, round)
    }

    fn create(&self) -> Result<(), Failure> {
        let source = self.project.source()?;
        let copies = WAYS
            .map(|way| (way, "project"))
            .into_iter()
            .chain([(Way::Ssh, "remote")]);
        for (way, name) in copies {
            fs::create_dir_all(self.home(way).join(".cache"))?;
            run(
                Command::new("cp")
                    .arg("-a")
                    .arg(&source)
                    .arg(self.home(way).join(name)),
                None,
            )?;
        }

        let init = format!("{} init --approve", shell_word(own_program()?.as_ref()));
        run(&mut self.shell(Way::Contained, &init), None)?;
        std::thread::sleep(SETTLING_TIME);
        Ok(())
    }

    fn home(&self, way: Way) -> PathBuf {
        self.far.directory().join(format!("{}-{way:?}", self.project.0))
    }

    fn variables(&self, way: Way) -> Vec<(&'static str, OsString)> {
        variables(&self.home(way), env::var_os("PATH").unwrap_or_default())
    }

    /// Returns a command that runs `script` at home, in the project.
    fn shell(&self, way: Way, script: &str) -> Command {
        let mut command = Command::new("sh");
        self.far.enter(command.env_clear());
        command
            .args(["-c", script])
            .envs(self.variables(way))
            .current_dir(self.home(way).join("project"));
        command
    }

    /// Runs a simple shell command in one way, and returns its time in nanoseconds.
    fn time(&self, way: Way, words: &str) -> Result<f64, Failure> {
        let quoted = |text: &str| shell_word(Path::new(text));
        let script = match way {
            Way::Native => format!("exec setsid -c {words}"),
            Way::Contained => {
                let afield = shell_word(own_program()?.as_ref());
                format!("exec setsid -c {afield} run --on {} {words}", cluster::NAME)
            }
            Way::Ssh => {
                let (ssh, remote) = (self.ssh, self.home(way).join("remote"));
                format!(
                    "rsync -a --exclude node_modules -e {} ./ far:{} && exec setsid -c {ssh} -t far {}",
                    quoted(ssh),
                    shell_word(&remote),
                    quoted(&remote_command(&remote, &self.variables(way), words))
                )
            }
        };

        let seconds = run_on_terminal(&mut self.shell(way, &script), None);
        Ok(1e9 * seconds.map_err(|error| Failure::Other(format!("{way:?} run of `{words}`: {error}")))?)
    }
}
