//! The commands for what afield stores, at home and on nodes.

pub mod cache;
pub mod changes;
pub mod disk_use;
pub mod recover;
mod recover_copy;
pub mod stale_reads;
mod volume_copy;
pub mod volumes;
