//! Submits a detached job: chooses its node and its name, and takes the snapshot.

pub mod waiting;

use std::ffi::OsString;
use std::io::{self, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_link::devices::{DeviceRequest, Gpus};
use afield_link::resources::NodeDirectory;
use afield_pause_points::PausePoint;
use afield_proto::place::{NamedNode, Place};
use afield_proto::{print_notice, progress, text};
use afield_snapshot::calls::{Accepted, Submit};
use afield_snapshot::jobs::{Job, Launch, Scope, SnapshotState, Status};
use afield_snapshot::tree::now_ns;
use afield_snapshot::{Id, KERNEL_DIRECTORIES, RawPath};
use afield_submissions::capture::{Capture, Progress};
use afield_submissions::client::{Client, Patience};
use afield_submissions::records::{Record, origin};
use afield_submissions::selection::{Omission, Request};
use afield_text::{shell_word, shown_path};
use afield_view::View;
use rustix::process::Resource;

use super::plan::Plan;
use super::start::NODE_VARIABLE;
use crate::cli::Run;
use crate::cli::detach::{self, DetachOptions};
use crate::config::{Settings, Source};
use crate::detached::{self, Listed};
use crate::failure::{Failure, about, at};
use crate::output::output;
use crate::project::{Checkout, proposal};
use crate::sys::process::open_standard_descriptors;

/// Tells a detached job its name.
const JOB_VARIABLE: &str = "AFIELD_JOB";

/// How long one of several nodes may take to answer.
const CHOICE_TIME_MAX: Duration = Duration::from_secs(15);

/// Maximum length of the command that `afield ps` shows.
const COMMAND_CHARACTERS_MAX: usize = 512;

/// Maximum number of large directories that are named.
const OMISSIONS_MAX: usize = 5;

/// Returns whether this process belongs to a detached job, and fails if it then asks for another job than that.
pub fn is_within_job(arguments: &Run) -> Result<bool, Failure> {
    let Some(node) = std::env::var_os(JOB_VARIABLE).and(std::env::var(NODE_VARIABLE).ok()) else {
        return Ok(false);
    };
    let is_elsewhere = arguments
        .on
        .as_ref()
        .is_some_and(|on| !on.split(',').any(|name| name == "any" || name == node));
    if is_elsewhere || arguments.detach.detach || arguments.view != Default::default() {
        bail!(
            "this command is part of a detached job on {node}, which cannot start other jobs: run it from home, or without options"
        );
    }
    Ok(true)
}

pub fn submit(plan: &Plan, arguments: &Run) -> Result<u8, Failure> {
    let (options, has_private_tmp) = (
        &arguments.detach,
        arguments.view.private_tmp || plan.settings.layers.private_tmp,
    );
    open_standard_descriptors();
    check(plan, has_private_tmp)?;
    let (settings, nodes) = (&plan.settings, candidates(plan)?);
    let records = detached::records(settings);
    let turn = progress::during(|| "waiting for another submission".to_owned(), || records.lock())?;

    let is_choice = nodes.len() > 1;
    let mut ranked = connect(settings, &nodes)?;
    let jobs = detached::list(settings, None)?;
    let job = Job {
        id: Id::random().map_err(Failure::io)?,
        name: name(options.name.as_deref(), plan, &jobs)?,
        command: Vec::from_iter(plan.command.iter().map(|it| it.to_string_lossy()))
            .join(" ")
            .chars()
            .take(COMMAND_CHARACTERS_MAX)
            .collect(),
        submitted_ns: now_ns(),
        priority: plan.queue,
        volumes: Vec::new(),
    };

    // A node may lack the GPUs. After any other failure the job may have started, so it must not go to a second one.
    let submitted = loop {
        let (node, client, status) = ranked.remove(0);
        match Submission::prepare(plan, options, &node, client)?.send(job.clone(), &status) {
            Err(Sending::Refused(failure)) if !ranked.is_empty() => tracing::debug!("{failure}"),
            Err(Sending::Refused(failure) | Sending::Failed(failure)) => return Err(failure),
            Ok(submitted) => break submitted,
        }
    };
    drop(turn);

    if options.name.is_none() {
        output(&format!("{}\n", job.name))?;
    }
    if !plan.reports.quiet {
        submitted.announce(is_choice, &jobs);
    }
    waiting::until_independent(&submitted, plan.reports.quiet).map(|()| 0)
}

fn check(plan: &Plan, has_private_tmp: bool) -> Result<(), Failure> {
    let layers = View {
        devices: DeviceRequest::default(),
        resources: Default::default(),
        ..plan.view.clone()
    };
    if !layers.is_plain() || has_private_tmp {
        bail!(
            "a detached job cannot have layers such as --hide, --read-only, --scratch, --private-tmp or --no-network: remove them from the options and \
             from [layers] in the configuration, or run the job without --detach"
        );
    }

    let has_own_programs = !plan.view.devices.is_empty()
        || plan.gpus.is_some()
        || !plan.needs.on_node(&[])?.directories.is_empty();
    let (program, search) = (&plan.command[0], std::env::var_os("PATH"));
    if !has_own_programs
        && plan
            .settings
            .saved_directories(&plan.settings.on.value)
            .is_empty()
    {
        let found =
            afield_deputy::run::program::find(program.as_bytes(), search.as_deref().map(OsStrExt::as_bytes));
        found.map_err(|error| Failure {
            message: error.to_string(),
            code: error.status() as u8,
        })?;
    }

    // A loop over the lines of a file has read from it already.
    let input = io::stdin().as_fd().try_clone_to_owned().map(std::fs::File::from);
    if input.is_ok_and(|mut it| {
        it.metadata().is_ok_and(|it| it.is_file() && it.len() > 0)
            && it.stream_position().is_ok_and(|it| it == 0)
    }) {
        print_notice("a detached job has no standard input; to give it a file, run `sh -c 'COMMAND < FILE'`");
    }
    Ok(())
}

/// Returns the nodes that may take the job.
fn candidates(plan: &Plan) -> Result<Vec<NamedNode>, Failure> {
    let settings = &plan.settings;
    let mut nodes = match settings.on.source {
        Source::Default => settings.places(&[])?,
        _ if settings.is_choice() => settings.any_places()?,
        _ => settings.target_nodes()?,
    };
    let named = nodes
        .first()
        .map(|it| it.name.clone())
        .filter(|_| nodes.len() == 1);
    nodes.retain(|it| matches!(it.place, Place::Ssh(..)) && settings.grant(&it.place).is_none());

    match named {
        _ if nodes.is_empty() => Err(failure!(
            "{}: only your own ssh accounts take detached jobs, and not with `restrict`; add one with `afield node add USER@HOST`, \
             and name it with `--on`",
            named.map_or("no node can take this job".to_owned(), |name| format!(
                "node {name} cannot take this job"
            ))
        )),
        _ if settings.on.source == Source::Default
            && plan.queue.is_none()
            && plan.view.devices.is_empty() =>
        {
            Err(failure!(
                "a detached job needs a node: name one with `--on NODE`, or use `--on any`"
            ))
        }
        _ => Ok(nodes),
    }
}

/// Returns those of the nodes that answer, the one with the fewest jobs for each CPU first.
fn connect(settings: &Settings, nodes: &[NamedNode]) -> Result<Vec<(NamedNode, Client, Status)>, Failure> {
    let is_choice = nodes.len() > 1;
    let reach = |node: &NamedNode| -> Result<_, Failure> {
        let Place::Ssh(url, _) = &node.place else {
            bail!("node {} is not reached by ssh", node.name);
        };
        let records = detached::records(settings).node(&node.name, url);
        records.create()?;
        let patience = if is_choice {
            Patience::Brief(CHOICE_TIME_MAX)
        } else {
            Patience::Normal
        };
        let status = detached::client(settings, &records, patience).connect()?;
        Ok((
            node.clone(),
            detached::client(settings, &records, Patience::Normal),
            status,
        ))
    };

    let mut ranked = Vec::new();
    let reached = progress::during(|| "logging in".to_owned(), || detached::for_all(nodes, reach));
    for result in reached {
        match result {
            Ok(node) => ranked.push(node),
            Err(failure) if is_choice => print_notice(format!("leaving out {failure}")),
            Err(failure) => return Err(failure),
        }
    }
    if ranked.is_empty() {
        bail!("no node answers (see `afield nodes`)");
    }

    let load = |status: &Status| {
        let unfinished = status
            .snapshots
            .iter()
            .flat_map(|it| &it.jobs)
            .filter(|it| it.end.is_none());
        (unfinished.count() as f64 + 1.0) / f64::from(status.cpus.max(1))
    };
    ranked.sort_by(|one, other| load(&one.2).total_cmp(&load(&other.2)));
    Ok(ranked)
}

/// Returns the `given` name if it is free, or makes one from the script or the program.
fn name(given: Option<&str>, plan: &Plan, jobs: &[Listed]) -> Result<String, Failure> {
    if let Some(name) = given {
        return match jobs
            .iter()
            .find(|it| it.name == name && (it.is_open() || it.snapshot.is_running()))
        {
            Some(job) => Err(failure!(
                "the job {name} is {} on {}: choose another name, or first get its results with `afield attach {}`",
                job.condition(),
                job.node.name,
                job.word()
            )),
            None => Ok(name.to_owned()),
        };
    }

    let script = plan.command[1..]
        .iter()
        .find(|word| Path::new(word).extension().is_some() && Path::new(word).is_file());
    let stem = Path::new(script.unwrap_or(&plan.command[0]))
        .file_prefix()
        .unwrap_or_default()
        .to_string_lossy();
    let stem = detach::name(&String::from_iter(stem.chars().take(16))).unwrap_or("job".to_owned());
    let number = |job: &Listed| {
        job.name
            .strip_prefix(&stem)?
            .strip_prefix('-')?
            .parse::<u32>()
            .ok()
    };
    Ok(format!(
        "{stem}-{}",
        u64::from(jobs.iter().filter_map(number).max().unwrap_or(0)) + 1
    ))
}

enum Sending {
    /// The node has not taken the job.
    Refused(Failure),
    Failed(Failure),
}

impl From<afield_submissions::Error> for Sending {
    fn from(error: afield_submissions::Error) -> Self {
        match error {
            afield_submissions::Error::Refused { .. } => Self::Refused(error.into()),
            error => Self::Failed(error.into()),
        }
    }
}

/// A job that is ready for one node.
struct Submission<'a> {
    plan: &'a Plan,
    client: Client,
    request: Request,
    launch: Launch,
    builds: Vec<RawPath>,
}

pub struct Submitted {
    client: Client,
    request: Request,
    job: Job,
    snapshot: SnapshotState,
    /// Empty if the job has joined an earlier snapshot.
    omissions: Vec<Omission>,
    /// The change that has kept it from joining one.
    difference: Option<RawPath>,
    /// Whether other jobs were waiting in the node's queue.
    is_behind: bool,
}

impl<'a> Submission<'a> {
    fn prepare(
        plan: &'a Plan,
        options: &DetachOptions,
        node: &NamedNode,
        client: Client,
    ) -> Result<Self, Failure> {
        let base = &plan.needs.base;
        let directory = std::env::current_dir().map_err(about("working directory"))?;
        let home = base
            .home
            .as_ref()
            .and_then(|it| it.canonicalize().ok())
            .unwrap_or("/".into());
        let checkout = Checkout::containing(&directory)
            .map(|it| it.root)
            .filter(|it| !home.starts_with(it));
        let project = plan.project.clone().or(checkout).unwrap_or(directory.clone());
        if project.parent().is_none() || KERNEL_DIRECTORIES.iter().any(|it| directory.starts_with(it)) {
            bail!(
                "a detached job cannot have its results in {}: start it in your project's directory",
                directory.display()
            );
        }

        let mut view = View::default();
        plan.needs
            .add_to(&mut view, plan.settings.saved_directories(&node.name))?;
        let mut directories = view.resources.directories;
        let covered = Vec::from_iter(directories.iter().map(|it| it.target().to_owned()));
        let builds = proposal::build_directories(&project, &covered);
        let is_build = |it: &mut NodeDirectory| it.source.is_none() && builds.contains(&it.target());
        let builds = directories
            .extract_if(.., is_build)
            .map(|it| it.target.into())
            .collect();

        let sent = |path: &PathBuf| {
            base.expand(path)
                .canonicalize()
                .map_err(about(format!("--send {}", path.display())))
        };
        let request = Request {
            is_declared: plan.project.is_some(),
            environments: proposal::environments(&project),
            command: plan.command.clone(),
            sent: options.send.iter().map(sent).collect::<Result<_, _>>()?,
            directory,
            project,
            home,
            covered,
        };
        Ok(Self {
            launch: launch(plan, node, &request, directories)?,
            plan,
            client,
            request,
            builds,
        })
    }

    fn send(mut self, mut job: Job, before: &Status) -> Result<Submitted, Sending> {
        let (node, project) = (&self.client.node, &self.request.project);
        let is_busy = |it: &SnapshotState| {
            it.is_running()
                && node
                    .record(it.id)
                    .is_ok_and(|it| it.is_some_and(|it| *it.project == *project))
        };
        if self.has_volumes() && !before.snapshots.iter().any(is_busy) {
            self.prepare_volumes().map_err(Sending::Failed)?;
        }

        let volumes = self.launch.directories.iter().filter(|it| it.source.is_none());
        job.volumes = volumes.map(|it| it.target.clone().into()).collect();
        self.launch
            .environment
            .push(format!("{JOB_VARIABLE}={}", job.name).into());
        let record = Record {
            origin: origin(),
            project: project.into(),
            builds: proposal::output_directories(project)
                .into_iter()
                .map(Into::into)
                .collect(),
            sent: self.request.sent.iter().map(Into::into).collect(),
            downloads: self.plan.download.clone(),
        };
        let scope = Scope {
            project: project.into(),
            origin: origin(),
            builds: self.builds.clone(),
            protocol: afield_link::PROTOCOL,
        };

        let (progress, candidate) = (
            Progress::default(),
            Id::random().map_err(|error| Sending::Failed(Failure::io(error)))?,
        );
        let submit = || {
            let mut capture = Capture::take(&self.request, node, &progress)?;
            node.add_record(candidate, &record)?;
            let submitted = capture.deliver(&self.client, &progress, |blobs, root| {
                PausePoint::CommandSubmit.reach();
                self.client.submit(Submit {
                    blobs,
                    candidate,
                    scope: scope.clone(),
                    root: root.clone(),
                    job: job.clone(),
                    launch: self.launch.clone(),
                })
            });
            submitted.map(|submitted| (submitted, capture.omissions))
        };
        let submitted = progress::during(|| describe(&progress), submit);
        if let Err(afield_submissions::Error::Refused { .. }) = submitted {
            node.forget(candidate)?;
        }

        let (
            Accepted {
                snapshot: id,
                difference,
                status,
            },
            mut omissions,
        ) = submitted?;
        if id != candidate {
            // Home may have lost the record of that snapshot.
            if node.record(id)?.is_none() {
                node.add_record(id, &record)?;
            }
            node.forget(candidate)?;
            omissions.clear();
        }
        let is_waiting = |it: &afield_snapshot::jobs::JobState| it.started_ms.is_none() && it.end.is_none();
        Ok(Submitted {
            snapshot: status
                .snapshot(id)
                .cloned()
                .ok_or_else(|| self.client.failure("it does not list the job that it has taken"))?,
            is_behind: before.snapshots.iter().flat_map(|it| &it.jobs).any(is_waiting),
            client: self.client,
            request: self.request,
            job,
            omissions,
            difference,
        })
    }

    fn has_volumes(&self) -> bool {
        !self.builds.is_empty() || self.launch.directories.iter().any(|it| it.source.is_none())
    }

    /// Runs an ordinary job first. It fills new volumes, and notices a clean at home or another project at this path.
    fn prepare_volumes(&self) -> Result<(), Failure> {
        let plan = self.plan;
        let given = plan
            .layers
            .resources
            .node_volume
            .iter()
            .filter(|it| !plan.project_volumes.contains(it));
        let mut command = Command::new("/proc/self/exe");
        command
            .args(["run", "--quiet", "--on", &self.client.node.name])
            .args(plan.settings.options.path_arguments());
        command.args(plan.project.is_none().then_some("--no-project"));
        command.args(given.flat_map(|path| [OsString::from("--node-volume"), path.into()]));

        match command
            .args(["--", "/bin/sh", "-c", ":"])
            .status()
            .map_err(at("/proc/self/exe".as_ref()))?
        {
            status if status.success() => Ok(()),
            _ => Err(failure!(
                "the job was not submitted, because its volumes could not be prepared"
            )),
        }
    }
}

fn launch(
    plan: &Plan,
    node: &NamedNode,
    request: &Request,
    directories: Vec<NodeDirectory>,
) -> Result<Launch, Failure> {
    let mut devices = plan.view.devices.clone();
    match (plan.gpus, plan.queue) {
        (Some(Gpus::All), Some(_)) => devices.gpus = Some(Gpus::Count(1)),
        (Some(gpus), queue) => (devices.gpus, devices.is_optional) = (Some(gpus), queue.is_none()),
        (None, _) => {}
    }

    let variables = std::env::vars_os().filter(|(name, _)| name != NODE_VARIABLE);
    let mut environment =
        Vec::from_iter(variables.map(|(name, value)| [name, value].join("=".as_ref()).into_vec()));
    environment.push(format!("{NODE_VARIABLE}={}", node.name).into());
    // Python holds back what it prints to a pipe, so `afield attach` would show nothing for hours.
    environment.extend(
        std::env::var_os("PYTHONUNBUFFERED")
            .is_none()
            .then(|| b"PYTHONUNBUFFERED=1".into()),
    );

    let temporary = std::env::var_os("TMPDIR").and_then(|it| Path::new(&it).canonicalize().ok());
    Ok(Launch {
        arguments: plan.command.clone(),
        environment,
        directory: request.directory.as_path().into(),
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        umask: afield_home_sys::process::umask(),
        nice: rustix::process::getpriority_process(None).map_err(|errno| Failure::io(errno.into()))?,
        limits: [Resource::Nofile, Resource::Stack].map(|it| rustix::process::getrlimit(it).current),
        keeps_tmpdir: temporary.is_some_and(|it| it.starts_with(&request.project) && it != request.project),
        devices,
        directories,
        options: node.place.options().to_owned(),
    })
}

fn describe(progress: &Progress) -> String {
    match [&progress.unhashed, &progress.unsent].map(|it| it.load(Ordering::Relaxed)) {
        [0, 0] => "taking a snapshot".to_owned(),
        [0, unsent] => format!("sending the project: {} left", text::bytes(unsent)),
        [unhashed, _] => format!("taking a snapshot: {} left to read", text::bytes(unhashed)),
    }
}

impl Submitted {
    fn announce(&self, is_choice: bool, earlier: &[Listed]) {
        let (name, node) = (&self.job.name, &self.client.node.name);
        let verb = if self.job.priority.is_some() {
            "is queued"
        } else {
            "runs"
        };
        let shared = match self.snapshot.jobs.len().saturating_sub(1) {
            0 => String::new(),
            count => format!(
                ", and shares its files with {}",
                afield_text::counted(count, "other job", "other jobs")
            ),
        };
        print_notice(format!(
            "the job {name} {verb} on {node}{shared}; `afield attach {}` shows its output",
            shell_word(name.as_ref())
        ));

        if let Some(path) = &self.difference {
            print_notice(format!(
                "it does not share its files with the project's earlier jobs there, because {} has changed since",
                shown_path(path)
            ));
        }
        if earlier.iter().any(|it| it.name == *name && it.snapshot.has_layer) {
            print_notice(format!(
                "the earlier job of that name still has changes on its node, and is now {name}{}1",
                detached::OLDER
            ));
        }
        if is_choice && self.snapshot.jobs.len() == 1 {
            print_notice(format!(
                "each node has its own files, so the jobs on {node} do not see what those on other nodes write"
            ));
        }

        let shown = |it: &Omission| {
            let path = it.path.strip_prefix(&self.request.directory).unwrap_or(&it.path);
            let bound = if it.is_estimate { "over " } else { "" };
            format!("{} ({bound}{})", shown_path(path), text::bytes(it.bytes))
        };
        if !self.omissions.is_empty() {
            let more = if self.omissions.len() > OMISSIONS_MAX {
                " and others"
            } else {
                ""
            };
            print_notice(format!(
                "these stay here, so a job that reads them waits while this machine sleeps: {}{more}; `--send PATH` sends one",
                Vec::from_iter(self.omissions.iter().take(OMISSIONS_MAX).map(shown)).join(", ")
            ));
        }
    }
}
