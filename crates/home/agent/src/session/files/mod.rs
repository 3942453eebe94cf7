//! The node's file requests.

pub(crate) mod prefetch;
pub(crate) mod queued_replies;
pub(crate) mod record_locks;
pub(crate) mod wal_readers;
