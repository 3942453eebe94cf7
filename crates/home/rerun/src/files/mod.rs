//! The undo log of a job's changes to home's files since a checkpoint, in a [`LogDirectory`].
//!
//! The agent logs each change before making it ([`ChangeRecorder`]). For a restore, the log is compared with the file
//! system, which yields a [`Plan`] or a conflict. A [`Transaction`] executes the plan, and can revert it. Whatever it
//! removes goes to a [`BackupStore`].
//!
//! Removed files over 1 MiB, or with other links or extended attributes, are retained by a hard link, which
//! counts in `st_nlink`. Others, and those on another file system than the log, come back as copies. Other
//! processes' changes are recognized by identity, size and modification time.
//!
//! Logging stops at 4 GiB or four million entries. A job that resumes by itself overlooks OFD locks, because they could
//! be its own.

mod directory;
mod handles;
mod layer;
mod location;
mod log;
mod plan;
mod record;
mod steps;
mod store;
#[cfg(test)]
mod tests;
mod transaction;

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use afield_link::wire::presentable;
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags};
use serde::{Deserialize, Serialize};

pub use directory::LogDirectory;
pub use handles::DeputyFiles;
pub use layer::RecordingLayer;
pub(crate) use location::{Location, set_attributes};
pub use log::{ChangeLog, Coverage, Piece};
pub use plan::Plan;
pub use record::ChangeRecorder;
pub use store::BackupStore;
pub use transaction::{Action, Step, Transaction};

/// Why changes to files were not undone.
#[derive(Debug, thiserror::Error)]
pub enum UndoError {
    #[error("its undo log is unreadable: {0}")]
    Log(io::Error),
    #[error("another process has changed {}", shown(.0))]
    Conflict(PathBuf),
    #[error("{} cannot be put back: {source}", shown(path))]
    File { path: PathBuf, source: io::Error },
}

pub(crate) fn shown(path: &Path) -> String {
    presentable(&path.to_string_lossy())
}

/// Returns what `path` is called after `from` has been renamed to `to`, if that affects it.
pub(crate) fn moved(path: &Path, from: &Path, to: &Path) -> Option<PathBuf> {
    path.starts_with(from)
        .then(|| to.iter().chain(path.iter().skip(from.iter().count())).collect())
}

/// Returns whether `path` is a setting of the kernel rather than data.
pub(crate) fn is_setting(path: &Path) -> bool {
    path.starts_with("/proc") || path.starts_with("/sys")
}

/// Identifies a file. The birth time is included because inode numbers are reused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileIdentity {
    pub device: u64,
    pub inode: u64,
    /// Zero if the file system does not record it.
    pub born: (i64, u32),
}

impl FileIdentity {
    /// Compares files of the same path. Device numbers differ between boots, and between clients of NFS.
    pub fn matches(&self, other: &Self) -> bool {
        (self.inode, self.born) == (other.inode, other.born)
    }
}

/// The attributes of a file that are compared or restored.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Status {
    pub identity: FileIdentity,
    pub mode: u32,
    /// The uid and gid.
    pub owner: (u32, u32),
    pub links: u32,
    pub size: u64,
    pub modified: (i64, u32),
}

impl Status {
    pub(crate) fn new(stat: Statx) -> Self {
        Self {
            identity: FileIdentity {
                device: rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
                inode: stat.stx_ino,
                born: (stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec),
            },
            mode: stat.stx_mode.into(),
            owner: (stat.stx_uid, stat.stx_gid),
            links: stat.stx_nlink,
            size: stat.stx_size,
            modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
        }
    }

    fn read(directory: impl AsFd, name: impl rustix::path::Arg) -> io::Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
        Ok(Self::new(rustix::fs::statx(directory, name, flags, wanted)?))
    }

    /// Like `fstat`.
    pub fn of(file: impl AsFd) -> io::Result<Self> {
        Self::read(file, c"")
    }

    /// Looks for a hard link to this regular file in the directory of its removed name `path`.
    pub fn link_beside(&self, path: &Path) -> Option<PathBuf> {
        let directory = path
            .parent()
            .filter(|_| self.kind().is_file() && self.links > 0)?;
        let mut paths = directory.read_dir().ok()?.flatten().map(|entry| entry.path());
        paths.find(|path| matches!(Self::at(path), Ok(Some(found)) if found.identity == self.identity))
    }

    /// Like `lstat`, but returns `None` if there is no such file.
    pub fn at(path: &Path) -> io::Result<Option<Self>> {
        use io::ErrorKind::{NotADirectory, NotFound};
        match Self::read(CWD, path) {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
            found => found.map(Some),
        }
    }

    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// Returns whether nothing has changed between two states of a file. Only a regular file's size and
    /// time count: those of a directory or FIFO change with any use. The mode does not count, because
    /// deputies set ACLs without the file service.
    pub(crate) fn is_same_version(&self, other: &Self) -> bool {
        self.kind() == other.kind()
            && (!self.kind().is_file() || (self.size, self.modified) == (other.size, other.modified))
    }
}
