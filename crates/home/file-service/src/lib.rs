//! Exports home's files to nodes.
//!
//! * [`files`]: executes file requests from a node's kernel on home's file tree.
//! * [`chain`]: the layers through which those requests pass.
//! * [`coherence`]: tracks what nodes cache and sends invalidations.
//!
//! This crate does not depend on the code for the agent, deputies or jobs.
//!
//! # Differences from Linux
//!
//! An `open` for writing with `O_NONBLOCK` at home fails with `EWOULDBLOCK` during the microsecond in which home probes
//! whether the file has writers.
//!
//! While a file with a spare inode is open and empty, its times may be a round trip too early.
//!
//! Under `--own`, a new file's birth time can be slightly too early (`afield_file_client::spares`).
//! `files.shortcuts_off = ["spare-inodes"]` prevents that.
//!
//! Under `--own`, a hard link becomes a copy if another process removes the source's last name within a round trip. The job's
//! `fchmod` of a descriptor that it has opened before then fails with `ESTALE`.

#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

pub mod chain;
pub mod coherence;
pub mod files;
#[cfg(test)]
mod test_support;
