//! `afield node volumes --copy`: copies files from a volume to the same paths at home, with [`afield_confine::copies`].

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use afield_confine::copies::{Cause, Destination, Outcome, copy_requested, withhold_results};
use afield_confine::grant::Origin;
use afield_home_sys::{process, signals};
use afield_link::copies::{CopyReply, CopyRequest, Part, Pattern, Selection};
use afield_link::resources::Volume;
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::bytes;
use afield_proto::{client, print_notice, progress};
use afield_sync::mpsc::{RecvTimeoutError, channel};
use afield_text::{counted, printable, shown_path};
use afield_view::Guard;

use crate::cli::ViewOptions;
use crate::cli::nodes::NodeVolumes;
use crate::config::node_directories::target_of;
use crate::config::{PathBase, Settings, absolute};
use crate::failure::Failure;
use crate::job::view;
use crate::output::output;

/// These end the command only once it has removed its temporary files, and never between two renames.
const ENDING_SIGNALS: [i32; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

pub fn copy(
    choice: &NodeVolumes,
    volumes: &[Volume],
    node: &NamedNode,
    settings: &Settings,
) -> Result<(), Failure> {
    let selections = select(choice, volumes)?;
    let guard = guard(&node.place, settings)?;
    let home = Destination {
        node: &node.name,
        guard: &guard,
        state: &settings.state,
        umask: process::umask(),
    };

    let (runtime, received) = (settings.runtime(), AtomicU64::new(0));
    let source = |request| {
        ask(&runtime, node, request).inspect(|reply| _ = received.fetch_add(data_bytes(reply), Relaxed))
    };
    let blocked = signals::blocked();
    let ending = ENDING_SIGNALS
        .into_iter()
        .fold(0, |set, signal| set | signals::only(signal));
    signals::set_blocked(blocked | (ending & !signals::ignored()));
    let describe = || {
        format!(
            "node {}: copying from the volume: {}",
            node.name,
            bytes(received.load(Relaxed))
        )
    };
    let outcome = progress::during(describe, || {
        copy_requested(home, &source, &selections, choice.force)
    });
    signals::set_blocked(blocked);

    report(&selections, &outcome.map_err(Failure::internal)?)
}

/// Keeps the copies of a volume that the user has removed out of its successor.
pub fn note_removal(target: &Path, node: &NamedNode, settings: &Settings) -> Result<(), Failure> {
    withhold_results(target, &node.name, &settings.state).map_err(|cause| {
        let target = shown_path(target);
        failure!("the next job may start the new volume with home's copies in {target}: {cause}")
    })
}

fn data_bytes(reply: &CopyReply) -> u64 {
    match reply {
        CopyReply::Parts(parts) => parts.iter().fold(0, |sum, part| match part {
            Part::Data { bytes, .. } => sum + bytes.len() as u64,
            _ => sum,
        }),
        _ => 0,
    }
}

/// Groups the given paths by their volumes.
fn select(choice: &NodeVolumes, volumes: &[Volume]) -> Result<Vec<Selection>, Failure> {
    let mut patterns: BTreeMap<&Volume, Vec<Pattern>> = BTreeMap::new();
    for given in &choice.copy {
        let found = locate(&absolute(given.clone()), volumes).or_else(|| locate(&target_of(given), volumes));
        let (volume, member) = found.ok_or_else(|| {
            Failure::internal(printable(&format!(
                "cannot copy {}: not in a volume; see `afield node volumes {}`",
                given.display(),
                choice.name
            )))
        })?;
        patterns.entry(volume).or_default().push(Pattern {
            text: member.into(),
            excludes: false,
        });
    }

    for volume in patterns.keys() {
        if let Some(warning) = afield_view::volumes::warning(volume, &choice.name) {
            print_notice(warning);
        }
    }
    let selection = |(volume, patterns): (&Volume, _)| Selection {
        target: volume.target.clone(),
        patterns,
        is_automatic: false,
        keeps_links: false,
    };
    Ok(patterns.into_iter().map(selection).collect())
}

/// Returns the limits of a job that starts here, if the node is restricted.
fn guard(place: &Place, settings: &Settings) -> Result<Guard, Failure> {
    let Some(grant) = settings.grant(place) else {
        return Ok(Guard::default());
    };
    let origin = Origin::of_process(Pid::current());
    let mut view = view::rules_only(&ViewOptions::default(), settings, &PathBase::of_process())?;
    grant.restrict(&mut view, Some(&origin));
    Ok(Guard::new(view, |_, _| {}))
}

/// Returns the innermost volume that has `path`, and the path within it.
fn locate<'a>(path: &Path, volumes: &'a [Volume]) -> Option<(&'a Volume, PathBuf)> {
    path.ancestors().find_map(|above| {
        let (target, member) = (target_of(above), path.strip_prefix(above).ok()?);
        let volume = volumes.iter().find(|volume| volume.target == target)?;
        let descends = member
            .components()
            .all(|part| matches!(part, Component::Normal(_)));
        descends.then(|| (volume, member.components().collect()))
    })
}

/// Asks the node from another thread, so that a signal need not wait for a link that is down.
fn ask(runtime: &RuntimeDir, node: &NamedNode, request: CopyRequest) -> Result<CopyReply, Cause> {
    let (sender, replies) = channel();
    let (runtime, node) = (runtime.clone(), node.clone());
    // The receiver is gone after a signal.
    std::thread::Builder::new().spawn(move || drop(sender.send(client::copy(&runtime, &node, request))))?;

    while !ENDING_SIGNALS.into_iter().any(signals::is_pending) {
        match replies.recv_timeout(SIGNAL_INTERVAL) {
            Ok(reply) => {
                return reply.map_err(|error| Cause::Node(format!("{error}; home's files are unchanged")));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Err(Cause::Interrupted)
}

fn report(selections: &[Selection], outcome: &Outcome) -> Result<(), Failure> {
    for (selection, copied) in selections.iter().zip(&outcome.copied) {
        output(&format!(
            "copied {} ({}) to {}\n",
            counted(copied.files, "file", "files"),
            bytes(copied.bytes),
            printable(&selection.target.to_string_lossy())
        ))?;
    }
    outcome.notices.iter().for_each(print_notice);
    for cause in &outcome.unrecorded {
        print_notice(printable(&format!(
            "afield could not record which files it has copied, so the copies will count as your own files: {cause}"
        )));
    }

    outcome.skipped.iter().for_each(print_notice);
    match outcome.skipped.len() {
        0 => Ok(()),
        count => Err(failure!(
            "{} skipped, and unchanged at home",
            counted(count, "file was", "files were")
        )),
    }
}

#[cfg(test)]
mod tests;
