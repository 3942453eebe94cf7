//! Periods that a test would otherwise have to sleep through. `AFIELD_TEST_SHORT_TIMERS` lists the names of those to shorten.
//! A test that must act before one ends names it in `AFIELD_TEST_LONG_TIMERS`.

use std::sync::LazyLock;
use std::time::Duration;

static SHORTENED: LazyLock<String> =
    LazyLock::new(|| std::env::var("AFIELD_TEST_SHORT_TIMERS").unwrap_or_default());
static LENGTHENED: LazyLock<String> =
    LazyLock::new(|| std::env::var("AFIELD_TEST_LONG_TIMERS").unwrap_or_default());

/// Longer than any test.
const LONG: Duration = Duration::from_hours(1);

/// A period that a test can shorten or lengthen.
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

    /// Returns the period. Only debug builds can change it.
    pub fn get(self) -> Duration {
        let is_in = |names: &LazyLock<String>| {
            cfg!(debug_assertions) && names.split(',').any(|name| name == self.name)
        };
        match (is_in(&SHORTENED), is_in(&LENGTHENED)) {
            (true, _) => self.short,
            (_, true) => LONG,
            _ => self.normal,
        }
    }
}
