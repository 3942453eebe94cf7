//! Deferred FUSE requests: file creations, attribute changes and copies that a node reports to the guest as
//! successful without waiting for home.
//!
//! Home executes such a request before handling any later frame from the node, and replies as usual. A guest
//! may use a new file before that reply arrives, so home and the node both derive the file's inode ID and
//! handle from the request's ID.

use afield_abi::fuse::RequestHeader;

/// Marks a FUSE request for which the node has already reported success to the guest. Stored in the `padding`
/// field of the request's header.
pub const DEFERRED: u16 = 1;

/// Bit set in the inode IDs and FUSE file handles of exactly those files that a node created without waiting
/// for home's reply.
pub const ASSIGNED: u64 = 1 << 59;

/// Maximum length of a `copy_file_range` that a node reports as successful before home executes it. The
/// length is limited because home handles no later frame until the copy is done.
pub const COPY_BYTES_MAX: u64 = 256 << 10;

/// Returns the inode ID and FUSE file handle (one number) of a file that the node creates without waiting for
/// home's reply.
pub fn assigned_id(header: &RequestHeader) -> u64 {
    ASSIGNED | (header.unique % ASSIGNED)
}
