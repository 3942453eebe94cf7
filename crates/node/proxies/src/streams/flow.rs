//! The node's cached state of one socket or other byte stream that is open at home.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use afield_context::spool::Spool;
use afield_context::threads::Callback;
use afield_link::identity::STAT_BYTES;
use afield_link::outage::REPEATABLE_MAX;
use afield_link::streams::{
    self, EVENT, FULL_STATE, LOOPBACK, MORE, OUTPUT, SPOOL, UNKNOWN, WINDOW_BYTES, WITHHELD, WRITE_BYTES_MAX,
    cost,
};
use afield_linux::{Errno, Limit};
use afield_sync::{Mutex, rank};

use super::IN;
use super::waiting::Withheld;
use crate::Proxies;

/// Maximum total size of the data that the node buffers ahead of guests' reads, for all of a sandbox's
/// sockets and pipes.
pub(super) const AHEAD_BYTES_MAX: Limit = Limit::new(256 << 20, 64 << 10);

/// A pipe carries bulk data if one update has this much.
const BUSY_PIPE_BYTES: usize = 32 << 10;

pub(super) const BROKEN: u32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as u32;

const ENDED: u32 = (libc::POLLRDHUP | libc::POLLERR) as u32;

#[derive(Debug, Default)]
pub(super) struct Flow {
    /// Held while a message about this socket or pipe is sent, so that home gets the messages in the order of
    /// the guests' operations.
    pub(super) order: Mutex<Withheld, rank::StreamOrder>,
    pub(super) state: Mutex<State, rank::StreamState>,
    /// The value of `Streams::closes` after a guest last closed this handle. Held while that close, or a write that
    /// names this handle as its reader, is sent, so that no such write follows the close.
    pub(super) closed_at: Mutex<u64, rank::StreamClose>,
}

impl Flow {
    /// Waits until the peer has sent home what it has delivered here, so that a message about this end follows that.
    ///
    /// The peer cannot take `order`: a reader may hold it during a page fault, which waits behind the peer's FUSE write.
    pub(super) fn await_delivery(&self) {
        drop(self.closed_at.lock());
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// True if the node's cached state of this socket or pipe is up to date. That state consists of the
    /// read-ahead data, poll events and write limit. It becomes stale whenever the node forwards an operation
    /// on the socket or pipe to home.
    pub(super) is_valid: bool,
    /// True for an output pipe, terminal or file that the job inherited from home. Home then reports only how
    /// much the node may write without waiting, and no poll events.
    pub(super) output: bool,
    /// Whether the read-ahead data is from a pipe.
    pub(super) is_pipe: bool,
    /// Whether that pipe carries bulk data. A request would discard what is on its way.
    pub(super) is_busy_pipe: bool,
    /// The cached `struct stat` of a pipe, socket or terminal that the job inherited from home. Empty if home
    /// has not sent one.
    pub(super) status: Vec<u8>,
    /// The answer to `fstat` during an outage. It survives requests.
    pub(super) last_status: Option<Vec<u8>>,
    /// The hang-up and error events at the job's start, once for each standard descriptor not yet polled.
    pub(super) initial_events: Vec<u32>,
    /// The ID of the last request sent to home for this socket or pipe. Each update from home names the last
    /// request that home has seen. If the IDs differ, the update is stale.
    pub(super) last: u64,
    pub(super) ahead: ReadaheadBuffer,
    /// True if the socket or pipe at home has more readable data than home has sent to the node so far.
    pub(super) more: bool,
    /// True if home has more data for this socket or pipe, but will send that data only when the node asks
    /// for it.
    pub(super) held: bool,
    /// The cached poll events (`POLL*`) of the socket or pipe at home.
    pub(super) ready: u32,
    /// The total flow-control credit consumed by asynchronous writes to this socket, pipe or file. Credit is
    /// measured in bytes of buffer space at home. A write that would take the total above `limit` must wait
    /// for home.
    pub(super) spent: u64,
    pub(super) limit: u64,
    /// How far writes may exceed `limit` during an outage.
    pub(super) spool_bytes: u64,
    /// The IDs of the latest requests that were sent while that was not 0. Home still knows their results.
    pub(super) recent: VecDeque<u64>,
    /// The credit that must be left for the cached `POLLOUT` to be valid.
    pub(super) reserve: u64,
    /// The handle on which the credit depends ([`streams::Head::reader`]), or 0.
    pub(super) reader: u64,
    /// The value of `Streams::closes` when the last request was sent. The credit reflects no later close.
    pub(super) asked_at: u64,
    /// Bytes written to the same FIFO through other handles since the last request. They use the same buffer.
    pub(super) crowded: u64,
    /// The asynchronous writes that have named this handle as their reader.
    pub(super) incoming: Incoming,
    /// Set if the node may deliver data to and from this end of a TCP connection.
    pub(super) positions: Option<Positions>,
    /// Whether `positions` has ever been set.
    is_loopback: bool,
    /// Whether a guest has closed the other end since the last request. No update resets this: home drops `reader` as
    /// soon as it hears of the close, and may report that before the deputy has closed the socket.
    is_peer_closed: bool,
    /// Whether a guest with this socket has begun to move. It may write elsewhere before home says so.
    pub(super) is_exported: bool,
    /// Whether `Flow::order` may hold reads. The thread that applies updates must not wait for that lock.
    pub(super) has_blocked_reads: bool,
    /// Guests' reads that wait for data that home is already sending for this socket or pipe.
    pub(super) parked: Vec<Parked>,
    /// The errno with which the next read or write must fail. An earlier call hit this error, but returned a
    /// short count instead. Home's kernel will not report the error again.
    pub(super) failed: Option<Errno>,
}

/// Offsets in the two byte streams of a TCP connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Positions {
    /// The offset of the next byte written.
    written: u64,
    /// The offset of the first byte after the read-ahead data.
    received: u64,
}

/// Counts the asynchronous writes of guests to a socket or FIFO, to tell whether its cached state includes them.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    pub(super) sent: u64,
    /// The value of `sent` at the last request on this handle.
    before_request: u64,
    /// The count in home's last update.
    reported: u64,
    /// Number of writes that home has discarded without counting them, as it does for a killed guest.
    discarded: u64,
}

impl Incoming {
    fn report(&mut self, count: u64) {
        self.reported = count;
        self.discarded = self.discarded.max(self.before_request.saturating_sub(count));
    }

    /// Returns whether a write was sent after the last request, whose reply therefore does not reflect it.
    pub(super) fn follows_request(&self) -> bool {
        self.before_request < self.sent
    }

    /// Returns whether the socket has data that home has not reported yet.
    pub(super) fn is_in_flight(&self) -> bool {
        self.reported.saturating_add(self.discarded) < self.sent
    }
}

/// How a postponed read starts again.
pub(crate) enum Retry {
    /// The bytes of a FUSE request.
    Request(Vec<u8>),
    /// An intercepted system call.
    Call(Callback),
}

impl Retry {
    /// Passes the read to the memory thread.
    pub(super) fn queue(self, proxies: &Proxies) {
        match self {
            Self::Request(bytes) => proxies.queues.retries.send(Box::new(move |_| Some(bytes))),
            Self::Call(again) => proxies.context.with_memory(again),
        }
    }
}

/// A read that waits for data from home, with the task that retries it.
pub(super) struct Parked {
    pub(super) size: usize,
    pub(super) again: Retry,
}

impl std::fmt::Debug for Parked {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Parked({})", self.size)
    }
}

/// The data that home has sent ahead for one socket or pipe, and that guests have not read yet.
#[derive(Debug, Default)]
pub(super) struct ReadaheadBuffer {
    pub(super) pieces: VecDeque<Vec<u8>>,
    /// Number of bytes at the start of the first buffer in `pieces` that guests have already read.
    pub(super) start: usize,
    pub(super) length: usize,
    /// The total number of bytes in all read-ahead buffers. The sandbox's sockets and pipes share this
    /// counter to enforce a common limit.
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

    /// Returns whether this read-ahead buffer can take `bytes` more bytes. Both the per-buffer limit and the
    /// total limit for all buffers apply.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.length + bytes <= WINDOW_BYTES
            && self.all.load(Ordering::Relaxed) + bytes <= AHEAD_BYTES_MAX.get()
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.all.fetch_add(bytes.len(), Ordering::Relaxed);
            self.length += bytes.len();
            self.pieces.push_back(bytes.to_vec());
        }
    }

    /// Returns the first `count` bytes of the read-ahead buffer, which must hold that many. Removes them
    /// unless `peek` is true.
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
    /// Returns the other end of a TCP connection on which the node may deliver data.
    pub(super) fn peer(&self) -> Option<u64> {
        (self.positions.is_some() && self.reader != 0 && !self.is_exported).then_some(self.reader)
    }

    /// Records that a guest's close of the other end has been sent to home.
    pub(super) fn note_peer_closed(&mut self) {
        self.is_peer_closed = true;
    }

    /// Returns whether the cached events of a TCP connection have yet to reflect that close.
    pub(super) fn misses_close(&self) -> bool {
        self.is_loopback && self.is_peer_closed && self.ready & BROKEN == 0
    }

    /// Returns whether a read that finds no data waits for it on the node.
    pub(super) fn blocks_on_node(&self) -> bool {
        self.is_busy_pipe || self.peer().is_some()
    }

    /// Accounts for an asynchronous write. Returns the offset of its data if the node may deliver it.
    pub(super) fn spend(&mut self, bytes: usize) -> Option<u64> {
        self.spent += self.cost(bytes);
        let positions = self.positions.as_mut()?;
        let offset = positions.written;
        positions.written = offset.wrapping_add(bytes as u64);
        self.peer().and(Some(offset))
    }

    /// Adds what the peer writes at `offset` to the read-ahead data, unless earlier data is missing there.
    pub(super) fn deliver(&mut self, offset: u64, data: &[u8]) -> bool {
        let is_next = self
            .peer()
            .and(self.positions)
            .is_some_and(|at| at.received == offset);
        let fits = is_next && self.ahead.has_capacity(data.len());
        if fits {
            self.receive(data);
        }
        fits
    }

    fn receive(&mut self, data: &[u8]) {
        self.ahead.push(data);
        if let Some(positions) = &mut self.positions {
            positions.received = positions.received.wrapping_add(data.len() as u64);
            // Home's events do not reflect the latest deliveries.
            self.ready |= if self.ahead.length > 0 { IN } else { 0 };
        }
    }

    /// Returns whether a read of `size` bytes should wait for data already coming from home. A read larger
    /// than the low-water mark never waits. Home might not send that much until a guest has consumed some
    /// data.
    pub(super) fn expects(&self, size: usize) -> bool {
        self.is_valid
            && self.more
            && !self.held
            && self.ahead.length < size
            && size <= streams::low_water_bytes(self.is_pipe)
    }

    /// Removes the reads that no longer need to wait for data from home, and returns the tasks that retry
    /// them.
    pub(super) fn unpark(&mut self) -> Vec<Retry> {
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
        self.positions = None;
        self.status.clear();
        self.initial_events.clear();
        self.ahead.clear();
    }

    /// Clears the cached `POLLIN` event if this socket or pipe has nothing left to read. A socket at end of
    /// file stays readable.
    pub(super) fn note_empty(&mut self) {
        // At end of file a socket stays readable, whereas a pipe reports only `POLLHUP`.
        if self.ahead.length == 0 && !self.more && self.ready & ENDED == 0 {
            self.ready &= !IN;
        }
    }

    /// Records that request `id` on this socket or pipe is being sent to home. Invalidates the read-ahead
    /// data and cached poll events, because the reply may reflect newer state.
    pub(super) fn begin(&mut self, id: u64) {
        self.forget();
        self.last = id;
        if self.spool_bytes > 0 {
            self.recent.truncate(REPEATABLE_MAX / 2);
            self.recent.push_front(id);
        }
        self.crowded = 0;
        self.is_peer_closed = false;
        self.incoming.before_request = self.incoming.sent;
    }

    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.is_valid
            && self.ready & BROKEN == 0
            && (self.output || bytes <= WRITE_BYTES_MAX)
            && self.cost(bytes) <= self.credit()
    }

    /// Claims room in the spool for a write that has no credit.
    pub(super) fn reserve_spool(&self, spool: &Spool, bytes: usize) -> bool {
        if self.spool_bytes == 0 {
            return false;
        }
        if self.spent + bytes as u64 > self.limit.saturating_add(self.spool_bytes) {
            spool.note_refusal();
            return false;
        }
        spool.reserve(bytes)
    }

    /// Returns the write credit that is left.
    pub(super) fn credit(&self) -> u64 {
        self.limit.saturating_sub(self.spent).saturating_sub(self.crowded)
    }

    /// Returns the flow-control credit that an asynchronous write of `bytes` bytes consumes. The cost
    /// includes the buffer overhead in home's kernel, unless the write goes to an inherited output such as
    /// stdout.
    pub(super) fn cost(&self, bytes: usize) -> u64 {
        match self.output {
            true => bytes as u64,
            false => cost(bytes),
        }
    }

    /// Returns whether the node can answer reads and polls of this socket or pipe from its cached data and
    /// poll events.
    pub(super) fn has_read_state(&self) -> bool {
        self.is_valid && !self.output
    }

    /// Stores the new data, poll events and write flow-control limit that home has sent for this socket or
    /// pipe. Returns true if the processes polling it must be woken.
    pub(super) fn apply_update(&mut self, news: &streams::StreamUpdate<'_>) -> bool {
        let flags = news.head.flags.get();
        if flags & SPOOL != 0 {
            (self.output, self.spool_bytes) = (true, news.head.limit.get());
            self.recent.clear();
            if self.spool_bytes == 0 {
                self.last_status = None;
            }
            return false;
        }

        self.is_busy_pipe |= flags & streams::PIPE != 0 && news.data.len() >= BUSY_PIPE_BYTES;

        // The update is current if home has seen the last request, whose reply directly follows the update.
        let current = self.last == news.head.after.get();
        if flags & UNKNOWN != 0 {
            if current {
                self.last_status = None;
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

        self.reader = news.head.reader.get();
        self.reserve = news.head.reserve.get().into();
        self.incoming.report(news.head.appended.get());
        if flags & OUTPUT != 0 {
            if news.data.len() == STAT_BYTES {
                self.status = news.data.to_vec();
                self.last_status = Some(self.status.clone());
            }
            (self.is_valid, self.output) = (true, true);
            self.limit = news.head.limit.get();
            return false;
        }
        // This is also the readiness that pollers saw before the request, so anything new counts as an event.
        let before = self.ready;
        self.is_loopback |= flags & LOOPBACK != 0;
        if whole || flags & LOOPBACK != 0 {
            self.positions = (flags & LOOPBACK != 0).then(|| Positions {
                written: news.head.written.get(),
                received: news.head.received.get(),
            });
        }
        if whole {
            self.ahead.clear();
        }
        if !self.ahead.has_capacity(news.data.len()) {
            // Home has exceeded the window, or the session's buffers are full: fall back to requests.
            self.forget();
            return true;
        }

        self.is_valid = true;
        self.more = flags & MORE != 0;
        self.held = flags & WITHHELD != 0;
        self.is_pipe = flags & streams::PIPE != 0;
        self.ready = news.head.ready.get();
        self.limit = news.head.limit.get();
        self.receive(news.data);
        self.note_empty();
        self.ready & !before != 0 || flags & EVENT != 0
    }
}
