//! Periods that a test would otherwise have to sleep through. `AFIELD_TEST_SHORT_TIMERS` lists the names of those to shorten.

use std::sync::LazyLock;
use std::time::Duration;

static SHORTENED: LazyLock<String> =
    LazyLock::new(|| std::env::var("AFIELD_TEST_SHORT_TIMERS").unwrap_or_default());

/// A period whose length may cost time, but never changes a result.
#[derive(Debug, Clone, Copy)]
pub struct Timer {
    name: &'static str,
    normal: Duration,
    short: Duration,
}

impl Timer {
    pub const fn new(name: &'static str, normal: Duration, short: Duration) -> Self {
        Self { name, normal, short }
    }

    /// Returns the period. Only debug builds can shorten it.
    pub fn get(self) -> Duration {
        match cfg!(debug_assertions) && SHORTENED.split(',').any(|name| name == self.name) {
            true => self.short,
            false => self.normal,
        }
    }
}
