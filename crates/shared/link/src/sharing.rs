//! Messages about processes that share memory and therefore move as a group.

use serde::{Deserialize, Serialize};

use crate::migration::MovedGuest;
use crate::wire::Descriptor;

/// The start of the temporary name under which the file service shows a removed file to the target of a move.
pub const ALIAS_PREFIX: &str = ".afield-removed-";

/// Device (major and minor) and inode number of a shared object at the source of a move.
pub type ObjectId = ((u32, u32), u64);

/// Guests that share memory.
#[derive(Debug, Clone, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct Sharers {
    /// The whole group.
    pub pids: Vec<u32>,
    /// Path and inode number of its files in `/dev/shm`. Only home knows which of them still have a name.
    pub posix_objects: Vec<(Vec<u8>, u64)>,
}

/// An open file description of memory that the target creates as a memfd.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct MemoryFile {
    pub id: ObjectId,
    /// The argument of `memfd_create`.
    pub name: Vec<u8>,
    /// As for `open`.
    pub flags: u32,
    pub offset: u64,
    /// Present in one descriptor of each memfd.
    pub attributes: Option<Attributes>,
    /// Filled in by the target: an earlier member of the group, and its descriptor of the memfd.
    pub origin: Option<(u32, u32)>,
}

impl MemoryFile {
    /// A readable and writable description of the object that `/proc` shows with this path.
    pub fn new(id: ObjectId, path: &[u8]) -> Self {
        Self {
            id,
            name: path.strip_prefix(b"/memfd:").unwrap_or(b"shared").to_vec(),
            flags: libc::O_RDWR as u32,
            offset: 0,
            attributes: None,
            origin: None,
        }
    }
}

/// The state of a memfd apart from its contents.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub struct Attributes {
    pub size: u64,
    pub mode: u32,
    /// `F_SEAL_*`.
    pub seals: u32,
}

/// A process's descriptors of shared objects, which can be described only when its whole group is stopped.
#[derive(Debug, Clone, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct SharedDescriptors {
    pub descriptors: Vec<Descriptor>,
    pub closed_on_execve: Vec<u32>,
}

impl SharedDescriptors {
    /// Completes the description of the process.
    pub fn add_to(self, guest: &mut MovedGuest) {
        guest.closed_on_execve.extend(self.closed_on_execve);
        guest.spawn.descriptors.extend(self.descriptors);
        guest
            .spawn
            .descriptors
            .sort_by_key(|descriptor| descriptor.number);
    }
}
