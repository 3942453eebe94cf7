//! `afield node volumes`, and the question about volumes in `afield node remove --purge`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use afield_confine::copies::claim_of;
use afield_link::resources::{Volume, VolumeRequest};
use afield_proto::client;
use afield_proto::place::NamedNode;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::bytes;
use afield_text::printable;
use afield_view::volumes::{is_abandoned, is_orphaned};
use serde_json::json;

use super::volume_copy;
use crate::cli::nodes::NodeVolumes;
use crate::config::node_directories::target_of;
use crate::config::{Settings, Target, hosts};
use crate::contact::{self, Agent};
use crate::failure::Failure;
use crate::json_path;
use crate::output::{align, confirm, json_array, output};

const HEADING: [&str; 2] = ["SIZE", "VOLUME"];

/// A connected node.
struct Node<'a> {
    runtime: RuntimeDir,
    node: &'a NamedNode,
}

impl<'a> Node<'a> {
    fn connect(settings: &Settings, node: &'a NamedNode) -> Result<Self, Failure> {
        let failed = |why| failure!("cannot reach the volumes of node {}: {why}", node.name);
        Agent::of(settings).reach(node, failed)?;

        let runtime = settings.runtime();
        Ok(Self { runtime, node })
    }

    fn list(&self) -> Result<Vec<Volume>, Failure> {
        let failed = |why| failure!("cannot list the volumes of node {}: {why}", self.node.name);
        let mut volumes = client::volumes(&self.runtime, self.node, VolumeRequest::List).map_err(failed)?;
        volumes.sort();
        Ok(volumes)
    }

    /// Returns the path under which a volume is listed, which may have gained a symbolic link since.
    fn listed(&self, given: &Path) -> Result<PathBuf, Failure> {
        let (literal, resolved) = (crate::config::absolute(given), target_of(given));
        let is_listed = literal != resolved && self.list()?.iter().any(|volume| volume.target == literal);
        Ok(if is_listed { literal } else { resolved })
    }

    fn adopt(&self, target: &Path, former: Option<&Path>, state: &Path) -> Result<(), Failure> {
        let what = format!("volume {} on node {}", shown(target.as_ref()), self.node.name);
        let failed = |why: String| failure!("cannot adopt {what}: {why}");
        let request = VolumeRequest::Adopt {
            target: target.into(),
            project: claim_of(target, state).map_err(|error| failed(error.to_string()))?,
            former: former.map(|path| self.listed(path)).transpose()?.map(Into::into),
        };

        client::volumes(&self.runtime, self.node, request).map_err(|why| failed(why.to_string()))?;
        output(&format!("adopted {what}\n"))
    }

    fn remove(&self, target: &OsStr) -> Result<(), Failure> {
        let what = format!("volume {} from node {}", shown(target), self.node.name);
        let removed = client::volumes(&self.runtime, self.node, VolumeRequest::Remove(target.into()))
            .map_err(|why| failure!("cannot remove {what}: {why}"))?;
        let size = bytes(removed.first().map_or(0, |volume| volume.bytes));
        output(&format!("removed {what} ({size})\n"))
    }

    fn delete_aside(&self, volume: &Volume) -> Result<(), Failure> {
        let what = format!(
            "what volume {} has set aside on node {}",
            shown(&volume.target),
            self.node.name
        );
        client::volumes(
            &self.runtime,
            self.node,
            VolumeRequest::DeleteAside(volume.target.clone()),
        )
        .map_err(|why| failure!("cannot delete {what}: {why}"))?;
        output(&format!(
            "deleted {what} ({})\n",
            bytes(volume.aside_bytes.unwrap_or(0))
        ))
    }

    /// Removes the volumes whose project is gone, and the files that others have set aside, if the user agrees.
    fn prune(&self, is_agreed: bool) -> Result<(), Failure> {
        let name = &self.node.name;
        let (volumes, mut cleaned): (Vec<_>, Vec<_>) = self.list()?.into_iter().partition(is_abandoned);
        cleaned.retain(|volume| volume.aside_bytes.is_some());
        if volumes.is_empty() && cleaned.is_empty() {
            return output(&format!(
                "nothing to delete: no volume on node {name} belongs to a project that has been removed or moved\n"
            ));
        }

        let asides = volumes.iter().chain(&cleaned).flat_map(|it| it.aside_bytes);
        let total = asides
            .chain(volumes.iter().map(|it| it.bytes))
            .fold(0, u64::saturating_add);
        let aside_row = |volume: &Volume| {
            let what = shown(&volume.target) + " (only its files from before the last clean)";
            [bytes(volume.aside_bytes.unwrap_or(0)), what]
        };
        let rows = volumes.iter().map(row).chain(cleaned.iter().map(aside_row));
        output(&format!("{}{} in all\n", align(HEADING, rows, 0), bytes(total)))?;

        let question = match volumes.is_empty() {
            true => format!("Delete these files from node {name}?"),
            false => format!(
                "These projects are no longer at their paths on this machine. They may have been moved, or may\n\
                 be on another machine to which you have copied afield's configuration.\n\
                 Delete these volumes from node {name}?"
            ),
        };
        let answer = if is_agreed {
            Some(true)
        } else {
            confirm(&question)?
        };
        match answer {
            Some(true) => {
                cleaned.iter().try_for_each(|volume| self.delete_aside(volume))?;
                // The project may have returned while the question was open.
                let mut abandoned = volumes.iter().filter(|volume| is_abandoned(volume));
                abandoned.try_for_each(|volume| self.remove(&volume.target))
            }
            Some(false) => output("nothing was deleted\n"),
            None => Err(failure!(
                "nothing was deleted, because there is no terminal to ask on: check this list, and add --yes"
            )),
        }
    }
}

pub fn volumes(choice: &NodeVolumes, settings: &Settings) -> Result<u8, Failure> {
    let is_range = hosts::is_range(&choice.name);
    if is_range && !choice.copy.is_empty() {
        bail!(
            "--copy applies to one node, since the copies would replace each other: name it without a range"
        );
    }

    let mut objects = Vec::new();
    let code = contact::for_each(&choice.name, |name| {
        of_node(name, choice, settings, |volumes| match volumes {
            _ if choice.json => {
                objects.extend(volumes.iter().map(|volume| object(name, volume)));
                Ok(())
            }
            [] => output(&format!("no volumes on node {name}\n")),
            _ if is_range => output(&format!("node {name}:\n{}", table(volumes))),
            _ => output(&table(volumes)),
        })
    })?;
    if choice.json && (code == 0 || is_range) {
        output(&json_array(objects))?;
    }
    Ok(code)
}

/// Performs the action of `choice` on one node. Without an action, calls `list`.
fn of_node(
    name: &str,
    choice: &NodeVolumes,
    settings: &Settings,
    list: impl FnOnce(&[Volume]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let node = match settings.target_of(name)? {
        Target::Node(place) => NamedNode {
            place,
            name: name.to_owned(),
        },
        Target::Home => NamedNode::embedded(),
        Target::Any(..) => {
            bail!("`{name}` is several nodes: name one, such as {name}.1");
        }
    };
    let node = Node::connect(settings, &node)?;

    if !choice.remove.is_empty() {
        return choice.remove.iter().try_for_each(|given| {
            let target = node.listed(given)?;
            node.remove(target.as_os_str())?;
            volume_copy::note_removal(&target, node.node, settings)
        });
    }
    if choice.prune {
        return node.prune(choice.yes);
    }
    if let Some(given) = &choice.adopt {
        return node.adopt(&target_of(given), choice.from.as_deref(), &settings.state);
    }

    let volumes = node.list()?;
    if !choice.copy.is_empty() {
        return volume_copy::copy(choice, &volumes, node.node, settings);
    }
    list(&volumes)
}

/// Removes all of this home's volumes from a node if the user agrees, and otherwise fails.
pub fn purge(settings: &Settings, node: &NamedNode) -> Result<(), Failure> {
    let (name, node) = (&node.name, Node::connect(settings, node)?);
    let volumes = node.list()?;
    if volumes.is_empty() {
        return Ok(());
    }

    let question = format!("{}Delete these volumes from node {name}?", table(&volumes));
    match confirm(&question)? {
        Some(true) => volumes.iter().try_for_each(|volume| node.remove(&volume.target)),
        _ => Err(failure!(
            "node {name} has volumes with your data: see `afield node volumes {name}`, and delete them with its --remove"
        )),
    }
}

fn shown(path: &OsStr) -> String {
    afield_text::shown_path(path.as_ref())
}

fn object(node: &str, volume: &Volume) -> serde_json::Value {
    let mut object = json!({
        "node": node,
        "bytes": volume.bytes,
        "aside_bytes": volume.aside_bytes,
        "error": volume.problem,
        "orphaned": is_orphaned(volume),
    });
    json_path::insert(&mut object, "path", volume.target.as_ref());
    json_path::insert(&mut object, "node_path", volume.source.as_ref());
    object
}

fn table(volumes: &[Volume]) -> String {
    align(HEADING, volumes.iter().map(row), 0)
}

fn row(volume: &Volume) -> [String; 2] {
    let problem = volume
        .problem
        .as_deref()
        .or(is_abandoned(volume).then_some("its project has been removed or moved"))
        .or(is_orphaned(volume).then_some("its project has been moved or replaced"))
        .map(|why| format!(" ({})", printable(why)));
    let aside = volume
        .aside_bytes
        .map(|size| format!(" (and {} set aside)", bytes(size)));
    let path = shown(&volume.target) + &aside.unwrap_or_default() + &problem.unwrap_or_default();
    [bytes(volume.bytes), path]
}
