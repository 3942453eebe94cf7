//! Reverts a program's changes to home's files, newest first, so that it can be restarted after its node is
//! lost.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, Timespec, Timestamps};
use rustix::io::Errno;
use thiserror::Error;

use super::{Change, Identity, Status, is_used_early, read};
use crate::Journal;

/// Why a program's changes to files could not be undone completely.
#[derive(Debug, Error)]
pub enum UndoError {
    #[error("its undo log is unreadable: {0}")]
    Log(io::Error),
    #[error("its change to {} cannot be undone: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
}

/// Undoes a program's file changes after its node is lost, newest first. Stops with an error if another
/// process has since changed one of the files.
pub fn undo(journal: &Journal) -> Result<(), UndoError> {
    let changes = read(journal).map_err(UndoError::Log)?;
    let mut rollback = Rollback::default();
    for (change, _) in &changes {
        match change {
            Change::Owned(file) => rollback.owned.insert(*file, None),
            Change::Closed(status) => rollback.owned.insert(status.identity, Some(*status)),
            _ => None,
        };
    }
    for (age, (change, data)) in changes.iter().rev().enumerate() {
        let (path, result) = match change {
            Change::Created(path) => (path, rollback.remove(path, age == 0)),
            Change::Removed(path, status) => (path, rollback.recreate(path, status, data)),
            Change::Truncated(path, status) => (path, rollback.refill(path, status, data)),
            Change::Renamed { from, to, file } => (to, rollback.rename_back(from, to, *file)),
            Change::Touched(path, status) => (path, rollback.reset(path, status)),
            Change::Owned(_) | Change::Closed(_) => continue,
        };
        match result {
            // The program's removal of its own files is not logged.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(|source| UndoError::File {
                path: path.into(),
                source,
            })?,
        }
    }
    Ok(())
}

/// The parent directory and name of a file to roll back. Its path is resolved without following symbolic
/// links: paths in the undo log contain none, and a node could plant one to redirect the rollback.
struct Location<'a> {
    directory: OwnedFd,
    name: &'a OsStr,
}

impl<'a> Location<'a> {
    fn of(path: &'a OsStr) -> io::Result<Self> {
        let path = Path::new(path);
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        // The seccomp filter of a jailed job denies `openat2`.
        let descend = |directory: OwnedFd, name: &OsStr| {
            fs::openat(directory, name, flags | OFlags::NOFOLLOW, Mode::empty())
        };
        let directory = parent
            .iter()
            .try_fold(fs::openat(CWD, "/", flags, Mode::empty())?, descend)?;
        Ok(Self { directory, name })
    }

    fn status(&self) -> io::Result<Status> {
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
        Ok(Status::of(fs::statx(
            &self.directory,
            self.name,
            AtFlags::SYMLINK_NOFOLLOW,
            wanted,
        )?))
    }

    fn open(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(&self.directory, self.name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Sets the file's mode and modification time.
    fn set_attributes(&self, status: &Status) -> io::Result<()> {
        if self.status()?.mode != status.mode {
            let file = self.open(OFlags::PATH)?;
            let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
            fs::chmod(path, Mode::from_raw_mode(status.mode))?;
        }
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: fs::UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: status.modified.0,
                tv_nsec: status.modified.1.into(),
            },
        };
        match fs::utimensat(&self.directory, self.name, &times, AtFlags::SYMLINK_NOFOLLOW) {
            // Only a file's owner may set its times.
            Ok(()) | Err(Errno::PERM) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// The state for undoing a program's file changes after a node failure. It tracks which files the program
/// changed, so that other processes' files are left alone.
#[derive(Default)]
struct Rollback {
    /// Maps each file that the program created or changed to its attributes at `close`. The value is `None`
    /// if the program never closed the file. The rollback compares these attributes to detect later changes
    /// by other processes.
    owned: HashMap<Identity, Option<Status>>,
    /// Maps each recreated file's identity to that of the removed original. Undoing a removal creates a new
    /// inode, but the undo log still refers to the old one.
    originals: HashMap<Identity, Identity>,
}

impl Rollback {
    /// Returns the identity by which the undo log knows a file. It differs from the current identity if the
    /// rollback has recreated the file.
    fn logged(&self, status: &Status) -> Identity {
        *self.originals.get(&status.identity).unwrap_or(&status.identity)
    }

    /// Checks that no other process has changed `file` before it is rolled back. `found` holds the current
    /// attributes. Fails if the file was replaced, or if its size or mtime changed after the program closed
    /// it.
    fn expect(&mut self, found: &Status, file: Identity) -> io::Result<()> {
        let closed = self.owned.get_mut(&file).and_then(Option::take);
        let is_unchanged =
            closed.is_none_or(|left| (left.size, left.modified) == (found.size, found.modified));
        match self.logged(found) == file && is_unchanged {
            true => Ok(()),
            false => Err(io::Error::other("another process has changed the file since")),
        }
    }

    /// Undoes the program's creation of the file at `path`. Does nothing if `path` now holds another
    /// process's file.
    ///
    /// Set `is_last` if the undo log ends before recording the new file's inode, as when home's daemon has
    /// crashed. The file then cannot be identified, so any file at `path` is removed.
    fn remove(&mut self, path: &OsStr, is_last: bool) -> io::Result<()> {
        let location = Location::of(path)?;
        let found = location.status()?;
        let file = self.logged(&found);
        if !is_last && !self.owned.contains_key(&file) {
            return Ok(());
        }
        self.expect(&found, file)?;
        let flags = match found.kind() {
            FileType::Directory => AtFlags::REMOVEDIR,
            _ => AtFlags::empty(),
        };
        match fs::unlinkat(&location.directory, location.name, flags) {
            // Other programs have put their output there.
            Ok(()) | Err(Errno::NOTEMPTY) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    fn recreate(&mut self, path: &OsStr, status: &Status, data: &[u8]) -> io::Result<()> {
        let location = Location::of(path)?;
        if location.status().is_ok() {
            return Ok(());
        }
        match status.kind() {
            FileType::Directory => fs::mkdirat(&location.directory, location.name, Mode::RWXU)?,
            FileType::Symlink => fs::symlinkat(data, &location.directory, location.name)?,
            _ => location
                .open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?
                .write_all(data)?,
        }
        self.originals
            .insert(location.status()?.identity, status.identity);
        self.owned
            .entry(status.identity)
            .and_modify(|closed| *closed = None);
        let (user, group) = (
            fs::Uid::from_raw(status.owner.0),
            fs::Gid::from_raw(status.owner.1),
        );
        let mode = match fs::chownat(
            &location.directory,
            location.name,
            Some(user),
            Some(group),
            AtFlags::SYMLINK_NOFOLLOW,
        ) {
            Ok(()) => status.mode,
            // Another user's program must not gain this user's privileges.
            Err(_) => status.mode & !(libc::S_ISUID | libc::S_ISGID),
        };
        let status = &Status { mode, ..*status };
        location.set_attributes(status)
    }

    fn refill(&mut self, path: &OsStr, status: &Status, data: &[u8]) -> io::Result<()> {
        let location = Location::of(path)?;
        self.expect(&location.status()?, status.identity)?;
        location.open(OFlags::WRONLY | OFlags::TRUNC)?.write_all(data)?;
        location.set_attributes(status)
    }

    fn rename_back(&mut self, from: &OsStr, to: &OsStr, file: Identity) -> io::Result<()> {
        let (source, target) = (Location::of(from)?, Location::of(to)?);
        if is_used_early(Path::new(to)) && self.owned.contains_key(&file) {
            return Ok(());
        }
        let found = target.status()?;
        if let Ok(unmoved) = source.status() {
            return self.expect(&unmoved, file);
        }
        self.expect(&found, file)?;
        Ok(fs::renameat(
            &target.directory,
            target.name,
            &source.directory,
            source.name,
        )?)
    }

    fn reset(&mut self, path: &OsStr, status: &Status) -> io::Result<()> {
        let location = Location::of(path)?;
        self.expect(&location.status()?, status.identity)?;
        location.set_attributes(status)
    }
}
