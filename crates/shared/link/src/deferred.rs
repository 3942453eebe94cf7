//! Deferred FUSE requests: creations, attribute changes and copies that a node has already reported as successful.
//!
//! Home executes such a request before any later frame, and replies as usual. The node uses a new file before that
//! reply arrives, so the file's inode ID and handle are derived from the request's ID.

use afield_abi::fuse::RequestHeader;

/// The value of a request header's `padding` that marks a deferred request.
pub const DEFERRED: u16 = 1;

/// The bit that is set in the inode IDs and handles of files whose creation was deferred, and in no others.
pub const ASSIGNED: u64 = 1 << 59;

/// Maximum length of a deferred `copy_file_range`, which delays all later frames while home executes it.
pub const COPY_BYTES_MAX: u64 = 256 << 10;

/// Returns the inode ID, which is also the handle, of the file that a deferred request creates.
pub fn assigned_id(header: &RequestHeader) -> u64 {
    ASSIGNED | (header.unique % ASSIGNED)
}
