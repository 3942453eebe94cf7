//! The node's side of file access: serves the root file system that guests see.
//!
//! * [`fs`]: the FUSE server, which drives the [file client](afield_files).
//! * [`facts`]: cached results of queries to home about guests and the machine.
//! * [`session`]: state shared by the server's threads, and their connection to home.
//! * [`afield_store`]: the persistent disk cache of homes' file contents.
//!
//! # Lock order
//!
//! Nested locks must be taken in this order. Module names are relative to `fs`.
//!
//! - The `lanes` of FUSE requests or the lock for delivering frames, then any lock needed for that.
//! - The lock for sending file requests, then the retained files' state, then the file client. No other lock is taken
//!   while the client is locked.
//! - `order`, `closed_at`, then `state`, all in `handles::streams::flow`. `order` stays locked during a send, so that
//!   home receives a stream's operations in order.
//! - The lock for merging consecutive writes, then the lock for sending to home.
//! - The table of guests, then `points` in `mount_points`, then `made` in the same module.

pub mod facts;
pub mod fs;
pub mod session;
