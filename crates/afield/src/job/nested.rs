//! `afield run` inside a contained or confined job, as from a script, a hook or cargo's runner.
//!
//! Such a job cannot start another, so the command runs in place, provided that the job has all that it asks for. A contained job's
//! description is a file, because tools such as tox clear the environment.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use afield_link::contain::DESCRIPTION_PATH;
use afield_link::devices::Gpus;
use afield_link::ports::Ports;
use afield_text::shown_path;
use afield_view::CONFINED_VARIABLE;
use serde::{Deserialize, Serialize};

use super::contain::Container;
use super::plan::Plan;
use super::resources;
use crate::cli::{Run, ViewOptions};
use crate::config::Source;
use crate::config::node_directories::target_of;
use crate::failure::{Failure, about};
use crate::project::{self, Approval, ProjectFile};

#[derive(Serialize, Deserialize)]
struct Description {
    node: String,
    options: BTreeSet<String>,
    /// The paths at which the job has volumes or other directories of the node.
    directories: Vec<OsString>,
    /// Whether the job has asked for no node, so that home's build directories are the right ones.
    is_at_home: bool,
}

impl Description {
    fn read() -> Result<Self, Failure> {
        std::fs::read(DESCRIPTION_PATH)
            .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
            .map_err(about(DESCRIPTION_PATH))
    }
}

/// Describes a job that starts in a `container` on `node`.
pub(super) fn describe(plan: &Plan, container: &Container, node: &str) -> Result<Vec<u8>, Failure> {
    let (saved, on) = (plan.settings.saved_directories(node), &plan.settings.on);
    let view = ViewOptions {
        private_tmp: container.is_apart,
        ..plan.layers.clone()
    };
    let directories = resources::requested(&view.resources, saved)?.directories;

    let description = Description {
        node: node.to_owned(),
        options: demands(&view, &container.ports, saved)?,
        directories: directories.into_iter().map(|it| it.target).collect(),
        is_at_home: node == "embedded" && (on.value == "home" || on.source == Source::Default),
    };
    serde_json::to_vec(&description).map_err(Failure::internal)
}

/// Returns whether this process belongs to a contained or confined job.
pub fn is_within_job() -> bool {
    std::env::var_os(CONFINED_VARIABLE).is_some() || is_contained()
}

pub fn is_contained() -> bool {
    std::path::Path::new(DESCRIPTION_PATH).exists()
}

/// Fails unless that job runs on the node that `arguments` name, and has all that they ask for.
pub fn check(arguments: &Run) -> Result<(), Failure> {
    let has_checkpoints = arguments.periodic.checkpoint_every.is_some();
    if !is_contained() {
        return match arguments.on.is_some() || arguments.view != ViewOptions::default() || has_checkpoints {
            true => Err(Failure::internal(
                "a confined job cannot choose another node or other layers: give these options to the outer `afield run`",
            )),
            false => Ok(()),
        };
    }

    let job = Description::read()?;
    let is_other =
        |on: &&String| **on != job.node && !on.split(',').any(|name| name == "any" || name == job.node);
    if let Some(other) = arguments.on.as_ref().filter(is_other) {
        return Err(Failure::internal(format!(
            "this command is part of a contained job on {}, and cannot start a job on {other} from there: run it from home, or without `--on`",
            job.node
        )));
    }

    let mut wanted = demands(&arguments.view, &arguments.contain.ports(), &[])?;
    wanted.extend(has_checkpoints.then(|| "--checkpoint-every".to_owned()));
    if let Some(option) = wanted.difference(&job.options).last() {
        return Err(Failure::internal(format!(
            "this command is part of a contained job that lacks `{option}`: give that to the outer `afield run`, or run this one from home"
        )));
    }

    let Some(directory) = std::env::current_dir().ok().filter(|_| !arguments.no_project) else {
        return Ok(());
    };
    match MissingVolume::find(&directory)? {
        Some(missing) if missing.is_approved()? => Err(Failure::internal(format!(
            "this command is part of a contained job that lacks {missing}: run it from home, or start the outer job in {}; \
             to use home's directory instead, add --no-project",
            shown_path(missing.project())
        ))),
        _ => Ok(()),
    }
}

/// A volume that a project's file names, and that the container of this process lacks.
pub struct MissingVolume {
    file: ProjectFile,
    entry: PathBuf,
}

impl MissingVolume {
    /// Returns the first one of the project that has `directory`. This only compares paths, so the file need not be approved.
    pub fn find(directory: &Path) -> Result<Option<Self>, Failure> {
        let job = Description::read()?;
        if job.is_at_home || project::is_ignored()? {
            return Ok(None);
        }

        // A file that is unreadable or invalid gives no job any volumes.
        let file = ProjectFile::find(directory).unwrap_or(None);
        let Some((project, file)) = file.and_then(|file| Some((file.parse().ok()?, file))) else {
            return Ok(None);
        };

        let is_present = |path: &PathBuf| job.directories.iter().any(|it| path.starts_with(it));
        let mut entries = project.volumes.into_iter().map(toml::Spanned::into_inner);
        let entry = entries.find(|entry| file.locate(entry, false).is_some_and(|path| !is_present(&path)));
        Ok(entry.map(|entry| Self { file, entry }))
    }

    pub fn is_approved(&self) -> Result<bool, Failure> {
        Ok(self.file.approval_without_settings()? == Approval::Valid)
    }

    pub fn project(&self) -> &Path {
        &self.file.root
    }
}

impl std::fmt::Display for MissingVolume {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let entry = shown_path(&self.entry);
        write!(formatter, "the volume `{entry}` of {}", self.file.name())
    }
}

/// Lists the options that a running job cannot acquire, in a form that is the same in every directory.
fn demands(view: &ViewOptions, ports: &Ports, saved: &[String]) -> Result<BTreeSet<String>, Failure> {
    let (storage, devices) = (&view.storage, view.devices.request());
    let paths = |option: &str, paths: &[PathBuf]| -> BTreeSet<String> {
        paths
            .iter()
            .map(|path| format!("{option} {}", target_of(path).display()))
            .collect()
    };

    // `--allow` makes exceptions to `--hide`, so they count only together.
    let mut all = paths("--hide", &view.hide);
    if !view.allow.is_empty() {
        all.extend(paths("--allow", &view.allow));
        all = [Vec::from_iter(all).join(" ")].into();
    }
    all.extend(paths("--read-only", &view.read_only));
    all.extend(paths("--audit", view.audit.as_slice()));
    all.extend(
        paths("--scratch", &storage.scratch)
            .iter()
            .map(|it| it.replacen(' ', "=", 1)),
    );
    all.extend(paths("--scratch-dir", storage.scratch_dir.as_slice()));
    all.extend(paths("--scratch-writable", &storage.scratch_writable));
    all.extend(paths("--encrypt", &storage.encrypt));

    let directories = resources::requested(&view.resources, saved)?.directories;
    all.extend(directories.iter().map(|it| match it.source {
        Some(_) => format!(
            "{it}:{}{}",
            it.target.display(),
            if it.is_writable { "" } else { ":ro" }
        ),
        None => it.to_string(),
    }));

    // A job with some GPUs also has fewer.
    all.extend(devices.names.iter().map(|name| format!("--device {name}")));
    match devices.gpus {
        Some(Gpus::Count(count)) => all.extend((1..=count).map(|count| format!("--gpus {count}"))),
        Some(Gpus::All) => all.extend(["--gpus 1", "--gpus all"].map(String::from)),
        None => {}
    }

    let published = ports.published.iter().chain(&ports.on_demand);
    all.extend(published.map(|pair| format!("--publish {pair}")));
    all.extend(ports.at_home.iter().map(|pair| format!("--home-port {pair}")));

    let flags = [
        (ports.is_automatic, "--publish auto"),
        (view.no_network, "--no-network"),
        (view.private_tmp, "--private-tmp"),
        (view.resources.node_network, "--node-network"),
    ];
    all.extend(
        flags
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, flag)| flag.to_owned()),
    );
    Ok(all)
}
