//! Turns `--node-dir`, `--node-volume` and a saved node's `dirs` into a job's view, and refuses the options that would
//! take such a job to another machine.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use afield_confine::paths::resolve;
use afield_link::resources::{NodeDirectory, NodeResources};
use afield_view::{Access, View};

use crate::cli::resources::ResourceOptions;
use crate::config::node_directories::{NONE, check_saved, expand, parse};
use crate::config::{Options, Settings, Source, Target};
use crate::failure::Failure;

/// Returns the path at which a job sees `given`. It identifies a volume.
pub fn target_of(given: &Path) -> PathBuf {
    resolve(&super::absolute(expand(given.to_owned()))).path
}

/// Returns what a job asks for, on a node with the `saved` directories.
pub fn requested(options: &ResourceOptions, saved: &[String]) -> Result<NodeResources, Failure> {
    let directory = |text: &OsStr| {
        let parsed =
            parse(text).map_err(|why| Failure::internal(format!("--node-dir {}: {why}", text.display())));
        parsed.map(|it| NodeDirectory {
            target: target_of(it.target()).into(),
            ..it
        })
    };
    let given = options.node_dir.iter().filter(|text| *text != NONE);
    let mut directories = given.map(|text| directory(text)).collect::<Result<Vec<_>, _>>()?;
    directories.extend(options.node_volume.iter().map(|path| NodeDirectory {
        target: target_of(path).into(),
        source: None,
        is_writable: true,
    }));

    // An option takes the place of a saved directory with the same path.
    for text in saved.iter().filter(|_| !options.node_dir.contains(&NONE.into())) {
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

/// Makes sure that afield does not choose the machine whose directories the options name.
pub fn fix_node(is_queued: bool, options: &mut Options) -> Result<(), Failure> {
    let mut resources = requested(&options.view.resources, &[])?;
    resources.is_contained = options.contain.contain;
    if resources.is_empty() {
        return Ok(());
    }

    let settings = Settings::load(options)?;
    check_options(&resources, &settings, options)?;
    if resources.directories.is_empty() {
        return Ok(());
    }

    let has_volume = !options.view.resources.node_volume.is_empty();
    if is_node_open(has_volume, is_queued, &settings, options)? {
        return Err(Failure::internal(format!(
            "{resources}: each node has its own files, so name one node with `--on`"
        )));
    }

    if matches!(settings.on.source, Source::File(_)) {
        options.on = Some(settings.on.value);
    }
    Ok(())
}

/// Returns whether afield would choose among machines, for a job that needs the directories of one.
pub fn is_node_open(
    has_volume: bool,
    is_queued: bool,
    settings: &Settings,
    options: &Options,
) -> Result<bool, Failure> {
    Ok(match settings.on.source {
        Source::Default => is_queued || !options.view.devices.request().is_empty(),
        _ if settings.is_choice() => has_volume || is_queued,
        _ => has_volume && matches!(settings.target()?, Target::Any(..)),
    })
}

/// Adds the resources of a job that starts on the node `name` to its view.
pub fn add(view: &mut View, name: &str, settings: &Settings, options: &Options) -> Result<(), Failure> {
    view.resources = requested(&options.view.resources, settings.saved_directories(name))?;
    view.resources.is_contained = options.contain.contain;
    if !view.resources.directories.is_empty() {
        view.resources.formats = afield_file_service::files::formats_for_node();
    }
    check_options(&view.resources, settings, options)?;

    view.resources
        .directories
        .iter()
        .try_for_each(|directory| match obstacle(directory, view) {
            Some(why) => Err(Failure::internal(format!(
                "{directory}: {} {why}",
                directory.target.display()
            ))),
            None => Ok(()),
        })
}

fn check_options(resources: &NodeResources, settings: &Settings, options: &Options) -> Result<(), Failure> {
    let conflicts = [
        (settings.spread.value, "--spread"),
        (options.has_checkpoints, "--checkpoint-every"),
        (options.retry > 0, "--retry"),
        (options.fallback && !options.is_fallback_decided, "--fallback"),
    ];
    let Some((_, option)) = conflicts
        .iter()
        .find(|(is_set, _)| *is_set && !resources.is_empty())
    else {
        return Ok(());
    };

    let other = match options.view.resources == ResourceOptions::default() && !resources.is_contained {
        true => ", or omit the node's saved directories with `--node-dir none`",
        false => "",
    };
    Err(Failure::internal(format!(
        "a job with {resources} runs once, on one node: remove {option}{other}"
    )))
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

/// Returns the key and TOML value that save the arguments of `--node-dir`, if there are any.
pub fn saved_key(given: &[String]) -> Result<Option<(&'static str, String)>, Failure> {
    let directories: Vec<&str> = given
        .iter()
        .map(String::as_str)
        .filter(|text| *text != NONE)
        .collect();
    for text in &directories {
        check_saved(text).map_err(|why| Failure::internal(format!("--node-dir {text}: {why}")))?;
    }
    Ok((!given.is_empty()).then(|| ("dirs", toml::Value::from(directories).to_string())))
}
