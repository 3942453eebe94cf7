//! File operations that involve processes: locks, running executables and prefetch.
//! [`afield_export`] serves all other file requests.

pub(crate) mod prefetch;
pub(crate) mod record_locks;
pub(crate) mod unlocks;
pub(crate) mod write_protection;
