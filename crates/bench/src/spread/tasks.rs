//! Runs Python tasks natively, under afield, with Dask and with GNU parallel. The programs are in `tasks.py`.
//!
//! Each run begins with only a node's daemon or sshd listening, so its time includes connecting and starting workers.

use std::fs;
use std::num::NonZeroU64;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::builds::{Build, Contender, HEAD, median_seconds};
use super::{Figure, Link, Report, Workload, name, peers};
use crate::testbed::{Capacity, Jobs, Testbed, Usage, run};
use crate::{Bench, Failure, LinkProfile, sys};

const PYTHON: &str = "python3";

/// The machines, and the size of the work.
struct Setup<'a> {
    testbed: &'a Testbed,
    workers: usize,
    tasks: usize,
    /// Loop iterations per task.
    steps: u64,
}

pub(super) fn measure(
    workload: Workload,
    line: Option<LinkProfile>,
    options: &Bench,
    report: &mut Report,
) -> Result<(), Failure> {
    let suitable: &[Contender] = match workload {
        Workload::Heap => &[Contender::Afield],
        Workload::Convert | Workload::Rounds | Workload::Short => &[Contender::Native, Contender::Afield],
        _ => &[
            Contender::Native,
            Contender::Afield,
            Contender::Dask,
            Contender::Parallel,
        ],
    };
    let contenders = Contender::select(suitable, &options.spread.contenders)?;

    let nodes = options.nodes.map_or(1, |nodes| nodes as usize);
    let line = line.unwrap_or(LinkProfile {
        rate: NonZeroU64::new(125_000_000),
        ..Link::Fast.profile()
    });
    let testbed = &Testbed::start(&Capacity::pinned(nodes)?, true)?;
    testbed.set_links(line);
    let needs_ssh = contenders
        .iter()
        .any(|contender| matches!(contender, Contender::Dask | Contender::Parallel));
    let _daemons = needs_ssh.then(|| peers::start_sshd(testbed)).transpose()?;

    let setup = Setup::new(testbed, workload, options)?;
    options.print_row(&format!(
        "\n{}: {} workers, home has 1 CPU, nodes {nodes} x {:.2}\n{HEAD}",
        name(workload),
        setup.workers,
        testbed.nodes[0].capacity.total()
    ))?;

    let mut figure = Figure::new(workload, nodes, line);
    for contender in contenders.repeat(options.runs as usize) {
        let result = match workload {
            Workload::Heap => setup.move_workers(if options.spread.trial { "8" } else { "200" }),
            _ => setup.compute(workload, contender),
        };
        match result {
            Ok((seconds, mut usage)) => {
                usage.node_overhead.take_if(|_| contender != Contender::Afield);
                let build = Build {
                    contender,
                    cold: false,
                    seconds,
                    usage,
                    outputs: setup.tasks,
                    different: None,
                };
                options.print_row(&build.row(&figure, median_seconds(&figure.builds, Contender::Native)))?;
                figure.builds.push(build);
            }
            Err(error) if sys::termination_requested() => return Err(error),
            Err(error) => report.fail(&name(contender), error),
        }

        if contender == Contender::Afield {
            run(&mut testbed.afield(&["agent", "stop", "--force"])?, None)?;
        }
    }

    [figure.native, figure.afield, figure.dask, figure.parallel] = [
        Contender::Native,
        Contender::Afield,
        Contender::Dask,
        Contender::Parallel,
    ]
    .map(|contender| median_seconds(&figure.builds, contender));
    figure.print_ranges(options)?;
    report.figures.push(figure);
    Ok(())
}

impl<'a> Setup<'a> {
    fn new(testbed: &'a Testbed, workload: Workload, options: &Bench) -> Result<Self, Failure> {
        let workers = match workload {
            Workload::Heap if !options.spread.trial => 32,
            _ => testbed.nodes.len() + 1,
        };
        let workers = options.spread.jobs.map_or(workers, usize::from);
        let (tasks, task_seconds) = match workload {
            _ if options.spread.trial => (2 * workers, 0.001),
            Workload::Heap => (workers, 0.0),
            Workload::Short => (10_000, 0.001),
            _ => ((60.0 * testbed.combined.capacity.total()) as usize, 0.5),
        };
        let mut setup = Self {
            testbed,
            workers,
            tasks,
            steps: 5_000_000,
        };

        fs::write(
            testbed.cluster.directory().join("tasks.py"),
            include_str!("tasks.py"),
        )?;
        let printed = setup
            .script(testbed.home.command(PYTHON)?, &["calibrate"])
            .stderr(Stdio::inherit())
            .output()?;
        let rate: f64 = String::from_utf8_lossy(&printed.stdout)
            .trim()
            .parse()
            .map_err(Failure::workload_command)?;
        setup.steps = (rate * task_seconds) as u64;

        if workload == Workload::Convert {
            run(
                &mut setup.script(testbed.home.command(PYTHON)?, &["write_inputs"]),
                None,
            )?;
        }
        Ok(setup)
    }

    fn script(&self, mut python: Command, arguments: &[&str]) -> Command {
        let machines = std::iter::once(&self.testbed.home).chain(&self.testbed.nodes);
        let hosts: Vec<_> = machines.map(|machine| machine.address.to_string()).collect();

        python
            .arg("tasks.py")
            .args(arguments)
            .current_dir(self.testbed.cluster.directory())
            .env("PARALLEL_HOME", self.testbed.cluster.directory())
            .env("BENCH_HOSTS", hosts.join(" "))
            .env("BENCH_WORKERS", self.workers.to_string())
            .env("BENCH_TASKS", self.tasks.to_string())
            .env("BENCH_STEPS", self.steps.to_string());
        python
    }

    fn compute(&self, workload: Workload, contender: Contender) -> Result<(f64, Usage), Failure> {
        let testbed = self.testbed;
        // Short tasks cannot gain from a node, so they are compared with home alone.
        let (function, baseline) = match workload {
            Workload::Short => (name(Workload::Pool), &testbed.home),
            _ => (name(workload), &testbed.combined),
        };

        let mut command = match contender {
            Contender::Native => self.script(baseline.command(PYTHON)?, &[&function]),
            Contender::Afield => self.script(testbed.spread(testbed.nodes.len(), PYTHON)?, &[&function]),
            peer => self.script(testbed.home.command(PYTHON)?, &[&name(peer), &function]),
        };
        Ok(testbed.account(|| run(&mut command, Some(Duration::from_mins(3))))?)
    }

    /// Moves workers with a common heap to the first node. The moves are requested, because the balancer would send
    /// only as many workers as the simulated node has CPUs.
    fn move_workers(&self, mebibytes: &str) -> Result<(f64, Usage), Failure> {
        let testbed = self.testbed;
        let mut job = Jobs::new()?;
        job.spawn(&mut self.script(testbed.spread(1, PYTHON)?, &["heap", mebibytes]))?;
        job.await_ready(1)?;

        let pids = fs::read_to_string(testbed.cluster.directory().join("pids"))?;
        let commands = pids
            .split_whitespace()
            .map(|pid| testbed.afield(&["move", pid, &testbed.nodes[0].name]));
        let mut commands = commands.collect::<Result<Vec<_>, _>>()?;
        let measured = testbed.account(|| {
            let (start, mut moves) = (Instant::now(), Jobs::new()?);
            commands.iter_mut().try_for_each(|command| moves.spawn(command))?;
            moves.finish().map(|_| start.elapsed().as_secs_f64())
        })?;

        job.finish()?;
        Ok(measured)
    }
}
