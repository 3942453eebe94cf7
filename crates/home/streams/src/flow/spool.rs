//! Lets the node spool writes to an inherited output during an outage.

use std::os::fd::AsFd;

use afield_home_sys::stream::ready_for;
use afield_link::outage::REPEATABLE_MAX;
use afield_link::streams::{self, Head, SPOOL};
use rustix::event::PollFlags;

use super::{BROKEN, BUFFERED_BYTES_MAX, Flow};

/// The most that may be spooled for a pipe or terminal. The agent buffers it, and the credit, until it is read.
const STREAM_BYTES_MAX: u64 = BUFFERED_BYTES_MAX as u64 - (4 << 20);

/// Builds the record that lets the node spool `bytes` for `handle`.
pub(crate) fn allowance(handle: u64, bytes: u64) -> Head {
    Head {
        handle: handle.into(),
        limit: bytes.into(),
        flags: SPOOL.into(),
        ..Head::default()
    }
}

impl Flow {
    /// Appends a record to `payload` if the node may now spool more or less. Unlike credit, that survives requests, a slow
    /// reader and a slow disk.
    pub(crate) fn write_allowance(
        &mut self,
        handle: u64,
        is_limited: &dyn Fn() -> bool,
        payload: &mut Vec<u8>,
    ) {
        let Some(output) = self.output.as_mut().filter(|_| self.local.is_none()) else {
            return;
        };

        let file = self.file.as_fd();
        let is_safe = self.reported.is_some()
            || output.is_slow() && !output.has_failed && !is_limited() && self.spool_bytes > 0
            || output.credit(file, 0, is_limited).is_some()
                && !ready_for(file, PollFlags::OUT).intersects(BROKEN);
        let bytes = match (is_safe, output.is_pollable()) {
            (false, _) => 0,
            (true, true) => STREAM_BYTES_MAX,
            (true, false) => u64::MAX,
        };
        if std::mem::replace(&mut self.spool_bytes, bytes) != bytes {
            streams::encode(payload, allowance(handle, bytes), &[]);
        }
    }

    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog.len()
    }

    /// Records that a deputy has written `count` bytes for request `id`.
    pub(crate) fn note_written(&mut self, id: u64, count: usize) {
        if self.output.is_some() {
            self.results.truncate(REPEATABLE_MAX - 1);
            self.results.push_front((id, count));
        }
    }

    /// Returns the part of `data` that request `id` has not written. The node charges all of it to the credit.
    pub(crate) fn unwritten<'a>(&mut self, id: u64, data: &'a [u8]) -> &'a [u8] {
        let result = self.results.iter().find(|(other, _)| *other == id);
        let count = result.map_or(0, |(_, count)| data.len().min(*count));
        self.spent += count as u64;
        &data[count..]
    }
}
