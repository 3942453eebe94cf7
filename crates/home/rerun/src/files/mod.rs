//! An undo log of a program's changes to home's files.
//!
//! Home's afield daemon logs each change before making it ([`RecordingLayer`]). If the program's node is
//! lost, the deputy reverts the changes, newest first ([`undo`]). The daemon may have died between logging a
//! change and making it, so each undo step first checks the file system.
//!
//! The log holds a copy of each file that the program truncates or removes, since a restarted program may
//! need that file as input. Home cannot tell which files were read, because a node may serve reads from its
//! cache.

mod record;
mod rollback;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FileType, Statx};
use serde::{Deserialize, Serialize};

use crate::Journal;
use crate::journal::{LOG_START, Word};
pub use record::{Recorder, RecordingLayer};
pub use rollback::{UndoError, undo};

/// Maximum size of one program's undo log, including the copies of files.
const LOG_BYTES_MAX: u64 = 512 << 20;

/// Identifies a file by device, inode number and birth time, since inode numbers are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Identity(u32, u32, u64, i64, u32);

/// The attributes of a file that the undo log compares or restores.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Status {
    identity: Identity,
    mode: u32,
    /// The uid and gid that own the file.
    owner: (u32, u32),
    size: u64,
    modified: (i64, u32),
}

impl Status {
    fn of(stat: Statx) -> Self {
        let born = stat.stx_btime;
        Self {
            identity: Identity(
                stat.stx_dev_major,
                stat.stx_dev_minor,
                stat.stx_ino,
                born.tv_sec,
                born.tv_nsec,
            ),
            mode: stat.stx_mode.into(),
            owner: (stat.stx_uid, stat.stx_gid),
            size: stat.stx_size,
            modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
        }
    }

    fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

/// One of a program's changes to home's files, as recorded in its undo log. Unless noted otherwise, a
/// `Status` field holds the file's attributes before the change.
#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Created(OsString),
    /// The file at this path was removed. The undo log holds its contents or link target.
    Removed(OsString, Status),
    /// The file at this path was truncated. The undo log holds its previous contents.
    Truncated(OsString, Status),
    Renamed {
        from: OsString,
        to: OsString,
        file: Identity,
    },
    /// The program set the mode or timestamps of the file at this path. The `Status` holds the previous
    /// values.
    Touched(OsString, Status),
    /// The program created or linked this file, opened it for writing, or set its attributes. A rollback
    /// treats changes to the file as the program's own, and may undo them.
    Owned(Identity),
    /// The program closed a file, which then had these attributes. Any later change was made by another
    /// process.
    Closed(Status),
}

/// Returns true if `path` is a Rust crate's metadata file (`lib*.rmeta`).
///
/// When a node fails, afield undoes an interrupted rustc's file changes, but must leave this file in place.
/// cargo may already be compiling dependent crates that read it.
fn is_used_early(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rmeta")
        && path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"lib") && name != "lib.rmeta")
}

/// Size of the header of an undo-log entry: two 32-bit lengths, for the encoded change and for the saved file
/// data.
const PREFIX_BYTES: usize = 8;

/// Appends a file change to the undo log, with the `data` needed to revert it. Readers of the log see the
/// entry only once it is complete.
fn append(journal: &Journal, change: &Change, data: &mut dyn io::Read) -> io::Result<()> {
    let encoded = postcard::to_stdvec(change).map_err(io::Error::other)?;
    let start = LOG_START as u64 + journal.get(Word::LogLength);
    let data_start = start + (PREFIX_BYTES + encoded.len()) as u64;
    let mut end = data_start;
    let mut buffer = [0; 16 << 10];
    loop {
        check_space(end - LOG_START as u64)?;
        match data.read(&mut buffer)? {
            0 => break,
            count => {
                journal.file.write_all_at(&buffer[..count], end)?;
                end += count as u64;
            }
        }
    }
    let lengths = [encoded.len() as u32, (end - data_start) as u32].map(u32::to_ne_bytes);
    journal
        .file
        .write_all_at(&[lengths.as_flattened(), &encoded].concat(), start)?;
    journal.set(Word::LogLength, end - LOG_START as u64);
    Ok(())
}

/// Fails if `length` bytes exceed the size limit for the undo log of a program's file changes.
fn check_space(length: u64) -> io::Result<()> {
    match length <= LOG_BYTES_MAX {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "it has replaced more than {} MiB",
            LOG_BYTES_MAX >> 20
        ))),
    }
}

/// Returns all changes in the undo log with their data, oldest first.
fn read(journal: &Journal) -> io::Result<Vec<(Change, Vec<u8>)>> {
    let (mut offset, mut changes) = (LOG_START as u64, Vec::new());
    let end = offset + journal.get(Word::LogLength);
    while offset < end {
        let mut lengths = [[0; 4]; 2];
        journal.file.read_exact_at(lengths.as_flattened_mut(), offset)?;
        offset += PREFIX_BYTES as u64;
        let mut parts = lengths.map(|length| vec![0; u32::from_ne_bytes(length) as usize]);
        for part in &mut parts {
            journal.file.read_exact_at(part, offset)?;
            offset += part.len() as u64;
        }
        let [encoded, data] = parts;
        changes.push((postcard::from_bytes(&encoded).map_err(io::Error::other)?, data));
    }
    Ok(changes)
}
