//! The stored form of an undo log.
//!
//! A [`Header`] is followed by entries. Each has the lengths of its two parts (8 bytes each, little-endian),
//! a [`Record`] in postcard's encoding, and data. The header is rewritten after each entry, so readers see
//! only complete ones. Logs outlive releases: add variants at the end, and otherwise change [`MAGIC`].

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{FileIdentity, Status};

const MAGIC: [u8; 8] = *b"AFIELDU1";

/// The space for a value that is rewritten in place: the header, or a [`Latest`].
const SLOT_BYTES: usize = 128;

const PREFIX_BYTES: u64 = 16;

/// Enough for two paths, or an extended attribute.
const RECORD_BYTES_MAX: u64 = 65 << 10;

/// How much of a job's changes a log holds, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Coverage {
    #[default]
    Complete,
    /// Some processes have run natively.
    Partial,
    /// Home went down before the log was on disk.
    Unflushed,
    /// A change could not be logged.
    Broken,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Header {
    magic: [u8; 8],
    /// The total size of the entries.
    length: u64,
    coverage: Coverage,
    is_flushed: bool,
    /// The writer's boot id. Within that boot, the page cache stands in for the disk.
    boot: String,
}

/// Changes to names are logged in advance, so the last one may not have happened.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// A file's state before the job's first change to it. The data is its [`Latest`].
    File {
        status: Status,
        is_new: bool,
    },
    /// A name that the file has at this point.
    Named(OsString, FileIdentity),
    /// The data is the file's former contents at this offset, or its link target.
    Data(FileIdentity, u64),
    /// The file has a hard link with this number in the log's directory.
    Retained(FileIdentity, u64),
    Creating(OsString),
    Created(OsString, FileIdentity),
    Removed(OsString),
    Renamed {
        from: OsString,
        to: OsString,
        is_exchange: bool,
    },
    /// The preceding change has happened.
    Done,
    /// The name and value of an extended attribute of a file that is being removed.
    Xattr(FileIdentity, Vec<u8>, Vec<u8>),
}

/// The state in which the job has left a file.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Latest {
    pub status: Status,
    /// When an unfinished change began, in seconds since the Unix epoch.
    pub changing_since: Option<i64>,
    /// Whether the job has changed contents or attributes, rather than only names.
    pub is_modified: bool,
    /// Whether the job has changed the mode or owner. Otherwise the current ones stay.
    pub has_new_rights: bool,
    /// Whether another process has changed the file between two of the job's changes.
    pub is_shared: bool,
}

/// Saved bytes that belong at `offset` in some file.
#[derive(Debug, Clone)]
pub struct Piece {
    pub source: Arc<File>,
    /// The position in `source`.
    pub start: u64,
    pub length: u64,
    pub offset: u64,
}

impl Piece {
    /// Writes the bytes to `target`. Leaves equal parts alone, so that holes stay holes.
    pub(super) fn write_to(&self, target: &File) -> io::Result<()> {
        const CHUNK_BYTES: u64 = 64 << 10;
        let end = self.offset.saturating_add(self.length);
        if target.metadata()?.len() < end {
            target.set_len(end)?;
        }

        let [mut new, mut old] = [Vec::new(), Vec::new()];
        for done in (0..self.length).step_by(CHUNK_BYTES as usize) {
            let count = CHUNK_BYTES.min(self.length - done) as usize;
            new.resize(count, 0);
            old.resize(count, 0);
            self.source.read_exact_at(&mut new, self.start + done)?;
            target.read_exact_at(&mut old, self.offset + done)?;
            if new != old {
                target.write_all_at(&new, self.offset + done)?;
            }
        }
        Ok(())
    }

    pub(super) fn read_small(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.length.min(RECORD_BYTES_MAX) as usize];
        self.source.read_exact_at(&mut bytes, self.start)?;
        Ok(bytes)
    }

    pub(super) fn decode<T: DeserializeOwned>(&self) -> io::Result<T> {
        postcard::from_bytes(&self.read_small()?).map_err(|_| damaged())
    }
}

pub(super) fn damaged() -> io::Error {
    io::Error::other("it is damaged")
}

pub(super) fn slot(value: &impl Serialize) -> io::Result<[u8; SLOT_BYTES]> {
    let mut bytes = [0; SLOT_BYTES];
    postcard::to_slice(value, &mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

fn boot_id() -> io::Result<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

/// The changes of one interval between checkpoints.
#[derive(Debug)]
pub struct ChangeLog {
    file: Arc<File>,
    /// The place for hard links to removed files.
    pub(super) directory: PathBuf,
    /// The writer's copy.
    header: Header,
}

impl ChangeLog {
    pub(super) fn new(file: Arc<File>, directory: PathBuf) -> Self {
        let header = Header {
            magic: MAGIC,
            ..Header::default()
        };
        Self {
            file,
            directory,
            header,
        }
    }

    /// Starts an empty log on disk.
    pub(super) fn initialize(&mut self) -> io::Result<()> {
        self.header.boot = boot_id()?;
        self.set_length(0)
    }

    pub(super) fn length(&self) -> u64 {
        self.header.length
    }

    /// Publishes or withdraws entries.
    pub(super) fn set_length(&mut self, length: u64) -> io::Result<()> {
        (self.header.length, self.header.is_flushed) = (length, false);
        self.rewrite(0, &self.header)
    }

    pub(super) fn degrade(&mut self, coverage: Coverage) -> io::Result<()> {
        self.header.coverage = self.header.coverage.max(coverage);
        self.rewrite(0, &self.header)
    }

    /// Makes the log usable after a reboot, or on another machine with the same files.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.header.is_flushed = true;
        self.rewrite(0, &self.header)?;
        self.file.sync_data()
    }

    pub(super) fn rewrite(&self, position: u64, value: &impl Serialize) -> io::Result<()> {
        self.file.write_all_at(&slot(value)?, position)
    }

    /// Appends an entry, and returns the position of its data.
    pub(super) fn append(&mut self, record: &Record, data: &[u8]) -> io::Result<u64> {
        let encoded = postcard::to_vec(record).map_err(io::Error::other)?;
        let lengths = [encoded.len() as u64, data.len() as u64].map(u64::to_le_bytes);
        let entry = [lengths.as_flattened(), &encoded, data].concat();

        let position = SLOT_BYTES as u64 + self.length();
        self.file.write_all_at(&entry, position)?;
        self.set_length(self.length() + entry.len() as u64)?;
        Ok(position + (entry.len() - data.len()) as u64)
    }

    fn piece(&self, start: u64, length: u64) -> Piece {
        Piece {
            source: Arc::clone(&self.file),
            start,
            length,
            offset: 0,
        }
    }

    fn read_header(&self) -> io::Result<Header> {
        // The writer has not begun, so the job has changed nothing.
        if self.file.metadata()?.len() == 0 {
            return Ok(Header::default());
        }
        let header: Header = self.piece(0, SLOT_BYTES as u64).decode()?;
        (header.magic == MAGIC).then_some(header).ok_or_else(damaged)
    }

    pub fn coverage(&self) -> io::Result<Coverage> {
        let header = self.read_header()?;
        Ok(match header.is_flushed || header.boot == boot_id()? {
            true => header.coverage,
            false => header.coverage.max(Coverage::Unflushed),
        })
    }

    /// Returns the records and their data, oldest first.
    pub(super) fn read(&self) -> io::Result<Vec<(Record, Piece)>> {
        let (mut position, mut entries) = (SLOT_BYTES as u64, Vec::new());
        let end = position.saturating_add(self.read_header()?.length);
        let limit = end.min(self.file.metadata()?.len());

        while position < end {
            let mut lengths = [[0; 8]; 2];
            self.file.read_exact_at(lengths.as_flattened_mut(), position)?;
            position += PREFIX_BYTES;
            let [record, data] = lengths.map(|length| {
                let part = self.piece(position, u64::from_le_bytes(length));
                position = position.saturating_add(part.length);
                part
            });
            if position > limit {
                return Err(damaged());
            }
            entries.push((record.decode()?, data));
        }
        Ok(entries)
    }
}
