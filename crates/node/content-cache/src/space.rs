//! The free space that afield leaves to users when it stores something for its own convenience.
//!
//! The reserve applies to the blocks and inodes of a file system, and likewise to the quotas of the user and the group.
//! Project quotas show in `statfs`. Those of a file server are unknown until a write fails, as are all before Linux 5.14.
//!
//! The cache leaves a tenth of the disk or quota free: between 128 MiB and 4 GiB, but at most half. Copies of temporary
//! files leave three quarters of that, and at most 1 GiB. A write that exceeds an unknown quota halves the cache.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use afield_linux::quota::{self, Quota};
use rustix::process::{getegid, geteuid};

/// The most that the cache takes without being told to. An eviction lists all chunks, which must not take long.
const SHARE_BYTES_MAX: u64 = 32 << 30;

/// A size on a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub bytes: u64,
    pub inodes: u64,
}

impl Amount {
    pub const ZERO: Self = Self { bytes: 0, inodes: 0 };

    pub fn file(bytes: u64) -> Self {
        Self { bytes, inodes: 1 }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub fn exceeds(self, other: Self) -> bool {
        self.minus(other) != Self::ZERO
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            bytes: operation(self.bytes, other.bytes),
            inodes: operation(self.inodes, other.inodes),
        }
    }
}

/// The kind of data that leaves a reserve. The cache leaves more, and so yields first on any file systems that share their space.
#[derive(Debug, Clone, Copy)]
pub enum Reserve {
    Cache,
    Copies,
}

impl Reserve {
    fn of(self, size: Amount) -> Amount {
        // Undelivered writes need more than 64 MiB.
        let bytes = (size.bytes / 10).clamp(128 << 20, 4 << 30).min(size.bytes / 2);
        let inodes = (size.inodes / 10).min(100_000);
        match self {
            Self::Cache => Amount { bytes, inodes },
            Self::Copies => Amount {
                bytes: (bytes / 4 * 3).min(1 << 30),
                inodes: inodes / 2,
            },
        }
    }
}

/// The space that the caller may use on a file system. `u64::MAX` stands for no limit.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    pub size: Amount,
    pub free: Amount,
}

impl Space {
    /// Measures the file system of `file`.
    pub fn of(file: &File) -> io::Result<Self> {
        let figures = rustix::fs::fstatvfs(file)?;
        let bytes = [figures.f_blocks, figures.f_bavail].map(|count| count.saturating_mul(figures.f_frsize));
        let disk = Self::new(bytes, [figures.f_files, figures.f_favail]);

        // The query fails wherever quotas are off.
        let quotas = quota::of(file.as_fd(), (geteuid().as_raw(), getegid().as_raw()));
        Ok(quotas.iter().flatten().fold(disk, Self::within))
    }

    /// Each pair has the size, which is 0 without a limit, and the free part.
    fn new(bytes: [u64; 2], inodes: [u64; 2]) -> Self {
        let [bytes, inodes] = [bytes, inodes].map(|pair| if pair[0] == 0 { [u64::MAX; 2] } else { pair });
        let [size, free] = [0, 1].map(|index| Amount {
            bytes: bytes[index],
            inodes: inodes[index],
        });
        Self { size, free }
    }

    fn within(self, quota: &Quota) -> Self {
        let pair = |limits: [u64; 2], used| {
            let limit = limits.into_iter().filter(|limit| *limit > 0).min().unwrap_or(0);
            [limit, limit.saturating_sub(used)]
        };
        let allowed = Self::new(
            pair(
                quota.limits_kib.map(|kib| kib.saturating_mul(1024)),
                quota.used_bytes,
            ),
            pair(quota.inode_limits, quota.used_inodes),
        );

        Self {
            size: self.size.combine(allowed.size, u64::min),
            free: self.free.combine(allowed.free, u64::min),
        }
    }

    /// Returns a quarter of the space that would be free without the `cached` bytes, so that filling the cache does not lower it.
    pub fn cache_share(&self, cached: u64) -> u64 {
        match self.size.bytes {
            // The file system does not say.
            u64::MAX => 0,
            size => (self.free.bytes.saturating_add(cached).min(size) / 4).min(SHARE_BYTES_MAX),
        }
    }

    /// Returns how much must be removed for the reserve to be free after `more` has been written.
    pub fn shortage(&self, reserve: Reserve, more: Amount) -> Amount {
        reserve.of(self.size).plus(more).minus(self.free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_depends_on_what_others_leave() {
        let disk = |free_gib: u64| Space::new([1 << 40, free_gib << 30], [0, 0]);
        assert_eq!(disk(40).cache_share(0), 10 << 30);
        assert_eq!(disk(30).cache_share(10 << 30), 10 << 30);
        assert_eq!(disk(900).cache_share(0), SHARE_BYTES_MAX);
        assert_eq!(Space::new([0, 0], [0, 0]).cache_share(0), 0);

        let quota = Quota {
            limits_kib: [20 << 20, 0],
            used_bytes: 12 << 30,
            ..Quota::default()
        };
        assert_eq!(disk(900).within(&quota).cache_share(0), 2 << 30);
    }

    #[test]
    fn a_near_quota_counts_like_a_full_disk() {
        let shortage = |quota| {
            let space = Space::new([1 << 40, 1 << 39], [0, 0]).within(&quota);
            let Amount { bytes, inodes } = space.shortage(Reserve::Cache, Amount::ZERO);
            (bytes >> 20, inodes)
        };
        let mut quota = Quota {
            used_bytes: 1950 << 20,
            used_inodes: 990,
            ..Quota::default()
        };
        assert_eq!(shortage(quota), (0, 0));

        quota.limits_kib = [9000 << 10, 2000 << 10];
        assert_eq!(shortage(quota), (150, 0));
        quota.inode_limits = [1000, 0];
        assert_eq!(shortage(quota), (150, 90));
    }
}
