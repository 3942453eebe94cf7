//! Connects home to nodes.
//!
//! This crate never depends on the agent or the deputy.
//!
//! [`nodes`] opens a link and performs the handshake. [`login`] starts a node through ssh or another command.
//! [`trust`] stores the keys of trusted nodes. [`mounts`] lists the file systems that home announces to a node.

mod hosts;
pub mod incarnation;
pub mod login;
pub mod mounts;
pub mod nodes;
pub mod pending_sessions;
pub mod trust;
