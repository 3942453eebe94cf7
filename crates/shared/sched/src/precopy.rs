//! Decides whether another pre-copy round would shorten the pause of a migrating process.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum number of pre-copy rounds in one migration, including the first round.
const ROUNDS_MAX: u32 = 16;

/// Limit on total pre-copy traffic, as a multiple of the first round's bytes. Once the limit is reached, no
/// further round starts.
const TRAFFIC_FACTOR_MAX: u64 = 5;

/// Minimum amount of dirty memory for which another pre-copy round is considered.
const DIRTY_BYTES_MIN: u64 = 2 << 20;

/// Minimum ratio of copying time to pause time for a pre-copy round. Each round starts by briefly pausing the
/// process, which is not worthwhile if there is little to copy.
const GAIN_FACTOR: f64 = 3.0;

/// Counts the passes and bytes of one migration's pre-copy. Each pass copies dirty memory while the process
/// keeps running.
#[derive(Debug, Default)]
pub struct PrecopyRounds {
    count: u32,
    first_bytes: u64,
    total_bytes: u64,
}

impl PrecopyRounds {
    /// Records a finished pre-copy round, which paused the process for `pause` and copied `bytes`. `time` is
    /// how long the copying took.
    ///
    /// Returns the range of dirty byte counts for which another round is worthwhile, or `None` to end
    /// pre-copy. With fewer dirty bytes, copying them during the final pause is cheaper. With more, the
    /// process dirties memory about as fast as it can be copied.
    pub fn record(&mut self, bytes: u64, time: Duration, pause: Duration) -> Option<RangeInclusive<u64>> {
        if self.count == 0 {
            self.first_bytes = bytes;
        }
        self.count += 1;
        self.total_bytes += bytes;
        let least = (bytes as f64 * GAIN_FACTOR * pause.div_duration_f64(time)) as u64;
        let range = least.max(DIRTY_BYTES_MIN)..=bytes / 10 * 9;
        let is_allowed = self.count < ROUNDS_MAX && self.total_bytes < TRAFFIC_FACTOR_MAX * self.first_bytes;
        (is_allowed && !range.is_empty()).then_some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates pre-copy at 100 MiB/s of a 256 MiB process that dirties `rate` MiB/s. Returns the number of
    /// rounds and the MiB still dirty after the last.
    fn simulate(rate: u64) -> (u32, u64) {
        let (mut rounds, mut bytes) = (PrecopyRounds::default(), 256 << 20);
        loop {
            let time = Duration::from_millis((bytes * 10) >> 20);
            let helpful = rounds.record(bytes, time, Duration::from_millis(10));
            bytes = (bytes * rate / 100).min(256 << 20);
            if !helpful.is_some_and(|range| range.contains(&bytes)) {
                return (rounds.count, bytes >> 20);
            }
        }
    }

    #[test]
    fn rounds_continue_only_while_they_help() {
        assert_eq!(simulate(0), (1, 0));
        assert_eq!(simulate(50), (7, 2));
        assert_eq!(simulate(89), (7, 113));
        assert_eq!(simulate(500), (1, 256));
    }
}
