//! Keeps the volumes of an `afield.toml` from hiding files that git or Jujutsu tracks. In the job, they would take those for deleted.
//!
//! The check runs neither program. It covers linked worktrees, Jujutsu's workspaces, and the repository that `GIT_DIR`, `GIT_WORK_TREE`
//! and `GIT_INDEX_FILE` select.

use std::path::{Path, PathBuf};

use afield_git::tracked::{Kind, Tracked};
use afield_text::shell_word;

use super::ProjectFile;
use super::git::{GitVariables, tracked_in};
use crate::failure::Failure;

/// Fails if one of `volumes` hides more than placeholders, or might. The agent sends those to the volume.
pub fn check(
    file: &ProjectFile,
    volumes: &[PathBuf],
    working: &Path,
    variables: &GitVariables,
) -> Result<(), Failure> {
    let refusal = |text: String| failure!("{}: {text}", file.name());
    let found = tracked_in(&file.root, volumes, working, variables).map_err(|error| {
        let options: Vec<String> = volumes.iter().map(|volume| option(volume)).collect();
        refusal(format!(
            "cannot tell whether its volumes hide files that {} tracks: {error}. \
             Repair that, or add `{}` to use them anyway",
            error.tool,
            options.join(" ")
        ))
    })?;

    for (volume, tracked) in volumes.iter().zip(found) {
        if let Some(tracked) = tracked.filter(|it| it.kind != Kind::Placeholder) {
            return Err(refusal(format!(
                "volume `{}` {}, so {} in a job would take tracked files for deleted. Remove it from \
                 `volumes` and run `afield init`, or add `{}` to use it anyway",
                shown(volume, &file.root),
                describe(&tracked, &file.root),
                tracked.tool,
                option(volume)
            )));
        }
    }
    Ok(())
}

/// Returns the rest of a sentence about the directory that has `tracked`.
pub fn describe(tracked: &Tracked, root: &Path) -> String {
    let path = shown(&tracked.path, root);
    match tracked.kind {
        Kind::Placeholder | Kind::File => format!("covers {path}, which {} tracks", tracked.tool),
        Kind::Submodule => format!("overlaps the submodule {path}"),
    }
}

fn shown<'a>(path: &'a Path, root: &Path) -> std::path::Display<'a> {
    path.strip_prefix(root).unwrap_or(path).display()
}

fn option(volume: &Path) -> String {
    format!("--node-volume {}", shell_word(volume))
}
