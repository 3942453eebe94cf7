//! The node's side of file access: serves the sandbox's root file system.
//!
//! * [`fs`]: the FUSE server.
//! * [`facts`]: cached results of queries to home about guests and the machine.
//! * [`session`]: state shared by the server's threads, and their interface to the session.
//! * [`afield_store`]: the disk cache of homes' file contents, which persists across sessions.
//! * [`leases`]: buffers in memory shared with a home on the same machine.
//!
//! # Lock order
//!
//! Where these locks are nested, they are taken from left to right:
//!
//! - The lock for reading FUSE requests, then any lock that serving a request needs.
//! - The invalidation barrier's gate, the coherence state, the table of file contents, then the pool of
//!   contents in memory or a file's hashes.
//! - The coherence state, the descriptors received from a home on the same machine.
//! - A stream's ordering lock, its state. The ordering lock stays held while a frame is sent, so that home
//!   receives the stream's operations in order.
//! - The last coalesced write, the link's writer.
//! - The guest table, the list of mount points, the mounts created for them.

pub mod facts;
pub mod fs;
pub mod session;

pub use afield_fuse::leases;
