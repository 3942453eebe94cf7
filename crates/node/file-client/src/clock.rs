//! Keeps [home's clock](afield_link::deferred::Delegation::Clock) running, so that home can tell how late a request is.
//!
//! Each reading is old when it arrives, so the estimate is behind. The reading that has come fastest is the best.

use std::time::{Duration, Instant};

/// The age at which a reading gives way even to an earlier one, because home's clock may have been set back.
const READING_AGE_MAX: Duration = Duration::from_secs(10);

/// How far the estimate advances before home gets it again.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub struct HomeClock {
    /// A time at home, and when it has arrived.
    reading: Option<(Duration, Instant)>,
    /// The estimate that home has.
    reported: Duration,
}

impl HomeClock {
    /// Records a reading that has arrived `now`.
    pub fn observe(&mut self, time_ns: u64, now: Instant) {
        let time = Duration::from_nanos(time_ns);
        let is_stale = self
            .reading
            .is_none_or(|(_, arrived)| now - arrived > READING_AGE_MAX);
        if is_stale || time > self.estimate(now) {
            self.reading = Some((time, now));
        }
    }

    fn estimate(&self, now: Instant) -> Duration {
        self.reading.map_or(Duration::ZERO, |(time, arrived)| {
            time.saturating_add(now - arrived)
        })
    }

    /// Records that home has been given another time.
    pub fn forget_report(&mut self) {
        self.reported = Duration::ZERO;
    }

    /// Returns the estimate in nanoseconds, if home needs it before a request that is made `now`.
    pub fn report(&mut self, now: Instant) -> Option<u64> {
        let estimate = self.estimate(now);
        (estimate.abs_diff(self.reported) >= REPORT_INTERVAL).then(|| {
            self.reported = estimate;
            u64::try_from(estimate.as_nanos()).unwrap_or(u64::MAX)
        })
    }
}
