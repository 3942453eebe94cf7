//! Tells a job's results from the changes that stay on the node until the user asks for them.
//!
//! `git status` rewrites the index, `uv run` an environment, and a build from old sources would mislead the next one.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use afield_snapshot::changes::Change;

use crate::records::Record;

/// The directories that tools manage, wherever they are.
const MANAGED: [&str; 5] = [".git", ".jj", ".hg", ".svn", "node_modules"];

/// The entries that mark an environment or a cache.
const MARKERS: [&str; 3] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"];

/// How many names below the user's directory, or below the root, tell the places outside the project apart.
const OUTSIDE_DEPTH: usize = 2;

pub struct Areas<'a> {
    record: &'a Record,
    home: &'a Path,
    /// The directories in which the jobs have a marker.
    marked: HashSet<&'a Path>,
    /// Whether home has one in a directory.
    examined: HashMap<PathBuf, bool>,
}

impl<'a> Areas<'a> {
    pub fn new(record: &'a Record, home: &'a Path, changes: &'a [Change]) -> Self {
        let markers = changes
            .iter()
            .filter(|it| MARKERS.iter().any(|name| it.path.ends_with(name)));
        Self {
            record,
            home,
            marked: markers.filter_map(|it| it.path.parent()).collect(),
            examined: HashMap::new(),
        }
    }

    /// Returns the directory under which a change to `path` is listed, unless it is a result.
    pub fn of(&mut self, path: &Path) -> Option<PathBuf> {
        let project = &*self.record.project;
        let Ok(inner) = path.strip_prefix(project) else {
            let top = if path.starts_with(self.home) {
                self.home
            } else {
                Path::new("/")
            };
            return Some(path.iter().take(top.iter().count() + OUTSIDE_DEPTH).collect());
        };

        let mut area = project.to_owned();
        for name in inner {
            // The hidden files of the user's own directory are their settings.
            let is_setting = area == self.home && name.as_encoded_bytes().starts_with(b".");
            area.push(name);
            let is_build = self.record.builds.iter().any(|build| **build == area);
            if is_setting || is_build || MANAGED.iter().any(|it| name == *it) || self.is_marked(&area) {
                return Some(area);
            }
        }
        None
    }

    fn is_marked(&mut self, directory: &Path) -> bool {
        let examine = || directory.is_dir() && MARKERS.iter().any(|name| directory.join(name).exists());
        self.marked.contains(directory) || *self.examined.entry(directory.to_owned()).or_insert_with(examine)
    }
}
