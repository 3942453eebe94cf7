//! `afield recover`, and what other commands show of undelivered writes and orphaned jobs.
//!
//! The next `afield ps`, `afield nodes` or job without `--spread` announces writes from a long outage
//! (`LONG_SILENCE` in the node's `keeper`), from before a restart, or of a killed job.
//! `recover` warns if a file has changed since the fetch, or since the `cutoff_ms` that the node has set
//! shortly after the last contact.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use afield_link::undelivered::Leftovers;
use afield_linux::Pid;
use afield_proto::messages::Recovery;
use afield_proto::place::NamedNode;
use afield_proto::reports::{Process, State};
use afield_proto::text::bytes;
use afield_proto::{client, print_notice};
use afield_text::printable;
use afield_undelivered::format::{Outcome, Progress};
use afield_undelivered::store::{Saved, Store};
use serde_json::json;

use super::recover_copy;
use crate::cli::Recover;
use crate::config::Settings;
use crate::contact::Agent;
use crate::failure::{EXIT_INTERNAL, Failure, at};
use crate::output::{clock, confirm, json_array, output, since};

pub fn recover(choice: &Recover, settings: &Settings) -> Result<u8, Failure> {
    contact(choice, settings)?;
    if let Some(pid) = choice.end {
        announce(settings);
        return output(&format!("ended job {pid}\n")).map(|()| 0);
    }

    let store = Store::new(&settings.store());
    store.take_failures().for_each(print_notice);
    store.take_announcements();
    let contents = store.contents().map_err(at(store.path()))?;
    for (path, error) in contents.problems {
        print_notice(at(&path)(error));
    }
    let (mut chosen, others): (Vec<_>, Vec<_>) = contents
        .saved
        .into_values()
        .partition(|it| choice.job.is_none_or(|job| job == it.description.job.pid));
    chosen.sort_by_cached_key(|it| (it.description.job.clone(), it.description.path.clone()));
    chosen.dedup_by(|next, first| first.merge_appends(next));
    let report = Report::new(chosen.iter().chain(&others));

    match (&choice.to, choice.job) {
        (_, Some(job)) if chosen.is_empty() => {
            bail!("no writes of job {job} are saved: see `afield recover`");
        }
        _ if choice.json => output(&json_array(chosen.iter().map(|it| report.object(it))))?,
        _ if choice.discard => discard(&contents.files, &chosen, &others)?,
        _ if chosen.is_empty() && choice.on.is_some() => output("no undelivered writes are saved\n")?,
        _ if chosen.is_empty() => {
            output("no undelivered writes are saved; `afield recover --on NODE` asks a node\n")?
        }
        (Some(directory), _) => return report.write_copies(&chosen, directory, settings),
        (None, _) => output(&report.listing(&chosen))?,
    }
    Ok(0)
}

/// Fetches from the node that `choice` names or implies, after ending a job there.
fn contact(choice: &Recover, settings: &Settings) -> Result<(), Failure> {
    let name = match (&choice.on, choice.end) {
        (Some(name), _) => name.clone(),
        (None, None) => return Ok(()),
        (None, Some(pid)) => {
            match &Vec::from_iter(orphans(settings).into_iter().filter(|it| it.pid == pid))[..] {
                [orphan] => orphan.node.clone(),
                _ => {
                    bail!(
                        "{pid} does not identify an orphaned job (see `afield ps`): name its node with --on"
                    );
                }
            }
        }
    };

    let names = crate::config::hosts::expand(&name)?;
    if names.len() > 1 && choice.end.is_some() {
        bail!("--end applies to one node: name it without a range");
    }

    for node in settings.places(&names)? {
        let left = ask(settings, &node, Recovery::Fetch { ends: choice.end })?;
        for session in &left.sessions {
            for job in &session.jobs {
                print_notice(format!(
                    "job {} ({}) still runs on node {} without its home",
                    job.pid, job.command, node.name
                ));
            }
        }
    }
    Ok(())
}

pub fn ask(settings: &Settings, node: &NamedNode, request: Recovery) -> Result<Leftovers, Failure> {
    let failed = |why: String| failure!("node {}: {why}", node.name);
    Agent::of(settings).reach(node, failed)?;
    client::recover(&settings.runtime(), node, request).map_err(|error| failed(error.to_string()))
}

/// Contacts a node, which ends the idle sessions of this machine's earlier agents. A node that cannot run jobs has none.
pub fn end_idle_sessions(settings: &Settings, node: &NamedNode) {
    if let Err(failure) = ask(settings, node, Recovery::FetchOwn) {
        tracing::debug!("{failure}");
    }
    announce(settings);
}

/// Moves a node's undelivered writes here before it is purged. Asks about those of other machines.
pub fn purge(settings: &Settings, node: &NamedNode) -> Result<(), Failure> {
    let name = &node.name;
    let mut left = ask(settings, node, Recovery::FetchOwn)?;

    let size = bytes(
        left.files
            .iter()
            .fold(0, |sum, file| file.bytes.saturating_add(sum)),
    );
    let question = format!(
        "Node {name} has {size} of undelivered writes for another machine with your key. Move them here?"
    );
    if !left.files.is_empty() && confirm(&question)? == Some(true) {
        left = ask(settings, node, Recovery::Fetch { ends: None })?;
    }

    announce(settings);
    match left.has_work() {
        false => Ok(()),
        true => Err(failure!(
            "node {name} has undelivered writes, or jobs without a home: see `afield recover --on {name}`"
        )),
    }
}

/// Tells the user of writes that have been fetched since the last such message.
pub fn announce(settings: &Settings) {
    Store::new(&settings.store())
        .take_announcements()
        .into_iter()
        .for_each(print_notice);
}

/// Names the nodes that may have jobs from before a restart, and that have not been asked since.
///
/// It does not ask them. That could need a password, and ends the jobs that cannot continue.
pub fn suggest_nodes(settings: &Settings) {
    // `orphans` reports an unusable store.
    let names = Store::new(&settings.store()).nodes_to_ask().unwrap_or_default();
    for name in names {
        if settings.places(std::slice::from_ref(&name)).is_ok() {
            print_notice(format!(
                "jobs from before a restart may still run on node {name}: `afield recover --on {name}` asks it, and \
                 `afield ps` then lists them"
            ));
        }
    }
}

/// Returns the jobs that have outlived an agent of this machine, as of the last contact with their nodes.
pub fn orphans(settings: &Settings) -> Vec<Process> {
    let store = Store::new(&settings.store());
    let sessions = store.orphans().unwrap_or_else(|error| {
        // The agent cannot have recorded any there either.
        if error.kind() != ErrorKind::PermissionDenied {
            print_notice(at(store.path())(error));
        }
        Vec::new()
    });

    let mut all = Vec::new();
    for (node, session) in sessions {
        all.extend(session.jobs.into_iter().map(|job| Process {
            pid: job.pid,
            job: job.pid,
            command: job.command,
            node: node.clone(),
            state: State::Orphaned,
            trips: Default::default(),
            started_ms: job.started_ms,
            transfer: None,
            is_contained: false,
            container: None,
            started_in: None,
            members: None,
        }));
    }
    all
}

fn discard(files: &[PathBuf], chosen: &[Saved], others: &[Saved]) -> Result<(), Failure> {
    let user = |all: &[Saved], file: &Path| -> Option<Pid> {
        let saved = all
            .iter()
            .find(|saved| saved.pieces.values().any(|piece| *piece.source == *file))?;
        Some(saved.description.job.pid)
    };
    if let Some((job, other)) = files
        .iter()
        .find_map(|file| user(chosen, file).zip(user(others, file)))
    {
        bail!(
            "the writes of jobs {job} and {other} are stored together: copy what you need, and discard all"
        );
    }

    let sources = || others.iter().flat_map(|saved| &saved.sources);
    for file in files {
        if user(chosen, file).is_some() || !sources().any(|it| **it == **file) {
            Store::discard(file).map_err(at(file))?;
        }
    }
    let size = bytes(chosen.iter().map(Saved::bytes).sum());
    output(&format!("discarded {size}\n"))
}

fn label(saved: &Saved) -> String {
    saved.path().map_or_else(
        || format!("({})", saved.kind()),
        |path| printable(&path.to_string_lossy()),
    )
}

/// Returns the heading and the files of each job.
fn jobs(all: &[Saved]) -> impl Iterator<Item = (String, &[Saved])> {
    all.chunk_by(|one, other| one.description.job == other.description.job)
        .map(|files| {
            let (node, job) = (&files[0].node, &files[0].description.job);
            let outcome = match files[0].description.outcome {
                Some(Outcome::Finished(status)) => format!("finished with status {status}"),
                Some(Outcome::Killed(signal)) => format!("killed by signal {signal}"),
                None => "outcome unknown".to_owned(),
            };
            let mut heading = match job.pid {
                Pid::NONE => format!("stores to mapped files on {node}, {outcome}\n"),
                pid => format!(
                    "job {pid} on {node}, started {} ago, {outcome}: {}\n",
                    clock(since(job.started_ms)),
                    printable(&job.command)
                ),
            };
            if let Some(cause) = &files[0].cause {
                heading += &format!("the node has ended it, because {}\n", printable(cause));
            }
            (heading, files)
        })
}

/// Describes saved writes to the user.
struct Report<'a> {
    /// The number of entries for each path. They are not merged, because two runs with `> FILE` look like two with `>> FILE`.
    counts: HashMap<&'a Path, usize>,
}

impl<'a> Report<'a> {
    fn new(all: impl Iterator<Item = &'a Saved>) -> Self {
        let mut counts = HashMap::new();
        all.filter_map(Saved::path)
            .for_each(|path| *counts.entry(path).or_default() += 1);
        Self { counts }
    }

    fn is_partial(&self, saved: &Saved) -> bool {
        saved.path().is_some_and(|path| self.counts.get(path) > Some(&1))
    }

    /// Returns the end of a file's line.
    fn remarks(&self, saved: &Saved, caveat: Option<String>) -> String {
        let progress = match saved.description.progress.filter(|_| saved.kind() == "file") {
            Some(Progress::Open) => Some("unfinished, because it was still open"),
            Some(Progress::Doubtful) => Some("probably unfinished, because its writer was killed"),
            Some(Progress::Closed) | None => None,
        };
        let partial = self
            .is_partial(saved)
            .then_some("partial, because other writes to this file are saved separately");

        let renamed =
            (saved.former_path()).map(|path| format!("renamed from {}", printable(&path.to_string_lossy())));

        let all = [renamed.as_deref(), caveat.as_deref(), progress, partial];
        let all = Vec::from_iter(all.into_iter().flatten());
        format!("{}{}\n", if all.is_empty() { "" } else { ": " }, all.join("; "))
    }

    fn write_copies(&self, all: &[Saved], directory: &Path, settings: &Settings) -> Result<u8, Failure> {
        let mut code = 0;
        let mut check = |result: Result<(), Failure>| {
            if let Err(failure) = result {
                print_notice(failure);
                code = EXIT_INTERNAL;
            }
        };
        for (heading, files) in jobs(all) {
            check(output(&heading));
            for saved in files {
                check(self.write_copy(saved, directory, settings));
            }
        }
        Ok(code)
    }

    fn write_copy(&self, saved: &Saved, directory: &Path, settings: &Settings) -> Result<(), Failure> {
        if saved.kind() == "directory" {
            let caveat = "a directory is not copied, so look under both names".to_owned();
            return output(&(label(saved) + &self.remarks(saved, Some(caveat))));
        }

        let (copy, caveat) = recover_copy::write(saved, directory, settings)
            .map_err(|error| failure!("cannot copy {} to {}", label(saved), at(directory)(error)))?;
        let remarks = self.remarks(saved, caveat.map(|caveat| caveat.to_string()));
        output(&format!("{} -> {}{remarks}", label(saved), copy.display()))
    }

    fn object(&self, saved: &Saved) -> serde_json::Value {
        let job = &saved.description.job;
        let (outcome, status, signal) = match saved.description.outcome {
            Some(Outcome::Finished(status)) => ("finished", Some(status), None),
            Some(Outcome::Killed(signal)) => ("killed", None, Some(signal)),
            None => ("unknown", None, None),
        };
        let progress = saved.description.progress.filter(|_| saved.kind() == "file");
        let mut object = json!({
            "job": job.pid,
            "command": job.command,
            "started_ms": job.started_ms,
            "node": saved.node,
            "kind": saved.kind(),
            "path": null,
            "renamed_from": null,
            "bytes": saved.bytes(),
            "outcome": outcome,
            "status": status,
            "signal": signal,
            "cause": saved.cause,
            "unfinished": progress.map(|it| it != Progress::Closed),
            "partial": self.is_partial(saved),
        });
        if let Some(path) = saved.path() {
            crate::json_path::insert(&mut object, "path", path);
        }
        if let Some(path) = saved.former_path() {
            crate::json_path::insert(&mut object, "renamed_from", path);
        }
        object
    }

    fn listing(&self, all: &[Saved]) -> String {
        let mut text = String::new();
        for (heading, files) in jobs(all) {
            text += &heading;
            for saved in files {
                text += &format!(
                    "{:>12}  {}{}",
                    bytes(saved.bytes()),
                    label(saved),
                    self.remarks(saved, None)
                );
            }
        }
        text + "`afield recover --to DIR` applies these writes to copies of their files\n"
    }
}
