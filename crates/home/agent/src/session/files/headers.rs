//! Reads the header of a FUSE request.

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_link::frame::Frame;
use afield_linux::Pid;
use zerocopy::FromBytes;

pub(crate) fn opcode_of(request: &Frame) -> Option<Opcode> {
    Opcode::from_wire(RequestHeader::ref_from_prefix(&request.payload).ok()?.0.opcode)
}

/// Returns the pid that issued a file request, as reported by the node.
pub(crate) fn requester_pid(request: &[u8]) -> Pid {
    RequestHeader::ref_from_prefix(request).map_or(Pid::NONE, |(header, _)| header.pid)
}
