//! Turns `--node-dir`, `--node-volume` and a saved node's `dirs` into a job's view, and refuses the options that would
//! take such a job to another machine.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use afield_link::resources::{NodeDirectory, NodeResources};
use afield_view::{Access, View};

use crate::cli::Run;
use crate::cli::resources::ResourceOptions;
use crate::config::node_directories::{is_none, parse};
use crate::config::{PathBase, Settings, Source, Target};
use crate::failure::Failure;

/// Returns the volume that a job sees at `target`.
pub fn volume(target: PathBuf) -> NodeDirectory {
    NodeDirectory {
        target: target.into(),
        source: None,
        is_writable: true,
    }
}

/// Returns what a job asks for, on a node with the `saved` directories.
pub fn requested(
    options: &ResourceOptions,
    saved: &[String],
    base: &PathBase,
) -> Result<NodeResources, Failure> {
    let directory = |text: &OsStr| {
        let parsed = parse(text, base).map_err(|why| failure!("--node-dir {}: {why}", text.display()));
        parsed.map(|it| NodeDirectory {
            target: base.target_of(it.target()).into(),
            ..it
        })
    };
    let given = options.node_dir.iter().filter(|text| !is_none(text));
    let mut directories = given.map(|text| directory(text)).collect::<Result<Vec<_>, _>>()?;
    directories.extend(
        options
            .node_volume
            .iter()
            .map(|path| volume(base.target_of(path))),
    );

    // An option takes the place of a saved directory with the same path.
    for text in saved.iter().filter(|_| !options.node_dir.iter().any(is_none)) {
        let saved = directory(text.as_ref())?;
        if directories.iter().all(|other| other.target != saved.target) {
            directories.push(saved);
        }
    }

    directories.sort();
    directories.dedup();
    Ok(NodeResources {
        directories,
        network: options.node_network,
        ..NodeResources::default()
    })
}

/// Returns whether afield would choose among machines, for a job that needs the directories of one.
pub fn is_node_open(has_volume: bool, arguments: &Run, settings: &Settings) -> Result<bool, Failure> {
    let is_queued = arguments.priority_in_queue().is_some();
    Ok(match settings.on.source {
        Source::Default => is_queued || !arguments.view.devices.request().is_empty(),
        // A detached job's node is chosen before it is queued.
        _ if settings.is_choice() => has_volume || is_queued && !arguments.detach.detach,
        _ => has_volume && matches!(settings.target()?, Target::Any(..)),
    })
}

/// The resources that a job needs on its node, apart from the directories that are saved with that node.
pub struct Needs {
    pub options: ResourceOptions,
    /// Where the relative paths of `options` start.
    pub base: PathBase,
    pub is_contained: bool,
    /// An option that may take the job to another machine.
    pub conflict: Option<&'static str>,
}

impl Needs {
    /// Returns the job's resources on a node with the `saved` directories.
    pub fn on_node(&self, saved: &[String]) -> Result<NodeResources, Failure> {
        let mut resources = requested(&self.options, saved, &self.base)?;
        resources.is_contained = self.is_contained;
        let Some(option) = self.conflict.filter(|_| !resources.is_empty()) else {
            return Ok(resources);
        };

        let other = match self.options == ResourceOptions::default() && !self.is_contained {
            true => ", or omit the node's saved directories with `--node-dir none`",
            false => "",
        };
        Err(failure!(
            "a job with {resources} runs once, on one node: remove {option}{other}"
        ))
    }

    /// Adds those resources to the job's view.
    pub fn add_to(&self, view: &mut View, saved: &[String]) -> Result<(), Failure> {
        view.resources = self.on_node(saved)?;
        if !view.resources.directories.is_empty() {
            view.resources.formats = afield_file_service::files::formats_for_node();
        }

        let mut directories = view.resources.directories.iter();
        match directories.find_map(|directory| Some((directory, obstacle(directory, view)?))) {
            Some((directory, why)) => Err(failure!("{directory}: {} {why}", directory.target.display())),
            None => Ok(()),
        }
    }
}

/// Returns why a directory cannot appear at its path.
pub fn obstacle(directory: &NodeDirectory, view: &View) -> Option<&'static str> {
    let path = directory.target();
    let overlaps = |other: &Path| other.starts_with(path) || path.starts_with(other);
    let needed = if directory.is_writable {
        Access::Write
    } else {
        Access::Read
    };
    let is_denied = view
        .rules
        .iter()
        .any(|rules| rules.access(path) < needed || rules.within(path).any(|(_, access)| access < needed));
    let is_held_back = view
        .scratch
        .iter()
        .flat_map(|it| &it.roots)
        .any(|root| overlaps(root));

    if directory.is_reserved() {
        Some("cannot be replaced: choose another path")
    } else if view.resources.is_contained && path.starts_with("/dev/shm") {
        Some("would be hidden by the contained job's own /dev/shm: choose another path")
    } else if path.ancestors().any(|path| path.exists() && !path.is_dir()) {
        Some("is not a directory at home: choose another path")
    } else if view
        .resources
        .directories
        .iter()
        .any(|other| other != directory && overlaps(other.target()))
    {
        Some("overlaps another directory of the node: give them separate paths")
    } else if is_denied
        || is_held_back && directory.is_writable
        || view.encrypt.iter().any(|it| overlaps(&it.directory))
    {
        Some("is covered by a layer, which cannot apply to the node's files: give them separate paths")
    } else {
        None
    }
}
