//! System calls on processes that have no safe interface in rustix.

use std::io;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};

use super::check;
use crate::Pid;

/// Sends a signal, which may be 0 or a real-time signal.
pub fn kill(pid: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: integers only.
    check(libc::c_long::from(unsafe { libc::kill(pid.as_raw(), signal) })).map(drop)
}

/// Calls unshare(2). `CLONE_FILES` is ignored.
pub fn unshare(flags: i32) -> io::Result<()> {
    // SAFETY: without `CLONE_FILES`, every descriptor stays valid in every thread.
    check(libc::c_long::from(unsafe {
        libc::unshare(flags & !libc::CLONE_FILES)
    }))
    .map(drop)
}

/// Makes `malloc` keep large freed buffers for reuse, because getting freshly zeroed pages for each frame
/// costs as much as encrypting the frame. Use it only in processes whose memory footprint is not critical.
pub fn keep_freed_memory() {
    // SAFETY: `mallopt` takes only integers.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 16 << 20);
    }
}

/// Returns the memory that `malloc` has [kept](keep_freed_memory) to the kernel.
pub fn release_freed_memory() {
    // SAFETY: `malloc_trim` takes only an integer.
    unsafe { libc::malloc_trim(0) };
}

/// Creates a non-blocking, close-on-exec signalfd for `signals` (bit `n - 1` for signal `n`).
pub fn signal_descriptor(signals: u64) -> io::Result<OwnedFd> {
    // SAFETY: the kernel's signal set is one 64-bit word.
    let result = unsafe {
        libc::syscall(
            libc::SYS_signalfd4,
            -1,
            &raw const signals,
            size_of::<u64>(),
            libc::SFD_CLOEXEC | libc::SFD_NONBLOCK,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(result as i32) })
}

/// Closes descriptors `first` to `last`. Intended for a forked child that discards inherited descriptors:
/// values that own them must not be used or dropped afterwards.
pub fn close_range(first: u32, last: u32) -> io::Result<()> {
    // SAFETY: integers only.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) }).map(drop)
}

/// Closes all descriptors except `keep` and standard error, which a panic needs. Values that own a closed
/// descriptor must not be used or dropped afterwards.
pub fn close_all_but(mut keep: Vec<RawFd>) {
    keep.push(libc::STDERR_FILENO);
    keep.sort_unstable();
    let mut first = 0;
    for number in keep.into_iter().map(|number| number as u32).chain([u32::MAX]) {
        if number > first {
            // A descriptor that cannot be closed is not open.
            let _ = close_range(first, number - 1);
        }
        first = number.saturating_add(1);
    }
}

/// Gives the calling thread a private descriptor table that contains only stderr and a duplicate of each of
/// `descriptors`. Returns the duplicates in the same order.
pub fn keep_only(descriptors: &[RawFd]) -> io::Result<Vec<OwnedFd>> {
    // SAFETY: integers only. Other threads keep the old table.
    check(unsafe { libc::unshare(libc::CLONE_FILES) }.into())?;

    let mut kept = Vec::with_capacity(descriptors.len());
    for descriptor in descriptors {
        // SAFETY: integers only; the call fails if the descriptor is not open.
        kept.push(check(unsafe { libc::fcntl(*descriptor, libc::F_DUPFD_CLOEXEC, 3) }.into())? as RawFd);
    }
    close_all_but(kept.clone());
    // SAFETY: the descriptors were just created, and no other thread shares this table.
    Ok(kept
        .into_iter()
        .map(|kept| unsafe { OwnedFd::from_raw_fd(kept) })
        .collect())
}

/// Exits immediately with `_exit`, without running exit handlers.
pub fn exit(code: i32) -> ! {
    // SAFETY: `_exit` takes an integer and does not return.
    unsafe { libc::_exit(code) }
}

/// Borrows a raw descriptor, which must stay open while the result is in use.
pub fn borrow<'a>(descriptor: RawFd) -> BorrowedFd<'a> {
    // SAFETY: callers pass descriptors, such as inherited ones, that stay open during the borrow.
    unsafe { BorrowedFd::borrow_raw(descriptor) }
}
