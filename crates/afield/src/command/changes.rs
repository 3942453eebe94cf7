//! `afield changes`: lists, applies or discards the file changes that `--scratch` jobs have made in their
//! copy-on-write overlay.

use std::path::{Component, Path, PathBuf};

use afield_confine::paths::resolve;
use afield_scratch::{Change, Error, Store, printable};
use rustix::fs::FileType;
use serde_json::json;

use super::{absolute, output, storage};
use crate::cli::Changes;
use crate::config::Settings;
use crate::failure::Failure;

/// Maximum number of paths in an error message.
const PATHS_MAX: usize = 20;

pub fn changes(choice: &Changes, settings: &Settings) -> Result<u8, Failure> {
    let directory = storage::store(choice.scratch_dir.as_deref(), settings);
    let failure = |error| explain(error, &directory);
    if choice.discard && choice.paths.is_empty() {
        Store::discard_all(&directory).map_err(failure)?;
        return Ok(report("discarded all changes"));
    }
    let store = Store::open(&directory, choice.keep || choice.discard).map_err(failure)?;
    let paths: Vec<PathBuf> = choice
        .paths
        .iter()
        .map(|path| canonical(path, store.as_ref()))
        .collect();
    let (verb, count) = match store {
        Some(store) if choice.keep => ("kept", store.keep(&paths, choice.force)),
        Some(store) if choice.discard => ("discarded", store.discard(&paths)),
        Some(store) => return list(&store, &paths, choice),
        None if choice.json => return output("[]\n").map(|()| 0),
        None => return Ok(report("no changes")),
    };
    let count = count.map_err(failure)?;
    Ok(report(&format!(
        "{verb} {count} change{}",
        if count == 1 { "" } else { "s" }
    )))
}

/// Prints a summary for `afield changes` on standard error, so that standard output lists only the file
/// changes. Returns exit code 0.
fn report(text: &str) -> u8 {
    afield_proto::print_notice(text);
    0
}

/// Makes `path` absolute and resolves its symbolic links. A link is not followed if the pending `--scratch`
/// changes in `store` remove or replace it.
fn canonical(path: &Path, store: Option<&Store>) -> PathBuf {
    let mut resolved = PathBuf::new();
    let is_replaced = |path: &Path| store.is_some_and(|store| store.journal().is_hidden(path));
    for component in absolute(path.to_owned()).components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        resolved.push(component);
        if !resolved.ancestors().any(is_replaced) {
            resolved = resolve(&resolved).path;
        }
    }
    resolved
}

fn list(store: &Store, paths: &[PathBuf], choice: &Changes) -> Result<u8, Failure> {
    let mut changes = store.changes().map_err(Failure::internal)?;
    changes.retain(|change| change.is_within(paths));
    if choice.json {
        output(&format!(
            "{:#}\n",
            changes.iter().map(object).collect::<serde_json::Value>()
        ))?;
        return Ok(0);
    }
    for change in &changes {
        let slash = if change.file_type == FileType::Directory {
            "/"
        } else {
            ""
        };
        let conflict = change
            .conflict
            .map(|why| format!("  (conflict: {why})"))
            .unwrap_or_default();
        output(&format!(
            "{:<8}{}{slash}{conflict}\n",
            change.kind,
            printable(&change.path)
        ))?;
        if choice.diff {
            output(&store.diff(change).map_err(Failure::internal)?)?;
        }
    }
    Ok(if changes.is_empty() {
        report("no changes")
    } else {
        0
    })
}

fn object(change: &Change) -> serde_json::Value {
    json!({
        "path": change.path.to_string_lossy(),
        "change": change.kind.to_string(),
        "type": match change.file_type {
            FileType::RegularFile => "file",
            FileType::Directory => "directory",
            FileType::Symlink => "symlink",
            _ => "special",
        },
        "conflict": change.conflict.map(|why| why.to_string()),
    })
}

/// Turns an error in handling the `--scratch` changes stored in `directory` into a message that lists the
/// affected paths and suggests a remedy.
fn explain(error: Error, directory: &Path) -> Failure {
    let (mut lines, remedy): (Vec<_>, _) = match &error {
        Error::Conflicts(conflicts) => (
            conflicts.iter().map(|(path, why)| format!("{}: {why}", printable(path))).collect(),
            "Compare them with `afield changes --diff PATH`, then use `--discard PATH` or `--keep --force PATH`.".to_owned(),
        ),
        Error::Unwritable(paths) => (
            paths.iter().map(|path| printable(path)).collect(),
            format!("Name only the other paths, or run `sudo afield changes --keep --scratch-dir {}`.", directory.display()),
        ),
        Error::Io(..) | Error::Raced(_) => return Failure::internal(format!("{error}; the command can be repeated safely")),
        _ => return Failure::internal(error),
    };
    if lines.len() > PATHS_MAX {
        let omitted = lines.split_off(PATHS_MAX).len();
        lines.push(format!("and {omitted} more"));
    }
    Failure {
        message: format!(
            "nothing was applied, because {error}:\n  {}\n{remedy}",
            lines.join("\n  ")
        ),
        code: 1,
    }
}
