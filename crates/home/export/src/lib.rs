//! Exports home's files to nodes.
//!
//! * [`files`]: executes file requests from a node's kernel on home's file tree.
//! * [`chain`]: the layers through which those requests pass.
//! * [`coherence`]: tracks what nodes cache and sends invalidations.
//! * [`mounts`]: home's file systems and their mount points.
//!
//! This crate sees sessions only as clients, and does not depend on agents, deputies or jobs.
//!
//! # Lock order
//!
//! Where these locks are nested, they are taken from left to right:
//!
//! - An open directory's listing, or the table of cgroup placeholders, then the inode table.
//! - In the inode table: a shard of `by_identity`, a shard of `by_id`, an inode's parent and name, a shard of
//!   `by_directory`. An inode's `descriptor` also comes after the first two.
//! - The coherence state, the mount change monitor.
//! - The read-write lock that suspends probes for writers, the mutex that serializes those probes.
//! - A prefetch predictor's state, the process-wide access history.
//!
//! The link's writer locks the coherence state to collect invalidations, so nothing may be written to the
//! link while that state is locked.

pub mod chain;
pub mod coherence;
pub mod files;
pub mod mounts;
#[cfg(test)]
mod skip;
#[cfg(test)]
mod test_support;
