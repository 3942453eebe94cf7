//! Allocates the ids by which nodes refer to descriptors held at home.

use std::sync::atomic::{AtomicU64, Ordering};

/// The next handle, the id by which a node refers to a descriptor held at home. Handles are unique across all
/// nodes, so that they stay valid when a guest migrates.
static HANDLE_NEXT: AtomicU64 = AtomicU64::new(1);

/// Allocates `count` consecutive ids by which the node refers to descriptors held at home, and returns
/// the first.
pub(crate) fn new_handles(count: u64) -> u64 {
    HANDLE_NEXT.fetch_add(count, Ordering::Relaxed)
}
