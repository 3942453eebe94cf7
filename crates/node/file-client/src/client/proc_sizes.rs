//! Keeps the attributes of cached `/proc` files out of the kernel.
//!
//! These files usually refuse `SEEK_END`. The kernel answers that call from the size, so it fails only if the kernel has to ask
//! for that. The node's own cache still answers `stat`.

use afield_abi::fuse::{Attributes, EntryReply};

/// Returns whether these may be the attributes of such a file. A false match only costs a request.
pub(super) fn applies(attributes: &Attributes) -> bool {
    matches(attributes.mode, attributes.block_size, attributes.blocks)
}

pub(super) fn matches(mode: u32, block_bytes: u32, blocks: u64) -> bool {
    (mode, block_bytes, blocks) == (libc::S_IFREG | 0o444, 1024, 0)
}

/// Clears the timeout of such attributes in `entry`.
pub(super) fn expire(entry: &mut EntryReply) {
    if applies(&entry.attributes) {
        entry.attributes_valid = 0;
    }
}
