//! Read-ahead and write-behind for one socket, pipe, terminal or file that a guest uses.
//!
//! [`flow`] holds the state of a stream. The agent owns a session's streams and polls their descriptors.

pub mod backlog;
pub mod flow;
pub mod input;
pub mod output;
pub mod readers;
