//! Runs the builds of `afield bench capacity`, and divides their CPU time among guests, node and home.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use afield_linux::proc;

use super::figure::{Figure, Run};
use super::serial::{self, Part, Side};
use super::timeline::Placements;
use super::{Ids, Workload};
use crate::figure::median;
use crate::spread::{Contender, ICECC_PAUSE, Tree, peers};
use crate::testbed::{Testbed, Usage, User, run};
use crate::trips::SETTLING_TIME;
use crate::{Bench, Failure, LinkProfile, repeat};

/// Time limit for distcc and icecream, per program. icecream waits for as long as the host looks busy.
const PEER_TIME_MAX: Duration = Duration::from_secs(10);

/// Each job has its own of these, and in a spread build each program is a job.
const JOB_LOCKS: [&str; 2] = ["receiving calls", "ordered calls"];

/// A project and the machines that build it.
pub struct Setup<'a> {
    pub workload: &'a Workload,
    pub tree: &'a Tree,
    pub testbed: &'a Testbed,
    pub options: &'a Bench,
    pub ids: Ids,
    pub cpus: usize,
}

/// The totals of one build.
struct Build {
    seconds: f64,
    usage: Usage,
    parts: Vec<Part>,
    placements: Placements,
}

/// The medians of a native build on the node's CPUs.
#[derive(Clone, Copy)]
pub struct NativeBuild {
    pub seconds: f64,
    pub cpu_seconds: f64,
}

impl Setup<'_> {
    /// Fills the caches, and returns the number of programs in a build.
    pub fn warm_up(&self) -> Result<usize, Failure> {
        // Programs would run at home while the node connects. The build tool is not part of a spread build.
        let node = &self.testbed.nodes[0];
        let mut connect = self
            .testbed
            .afield(&["run", "--on", &node.name, self.tree.build_tool()])?;
        connect.arg(self.idle_argument());
        run(connect.current_dir("/"), None)?;

        // The sandbox's init is the only process that has a user namespace of its own.
        let own_map = proc::read("self/uid_map")?;
        let mut maps = node
            .processes()
            .flat_map(|pid| proc::read(&format!("{pid}/uid_map")));
        let has_one_id = maps.any(|map| map != own_map && map.split_whitespace().skip(2).eq(["1"]));
        if has_one_id && self.ids == Ids::With {
            return Err(Failure::workload_command(
                "the user has no subordinate ids: install uidmap and add the user to /etc/subuid and /etc/subgid, \
                 or pass --ids without",
            ));
        }

        sleep(SETTLING_TIME);
        // These tools read files of their own, and run programs that a spread build keeps at home.
        if matches!(self.tree, Tree::Cargo { .. } | Tree::Go { .. }) {
            self.build(Run::On, 0)?;
        }
        let placements = self.build(Run::Spread, 0)?.placements;
        Ok(placements.on_node + placements.at_home)
    }

    pub fn native(&self) -> Result<NativeBuild, Failure> {
        let (node, user) = (&self.testbed.nodes[0], self.testbed.cluster.accounts.home);
        let runs = repeat(self.options.runs, || {
            let mut command = node.command_as(user, self.tree.build_tool())?;
            self.prepare(&mut command, "", self.jobs())?;
            let (seconds, usage) = self.testbed.account(|| run(&mut command, None))?;
            Ok((seconds, usage.node_cpu - usage.node_overhead.unwrap_or(0.0)))
        })?;

        let (seconds, cpu_seconds): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
        Ok(NativeBuild {
            seconds: median(seconds),
            cpu_seconds: median(cpu_seconds),
        })
    }

    /// Measures the ways to run a build of `programs` programs under afield.
    pub fn afield(&self, programs: usize) -> Result<Vec<Figure>, Failure> {
        let measure = |how| self.median(how, || self.build(how, programs));
        let mut figures = vec![measure(Run::Spread)?, measure(Run::On)?];

        let (options, has_directory) = (
            &self.options.capacity,
            matches!(self.tree, Tree::Cargo { .. } | Tree::Go { .. }),
        );
        for (how, is_wanted) in [
            (Run::Volume, options.volume && has_directory),
            (Run::Contain, options.contain),
        ] {
            if is_wanted {
                // Such jobs have their own session, whose caches are still empty.
                self.build(how, programs)?;
                figures.push(measure(how)?);
            }
        }
        Ok(figures)
    }

    /// Returns the directory for the build's outputs, if such a run has a volume.
    fn volume(&self, how: Run) -> Option<PathBuf> {
        match self.tree {
            _ if !matches!(how, Run::Volume | Run::Contain) => None,
            Tree::Cargo { build, .. } | Tree::Go { build } | Tree::CMake { build, .. } => Some(build.clone()),
            Tree::Generated(project, _) => Some(project.directory().join("objects")),
            Tree::Tests(_) => None,
        }
    }

    /// Measures distcc or icecream, with all compilations on the node. Returns `None` for other contenders, and
    /// for projects without a C compiler.
    pub fn peer(
        &self,
        peer: Contender,
        programs: usize,
        line: LinkProfile,
    ) -> Result<Option<Figure>, Failure> {
        let (testbed, node) = (self.testbed, &self.testbed.nodes[0]);
        let (how, launcher, _daemons) = match (peer, self.tree.compiler()) {
            (Contender::Distcc, Some(_)) => (Run::Distcc, "distcc", peers::start_distcc(testbed)?),
            (Contender::Icecc, Some(compiler)) => {
                (Run::Icecc, "icecc", peers::start_icecc(testbed, compiler)?)
            }
            _ => return Ok(None),
        };
        run(&mut testbed.afield(&["agent", "stop", "--force"])?, None)?;

        let build = || {
            let mut command = testbed.home.command(self.tree.build_tool())?;
            peers::configure(&mut command, testbed, line);
            command.env("DISTCC_HOSTS", node.address.to_string());
            command.env("ICECC_PREFERRED_HOST", &node.name);
            self.prepare(&mut command, launcher, 1)?;
            if peer == Contender::Icecc {
                sleep(ICECC_PAUSE);
            }

            let limit = PEER_TIME_MAX * programs as u32;
            let (seconds, mut usage) = testbed.account(|| run(&mut command, Some(limit)))?;
            usage.node_overhead = None;
            Ok(Build {
                seconds,
                usage,
                parts: Vec::new(),
                placements: all_on_node(programs),
            })
        };
        self.median(how, build).map(Some)
    }

    /// A node accepts a quarter more compilers than it has CPUs.
    fn jobs(&self) -> usize {
        (self.options.spread.jobs).map_or(self.cpus + self.cpus / 4, usize::from)
    }

    fn prepare(&self, command: &mut Command, launcher: &str, jobs: usize) -> io::Result<()> {
        let (tree, is_trial) = (self.tree, self.options.spread.trial);
        User::act(self.testbed.cluster.accounts.home, || {
            tree.prepare(command, launcher, jobs, is_trial)
        })
    }

    /// Returns an argument with which the build tool does nothing.
    fn idle_argument(&self) -> &'static str {
        match self.tree {
            Tree::Go { .. } => "version",
            _ => "--version",
        }
    }

    fn timeline(&self) -> PathBuf {
        self.testbed.cluster.directory().join("home/timeline.json")
    }

    /// Returns the command that runs the build tool, without its arguments.
    fn command(&self, how: Run) -> Result<Command, Failure> {
        let mut command = (self.testbed).afield(&["run", "--quiet", "--on", &self.testbed.nodes[0].name])?;
        match how {
            Run::Spread => command
                .args(["--spread", "--timeline"])
                .arg(self.timeline())
                .env("AFIELD_GO", self.workload.programs().join(",")),
            Run::Contain => command.arg("--contain"),
            _ => command.arg("--stay"),
        };
        if let Some(volume) = &self.volume(how) {
            command.arg("--node-volume").arg(volume).env("GOTMPDIR", volume);
            command.env("OBJECT_PREFIX", "objects/");
        }
        command.args(["--", self.tree.build_tool()]);
        Ok(command)
    }

    /// Runs one clean build under afield. Only a spread build counts its `programs` by itself.
    fn build(&self, how: Run, programs: usize) -> Result<Build, Failure> {
        let (testbed, names) = (self.testbed, self.workload.programs());
        if let Some(volume) = &self.volume(how) {
            let mut clean = testbed.afield(&["run", "--on", &testbed.nodes[0].name, "--node-volume"])?;
            clean
                .arg(volume)
                .arg("find")
                .arg(volume)
                .args(["-mindepth", "1", "-delete"]);
            run(clean.current_dir("/"), None)?;
        }
        let (mut command, mut empty_job) = (self.command(how)?, self.command(how)?);
        self.prepare(&mut command, "", self.jobs())?;
        let directory = command.get_current_dir().unwrap_or(Path::new("/"));
        empty_job.arg(self.idle_argument()).current_dir(directory);

        // The first job also pays for the changes that the cleaning has made.
        run(&mut empty_job, None)?;
        let (_, start) = serial::measure(testbed, || run(&mut empty_job, None))?;
        let ((seconds, mut parts), usage) =
            testbed.account(|| serial::measure(testbed, || run(&mut command, None)))?;
        serial::deduct(&mut parts, &start);

        let placements = match how {
            Run::Spread => Placements::read(&self.timeline(), &names)?,
            _ => all_on_node(programs),
        };
        Ok(Build {
            seconds,
            usage,
            parts,
            placements,
        })
    }

    /// Repeats `build`, and returns the run with the median overhead. Each serial part has its own median.
    fn median(&self, how: Run, build: impl Fn() -> Result<Build, Failure>) -> Result<Figure, Failure> {
        let mut figures = repeat(self.options.runs, || self.figure(how, build()?))?;
        let overhead = |figure: &Figure| figure.home_ms + figure.node_ms.unwrap_or(0.0);
        figures.sort_by(|one, other| overhead(one).total_cmp(&overhead(other)));
        let parts = serial::medians(&Vec::from_iter(figures.iter().map(|it| &it.serial_parts[..])));
        let figure = figures.swap_remove(figures.len() / 2);

        let fills = |busiest: &Part| figure.guests_ms / busiest.ms;
        Ok(Figure {
            projected_fills: parts.first().map(fills),
            projected_node_fills: parts.iter().find(|part| part.side == Side::Node).map(fills),
            serial_parts: parts,
            ..figure
        })
    }

    fn figure(&self, how: Run, mut build: Build) -> Result<Figure, Failure> {
        let (usage, placements) = (build.usage, build.placements);
        if placements.on_node == 0 {
            return Err(Failure::workload_command(
                "no program ran on the node: give it fewer CPUs than the host has, or wait until the host is idle",
            ));
        }

        let programs = placements.on_node as f64;
        let ms = |seconds: f64| seconds * 1e3 / programs;
        let guests = usage.node_cpu - usage.node_overhead.unwrap_or(0.0);
        let home = usage.home_cpu - placements.others_cpu;
        build
            .parts
            .retain(|part| how != Run::Spread || !JOB_LOCKS.contains(&&*part.name));
        build.parts.iter_mut().for_each(|part| part.ms /= programs);
        Ok(Figure {
            tool: self.workload.tool,
            run: how,
            ids: usage.node_overhead.map(|_| self.ids),
            node_cpus: self.cpus,
            programs: placements.on_node,
            programs_at_home: placements.at_home,
            native_ms: None,
            guests_ms: ms(guests),
            node_ms: usage.node_overhead.map(ms),
            home_ms: ms(home - placements.tool_cpu),
            tool_ms: (how == Run::Spread).then(|| ms(placements.tool_cpu)),
            projected_fills: None,
            projected_node_fills: None,
            projected_feeds: guests / home,
            serial_parts: build.parts,
            seconds: build.seconds,
            busy_cpus: guests / build.seconds,
            native_seconds: None,
        })
    }
}

fn all_on_node(programs: usize) -> Placements {
    Placements {
        on_node: programs,
        ..Placements::default()
    }
}
