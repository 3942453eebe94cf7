//! Checks for the external tools that tests need.

pub(crate) use afield_runner::{PATH, find};

/// Ends the test unless `tool` is installed.
pub fn need(_test: &str, tool: &str) -> bool {
    afield_runner::require(&[tool]);
    true
}

/// Ends a test that lacks something that CI must have.
pub fn skip(_test: &str, reason: &str) {
    afield_runner::missing(reason)
}

/// Ends a test that lacks something that `tests/install` cannot provide.
pub fn report_skip(_test: &str, reason: &str) {
    afield_runner::skip(reason)
}
