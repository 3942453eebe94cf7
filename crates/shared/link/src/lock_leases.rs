//! Lets a node grant the locks of a file that the user has named in `own`.
//!
//! Home takes a write lease (`F_SETLEASE`) on the open file behind one handle. The kernel grants that only if the file is open nowhere
//! else, and makes every later `open` wait. No lock of another open file can then exist, so the node answers the locks of one owner
//! itself. It still sends each one home as a [deferred](crate::deferred) request. The real locks are therefore in place, in their order
//! with the writes, when the node [returns](crate::deferred::Delegation::Locks) the lease.
//!
//! The lease keeps its open file after the handle is released, and the node may open that again without waiting.
//!
//! A node uses a lease only if it has returned none for that inode since it has asked. Home repeats a recall until it is answered, so the
//! node ignores one that overtakes the grant.

/// Bit in the flags of a `SETLK` that takes no lock, but asks for the lease of its handle. Home executes it in order, and fails it
/// with `EPERM` unless the caller's job has named the file.
pub const LOCK_LEASE: u32 = 1 << 29;

/// With [`LOCK_LEASE`]: the node is using the lease. If that has ended, home must not take another, which would cover the locks that the
/// node has granted in between.
pub const LOCK_RENEWAL: u32 = 1 << 28;

/// Bit in the `open_flags` of an `OPEN` that asks for the lease too, and in those of the reply that grants it. A deferred `OPEN` with this bit
/// gets the lease's open file.
pub const OPEN_LEASE: u32 = 1 << 20;

/// Returns the name or path of the SQLite database to which the file `companion` would belong.
pub fn database_of(companion: &[u8]) -> Option<&[u8]> {
    ["-journal", "-wal", "-shm"]
        .iter()
        .find_map(|suffix| companion.strip_suffix(suffix.as_bytes()))
}
