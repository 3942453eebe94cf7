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

/// Later variants matter more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Placeholder,
    File,
    /// It is the directory, or is in it. Or it contains the directory and is not checked out, so that its files are unknown.
    Submodule,
}

/// Something that is tracked in a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tracked {
    pub kind: Kind,
    /// The name of the program that tracks it.
    pub tool: &'static str,
    /// It is absolute, but comes from a file that a job can write, and so may have `..`.
    pub path: PathBuf,
}

/// The working trees that can track files in some directories.
pub struct Trees<'a> {
    directories: &'a [PathBuf],
    repositories: Vec<Repository>,
    workspaces: Vec<&'a Path>,
}

impl<'a> Trees<'a> {
    /// `directories` are absolute and have no symbolic links.
    pub fn find(
        project: &'a Path,
        directories: &'a [PathBuf],
        working: &Path,
        variables: &GitVariables,
    ) -> Result<Self, GitError> {
        let nearest = |start: &'a Path| start.ancestors().find(|above| jujutsu::is_top(above));
        Ok(Self {
            directories,
            repositories: repositories(project, directories, working, variables)?,
            workspaces: tops(project, directories, jujutsu::MARKER, jujutsu::is_top, nearest),
        })
    }

    /// Returns the files that list the tracked ones. The tools replace them for each change.
    pub fn lists(&self) -> impl Iterator<Item = PathBuf> {
        let indexes = self.repositories.iter().map(|it| it.index.clone());
        indexes.chain(self.workspaces.iter().map(|top| jujutsu::list_path(top)))
    }

    /// Calls `visit` with all that is tracked, and the position of its directory. Each list is read once.
    pub fn visit(&self, mut visit: impl FnMut(usize, Tracked)) -> Result<(), GitError> {
        for repository in &self.repositories {
            search(repository, self.directories, &mut visit)?;
        }
        let mut workspaces = self.workspaces.iter();
        workspaces.try_for_each(|top| search_workspace(top, self.directories, &mut visit))
    }
}

/// Returns for each of `directories` the first of the things in it that matter most.
pub fn tracked_in(
    project: &Path,
    directories: &[PathBuf],
    working: &Path,
    variables: &GitVariables,
) -> Result<Vec<Option<Tracked>>, GitError> {
    let mut found: Vec<Option<Tracked>> = vec![None; directories.len()];
    Trees::find(project, directories, working, variables)?.visit(|position, tracked| {
        if found[position].as_ref().is_none_or(|it| it.kind < tracked.kind) {
            found[position] = Some(tracked);
        }
    })?;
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

/// Returns the positions of those `directories` that are in a tree, and their paths in it.
fn within<'a>(tree: &Path, directories: &'a [PathBuf]) -> Vec<(usize, &'a [u8])> {
    let inner = |(position, directory): (usize, &'a PathBuf)| {
        Some((
            position,
            directory.strip_prefix(tree).ok()?.as_os_str().as_bytes(),
        ))
    };
    directories.iter().enumerate().filter_map(inner).collect()
}

fn search(
    repository: &Repository,
    directories: &[PathBuf],
    visit: &mut dyn FnMut(usize, Tracked),
) -> Result<(), GitError> {
    let tree = &repository.tree;
    let wanted = within(tree, directories);
    if wanted.is_empty() {
        return Ok(());
    }

    let mut is_unlisted = false;
    index::list(repository, |name, mode| {
        let (name, is_sparse) = name.strip_suffix(b"/").map_or((name, false), |name| (name, true));
        let path = || tree.join(OsStr::from_bytes(name));

        for &(position, inner) in &wanted {
            if is_within(name, inner) {
                visit(position, classify("git", path(), mode));
            } else if is_within(inner, name) {
                match is_sparse {
                    // A file that is not checked out cannot be hidden.
                    true => is_unlisted |= may_have_files(&directories[position]),
                    false if is_top(&path()) || mode != index::SUBMODULE => {}
                    false => visit(position, classify("git", path(), mode)),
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

/// Returns false if `directory` is missing, or has only empty directories, which afield makes for a volume.
fn may_have_files(directory: &Path) -> bool {
    let is_empty = |path: &Path| path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    match directory.read_dir() {
        Ok(mut entries) => !entries.all(|entry| entry.is_ok_and(|entry| is_empty(&entry.path()))),
        Err(_) => directory.exists(),
    }
}

fn search_workspace(
    top: &Path,
    directories: &[PathBuf],
    visit: &mut dyn FnMut(usize, Tracked),
) -> Result<(), GitError> {
    let wanted = within(top, directories);
    jujutsu::list(top, |name, is_submodule| {
        let mode = if is_submodule {
            index::SUBMODULE
        } else {
            libc::S_IFREG
        };
        for &(position, _) in wanted.iter().filter(|(_, inner)| is_within(name, inner)) {
            visit(
                position,
                classify(jujutsu::NAME, top.join(OsStr::from_bytes(name)), mode),
            );
        }
    })
}

/// Returns whether `path` is `directory` or below it. Both are relative to the top of a tree.
fn is_within(path: &[u8], directory: &[u8]) -> bool {
    directory.is_empty() || matches!(path.strip_prefix(directory), Some([] | [b'/', ..]))
}

fn classify(tool: &'static str, path: PathBuf, mode: u32) -> Tracked {
    let kind = match mode & libc::S_IFMT {
        index::SUBMODULE => Kind::Submodule,
        libc::S_IFREG if PLACEHOLDERS.iter().any(|name| path.ends_with(name)) => Kind::Placeholder,
        _ => Kind::File,
    };
    Tracked { kind, tool, path }
}
