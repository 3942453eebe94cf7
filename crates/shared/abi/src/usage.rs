//! Resource usage, as reported by `getrusage`, `wait4` and `/proc/PID`.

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

/// The fields of `/proc/PID/io` and `/proc/PID/status` that count events.
const COUNTERS: [&str; 9] = [
    "rchar",
    "wchar",
    "syscr",
    "syscw",
    "read_bytes",
    "write_bytes",
    "cancelled_write_bytes",
    "voluntary_ctxt_switches",
    "nonvoluntary_ctxt_switches",
];
/// The fields of `/proc/PID/status` that record a maximum.
const PEAKS: [&str; 2] = ["VmPeak", "VmHWM"];

/// A process's I/O counters, context switches and peak memory sizes, as `/proc/PID` reports them.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct Statistics {
    counters: [u64; COUNTERS.len()],
    peaks_kib: [u64; PEAKS.len()],
}

impl Statistics {
    /// Parses the lines of `/proc/PID/io` and `/proc/PID/status`. Missing fields are zero.
    pub fn parse(text: &str) -> Self {
        let field = |key: &str| {
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
            value
                .and_then(|value| value.split_whitespace().next()?.parse().ok())
                .unwrap_or(0)
        };
        Self {
            counters: COUNTERS.map(field),
            peaks_kib: PEAKS.map(field),
        }
    }

    /// Adds the counters of `other`, and keeps the larger of each peak memory size.
    pub fn add(&mut self, other: &Self) {
        for (sum, part) in self.counters.iter_mut().zip(other.counters) {
            *sum = sum.saturating_add(part);
        }
        for (peak, other) in self.peaks_kib.iter_mut().zip(other.peaks_kib) {
            *peak = other.max(*peak);
        }
    }

    /// Returns the text of a `/proc/PID/io` or `/proc/PID/status` file with these statistics added.
    pub fn add_to_text(mut self, text: &str) -> String {
        self.add(&Self::parse(text));
        let update = |line: &str| {
            let (key, value) = line.split_once(':')?;
            let position = |keys: &[&str]| keys.iter().position(|known| *known == key);
            let separator = value.get(..1)?;
            Some(match position(&PEAKS) {
                Some(index) => format!("{key}:{separator}{:8} kB\n", self.peaks_kib[index]),
                None => format!("{key}:{separator}{}\n", self.counters[position(&COUNTERS)?]),
            })
        };
        text.split_inclusive('\n')
            .map(|line| update(line).unwrap_or_else(|| line.to_owned()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_keep_the_kernels_format() {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        assert_eq!(Statistics::default().add_to_text(&status), status);
        let earlier = Statistics::parse("write_bytes: 5\nVmHWM:\t 900 kB\nVmPeak:\t 1 kB\n");
        assert_eq!(
            earlier.add_to_text("write_bytes: 2\nVmHWM:\t 7 kB\nVmPeak:\t 8 kB\n"),
            "write_bytes: 7\nVmHWM:\t     900 kB\nVmPeak:\t       8 kB\n"
        );
    }
}
