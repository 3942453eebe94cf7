//! Keeps the deputy's internal descriptors above the numbers that a job normally uses.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::process::{Resource, getrlimit};

/// Lowest number for internal descriptors. Not higher, because the kernel's descriptor table grows with the
/// highest number and is copied on every fork.
const FIRST: u64 = 220;

/// Number of descriptor slots for the deputy's internal use when `RLIMIT_NOFILE` is low. Internal descriptors
/// normally start at `FIRST`. If that leaves too few slots, they start this far below the limit.
const COUNT_MAX: u64 = 24;

/// Moves a descriptor to the high-numbered internal range, close-on-exec. Returns the original on failure.
pub fn move_to_high_fd(descriptor: OwnedFd) -> OwnedFd {
    dup_to_high_fd(&descriptor).unwrap_or(descriptor)
}

/// Duplicates a descriptor into the high-numbered internal range, close-on-exec.
pub fn dup_to_high_fd(descriptor: impl AsFd) -> Option<OwnedFd> {
    rustix::io::fcntl_dupfd_cloexec(descriptor, first()).ok()
}

/// Fills the free low descriptor numbers with duplicates of `filler`. Until the duplicates are dropped, new
/// descriptors get numbers above those that a job normally uses.
pub fn occupy_low_numbers(filler: impl AsFd) -> Vec<OwnedFd> {
    let first = first();
    let copies = std::iter::from_fn(|| rustix::io::fcntl_dupfd_cloexec(&filler, 0).ok());
    copies.take_while(|copy| copy.as_raw_fd() < first).collect()
}

fn first() -> i32 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    FIRST.min(limit.saturating_sub(COUNT_MAX)) as i32
}
