//! Caches a node's load report.

use std::time::{Duration, Instant};

use afield_link::control::Load;
use afield_linux::Timer;
use afield_rpc::CallError;
use afield_sync::{Mutex, rank};

use super::NodeLink;

/// How long a node's load report is reused before a new one is requested.
const AGE_MAX: Timer = Timer::new("load-reports", Duration::from_millis(500), Duration::ZERO);

/// The reason why a node's load is unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("its load report is invalid")]
    Invalid,
}

/// A node's latest valid load report, and the time at which home received it.
#[derive(Debug, Default)]
pub struct LoadCache(Mutex<Option<(Load, Instant)>, rank::SessionTask>);

impl LoadCache {
    /// Returns the node's cached load report if it is recent; otherwise calls `fetch` and validates the new
    /// report. The cache stays locked during `fetch`, so that concurrent callers query the node only once.
    pub fn get_or_fetch(&self, fetch: impl FnOnce() -> Result<Load, CallError>) -> Result<Load, LoadError> {
        let mut latest = self.0.lock();
        if let Some((load, at)) = *latest
            && at.elapsed() < AGE_MAX.get()
        {
            return Ok(load);
        }
        let load = fetch()?;
        let numbers = [load.busy, load.used, load.speed, load.part];
        if !numbers.iter().all(|number| number.is_finite() && *number >= 0.0) {
            return Err(LoadError::Invalid);
        }
        *latest = Some((load, Instant::now()));
        Ok(load)
    }
}

impl NodeLink {
    /// The node's load, from the cache if the last report is recent.
    pub(crate) fn load(&self) -> Result<Load, LoadError> {
        self.load_cache
            .get_or_fetch(|| self.clock.measure(|| self.node.load()))
    }
}
