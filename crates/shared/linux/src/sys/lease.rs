//! Tests for other open file descriptions of a file with a brief lease. Unlike `/proc`, that covers all users.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::Errno;
use crate::file_systems::{FileSystemType, Property};

const F_SETSIG: libc::c_int = 10;

/// Returns whether the read-only `file` is also open for writing, or `None` if the kernel does not tell.
pub fn has_writers(file: BorrowedFd<'_>) -> Option<bool> {
    is_refused(file, libc::F_RDLCK)
}

/// Like [`has_writers`], but readers count too.
pub fn has_users(file: BorrowedFd<'_>) -> Option<bool> {
    is_refused(file, libc::F_WRLCK)
}

/// Makes each `open` of `file` wait until it is closed, for up to `fs.lease-break-time`.
///
/// # Errors
/// Fails if the file is open elsewhere or belongs to another user, or if its file system has no leases.
pub fn exclude_users(file: BorrowedFd<'_>) -> io::Result<()> {
    set(file, libc::F_WRLCK)
}

/// Ends a lease. Fails with `EAGAIN` if the kernel has revoked it, because an `open` has waited too long.
pub fn release(file: BorrowedFd<'_>) -> io::Result<()> {
    control(file, libc::F_SETLEASE, libc::F_UNLCK)
}

fn is_refused(file: BorrowedFd<'_>, kind: libc::c_int) -> Option<bool> {
    let Err(error) = set(file, kind).and_then(|()| release(file)) else {
        return Some(false);
    };
    let is_remote = FileSystemType::of(file).is_ok_and(|kind| kind.has(Property::DelegatedLeases));
    (Errno::from(&error) == Errno::EAGAIN && !is_remote).then_some(true)
}

fn set(file: BorrowedFd<'_>, kind: libc::c_int) -> io::Result<()> {
    // An `open` during the lease raises a signal. Unlike `SIGIO`, `SIGURG` is ignored by default.
    control(file, F_SETSIG, libc::SIGURG)?;
    control(file, libc::F_SETLEASE, kind)
}

fn control(file: BorrowedFd<'_>, command: libc::c_int, argument: libc::c_int) -> io::Result<()> {
    // SAFETY: this module's commands take only integers.
    super::check(unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }.into()).map(drop)
}
