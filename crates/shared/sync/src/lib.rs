//! Locks whose order debug builds check, so that every end-to-end test also tests it.
//!
//! A lock's type names its [`rank`]. A thread may take a lock only if all the locks that it holds have earlier ranks, which
//! rules out a deadlock among locks. A debug build panics at the first violation, whether or not another thread is in the way.
//! In a release build, these types are the standard library's.
//!
//! There is no poisoning, because a panic in any thread ends the process.
//!
//! [`mpsc`] has the channels, which are quicker to compile than the standard library's.

mod held;
pub mod mpsc;
mod mutex;
pub mod rank;
mod rw_lock;
mod stalls;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

pub use mutex::{Condvar, Mutex, MutexGuard};
pub use rw_lock::{RwLock, RwLockReadGuard, RwLockWriteGuard};
pub use stalls::set_up_stalls;

/// Removes all locks from the calling thread's record. A forked child calls this if it never releases the parent's locks.
pub fn forget_held_locks() {
    held::forget_all();
}

/// Like [`Arc::strong_count`], but the caller also sees what other threads did before they dropped their references.
pub fn reference_count<T: ?Sized>(shared: &Arc<T>) -> usize {
    let count = Arc::strong_count(shared);
    fence(Ordering::Acquire);
    count
}
