//! Home's files, for nodes.
//!
//! * [`files`]: answers the file requests of a node's kernel on home's own tree.
//! * [`coherence`]: what nodes keep of home's files, and what they are told when that changes.
//! * [`mounts`]: which file systems home has, and where.
//!
//! It knows sessions only as somebody who asks: nothing here depends on agents, deputies or jobs.

#[cfg(test)]
mod beside;
pub mod coherence;
pub mod files;
pub mod mounts;
#[cfg(test)]
mod skip;
