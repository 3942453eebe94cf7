//! The `afield checkpoint` and `afield restore` commands.

use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_checkpoint::Checkpoint;
use afield_checkpoint::restore::{self, Pids, Resumption};
use afield_home_sys::{proc, process};
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_proto::checkpoint::{self as requests, SaveRequest, Schedule};
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::Progress;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::{bytes, span};
use afield_text::counted;

use crate::cli::checkpoint as cli;
use crate::config::{Options, Settings, absolute};
use crate::contact::{Agent, Need, choice};
use crate::failure::Failure;
use crate::job::periodic::{failure, file_stem, schedule, start_agent};
use crate::job::retry::NO_NODE;
use crate::output::{output, show_progress};

/// Maximum time that `afield checkpoint --exit` waits for each saved process to exit after being killed.
const EXIT_TIME_MAX: Duration = Duration::from_secs(10);

/// Redirects an afield command to a process that was restored from a checkpoint.
///
/// `pid` may name the restored process or its `afield restore` command. Other pids are left unchanged. Returns
/// the restored process's own pid, and settings that select the agent that serves the process.
///
/// If the restored process has its own namespaces, this function forks and returns only in a child inside
/// them.
pub fn follow(pid: Pid, mut settings: Settings) -> Result<(Pid, Settings), Failure> {
    let (inner, runtime) = restore::enter(pid, &settings.runtime()).map_err(failure)?;
    settings
        .runtime_dir
        .set("--runtime-dir", runtime.map(|it| it.path().to_owned()));
    Ok((inner, settings))
}

/// Writes a checkpoint of a process.
pub fn checkpoint(choice: &cli::Checkpoint, settings: &Settings) -> Result<(), Failure> {
    let (shown, directory) = (choice.pid, absolute("."));
    let outer = settings.runtime();
    let (pid, runtime) = restore::enter(shown, &outer).map_err(failure)?;
    let runtime = runtime.unwrap_or_else(|| afield_proto::agents::of_pid(&outer, pid));
    let name = proc::bytes(&format!("{pid}/comm")).map_err(|error| match error.kind() {
        std::io::ErrorKind::PermissionDenied => failure(format!("/proc/{pid}/comm: {error}")),
        _ => failure(format!("there is no process {shown}")),
    })?;
    let stem = file_stem(&String::from_utf8_lossy(&name));
    let default = format!("{stem}-{shown}.checkpoint");
    let file = match &choice.output {
        Some(path) if path == Path::new("-") => {
            bail!("a checkpoint cannot be written to standard output; name a file");
        }
        Some(path) if directory.join(path).is_dir() => path.join(default),
        path => path.clone().unwrap_or_else(|| default.into()),
    };
    let request = SaveRequest {
        pid,
        file: directory.join(&file).into(),
        tree: !choice.no_tree,
        exit: choice.exit,
    };
    let show = |progress| match progress {
        Progress::Copying(count) => show_progress(&format!("{shown}: {} of memory", bytes(count))),
        Progress::Waiting(why) => show_progress(&format!("{shown}: waiting: {why}")),
        _ => {}
    };
    let saved = requests::save(&start_agent(&runtime, settings)?, request, show);
    show_progress("");
    let saved = saved.map_err(|error| failure(format!("cannot checkpoint process {shown}: {error}")))?;
    saved.losses.iter().for_each(afield_proto::print_notice);
    let others = match saved.pids.len() {
        0 | 1 => String::new(),
        count => format!(" and {}", counted(count - 1, "other process", "other processes")),
    };
    let (memory, size, pause) = (
        bytes(saved.memory_bytes),
        bytes(saved.file_bytes),
        span(saved.pause),
    );
    output(&format!(
        "saved {shown}{others} to {}: {memory} copied, {size} on disk, paused for {pause}\n",
        file.display()
    ))?;
    // A restore that follows must find their ports and locks free.
    for &pid in saved.pids.iter().filter(|_| choice.exit) {
        if afield_linux::pidfd::open(pid).is_ok_and(|it| !process::ends_within(it, EXIT_TIME_MAX)) {
            return Err(failure(format!(
                "process {pid} is saved and killed, but has not exited yet; wait for that before restoring it"
            )));
        }
    }
    Ok(())
}

fn root_name(checkpoint: &Checkpoint) -> String {
    let root = checkpoint
        .state
        .processes
        .iter()
        .find(|process| process.pid == checkpoint.state.root);
    presentable(&String::from_utf8_lossy(root.map_or(&[], |root| root.name())))
}

/// Turns this process into the one saved in a checkpoint. Returns only on failure.
pub fn restore(choice: &cli::Restore, settings: &Settings) -> Result<(), Failure> {
    crate::apparmor::use_exempt_copy();
    let mut nodes = settings.target_nodes()?;
    nodes.truncate(1);
    let checkpoint = Checkpoint::open(&choice.file).map_err(failure)?;
    if nodes.is_empty()
        && !choice.force
        && let Some(why) = restore::node_needed(&checkpoint)
    {
        afield_proto::print_notice(format!(
            "{why}; using the embedded node (`--force` prevents that)"
        ));
        nodes.push(NamedNode::embedded());
    }

    afield_linux::features::check_home()
        .and(afield_linux::features::check_loader())
        .map_err(Failure::internal)?;
    let how = restore::Options {
        file: absolute(choice.file.clone()),
        nodes,
        force: choice.force,
        pids: match (choice.keep_pids, choice.new_pid) {
            (true, _) => Pids::Former,
            (_, true) => Pids::New,
            _ => Pids::PreferFormer,
        },
        keep_files: choice.keep_files,
        store: settings.store(),
        runtime: settings.runtime(),
        agent_arguments: settings.options.agent_arguments(),
        schedule: schedule(&choice.periodic, &root_name(&checkpoint), settings)?,
        resumption: None,
    };

    let failed = |error| failure(format!("cannot restore {}: {error}", choice.file.display()));
    if choice.dry_run {
        return output(&restore::dry_run(checkpoint, &how).map_err(failed)?);
    }

    Agent::of(settings).log_in(&how.nodes, Need::Required)?;
    let Err(error) = restore::restore(checkpoint, how);
    Err(failed(error))
}

/// Resumes a job from its last periodic checkpoint, after its node or the agent has failed. Returns only on
/// error.
///
/// Must run in the process that was the job's first deputy.
pub fn resume(choice: &cli::ResumeJob, mut options: Options) -> Result<(), Failure> {
    let why = &choice.reason;
    let failed = |error: &dyn std::fmt::Display| failure(format!("{why}; cannot resume the job: {error}"));
    let mut resumption = Resumption::begin(choice.stderr).map_err(|error| failed(&error))?;
    let (pid, runtime) = (
        Pid::current(),
        RuntimeDir::at(options.runtime_dir.clone().unwrap_or_default()),
    );
    // The agent may have died.
    let is_input_unread = requests::schedule(&runtime, pid, None).unwrap_or(false);
    let schedule = Schedule::take(&requests::resume_file(&runtime, pid)).map_err(|error| failed(&error))?;
    let file = PathBuf::from(&schedule.file);
    let checkpoint = Checkpoint::open(&file).map_err(|error| failed(&error))?;
    options.config = schedule.config.clone().map(Into::into);
    // Home needs neither a valid configuration nor the agent.
    let settings = Settings::load(&options).ok();
    let usable = settings
        .as_ref()
        .and_then(|it| usable_nodes(&runtime, schedule.node.as_ref(), it).ok());
    let mut nodes = usable.unwrap_or_default();
    let avoids_home = (schedule.node.as_ref()).is_some_and(|node| node.place != Place::Embedded)
        && settings.is_some_and(|settings| !settings.scheduling.compute_at_home.value);
    if avoids_home {
        nodes.retain(|node| node.place != Place::Embedded);
    }
    if avoids_home && nodes.is_empty() {
        return Err(failed(&format!(
            "{}; `afield restore --on NODE {}` resumes it later",
            NO_NODE,
            file.display()
        )));
    }
    if !avoids_home && checkpoint.state.home_needed().is_some() {
        nodes.clear();
    }
    if nodes.is_empty() && restore::node_needed(&checkpoint).is_some() {
        nodes.push(NamedNode::embedded());
    }

    let repeated = Duration::from_micros(requests::now_us().saturating_sub(checkpoint.state.taken_us));
    resumption.has_read_input = !is_input_unread;
    let is_lost = |node: &NamedNode| {
        schedule
            .node
            .as_ref()
            .is_some_and(|lost| lost.place == node.place)
    };
    let place = match nodes.first() {
        Some(node) if is_lost(node) => format!("on {} again, in a new session,", node.name),
        Some(node) => format!("on {}", node.name),
        None => "at home".to_owned(),
    };
    resumption.announcement = format!(
        "{why}; resuming {} ({pid}) {place} from its last checkpoint: up to {:.1} s of work is repeated",
        root_name(&checkpoint),
        repeated.as_secs_f64()
    );
    let how = restore::Options {
        file: file.clone(),
        nodes,
        force: false,
        pids: Pids::Former,
        keep_files: false,
        store: schedule.store.clone().into(),
        runtime,
        agent_arguments: options.agent_arguments(),
        schedule: Some(Schedule {
            is_resumed: true,
            ..schedule
        }),
        resumption: Some(resumption),
    };
    let Err(error) = restore::restore(checkpoint, how);
    Err(failed(&format!("{error}; its checkpoint is {}", file.display())))
}

/// Lists the reachable nodes on which a job can resume from its checkpoint, most free CPUs first. If there
/// are any, appends a node on the home machine itself as a last resort.
fn usable_nodes(
    runtime: &RuntimeDir,
    first: Option<&NamedNode>,
    settings: &Settings,
) -> Result<Vec<NamedNode>, Failure> {
    let mut known = settings.spread_nodes()?;
    let last = first.map(|node| &node.place);
    if known.iter().all(|node| Some(&node.place) != last) {
        known.extend(first.cloned());
    }
    known.retain(|node| node.place != Place::Embedded && settings.grant(&node.place).is_none());
    let mut usable = choice::rank(&start_agent(runtime, settings)?, last, &known);
    if !usable.is_empty() {
        usable.push(NamedNode::embedded());
    }
    Ok(usable)
}
