//! `afield changes`: lists, applies or discards the file changes that `--scratch` jobs have made in their
//! copy-on-write overlay.
//!
//! Summaries are notices, so that standard output lists only the file changes.

use std::path::{Component, Path, PathBuf};

use afield_confine::paths::resolve;
use afield_gocryptfs::CONFIG_FILE;
use afield_proto::notice::LINE_BREAK;
use afield_proto::print_notice;
use afield_scratch::{
    Change, Conflict, Error, FormerVersion, KeepOptions, Recovery, ScratchStore, printable,
};
use afield_text::{counted, shell_word};
use rustix::fs::FileType;
use serde_json::json;

use crate::cli::Changes;
use crate::config::{PathBase, Settings, absolute};
use crate::failure::Failure;
use crate::job::storage;
use crate::output::{json_array, output};

/// Maximum number of paths in an error message.
const PATHS_MAX: usize = 20;

pub fn changes(choice: &Changes, settings: &Settings) -> Result<(), Failure> {
    let directory = storage::store(choice.scratch_dir.as_deref(), settings, &PathBase::of_process());
    let failure = |error| explain(error, &directory, choice);
    let modifies = (choice.keep || choice.discard) && !choice.dry_run;
    let was_completed = modifies && recover(&directory).map_err(failure)?;
    if modifies && choice.discard && choice.paths.is_empty() {
        ScratchStore::discard_all(&directory).map_err(failure)?;
        print_notice("discarded all changes");
        return Ok(());
    }

    let store = match ScratchStore::open(&directory, choice.keep || choice.discard).map_err(failure)? {
        Some(store) => store,
        None if choice.json => return output("[]\n"),
        None => {
            print_notice("no changes");
            return Ok(());
        }
    };
    let paths: Vec<PathBuf> = choice.paths.iter().map(|path| canonical(path, &store)).collect();
    let (verb, result) = match (choice.keep, choice.discard, choice.dry_run) {
        (true, _, false) => ("kept", keep(store, &paths, choice)),
        (true, _, true) => ("would keep", keep(store, &paths, choice)),
        (_, true, false) => ("discarded", store.discard(&paths, false)),
        (_, true, true) => ("would discard", store.discard(&paths, true)),
        _ => return list(&store, &paths, choice),
    };
    let changes = match result {
        // The interrupted command has applied it.
        Err(Error::NoChange(_)) if was_completed && is_done(&directory, &paths).map_err(failure)? => {
            return Ok(());
        }
        result => result.map_err(failure)?,
    };

    let is_named =
        |change: &Change| change.is_within(&paths) || paths.iter().any(|path| path.starts_with(&change.path));
    if choice.dry_run {
        output(&String::from_iter(changes.iter().map(|it| line(it) + "\n")))?;
    } else if !changes.iter().all(is_named) {
        let others = indented(changes.iter().filter(|it| !is_named(it)).map(line));
        print_notice(format!("also {verb}, as part of the same change:{others}"));
    }
    let count = counted(changes.len(), "change", "changes");
    print_notice(format!("{verb} {count}"));
    Ok(())
}

/// Undoes or completes an interrupted `--keep`. Returns true if it was completed.
fn recover(directory: &Path) -> Result<bool, Error> {
    let Some(recovery) = ScratchStore::recover(directory)? else {
        return Ok(false);
    };
    print_notice(match &recovery {
        Recovery::Completed => "completed an interrupted --keep".to_owned(),
        Recovery::Undone(saved) => format!("rolled back an interrupted --keep{}", describe_saved(saved)),
    });
    Ok(matches!(recovery, Recovery::Completed))
}

/// Returns true if no change remains at or below `paths`.
fn is_done(directory: &Path, paths: &[PathBuf]) -> Result<bool, Error> {
    let changes = ScratchStore::open(directory, false)?
        .map(|store| store.changes())
        .transpose()?;
    Ok(!changes.iter().flatten().any(|change| change.is_within(paths)))
}

fn keep(store: ScratchStore, paths: &[PathBuf], choice: &Changes) -> Result<Vec<Change>, Error> {
    let options = KeepOptions {
        force: choice.force,
        dry_run: choice.dry_run,
        project: Some(resolve(&absolute(".")).path),
    };
    let kept = store.keep(paths, &options)?;

    let notices = [
        (
            &kept.touched,
            "these get the current time, so that build tools notice them; rebuild any that are generated",
        ),
        (
            &kept.older,
            "these keep their time; touch any that a build at home has used",
        ),
    ];
    for (paths, text) in notices.iter().filter(|(paths, _)| !paths.is_empty()) {
        let paths = path_list(paths);
        print_notice(format!("home may have newer build results; {text}:{paths}"));
    }
    Ok(kept.changes)
}

/// Makes `path` absolute and resolves its symbolic links. A link is not followed if the pending `--scratch`
/// changes in `store` remove or replace it.
fn canonical(path: &Path, store: &ScratchStore) -> PathBuf {
    let mut resolved = PathBuf::new();
    let is_replaced = |path: &Path| store.journal().is_hidden(path);
    for component in absolute(path).components() {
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

fn list(store: &ScratchStore, paths: &[PathBuf], choice: &Changes) -> Result<(), Failure> {
    if let Err(error) = store.check_not_interrupted() {
        print_notice(error);
    }

    let mut changes = store.changes().map_err(Failure::internal)?;
    changes.retain(|change| change.is_within(paths));
    if choice.json {
        return output(&json_array(changes.iter().map(object)));
    }
    for change in &changes {
        output(&(line(change) + "\n"))?;
        if choice.diff {
            output(&store.diff(change).map_err(Failure::internal)?)?;
        }
    }
    if changes.is_empty() {
        print_notice("no changes");
    }
    Ok(())
}

fn line(change: &Change) -> String {
    let slash = if change.file_type == FileType::Directory {
        "/"
    } else {
        ""
    };
    let conflict = change
        .conflict
        .map(|why| format!("  (conflict: {why})"))
        .unwrap_or_default();
    format!("{:<8}{}{slash}{conflict}", change.kind, printable(&change.path))
}

fn object(change: &Change) -> serde_json::Value {
    let mut object = json!({
        "change": change.kind.to_string(),
        "type": match change.file_type {
            FileType::RegularFile => "file",
            FileType::Directory => "directory",
            FileType::Symlink => "symlink",
            _ => "special",
        },
        "conflict": change.conflict.map(|why| why.to_string()),
    });
    crate::json_path::insert(&mut object, "path", &change.path);
    object
}

/// Turns an error in handling the `--scratch` changes stored in `directory` into a message that lists the
/// affected paths and suggests a remedy.
fn explain(error: Error, directory: &Path, choice: &Changes) -> Failure {
    let details = match &error {
        Error::Conflicts(conflicts) => {
            let lines = conflicts
                .iter()
                .map(|(path, why)| format!("{}: {why}", printable(path)));
            format!(
                ":{}{LINE_BREAK}{}",
                indented(lines),
                remedy(conflicts).replace('\n', LINE_BREAK)
            )
        }
        Error::Occupied(_) => "; rename it at home, then repeat the command".to_owned(),
        Error::Unwritable(paths) => {
            let words = [directory.to_owned()]
                .into_iter()
                .chain(choice.paths.iter().cloned().map(absolute));
            format!(
                ":{}{LINE_BREAK}Name only the other paths, or run `sudo afield changes --keep --scratch-dir {}`.",
                path_list(paths),
                words.map(|path| shell_word(&path)).collect::<Vec<_>>().join(" ")
            )
        }
        Error::Inseparable(paths) => {
            return failure!(
                "nothing was discarded, because {error}:{}{LINE_BREAK}Copy what you need from them with `afield run \
                 --scratch cat PATH > COPY`, then name them too.",
                path_list(paths)
            );
        }
        Error::Undone(_, saved) => {
            return failure!(
                "{error}; the layer still has all changes{}",
                describe_saved(saved)
            );
        }
        Error::Io(..) => return failure!("{error}; the command can be repeated safely"),
        _ => return Failure::internal(error),
    };

    Failure {
        message: format!("nothing was applied, because {error}{details}"),
        code: 1,
    }
}

/// Suggests a way out that loses neither version.
fn remedy(conflicts: &[(PathBuf, Conflict)]) -> &'static str {
    if conflicts.iter().any(|(_, why)| matches!(why, Conflict::Open(_))) {
        "End the programs that have these files open, then repeat the command."
    } else if conflicts.iter().any(|(_, why)| *why == Conflict::Unreadable) {
        "Put back what was removed from the encrypted directory, or name only the other paths."
    } else if conflicts
        .iter()
        .any(|(path, _)| path.ancestors().any(|above| above.join(CONFIG_FILE).exists()))
    {
        "To keep both versions, rename home's with `afield run --encrypt DIR mv`, then add --force."
    } else {
        "Compare them with `afield changes --diff PATH`. To keep both versions, copy home's elsewhere, then use\n\
         `--keep --force PATH`. `--discard PATH` deletes the job's version."
    }
}

fn describe_saved(saved: &[FormerVersion]) -> String {
    let lines = saved.iter().map(|FormerVersion { path, saved_as }| {
        format!(
            "{LINE_BREAK}  {} has changed since; its former version is {}",
            printable(path),
            printable(saved_as)
        )
    });
    lines.collect()
}

/// Puts each item on an indented line, up to `PATHS_MAX`.
fn indented(mut items: impl Iterator<Item = String>) -> String {
    let text: String = items
        .by_ref()
        .take(PATHS_MAX)
        .map(|item| format!("{LINE_BREAK}  {item}"))
        .collect();
    match items.count() {
        0 => text,
        omitted => format!("{text}{LINE_BREAK}  and {omitted} more"),
    }
}

fn path_list(paths: &[PathBuf]) -> String {
    indented(paths.iter().map(|path| printable(path)))
}
