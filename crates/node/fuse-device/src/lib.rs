//! The interface between the FUSE server and the node's kernel.
//!
//! This crate never decides how a request is answered.
//!
//! * [`connections`]: reads requests from the FUSE devices and writes replies.
//! * [`turns`]: restores the kernel's order among requests that several threads have read.
//! * [`rounds`]: lets threads share a flush.
//! * [`write_coalescing`]: merges small consecutive writes.
//! * [`owners`]: handles file owners that the guests' user namespace cannot represent.
//! * [`grafts`]: adds the node's device and driver files to the tree that guests see.
//! * [`kernel_cache`]: records what the kernel has cached.
//! * [`notifier`], [`revalidator`]: invalidate and refresh the kernel's caches.

pub mod connections;
pub mod grafts;
pub mod kernel_cache;
pub mod notifier;
pub mod owners;
pub mod revalidator;
pub mod rounds;
pub mod tables;
pub mod turns;
pub mod write_coalescing;

/// Devices that the node provides locally, because they have no state at home.
pub const OWN_DEVICES: [&str; 5] = ["null", "zero", "full", "random", "urandom"];
/// Maximum size of a single FUSE read or write.
pub const TRANSFER_BYTES_MAX: usize = 1 << 20;
/// Buffer size that fits the largest FUSE request.
pub const REQUEST_BYTES: usize = TRANSFER_BYTES_MAX + 4096;
/// Inode ID bit that marks a proxy file for a descriptor held at home. A deputy holds the real descriptor,
/// such as a socket or an inherited file.
pub const HANDLE: u64 = 1 << 63;
/// Inode ID of the hidden directory of proxy files. Each proxy file stands in for a socket, pipe or file that
/// is open at home.
pub const HIDDEN: u64 = 1 << 62;
/// Inode ID bit that marks a proxy for a special file, such as a terminal. The real file is opened at home.
pub const SPECIAL: u64 = 1 << 61;
/// Inode ID bit that marks symbolic links in `/proc`, such as `/proc/self`, whose target depends on the
/// process that reads them.
pub const PROC: u64 = 1 << 60;
/// The FUSE inode ID bits that the node reserves for its own use. Inode IDs from home must not have them set.
pub const RESERVED_BITS: u64 = HANDLE | HIDDEN | SPECIAL | PROC;

/// The name of the mount point for the sandbox's own procfs. It is inside afield's hidden directory in the
/// sandbox's root.
pub const HIDDEN_PROC: &str = "proc";

/// The name of a directory for FUSE mounts, inside the sandbox's `/.afield`. Home's file systems are served
/// over separate FUSE connections. The first connection is the sandbox's root, and the others are mounted
/// here.
pub const HIDDEN_ROOTS: &str = "roots";
