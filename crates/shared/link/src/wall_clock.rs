//! Compares a node's wall clock with home's. No namespace can shift that clock, so guests see the node's, as do the files in their volumes.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::outage::format_duration;

/// Smaller differences are not reported.
const SKEW_MS_MIN: u64 = 2000;

/// The most by which a node's times may lie in home's future. It leaves room for the error in measuring a [`Skew`].
pub const LEAD_MAX: Duration = Duration::from_secs(3);

static TEST_OFFSET_MS: LazyLock<i64> = LazyLock::new(|| {
    std::env::var("AFIELD_TEST_CLOCK_OFFSET_MS").map_or(0, |text| text.parse().unwrap_or(0))
});

/// The part that a node's clock has in the [dates](crate::deferred::DATED) of its jobs' changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClockUse {
    /// None, since it has a [`Skew`].
    #[default]
    Unrelated,
    /// No date is earlier than that clock.
    Related,
    /// In addition, jobs write to directories of the node, and may compare the times there with those of any change at home.
    Compared,
}

/// Returns the time since the Unix epoch.
pub fn now_ms() -> i64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_millis() as i64)
}

/// Returns the time that a node reports.
pub fn reported_ms() -> i64 {
    now_ms().saturating_add(*TEST_OFFSET_MS)
}

/// Returns what a node reports for one of its times.
pub(crate) fn reported(time: Duration) -> Duration {
    let offset = Duration::from_millis(TEST_OFFSET_MS.unsigned_abs());
    match *TEST_OFFSET_MS {
        ..0 => time.saturating_sub(offset),
        0.. => time.saturating_add(offset),
    }
}

/// The least amount by which a node's clock is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skew {
    ahead_ms: i64,
}

impl Skew {
    pub const REMEDY: &str = "synchronize both clocks, as with `sudo timedatectl set-ntp true`";

    /// Judges a reading that the node took at some time within home's `interval`. Delays therefore cause no false report.
    pub fn of(reading_ms: i64, interval: RangeInclusive<i64>) -> Option<Self> {
        let ahead_ms = reading_ms.saturating_sub(reading_ms.max(*interval.start()).min(*interval.end()));
        (ahead_ms.unsigned_abs() >= SKEW_MS_MIN).then_some(Self { ahead_ms })
    }

    pub fn ahead_ms(self) -> i64 {
        self.ahead_ms
    }

    /// Returns whether the node's clock is the later one.
    pub fn is_ahead(self) -> bool {
        self.ahead_ms > 0
    }
}

impl fmt::Display for Skew {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let amount = format_duration(Duration::from_millis(self.ahead_ms.unsigned_abs() + 500));
        let direction = if self.is_ahead() { "ahead of" } else { "behind" };
        write!(formatter, "{amount} {direction} home's")
    }
}
