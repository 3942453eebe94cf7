//! Handlers for extended attributes. Symbolic links are treated as by the `l*xattr` calls.

use afield_abi::fuse::{GetExtendedReply, GetExtendedRequest, SetExtendedRequest};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::decode::{Reply, RequestCursor};
use super::{EXTENDED_BYTES_MAX, Result, Tree};

/// Handles a FUSE `SETXATTR` request. The request has the longer `FUSE_SETXATTR_EXT` layout, which is
/// negotiated in `INIT`.
pub(super) fn set_extended(tree: &Tree, request: &mut RequestCursor<'_>) -> Result<()> {
    let record: SetExtendedRequest = request.record()?;
    let name = request.text()?;
    let value = request.data(record.size)?;
    let flags = XattrFlags::from_bits(record.flags).ok_or(Errno::INVAL)?;
    let descriptor = tree.descriptor(request.header.inode)?;
    tree.layers_for(request.header.pid)
        .set_xattr(&descriptor.file, name, value, flags)
}

pub(super) fn get_extended(
    tree: &Tree,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: GetExtendedRequest = request.record()?;
    let name = request.text()?;
    let descriptor = tree.descriptor(request.header.inode)?;
    let layers = tree.layers_for(request.header.pid);
    answer(reply, record.size, |space| {
        layers.get_xattr(&descriptor.file, name, space)
    })
}

pub(super) fn list_extended(
    tree: &Tree,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: GetExtendedRequest = request.record()?;
    let descriptor = tree.descriptor(request.header.inode)?;
    let layers = tree.layers_for(request.header.pid);
    answer(reply, record.size, |space| {
        layers.list_xattrs(&descriptor.file, space)
    })
}

pub(super) fn remove_extended(tree: &Tree, request: &mut RequestCursor<'_>) -> Result<()> {
    let name = request.text()?;
    let descriptor = tree.descriptor(request.header.inode)?;
    tree.layers_for(request.header.pid)
        .remove_xattr(&descriptor.file, name)
}

/// Replies to a FUSE `GETXATTR` or `LISTXATTR` request that asks only for the size of the result.
fn answer_size(reply: &mut Reply<'_>, size: usize) -> Result<()> {
    reply.record(&GetExtendedReply {
        size: size as u32,
        padding: 0,
    });
    Ok(())
}

/// Replies to a FUSE `GETXATTR` or `LISTXATTR` request with up to `size` bytes that `read` supplies. If
/// `size` is 0, replies with only the length of the data.
fn answer(reply: &mut Reply<'_>, size: u32, read: impl FnOnce(&mut [u8]) -> Result<usize>) -> Result<()> {
    if size == 0 {
        return answer_size(reply, read(&mut [])?);
    }
    let space = (size as usize).min(EXTENDED_BYTES_MAX);
    let buffer = reply.buffer();
    let start = buffer.len();
    buffer.resize(start + space, 0);
    let count = read(&mut buffer[start..])?;
    buffer.truncate(start + count);
    Ok(())
}
