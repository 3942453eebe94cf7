//! Warns the jobs on a node whose wall clock is off.
//!
//! The clocks are compared when home connects, and whenever it asks for the node's load.

use std::time::Instant;

use afield_link::control::Load;
use afield_link::wall_clock::{Skew, now_ms};
use afield_rpc::CallError;
use afield_sync::Mutex;

use super::NodeLink;

#[derive(Debug)]
pub(crate) struct WallClock {
    /// As of the handshake or the latest load report.
    skew: Mutex<Option<Skew>>,
    warned: Mutex<Option<Instant>>,
}

impl WallClock {
    pub(crate) fn new(skew: Option<Skew>) -> Self {
        Self {
            skew: Mutex::new(skew),
            warned: Mutex::default(),
        }
    }

    pub(crate) fn skew(&self) -> Option<Skew> {
        *self.skew.lock()
    }

    pub(crate) fn measure(&self, fetch: impl FnOnce() -> Result<Load, CallError>) -> Result<Load, CallError> {
        let sent_ms = now_ms();
        fetch().inspect(|load| *self.skew.lock() = Skew::of(load.wall_ms, sent_ms..=now_ms()))
    }
}

impl NodeLink {
    /// Returns the warning for a program whose job `began` at that time, unless one has been given since.
    pub(crate) fn clock_warning(&self, began: Instant) -> Option<String> {
        let clock = &self.clock;
        clock.skew()?;
        {
            let mut warned = clock.warned.lock();
            if warned.is_some_and(|time| time > began) {
                return None;
            }
            *warned = Some(Instant::now());
        }

        // The user may have set the clock.
        if let Err(error) = self.load() {
            tracing::debug!("reading the node's clock: {error}");
        }
        Some(format!(
            "the clock of node {} is {}, which misleads programs that compare it with the times of files, such as make; {}",
            self.name,
            clock.skew()?,
            Skew::REMEDY
        ))
    }
}
