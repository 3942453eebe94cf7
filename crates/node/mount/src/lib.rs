//! The node's side of file access: serves the sandbox's root file system.
//!
//! * [`fs`]: the FUSE server.
//! * [`facts`]: cached results of queries to home about guests and the machine.
//! * [`session`]: state shared by the server's threads, and their interface to the session.
//! * [`afield_store`]: the disk cache of homes' file contents, which persists across sessions.
//! * [`leases`]: buffers in memory shared with a home on the same machine.

pub mod facts;
pub mod fs;
pub mod leases;
pub mod session;
