//! Says what has become of the writes to an inherited output.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_home_sys::proc::shown_path;
use afield_link::undelivered::Receipt;
use rustix::fs::{OFlags, fcntl_getfl, fstat, tell};

use super::{StreamTable, Streams};

/// The number of counts at which those of closed outputs are dropped. A node that asks for receipts never reaches it.
const COUNTS_MAX: usize = 1 << 16;

impl StreamTable {
    /// Counts `bytes` as unwritten until the output has taken them. The count outlives the output.
    pub(super) fn expect_output(&mut self, handle: u64, bytes: usize) {
        if self.unwritten.len() >= COUNTS_MAX {
            self.unwritten.retain(|_, count| Arc::strong_count(count) > 1);
        }

        // The handles of one terminal share a backlog.
        let queue = self.queue_of(handle);
        let flow = self.entries.get_mut(&queue).and_then(|entry| entry.flow.as_mut());
        if flow
            .as_ref()
            .is_some_and(|flow| flow.output.is_none() || flow.local.is_some())
        {
            return;
        }
        let count = Arc::clone(self.unwritten.entry(queue).or_default());
        count.fetch_add(bytes, Ordering::AcqRel);
        if let Some(output) = flow.and_then(|flow| flow.output.as_mut()) {
            output.unwritten = Arc::clone(&count);
        }
        self.unwritten.insert(handle, count);
    }
}

impl Streams {
    /// Records that home has refused a write that the node has reported as successful.
    pub fn refuse(&self, handle: u64, bytes: usize) {
        self.table.lock().expect_output(handle, bytes);
    }

    /// Describes the writes to `handle` since the last call.
    pub fn receipt(&self, handle: u64, is_file: bool) -> Receipt {
        let table = &mut *self.table.lock();
        let entry = table.entries.get(&handle);
        let flow = entry.and_then(|entry| entry.flow.as_ref());

        let queue = table
            .entries
            .get(&table.queue_of(handle))
            .and_then(|entry| entry.flow.as_ref());
        let backlog = queue.map_or(0, |flow| flow.backlog_bytes());
        let unwritten = table
            .unwritten
            .get(&handle)
            .map_or(0, |count| count.load(Ordering::Acquire));
        if backlog == 0 {
            table.unwritten.remove(&handle);
        }

        // Only a local file may be spooled, so these calls do not block.
        let is_busy = is_file && entry.is_some_and(|entry| entry.asked > 0);
        let end = flow
            .filter(|flow| is_file && !is_busy && flow.spool_bytes > 0)
            .and_then(
                |flow| match fcntl_getfl(&flow.file).ok()?.contains(OFlags::APPEND) {
                    true => Some(fstat(&flow.file).ok()?.st_size as u64),
                    false => tell(&flow.file).ok(),
                },
            );
        Receipt {
            path: flow
                .map(|flow| {
                    shown_path(flow.file.as_fd())
                        .into_os_string()
                        .into_encoded_bytes()
                })
                .unwrap_or_default(),
            has_loss: unwritten > backlog,
            pending_bytes: backlog as u64 + u64::from(is_busy),
            end,
            ..Receipt::default()
        }
    }
}
