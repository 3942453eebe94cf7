//! Asks the agent for the periodic checkpoints of `--checkpoint-every`.

use std::os::unix::fs::DirBuilderExt;

use afield_linux::Pid;
use afield_proto::checkpoint::{self as requests, Schedule};
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::strip_os_error_codes;

use super::plan::{CONFINED_CHECKPOINT, Plan};
use crate::cli::checkpoint::Periodic;
use crate::config::{Settings, absolute};
use crate::failure::Failure;

pub fn failure(error: impl std::fmt::Display) -> Failure {
    Failure::internal(strip_os_error_codes(&error.to_string()))
}

/// Starts the agent if it is not running, and returns the directory that holds its sockets.
pub fn start_agent(runtime: &RuntimeDir, settings: &Settings) -> Result<RuntimeDir, Failure> {
    afield_proto::start::prepare_for_job(runtime, &settings.options.agent_arguments()).map_err(failure)
}

/// Turns a command name into part of a file name.
pub fn file_stem(name: &str) -> String {
    let name = name.trim().rsplit('/').next().unwrap_or_default();
    name.replace(|character: char| !character.is_alphanumeric(), "_")
        .chars()
        .take(32)
        .collect()
}

/// Returns the interval, file and other settings for a job's periodic checkpoints, or `None` without
/// `--checkpoint-every`. The command `name` is used in the default file name.
pub fn schedule(periodic: &Periodic, name: &str, settings: &Settings) -> Result<Option<Schedule>, Failure> {
    let Some(interval) = periodic.checkpoint_every else {
        return Ok(None);
    };
    let file = match &periodic.checkpoint_file {
        Some(file) => file.clone(),
        None => {
            let directory = settings.checkpoints();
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
        node: settings.target_nodes().into_iter().flatten().next(),
        config: settings.options.config.clone().map(Into::into),
    }))
}

/// Schedules the checkpoints of the calling process, if the plan has any. `settings` name the job's node.
pub(super) fn begin(plan: &Plan, settings: &Settings) -> Result<(), Failure> {
    if plan.periodic.checkpoint_every.is_none() {
        return Ok(());
    }

    plan.needs
        .on_node(settings.saved_directories(&settings.on.value))?;
    let places = settings.target_nodes().unwrap_or_default();
    if places.iter().any(|node| settings.grant(&node.place).is_some()) {
        return Err(failure(CONFINED_CHECKPOINT));
    }

    let name = plan.command.first().map(|word| word.to_string_lossy());
    let schedule = schedule(&plan.periodic, &name.unwrap_or_default(), settings)?;
    let runtime = start_agent(&settings.runtime(), settings)?;
    requests::schedule(&runtime, Pid::current(), schedule)
        .map(drop)
        .map_err(failure)
}
