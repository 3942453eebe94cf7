//! Builds one project natively, under afield, with distcc and with icecream, and compares the outputs.
//!
//! The native build gets as many CPUs as home and all nodes together, and is not repeated for each simulated
//! network. afield's first build is reported separately, because it fills the nodes' caches and records how
//! each program behaves.

use std::path::PathBuf;
use std::time::Duration;

use afield_proto::print_notice;
use clap::ValueEnum;
use serde::Serialize;

use super::projects::{Outputs, Tree, differences};
use super::{Figure, JOBS_PER_MACHINE, Report, Workload, name, peers};
use crate::figure::median;
use crate::testbed::{Testbed, Usage, run};
use crate::{Bench, Failure, LinkProfile, sys};

pub const HEAD: &str = "link                 build              wall  of native  home CPU  node CPU  overhead   to nodes from nodes  outputs";

/// Delay before each build with the distributed compiler icecream. Its scheduler avoids busy nodes, and needs
/// this long to notice that the previous build has ended.
pub const ICECC_PAUSE: Duration = Duration::from_secs(4);

/// A way to run a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Contender {
    Native,
    // Home without its nodes, and so with fewer CPUs than the others.
    Alone,
    Afield,
    Distcc,
    #[value(alias = "icecream")]
    Icecc,
    Dask,
    Parallel,
}

impl Contender {
    /// Returns the programs that must be installed, starting with the one that wraps the compiler.
    fn programs(self) -> &'static [&'static str] {
        match self {
            Self::Native | Self::Alone | Self::Afield => &[],
            Self::Distcc => &["distcc", "distccd"],
            Self::Icecc => &["icecc", "iceccd", "icecc-scheduler"],
            Self::Dask => &["dask", "ssh"],
            Self::Parallel => &["parallel", "ssh"],
        }
    }

    /// Returns those of `suitable` that are in `named`, or all installed ones but `Alone` if `named` is empty.
    pub fn select(suitable: &[Self], named: &[Self]) -> Result<Vec<Self>, Failure> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let is_missing =
            |program: &&&str| !std::env::split_paths(&path).any(|directory| directory.join(program).exists());
        let mut selected = Vec::new();
        for &contender in suitable
            .iter()
            .filter(|one| named.is_empty() && **one != Self::Alone || named.contains(one))
        {
            match contender.programs().iter().find(is_missing) {
                None => selected.push(contender),
                Some(program) if named.is_empty() => print_notice(format!(
                    "{} is left out: {program} is not in PATH",
                    name(contender)
                )),
                Some(program) => {
                    return Err(Failure::Other(format!(
                        "{program} is not in PATH: install {}",
                        name(contender)
                    )));
                }
            }
        }
        Ok(selected)
    }
}

/// The measurements of one build.
#[derive(Debug, Serialize)]
pub struct Build {
    pub contender: Contender,
    /// Whether this is afield's first build, with empty caches.
    pub cold: bool,
    pub seconds: f64,
    #[serde(flatten)]
    pub usage: Usage,
    /// The number of object files, libraries and executables, or of tasks.
    pub outputs: usize,
    /// Paths of the build outputs that differ from those of the first native build. `None` if there is no
    /// native build to compare with.
    pub different: Option<Vec<PathBuf>>,
}

impl Build {
    pub(super) fn row(&self, figure: &Figure, native_seconds: Option<f64>) -> String {
        let link = match (self.contender, figure.mbit) {
            (Contender::Native | Contender::Alone, _) => "-".to_owned(),
            (_, Some(mbit)) => format!("{} ms, {mbit} Mbit/s", figure.delay_ms),
            (_, None) => format!("{} ms", figure.delay_ms),
        };
        let outputs = match self.different.as_ref().map(Vec::len) {
            None => self.outputs.to_string(),
            Some(0) => format!("{} identical", self.outputs),
            Some(count) => format!("{count} of {} differ", self.outputs),
        };
        format!(
            "{link:<20} {:<14} {:>6.1} s {:>10} {:>7.1} s {:>7.1} s {:>9} {:>7.1} MB {:>7.1} MB  {outputs}",
            name(self.contender) + if self.cold { ", cold" } else { "" },
            self.seconds,
            native_seconds.map_or("-".to_owned(), |native| format!("{:.2}", native / self.seconds)),
            self.usage.home_cpu,
            self.usage.node_cpu,
            self.usage
                .node_overhead
                .map_or("-".to_owned(), |seconds| format!("{seconds:.2} s")),
            self.usage.bytes_to_nodes as f64 / 1e6,
            self.usage.bytes_from_nodes as f64 / 1e6,
        )
    }
}

/// A project and the machines that build it.
pub(super) struct Setup<'a> {
    pub workload: Workload,
    pub tree: &'a Tree,
    pub testbed: &'a Testbed,
    pub options: &'a Bench,
}

impl Setup<'_> {
    /// Builds the project with each of `contenders` (afield, distcc and so on) over each simulated network in
    /// `lines`. Adds one result per network to `report`.
    pub fn measure(
        &self,
        lines: &[LinkProfile],
        contenders: &[Contender],
        report: &mut Report,
    ) -> Result<(), Failure> {
        let Testbed { home, nodes, .. } = self.testbed;
        self.options.print_row(&format!(
            "\n{}: home has {:.2} CPU, nodes {} x {:.2}\n{HEAD}",
            name(self.workload),
            home.capacity.total(),
            nodes.len(),
            nodes[0].capacity.total()
        ))?;
        let (mut contenders, mut daemons) = (contenders.to_vec(), Vec::new());
        contenders.retain(|&contender| {
            let started = match (contender, self.tree.compiler()) {
                (Contender::Native | Contender::Alone | Contender::Afield, _) => return true,
                (Contender::Dask | Contender::Parallel, _) | (_, None) => return false,
                (Contender::Distcc, Some(_)) => peers::start_distcc(self.testbed),
                (Contender::Icecc, Some(compiler)) => peers::start_icecc(self.testbed, compiler),
            };
            started
                .map(|started| daemons.extend(started))
                .map_err(|error| report.fail(&name(contender), error))
                .is_ok()
        });
        let (mut reference, mut native) = (None::<Outputs>, None);
        for (index, &line) in lines.iter().enumerate() {
            if index > 0 {
                // The session would keep its estimates of the previous link's latency and rate.
                run(&mut self.testbed.afield(&["agent", "stop", "--force"])?, None)?;
                contenders.retain(|&contender| !matches!(contender, Contender::Native | Contender::Alone));
            }
            self.testbed.set_links(line);
            let mut order = contenders.repeat(self.options.runs as usize);
            let cold = order
                .iter()
                .position(|&contender| index == 0 && contender == Contender::Afield);
            if let Some(position) = cold {
                order.insert(position, Contender::Afield);
            }
            let mut figure = Figure::new(self.workload, nodes.len(), line);
            for (position, contender) in order.into_iter().enumerate() {
                let (seconds, usage, outputs) = match self.build(contender, line, native) {
                    Ok(result) => result,
                    Err(error) if sys::termination_requested() => return Err(error),
                    Err(error) => {
                        report.fail(&name(contender), error);
                        continue;
                    }
                };

                let different = reference
                    .as_ref()
                    .map(|reference| differences(reference, &outputs));
                if let (Contender::Afield, Some([path, ..])) = (contender, different.as_deref()) {
                    report.fail(&path.to_string_lossy(), "differs from the native build");
                }
                let build = Build {
                    contender,
                    cold: cold == Some(position),
                    seconds,
                    usage,
                    outputs: outputs.len(),
                    different,
                };
                self.options.print_row(&build.row(&figure, native))?;
                figure.builds.push(build);
                if contender == Contender::Native {
                    native = median_seconds(&figure.builds, contender);
                    reference.get_or_insert(outputs);
                }
            }
            let [afield, distcc, icecc] = [Contender::Afield, Contender::Distcc, Contender::Icecc]
                .map(|contender| median_seconds(&figure.builds, contender));
            let figure = Figure {
                native,
                afield,
                distcc,
                icecc,
                ..figure
            };
            figure.print_ranges(self.options)?;
            report.figures.push(figure);
        }
        Ok(())
    }

    /// Runs one clean build, and returns its duration in seconds, the resources that it used, and its outputs.
    fn build(
        &self,
        contender: Contender,
        line: LinkProfile,
        native_seconds: Option<f64>,
    ) -> Result<(f64, Usage, Outputs), Failure> {
        let (testbed, tool) = (self.testbed, self.tree.build_tool());
        let mut command = match contender {
            Contender::Native => testbed.combined.command(tool)?,
            Contender::Afield => testbed.spread(testbed.nodes.len(), tool)?,
            _ => testbed.home.command(tool)?,
        };
        peers::configure(&mut command, testbed, line);
        let launcher = contender.programs().first().unwrap_or(&"");
        let usual = JOBS_PER_MACHINE * (testbed.nodes.len() + 1);
        let jobs = self.options.spread.jobs.map_or(usual, usize::from);
        self.tree
            .prepare(&mut command, launcher, jobs, self.options.spread.trial)?;

        // CMake's test programs are not part of the build, and not reproducible.
        let configured = self.tree.outputs()?;
        if contender == Contender::Icecc {
            std::thread::sleep(ICECC_PAUSE);
        }
        // A build that hangs must not hold up the remaining ones for long.
        let limit = native_seconds
            .map(|native| Duration::from_secs_f64(120.0 + 3.0 * native * testbed.combined.capacity.total()));
        let (seconds, mut usage) = testbed.account(|| run(&mut command, limit))?;
        // The daemons of distcc and icecream work in short-lived children, whose time cannot be told apart.
        usage.node_overhead = usage.node_overhead.filter(|_| contender == Contender::Afield);
        let mut outputs = self.tree.outputs()?;
        outputs.retain(|path, digest| configured.get(path) != Some(&*digest));
        Ok((seconds, usage, outputs))
    }
}

/// Returns the durations of the builds of `contender` in ascending order, without the one with empty caches.
pub fn warm_seconds(builds: &[Build], contender: Contender) -> Vec<f64> {
    let own = builds
        .iter()
        .filter(|build| build.contender == contender && !build.cold);
    let mut times: Vec<f64> = own.map(|build| build.seconds).collect();
    times.sort_by(f64::total_cmp);
    times
}

pub fn median_seconds(builds: &[Build], contender: Contender) -> Option<f64> {
    let times = warm_seconds(builds, contender);
    (!times.is_empty()).then(|| median(times))
}
