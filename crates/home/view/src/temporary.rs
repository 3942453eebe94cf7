//! Tracks which node created each file in home's shared temporary directories.
//!
//! A node with limited access to home cannot be given all of `/tmp`, which also holds other programs' files
//! and sockets. Such a node may create files there under unused names, and may access only those files.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use afield_sync::{Mutex, MutexGuard};

/// Maximum total number of names that restricted nodes can reserve for their files in home's shared
/// directories, such as `/tmp`.
const NAMES_MAX: usize = 1 << 16;

/// Records which node created each entry in home's shared directories, such as `/tmp`. A node with limited
/// access may use only its own entries there. Home uses one table for all nodes, because a job keeps its
/// files when it migrates.
#[derive(Debug, Default)]
pub struct TemporaryNames(Mutex<HashMap<PathBuf, Claim>>);

#[derive(Debug)]
struct Claim {
    node: String,
    /// True if this temporary file name was reserved since `prune` last ran. The node may not have created
    /// the file yet, so `prune` keeps the reservation even if the file is missing.
    is_new: bool,
}

impl TemporaryNames {
    /// Forgets which node owned each deleted temporary file. Another program may reuse the name, so the node
    /// must lose its access. Call every few seconds.
    pub fn prune(&self) {
        self.lock()
            .retain(|path, claim| std::mem::take(&mut claim.is_new) || !is_missing(path));
    }

    /// Records `node` as the owner of the temporary file `path`, before the file is created. A node with
    /// limited access to home may use only its own files in `/tmp`. Does nothing if the file exists, its name
    /// starts with `afield-`, or too many names are recorded.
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

    /// Returns true if `node` created `path` or one of its ancestor directories.
    pub(crate) fn belongs_to(&self, path: &Path, node: &str) -> bool {
        let names = self.lock();
        path.ancestors()
            .filter_map(|ancestor| names.get(ancestor))
            .any(|claim| claim.node == node)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<PathBuf, Claim>> {
        self.0.lock()
    }
}

fn is_missing(path: &Path) -> bool {
    path.symlink_metadata()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}
