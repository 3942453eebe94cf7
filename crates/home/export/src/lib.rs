//! Exports home's files to nodes.
//!
//! * [`files`]: executes file requests from a node's kernel on home's file tree.
//! * [`coherence`]: tracks what nodes cache and sends invalidations.
//! * [`mounts`]: home's file systems and their mount points.
//!
//! This crate sees sessions only as clients, and does not depend on agents, deputies or jobs.

pub mod coherence;
pub mod files;
pub mod mounts;
#[cfg(test)]
mod skip;
#[cfg(test)]
mod test_support;
