//! Settings for `--private-tmp`, which gives a job its own `/tmp` in place of home's.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The configuration of `--private-tmp`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PrivateTmp {
    /// The path at which the job sees its private temporary directory. This is `/tmp`, or its target if
    /// `/tmp` is a symbolic link.
    #[serde(with = "crate::path_bytes")]
    pub directory: PathBuf,
    /// The directory at home that stores the contents of the job's private `/tmp`. It is emptied when the job
    /// ends, and removed with its last session.
    #[serde(with = "crate::path_bytes")]
    pub store: PathBuf,
    /// Names in home's real `/tmp` that remain visible in the job's private `/tmp`.
    pub shared: BTreeSet<OsString>,
}

impl PrivateTmp {
    /// Name prefix of the directory at home that stores the files of a job's private `/tmp`. A random id
    /// follows it.
    pub const STORE_PREFIX: &str = "afield-private-";

    /// Creates the settings that give a job its own temporary `directory`, such as `/tmp`.
    ///
    /// `needed` lists paths that must stay visible; the top-level entries that contain them are shared with
    /// home's real directory. `id` names the directory that stores the job's files, and must be random.
    pub fn new(directory: PathBuf, id: u64, needed: impl Iterator<Item = PathBuf>) -> Self {
        let entry = |path: PathBuf| Some(path.strip_prefix(&directory).ok()?.iter().next()?.to_owned());
        Self {
            store: Self::store_in(&directory, id),
            shared: needed.filter_map(entry).collect(),
            directory,
        }
    }

    pub(crate) fn store_in(directory: &Path, id: u64) -> PathBuf {
        directory.join(format!("{}{id:016x}", Self::STORE_PREFIX))
    }

    /// Returns true if `path` is in the job's private `/tmp`, excluding the entries that are shared with
    /// home's real `/tmp`.
    pub fn covers(&self, path: &Path) -> bool {
        let below = path.strip_prefix(&self.directory);
        below.is_ok_and(|below| below.iter().next().is_none_or(|name| !self.shared.contains(name)))
    }
}
