//! The files that restricted nodes have created in shared temporary directories.
//!
//! `/tmp` also holds other programs' files and sockets, so it cannot be granted as a whole. A node may create any
//! name there that does not exist, and then has access to that name only.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of entries in home's temporary directories that are recorded as created by restricted
/// nodes.
const NAMES_MAX: usize = 1 << 16;

/// Records which node created each entry in directories such as `/tmp`, for nodes that may access only their
/// own entries there. All sessions share one table, because a job keeps its files when it migrates.
#[derive(Debug, Default)]
pub struct TemporaryNames(Mutex<HashMap<PathBuf, Claim>>);

#[derive(Debug)]
struct Claim {
    node: String,
    /// True if the node has reserved this temporary file name since `prune` last ran. `prune` then keeps the
    /// reservation even if the file is missing, since the node may not have created it yet.
    is_new: bool,
}

impl TemporaryNames {
    /// Revokes nodes' ownership of temporary files that have been deleted, since other programs may reuse the
    /// names. Call every few seconds.
    pub fn prune(&self) {
        self.lock()
            .retain(|path, claim| std::mem::take(&mut claim.is_new) || !is_missing(path));
    }

    /// Records that the restricted node `node` owns `path`, unless a file already exists there.
    pub(crate) fn claim(&self, path: &Path, node: &str) {
        // These may become the `TMPDIR` of another working tree, or an agent's directory.
        let is_reserved = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"afield-"));
        let mut names = self.lock();
        if !is_reserved && names.len() < NAMES_MAX && is_missing(path) {
            names.insert(
                path.to_owned(),
                Claim {
                    node: node.to_owned(),
                    is_new: true,
                },
            );
        }
    }

    /// Returns whether `path` is in a tree that `node` has created.
    pub(crate) fn belongs_to(&self, path: &Path, node: &str) -> bool {
        let names = self.lock();
        path.ancestors()
            .filter_map(|ancestor| names.get(ancestor))
            .any(|claim| claim.node == node)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<PathBuf, Claim>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_missing(path: &Path) -> bool {
    path.symlink_metadata()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}
