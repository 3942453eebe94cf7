//! Keeps the agent from exiting as idle during work that has no guest.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::stats::now_ms;

#[derive(Debug, Default)]
pub(crate) struct Activity {
    tasks: AtomicUsize,
    /// The time of the last use, in milliseconds since the Unix epoch.
    used_ms: AtomicU64,
    /// Set while the agent decides whether to exit, and for good if it does.
    is_closed: AtomicBool,
}

/// Keeps the agent busy until it is dropped.
pub(crate) struct Busy<'a>(&'a Activity);

impl Activity {
    pub(crate) fn begin(&self) -> Busy<'_> {
        self.tasks.fetch_add(1, Ordering::SeqCst);
        Busy(self)
    }

    /// Like [`Self::begin`], but never returns in an agent that has decided to exit. The job's client then turns to the next agent.
    pub(crate) fn begin_job(&self) -> Busy<'_> {
        let busy = self.begin();
        while self.is_closed.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        busy
    }

    /// Keeps further jobs from beginning, unless the agent `is_in_use`. Returns whether it has done that.
    pub(crate) fn close_unless(&self, is_in_use: impl FnOnce() -> bool) -> bool {
        if self.is_closed.swap(true, Ordering::SeqCst) {
            return false;
        }

        let closes = !is_in_use();
        self.is_closed.store(closes, Ordering::SeqCst);
        closes
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.tasks.load(Ordering::SeqCst) > 0
    }

    /// Restarts the idle timeout.
    pub(crate) fn touch(&self) {
        self.used_ms.store(now_ms(), Ordering::SeqCst);
    }

    pub(crate) fn idle_time(&self) -> Duration {
        Duration::from_millis(now_ms().saturating_sub(self.used_ms.load(Ordering::SeqCst)))
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.touch();
        self.0.tasks.fetch_sub(1, Ordering::SeqCst);
    }
}
