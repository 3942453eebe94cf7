//! Reopens files and directories so that reading them leaves their atime unchanged.
//!
//! Only a file's owner may use `O_NOATIME`, which excludes everything that is installed for the whole system.
//! Reads through a read-only mount never update the atime either, and any user may make such a copy of a mount
//! where user namespaces are permitted. The copy is attached nowhere and grants no further access.

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_sync::Mutex;
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, openat2, readlinkat, stat};
use rustix::io::Errno;

use super::{proc_path, sys};

const FLAGS: OFlags = OFlags::NONBLOCK.union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

/// A copy keeps its file system in use, so only those that hold these directories are copied.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/", "/usr"];

/// A directory with mounts below it cannot be copied. Its subdirectories are tried instead, to this depth.
const DEPTH_MAX: usize = 3;

const COPIES_MAX: usize = 32;

/// The read-only copies by the directory at which they start, or `None` where the attempt failed.
static COPIES: Mutex<BTreeMap<PathBuf, Option<Arc<OwnedFd>>>> = Mutex::new(BTreeMap::new());

/// Opens `file` again for reading. Returns `None` if reads might update its atime.
pub(crate) fn reopen(file: BorrowedFd<'_>) -> Option<OwnedFd> {
    match super::lock_memory::open_unleased(file, FLAGS | OFlags::NOATIME) {
        Err(Errno::PERM) => reopen_in_copy(file),
        result => result.ok(),
    }
}

fn reopen_in_copy(file: BorrowedFd<'_>) -> Option<OwnedFd> {
    let wanted = fstat(file).ok()?;
    let is_on_device = |path: &Path| stat(path).is_ok_and(|found| found.st_dev == wanted.st_dev);
    if !SYSTEM_DIRECTORIES.iter().map(Path::new).any(is_on_device) {
        return None;
    }

    let path = readlinkat(CWD, &*proc_path(file), Vec::new()).ok()?;
    let path = Path::new(OsStr::from_bytes(path.as_bytes()));
    let is_file = FileType::from_raw_mode(wanted.st_mode) != FileType::Directory;
    let directories: Vec<_> = path.ancestors().skip(usize::from(is_file)).collect();
    let tops = directories.into_iter().rev().skip(1).take(DEPTH_MAX);
    let (top, copy) = tops
        .filter(|top| is_on_device(top))
        .find_map(|top| Some((top, copy_of(top)?)))?;

    // The path may lead to another file by now.
    let below = Path::new(".").join(path.strip_prefix(top).ok()?);
    let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let reopened = openat2(&*copy, below, FLAGS, Mode::empty(), within).ok()?;
    let found = fstat(&reopened).ok()?;
    ((found.st_dev, found.st_ino) == (wanted.st_dev, wanted.st_ino)).then_some(reopened)
}

fn copy_of(directory: &Path) -> Option<Arc<OwnedFd>> {
    let mut copies = COPIES.lock();
    if copies.len() < COPIES_MAX && !copies.contains_key(directory) {
        let copy = sys::read_only_copy(&CString::new(directory.as_os_str().as_bytes()).ok()?)
            .inspect_err(|errno| tracing::debug!(?directory, "no read-only copy for prefetching: {errno}"));
        copies.insert(directory.to_owned(), copy.ok().map(Arc::new));
    }
    copies.get(directory)?.clone()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use rustix::fs::{StatVfsMountFlags, fstatvfs};

    use super::*;

    #[test]
    fn installed_files_are_reopened_on_a_read_only_mount() {
        let reopened = |path| reopen_in_copy(std::fs::File::open(path).unwrap().as_fd());
        for path in ["/usr/bin/env", "/usr/bin"] {
            let mount = fstatvfs(reopened(path).unwrap()).unwrap();
            assert!(mount.f_flag.contains(StatVfsMountFlags::RDONLY), "{path}");
        }
        assert!(reopened("/proc/version").is_none());
    }
}
