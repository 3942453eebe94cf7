//! Locking that ignores poisoning, and reference counts that order memory.

use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Locks `mutex` even if its last holder panicked, so that a panic does not spread to threads that serve others.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Like [`Arc::strong_count`], but the caller also sees what other threads did before they dropped their references.
pub fn reference_count<T: ?Sized>(shared: &Arc<T>) -> usize {
    let count = Arc::strong_count(shared);
    fence(Ordering::Acquire);
    count
}
