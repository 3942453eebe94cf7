//! `afield run` inside a contained or confined job, as from a script, a hook or cargo's runner.
//!
//! Such a job cannot start another, so the command runs in place, provided that the job has all that it asks for. A contained job's
//! description is a file, because tools such as tox clear the environment.

use std::collections::BTreeSet;
use std::path::PathBuf;

use afield_link::contain::DESCRIPTION_PATH;
use afield_link::devices::Gpus;
use afield_link::ports::Ports;
use afield_view::CONFINED_VARIABLE;
use serde::{Deserialize, Serialize};

use super::resources;
use crate::cli::{Run, ViewOptions};
use crate::config::node_directories::target_of;
use crate::failure::{Failure, about};

#[derive(Serialize, Deserialize)]
struct Description {
    node: String,
    options: BTreeSet<String>,
}

/// Describes a contained job that starts on `node`, which has the `saved` directories.
pub fn describe(node: &str, saved: &[String], view: &ViewOptions, ports: &Ports) -> Result<Vec<u8>, Failure> {
    let description = Description {
        node: node.to_owned(),
        options: demands(view, ports, saved)?,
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

    let job: Description = std::fs::read(DESCRIPTION_PATH)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .map_err(about(DESCRIPTION_PATH))?;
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
    match wanted.difference(&job.options).last() {
        Some(option) => Err(Failure::internal(format!(
            "this command is part of a contained job that lacks `{option}`: give that to the outer `afield run`, or run this one from home"
        ))),
        None => Ok(()),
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
