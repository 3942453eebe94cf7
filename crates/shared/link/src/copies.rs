//! The messages with which home copies files from and to a volume.
//!
//! The node lists the files that match some patterns, and home then reads those that it wants. When a job ends, the node
//! sends a listing unasked, so home waits for the node only if something has changed.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use crate::contents::Hash;

/// Maximum number of files in an [automatic](Selection::is_automatic) selection.
pub const AUTOMATIC_FILES_MAX: usize = 4096;

/// Maximum size of those files together.
pub const AUTOMATIC_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of files in one [`CopyRequest::Read`].
pub const READ_FILES_MAX: usize = 1024;

/// Is appended to the name of a program of which the other machine has a newer build.
pub const OUTDATED: &str = ".outdated";

/// A random number that tells a volume from all others, even from one with the same path on a node of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeIdentity(pub u64);

/// Some of a volume's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The path at which jobs see the volume.
    pub target: OsString,
    pub patterns: Vec<Pattern>,
    /// Set for the copy at a job's end. Its listing has only regular files, with their digests, and no second part.
    pub is_automatic: bool,
    /// Whether a symbolic link never stands for the file to which it leads.
    pub keeps_links: bool,
}

/// A pattern for paths relative to a volume. The empty one matches the volume itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pattern {
    pub text: OsString,
    pub excludes: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Lists the selected paths that follow `after`.
    List {
        selection: Selection,
        after: Option<OsString>,
    },
    /// Reads as much of these files as fits in a reply, beginning at `offset` in the first.
    Read {
        target: OsString,
        files: Vec<(OsString, Stamp)>,
        offset: u64,
        /// Whether a file that a job is appending to is read up to its listed size.
        reads_growing: bool,
    },
    /// The node carries this out before it starts any job that home sends afterwards.
    Write(Delivery),
    /// Renames each of these files that is older than its time, which is in nanoseconds on the node's clock.
    Retire {
        target: OsString,
        programs: Vec<(OsString, i128)>,
    },
}

/// A part of a transfer of files to a volume. None of them appears there before the last part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub target: OsString,
    pub purpose: Purpose,
    pub pieces: Vec<Piece>,
    /// Empty except in the last part.
    pub files: Vec<Delivered>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// The files are the first contents of a [new](crate::resources::Volume::is_new) volume.
    Seed,
    /// Each file replaces an older one. Holds a number that tells this transfer from others.
    Update(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// The index in [`Delivery::files`].
    pub file: u32,
    pub offset: u64,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivered {
    /// Relative to the volume.
    pub path: OsString,
    pub bytes: u64,
    /// The type and the permission bits. A symbolic link's data is its text, and a directory has none.
    pub mode: u32,
    pub modified: (i64, i64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyReply {
    Listing(Listing),
    Parts(Vec<Part>),
    Written,
    /// Answers the last part of a [`Purpose::Seed`].
    Seeded(VolumeIdentity),
    /// Answers any part of one, if the volume is no longer new.
    NotNew,
    /// The files that [`CopyRequest::Retire`] has renamed.
    Retired(Vec<OsString>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// In the order of `Path`, where a directory's contents follow it directly.
    pub entries: Vec<Entry>,
    pub is_complete: bool,
    /// `None` if the node cannot record one, as on a full disk.
    pub volume: Option<VolumeIdentity>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Relative to the volume.
    pub path: OsString,
    pub kind: EntryKind,
    /// The permission bits.
    pub mode: u32,
    pub stamp: Stamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryKind {
    Directory,
    File {
        has_hard_links: bool,
        digest: Option<Hash>,
    },
    Link(OsString),
    Fifo,
    Device,
    /// Holds the reason. If it is a directory, selected files may be in it.
    Unreadable(String),
}

/// Identifies one version of a file. Times are seconds and nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub inode: u64,
    pub bytes: u64,
    pub modified: (i64, i64),
    pub changed: (i64, i64),
}

/// A part of the answer to [`CopyRequest::Read`]. After any but `Data`, the next file begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// Holes are omitted.
    Data {
        offset: u64,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// The data was that of the requested version.
    End,
    /// The data was the beginning of a file that a job is still writing.
    Growing,
    /// The file is open for writing, or no longer has that version.
    Busy,
    Failed(String),
}
