//! The node's cached state of one socket or other byte stream that is open at home.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use afield_link::fd_channel::Connection;
use afield_link::streams::{
    self, EVENT, FULL_STATE, LOW_WATER_BYTES, MORE, OUTPUT, UNKNOWN, WINDOW_BYTES, WITHHELD, WRITE_BYTES_MAX,
    WRITES_PENDING, cost,
};

use super::IN;
use crate::session::{MemoryTask, STAT_BYTES};

/// Maximum number of read-ahead bytes buffered for all streams of a session.
pub(super) const AHEAD_BYTES_MAX: usize = 256 << 20;

pub(super) const BROKEN: u32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as u32;

const ENDED: u32 = (libc::POLLRDHUP | libc::POLLERR) as u32;

#[derive(Debug, Default)]
pub(super) struct Flow {
    /// Held while a message about the stream is sent home, to keep the messages in order.
    pub(super) order: Mutex<()>,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The cached state is valid: home has sent an update, and no request has been sent since.
    pub(super) is_valid: bool,
    /// The stream is one of the job's outputs, for which home reports write credit but not readiness.
    pub(super) output: bool,
    /// The `struct stat` of an output stream, or empty if home has not sent one.
    pub(super) status: Vec<u8>,
    /// The frame ID of the last request about the stream.
    pub(super) last: u64,
    pub(super) ahead: ReadaheadBuffer,
    /// The socket itself, if a home on the same machine has passed its descriptor to the node. It replaces
    /// the read-ahead buffer. Only bytes that home has reported as available may be read from it.
    pub(super) direct: Option<DirectSocket>,
    /// The stream has more readable data at home than home has sent to the node.
    pub(super) more: bool,
    /// Home has more data for this stream, but will send it only on request.
    pub(super) held: bool,
    /// The stream's readiness (`POLL*`).
    pub(super) ready: u32,
    /// Data has been written through home since home last sent the stream's full state, and may not have
    /// reached the socket yet.
    pub(super) written: bool,
    /// Number of consecutive writes that waited for home just to drain its queue, so that the node could then
    /// write to the socket directly.
    pub(super) sync_writes: u32,
    /// Total flow-control credit consumed by writes to this stream that did not wait for home.
    pub(super) spent: u64,
    pub(super) limit: u64,
    /// Reads waiting for data that is in flight.
    pub(super) parked: Vec<Parked>,
    /// An error that home reports only once, stored for the next call.
    pub(super) failed: Option<i32>,
}

/// A read that waits for data from home, with the task that retries it.
pub(super) struct Parked {
    pub(super) size: usize,
    pub(super) again: MemoryTask,
}

impl std::fmt::Debug for Parked {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Parked({})", self.size)
    }
}

/// A socket that a home on the same machine has handed over to the session.
#[derive(Debug)]
pub(super) struct DirectSocket {
    pub(super) connection: Arc<Connection>,
    /// Number of bytes that home has reported as readable since it last sent the stream's full state; `taken`
    /// counts those consumed.
    pub(super) announced: u64,
    pub(super) taken: u64,
}

/// A stream's read-ahead buffer, as a queue of chunks.
#[derive(Debug, Default)]
pub(super) struct ReadaheadBuffer {
    pub(super) pieces: VecDeque<Vec<u8>>,
    /// Number of bytes already consumed from the first chunk.
    pub(super) start: usize,
    pub(super) length: usize,
    /// Total number of bytes buffered for all streams of the session.
    pub(super) all: Arc<AtomicUsize>,
}

impl Drop for ReadaheadBuffer {
    fn drop(&mut self) {
        self.clear();
    }
}

impl ReadaheadBuffer {
    pub(super) fn clear(&mut self) {
        self.all.fetch_sub(self.length, Ordering::Relaxed);
        (self.start, self.length) = (0, 0);
        self.pieces = VecDeque::new();
    }

    /// Returns whether `bytes` more bytes fit within the per-stream and per-session limits.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.length + bytes <= WINDOW_BYTES && self.all.load(Ordering::Relaxed) + bytes <= AHEAD_BYTES_MAX
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.all.fetch_add(bytes.len(), Ordering::Relaxed);
            self.length += bytes.len();
            self.pieces.push_back(bytes.to_vec());
        }
    }

    /// Returns the first `count` bytes, which must be available. Consumes them unless `peek` is set.
    pub(super) fn take(&mut self, count: usize, peek: bool) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(count);
        let (mut index, mut start) = (0, self.start);
        while let Some(piece) = self.pieces.get(index).filter(|_| bytes.len() < count) {
            let end = piece.len().min(start + count - bytes.len());
            bytes.extend_from_slice(&piece[start..end]);
            (index, start) = match end == piece.len() {
                true => (index + 1, 0),
                false => (index, end),
            };
        }
        if !peek {
            self.pieces.drain(..index);
            self.start = start;
            self.length -= bytes.len();
            self.all.fetch_sub(bytes.len(), Ordering::Relaxed);
        }
        bytes
    }
}

impl State {
    /// Returns whether a read of `size` bytes should wait for data that home is still sending. Home sends up
    /// to `LOW_WATER_BYTES` ahead without waiting for a guest to read them.
    pub(super) fn expects(&self, size: usize) -> bool {
        self.is_valid && self.more && !self.held && self.available() < size && size <= LOW_WATER_BYTES
    }

    /// Returns the number of bytes that can be read without a round trip.
    pub(super) fn available(&self) -> usize {
        match &self.direct {
            Some(here) => usize::try_from(here.announced.saturating_sub(here.taken)).unwrap_or(usize::MAX),
            None => self.ahead.length,
        }
    }

    /// Removes the reads that no longer need to wait for data from home, and returns the tasks that retry
    /// them.
    pub(super) fn unpark(&mut self) -> Vec<MemoryTask> {
        if self.parked.is_empty() {
            return Vec::new();
        }
        let parked = std::mem::take(&mut self.parked);
        let waits = |read: &Parked| self.expects(read.size);
        let (stay, go): (Vec<_>, Vec<_>) = parked.into_iter().partition(waits);
        self.parked = stay;
        go.into_iter().map(|read| read.again).collect()
    }

    pub(super) fn forget(&mut self) {
        self.is_valid = false;
        self.status.clear();
        self.ahead.clear();
    }

    /// Clears `POLLIN` if all received data has been read.
    pub(super) fn note_empty(&mut self) {
        // At end of file a socket stays readable, whereas a pipe reports only `POLLHUP`.
        if self.available() == 0 && !self.more && self.ready & ENDED == 0 {
            self.ready &= !IN;
        }
    }

    /// Records that request `id` about this stream is being sent to home, which invalidates the stream's
    /// cached state.
    pub(super) fn begin(&mut self, id: u64) {
        self.forget();
        self.last = id;
    }

    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.is_valid
            && self.ready & BROKEN == 0
            && (self.output || bytes <= WRITE_BYTES_MAX)
            && self.spent.saturating_add(self.cost(bytes)) <= self.limit
    }

    /// Returns the write credit that a write of `bytes` bytes consumes.
    pub(super) fn cost(&self, bytes: usize) -> u64 {
        match self.output {
            true => bytes as u64,
            false => cost(bytes),
        }
    }

    /// Returns whether the cached readiness and read-ahead data are valid.
    pub(super) fn has_read_state(&self) -> bool {
        self.is_valid && !self.output
    }

    /// Applies a stream update from home. Returns true if pollers must be woken.
    pub(super) fn apply_update(&mut self, news: &streams::StreamUpdate<'_>) -> bool {
        let flags = news.head.flags.get();
        // The update is current if home has seen the last request, whose reply directly follows the update.
        let current = self.last == news.head.after.get();
        if flags & UNKNOWN != 0 {
            if current {
                self.forget();
            }
            return !self.output;
        }
        let whole = flags & FULL_STATE != 0;
        if !current || !(whole || self.is_valid) {
            // The state is stale, but home reports an edge only once, and the reply to the request may come
            // without an update.
            return flags & EVENT != 0;
        }
        if flags & OUTPUT != 0 {
            if news.data.len() == STAT_BYTES {
                self.status = news.data.to_vec();
            }
            (self.is_valid, self.output) = (true, true);
            self.limit = news.head.limit.get();
            return false;
        }
        // This is also the readiness that pollers saw before the request, so anything new counts as an event.
        let before = self.ready;
        if whole {
            self.ahead.clear();
            self.written = flags & WRITES_PENDING != 0;
        }
        if !self.ahead.has_capacity(news.data.len()) {
            // Home has exceeded the window, or the session's buffers are full: fall back to requests.
            self.forget();
            return true;
        }
        match (news.direct_bytes(), &mut self.direct) {
            (Some(come), Some(here)) => {
                here.announced = come;
                if whole {
                    here.taken = 0;
                }
            }
            (None, None) => self.ahead.push(news.data),
            // Home and the session disagree on whether the socket was handed over: fall back to requests.
            _ => {
                self.forget();
                return true;
            }
        }
        self.is_valid = true;
        self.more = flags & MORE != 0;
        self.held = flags & WITHHELD != 0;
        self.ready = news.head.ready.get();
        self.limit = news.head.limit.get();
        self.note_empty();
        self.ready & !before != 0 || flags & EVENT != 0
    }
}
