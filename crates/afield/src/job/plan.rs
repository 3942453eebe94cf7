//! Resolves a job's arguments, the settings and the project's file into a plan.
//!
//! Planning reads files, to resolve paths and names. It creates nothing, prints nothing, and contacts neither the agent nor a node.
//! The environment and the working directory reach it only as [`Facts`].

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use afield_link::copies::Selection;
use afield_link::devices::Gpus;
use afield_supervisor::Jobs;
use afield_view::View;

use super::contain::Container;
use super::facts::Facts;
use super::project::{self, Additions, Notices};
use super::resources::{self, Needs};
use super::{fallback, jupyter, temporary, view};
use crate::cli::checkpoint::Periodic;
use crate::cli::reporting::ReportOptions;
use crate::cli::{Run, ViewOptions};
use crate::config::{Options, PathBase, Settings, Source};
use crate::failure::Failure;

pub struct Plan {
    pub command: Vec<OsString>,
    /// The user's settings. `on` is home if the job falls back, and counts as an option if the job needs that node's directories.
    pub settings: Settings,
    /// The job's priority, if it waits in the queue.
    pub queue: Option<i32>,
    /// Whether `any` or a range is resolved before the job starts. Other jobs choose among all nodes later.
    pub picks_node: bool,
    /// The options for layers, devices and the node's directories, with those of the project.
    pub layers: ViewOptions,
    /// The view that those describe, still without keys, temporary directories and the node's directories.
    pub view: View,
    /// The project's GPUs. They have no say in the choice of a machine, and join the view after it.
    pub gpus: Option<Gpus>,
    pub needs: Needs,
    pub container: Option<Container>,
    /// Whether a contained job keeps the user's `TMPDIR`.
    pub keeps_tmpdir: bool,
    /// The directory of the project whose file applies.
    pub project: Option<PathBuf>,
    /// Whether a project's file is only missing, and not turned off or left out.
    pub may_get_project: bool,
    /// The volumes that only the project's file asks for.
    pub project_volumes: Vec<PathBuf>,
    pub copies: Vec<Selection>,
    /// The normalized names in the project's key `download`.
    pub download: BTreeSet<String>,
    /// The canonical paths of the directories that the job holds.
    pub own: Vec<PathBuf>,
    /// The entries of the project's key `own`, as they are written.
    pub own_entries: Vec<String>,
    /// The project's [grants](crate::project::Project::grants).
    pub grants: BTreeSet<String>,
    pub stay: bool,
    pub jobs: Option<Jobs>,
    pub retries: u32,
    pub periodic: Periodic,
    /// Whether no option may start the job again, or elsewhere.
    pub runs_once: bool,
    pub allows_lost_workers: bool,
    pub reports: ReportOptions,
    pub is_shell: bool,
    /// The notice for a job whose node is down.
    pub absence: Option<String>,
}

/// Adds the `arguments` that override settings to the `common` options.
pub fn options(arguments: &Run, common: Options) -> Options {
    let flag = |is_given| (is_given || arguments.is_shell || arguments.detach.detach).then_some(is_given);
    Options {
        on: arguments.on.clone(),
        spread: flag(arguments.spread),
        portable: arguments.portable,
        fallback: flag(arguments.fallback),
        verbose: arguments.verbose,
        ..common
    }
}

/// Adds its messages for the user to `notices`, even if it fails.
pub fn plan(
    arguments: &Run,
    settings: &Settings,
    facts: &Facts,
    notices: &mut Notices,
) -> Result<Plan, Failure> {
    let falls_back = facts.absence.is_some() && settings.scheduling.compute_at_home.value;
    let added = project::additions(arguments, settings, facts, falls_back, notices)?;

    let mut layers = arguments.view.clone();
    layers.private_tmp |= added.private_tmp;
    layers.resources.node_network |= added.node_network;
    layers.resources.node_volume.extend_from_slice(&added.volumes);
    let mut container =
        Container::of(&arguments.contain, added.container.clone())?.map(|container| Container {
            is_apart: arguments.view.private_tmp || settings.layers.private_tmp,
            ..container
        });
    if let Some((container, file)) = container.as_mut().zip(arguments.jupyter_connection.as_ref()) {
        jupyter::publish(&facts.base.absolute(file), &mut container.ports)?;
    }

    let (queue, retries) = (arguments.priority_in_queue(), arguments.retry.unwrap_or(0));
    let has_checkpoints = arguments.periodic.checkpoint_every.is_some();
    let movers = [
        (settings.spread.value, "--spread"),
        (has_checkpoints, "--checkpoint-every"),
        (retries > 0, "--retry"),
        (
            arguments.fallback && !fallback::is_possible(arguments, settings, &facts.base)?,
            "--fallback",
        ),
    ];
    let needs = Needs {
        options: layers.resources.clone(),
        base: facts.base.clone(),
        is_contained: container.is_some(),
        conflict: movers
            .into_iter()
            .find_map(|(is_set, option)| is_set.then_some(option)),
    };
    let settings = match falls_back {
        true => settings.on_node("home"),
        false => fix_node(arguments, &needs, settings)?,
    };

    check_combinations(arguments, &settings)?;
    let view = view::describe(&layers, &settings, facts)?;
    let has_layers = !view.is_plain() || layers.private_tmp || settings.layers.private_tmp;
    if has_checkpoints && (has_layers || layers.has_layers()) {
        return Err(Failure::internal(CONFINED_CHECKPOINT));
    }

    let needs_node = has_layers || !needs.on_node(&[])?.is_empty();
    let is_native = settings.spread.value || settings.on.value == "home" && !needs_node;
    let chooses_later =
        settings.spread.value || queue.is_some() && !has_checkpoints || !view.devices.is_empty();
    Ok(Plan {
        command: arguments.command.clone(),
        queue,
        picks_node: settings.is_choice() && !chooses_later,
        own: if is_native {
            Vec::new()
        } else {
            own_directories(&arguments.own, &settings, &added, &facts.base)?
        },
        own_entries: added.own_entries,
        grants: added.grants,
        stay: arguments.stay || container.is_some() || !settings.scheduling.compute_at_home.value,
        jobs: arguments.jobs,
        retries,
        periodic: arguments.periodic.clone(),
        runs_once: !has_checkpoints && retries == 0 && !arguments.fallback,
        allows_lost_workers: arguments.allow_lost_workers,
        reports: arguments.reports.clone(),
        is_shell: arguments.is_shell,
        absence: match &facts.absence {
            // The job's own start then says what is wrong with the node.
            Some(_) if !falls_back => {
                Some("not running at home, because `scheduling.compute_at_home` is false".into())
            }
            text => text.clone().filter(|_| !arguments.reports.quiet),
        },
        keeps_tmpdir: container.as_ref().is_some_and(|it| !it.is_apart)
            && temporary::is_kept(facts, added.root.as_deref(), &view),
        project: added.root,
        may_get_project: facts.seeks_project && facts.project.is_none() && facts.ignored.is_none(),
        project_volumes: added.volumes,
        copies: added.copies,
        download: added.download,
        gpus: added.gpus,
        settings,
        layers,
        view,
        needs,
        container,
    })
}

pub const CONFINED_CHECKPOINT: &str = "--checkpoint-every cannot be combined with layers or a restricted node, because a restored process would not be confined";

/// Makes sure that afield does not choose the machine whose directories the job needs.
fn fix_node(arguments: &Run, needs: &Needs, settings: &Settings) -> Result<Settings, Failure> {
    let resources = needs.on_node(&[])?;
    if resources.directories.is_empty() {
        return Ok(settings.clone());
    }

    if resources::is_node_open(!needs.options.node_volume.is_empty(), arguments, settings)? {
        bail!("{resources}: each node has its own files, so name one node with `--on`");
    }
    Ok(match settings.on.source {
        Source::File(_) => settings.on_node(&settings.on.value),
        _ => settings.clone(),
    })
}

fn check_combinations(arguments: &Run, settings: &Settings) -> Result<(), Failure> {
    let (is_spread, has_checkpoints) = (
        settings.spread.value,
        arguments.periodic.checkpoint_every.is_some(),
    );
    let why = if arguments.jobs.is_some() && !is_spread {
        "--jobs sets the CPU count of a spread job: add --spread"
    } else if arguments.reports.timeline.is_some() && !is_spread {
        "--timeline describes a spread job: add --spread, or use `afield explain PID`"
    } else if has_checkpoints && arguments.reports.summary {
        "--summary cannot follow a job that resumes from a checkpoint: use `afield explain PID`"
    } else if has_checkpoints && is_spread {
        "--checkpoint-every cannot be combined with --spread, which runs lost programs again instead"
    } else if has_checkpoints && !arguments.view.devices.request().is_empty() {
        "--checkpoint-every cannot save the state of a device: use the program's own checkpoints"
    } else {
        return Ok(());
    };
    Err(Failure::internal(why))
}

/// Returns the directories and files that are `given`, or else those of the setting, and those of the project.
fn own_directories(
    given: &[PathBuf],
    settings: &Settings,
    added: &Additions,
    base: &PathBase,
) -> Result<Vec<PathBuf>, Failure> {
    let resolve = |name: &Path| match base.try_absolute(name)? {
        path if path.is_file() => std::fs::canonicalize(path),
        path => future_directory(&path),
    };
    let checked = given.iter().map(|name| {
        let remedy = "name a directory in which the job makes files, or a file that it locks";
        resolve(name).map_err(|error| failure!("--own {}: {error}; {remedy}", name.display()))
    });

    // The setting applies in every working directory, so its entries need not be valid here.
    let configured = settings.own.value.iter().filter(|_| given.is_empty());
    let others = configured
        .flat_map(|name| resolve(name.as_ref()))
        .chain(added.own.clone());
    checked.chain(others.map(Ok)).collect()
}

/// Returns the canonical path that a directory has, or will have once it is created.
fn future_directory(path: &Path) -> io::Result<PathBuf> {
    match (std::fs::canonicalize(path), path.parent().zip(path.file_name())) {
        (Ok(path), _) if !path.is_dir() => Err(io::ErrorKind::NotADirectory.into()),
        (Err(error), Some((parent, name))) if error.kind() == io::ErrorKind::NotFound => {
            Ok(future_directory(parent)?.join(name))
        }
        (result, _) => result,
    }
}

#[cfg(test)]
mod tests;
