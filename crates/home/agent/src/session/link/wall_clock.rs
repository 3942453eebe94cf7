//! Decides what a node's wall clock means for its jobs.
//!
//! The clocks are compared when home connects, and whenever it asks for the node's load. In between, the node's pings show
//! whether it has got ahead.

use std::time::{Duration, Instant};

use afield_link::control::Load;
use afield_link::resources::NodeResources;
use afield_link::wall_clock::{ClockUse, LEAD_MAX, Skew, now_ms};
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
    /// Returns the node's time, less the link's delay in one direction.
    fn pinged_ms(&self) -> Option<i64> {
        self.writer.status()?.peer_wall_ms?.try_into().ok()
    }

    /// Returns how far the node's clock is ahead, or a little less.
    pub(crate) fn lead_ms(&self) -> i64 {
        let pinged = self.pinged_ms().map(|node_ms| node_ms.saturating_sub(now_ms()));
        pinged.or(self.clock.skew().map(Skew::ahead_ms)).unwrap_or(0)
    }

    fn may_have_skew(&self) -> bool {
        let is_ahead = |time_ms| Skew::of(time_ms, i64::MIN..=now_ms()).is_some();
        self.clock.skew().is_some() || self.pinged_ms().is_some_and(is_ahead)
    }

    /// Asks the node only if there is reason to, since the user may have set a clock.
    fn current_skew(&self) -> Option<Skew> {
        if self.may_have_skew()
            && let Err(error) = self.load()
        {
            tracing::debug!("reading the node's clock: {error}");
        }
        self.clock.skew()
    }

    /// Returns why a job that builds in a volume must not start.
    pub(crate) fn clock_obstacle(&self) -> Option<String> {
        let skew = self.current_skew().filter(|skew| skew.is_ahead())?;
        Some(format!("the clock of node {} is {skew}", self.name))
    }

    /// Returns the warning for a program whose job `began` at that time, unless one has been given since.
    pub(crate) fn clock_warning(&self, began: Instant) -> Option<String> {
        if !self.may_have_skew() {
            return None;
        }
        {
            let mut warned = self.clock.warned.lock();
            if warned.is_some_and(|time| time > began) {
                return None;
            }
            *warned = Some(Instant::now());
        }

        Some(format!(
            "the clock of node {} is {}, which misleads programs that compare it with the times of files, such as make; {}",
            self.name,
            self.current_skew()?,
            Skew::REMEDY
        ))
    }

    pub(crate) fn clock_use(&self, resources: &NodeResources) -> ClockUse {
        match resources.directories.iter().any(|it| it.is_writable) {
            _ if self.clock.skew().is_some() => ClockUse::Unrelated,
            true => ClockUse::Compared,
            false => ClockUse::Related,
        }
    }

    /// Returns the latest time that a job whose exit has just arrived can have left in the node's directories, unless that is too
    /// far ahead to wait for. The exit has taken at least as long to get here as the fastest ping.
    pub(crate) fn latest_time(&self, resources: &NodeResources) -> Option<Duration> {
        let [node, home] = [self.pinged_ms()?, now_ms()].map(|ms| Duration::from_millis(ms.max(0) as u64));
        let is_relevant = self.clock_use(resources) == ClockUse::Compared && node < home + LEAD_MAX;
        // A ping's time is rounded down.
        is_relevant.then(|| node + Duration::from_millis(1))
    }
}
