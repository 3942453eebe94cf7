//! Reads ahead in files that the node may not cache, such as another user's new file or a file on FUSE.
//!
//! Each `read` of such a file goes home. Once a guest reads one sequentially, the node asks for more than the
//! guest did, and keeps the rest for its next reads. The data is used once, and only while no guest can know of
//! a later change: until any other frame arrives from home or a guest modifies the file, and never for long.

use std::time::{Duration, Instant};

use afield_abi::fuse::{READ_LOCK_OWNER, ReadRequest};
use afield_fuse_device::tables::HashMap;
use afield_linux::Limit;

use crate::request::{Request, data_reply};

/// Maximum size of an enlarged read.
const WINDOW_BYTES_MAX: usize = 512 << 10;

/// Maximum number of open files that hold data. Each takes up to [`WINDOW_BYTES_MAX`].
const BUFFERS_MAX: Limit = Limit::new(64, 1);

/// Number of consecutive reads that go home unchanged, because many programs read only a header.
const PLAIN_READS: u32 = 2;

/// How long data stays valid. A guest that pauses may expect to see what was written meanwhile.
const LIFETIME: Duration = Duration::from_millis(100);

/// The read-ahead state of all uncached files that guests have open for reading.
#[derive(Debug, Default)]
pub struct ReadAhead {
    streams: HashMap<u64, Stream>,
    /// Counts the frames from home.
    epoch: u64,
}

#[derive(Debug, Default)]
struct Stream {
    /// The offset at which a sequential read would continue.
    next: u64,
    /// Number of sequential reads that have gone home without wasting data.
    streak: u32,
    buffer: Option<Buffer>,
}

#[derive(Debug)]
struct Buffer {
    data: Vec<u8>,
    /// Number of bytes that the guest has read.
    used: usize,
    epoch: u64,
    /// The logical time at which the data was requested.
    sent: u64,
    since: Instant,
}

/// A read that the node has enlarged.
#[derive(Debug)]
pub struct EnlargedRead {
    /// The kernel's request.
    pub original: Vec<u8>,
    pub read: ReadRequest,
    /// The logical time at which the request was sent.
    sent: u64,
}

/// How to serve a read.
#[derive(Debug)]
pub enum ReadPlan {
    Reply(Vec<u8>),
    /// Send the request, which has been rewritten.
    Enlarged(EnlargedRead),
}

impl ReadAhead {
    /// Starts tracking an open file. Reading it must have no effect on its contents.
    pub fn opened(&mut self, handle: u64) {
        self.streams.insert(handle, Stream::default());
    }

    pub fn released(&mut self, handle: u64) {
        self.streams.remove(&handle);
    }

    /// Invalidates all data. Call before handling each frame from home.
    pub fn invalidate(&mut self) {
        self.epoch += 1;
    }

    /// Answers a read from buffered data or enlarges it. Returns `None` if it must go home as it is. `changes` is the
    /// logical time.
    pub fn read(
        &mut self,
        request: &mut Request<'_>,
        (changes, now): (u64, Instant),
        is_unmodified_since: impl FnOnce(u64) -> bool,
    ) -> Option<ReadPlan> {
        let read: ReadRequest = request.record().ok()?;
        // Reads without a lock owner fill the pages of a mapping.
        if read.read_flags & READ_LOCK_OWNER == 0 || read.flags & libc::O_DIRECT as u32 != 0 {
            return None;
        }

        let size = read.size as usize;
        let streams = &mut self.streams;
        let stream = streams.get_mut(&read.handle)?;
        let end = read.offset.saturating_add(read.size.into());
        let is_sequential = std::mem::replace(&mut stream.next, end) == read.offset;

        if let Some(buffer) = stream.buffer.as_mut().filter(|_| is_sequential)
            && buffer.epoch == self.epoch
            && now.saturating_duration_since(buffer.since) < LIFETIME
            && is_unmodified_since(buffer.sent)
            && let Some(data) = buffer.data.get(buffer.used..buffer.used + size)
        {
            buffer.used += size;
            return Some(ReadPlan::Reply(data_reply(request.header.unique, &[data])));
        }

        let is_wasted = stream
            .buffer
            .take()
            .is_some_and(|buffer| buffer.used + size <= buffer.data.len());
        stream.streak = match (is_sequential, is_wasted) {
            (false, _) => 1,
            (true, true) => stream.streak.saturating_sub(1),
            (true, false) => stream.streak + 1,
        };
        let factor_max = WINDOW_BYTES_MAX.checked_div(size)?.checked_ilog2()?;
        stream.streak = stream.streak.min(PLAIN_READS + factor_max);
        let doublings = stream
            .streak
            .checked_sub(PLAIN_READS)
            .filter(|count| *count > 0)?;

        let original = request.bytes.to_vec();
        request.edit::<ReadRequest>()?.size = read.size << doublings;
        Some(ReadPlan::Enlarged(EnlargedRead {
            original,
            read,
            sent: changes,
        }))
    }

    /// Keeps the part of home's `data` that the kernel has not asked for, and returns the rest.
    pub fn completed<'a>(&mut self, asked: &EnlargedRead, data: &'a [u8], now: Instant) -> &'a [u8] {
        let (wanted, extra) = data.split_at(data.len().min(asked.read.size as usize));
        let epoch = self.epoch;

        let streams = &mut self.streams;
        if streams.values().filter(|stream| stream.buffer.is_some()).count() >= BUFFERS_MAX.get() {
            // This frame has made all of them stale.
            streams.values_mut().for_each(|stream| stream.buffer = None);
        }
        // Another thread may have read the file meanwhile.
        let end = asked.read.offset.saturating_add(asked.read.size.into());
        if let Some(stream) = streams
            .get_mut(&asked.read.handle)
            .filter(|stream| stream.next == end)
        {
            stream.buffer = Some(Buffer {
                data: extra[..extra.len().min(WINDOW_BYTES_MAX)].to_vec(),
                used: 0,
                epoch,
                sent: asked.sent,
                since: now,
            });
        }
        wanted
    }
}
