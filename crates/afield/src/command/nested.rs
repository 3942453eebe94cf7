//! `afield run` inside a contained or confined job, as from a script, a hook or cargo's runner.
//!
//! Such a job cannot start another, so the command runs in place, provided that the job has all that it asks for. A contained job's
//! description is a file, because tools such as tox clear the environment.

use std::collections::BTreeSet;
use std::path::PathBuf;

use afield_link::contain::DESCRIPTION_PATH;
use afield_link::devices::Gpus;
use afield_view::CONFINED_VARIABLE;
use serde::{Deserialize, Serialize};

use super::resources::{self, target_of};
use crate::cli::ViewOptions;
use crate::config::{Options, Settings};
use crate::failure::{Failure, error_text};

#[derive(Serialize, Deserialize)]
struct Description {
    node: String,
    options: BTreeSet<String>,
}

/// Describes a contained job that starts on `node`.
pub fn describe(node: &str, settings: &Settings, options: &Options) -> Result<Vec<u8>, Failure> {
    let description = Description {
        node: node.to_owned(),
        options: demands(options, settings.saved_directories(node))?,
    };
    serde_json::to_vec(&description).map_err(Failure::internal)
}

/// Returns whether this process belongs to a contained or confined job.
pub fn is_within_job() -> bool {
    std::env::var_os(CONFINED_VARIABLE).is_some() || is_contained()
}

fn is_contained() -> bool {
    std::path::Path::new(DESCRIPTION_PATH).exists()
}

/// Fails unless that job runs on the node that `options` name, and has all that they ask for.
pub fn check(options: &Options) -> Result<(), Failure> {
    if !is_contained() {
        return match options.on.is_some() || options.view != ViewOptions::default() || options.has_checkpoints
        {
            true => Err(Failure::internal(
                "a confined job cannot choose another node or other layers: give these options to the outer `afield run`",
            )),
            false => Ok(()),
        };
    }

    let job: Description = std::fs::read(DESCRIPTION_PATH)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .map_err(|error| Failure::internal(format!("{DESCRIPTION_PATH}: {}", error_text(&error))))?;
    let is_other =
        |on: &&String| **on != job.node && !on.split(',').any(|name| name == "any" || name == job.node);
    if let Some(other) = options.on.as_ref().filter(is_other) {
        return Err(Failure::internal(format!(
            "this command is part of a contained job on {}, and cannot start a job on {other} from there: run it from home, or without `--on`",
            job.node
        )));
    }

    match demands(options, &[])?.difference(&job.options).last() {
        Some(option) => Err(Failure::internal(format!(
            "this command is part of a contained job that lacks `{option}`: give that to the outer `afield run`, or run this one from home"
        ))),
        None => Ok(()),
    }
}

/// Lists the options that a running job cannot acquire, in a form that is the same in every directory.
fn demands(options: &Options, saved: &[String]) -> Result<BTreeSet<String>, Failure> {
    let (view, storage, devices) = (
        &options.view,
        &options.view.storage,
        options.view.devices.request(),
    );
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

    let ports = options.contain.ports();
    let published = ports.published.iter().chain(&ports.on_demand);
    all.extend(published.map(|pair| format!("--publish {pair}")));
    all.extend(ports.at_home.iter().map(|pair| format!("--home-port {pair}")));

    let flags = [
        (ports.is_automatic, "--publish auto"),
        (view.no_network, "--no-network"),
        (view.private_tmp, "--private-tmp"),
        (view.resources.node_network, "--node-network"),
        (options.has_checkpoints, "--checkpoint-every"),
    ];
    all.extend(
        flags
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, flag)| flag.to_owned()),
    );
    Ok(all)
}
