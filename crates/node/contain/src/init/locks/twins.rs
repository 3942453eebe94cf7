//! A lock file of the job, and the file of the same name at home.

use std::fs::{File, Metadata};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_guests::contained::locks::{LockKind, LockMode};
use afield_linux::Errno;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};

use crate::sys;

/// One of home's files, opened for its locks.
pub(super) struct HomeFile {
    file: File,
    pub path: PathBuf,
    is_directory: bool,
    pub is_new: bool,
}

impl HomeFile {
    /// Creates a missing file if it gets a `mode`. Returns `None` if the job can have no such file, and so shares none with home.
    pub fn open(path: &Path, mode: Option<u32>) -> Result<Option<Self>, Errno> {
        let open = |flags| {
            let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let mode = Mode::from_raw_mode(mode.unwrap_or_default() & 0o666);
            rustix::fs::open(path, flags, mode).map_err(Errno::from)
        };
        let open_existing = || match open(OFlags::RDWR) {
            Err(Errno::EACCES | Errno::EROFS | Errno::EISDIR) => open(OFlags::RDONLY),
            opened => opened,
        };

        let (opened, is_new) = match open_existing() {
            Err(Errno::ENOENT) if mode.is_some() => {
                match open(OFlags::RDWR | OFlags::CREATE | OFlags::EXCL) {
                    Err(Errno::EEXIST) => (open_existing(), false),
                    created => (created, true),
                }
            }
            opened => (opened, false),
        };
        let file = match opened {
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::EACCES | Errno::EPERM | Errno::EROFS) => {
                return Ok(None);
            }
            opened => File::from(opened?),
        };
        Ok(Some(Self {
            is_directory: file.metadata()?.is_dir(),
            file,
            path: path.to_owned(),
            is_new,
        }))
    }

    /// Never waits for another holder, and fails with `EAGAIN` instead.
    pub fn set(&self, kind: LockKind, mode: LockMode) -> Result<(), Errno> {
        let operation = match mode {
            LockMode::Unlocked => libc::LOCK_UN,
            LockMode::Shared => libc::LOCK_SH,
            LockMode::Exclusive => libc::LOCK_EX,
        };
        match kind {
            LockKind::Flock if self.is_directory => {
                Ok(sys::lock_directory(&self.file, operation | libc::LOCK_NB)?)
            }
            LockKind::Flock => try_flock(&self.file, mode),
            LockKind::Record => Ok(sys::lock_first_byte(&self.file, mode)?),
        }
    }

    /// Returns the mode of a record lock that conflicts with `mode`.
    pub fn conflict(&self, mode: LockMode) -> Result<LockMode, Errno> {
        Ok(sys::test_first_byte(&self.file, mode)?.0)
    }

    /// Some programs remove their lock file before they release it.
    pub fn has_its_name(&self) -> Result<bool, Errno> {
        match std::fs::symlink_metadata(&self.path).map_err(Errno::from) {
            Err(Errno::ENOENT) => Ok(false),
            named => Ok(identity(&named?) == identity(&self.file.metadata()?)),
        }
    }

    /// Removes the file, unless a process at home holds a lock on it or has written to it.
    pub fn remove_if_unused(&self) -> Result<(), Errno> {
        for kind in [LockKind::Flock, LockKind::Record] {
            match self.set(kind, LockMode::Exclusive) {
                Err(Errno::EAGAIN) => return Ok(()),
                locked => locked?,
            }
        }
        if self.has_its_name()? && self.file.metadata()?.len() == 0 {
            std::fs::remove_file(&self.path)?;
        }
        Ok(())
    }
}

/// Init's own description of a file in the job's `TMPDIR`.
pub(super) struct JobFile(File);

impl JobFile {
    pub fn open(member: &OwnedFd) -> Result<Self, Errno> {
        Ok(Self(File::open(crate::init::calls::link_to(member))?))
    }

    /// Returns the strongest lock that members hold on the file. A removed file has none, since its name is free for others.
    ///
    /// Only taking an `flock` reveals another, so no member may be about to take one.
    pub fn mode(&self, kind: LockKind) -> Result<LockMode, Errno> {
        if self.0.metadata()?.nlink() == 0 {
            return Ok(LockMode::Unlocked);
        }
        if kind == LockKind::Record {
            return Ok(sys::test_first_byte(&self.0, LockMode::Exclusive)?.0);
        }

        for (tried, held) in [
            (LockMode::Exclusive, LockMode::Unlocked),
            (LockMode::Shared, LockMode::Shared),
        ] {
            match try_flock(&self.0, tried) {
                Err(Errno::EAGAIN) => {}
                taken => return taken.and(try_flock(&self.0, LockMode::Unlocked)).map(|()| held),
            }
        }
        Ok(LockMode::Exclusive)
    }

    /// Returns whether `process` has the only record lock on the first byte.
    pub fn is_held_by(&self, process: afield_linux::Pid) -> Result<bool, Errno> {
        Ok(sys::test_first_byte(&self.0, LockMode::Shared)? == (LockMode::Exclusive, process.as_raw()))
    }
}

pub(super) fn identity(status: &Metadata) -> (u64, u64) {
    (status.dev(), status.ino())
}

pub(super) fn try_flock(file: impl std::os::fd::AsFd, mode: LockMode) -> Result<(), Errno> {
    let operation = match mode {
        LockMode::Unlocked => FlockOperation::Unlock,
        LockMode::Shared => FlockOperation::NonBlockingLockShared,
        LockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
    };
    Ok(flock(file, operation)?)
}
