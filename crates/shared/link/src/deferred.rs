//! Lets a node report success for some FUSE requests without waiting for home. These are *deferred* requests.
//!
//! One that fails at home is a failed write: home executes nothing more of the job, and ends it with status 125.
//! So a node defers only what no other process is expected to make fail ([`Scope`]).
//!
//! Home executes a deferred request before handling any later frame from the node, and replies as usual. A
//! guest may use a new file before that reply arrives. So home and the node both derive the file's inode ID
//! and handle from the request's ID.
//!
//! Home can recall a [`Delegation`] at any time. The node returns it in a `NOTIFY_REPLY`, which follows every request
//! that it has deferred under it.

use std::time::Duration;

use afield_abi::fuse::RequestHeader;
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The requests that a job may defer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// None.
    #[default]
    Nothing,
    /// The requests that cannot lose a race for a name: a creation with `O_TRUNC`, which succeeds in either
    /// order, and a change to the attributes of a file that the job has created.
    Files,
    /// Also removing and renaming what the job has created. This is for build steps, whose temporary names no other
    /// process uses.
    OwnNames,
    /// Every change to the files and directories that the job holds: those that it has created, and those that the user
    /// has named.
    Delegation,
}

/// Something that a node holds until it returns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Delegation {
    /// All files and directories that its jobs hold.
    Files,
    /// The right to grant the locks of the file with this inode ID.
    Locks(u64),
    /// All unused [spare inodes](Spares).
    Spares,
    /// The right to [date](DATED) changes.
    Clock,
}

/// The encoding of a [`Delegation`].
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct DelegationRecord {
    kind: u64,
    inode: u64,
}

impl Delegation {
    /// Returns the record that recalls or returns the delegation.
    pub fn to_wire(self) -> DelegationRecord {
        let (kind, inode) = match self {
            Self::Files => (0, 0),
            Self::Locks(inode) => (1, inode),
            Self::Spares => (2, 0),
            Self::Clock => (3, 0),
        };
        DelegationRecord { kind, inode }
    }

    /// Returns `None` if the record is invalid.
    pub fn from_wire(record: DelegationRecord) -> Option<Self> {
        match (record.kind, record.inode) {
            (0, 0) => Some(Self::Files),
            (1, inode) => Some(Self::Locks(inode)),
            (2, 0) => Some(Self::Spares),
            (3, 0) => Some(Self::Clock),
            _ => None,
        }
    }
}

/// Follows the name in a deferred `CREATE` with [`CREATE_SPARES`](afield_abi::fuse::CREATE_SPARES).
///
/// A *spare inode* is an empty file without a name, which home has made in advance. A node that creates a file from one
/// knows the file's inode number at once.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Spares {
    /// The inode number of the spare that becomes the new file, or 0.
    pub used: u64,
    /// How many further spares home is to make in this directory.
    pub wanted: u64,
}

/// Maximum number of spare inodes that a node holds.
pub const SPARES_MAX: usize = 512;

/// Maximum number of entries in a directory that a job holds. It is below every supported file system's limit on
/// subdirectories.
pub const NAMES_MAX: usize = 30_000;

/// Bit in the `padding` of a request's header: the node has already reported success to the guest.
pub const DEFERRED: u16 = 1;

/// Bit in the `padding`: the caller's job will hold what the request creates.
pub const HOLDS: u16 = 2;

/// Bit in the `padding`: that job would also hold the request's directory, if the user has named it.
pub const WANTS_DIRECTORY: u16 = 4;

/// Bit in the `padding`: the change gets the node's *date* as its mtime, rather than the time of its arrival.
///
/// A `NOTIFY_REPLY` with this bit sets that date, in nanoseconds. From then on, home sends a [`ClockReading`] before each
/// frame, until the node returns [`Delegation::Clock`].
pub const DATED: u16 = 8;

/// The state of the clock from which home's files get their times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The time since the epoch.
    pub time: Duration,
    /// The step in which it advances.
    pub tick: Duration,
}

/// Returns whether the node has already reported the success of a request.
pub fn is_deferred(header: &RequestHeader) -> bool {
    header.padding & DEFERRED != 0
}

/// Bit that marks an inode ID or FUSE file handle as assigned by the node. The node assigns both when it
/// creates a file without waiting for home's reply. No other ID or handle has this bit.
pub const ASSIGNED: u64 = 1 << 59;

/// Derives a new file's ID from the FUSE request that creates or opens it. The ID serves as both inode ID and file
/// handle. Home and the node compute the same value, so the node need not wait for home's reply.
pub fn assigned_id(header: &RequestHeader) -> u64 {
    ASSIGNED | (header.unique % ASSIGNED)
}
