//! Keeps the volumes of an `afield.toml` from hiding files that git or Jujutsu tracks. In the job, they would take those for deleted.
//!
//! The check runs neither program. It covers linked worktrees, Jujutsu's workspaces, and the repository that `GIT_DIR`, `GIT_WORK_TREE`
//! and `GIT_INDEX_FILE` select.

use std::path::{Path, PathBuf};

use afield_text::shell_word;

use super::ProjectFile;
use super::git::{GitVariables, Tracked, tracked_in};
use crate::failure::Failure;

/// Fails if one of `volumes` hides more than placeholders, or might. Returns a warning for each that hides those.
pub fn check(
    file: &ProjectFile,
    volumes: &[PathBuf],
    working: &Path,
    variables: &GitVariables,
) -> Result<Vec<String>, Failure> {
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

    let mut warnings = Vec::new();
    for (volume, tracked) in volumes.iter().zip(found) {
        let Some(tracked) = tracked else {
            continue;
        };
        let problem = format!(
            "volume `{}` {}",
            shown(volume, &file.root),
            describe(&tracked, &file.root)
        );

        match tracked {
            Tracked::Placeholder(path) => warnings.push(format!(
                "{problem}, so `git commit -a` in a job would record its deletion; `git rm --cached {}` ends this warning",
                shell_word(&path)
            )),
            Tracked::File(_) | Tracked::JujutsuFile(_) | Tracked::Submodule(_) => {
                let consequence = match tracked {
                    Tracked::JujutsuFile(_) => "jj in a job would record tracked files as deleted",
                    _ => "git in a job would report tracked files as deleted",
                };
                return Err(refusal(format!(
                    "{problem}, so {consequence}. Remove it from \
                     `volumes` and run `afield init`, or add `{}` to use it anyway",
                    option(volume)
                )));
            }
        }
    }
    Ok(warnings)
}

/// Returns the rest of a sentence about the directory that has `tracked`.
pub fn describe(tracked: &Tracked, root: &Path) -> String {
    match tracked {
        Tracked::Placeholder(path) | Tracked::File(path) => {
            format!("covers {}, which git tracks", shown(path, root))
        }
        Tracked::JujutsuFile(path) => format!("covers {}, which Jujutsu tracks", shown(path, root)),
        Tracked::Submodule(path) => format!("overlaps the submodule {}", shown(path, root)),
    }
}

fn shown<'a>(path: &'a Path, root: &Path) -> std::path::Display<'a> {
    path.strip_prefix(root).unwrap_or(path).display()
}

fn option(volume: &Path) -> String {
    format!("--node-volume {}", shell_word(volume))
}
