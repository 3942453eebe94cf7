//! Memory thresholds that a node uses to evict guests, and that home uses to choose a new machine for them.

/// Returns the available memory below which a machine with `total_bytes` is under memory pressure.
pub fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 10).min(1 << 30)
}

/// Returns how much spare memory a machine needs to accept a process of size `bytes`.
///
/// Only free memory above the machine's memory pressure threshold counts as spare. The result includes a 25%
/// margin, so that a growing process is not evicted again at once.
pub fn needed_bytes(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4)
}
