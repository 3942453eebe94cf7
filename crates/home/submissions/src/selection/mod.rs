//! Decides what a node gets before the laptop may close.
//!
//! The contents of a file go beforehand only if it is part of the project or of installed software, if the command names it, or
//! if the project's detached jobs have opened it on that node. A symbolic link in the project lends its target nothing. Names and attributes
//! are not restricted. Anything that is left out costs a wait for home, and never a wrong result.

mod programs;
mod project;
mod software;
mod sources;

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_linux::xdg::Base;
use afield_snapshot::Kind;

pub use self::programs::program_key;
pub use self::sources::Sources;
use crate::Result;
use crate::records::Use;
use crate::scan::{Need, Scan};

/// The size from which a file is sent only as far as it is read, unless it is tracked or the user asks for it.
pub(crate) const WHOLE_BYTES_MAX: u64 = 256 << 20;

/// The directories in which programs look for files that are usually missing. `~` is the user's.
const SEARCHED: [&str; 10] = [
    "~",
    "~/.config",
    "~/.local/lib",
    "~/.local/share",
    "/etc",
    "/usr/lib",
    "/usr/local/etc",
    "/usr/local/lib",
    "/usr/share",
    "/var/lib",
];

/// Likewise, but their entries come and go.
const BUSY: [&str; 7] = [
    "~/.cache",
    "/tmp",
    "/var/tmp",
    "/var/run",
    "/run/systemd",
    "/run/systemd/resolve",
    "/run/systemd/userdb",
];

/// The variables with directories that are searched for programs and libraries, and those with directories of sources.
const SEARCH_PATHS: [&str; 2] = ["PATH", "LD_LIBRARY_PATH"];
const SOURCE_PATHS: [&str; 2] = ["PYTHONPATH", "NODE_PATH"];

/// The job for which a snapshot is taken. Paths are absolute, and directories have no symbolic links.
#[derive(Debug, Clone, Default)]
pub struct Request {
    pub project: PathBuf,
    /// Whether the user has made that directory a project with `afield init`.
    pub is_declared: bool,
    pub directory: PathBuf,
    pub home: PathBuf,
    pub command: Vec<OsString>,
    /// The project's Python and conda environments.
    pub environments: Vec<PathBuf>,
    /// The paths of `--send`.
    pub sent: Vec<PathBuf>,
    /// The directories that are the node's in the job.
    pub covered: Vec<PathBuf>,
}

/// A large directory or file that stays at home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Omission {
    pub path: PathBuf,
    pub bytes: u64,
    /// Whether it has more than that.
    pub is_estimate: bool,
}

pub(crate) struct Selection<'a> {
    request: &'a Request,
    pub scan: Scan,
    pub omissions: Vec<Omission>,
    /// The repositories' own directories.
    pub repositories: Vec<PathBuf>,
    /// The files that git tracks, and the directories above them.
    tracked: HashSet<PathBuf>,
    /// The size of the untracked files that are sent.
    untracked_bytes: u64,
    /// The trees and programs that have been added, each with how.
    visited: HashSet<(PathBuf, &'static str)>,
}

impl<'a> Selection<'a> {
    fn new(request: &'a Request) -> Self {
        Self {
            request,
            scan: Scan::new(&request.covered),
            omissions: Vec::new(),
            repositories: Vec::new(),
            tracked: HashSet::new(),
            untracked_bytes: 0,
            visited: HashSet::new(),
        }
    }

    pub fn of(request: &'a Request, uses: &[Use]) -> Result<Self> {
        let mut selection = Self::new(request);
        selection.scan.add_listing(&request.directory);
        selection.add_project()?;
        for directory in SOURCE_PATHS
            .into_iter()
            .flat_map(|name| search_path(request, name))
        {
            selection.add_sources(&directory)?;
        }

        selection.add_system();
        request
            .environments
            .iter()
            .try_for_each(|it| selection.add_environment(it))?;
        selection.add_command()?;
        for path in &request.sent {
            selection.add_tree(path, "sent", &|_| true);
        }
        for used in uses {
            match used {
                Use::File(path) => selection.add_used(path, true)?,
                Use::Listing(path) => selection.add_used(path, false)?,
                Use::Program(_) => {}
            }
        }

        for path in SEARCHED.into_iter().flat_map(|it| expansions(request, it)) {
            selection.scan.add_listing(&path);
        }
        for path in SEARCH_PATHS
            .into_iter()
            .flat_map(|name| search_path(request, name))
        {
            selection.scan.add_listing(&path);
        }
        for path in BUSY.into_iter().flat_map(|it| expansions(request, it)) {
            if let Some(real) = selection.scan.add_listing(&path) {
                selection.scan.directory(&real).is_busy |= !real.starts_with(&request.project);
            }
        }

        selection.drop_sent_omissions();
        Ok(selection)
    }

    /// Adds the file at `path`, or all that `includes` accepts below that directory. `how` tells different filters apart.
    fn add_tree(&mut self, path: &Path, how: &'static str, includes: &dyn Fn(&Path) -> bool) {
        match self.scan.resolve(path) {
            Some((real, entry)) if entry.is_directory() => self.add_below(&real, how, includes),
            Some((real, _)) => self.scan.mark(&real, Need::Soon),
            None => {}
        }
    }

    fn add_below(&mut self, directory: &Path, how: &'static str, includes: &dyn Fn(&Path) -> bool) {
        if !self.visited.insert((directory.to_owned(), how)) {
            return;
        }

        self.scan.complete(directory);
        for (path, entry) in self
            .scan
            .children(directory)
            .into_iter()
            .filter(|(path, _)| includes(path))
        {
            match entry.kind {
                // Python reads these only with `-O`, and they would double the size of its library.
                Kind::File(_) if software::is_optimized_bytecode(&path) => self.scan.omit(&path),
                Kind::File(_) => self.scan.mark(&path, Need::Soon),
                Kind::Link(_) => match self.scan.resolve(&path) {
                    Some((real, target))
                        if !target.is_directory() && (how == "sent" || software::may_follow_to(&real)) =>
                    {
                        self.scan.mark(&real, Need::Soon);
                    }
                    _ => {}
                },
                Kind::Directory { .. } => {
                    self.scan.mark(&path, Need::Soon);
                    self.add_below(&path, how, includes);
                }
            }
        }
    }

    /// Drops the omissions that something else has made up for.
    fn drop_sent_omissions(&mut self) {
        let mut omissions = std::mem::take(&mut self.omissions);
        omissions.retain(|omission| {
            let is_added = self
                .visited
                .iter()
                .any(|(path, how)| *path == omission.path && *how != project::SOURCES);
            let is_sent = |it: &mut crate::scan::Item| !it.entry.is_directory() && it.need > Need::Unknown;
            !is_added && !self.scan.item(&omission.path).is_some_and(is_sent)
        });
        omissions.sort_by_key(|it| (std::cmp::Reverse((it.is_estimate, it.bytes)), it.path.clone()));
        omissions.dedup_by(|one, other| one.path == other.path);
        self.omissions = omissions;
    }
}

/// Returns the places of a path that may begin with `~`: its own, and that which the XDG variables give it. Not all programs obey those.
fn expansions(request: &Request, path: &str) -> Vec<PathBuf> {
    let own = path.strip_prefix('~').map_or(path.into(), |inner| {
        request.home.join(inner.trim_start_matches('/'))
    });
    let moved = [Base::Config, Base::Cache, Base::Data]
        .into_iter()
        .find_map(|base| {
            let inner = own.strip_prefix(base.below(&request.home)).ok()?;
            Some(base.find()?.join(inner))
        });
    Vec::from_iter(moved.into_iter().chain([own]))
}

fn search_path(request: &Request, variable: &str) -> Vec<PathBuf> {
    let value = std::env::var_os(variable).filter(|it| !it.as_bytes().is_empty());
    value
        .iter()
        .flat_map(std::env::split_paths)
        .map(|entry| request.directory.join(entry))
        .collect()
}
