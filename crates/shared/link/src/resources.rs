//! The resources of its node that a job uses besides CPUs, memory and [devices](crate::devices).

use std::ffi::OsString;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Maximum number of the node's directories in one job.
pub const DIRECTORIES_MAX: usize = 64;

/// The directory beside a volume's [files](Volume::source) to which those are [set aside](VolumeRequest::SetAside).
pub const SET_ASIDE: &str = "aside";

/// The resources that a job asks for. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeResources {
    /// None of them lies below another.
    pub directories: Vec<NodeDirectory>,
    /// Whether outgoing connections leave from the node.
    pub network: bool,
    /// Whether processes, loopback and temporary files are the node's.
    pub is_contained: bool,
    /// Home's formats, oldest first. Empty without `directories`, since home then examines every program itself.
    pub formats: Vec<BinaryFormat>,
}

/// An enabled entry of home's `binfmt_misc`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BinaryFormat {
    pub signature: Signature,
    pub interpreter: String,
    /// The flag `P`.
    pub preserves_name: bool,
}

/// The mark of the programs of a [`BinaryFormat`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Signature {
    /// The part of the name after its last dot.
    Extension(String),
    /// Bytes of the contents. An empty `mask` selects all bits.
    Magic {
        offset: u8,
        magic: Vec<u8>,
        mask: Vec<u8>,
    },
}

/// A directory of the node that a job sees in place of home's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeDirectory {
    /// The absolute path in the job, without symbolic links.
    pub target: OsString,
    /// The path on the node. `None` for a volume, which `target` identifies.
    pub source: Option<OsString>,
    pub is_writable: bool,
}

/// An operation on all that a node stores for a home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageRequest {
    Measure,
    /// Removes the cache and the copies, and measures only those.
    Clear,
}

/// The bytes that a node stores for a home, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub cache: u64,
    /// The files that contained jobs have left.
    pub copies: u64,
    /// The temporary files of those that are running.
    pub temporary: u64,
    /// The `TMPDIR`s that outlast the containers of projects.
    pub projects: u64,
    pub volumes: u64,
    pub undelivered: u64,
    /// The copies of afield that logins have installed, with their state.
    pub program: u64,
}

/// One of a home's volumes on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Volume {
    /// The path at which jobs see it.
    pub target: OsString,
    /// The path of its files on the node.
    pub source: OsString,
    /// Disk space in use.
    pub bytes: u64,
    /// That of the files which were [set aside](VolumeRequest::SetAside), if there are any.
    pub aside_bytes: Option<u64>,
    /// Whether it is known to have no entry at all.
    pub is_empty: bool,
    /// Whether it is empty, and has never been seeded or listed for a copy.
    pub is_new: bool,
    /// Why `bytes` is incomplete, or the volume unusable.
    pub problem: Option<String>,
    /// `None` until a job has [claimed](VolumeRequest::Claim) the volume.
    pub project: Option<Project>,
}

/// The paths of a job's volumes, each with the directory at home for which the job uses it.
pub type Claims = Vec<(OsString, Project)>;

/// The directory at home for which a volume was made. Its device number is omitted, since a restart can change that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Project {
    /// How far it is above the volume: 1 for the parent.
    pub levels: u16,
    pub inode: u64,
    /// Tells apart the users of one inode number. 0 if the file system has no such time.
    pub birth_ns: u64,
    /// How far its mount point is above the volume, if that is known.
    pub mount_levels: Option<u16>,
    /// When home last found its own directory at the volume's path cleaned, or 0. Each clean has a later time.
    pub cleaned_ns: u64,
}

impl Project {
    /// Returns whether both are the same directory, however it is mounted.
    pub fn is_same(self, other: Self) -> bool {
        (self.levels, self.inode, self.birth_ns) == (other.levels, other.inode, other.birth_ns)
    }
}

/// An operation on a home's volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRequest {
    List,
    /// Removes the volume with this [target](Volume::target).
    Remove(OsString),
    /// Records the project of each of these volumes that is empty or has none. Returns them without sizes, and the new
    /// ones without a project. The home's other volumes follow.
    Claim(Claims),
    /// Empties a volume and changes its project, unless that is no longer `former`. Its files replace those that were set
    /// aside before.
    SetAside {
        target: OsString,
        former: Project,
        project: Project,
    },
    /// Deletes the files that this volume has set aside.
    DeleteAside(OsString),
    /// Changes a volume's project. With `former`, that volume first takes the place of this one, which must have no
    /// files that it lacks.
    Adopt {
        target: OsString,
        project: Project,
        former: Option<OsString>,
    },
}

impl NodeResources {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether an absolute path without symbolic links is in one of the directories.
    pub fn covers(&self, path: &Path) -> bool {
        self.directories
            .iter()
            .any(|directory| path.starts_with(&directory.target))
    }

    /// Returns the option that names each directory which jobs can change.
    pub fn writable_directories(&self) -> Vec<String> {
        self.directories
            .iter()
            .filter(|it| it.is_writable)
            .map(ToString::to_string)
            .collect()
    }

    /// Returns whether `self` has everything that `other` asks for.
    pub fn includes(&self, other: &Self) -> bool {
        (self.is_contained || !other.is_contained)
            && (self.network || !other.network)
            && other.directories.iter().all(|it| self.directories.contains(it))
    }
}

impl NodeDirectory {
    pub fn target(&self) -> &Path {
        Path::new(&self.target)
    }

    /// Returns whether a session can give the directory up for another. It must be a volume that covers none of the
    /// sandbox's other mount points.
    pub fn is_replaceable(&self) -> bool {
        let target = self.target();
        self.source.is_none()
            && self.is_writable
            && !target.starts_with("/dev")
            && target != Path::new("/tmp")
    }

    /// Returns whether the directory would replace files that the sandbox itself needs.
    pub fn is_reserved(&self) -> bool {
        let target = self.target();
        Path::new("/dev").starts_with(target)
            || ["/proc", "/sys", "/.afield"]
                .iter()
                .any(|it| target.starts_with(it))
    }
}

impl fmt::Display for NodeDirectory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Some(source) => write!(formatter, "--node-dir {}", source.display()),
            None => write!(formatter, "--node-volume {}", self.target.display()),
        }
    }
}

impl fmt::Display for NodeResources {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut options: Vec<String> = self.directories.iter().map(ToString::to_string).collect();
        options.extend(self.network.then(|| "--node-network".to_owned()));
        options.extend(self.is_contained.then(|| "--contain".to_owned()));
        formatter.write_str(&options.join(", "))
    }
}
