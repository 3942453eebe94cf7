//! Computes and enforces the limits on what jobs and untrusted nodes may access at home. Home's file server
//! checks FUSE requests itself; this crate checks other requests, such as forwarded system calls.

#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

pub mod files;
pub mod grant;
pub mod jail;
pub mod kernel;
pub mod paths;
pub mod processes;
pub mod program;
mod repositories;
pub mod requests;
pub mod targets;
