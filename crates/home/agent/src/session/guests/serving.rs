//! Counts the work that must finish before the files of a session or a job are closed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The number of file requests that home is executing, and of exits that it has yet to report.
#[derive(Debug, Default)]
pub(crate) struct Serving {
    active: AtomicUsize,
    /// Whether one has begun since the last call of [`Self::is_stalled`].
    has_begun: AtomicBool,
}

impl Serving {
    pub fn begin(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
        self.active.fetch_add(1, Ordering::Acquire);
    }

    pub fn finish(&self) {
        let before = self.active.fetch_sub(1, Ordering::Release);
        debug_assert!(before > 0, "a file request has finished twice");
    }

    /// Waits until home is executing none of the node's FUSE requests, or until `deadline`.
    pub fn wait_idle(&self, deadline: Instant) {
        while self.active.load(Ordering::Acquire) > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns whether at least `threads` requests have all been blocked since the last call.
    pub fn is_stalled(&self, threads: usize) -> bool {
        !self.has_begun.swap(false, Ordering::Relaxed) && self.active.load(Ordering::Relaxed) >= threads
    }
}
