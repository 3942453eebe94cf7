//! Writes that the node has answered by itself.

pub(crate) mod failed_writes;
pub(crate) mod lost_writes;
pub(crate) mod receipts;
pub(crate) mod spool;
pub(crate) mod syncing;
