//! Finds the files that git or Jujutsu tracks in some of a project's directories.
//!
//! The repositories that count are the project's, those between it and a directory, the directory's own, and the one that git's
//! variables select. Jujutsu's workspaces are found likewise. Paths are compared exactly, whatever `core.ignoreCase` says.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::repository::{GitVariables, Repository, is_top, top_above};
use super::{GitError, at, index, jujutsu, malformed};

/// The names of files that only make git keep a directory.
const PLACEHOLDERS: [&str; 7] = [
    ".gitkeep",
    ".gitignore",
    ".git-keep",
    ".keep",
    ".keepme",
    ".empty",
    ".placeholder",
];

/// An example of what is tracked in a directory, with its absolute path. Later variants matter more.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tracked {
    Placeholder(PathBuf),
    /// Unlike git, Jujutsu records a deletion without being asked, so its placeholders count as files.
    JujutsuFile(PathBuf),
    File(PathBuf),
    /// It is the directory, or is in it. Or it contains the directory and is not checked out, so that its files are unknown.
    Submodule(PathBuf),
}

/// Returns an answer for each of `directories`, which are absolute and have no symbolic links. Each index is read once.
pub fn tracked_in<'a>(
    project: &'a Path,
    directories: &'a [PathBuf],
    working: &Path,
    variables: &GitVariables,
) -> Result<Vec<Option<Tracked>>, GitError> {
    let mut found = vec![None; directories.len()];
    for repository in repositories(project, directories, working, variables)? {
        search(&repository, directories, &mut found)?;
    }

    let nearest = |start: &'a Path| start.ancestors().find(|above| jujutsu::is_top(above));
    for top in tops(project, directories, jujutsu::MARKER, jujutsu::is_top, nearest) {
        search_workspace(top, directories, &mut found)?;
    }
    Ok(found)
}

/// Returns the tops of one tool's working trees that count. `nearest` searches upwards as the tool does.
fn tops<'a>(
    project: &'a Path,
    directories: &'a [PathBuf],
    marker: &str,
    is_top: fn(&Path) -> bool,
    nearest: impl Fn(&'a Path) -> Option<&'a Path>,
) -> Vec<&'a Path> {
    let mut tops = Vec::new();
    for directory in directories {
        let start = match directory.starts_with(project) {
            true => project,
            false => directory,
        };
        let inner = directory.ancestors().take_while(|above| *above != start);
        tops.extend(inner.filter(|above| is_top(above)).chain(nearest(start)));
    }
    tops.sort();
    tops.dedup();
    tops.retain(|top| !is_planted(top, marker));
    tops
}

fn repositories(
    project: &Path,
    directories: &[PathBuf],
    working: &Path,
    variables: &GitVariables,
) -> Result<Vec<Repository>, GitError> {
    let mut repositories = tops(project, directories, ".git", is_top, |start| {
        top_above(start, variables)
    })
    .into_iter()
    .map(Repository::at)
    .collect::<Result<Vec<_>, _>>()?;
    if !directories.is_empty() {
        let selected = Repository::selected_by(variables, working)?;
        repositories.extend(selected.filter(|selected| !repositories.contains(selected)));
    }
    Ok(repositories)
}

/// Returns whether another user has made a repository of a shared directory such as `/tmp`. git refuses it, and it must stop no job.
fn is_planted(top: &Path, marker: &str) -> bool {
    let is_shared = top.metadata().is_ok_and(|it| it.mode() & libc::S_ISVTX != 0);
    let marker = top.join(marker).symlink_metadata();
    is_shared && marker.is_ok_and(|it| it.uid() != rustix::process::geteuid().as_raw())
}

fn search(
    repository: &Repository,
    directories: &[PathBuf],
    found: &mut [Option<Tracked>],
) -> Result<(), GitError> {
    let tree = &repository.tree;
    let mut wanted = Vec::new();
    for (directory, found) in directories.iter().zip(found) {
        if let Ok(inner) = directory.strip_prefix(tree) {
            wanted.push((directory, inner.as_os_str().as_bytes(), found));
        }
    }
    if wanted.is_empty() {
        return Ok(());
    }

    let mut is_unlisted = false;
    index::list(repository, |name, mode| {
        let (name, is_sparse) = name.strip_suffix(b"/").map_or((name, false), |name| (name, true));
        let path = || tree.join(OsStr::from_bytes(name));

        for (directory, inner, found) in &mut wanted {
            if is_within(name, inner) {
                if matches!(found, None | Some(Tracked::Placeholder(_))) {
                    **found = found.take().max(Some(classify(path(), mode)));
                }
            } else if is_within(inner, name) {
                match is_sparse {
                    // A file that is not checked out cannot be hidden.
                    true => is_unlisted |= directory.exists(),
                    false if is_top(&path()) || mode != index::SUBMODULE => {}
                    false => **found = Some(Tracked::Submodule(path())),
                }
            }
        }
    })?;

    match is_unlisted {
        true => Err(at(&repository.index)(malformed(
            "it does not list the files outside the sparse checkout",
        ))),
        false => Ok(()),
    }
}

fn search_workspace(
    top: &Path,
    directories: &[PathBuf],
    found: &mut [Option<Tracked>],
) -> Result<(), GitError> {
    let inner = directories
        .iter()
        .map(|directory| directory.strip_prefix(top).ok());
    let mut wanted = Vec::from_iter(
        inner
            .zip(found)
            .filter_map(|(inner, found)| Some((inner?.as_os_str().as_bytes(), found))),
    );

    jujutsu::list(top, |name, is_submodule| {
        for (inner, found) in &mut wanted {
            if is_within(name, inner) && matches!(found, None | Some(Tracked::Placeholder(_))) {
                let path = top.join(OsStr::from_bytes(name));
                **found = Some(match is_submodule {
                    true => Tracked::Submodule(path),
                    false => Tracked::JujutsuFile(path),
                });
            }
        }
    })
}

/// Returns whether `path` is `directory` or below it. Both are relative to the top of a tree.
fn is_within(path: &[u8], directory: &[u8]) -> bool {
    directory.is_empty() || matches!(path.strip_prefix(directory), Some([] | [b'/', ..]))
}

fn classify(path: PathBuf, mode: u32) -> Tracked {
    match mode {
        index::SUBMODULE => Tracked::Submodule(path),
        _ if PLACEHOLDERS.iter().any(|name| path.ends_with(name)) => Tracked::Placeholder(path),
        _ => Tracked::File(path),
    }
}
