//! Caches a node's load report.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use afield_home_sys::thread::lock;
use afield_link::control::Load;
use afield_rpc::CallError;

/// How long a node's load report is reused before a new one is requested.
const AGE_MAX: Duration = Duration::from_millis(500);

/// The node's latest valid load report, and when it arrived.
#[derive(Debug, Default)]
pub struct LoadCache(Mutex<Option<(Load, Instant)>>);

impl LoadCache {
    /// Returns a recent report, or fetches and validates a new one. The lock is held during `fetch`, so that
    /// concurrent callers share one request.
    pub fn get_or_fetch(&self, fetch: impl FnOnce() -> Result<Load, CallError>) -> Result<Load, String> {
        let mut latest = lock(&self.0);
        if let Some((load, at)) = *latest
            && at.elapsed() < AGE_MAX
        {
            return Ok(load);
        }
        let load = fetch().map_err(|error| error.to_string())?;
        let numbers = [load.busy, load.used, load.speed, load.part];
        if !numbers.iter().all(|number| number.is_finite() && *number >= 0.0) {
            return Err("its load report is invalid".to_owned());
        }
        *latest = Some((load, Instant::now()));
        Ok(load)
    }
}
