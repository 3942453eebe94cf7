//! Describes the snapshot of home's files that a detached job sees, and home's requests about such jobs.
//!
//! This crate never opens a file. `submissions` is home's side, and `detached` the node's.
//!
//! A snapshot is a tree of [`Listing`]s, each named by its hash, as in git. A second submission therefore sends only the directories
//! above an edit. A listing or a file without a hash has stayed at home. The job [misses](Miss) it, and home's first [`Answer`] holds from
//! then on. Nothing in a snapshot is ever invalidated, and every [request](calls) can be repeated.
//!
//! A job outlives an upgrade, so the node stores the types of [`tree`], [`jobs`] and [`changes`] in their wire encoding. A change to them
//! needs a new [`FORMAT`], and a reader for the old one.

pub mod calls;
pub mod changes;
pub mod frames;
pub mod jobs;
mod names;
pub mod tree;

pub use afield_link::contents::{CHUNK_BYTES, Hash, hash};
pub use names::{Id, Name, RawPath};
pub use tree::{Answer, Entry, Kind, Listing, Miss, Stamp, Wanted};

/// The first line of a snapshot's record, at home and on the node.
pub const FORMAT: &[u8] = b"afield-detached 1\n";

/// The directory below which each job has its `TMPDIR`.
pub const OWN_DIRECTORY: &str = "/.afield";

/// The files for which a job gets the node's settings. A snapshot has them as empty files.
pub const RESOLVER_FILES: [&str; 2] = ["/etc/hosts", "/etc/resolv.conf"];

/// The directories in which a job sees the node's kernel. They are empty in a snapshot.
pub const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The name of the directories that are never results.
pub const BYTECODE: &str = "__pycache__";
