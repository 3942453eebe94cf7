//! Handles file locks, prefetching and the write protection of running executables. These need per-process
//! state; [`afield_export`] serves all other file requests.

pub(crate) mod lost_writes;
pub(crate) mod prefetch;
pub(crate) mod record_locks;
pub(crate) mod unlocks;
pub(crate) mod write_protection;
