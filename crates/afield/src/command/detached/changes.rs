//! `afield changes --job`: lists, fetches or discards what detached jobs have changed on their node.

use std::path::{Path, PathBuf};

use afield_confine::paths::resolve;
use afield_proto::{print_notice, text};
use afield_snapshot::Kind;
use afield_snapshot::calls::{Close, Order, Tell};
use afield_snapshot::changes::Change;
use afield_submissions::client::{Client, Patience};
use afield_submissions::results::{self, Licence};
use afield_text::{counted, printable, shown_path};
use serde_json::json;

use super::fetching::Layer;
use crate::cli::Changes;
use crate::config::{PathBase, Settings};
use crate::detached::{self, Listed};
use crate::failure::Failure;
use crate::output::{json_array, output};

/// The status if a change could not be applied.
const CONFLICTS: u8 = 1;

pub fn changes(choice: &Changes, pattern: &str, settings: &Settings) -> Result<u8, Failure> {
    // A link itself may be the change.
    let real = |path: &PathBuf| {
        let path = PathBase::of_process().absolute(path);
        let own = path
            .parent()
            .zip(path.file_name())
            .map(|(parent, name)| resolve(parent).path.join(name));
        own.into_iter().chain([resolve(&path).path])
    };
    let paths = Vec::from_iter(choice.paths.iter().flat_map(real));

    let (mut objects, mut status, mut count) = (Vec::new(), 0, 0);
    for jobs in detached::by_snapshot(&detached::select(settings, &[pattern.to_owned()])?) {
        let client = detached::client(settings, &jobs[0].node, Patience::Normal);
        let found = client
            .status()
            .map_err(Failure::from)
            .and_then(|it| jobs[0].in_status(&it));
        let job = match found {
            Err(failure) if choice.discard && choice.force && paths.is_empty() => {
                jobs[0].node.forget(jobs[0].snapshot.id)?;
                print_notice(format!(
                    "forgot the job {}, and those that share its files, without deleting them ({failure})",
                    jobs[0].name
                ));
                count += 1;
                continue;
            }
            job => job?,
        };

        if choice.keep || choice.discard {
            let (changed, conflicts) = modify(choice, settings, &client, &job, &paths)?;
            (count, status) = (count + changed, if conflicts > 0 { CONFLICTS } else { status });
            continue;
        }
        let layer = Layer::of(&client, &job)?;
        let is_named =
            |change: &Change| paths.is_empty() || paths.iter().any(|path| change.path.starts_with(path));
        for (change, area) in layer.pending().filter(|(change, _)| is_named(change)) {
            count += 1;
            match choice.json {
                true => objects.push(object(&job, change, area)),
                false => output(&line(change))?,
            }
        }
    }

    match (count, choice.paths.first()) {
        _ if choice.json => output(&json_array(objects))?,
        (0, Some(path)) if choice.keep || choice.discard => {
            bail!("{pattern} has no new change at {}", shown_path(path))
        }
        (0, _) => print_notice("no changes"),
        _ => {}
    }
    Ok(status)
}

/// Keeps or discards changes. Returns their number, and that of the conflicts.
fn modify(
    choice: &Changes,
    settings: &Settings,
    client: &Client,
    job: &Listed,
    paths: &[PathBuf],
) -> Result<(usize, usize), Failure> {
    let snapshot = job.snapshot.id;
    let has_ended = client.call(Close { snapshot })?;
    let _turn = detached::records(settings).lock_results()?;
    let (status, layer) = (client.status()?, Layer::of(client, job)?);

    // Without a path, nothing is asked for that `afield attach` would leave on the node.
    let selected = if choice.keep && paths.is_empty() {
        layer.results()
    } else {
        layer.select(paths)
    };
    let mut conflicts = 0;
    if choice.keep {
        let licence = if choice.force {
            Licence::Overwrite
        } else {
            Licence::Replace
        };
        conflicts = layer.fetch(&selected, licence, false, &status)?;
        if paths.is_empty() {
            layer.describe_kept();
        }
    } else {
        results::discard(client, snapshot, &selected)?;
        let later = if has_ended {
            ""
        } else {
            "; their space is freed when the job has ended"
        };
        if !selected.is_empty() {
            print_notice(format!(
                "discarded {} of {}{later}",
                counted(selected.len(), "change", "changes"),
                job.name
            ));
        }
        if has_ended && paths.is_empty() {
            let jobs = job.snapshot.jobs.iter().map(|it| (snapshot, it.job.id)).collect();
            client.call(Tell {
                jobs,
                order: Order::Attached,
            })?;
        }
    }
    client.status()?;
    Ok((selected.len(), conflicts))
}

fn kind(change: &Change) -> &'static str {
    match (&change.new, &change.base) {
        (None, _) => "removed",
        (_, None) => "added",
        _ => "changed",
    }
}

fn file_type(change: &Change) -> &'static str {
    match change.new.as_ref().or(change.base.as_ref()).map(|it| &it.kind) {
        Some(Kind::Directory { .. }) => "directory",
        Some(Kind::Link(_)) => "symlink",
        _ => "file",
    }
}

fn line(change: &Change) -> String {
    let end = match file_type(change) {
        "directory" => "/".to_owned(),
        "file" if change.new.is_some() => format!("  ({})", text::bytes(change.bytes())),
        _ => String::new(),
    };
    format!(
        "{:<8}{}{end}\n",
        kind(change),
        printable(&change.path.to_string_lossy())
    )
}

fn object(job: &Listed, change: &Change, area: Option<&Path>) -> serde_json::Value {
    let mut object = json!({
        "job": job.name,
        "change": kind(change),
        "type": file_type(change),
        "bytes": change.bytes(),
        "result": area.is_none(),
    });
    crate::json_path::insert(&mut object, "path", &change.path);
    object
}
