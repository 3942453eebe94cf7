//! Read-ahead and write-behind for the sockets, pipes, terminals and files that guests use.
//!
//! This crate never runs an event loop; the agent polls the descriptors.
//!
//! [`flow`] holds the state of one stream, and [`table`] all streams of one node.

#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

pub mod backlog;
pub mod flow;
pub mod input;
mod local;
pub mod output;
pub mod readers;
pub mod searches;
pub mod table;
mod terminal;
