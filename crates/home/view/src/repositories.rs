//! Decides which paths are hooks or configuration of Git, Mercurial or Jujutsu. A node that could write one
//! would choose what the user's next command of that tool executes.
//!
//! Metadata directories are recognized by name, so the rule covers those that do not exist yet. Other paths,
//! such as `core.hooksPath`, are recorded when a job starts.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use afield_abi::repositories::Tool;
use serde::{Deserialize, Serialize};

/// The entries of a Git directory that cannot name a program. Most others can: `rebase-merge` has a list of
/// commands, and `commondir` selects another configuration.
const GIT_DATA: &str = "objects refs logs reftable packed-refs head index sharedindex shallow info lfs rr-cache gc \
    auto_merge merge_mode merge_rr merge_autostash";

/// The meaning of a directory tree or file to a version control tool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RepositoryRole {
    /// A directory such as `.git`, in which only history and the state of the working tree may be changed.
    Metadata(Tool),
    /// A hook, a configuration file, or a link that leads to one.
    Setting,
    /// A setting that the user lets the node write.
    Allowed,
}

/// The roles that do not follow from names. The role of a path's nearest ancestor applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Repositories(BTreeMap<OsString, RepositoryRole>);

impl Repositories {
    pub fn set(&mut self, path: &Path, role: RepositoryRole) {
        self.0.insert(path.into(), role);
    }

    /// Returns the role that applies to `path`, and the rest of the path below the ancestor that has it.
    pub fn role<'a>(&self, path: &'a Path) -> Option<(RepositoryRole, &'a Path)> {
        path.ancestors().find_map(|ancestor| {
            let recorded = self.0.get(ancestor.as_os_str()).copied();
            let by_name =
                || Tool::of_name(ancestor.file_name()?.as_encoded_bytes()).map(RepositoryRole::Metadata);
            recorded
                .or_else(by_name)
                .and_then(|role| Some((role, path.strip_prefix(ancestor).ok()?)))
        })
    }

    /// Returns whether a node may not create, change or remove `path`.
    pub fn protects(&self, path: &Path) -> bool {
        match self.role(path) {
            None | Some((RepositoryRole::Allowed, _)) => false,
            Some((RepositoryRole::Setting, _)) => true,
            Some((RepositoryRole::Metadata(tool), entry)) => !is_data(tool, entry),
        }
    }

    /// Returns the recorded paths below `directory`. Renaming it would take their roles from them.
    pub fn below(&self, directory: &Path) -> impl Iterator<Item = &Path> + use<'_> {
        let prefix = directory.join("").into_os_string();
        self.0
            .range(prefix.clone()..)
            .take_while(move |(path, _)| path.as_encoded_bytes().starts_with(prefix.as_encoded_bytes()))
            .filter(|(_, role)| **role != RepositoryRole::Allowed)
            .map(|(path, _)| Path::new(path))
    }
}

/// Returns whether `entry`, a path relative to a metadata directory, holds only data.
fn is_data(tool: Tool, entry: &Path) -> bool {
    // Suffixes such as `.lock` do not matter, and some file systems ignore case.
    let stem = |name: &OsStr| {
        name.to_string_lossy()
            .split('.')
            .next()
            .unwrap_or_default()
            .to_lowercase()
    };
    let stems: Vec<_> = entry.iter().take(3).map(stem).collect();
    let stems: Vec<_> = stems.iter().map(String::as_str).collect();

    match (tool, &stems[..]) {
        (Tool::Git, [name, ..]) => {
            GIT_DATA.split(' ').any(|data| data == *name)
                || ["_head", "msg"].iter().any(|end| name.ends_with(end))
                || ["next-index-", "sharedindex_", "bisect_"]
                    .iter()
                    .any(|start| name.starts_with(start))
        }
        (Tool::Mercurial, [name, ..]) => !["hgrc", "shared", "requires", "git"]
            .iter()
            .any(|start| name.starts_with(start)),
        (
            Tool::Jujutsu,
            ["working_copy", _, ..]
            | [
                "repo",
                "op_store" | "op_heads" | "index" | "git_import_export",
                ..,
            ]
            | ["repo", "store", "extra"],
        ) => true,
        _ => false,
    }
}
