//! Outages of the link.

pub(crate) mod leftovers;
pub(crate) mod reachability;
pub(crate) mod stale_reads;
