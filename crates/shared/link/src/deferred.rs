//! Deferred FUSE requests: creations, attribute changes and copies that a node has already reported as successful.
//!
//! Home executes such a request before any later frame, and replies as usual. The node uses a new file before that
//! reply arrives, so the file's inode ID and handle are derived from the request's ID.

use afield_abi::fuse::RequestHeader;

/// Value of a FUSE request header's `padding` that means that the node has already reported success to the
/// guest.
pub const DEFERRED: u16 = 1;

/// Bit set in the inode IDs and FUSE file handles of exactly those files that a node created without waiting
/// for home's reply.
pub const ASSIGNED: u64 = 1 << 59;

/// Maximum length of a `copy_file_range` that a node reports as successful before home executes it. The copy
/// delays all later frames.
pub const COPY_BYTES_MAX: u64 = 256 << 10;

/// Returns the inode ID and FUSE file handle (one number) of a file that the node creates without waiting for
/// home's reply.
pub fn assigned_id(header: &RequestHeader) -> u64 {
    ASSIGNED | (header.unique % ASSIGNED)
}
