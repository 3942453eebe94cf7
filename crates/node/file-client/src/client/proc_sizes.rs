//! Keeps the attributes of cached `/proc` files out of the kernel.
//!
//! These files usually refuse `SEEK_END`. The kernel answers that call from the size, so it fails only if the kernel has to ask
//! for that. The node's own cache still answers `stat`.

use afield_abi::fuse::{Attributes, AttributesReply, EntryReply, Opcode, StatxReply, edit_entries};
use zerocopy::FromBytes;

/// Returns whether these may be the attributes of such a file. A false match only costs a request.
pub(super) fn applies(attributes: &Attributes) -> bool {
    matches(attributes.mode, attributes.block_size, attributes.blocks)
}

fn matches(mode: u32, block_bytes: u32, blocks: u64) -> bool {
    (mode, block_bytes, blocks) == (libc::S_IFREG | 0o444, 1024, 0)
}

/// Clears the timeouts of such attributes in the `body` of a reply.
pub(super) fn expire(opcode: Opcode, body: &mut [u8]) -> Option<()> {
    let expire_entry = |entry: &mut EntryReply| {
        if applies(&entry.attributes) {
            entry.attributes_valid = 0;
        }
    };
    match opcode {
        Opcode::Lookup => expire_entry(EntryReply::mut_from_prefix(body).ok()?.0),
        Opcode::ReadDirectoryPlus => edit_entries(body, |entry, _| expire_entry(entry)),
        Opcode::GetAttributes => {
            let (reply, _) = AttributesReply::mut_from_prefix(body).ok()?;
            if applies(&reply.attributes) {
                reply.valid = 0;
            }
        }
        Opcode::Statx => {
            let (reply, _) = StatxReply::mut_from_prefix(body).ok()?;
            if matches(
                reply.statx.mode.into(),
                reply.statx.block_size,
                reply.statx.blocks,
            ) {
                reply.valid = 0;
            }
        }
        _ => {}
    }
    Some(())
}
