//! Follows guests' changes to files, and passes the [data that they write](WrittenData) on to the content cache.
//!
//! A chunk there is used only if home reports its hash. It therefore outlasts invalidations and sessions, and is found
//! even after the file is renamed, linked or copied.

use std::time::Instant;

use afield_abi::fuse::{
    Opcode, OpenReply, OpenRequest, ReleaseRequest, SetAttributesRequest, WriteRequest, open_reply_flag,
    set_flag,
};
use afield_link::contents::is_private_mode;
use zerocopy::FromBytes;

use super::Contents;
use crate::caches::written::{Excerpt, WrittenData};
use crate::request::Request;

/// File size above which the next `open` of a newly written file must go to home.
///
/// Home's reply carries the file's new content hashes, which let the node find the written data in its cache.
/// A smaller file is not worth that round trip.
const REOPEN_BYTES_MIN: u64 = 256 << 10;

/// The work that a request leaves.
#[derive(Debug, Default)]
pub struct Noted {
    /// Written chunks for the disk cache.
    pub chunks: Vec<Excerpt>,
    /// Whether the file's next `open` must go to home.
    pub wants_reopen: bool,
}

impl Contents {
    /// Records that home has executed all of the guests' changes to `inode`. Any file data that home
    /// sends from now on includes those changes.
    pub fn confirm_written(&mut self, inode: u64) {
        self.writers.confirm(inode);
    }

    /// Records a request that opens, changes or closes a writable file. `is_placed` is true for an append whose offset is known.
    pub fn note(
        &mut self,
        request: &Request<'_>,
        is_placed: bool,
        written: &mut WrittenData,
        now: Instant,
    ) -> Noted {
        let (inode, mut noted) = (request.header.inode, Noted::default());
        match request.opcode {
            Opcode::Open => {
                let flags = request
                    .record::<OpenRequest>()
                    .map_or(0, |open| open.flags as i32);
                if flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY {
                    self.begin_change(inode);
                }
                if flags & libc::O_TRUNC != 0 {
                    written.collect(inode);
                }
            }
            Opcode::SetAttributes => {
                if let Ok(set) = request.record::<SetAttributesRequest>()
                    && set.valid & set_flag::SIZE != 0
                    && (set.valid & set_flag::HANDLE == 0 || !self.writers.has_handle(inode, set.handle))
                {
                    self.begin_change(inode);
                }
                if let Ok(set) = request.record::<SetAttributesRequest>()
                    && set.valid & set_flag::MODE != 0
                {
                    self.writers.set_private(inode, is_private_mode(set.mode));
                }
            }
            Opcode::Write => {
                if let Ok((write, data)) = WriteRequest::read_from_prefix(request.body()) {
                    self.writers
                        .note_size(inode, write.offset.saturating_add(write.size.into()));
                    // Other data is kept once the write is known to succeed, and where it goes.
                    if write.flags as i32 & libc::O_APPEND != 0 && !is_placed || !written.has(inode) {
                        written.forget(inode);
                        written.write(inode, write.offset, data);
                    }
                    noted.chunks = written.settled_chunks(inode);
                }
            }
            Opcode::Release => {
                if let Ok(ReleaseRequest { handle, flags, .. }) = request.record()
                    && flags as i32 & libc::O_ACCMODE != libc::O_RDONLY
                    && self.writers.closed(inode, handle, now)
                {
                    noted.chunks = written.last_chunks(inode);
                    noted.wants_reopen = self.writers.size_max(inode) > REOPEN_BYTES_MIN;
                }
            }
            _ => {}
        }

        if !self.is_storable || self.writers.is_small_and_private(inode) {
            for chunk in noted.chunks.drain(..) {
                let (hash, data) = chunk.to_chunk();
                self.pool.add(hash, data);
            }
        }
        noted
    }

    /// Stops serving a file from the cache, because a guest is about to change it.
    fn begin_change(&mut self, inode: u64) {
        self.writers.begin(inode);
        if let Some(file) = self.files.get(&inode) {
            self.writers.note_size(inode, file.version.size);
        }
        self.changed(inode);
    }

    /// Records that home has opened `inode` for writing. `mode` is the file's, if the node knows it.
    pub fn opened_for_writing(&mut self, inode: u64, open: &OpenReply, is_new: bool, mode: Option<u32>) {
        self.is_storable |= open.open_flags & open_reply_flag::STORE_WRITES != 0;
        if is_new {
            self.begin_change(inode);
        }
        self.writers.set_private(inode, mode.is_none_or(is_private_mode));
        // A retained file's data can reach home after its last close, so home's hashes are never current.
        if open.open_flags & open_reply_flag::RETAIN == 0 {
            self.writers.opened(inode, open.handle);
        }
    }
}
