//! System calls that rustix lacks.

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::io::Result;

const F_SETSIG: libc::c_int = 10;

/// Takes a read lease and releases it. Fails with `EAGAIN` if the file is open for writing.
pub(crate) fn try_read_lease(file: BorrowedFd<'_>) -> Result<()> {
    // An `open` during the lease raises a signal. Unlike `SIGIO`, `SIGURG` is ignored by default.
    let calls = [
        (F_SETSIG, libc::SIGURG),
        (libc::F_SETLEASE, libc::F_RDLCK),
        (libc::F_SETLEASE, libc::F_UNLCK),
    ];
    for (command, argument) in calls {
        // SAFETY: all arguments are integers.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } < 0 {
            return Err(crate::files::errno(std::io::Error::last_os_error()));
        }
    }
    Ok(())
}
