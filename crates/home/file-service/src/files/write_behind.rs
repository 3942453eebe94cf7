//! Decides whether to allow write-behind, in which a node acknowledges writes before home has executed them.
//!
//! If such a write fails, the guest sees the error only at a later call on the file, such as `fsync` or
//! `close`. Home therefore allows write-behind only where failure is unlikely. The file system must be local,
//! be of a known type, and have at least 1 GiB available. The file's owner, group and project must have no
//! detectable quota. The permission expires after the file client's `LEASE_DURATION`, and writes renew it.
//!
//! Home finishes each such write before handling the node's next message, so that any process that learns of
//! the write sees the data. A slow disk would thus stall all of the node's messages. If a write blocks for 5
//! ms or more, home revokes the node's permission for all files until writes are fast again.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use afield_linux::file_systems::{FileSystemType, Property};

use super::{quota_groups, sys};
use crate::coherence::mounts::is_disguised;

/// A write that blocks and takes at least this long counts as slow: it did more than copy into the page
/// cache.
const SLOW: Duration = Duration::from_millis(5);

/// A timer that detects slow writes.
#[derive(Debug, Clone, Copy)]
pub struct WriteTimer {
    time: Instant,
    waits: i64,
}

impl WriteTimer {
    /// Starts timing a write on the calling thread.
    pub fn now() -> Self {
        Self {
            time: Instant::now(),
            waits: sys::voluntary_switches(),
        }
    }

    /// Returns true if the write was slow and blocked on the disk. A delay due only to preemption does not
    /// count.
    pub fn was_slow(&self) -> bool {
        self.time.elapsed() >= SLOW && sys::voluntary_switches() != self.waits
    }
}

/// Minimum free disk space at home for allowing write-behind, in bytes. A write must not run out of space
/// after the guest was told that it succeeded. The value therefore far exceeds the 16 MiB that each node
/// connection can have in flight.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Minimum file system block size for write-behind, in bytes. File systems with smaller blocks have a lower
/// maximum file size. A write could exceed that size after the guest was told that the write succeeded.
const BLOCK_BYTES_MIN: i64 = 4096;

/// Returns true if writes to this file are so unlikely to fail that write-behind is allowed.
pub fn allows_write_behind(file: impl AsFd) -> bool {
    has_room(file, None)
}

/// Like [`allows_write_behind`], with the quota of `owner` instead of the file's owner.
pub(super) fn has_room(file: impl AsFd, owner: Option<(u32, u32)>) -> bool {
    rustix::fs::fstatfs(&file).is_ok_and(|figures| has_ample_blocks(&figures))
        && !has_hidden_limit(file.as_fd(), owner)
}

/// Returns whether a write by `owner` may fail although `statfs` shows a local file system with free space.
pub(super) fn has_hidden_limit(file: BorrowedFd<'_>, owner: Option<(u32, u32)>) -> bool {
    sys::has_quota(file, owner) || quota_groups::may_limit(file) || is_disguised(file)
}

/// Returns true for a known local file system with enough free space for write-behind. The free space must
/// far exceed the writes that all nodes can have in flight.
pub(super) fn has_ample_blocks(figures: &rustix::fs::StatFs) -> bool {
    FileSystemType::with_magic(figures.f_type as u32).has(Property::SafeWrites)
        && figures.f_bsize >= BLOCK_BYTES_MIN
        && figures.f_bavail.saturating_mul(figures.f_bsize as u64) >= FREE_BYTES_MIN
}
