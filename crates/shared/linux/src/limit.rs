//! Limits that may cost time but never change a result. `AFIELD_TEST_SMALL_LIMITS` shrinks them all, so that ordinary
//! tests run the code beyond them.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

static ARE_SMALL: LazyLock<AtomicBool> =
    LazyLock::new(|| std::env::var_os("AFIELD_TEST_SMALL_LIMITS").is_some().into());

/// The size of a cache, table, window or batch.
#[derive(Debug, Clone, Copy)]
pub struct Limit {
    normal: usize,
    small: usize,
}

impl Limit {
    /// Creates a limit that is `small` in tests of limits.
    pub const fn new(normal: usize, small: usize) -> Self {
        Self { normal, small }
    }

    pub fn get(self) -> usize {
        match ARE_SMALL.load(Ordering::Relaxed) {
            true => self.small,
            false => self.normal,
        }
    }

    /// Overrides the environment for this process. Nothing that has a limit may exist yet.
    pub fn set_all_small(are_small: bool) {
        ARE_SMALL.store(are_small, Ordering::Relaxed);
    }
}
