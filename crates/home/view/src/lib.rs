//! What a job or a node may see and change at home.
//!
//! A [`View`] is the description: it is compared to select a session, and sent between home's processes. A [`Guard`]
//! applies it to requests and reports denials. Every path is absolute and contains no symbolic links, `.` or `..`;
//! callers resolve paths first.

mod denial;
mod guard;
mod private_tmp;
mod procfs;
mod rules;
mod temporary;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use denial::Denial;
pub use guard::Guard;
pub use private_tmp::PrivateTmp;
pub use rules::{Access, Rules};
pub use temporary::TemporaryNames;

/// The environment variable that tells afield's commands that they run inside a confined job.
pub const CONFINED_VARIABLE: &str = "AFIELD_CONFINED";

/// The layers and restrictions of a session. The default is home as it is. Only jobs with equal views share a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct View {
    /// The rules of `--read-only`, `--hide` and `--allow`. A path has the least access that any of these sets gives it.
    pub rules: Vec<Rules>,
    /// Denies all sockets except UNIX sockets with a path.
    pub no_network: bool,
    /// The copy-on-write layer of `--scratch`.
    pub scratch: Option<Scratch>,
    /// The directories of `--encrypt`.
    pub encrypt: Vec<Encrypted>,
    /// The file to which `--audit` writes.
    pub audit: Option<PathBuf>,
    /// Gives the job its own temporary directories on the node.
    pub private_tmp: Option<PrivateTmp>,
    /// The grants of the restricted nodes that may have supplied the job's code. All of them apply.
    pub restrictions: Vec<Restriction>,
    /// The node's devices that `--device` and `--gpus` ask for.
    pub devices: afield_link::devices::DeviceRequest,
    /// A random number that keeps other jobs out of the session, for layers whose state belongs to one job.
    pub exclusive: Option<u64>,
}

/// The configuration of a copy-on-write layer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scratch {
    /// The trees whose changes go into the layer.
    pub roots: Vec<PathBuf>,
    /// The directory that stores the changes.
    pub store: PathBuf,
    /// The trees in which a job may change other users' files as if they were its own.
    pub writable: Vec<PathBuf>,
}

/// A directory that holds ciphertext at home and plaintext inside the job.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Encrypted {
    pub directory: PathBuf,
    /// The directory's master key, which must not be logged, stored or sent to a node.
    pub key: [u8; 32],
}

impl std::fmt::Debug for Encrypted {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Encrypted")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

/// What a restricted node may ask of home on behalf of a job.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Restriction {
    /// The name of the node's section in the configuration.
    pub node: String,
    /// The files that the node may read and write.
    pub rules: Rules,
    /// The directories in which the node may create new entries, without seeing the existing ones.
    pub temporary: Vec<PathBuf>,
    /// Whether the node may use home's network.
    pub network: bool,
    /// Whether the node may signal processes outside the job.
    pub signals: bool,
}

impl View {
    /// Returns whether there are no layers and no restrictions. Only then may a process run natively at home.
    pub fn is_plain(&self) -> bool {
        *self == View::default()
    }

    /// Returns whether the view takes rights away from the job, which then must not reach the agent.
    pub fn confines(&self) -> bool {
        self.limits_paths() || self.no_network || self.scratch.is_some()
    }

    /// Returns whether the job is or has been on a restricted node.
    pub fn is_restricted(&self) -> bool {
        !self.restrictions.is_empty()
    }

    /// Returns whether this view is `other`, or `other` with the grants of more nodes.
    pub fn includes(&self, other: &View) -> bool {
        let mut original = self.clone();
        original.rules.truncate(other.rules.len());
        original.restrictions.truncate(other.restrictions.len());
        original == *other
    }

    /// Returns whether the job may use home's network.
    pub fn has_network(&self) -> bool {
        !self.no_network && self.restrictions.iter().all(|restriction| restriction.network)
    }

    /// Returns whether the job may see files that do not exist at home, because of a scratch or encryption layer.
    pub fn has_own_files(&self) -> bool {
        self.scratch.is_some() || !self.encrypt.is_empty()
    }

    /// Returns whether any path may be hidden or read-only.
    pub fn limits_paths(&self) -> bool {
        self.rule_sets().next().is_some()
    }

    /// Returns whether a layer stores `path`, so that home's file is not the job's.
    pub fn is_layered(&self, path: &Path) -> bool {
        self.is_private(path)
            || self
                .scratch
                .iter()
                .flat_map(|scratch| &scratch.roots)
                .any(|root| path.starts_with(root))
            || self
                .encrypt
                .iter()
                .any(|encrypted| path.starts_with(&encrypted.directory))
    }

    fn is_private(&self, path: &Path) -> bool {
        self.private_tmp
            .as_ref()
            .is_some_and(|private| private.covers(path))
    }

    /// Returns the job's own rules and those of each restricted node. All of them apply.
    pub fn rule_sets(&self) -> impl Iterator<Item = &Rules> {
        self.rules
            .iter()
            .chain(self.restrictions.iter().map(|restriction| &restriction.rules))
    }
}
