//! Defines the rules that make home's directory trees hidden, read-only or writable for a job.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A level of access to a file. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// The file appears not to exist.
    Hidden,
    /// The file is a directory or symbolic link that may be used only to reach visible files. It can be
    /// looked up and followed, and a directory lists only its visible entries. File contents and extended
    /// attributes cannot be read.
    Traverse,
    Read,
    Write,
}

/// Access levels for directory trees. The rule with the longest matching path applies; other paths are hidden.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rules(#[serde(with = "crate::path_bytes")] BTreeMap<PathBuf, Access>);

impl Rules {
    /// Creates rules that give every path the same access.
    pub fn everywhere(access: Access) -> Rules {
        Rules(BTreeMap::from([(PathBuf::from("/"), access)]))
    }

    /// Sets the access level of `path` and everything below it. [`Access::Traverse`] is an exception: it
    /// applies only to `path`, and the files below are hidden.
    pub fn set(&mut self, path: impl Into<PathBuf>, access: Access) {
        self.0.insert(path.into(), access);
    }

    /// Grants at least `access` to `path` and everything below it. Subtrees that a rule explicitly hides stay
    /// hidden.
    pub fn raise(&mut self, path: &Path, access: Access) {
        if access > Access::Traverse {
            self.0
                .retain(|rule, old| !rule.starts_with(path) || *old == Access::Hidden || *old > access);
        }
        if self.access(path) < access {
            self.set(path, access);
        }
    }

    /// Hides the tree at `path`, including the parts that have their own rules.
    pub fn hide(&mut self, path: &Path) {
        self.0.retain(|rule, _| !rule.starts_with(path));
        self.set(path, Access::Hidden);
    }

    /// Returns true if a rule hides `path` or one of its ancestors. A path that is hidden only because no
    /// rule covers it does not count.
    pub(crate) fn hides(&self, path: &Path) -> bool {
        path.ancestors()
            .any(|ancestor| self.0.get(ancestor) == Some(&Access::Hidden))
    }

    /// Returns the access that these rules give to `path`.
    pub fn access(&self, path: &Path) -> Access {
        match path.ancestors().find_map(|ancestor| self.0.get(ancestor)) {
            Some(&access) if access >= Access::Read => access,
            _ if self.within(path).any(|(_, access)| access > Access::Hidden) => Access::Traverse,
            _ => Access::Hidden,
        }
    }

    /// Returns the rules for `path` and for the paths below it.
    pub fn within<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = (&'a Path, Access)> {
        // Paths are ordered by component, so a tree is one range.
        self.0
            .range::<Path, _>((std::ops::Bound::Included(path), std::ops::Bound::Unbounded))
            .map(|(rule, &access)| (rule.as_path(), access))
            .take_while(move |(rule, _)| rule.starts_with(path))
    }
}
