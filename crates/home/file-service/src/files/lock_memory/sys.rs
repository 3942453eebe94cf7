//! System calls for leases, shared descriptions and futexes in files.

use std::os::fd::{AsRawFd, BorrowedFd};

use afield_linux::arch::page_bytes;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::files::Result;
use crate::files::sys::check;

/// Takes a write lease whose break raises no signal.
pub(super) fn take_lease(file: BorrowedFd<'_>) -> Result<()> {
    crate::coherence::ignore_lease_signals();
    // SAFETY: all arguments are integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) }.into())?;
    // SAFETY: all arguments are integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETOWN, 0) }.into()).map(drop)
}

pub(super) fn end_lease(file: BorrowedFd<'_>) -> Result<()> {
    // SAFETY: all arguments are integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK) }.into()).map(drop)
}

/// Returns whether `file` has a write lease that no process has tried to break.
pub(super) fn is_lease_intact(file: BorrowedFd<'_>) -> bool {
    // SAFETY: all arguments are integers.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLEASE) == libc::F_WRLCK }
}

/// Makes `target` refer to the open file description of `source`, which must be of the same file.
pub(in crate::files) fn redirect(source: BorrowedFd<'_>, target: BorrowedFd<'_>) -> Result<()> {
    // SAFETY: the replacement is atomic, so the owner of `target` always has an open descriptor of its file.
    check(unsafe { libc::dup3(source.as_raw_fd(), target.as_raw_fd(), libc::O_CLOEXEC) }.into()).map(drop)
}

/// Wakes all threads that wait for the futex at `offset` in `file`.
pub(super) fn wake(file: BorrowedFd<'_>, offset: u64) -> Result<()> {
    let (length, within) = (page_bytes() as usize, offset % page_bytes());
    // SAFETY: the kernel chooses an unused address, and only the kernel accesses the page before it is unmapped.
    unsafe {
        let page = mmap(
            std::ptr::null_mut(),
            length,
            ProtFlags::READ,
            MapFlags::SHARED,
            file,
            offset - within,
        )?;
        let woken = check(libc::syscall(
            libc::SYS_futex,
            page as u64 + within,
            libc::FUTEX_WAKE,
            i32::MAX,
        ));
        munmap(page, length).and(woken).map(drop)
    }
}
