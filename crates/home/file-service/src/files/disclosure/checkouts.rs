//! Knows the checkouts and directories in which a session's jobs work.
//!
//! A checkout is a job's if the job has started in it. Its submodules belong to it. One that guests only *visit*, by running git there
//! or opening a source, may be the user's dotfiles, so its configuration and private files are left out.
//!
//! A repository of the home directory or of `/etc` tracks configuration, and may do so on purpose with secrets. Only its tracked
//! program sources count.

use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use afield_sync::Mutex;

use super::markers::Markers;
use super::{Kind, names};

/// Maximum number of indexes in memory.
const INDEXES_MAX: usize = 64;

/// Maximum number of checkouts, and of directories with sources.
const PLACES_MAX: usize = 1 << 12;

/// The entries of a git directory that only name commits and files. `config` and `FETCH_HEAD` can have a token in an address, and
/// the objects have every file that was ever added.
const GIT_METADATA: &[&str] = &[
    "HEAD",
    "commondir",
    "index",
    "info",
    "packed-refs",
    "refs",
    "shallow",
];

/// The paths that a checkout has tracked at one time.
pub trait Index: Debug + Send + Sync {
    /// Returns whether `inner`, which is relative to the top of the checkout, is a tracked regular file or submodule.
    fn tracks(&self, inner: &Path) -> bool;

    /// Returns whether the index is unchanged since it was read.
    fn is_current(&self) -> bool;
}

/// Reads the index of the checkout with the given top directory. One that cannot be read tracks nothing.
pub type ReadIndex = fn(&Path) -> Arc<dyn Index>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Job,
    Visited,
}

#[derive(Debug, Default)]
struct State {
    /// By the top directory.
    roles: HashMap<PathBuf, Role>,
    /// The same, each with the time at which it was last known to be current.
    indexes: HashMap<PathBuf, (Arc<dyn Index>, Instant)>,
    /// The directories in which jobs have started or guests have opened a source. Their subdirectories are included, unless they hold
    /// the home directory.
    directories: HashSet<PathBuf>,
}

#[derive(Debug)]
pub(super) struct Checkouts {
    home: PathBuf,
    read_index: Option<ReadIndex>,
    state: Mutex<State>,
}

/// Returns the top of the innermost checkout that has `directory`. A directory that cannot be examined may be one.
fn top_of<'a>(directory: &'a Path, markers: &Markers) -> Option<&'a Path> {
    directory
        .ancestors()
        .find(|above| markers.has(above, ".git") != Some(false))
}

/// Returns the top of the checkout that has `path`, and the rest of the path.
fn split<'a>(path: &'a Path, markers: &Markers) -> Option<(&'a Path, &'a Path)> {
    let top = top_of(path.parent()?, markers)?;
    Some((top, path.strip_prefix(top).ok()?))
}

fn is_git_metadata(inner: &Path) -> bool {
    let is_listed = |rest: &Path| GIT_METADATA.iter().any(|name| rest.starts_with(name));
    match inner.strip_prefix(".git/worktrees") {
        Ok(linked) => is_listed(&linked.iter().skip(1).collect::<PathBuf>()),
        Err(_) => inner == ".git" || inner.strip_prefix(".git").is_ok_and(is_listed),
    }
}

impl Checkouts {
    pub(super) fn new(home: PathBuf, read_index: Option<ReadIndex>) -> Self {
        Self {
            home,
            read_index,
            state: Mutex::default(),
        }
    }

    fn holds_settings(&self, directory: &Path) -> bool {
        self.home.starts_with(directory) || directory == "/etc"
    }

    pub(super) fn note_job(&self, directory: &Path, markers: &Markers) {
        self.add_directory(directory);
        if let Some(top) = top_of(directory, markers) {
            self.add_checkout(top, Role::Job);
        }
    }

    /// Records that a guest has opened a file that is not known to be harmless.
    pub(super) fn note_open(&self, path: &Path, markers: &Markers) {
        let is_source = names::is_source(path);
        if let Some(directory) = path.parent().filter(|_| is_source) {
            self.add_directory(directory);
        }
        if let Some((top, inner)) = split(path, markers)
            && (is_source || is_git_metadata(inner))
            && !names::has_hidden_part(top)
        {
            self.add_checkout(top, Role::Visited);
        }
    }

    fn add_directory(&self, directory: &Path) {
        let directories = &mut self.state.lock().directories;
        if directories.len() >= PLACES_MAX {
            directories.clear();
        }
        directories.insert(directory.into());
    }

    fn add_checkout(&self, top: &Path, role: Role) {
        let roles = &mut self.state.lock().roles;
        if roles.len() >= PLACES_MAX {
            roles.clear();
        }
        let known = roles.entry(top.into()).or_insert(role);
        if role == Role::Job {
            *known = role;
        }
    }

    fn role(&self, top: &Path, markers: &Markers) -> Option<Role> {
        let own = self.state.lock().roles.get(top).copied();
        let of_superproject = || {
            let (outer, inner) = split(top, markers).filter(|(outer, _)| !self.holds_settings(outer))?;
            self.role(outer, markers)
                .filter(|_| self.tracks(outer, inner, markers))
        };
        own.or_else(of_superproject)
    }

    /// Returns why the file at `path` is harmless, if the jobs' checkouts and directories show that.
    pub(super) fn kind(&self, path: &Path, is_private: bool, markers: &Markers) -> Option<Kind> {
        let Some((top, inner)) = split(path, markers) else {
            return self.is_used_source(path).then_some(Kind::Source);
        };
        if self.holds_settings(top) {
            return (self.is_used_source(path) && self.tracks(top, inner, markers)).then_some(Kind::Source);
        }

        let role = self.role(top, markers)?;
        if is_git_metadata(inner) {
            return Some(Kind::Source);
        }
        let is_left_out = role == Role::Visited && (is_private || names::is_configuration(inner));
        (!is_left_out && self.tracks(top, inner, markers)).then_some(Kind::Tracked)
    }

    fn is_used_source(&self, path: &Path) -> bool {
        let reaches = |above: &Path| {
            let is_visible = path
                .strip_prefix(above)
                .is_ok_and(|inner| !names::has_hidden_part(inner));
            is_visible && (path.parent() == Some(above) || !self.holds_settings(above))
        };
        let state = self.state.lock();
        let mut used = path
            .ancestors()
            .filter(|above| state.directories.contains(*above));
        names::is_source(path) && used.any(reaches)
    }

    /// Returns whether compiled code at `path` is harmless. In a checkout that no job uses, it would reveal another project.
    pub(super) fn admits_outputs(&self, path: &Path, markers: &Markers) -> bool {
        let is_used = |(top, _)| self.holds_settings(top) || self.role(top, markers).is_some();
        !names::is_sensitive(path) && split(path, markers).is_none_or(is_used)
    }

    /// Returns whether any checkout tracks `path`.
    pub(super) fn is_tracked(&self, path: &Path, markers: &Markers) -> bool {
        split(path, markers).is_some_and(|(top, inner)| self.tracks(top, inner, markers))
    }

    fn tracks(&self, top: &Path, inner: &Path, markers: &Markers) -> bool {
        self.index(top, markers).is_some_and(|index| index.tracks(inner))
    }

    fn index(&self, top: &Path, markers: &Markers) -> Option<Arc<dyn Index>> {
        let (epoch, now) = (markers.epoch(), Instant::now());
        let known = self.state.lock().indexes.get(top).cloned();
        let index = match known {
            Some((index, checked_at)) if checked_at >= epoch => return Some(index),
            Some((index, _)) if index.is_current() => index,
            _ => self.read_index?(top),
        };

        let indexes = &mut self.state.lock().indexes;
        if indexes.len() >= INDEXES_MAX {
            indexes.clear();
        }
        indexes.insert(top.into(), (Arc::clone(&index), now));
        Some(index)
    }
}
