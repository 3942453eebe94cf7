//! Divides the agent's limit on open files among the descriptor caches of all its sessions.
//!
//! While descriptors are plentiful, any cache may grow to its own maximum. Once they become scarce, each is
//! held to an equal share, so that hundreds of nodes cannot exhaust them together.

use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Resource, getrlimit};

/// The smallest share, which is enough for the directories of a typical path.
const SHARE_MIN: usize = 16;

static CACHES: AtomicUsize = AtomicUsize::new(0);
static OPEN_IN_ALL_CACHES: AtomicUsize = AtomicUsize::new(0);

/// Counts and limits the descriptors in one cache.
#[derive(Debug)]
pub struct DescriptorBudget {
    open: AtomicUsize,
    own_max: usize,
    /// The number of descriptors that all caches share.
    shared: usize,
}

impl DescriptorBudget {
    pub fn new(own_max: usize) -> Self {
        CACHES.fetch_add(1, Ordering::Relaxed);
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self {
            open: AtomicUsize::new(0),
            own_max: own_max.max(1),
            shared: (files / 2) as usize,
        }
    }

    pub fn record_open(&self) {
        self.open.fetch_add(1, Ordering::Relaxed);
        OPEN_IN_ALL_CACHES.fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_close(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        OPEN_IN_ALL_CACHES.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn open_count(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns the number of descriptors above which the cache must currently close some.
    pub fn limit(&self) -> usize {
        // An idle cache does not shrink at once, so the shares must apply well before all descriptors are taken.
        if OPEN_IN_ALL_CACHES.load(Ordering::Relaxed) < self.shared / 4 {
            return self.own_max;
        }
        let share = self.shared / CACHES.load(Ordering::Relaxed).max(1);
        self.own_max.min(share.max(SHARE_MIN))
    }
}

impl Drop for DescriptorBudget {
    fn drop(&mut self) {
        CACHES.fetch_sub(1, Ordering::Relaxed);
    }
}
