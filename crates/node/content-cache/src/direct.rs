//! Reads home's large files from the node's own mount of the same file system, so that their data bypasses the link.
//!
//! Home still opens each file, and names its path and [`Version`]. The node reads its own file only if the version is
//! equal, and only until home reports a change. Otherwise it may still be an [identical copy](crate::installed).
//!
//! A home could otherwise read the files of the node's owner, so paths are confined to the directories that its
//! `direct=` options grant.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use afield_link::contents::Version;
use afield_linux::Limit;
use afield_sync::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, StatxFlags};
use thiserror::Error;
use tracing::{debug, warn};

/// Maximum number of files that a session keeps open. The others are checked again when they are next read.
const OPEN_FILES_MAX: Limit = Limit::new(128, 1);

#[derive(Debug, Error)]
pub(crate) enum DirectError {
    #[error("it is not below a directory of `direct=`")]
    NotGranted,
    #[error("it is not the file that home has opened")]
    Different,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<rustix::io::Errno> for DirectError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// A session's access to the node's own mounts.
#[derive(Debug, Default)]
pub struct DirectAccess {
    directories: Vec<PathBuf>,
    /// Oldest first.
    open: Mutex<VecDeque<Weak<DirectFile>>>,
    has_warned: AtomicBool,
}

/// One version of a file that home has opened. Dropping it closes the node's file.
#[derive(Debug)]
pub struct DirectFile {
    path: PathBuf,
    version: Version,
    file: Mutex<Option<Arc<File>>>,
    /// Not part of `file`, whose lock is held while the file system may hang.
    has_failed: AtomicBool,
}

impl DirectFile {
    /// Records what home has announced. Does no I/O.
    pub fn new(path: &[u8], version: Version) -> Arc<Self> {
        Arc::new(Self {
            path: OsStr::from_bytes(path).into(),
            version,
            file: Mutex::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Returns whether this record also serves a later open, which has found `version`. After a failure it does not,
    /// because the node's client may have caught up.
    pub fn covers(&self, version: &Version) -> bool {
        self.version == *version && !self.has_failed()
    }

    /// Returns whether reads need home's hashes or data.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }
}

impl DirectAccess {
    /// Allows reading the files below `directories`.
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self {
            directories,
            ..Self::default()
        }
    }

    /// Returns whether any directory is granted.
    pub fn is_enabled(&self) -> bool {
        !self.directories.is_empty()
    }

    /// Reads up to `size` bytes at `offset`. Returns `None` if home has to. Blocks while the file system does.
    pub fn read(&self, file: &Arc<DirectFile>, offset: u64, size: usize) -> Option<Vec<u8>> {
        if file.has_failed() {
            return None;
        }

        let left = file.version.size().saturating_sub(offset);
        let mut data = vec![0; left.min(size as u64) as usize];
        let read = |own: Arc<File>| Ok(own.read_exact_at(&mut data, offset)?);
        let Err(error) = self.descriptor(file).and_then(read) else {
            return Some(data);
        };

        file.has_failed.store(true, Ordering::Release);
        match self.has_warned.swap(true, Ordering::Relaxed) {
            false => warn!(
                "{:?} is compared with home's hashes, or read through home: {error}",
                file.path
            ),
            true => debug!(
                "{:?} is compared with home's hashes, or read through home: {error}",
                file.path
            ),
        }
        None
    }

    fn descriptor(&self, file: &Arc<DirectFile>) -> Result<Arc<File>, DirectError> {
        let mut slot = file.file.lock();
        if let Some(own) = &*slot {
            return Ok(Arc::clone(own));
        }
        let own = Arc::new(self.open_same(&file.path, &file.version)?);
        *slot = Some(Arc::clone(&own));
        drop(slot);

        let mut open = self.open.lock();
        open.push_back(Arc::downgrade(file));
        let oldest = (open.len() > OPEN_FILES_MAX.get()).then(|| open.pop_front()?.upgrade());
        drop(open);
        if let Some(oldest) = oldest.flatten() {
            oldest.file.lock().take();
        }
        Ok(own)
    }

    fn open_same(&self, path: &Path, version: &Version) -> Result<File, DirectError> {
        let file = self.open_granted(path)?;
        match Version::of(&file)? == *version {
            true => Ok(file),
            false => Err(DirectError::Different),
        }
    }

    /// Opens a regular file below a granted directory.
    pub(crate) fn open_granted(&self, path: &Path) -> Result<File, DirectError> {
        let (directory, rest) = (self.directories.iter())
            .find_map(|directory| Some((directory, path.strip_prefix(directory).ok()?)))
            .ok_or(DirectError::NotGranted)?;
        let located = OFlags::PATH | OFlags::CLOEXEC;
        let directory = rustix::fs::open(directory, located | OFlags::DIRECTORY, Mode::empty())?;
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let open = |flags| rustix::fs::openat2(&directory, rest, flags, Mode::empty(), within);

        // Opening a device can have effects. This also makes a lax client drop stale attributes, and with them its data.
        let fresh = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let status = rustix::fs::statx(open(located)?, "", fresh, StatxFlags::BASIC_STATS)?;
        if FileType::from_raw_mode(status.stx_mode.into()) != FileType::RegularFile {
            return Err(DirectError::Different);
        }

        Ok(open(OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC)?.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Announces the current version of `original` under the name `path`.
    fn announce(original: &Path, path: &Path) -> Arc<DirectFile> {
        let version = Version::of(&File::open(original).unwrap()).unwrap();
        DirectFile::new(path.as_os_str().as_bytes(), version)
    }

    #[test]
    fn only_the_same_file_below_a_granted_directory_is_read() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        std::fs::create_dir(path("granted")).unwrap();
        for name in ["granted/data", "granted/copy", "private"] {
            std::fs::write(path(name), b"contents").unwrap();
        }
        std::os::unix::fs::symlink("../private", path("granted/link")).unwrap();
        let access = DirectAccess::new(vec![path("granted")]);

        let file = announce(&path("granted/data"), &path("granted/data"));
        assert_eq!(access.read(&file, 3, 100).unwrap(), b"tents");
        assert_eq!(access.read(&file, u64::MAX, 100).unwrap(), b"");

        for (original, name) in [
            ("granted/data", "granted/copy"),
            ("granted/data", "granted/none"),
            ("granted/data", "granted"),
            ("private", "private"),
            ("private", "granted/../private"),
            ("private", "granted/link"),
        ] {
            let other = announce(&path(original), &path(name));
            assert_eq!(access.read(&other, 0, 1), None, "{name}");
            assert!(!other.covers(&other.version));
        }

        std::fs::write(path("granted/data"), b"cut").unwrap();
        assert_eq!(access.read(&file, 0, 100), None);
    }

    #[test]
    fn a_closed_file_is_checked_again() {
        let root = tempfile::tempdir().unwrap();
        let (path, access) = (
            root.path().join("data"),
            DirectAccess::new(vec![root.path().into()]),
        );
        std::fs::write(&path, b"old").unwrap();
        let files: Vec<_> = (0..=OPEN_FILES_MAX.get())
            .map(|_| announce(&path, &path))
            .collect();
        assert!(files.iter().all(|file| access.read(file, 0, 3).is_some()));

        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, b"new").unwrap();
        assert_eq!(access.read(&files[0], 0, 3), None);
        assert_eq!(access.read(&files[1], 0, 3).unwrap(), b"old");
    }
}
