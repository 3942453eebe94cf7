//! The files of a snapshot.
//!
//! A *blob* is a chunk of a file, the hashes of a larger file's chunks, or an encoded [`Listing`].

use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};

use crate::{CHUNK_BYTES, Hash, Name, RawPath, hash};

/// The attributes that change with a file's contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    pub inode: u64,
    pub size: u64,
    pub modified_ns: i64,
    pub changed_ns: i64,
}

impl Stamp {
    pub fn of(file: &Metadata) -> Self {
        Self {
            inode: file.ino(),
            size: file.len(),
            modified_ns: nanoseconds(file.mtime(), file.mtime_nsec()),
            changed_ns: nanoseconds(file.ctime(), file.ctime_nsec()),
        }
    }
}

/// Saturates for times that are centuries away.
pub fn nanoseconds(seconds: i64, rest: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(rest)
}

/// Returns the present time, as in a [`Stamp`].
pub fn now_ns() -> i64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    nanoseconds(now.tv_sec, now.tv_nsec)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub kind: Kind,
    pub stamp: Stamp,
    /// uv reinstalls a project whose directories have other birth times.
    pub born_ns: Option<i64>,
    /// The permissions. Those of the owner are the user's real ones, since a job sees every file as its own.
    pub mode: u32,
    /// Whether a change to this entry still lets a new job share the snapshot, as one in `/tmp` does.
    pub is_volatile: bool,
}

/// Sockets, FIFOs and devices are left out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// The [`contents`], unless they have stayed at home.
    File(Option<Hash>),
    Directory {
        listing: Option<Hash>,
        /// Whether nothing below it has stayed at home.
        is_complete: bool,
    },
    Link(OsString),
}

impl Kind {
    /// A directory whose listing has stayed at home.
    pub const UNLISTED: Self = Self::Directory {
        listing: None,
        is_complete: false,
    };
}

impl Entry {
    /// Describes a file without its contents or listing.
    pub fn new(kind: Kind, file: &Metadata) -> Self {
        Self {
            kind,
            stamp: Stamp::of(file),
            born_ns: None,
            mode: file.mode() & 0o777,
            is_volatile: false,
        }
    }

    pub fn is_directory(&self) -> bool {
        matches!(self.kind, Kind::Directory { .. })
    }

    /// Returns the hash of a file's contents or of a directory's listing, unless that has stayed at home.
    pub fn blob(&self) -> Option<Hash> {
        match self.kind {
            Kind::File(blob) | Kind::Directory { listing: blob, .. } => blob,
            Kind::Link(_) => None,
        }
    }

    pub fn is_complete(&self) -> bool {
        match self.kind {
            Kind::File(contents) => contents.is_some(),
            Kind::Directory { is_complete, .. } => is_complete,
            Kind::Link(_) => true,
        }
    }
}

/// Names a file by its chunks' hashes: that of its only chunk, or else that of the blob with all of them.
pub fn contents(chunks: &[Hash]) -> Hash {
    match chunks {
        [only] => *only,
        _ => hash(chunks.as_flattened()),
    }
}

/// Hashes the chunks of all that `reader` yields. Returns them with its length.
pub fn hash_chunks(mut reader: impl std::io::Read) -> std::io::Result<(Vec<Hash>, u64)> {
    use std::io::Read;

    let (mut chunks, mut size, mut chunk) = (Vec::new(), 0, Vec::with_capacity(CHUNK_BYTES));
    loop {
        chunk.clear();
        let count = reader.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        size += count as u64;
        chunks.extend((count > 0).then(|| hash(&chunk)));
        if count < CHUNK_BYTES {
            return Ok((chunks, size));
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Sorted by name.
    pub entries: Vec<(Name, Entry)>,
    /// Set for a directory that is huge or unreadable. Any other name is then a miss.
    pub is_partial: bool,
}

impl Listing {
    pub fn get(&self, name: &OsStr) -> Option<&Entry> {
        let found = self.entries.binary_search_by(|(other, _)| (**other).cmp(name));
        found.ok().map(|index| &self.entries[index].1)
    }
}

/// Chunks of a file that the node lacks.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Wanted {
    pub path: RawPath,
    /// The size of the whole file.
    pub size: u64,
    /// Each chunk's index and hash.
    pub chunks: Vec<(u64, Hash)>,
}

impl Wanted {
    pub fn length_of(&self, index: u64) -> u64 {
        let start = index.saturating_mul(CHUNK_BYTES as u64);
        self.size.saturating_sub(start).min(CHUNK_BYTES as u64)
    }

    pub fn bytes(&self) -> u64 {
        self.chunks.iter().map(|(index, _)| self.length_of(*index)).sum()
    }
}

/// Something that a job needs, and that only home has.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Miss {
    Listing(RawPath),
    /// A name in a directory with a [partial](Listing::is_partial) listing.
    Entry(RawPath),
    /// The present version of a file.
    File(RawPath),
    /// The first of these is needed, and the others are likely to be.
    Chunks(Wanted),
}

impl Miss {
    pub fn path(&self) -> &RawPath {
        match self {
            Self::Listing(path)
            | Self::Entry(path)
            | Self::File(path)
            | Self::Chunks(Wanted { path, .. }) => path,
        }
    }
}

/// An addition to a snapshot. Errors are values of `errno`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Listing(RawPath, Result<Hash, i32>),
    Entry(RawPath, Option<Entry>),
    File(RawPath, Result<Entry, i32>),
    /// Home will send all chunks of this file, and not only those that are read.
    Whole(RawPath, Entry),
    /// Home no longer has this chunk. That ends only the jobs that are waiting for it now.
    Lost(Hash),
}
