//! Where a deputy's own descriptors are: above those that a job usually has.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::process::{Resource, getrlimit};

/// The kernel's table grows with the highest number and is copied at every fork, so they are not at the very top.
const FIRST: u64 = 220;

/// Room for all of them below a low limit.
const COUNT_MAX: u64 = 24;

/// Moves a descriptor there; close-on-exec. If that is not possible it stays where it is.
pub fn out_of_the_way(descriptor: OwnedFd) -> OwnedFd {
    copy_out_of_the_way(&descriptor).unwrap_or(descriptor)
}

/// One more descriptor, there; close-on-exec.
pub fn copy_out_of_the_way(descriptor: impl AsFd) -> Option<OwnedFd> {
    rustix::io::fcntl_dupfd_cloexec(descriptor, first()).ok()
}

/// Occupies the free numbers that a job usually has, so that the next file is opened above them.
pub fn occupy_low_numbers(filler: impl AsFd) -> Vec<OwnedFd> {
    let first = first();
    let copies = std::iter::from_fn(|| rustix::io::fcntl_dupfd_cloexec(&filler, 0).ok());
    copies.take_while(|copy| copy.as_raw_fd() < first).collect()
}

fn first() -> i32 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    FIRST.min(limit.saturating_sub(COUNT_MAX)) as i32
}
