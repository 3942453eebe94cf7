//! Describes which of home's files and other resources a job or a node may see and change.
//!
//! A [`View`] holds these settings. The settings are sent between home's processes, and compared to decide
//! which jobs can share a connection to a node. A [`Guard`] checks requests against them and reports denials.
//! Every path is absolute and contains no symbolic links, `.` or `..`; callers resolve paths first.

mod denial;
mod guard;
pub mod notice_history;
mod path_bytes;
mod private_tmp;
mod procfs;
pub mod project_file;
mod repositories;
mod rules;
mod temporary;
pub mod volumes;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use afield_link::resources::NodeDirectory;
use serde::{Deserialize, Serialize};

pub use denial::{Denial, ShownDenials};
pub use guard::Guard;
pub use private_tmp::PrivateTmp;
pub use repositories::{Repositories, RepositoryRole};
pub use rules::{Access, Rules};
pub use temporary::TemporaryNames;

/// The environment variable that marks a job as having limited access to home. An afield command run inside
/// the job checks for it.
pub const CONFINED_VARIABLE: &str = "AFIELD_CONFINED";

/// The settings that limit or alter a job's access to home, such as hidden paths and copy-on-write
/// directories. The default changes nothing. Jobs share a connection to a node only if these settings are
/// equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct View {
    /// The sets of access rules from `--read-only`, `--hide` and `--allow`. An access to a path is allowed
    /// only if every set allows it.
    pub rules: Vec<Rules>,
    /// Denies all sockets except UNIX sockets with a path.
    pub no_network: bool,
    /// The copy-on-write layer of `--scratch`.
    pub scratch: Option<Scratch>,
    /// The directories that `--encrypt` stores encrypted at home.
    pub encrypt: Vec<Encrypted>,
    /// The log in which `--audit` lists the files that the job uses, as JSON lines.
    #[serde(with = "crate::path_bytes")]
    pub audit: Option<PathBuf>,
    /// Gives the job its own temporary directories on the node.
    pub private_tmp: Option<PrivateTmp>,
    /// The limits on access to home that are configured for the nodes on which the job has run. A node's
    /// limits still apply after the job leaves it, because the node may have altered the job's code.
    pub restrictions: Vec<Restriction>,
    /// The node's devices that `--device`, `--gpus` or the project's file ask for.
    pub devices: afield_link::devices::DeviceRequest,
    /// The resources that `--node-dir`, `--node-volume` and `--node-network` ask for.
    pub resources: afield_link::resources::NodeResources,
    /// A random number that gives the job its own connection to each node. Jobs share a connection only if
    /// all their settings, including this number, are equal. Set if the job has an audit log, a private
    /// `/tmp`, required devices or [replaceable volumes](Self::has_replaceable_volumes). A job without an audit log may take over
    /// the number of one that has ended.
    pub exclusive: Option<u64>,
}

/// The settings of `--scratch`, which stores a job's file changes in a separate directory and leaves the
/// original files untouched.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Scratch {
    /// The directory trees that are copy-on-write for the job. Changes to them go to `store`.
    #[serde(with = "crate::path_bytes")]
    pub roots: Vec<PathBuf>,
    /// The directory at home that receives the job's file changes in place of the original files.
    #[serde(with = "crate::path_bytes")]
    pub store: PathBuf,
    /// Directory trees in which a `--scratch` job may modify even other users' files. The changes go to the
    /// job's copy-on-write layer.
    #[serde(with = "crate::path_bytes")]
    pub writable: Vec<PathBuf>,
}

/// A directory that `--encrypt` stores encrypted at home. The job sees its files decrypted.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Encrypted {
    #[serde(with = "crate::path_bytes")]
    pub directory: PathBuf,
    /// The master encryption key of an `--encrypt` directory. The key must not be logged, stored or sent to a
    /// node.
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

/// The limits on one node's access to home's files, network and processes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Restriction {
    /// The node to which these access limits apply, named as in home's configuration file.
    pub node: String,
    /// The files that the node may read and write.
    pub rules: Rules,
    /// Shared directories at home, such as `/tmp`, in which the node may create files but cannot see those of
    /// other programs.
    #[serde(with = "crate::path_bytes")]
    pub temporary: Vec<PathBuf>,
    /// True if guests on this node may use home's network.
    pub network: bool,
    /// Whether the node may signal processes outside the job.
    pub signals: bool,
    /// The hooks and configuration that are read-only despite `rules`. `None` if the node may write them.
    pub repositories: Option<Repositories>,
    /// The directory that [`Guard::admit_name`] locks. No job can open it.
    #[serde(with = "crate::path_bytes")]
    pub lock: PathBuf,
    /// The environment variables that lead a new job to caches and Git settings of its own.
    pub caches: Vec<(String, OsString)>,
}

impl View {
    /// Returns true if all of these settings have their defaults. Nothing then limits, redirects or logs the
    /// job's access to home, and it needs no devices from a node. Only such a job's processes may run
    /// directly at home rather than as guests.
    pub fn is_plain(&self) -> bool {
        *self == View::default()
    }

    /// Returns whether the job uses something that only its node has, and so cannot leave it.
    pub fn is_pinned(&self) -> bool {
        !self.devices.is_empty() || !self.resources.is_empty()
    }

    /// Returns whether the job may use a session whose earlier jobs had other volumes.
    pub fn has_replaceable_volumes(&self) -> bool {
        let directories = &self.resources.directories;
        self.resources.is_contained
            && !directories.is_empty()
            && directories.iter().all(NodeDirectory::is_replaceable)
            && !self.devices.is_required()
            && !self.has_layers()
    }

    /// Returns the settings that all jobs of this job's session have, now and later.
    pub fn of_session(&self) -> Self {
        let mut view = self.clone();
        if self.has_replaceable_volumes() {
            view.resources.directories.clear();
        }
        view
    }

    /// Returns whether the job has layers or restrictions, whatever it uses of its node.
    pub fn has_layers(&self) -> bool {
        let mut rest = self.clone();
        (rest.devices, rest.resources, rest.exclusive) = Default::default();
        !rest.is_plain()
    }

    /// Returns true if the job has limited file or network access, or uses `--scratch`. Such a job must not
    /// be able to contact the agent, through which the job could escape those limits.
    pub fn confines(&self) -> bool {
        self.limits_paths() || self.no_network || self.scratch.is_some()
    }

    /// If the view [confines](Self::confines) its jobs, returns a digest of the settings that decide what they can read.
    pub fn digest_of_rights(&self) -> Option<u128> {
        self.confines().then(|| {
            let rules = Vec::from_iter(self.rule_sets());
            let networks = (self.has_network(), self.resources.network);
            let rights = (
                rules,
                networks,
                &self.scratch,
                &self.resources.directories,
                &self.devices,
            );

            let hash = afield_link::contents::hash(format!("{rights:?}").as_bytes());
            u128::from_le_bytes(std::array::from_fn(|index| hash[index]))
        })
    }

    /// Returns true if the job runs or has run on a node whose access to home is limited by the
    /// configuration.
    pub fn is_restricted(&self) -> bool {
        !self.restrictions.is_empty()
    }

    /// Returns true if `self` is `other` with zero or more access limits added. The added limits must be at
    /// the end of `self.rules` or `self.restrictions`; all other settings must be equal.
    pub fn includes(&self, other: &View) -> bool {
        let mut original = self.clone();
        original.rules.truncate(other.rules.len());
        original.restrictions.truncate(other.restrictions.len());
        original == *other
    }

    /// Returns this view with another [exclusive](Self::exclusive) number, and the private `/tmp` that belongs to it.
    pub fn renumbered(&self, id: u64) -> Self {
        let mut view = self.clone();
        view.exclusive = Some(id);
        if let Some(private) = &mut view.private_tmp {
            private.store = PrivateTmp::store_in(&private.directory, id);
        }
        view
    }

    /// Returns whether the job may use home's network.
    pub fn has_network(&self) -> bool {
        !self.no_network && self.restrictions.iter().all(|restriction| restriction.network)
    }

    /// Returns true if the job uses `--scratch` or `--encrypt`, and so may see files that other processes at
    /// home do not.
    pub fn has_own_files(&self) -> bool {
        self.scratch.is_some() || !self.encrypt.is_empty()
    }

    /// Returns whether any path may be hidden or read-only.
    pub fn limits_paths(&self) -> bool {
        self.rule_sets().next().is_some()
    }

    /// Returns true if `--private-tmp`, `--scratch` or `--encrypt` applies to `path`. The job and other
    /// processes at home may then see different files there.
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

    /// Returns the environment variables that a new job gets because of its restricted nodes.
    pub fn cache_variables(&self) -> impl Iterator<Item = &(String, OsString)> {
        self.restrictions
            .iter()
            .flat_map(|restriction| &restriction.caches)
    }

    /// Returns the protected hooks and configuration for each restricted node that has any.
    pub fn repositories(&self) -> impl Iterator<Item = &Repositories> {
        self.restrictions
            .iter()
            .flat_map(|restriction| &restriction.repositories)
    }

    /// Returns all sets of file access rules that apply to the job. Besides its own, the job has one set for
    /// each restricted node on which it has run. An access must satisfy all of them.
    pub fn rule_sets(&self) -> impl Iterator<Item = &Rules> {
        self.rules
            .iter()
            .chain(self.restrictions.iter().map(|restriction| &restriction.rules))
    }
}
