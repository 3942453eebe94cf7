//! The description of a job's own temporary directory.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The configuration of `--private-tmp`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PrivateTmp {
    /// The directory that is replaced: `/tmp`, or the target of that link.
    pub directory: PathBuf,
    /// The directory at home that is created for the job's files, and removed afterwards.
    pub store: PathBuf,
    /// The entries of home's `directory` that the job still sees.
    pub shared: BTreeSet<OsString>,
}

impl PrivateTmp {
    /// The start of the name of each job's `store`.
    pub const STORE_PREFIX: &str = "afield-private-";

    /// Replaces `directory`, except for the entries that lead to the `needed` paths. `id` must be random.
    pub fn new(directory: PathBuf, id: u64, needed: impl Iterator<Item = PathBuf>) -> Self {
        let entry = |path: PathBuf| Some(path.strip_prefix(&directory).ok()?.iter().next()?.to_owned());
        Self {
            store: directory.join(format!("{}{id:016x}", Self::STORE_PREFIX)),
            shared: needed.filter_map(entry).collect(),
            directory,
        }
    }

    /// Returns whether `path` leads to one of the job's own files rather than to one of home's.
    pub fn covers(&self, path: &Path) -> bool {
        let below = path.strip_prefix(&self.directory);
        below.is_ok_and(|below| below.iter().next().is_none_or(|name| !self.shared.contains(name)))
    }
}
