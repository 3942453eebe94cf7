//! Lets a node report success for some FUSE requests without waiting for home. These are *deferred* requests.
//!
//! One that fails at home is a failed write: home executes nothing more of the job, and ends it with status 125.
//! So a node defers only changes to a build step's own files, and to the trees that the user has named ([`Scope`]).
//!
//! Home executes a deferred request before handling any later frame from the node, and replies as usual. A
//! guest may use a new file before that reply arrives. So home and the node both derive the file's inode ID
//! and handle from the request's ID.
//!
//! Home can recall a [`Delegation`] at any time. The node returns it in a `NOTIFY_REPLY`, which follows every request
//! that it has deferred under it.

use afield_abi::fuse::{Opcode, RequestHeader, SetAttributesRequest, set_flag};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The requests that a job may defer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// None.
    #[default]
    Nothing,
    /// Those of [`BuildStep`](Self::BuildStep), for each compiler, assembler or linker that the job executes.
    NestedSteps,
    /// The whole job is a build step, whose outputs and temporary names no other process uses. It defers a creation with
    /// `O_TRUNC`, which succeeds in either order, and changing, renaming and removing what it has created.
    BuildStep,
    /// Those of [`NestedSteps`](Self::NestedSteps), and every change in the trees that the user has named.
    Delegation,
}

/// Something that a node holds until it returns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Delegation {
    /// All files and directories that its jobs hold.
    Files,
    /// Its view of the files from before another process's change with this sequence number. The recall follows the
    /// invalidation, so the return tells home which requests were made in ignorance of that change. The node returns a former
    /// view again before a request whose guest still relies on that, and the present one afterwards.
    View(u64),
    /// All unused [spare inodes](Spares).
    Spares,
    /// All [link sources](LinkSource) up to the one with this number.
    Sources(u64),
    /// Home's clock, in nanoseconds since 1970. The node keeps it running, and returns it to tell home that guests have made the
    /// following requests at that time or later.
    Clock(u64),
    /// The [lease](crate::lock_leases) of this inode.
    Locks(u64),
    /// From the node: whether home is to send a [`Reading`](Self::Reading) before every frame.
    Readings(bool),
    /// From home: the clock from which the node chooses dates.
    Reading(ClockReading),
    /// From the node: the date of the following [`DATED`] requests, in nanoseconds since 1970. No other change that follows gets an
    /// earlier mtime. It lies in home's future if the node's clock is ahead.
    Date(u64),
    /// From the node: a timer tick has passed since its last change, so the next one must get a later time even if both arrive together.
    Pause,
    /// From the node: no guest has the `inotify` instance with this handle any longer.
    Watches(u64),
    /// From the node: a guest is about to watch this inode for opens or reads. It is 0 if the node does not know which.
    Watched(u64),
}

/// A time that no file at home has been given a later one than.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClockReading {
    /// Nanoseconds since 1970.
    pub time_ns: u64,
    /// Whether the times of files advance only once per timer tick, as on ZFS and before Linux 6.13.
    pub is_coarse: bool,
}

/// The times of a file that a change sets to the present, besides the ctime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamps {
    /// The access time.
    pub atime: bool,
    /// The modification time.
    pub mtime: bool,
}

impl Stamps {
    /// Those of `chmod`.
    pub const NONE: Self = Self {
        atime: false,
        mtime: false,
    };
    /// Those of a write.
    pub const MODIFIED: Self = Self {
        atime: false,
        mtime: true,
    };
    /// Those of a creation.
    pub const BOTH: Self = Self {
        atime: true,
        mtime: true,
    };

    /// Returns those of a `SETATTR`.
    pub fn of(set: &SetAttributesRequest) -> Self {
        let has = |flag: u32| set.valid & flag != 0;
        Self {
            atime: has(set_flag::ACCESS_TIME_NOW),
            mtime: has(set_flag::MODIFY_TIME_NOW) || has(set_flag::SIZE) && !has(set_flag::MODIFY_TIME),
        }
    }
}

/// The encoding of a [`Delegation`].
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct DelegationRecord {
    kind: u64,
    number: u64,
}

impl Delegation {
    /// Returns the record that recalls or returns the delegation.
    pub fn to_wire(self) -> DelegationRecord {
        let (kind, number) = match self {
            Self::Files => (0, 0),
            Self::View(number) => (1, number),
            Self::Spares => (2, 0),
            Self::Sources(number) => (3, number),
            Self::Clock(time) => (4, time),
            Self::Locks(inode) => (5, inode),
            Self::Readings(is_on) => (16, is_on.into()),
            Self::Reading(reading) => (17 + u64::from(reading.is_coarse), reading.time_ns),
            Self::Date(time) => (19, time),
            Self::Pause => (20, 0),
            Self::Watches(instance) => (21, instance),
            Self::Watched(inode) => (22, inode),
        };
        DelegationRecord { kind, number }
    }

    /// Returns `None` if the record is invalid.
    pub fn from_wire(record: DelegationRecord) -> Option<Self> {
        match (record.kind, record.number) {
            (0, 0) => Some(Self::Files),
            (1, number) => Some(Self::View(number)),
            (2, 0) => Some(Self::Spares),
            (3, number) => Some(Self::Sources(number)),
            (4, time) => Some(Self::Clock(time)),
            (5, inode) => Some(Self::Locks(inode)),
            (16, is_on @ (0 | 1)) => Some(Self::Readings(is_on == 1)),
            (kind @ (17 | 18), time_ns) => Some(Self::Reading(ClockReading {
                time_ns,
                is_coarse: kind == 18,
            })),
            (19, time) => Some(Self::Date(time)),
            (20, 0) => Some(Self::Pause),
            (21, instance) => Some(Self::Watches(instance)),
            (22, inode) => Some(Self::Watched(inode)),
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

/// Ends a deferred removal or rename. If home does not execute that, its own names do not tell which files the job has meant.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Subjects {
    /// The ID of the inode that gets another name, or 0.
    pub moved: u64,
    /// The ID of the inode that is removed or replaced, or 0.
    pub unlinked: u64,
    /// How many names the latter has had.
    pub links: u64,
}

impl Subjects {
    /// Returns `None` for other requests.
    pub fn of(header: &RequestHeader, body: &[u8]) -> Option<Self> {
        let has_record = matches!(
            Opcode::from_wire(header.opcode)?,
            Opcode::Unlink | Opcode::RemoveDirectory | Opcode::Rename | Opcode::Rename2
        );
        let (_, record) = Self::read_from_suffix(body).ok()?;
        (has_record && is_deferred(header)).then_some(record)
    }
}

/// Number of spare inodes with which a node begins to use a directory.
pub const SPARES_MIN: usize = 8;

/// Maximum number of spare inodes that a node holds.
pub const SPARES_MAX: usize = 512;

/// Allows a node to defer hard links to a file that its jobs do not hold, such as one in a package store.
///
/// Home has checked that the user may link the file. It keeps the file open until the node returns it, so that the link
/// can be made even if another process replaces or removes the source meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkSource {
    /// The file's inode ID.
    pub inode: u64,
    /// Grows with each source that home sends.
    pub number: u64,
    /// The [mount](crate::post_op::MOUNT) of the directories in which the file may be linked.
    pub mount: u8,
    /// Whether home has no capacity for more until the node returns its sources.
    pub is_last: bool,
}

/// Maximum number of link sources that a node holds.
pub const SOURCES_MAX: usize = 1 << 16;

/// The number of links from which a further one is not deferred. Every supported file system allows 32 times as many.
pub const LINKS_MAX: u32 = 1000;

/// Maximum number of entries in a directory that a job holds.
pub const NAMES_MAX: usize = 250_000;

/// Bit in the `padding` of a request's header: the node has already reported success to the guest.
pub const DEFERRED: u16 = 1;

/// Bit in the `padding`: the caller's job holds what the request creates in a held directory. With [`DEFERRED`], the request
/// relies on a delegation.
pub const HOLDS: u16 = 2;

/// Bit in the `padding`: that job would also hold the request's directory, or else the one that it makes, if the user has named it.
/// For an `OPEN`, that is the file's directory.
pub const WANTS_DIRECTORY: u16 = 4;

/// Bit in the `padding` of a deferred `LINK`: the file is a [`LinkSource`].
pub const LINKS_SOURCE: u16 = 8;

/// Bit in the `padding`, with [`DEFERRED`] and [`HOLDS`]: the request *claims* its first name. The program may take its success
/// to mean that no other process has that name, as with a lock file.
pub const CLAIMS_NAME: u16 = 16;

/// Like [`CLAIMS_NAME`], for the new name in a rename.
pub const CLAIMS_NEW_NAME: u16 = 32;

/// Bit in the `padding` of a `CREATE` or `MKDIR` that waits: if the job then holds the directory, home is to make [`SPARES_MIN`]
/// [spare inodes](Spares) there.
pub const WANTS_SPARES: u16 = 64;

/// Bit in the `padding` of a change that the node has answered: it sets times to the latest [date](Delegation::Date) instead of the
/// present. The node can then report those times before home has executed the change.
pub const DATED: u16 = 1 << 10;

/// Returns whether a request is deferred because its job holds the files.
pub fn is_delegated(header: &RequestHeader) -> bool {
    is_deferred(header) && header.padding & HOLDS != 0
}

/// Returns whether the node has already reported the success of a request.
pub fn is_deferred(header: &RequestHeader) -> bool {
    header.padding & DEFERRED != 0
}

/// Returns whether a request is a deferred link to a [`LinkSource`].
pub fn links_source(header: &RequestHeader) -> bool {
    is_deferred(header) && header.padding & LINKS_SOURCE != 0
}

/// Bit that marks an inode ID or FUSE file handle as assigned by the node. The node assigns both when it
/// creates a file without waiting for home's reply. No other ID or handle has this bit.
pub const ASSIGNED: u64 = 1 << 59;

/// Derives a new file's ID from the FUSE request that creates or opens it. The ID serves as both inode ID and file
/// handle. Home and the node compute the same value, so the node need not wait for home's reply.
pub fn assigned_id(header: &RequestHeader) -> u64 {
    ASSIGNED | (header.unique % ASSIGNED)
}
