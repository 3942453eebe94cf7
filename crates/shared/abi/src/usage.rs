//! Resource usage, as reported by `getrusage` and `wait4`.

use serde::{Deserialize, Serialize};

/// The CPU time, memory and other resources that a process or thread has used.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct Usage {
    /// Time in user mode, microseconds.
    pub user_us: u64,
    /// Time in kernel mode, microseconds.
    pub system_us: u64,
    /// Peak resident set size in KiB.
    pub resident_kib_max: u64,
    /// Minor and major page faults.
    pub faults: (u64, u64),
    /// Voluntary and involuntary context switches.
    pub switches: (u64, u64),
}

/// Size of a `struct rusage` in bytes.
pub const RUSAGE_BYTES: usize = 144;

impl Usage {
    /// Adds `other` to this resource usage, as the kernel does for a process's children: times and counters
    /// are summed, and the larger peak memory is kept.
    pub fn add(&mut self, other: &Self) {
        self.user_us = self.user_us.saturating_add(other.user_us);
        self.system_us = self.system_us.saturating_add(other.system_us);
        self.resident_kib_max = self.resident_kib_max.max(other.resident_kib_max);
        for (sum, part) in [
            (&mut self.faults.0, other.faults.0),
            (&mut self.faults.1, other.faults.1),
            (&mut self.switches.0, other.switches.0),
            (&mut self.switches.1, other.switches.1),
        ] {
            *sum = sum.saturating_add(part);
        }
    }

    /// Returns the user and system time in clock ticks, the unit of `times` and `/proc/PID/stat`.
    pub fn ticks(&self) -> [u64; 2] {
        const TICK_US: u64 = 10_000;
        [self.user_us / TICK_US, self.system_us / TICK_US]
    }

    /// Decodes a `struct rusage`.
    pub fn from_rusage(bytes: &[u8; RUSAGE_BYTES]) -> Self {
        let word = |at: usize| bytes[at..].first_chunk().copied().map_or(0, u64::from_le_bytes);
        let microseconds = |at| word(at).saturating_mul(1_000_000).saturating_add(word(at + 8));
        Self {
            user_us: microseconds(0),
            system_us: microseconds(16),
            resident_kib_max: word(32),
            faults: (word(64), word(72)),
            switches: (word(128), word(136)),
        }
    }

    /// Adds this usage to a `struct rusage` in place.
    pub fn add_to_rusage(mut self, bytes: &mut [u8; RUSAGE_BYTES]) {
        /// Byte range of the `struct rusage` fields that [`Usage`] lacks, such as the block I/O counts.
        const OTHER_FIELDS: std::ops::Range<usize> = 80..128;
        self.add(&Self::from_rusage(bytes));
        let mut sum = self.to_rusage();
        sum[OTHER_FIELDS].copy_from_slice(&bytes[OTHER_FIELDS]);
        *bytes = sum;
    }

    /// Encodes the usage as a `struct rusage`.
    pub fn to_rusage(&self) -> [u8; RUSAGE_BYTES] {
        let mut bytes = [0; RUSAGE_BYTES];
        for (offset, value) in [
            (0, self.user_us / 1_000_000),
            (8, self.user_us % 1_000_000),
            (16, self.system_us / 1_000_000),
            (24, self.system_us % 1_000_000),
            (32, self.resident_kib_max),
            (64, self.faults.0),
            (72, self.faults.1),
            (128, self.switches.0),
            (136, self.switches.1),
        ] {
            bytes[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
        }
        bytes
    }
}
