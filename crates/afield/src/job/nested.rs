//! `afield run` inside a contained or confined job, as from a script, a hook or cargo's runner.
//!
//! Such a job cannot start another, so the command runs in place, provided that the job has all that it asks for. A contained job's
//! description is a file, because tools such as tox clear the environment.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_agent::ShellProjects;
use afield_link::contain::DESCRIPTION_PATH;
use afield_link::devices::Gpus;
use afield_link::ports::Ports;
use afield_linux::Pid;
use afield_text::{printable, shown_path};
use afield_view::CONFINED_VARIABLE;
use serde::{Deserialize, Serialize};

use super::contain::Container;
use super::plan::Plan;
use super::resources;
use crate::cli::{Run, ViewOptions};
use crate::config::{PathBase, Source, environment};
use crate::failure::{Failure, about};
use crate::project::{self, Approvals, Project, ProjectFile};

#[derive(Serialize, Deserialize)]
struct Description {
    node: String,
    options: BTreeSet<String>,
    /// The paths at which the job has volumes or other directories of the node.
    directories: Vec<OsString>,
    /// Whether the job has asked for no node, so that home's build directories are the right ones.
    is_at_home: bool,
    /// The project whose options the job has.
    #[serde(default)]
    project: Option<OsString>,
    /// That project's [grants](Project::grants) when the job started.
    #[serde(default)]
    grants: BTreeSet<String>,
    /// The trees and files that the job holds.
    #[serde(default)]
    own: Vec<OsString>,
    /// If the job is a shell, its pid at home.
    #[serde(default)]
    shell: Option<Pid>,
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
    let base = &plan.needs.base;
    let directories = resources::requested(&view.resources, saved, base)?.directories;

    let description = Description {
        node: node.to_owned(),
        options: demands(&view, &container.ports, saved, base)?,
        directories: directories.into_iter().map(|it| it.target).collect(),
        is_at_home: node == "embedded" && (on.value == "home" || on.source == Source::Default),
        project: plan.project.clone().map(Into::into),
        grants: plan.grants.clone(),
        own: plan.own.iter().map(Into::into).collect(),
        shell: plan.is_shell.then(Pid::current),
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

/// Returns the pid at home of the `afield shell` in which this process runs.
pub fn shell() -> Result<Option<Pid>, Failure> {
    Ok(is_contained()
        .then(Description::read)
        .transpose()?
        .and_then(|job| job.shell))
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

    let mut wanted = demands(
        &arguments.view,
        &arguments.contain.ports(),
        &[],
        &PathBase::of_process(),
    )?;
    wanted.extend(has_checkpoints.then(|| "--checkpoint-every".to_owned()));
    if let Some(option) = wanted.difference(&job.options).last() {
        return Err(Failure::internal(format!(
            "this command is part of a contained job that lacks `{option}`: give that to the outer `afield run`, or run this one from home"
        )));
    }

    let Some(directory) = std::env::current_dir().ok().filter(|_| !arguments.no_project) else {
        return Ok(());
    };
    let Some(Mismatch { file, difference }) =
        Mismatch::find(&job, &directory, &|name| std::env::var_os(name))?
    else {
        return Ok(());
    };
    let (name, root) = (file.name(), shown_path(&file.root));
    Err(match difference {
        Difference::UnknownOptions(failure) => failure,
        Difference::NotHeld => return Ok(()),
        Difference::MissingVolume(entry) => failure!(
            "this command is part of a contained job that lacks the volume `{entry}` of {name}: run it from home, or start the \
             outer job in {root}; to use home's directory instead, add --no-project"
        ),
        Difference::EndedGrant(grant) => failure!(
            "this command is part of a contained job that still has {grant}, which {name} no longer gives it: run it from \
             home, or start the outer job again; to accept that, add --no-project"
        ),
    })
}

/// The agent calls these with a shell's description and environment.
pub const SHELL_PROJECTS: ShellProjects = ShellProjects {
    warning: shell_warning,
    ports: approved_ports,
};

fn variable_in(environment: &[Vec<u8>], name: &str) -> Option<OsString> {
    let value = environment
        .iter()
        .find_map(|it| it.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
    value.map(|value| OsStr::from_bytes(value).to_owned())
}

/// [`shell_warning`] reports why a project has no options.
fn approved_ports(description: &[u8], environment: &[Vec<u8>]) -> Option<Ports> {
    let root = serde_json::from_slice::<Description>(description).ok()?.project?;
    let approvals = Approvals::read_without_settings(&|name| variable_in(environment, name)).ok()?;
    let approved = approvals.find(root.as_ref()).filter(|it| it.file.root == root)?;
    Some(approved.options().ok()?.0.ports())
}

/// Returns the warning for a shell that has entered `directory`, if it is due one.
fn shell_warning(description: &[u8], environment: &[Vec<u8>], directory: &Path) -> Option<String> {
    let variable = |name: &str| variable_in(environment, name);
    let found = serde_json::from_slice(description).map_err(Failure::internal);
    let found = found.and_then(|job| Mismatch::find(&job, directory, &variable));

    let Mismatch { file, difference } = found
        .inspect_err(|failure| tracing::debug!("{}: {failure}", directory.display()))
        .ok()??;
    let (name, root) = (file.name(), shown_path(&file.root));
    Some(match difference {
        Difference::UnknownOptions(failure) => failure.to_string(),
        Difference::MissingVolume(entry) => format!(
            "this shell's container lacks the volume `{entry}` of {name}, so commands use home's directory instead; to work in \
             that project, exit and run `afield shell` in {root}"
        ),
        Difference::NotHeld => format!(
            "this shell does not have the entries of `own` in {name}, so each change there waits for home; to work in that \
             project, exit and run `afield shell` in {root}"
        ),
        Difference::EndedGrant(grant) => {
            format!(
                "this shell still has {grant}, which {name} no longer gives it; to end that, exit and run `afield shell` again"
            )
        }
    })
}

/// How a running job differs from one that would now start in a project.
struct Mismatch {
    file: ProjectFile,
    difference: Difference,
}

/// The entries of the file are printable.
enum Difference {
    MissingVolume(String),
    EndedGrant(String),
    /// It is another project, and the job lacks an entry of its `own`. That only costs time.
    NotHeld,
    /// No job could start there.
    UnknownOptions(Failure),
}

impl Mismatch {
    /// Returns the first one for the project that has `directory`.
    fn find(
        job: &Description,
        directory: &Path,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Option<Self>, Failure> {
        if job.is_at_home || environment::boolean(environment, project::IGNORE_VARIABLE)? == Some(true) {
            return Ok(None);
        }

        // `~` is this process's, which may not be the job's.
        let has_same_home = environment("HOME") == std::env::var_os("HOME");
        let approved = match Approvals::read_without_settings(environment) {
            Ok(approvals) => approvals.find(directory),
            // A confined job may be unable to read them. That matters only if the file asks for something else.
            Err(error) => {
                let file = ProjectFile::find(directory).unwrap_or(None);
                let difference =
                    file.and_then(|file| job.difference(&file, &file.parse().ok()?, has_same_home));
                let difference = difference.filter(|it| !matches!(it, Difference::NotHeld));
                return difference.map_or(Ok(None), |_| Err(error.into()));
            }
        };
        let Some(approved) = approved else {
            return Ok(None);
        };

        let difference = match approved.options() {
            Ok((project, _)) => job.difference(&approved.file, &project, has_same_home),
            Err(failure) => Some(Difference::UnknownOptions(failure)),
        };
        Ok(difference.map(|difference| Self {
            file: approved.file,
            difference,
        }))
    }
}

impl Description {
    fn difference(&self, file: &ProjectFile, project: &Project, has_same_home: bool) -> Option<Difference> {
        let is_present = |path: &PathBuf| self.directories.iter().any(|it| path.starts_with(it));
        let (base, entries) = (PathBase::of_process(), project.volumes.iter());
        let missing = entries
            .map(toml::Spanned::get_ref)
            .filter(|entry| has_same_home || !entry.starts_with("~"))
            .find(|entry| {
                file.locate(entry, false, &base)
                    .is_some_and(|path| !is_present(&path))
            });
        if let Some(entry) = missing {
            return Some(Difference::MissingVolume(shown_path(entry)));
        }

        if self.project.as_deref() == Some(file.root.as_os_str()) {
            let ended = (&self.grants - &project.grants()).pop_first();
            return ended.map(|grant| Difference::EndedGrant(printable(&grant)));
        }

        let entries = project.own.iter().map(toml::Spanned::get_ref);
        entries
            .filter(|entry| has_same_home || !entry.starts_with("~"))
            .filter_map(|entry| file.locate(entry, true, &base))
            .any(|path| !self.own.iter().any(|it| path.starts_with(it)))
            .then_some(Difference::NotHeld)
    }
}

/// Lists the options that a running job cannot acquire, in a form that is the same in every directory.
fn demands(
    view: &ViewOptions,
    ports: &Ports,
    saved: &[String],
    base: &PathBase,
) -> Result<BTreeSet<String>, Failure> {
    let (storage, devices) = (&view.storage, view.devices.request());
    let paths = |option: &str, paths: &[PathBuf]| -> BTreeSet<String> {
        paths
            .iter()
            .map(|path| format!("{option} {}", base.target_of(path).display()))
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

    let directories = resources::requested(&view.resources, saved, base)?.directories;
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
