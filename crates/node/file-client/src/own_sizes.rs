//! Determines how far guests have extended files with requests that home may not have executed yet.
//!
//! Home reports a changed file's size, which the node passes to the kernel. If that size predates a guest's write, the
//! kernel would hide the written data. Appends are not tracked: where they end is unknown, and a size that is too large
//! could show zeros beyond the end of the file.

use afield_abi::fuse::{
    AllocateRequest, Opcode, OpenRequest, SetAttributesRequest, WriteRequest, set_flag, write_flag,
};

use crate::inodes::InodeEvent;
use crate::request::Request;

/// Returns what `request` does to the size that the kernel assumes.
pub fn event_for(request: &Request<'_>) -> Option<InodeEvent<'static>> {
    let (offset, length) = match request.opcode {
        Opcode::Write => {
            let write: WriteRequest = request.record().ok()?;
            let is_placed =
                write.write_flags & write_flag::CACHE == 0 && write.flags as i32 & libc::O_APPEND == 0;
            is_placed.then_some((write.offset, write.size.into()))?
        }
        Opcode::SetAttributes => {
            let set: SetAttributesRequest = request.record().ok()?;
            return (set.valid & set_flag::SIZE != 0).then_some(InodeEvent::Resized(set.size));
        }
        Opcode::Allocate => {
            let range: AllocateRequest = request.record().ok()?;
            (range.mode as i32 & libc::FALLOC_FL_KEEP_SIZE == 0).then_some((range.offset, range.length))?
        }
        Opcode::Open => {
            let open: OpenRequest = request.record().ok()?;
            return (open.flags as i32 & libc::O_TRUNC != 0).then_some(InodeEvent::Resized(0));
        }
        _ => return None,
    };

    Some(InodeEvent::Extended(
        offset.checked_add(length)?.min(i64::MAX as u64),
    ))
}
