//! Statistics for `afield explain`, `afield top` and `afield bench rpc`.

pub(crate) mod file_trips;
pub(crate) mod measure;
pub(crate) mod returned;

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_millis() as u64)
}
