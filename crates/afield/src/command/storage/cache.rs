//! Manages what this home stores on its nodes: the cache sizes in `afield nodes`, `node clear`, and `node remove`.
//!
//! `--purge` also removes the key that the first login created, unless it is home's or the account has other
//! files of afield. It lists what remains, with the reason. In a shared home directory, the copy of afield
//! goes with the last machine that has used it; one that a batch job has used stays. On a node by invitation,
//! `--purge` does only what `node clear` does.
//!
//! A command such as `srun` may pick another machine than the one that has the files.

use std::fs;
use std::path::{Path, PathBuf};

use afield_daemon::admission::limits_of;
use afield_daemon::bridge;
use afield_daemon::cache::HomeCache;
use afield_daemon::stored::HomeFiles;
use afield_devices::Volumes;
use afield_dial::login::Task;
use afield_link::control::CacheUsage;
use afield_link::resources::{StorageRequest, Stored};
use afield_link::secure::{Fingerprint, Identity};
use afield_proto::client;
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::bytes;
use afield_text::printable;
use serde::{Deserialize, Serialize};

use super::volumes;
use crate::apparmor;
use crate::command::detached;
use crate::config::{Settings, Source, node_storage};
use crate::contact::task::run_task;
use crate::contact::{self, Agent, Need};
use crate::failure::{Failure, at};
use crate::output::output;

/// Returns the cache usage of a connected node, or prints why it is unknown.
pub fn usage(runtime: &RuntimeDir, node: &NamedNode) -> Option<CacheUsage> {
    let failed = |error: &_| afield_proto::print_notice(format!("cache of node {}: {error}", node.name));
    let usage = client::cache(runtime, node).inspect_err(failed).ok()?;

    let wanted = limits_of(node.place.options()).unwrap_or_default().cache_bytes;
    if wanted.is_some_and(|wanted| wanted > usage.bytes_max) {
        afield_proto::print_notice(format!(
            "node {} caches only {}: raise `contents.bytes_max` in its own configuration",
            node.name,
            bytes(usage.bytes_max)
        ));
    }
    Some(usage)
}

/// Implements `afield node clear`.
pub fn clear(name: &str, settings: &Settings) -> Result<(), Failure> {
    let nodes = settings.places(&[name.to_owned()])?;
    nodes.iter().try_for_each(|node| clear_one(settings, node))
}

/// Clears the caches of `nodes` as far as possible, and returns the first failure.
pub fn clear_for_removal(settings: &Settings, nodes: &[NamedNode]) -> Result<(), Failure> {
    let clear = |node: &NamedNode| match &node.place {
        // That could wait in a queue, and get another machine than the one that has the files.
        Place::Shell(shell) if shell.is_request() => Err(failure!("clearing it would need a new allocation")),
        _ => clear_one(settings, node),
    };
    let results = Vec::from_iter(nodes.iter().map(clear));
    results.into_iter().collect()
}

fn clear_one(settings: &Settings, node: &NamedNode) -> Result<(), Failure> {
    let snapshots = detached::storage::clear(settings, node)?;
    let mut freed = ask(settings, node, StorageRequest::Clear)?;
    freed.cache += snapshots;
    // A lent node may have the copies in its sessions' memory.
    if matches!(node.place, Place::Tcp { .. }) {
        contact::disconnect(settings, std::slice::from_ref(node))?;
    }

    let mut text = format!(
        "cleared {} from the cache of node {}",
        bytes(freed.cache),
        node.name
    );
    for (size, kind) in [(freed.copies, "copies of"), (freed.projects, "projects'")] {
        if size > 0 {
            text += &format!(", and {} of {kind} temporary files", bytes(size));
        }
    }
    output(&(text + "\n"))
}

/// Connects to a node, and measures or clears what it stores for this home.
pub fn ask(settings: &Settings, node: &NamedNode, request: StorageRequest) -> Result<Stored, Failure> {
    let action = match request {
        StorageRequest::Measure => "measure the storage",
        StorageRequest::Clear => "clear the cache",
    };
    let failed = |why: String| failure!("cannot {action} of node {}: {why}", node.name);

    Agent::of(settings).reach(node, failed)?;
    client::storage(&settings.runtime(), node, request).map_err(|error| failed(error.to_string()))
}

/// The result of a purge, as the node reports it.
#[derive(Serialize, Deserialize)]
enum Purged {
    Done {
        kept: Vec<(String, Reason)>,
    },
    /// Nothing was removed, because the user must be asked first about volumes or undelivered writes.
    HasVolumes {},
}

/// Why a purge leaves a file.
#[derive(Serialize, Deserialize)]
enum Reason {
    InUse,
    OtherMachines,
    OtherFiles,
    OtherJobs,
    HomesKey,
    UsedKey,
}

impl Reason {
    fn text(&self) -> &'static str {
        match self {
            Self::InUse => "it is in use there",
            Self::OtherMachines => {
                "other machines with that home directory may be running it; purge them too, or delete it and its \
                 `.shared` files once they have no jobs"
            }
            Self::OtherFiles => "it has files that are not this node's, such as home's own",
            Self::OtherJobs => {
                "it has the temporary files of jobs that may be running, there or on a machine that shares it"
            }
            Self::HomesKey => "it is also home's key",
            Self::UsedKey => "the account has other files of afield, which may need this key",
        }
    }
}

/// Removes what this home has stored on `nodes`.
pub fn purge(settings: &Settings, nodes: &[NamedNode]) -> Result<(), Failure> {
    let runtime = settings.runtime();
    for node @ NamedNode { name, .. } in nodes {
        if contact::disconnect(settings, std::slice::from_ref(node))? {
            bail!("jobs are running on node {name} (see `afield ps`): end or move them first");
        }
    }

    detached::storage::disconnect(settings, nodes, false)?;
    let home = Identity::load_or_make(&settings.key())?.fingerprint();
    Agent::of(settings).log_in(nodes, Need::Required)?;
    for node in nodes {
        super::recover::end_idle_sessions(settings, node);
    }
    contact::disconnect(settings, nodes)?;
    for node @ NamedNode { place, name } in nodes {
        let failed = |why: String| failure!("cannot purge node {name}: {why}");
        let attempt = || {
            let report = run_task(place, name, &runtime, Task::Purge(home));
            let parse =
                |report: Vec<u8>| serde_json::from_slice(&report).map_err(|error| failed(error.to_string()));
            report
                .map_err(|refusal| failed(refusal.why))?
                .map(parse)
                .transpose()
        };
        let mut report = attempt()?;
        if !matches!(report, Some(Purged::Done { .. })) {
            super::recover::purge(settings, node)?;
            volumes::purge(settings, node)?;
            contact::disconnect(settings, nodes)?;
            report = attempt()?;
        }

        let kept = match report {
            Some(Purged::Done { kept }) => kept,
            Some(Purged::HasVolumes {}) => {
                return Err(failed(
                    "it still has volumes, detached jobs or undelivered writes".to_owned(),
                ));
            }
            // The program and its keys belong to the owner of a node by invitation.
            None => {
                clear_one(settings, node)?;
                continue;
            }
        };
        let is_running = kept.iter().any(|(_, reason)| matches!(reason, Reason::InUse));
        output(&match is_running {
            true => format!("purged node {name} only in part, because afield is still running there\n"),
            false => format!("purged node {name}\n"),
        })?;
        for (path, reason) in kept {
            output(&format!("{} remains: {}\n", printable(&path), reason.text()))?;
        }
    }
    Ok(())
}

/// The node's side of [`purge`], which runs as the copy that a login has installed.
pub fn purge_here(settings: &Settings, home: &str) -> Result<(), Failure> {
    let home: Fingerprint = home.parse().map_err(Failure::internal)?;
    let report = |purged| {
        let text = serde_json::to_string_pretty(&purged).map_err(Failure::internal)?;
        output(&(text + "\n"))
    };
    let undelivered = afield_undelivered::directory::Directory::new(&settings.volumes_directory.value, home);
    let volumes = Volumes::new(&settings.volumes_directory.value, Some(home));
    if undelivered.list().map_err(at(undelivered.path()))?.has_work()
        || !volumes.is_empty().map_err(Failure::internal)?
        || !afield_detached::Store::beside(&volumes)
            .purge()
            .map_err(Failure::internal)?
    {
        return report(Purged::HasVolumes {});
    }

    let program = apparmor::original_program().map_err(Failure::io)?;
    let local = node_storage::substitute_for(&program);
    let mut kept = uninstall(&program, local.as_deref())?;

    let policy = node_storage::cache_policy(settings);
    let cache = HomeCache {
        policy: policy.clone(),
        home,
        most_bytes: None,
    };
    let files = HomeFiles {
        cache: Some(cache),
        volumes: settings.volumes_directory.value.clone(),
    };
    let remaining = files.purge().map_err(Failure::internal)?;
    kept.extend(remaining.into_iter().map(|path| (path, Reason::OtherJobs)));
    // A directory that the user has chosen may have been there before.
    if settings.contents_directory.source == Source::Default {
        remove_if_empty(&policy.directory)?;
    }

    let mut is_unused = true;
    for folder in local.as_deref().into_iter().chain(program.parent()) {
        if !remove_if_empty(folder)? {
            is_unused = false;
            if !kept.iter().any(|(path, _)| path.starts_with(folder)) {
                kept.push((folder.to_owned(), Reason::OtherFiles));
            }
        }
    }
    let key = settings.key();
    kept.extend(remove_login_key(&key, home, is_unused)?.map(|reason| (key, reason)));

    let kept = kept
        .into_iter()
        .map(|(path, reason)| (path.display().to_string(), reason));
    report(Purged::Done { kept: kept.collect() })
}

/// Removes the copies of afield next to `program` with their state, and returns what remains. `local` has the state if
/// the copies are on a shared file system.
fn uninstall(program: &Path, local: Option<&Path>) -> Result<Vec<(PathBuf, Reason)>, Failure> {
    let mut paths = match local {
        Some(local) => {
            bridge::uninstall_local(program, local, &node_storage::host_name()).map_err(Failure::internal)?
        }
        None => Vec::new(),
    };
    paths.extend(bridge::uninstall(program));

    // A state directory shows a daemon on this machine, or one whose lock this machine can see.
    let (marks, paths): (Vec<PathBuf>, Vec<PathBuf>) =
        paths.into_iter().partition(|path| bridge::is_mark(path));
    let reason = |path: &PathBuf| {
        let is_related = |other: &PathBuf| bridge::copy_of(other) == bridge::copy_of(path);
        match marks.iter().any(is_related) && !paths.iter().any(|other| is_related(other) && other.is_dir()) {
            true => Reason::OtherMachines,
            false => Reason::InUse,
        }
    };
    Ok(paths.iter().map(|path| (path.clone(), reason(path))).collect())
}

/// Removes the key that the first login has created, or returns why it stays. No machine has pinned such a key, because
/// each login reports it again. `is_unused` says that the account has nothing else in its cache directory.
fn remove_login_key(key: &Path, home: Fingerprint, is_unused: bool) -> Result<Option<Reason>, Failure> {
    let Some(folder) = key.parent().filter(|_| key.exists()) else {
        return Ok(None);
    };
    if Identity::load_or_make(key)?.fingerprint() == home {
        return Ok(Some(Reason::HomesKey));
    }
    let entries = fs::read_dir(folder).map_err(at(folder))?;
    if !is_unused || entries.count() > 1 {
        return Ok(Some(Reason::UsedKey));
    }

    fs::remove_file(key).map_err(at(key))?;
    remove_if_empty(folder).map(|_| None)
}

fn remove_if_empty(folder: &Path) -> Result<bool, Failure> {
    afield_linux::own_files::remove_if_empty(folder).map_err(at(folder))
}
