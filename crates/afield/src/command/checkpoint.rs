//! The `afield checkpoint` and `afield restore` commands, and `--checkpoint-every`.

use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_checkpoint::Checkpoint;
use afield_checkpoint::restore::{self, Pids, Resumption};
use afield_home_sys::{proc, process};
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_proto::checkpoint::{self as requests, SaveRequest, Schedule};
use afield_text::counted;

use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::Progress;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::strip_os_error_codes;

use super::links::{bytes, span};
use super::{absolute, output, run};
use crate::cli::checkpoint::{self as cli, Periodic};
use crate::config::{Options, Settings};
use crate::failure::Failure;

/// Maximum time that `afield checkpoint --exit` waits for each saved process to exit after being killed.
const EXIT_TIME_MAX: Duration = Duration::from_secs(10);

fn failure(error: impl std::fmt::Display) -> Failure {
    Failure::internal(strip_os_error_codes(&error.to_string()))
}

/// Starts the agent if it is not running, and returns the directory that holds its sockets.
fn start_agent(runtime: &RuntimeDir, options: &Options) -> Result<RuntimeDir, Failure> {
    let connected = afield_proto::start::connect(runtime, Some(&run::agent_arguments(options)));
    Ok(connected.map_err(failure)?.1)
}

/// Turns a command name into part of a file name.
fn file_stem(name: &str) -> String {
    let name = name.trim().rsplit('/').next().unwrap_or_default();
    name.replace(|character: char| !character.is_alphanumeric(), "_")
        .chars()
        .take(32)
        .collect()
}

/// Redirects an afield command to a process that was restored from a checkpoint.
///
/// `pid` may name the restored process or its `afield restore` command. Other pids are left unchanged. On
/// return, `pid` is the restored process's own pid, and `options` selects the afield daemon that serves the
/// process.
///
/// If the restored process has its own namespaces, this function forks and returns only in a child inside
/// them.
pub fn follow(pid: &mut Pid, options: &mut Options) -> Result<(), Failure> {
    let (inner, runtime) = restore::enter(*pid, &Settings::load(options)?.runtime()).map_err(failure)?;
    *pid = inner;
    if let Some(runtime) = runtime {
        options.runtime_dir = Some(runtime.path().to_owned());
    }
    Ok(())
}

/// Writes a checkpoint of a process.
pub fn checkpoint(choice: &cli::Checkpoint, options: &Options) -> Result<u8, Failure> {
    let (shown, directory) = (choice.pid, absolute(".".into()));
    let outer = Settings::load(options)?.runtime();
    let (pid, runtime) = restore::enter(shown, &outer).map_err(failure)?;
    let runtime = runtime.unwrap_or_else(|| afield_proto::agents::of_pid(&outer, pid));
    let name = proc::bytes(&format!("{pid}/comm")).map_err(|error| match error.kind() {
        std::io::ErrorKind::PermissionDenied => failure(format!("/proc/{pid}/comm: {error}")),
        _ => failure(format!("there is no process {shown}")),
    })?;
    let default = format!(
        "{}-{shown}.checkpoint",
        file_stem(&String::from_utf8_lossy(&name))
    );
    let file = match &choice.output {
        Some(path) if path == Path::new("-") => {
            return Err(failure(
                "a checkpoint cannot be written to standard output; name a file",
            ));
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
    let is_terminal = io::stderr().is_terminal();
    // Progress and warnings are best-effort.
    let show = |text: &str| {
        _ = is_terminal.then(|| write!(io::stderr(), "\r\x1b[K{}", afield_text::printable(text)))
    };
    let saved = requests::save(
        &start_agent(&runtime, options)?,
        request,
        |progress| match progress {
            Progress::Copying(count) => show(&format!("{shown}: {} of memory", bytes(count))),
            Progress::Waiting(why) => show(&format!("{shown}: waiting: {why}")),
            _ => {}
        },
    );
    show("");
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
    Ok(0)
}

/// Returns the interval, file and other settings for a job's periodic checkpoints, or `None` without
/// `--checkpoint-every`. The command `name` is used in the default file name.
fn schedule(
    periodic: &Periodic,
    name: &str,
    settings: &Settings,
    options: &Options,
) -> Result<Option<Schedule>, Failure> {
    let Some(interval) = periodic.checkpoint_every else {
        return Ok(None);
    };
    let file = match &periodic.checkpoint_file {
        Some(file) => file.clone(),
        None => {
            let directory = settings.state.join("checkpoints");
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&directory);
            created.map_err(|error| {
                failure(format!("{}: {error}; use --checkpoint-file", directory.display()))
            })?;
            // The time keeps a reused pid from replacing a checkpoint that has survived a reboot.
            let (name, pid, time) = (file_stem(name), Pid::current(), requests::now_us() / 1_000_000);
            directory.join(format!("{name}-{pid}-{time}.checkpoint"))
        }
    };
    Ok(Some(Schedule {
        interval,
        file: absolute(file).into(),
        is_kept: periodic.checkpoint_file.is_some(),
        is_resumed: false,
        continues_us: None,
        store: settings.store().into(),
        node: settings
            .target()
            .ok()
            .and_then(|target| target.places(&settings.on.value).into_iter().next()),
        config: options.config.clone().map(Into::into),
    }))
}

/// Asks the agent for periodic checkpoints of the calling process, if `--checkpoint-every` is given. Call
/// this before starting `command`.
pub fn begin_periodic(
    periodic: &Periodic,
    command: &[std::ffi::OsString],
    options: &Options,
) -> Result<(), Failure> {
    if periodic.checkpoint_every.is_none() {
        return Ok(());
    }
    let settings = Settings::load(options)?;
    if settings.spread.value {
        return Err(failure(
            "--checkpoint-every cannot be combined with --spread, which runs lost programs again instead",
        ));
    }
    let places = settings
        .target()
        .map(|target| target.places(""))
        .unwrap_or_default();
    if !options.view.devices.request().is_empty() {
        return Err(failure(
            "--checkpoint-every cannot save the state of a device: use the program's own checkpoints",
        ));
    }
    super::resources::add(&mut Default::default(), &settings.on.value, &settings, options)?;
    if options.view.has_layers()
        || !super::view::of_job(&options.view, &settings)?.is_plain()
        || places.iter().any(|node| settings.grant(&node.place).is_some())
    {
        return Err(failure(
            "--checkpoint-every cannot be combined with layers or a restricted node, because a restored process would not be confined",
        ));
    }
    let name = command
        .first()
        .map(|word| word.to_string_lossy())
        .unwrap_or_default();
    let schedule = schedule(periodic, &name, &settings, options)?;
    let runtime = start_agent(&settings.runtime(), options)?;
    requests::schedule(&runtime, Pid::current(), schedule)
        .map(drop)
        .map_err(failure)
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
pub fn restore(choice: &cli::Restore, options: &Options) -> Result<u8, Failure> {
    super::apparmor::use_exempt_copy();
    let settings = Settings::load(options)?;
    let mut nodes: Vec<_> = settings
        .target()?
        .places(&settings.on.value)
        .into_iter()
        .take(1)
        .collect();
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
        agent_arguments: run::agent_arguments(options),
        schedule: schedule(&choice.periodic, &root_name(&checkpoint), &settings, options)?,
        resumption: None,
    };

    let failed = |error| failure(format!("cannot restore {}: {error}", choice.file.display()));
    if choice.dry_run {
        output(&restore::dry_run(checkpoint, &how).map_err(failed)?)?;
        return Ok(0);
    }

    super::preflight::log_in(
        &how.runtime,
        &how.nodes,
        super::preflight::Need::Required,
        options,
    )?;
    let Err(error) = restore::restore(checkpoint, how);
    Err(failed(error))
}

/// Resumes a job from its last periodic checkpoint, after its node or the agent has failed. Returns only on
/// error.
///
/// Must run in the process that was the job's first deputy.
pub fn resume(choice: &cli::ResumeJob, mut options: Options) -> Result<u8, Failure> {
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
    let mut nodes = usable_nodes(&runtime, schedule.node.as_ref(), &options).unwrap_or_default();
    let avoids_home = (schedule.node.as_ref()).is_some_and(|node| node.place != Place::Embedded)
        && Settings::load(&options).is_ok_and(|settings| !settings.scheduling.compute_at_home.value);
    if avoids_home {
        nodes.retain(|node| node.place != Place::Embedded);
    }
    if avoids_home && nodes.is_empty() {
        return Err(failed(&format!(
            "{}; `afield restore --on NODE {}` resumes it later",
            super::retry::NO_NODE,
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
    resumption.announcement = format!(
        "{why}; resuming {} ({pid}) {} from its last checkpoint: up to {:.1} s of work is repeated",
        root_name(&checkpoint),
        nodes.first().map_or_else(
            || "at home".to_owned(),
            |NamedNode { name, place }| match schedule.node.as_ref().is_some_and(|lost| lost.place == *place)
            {
                true => format!("on {name} again, in a new session,"),
                false => format!("on {name}"),
            }
        ),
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
        agent_arguments: run::agent_arguments(&options),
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
    options: &Options,
) -> Result<Vec<NamedNode>, Failure> {
    let settings = Settings::load(options)?;
    let mut known = settings.spread_nodes()?;
    known.extend(
        first
            .filter(|node| {
                known
                    .iter()
                    .all(|NamedNode { place: other, .. }| other != &node.place)
            })
            .cloned(),
    );
    known.retain(|node| node.place != Place::Embedded && settings.grant(&node.place).is_none());
    let mut usable = super::retry::rank(
        &start_agent(runtime, options)?,
        first.map(|node| &node.place),
        &known,
    );
    if !usable.is_empty() {
        usable.push(NamedNode::embedded());
    }
    Ok(usable)
}
