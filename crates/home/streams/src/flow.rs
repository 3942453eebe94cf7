//! Read-ahead and write-behind for one socket, pipe, terminal or file. Tracks the state that home last
//! reported to the node, and the node's reads and writes since.
//!
//! Received data stays in home's kernel until the guest has read it; the node gets only a copy. All other
//! system calls on the descriptor therefore behave as usual.

mod loopback;
mod spool;

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_home_sys::stream::{self, ready_for};
use afield_link::outage::SPOOL_BYTES_MAX;
use afield_link::streams::{
    self, EVENT, FULL_STATE, Head, LOOPBACK, LOW_WATER_BYTES, MORE, OUTPUT, UNKNOWN, WINDOW_BYTES, WITHHELD,
    cost,
};
use afield_linux::{Errno, Pid};
use rustix::event::PollFlags;
use rustix::net::{AddressFamily, Shutdown};

use self::loopback::Loopback;
pub(crate) use self::spool::allowance;
use crate::backlog::DeferredFrame;
use crate::input::Input;
use crate::local::Local;
use crate::output::{Output, OutputKind};
use crate::readers::OtherReaders;

/// Limit on the read-ahead data that a node discards unread, in bytes per socket or pipe. Above this limit,
/// home stops sending data in advance and reports only poll readiness.
const WASTED_BYTES_MAX: usize = WINDOW_BYTES / 2;

/// Maximum number of new bytes that one `MSG_PEEK` read fetches for read-ahead. Each such read also returns
/// the bytes already sent to the node.
const PEEK_BYTES: usize = 512 << 10;

/// Half of a pipe's default capacity.
const BUSY_PIPE_BYTES: usize = 32 << 10;

/// Size to which home tries to enlarge a socket's receive buffer for read-ahead. The kernel's settings may
/// allow less.
const RECEIVE_BUFFER_BYTES_MAX: usize = WINDOW_BYTES;

/// Maximum bytes of unwritten data, or of queued requests, that home buffers for one connection. Exceeding it
/// is an error.
pub(crate) const BUFFERED_BYTES_MAX: usize = 64 << 20;

/// A flow-control error: the node sent far more guest output than home agreed to buffer.
#[derive(Debug, thiserror::Error)]
#[error("a write to a connection exceeded its credit")]
pub struct CreditExceeded;

/// What home last told the node about a socket, pipe, terminal or file: its readiness, and how much guests
/// may read and write without asking home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReportedState {
    ready: PollFlags,
    more: bool,
    /// Total bytes received on the socket or pipe when home last updated the node.
    arrived: u64,
    limit: u64,
    /// The write credit last granted to the node. Guests may write this many bytes without waiting for home.
    credit: u64,
    /// The credit that must be left for a UNIX socket to poll as writable.
    reserve: u32,
    /// The reader on which the credit depends.
    reader: Option<u64>,
}

/// Buffers and limits for building one I/O update for the node. An update carries the new data, readiness and
/// write credit of guests' sockets, pipes, terminals and files.
#[derive(Debug)]
pub struct UpdateBuffer<'a> {
    pub payload: &'a mut Vec<u8>,
    /// Bytes of read-ahead data that still fit in home's next message to the node.
    pub budget: usize,
    /// Buffer for peeking at received data.
    pub scratch: &'a mut Vec<u8>,
}

/// Callbacks that query the state of the guests that have a given socket, pipe, terminal or file open.
pub struct Guests<'a> {
    /// Returns whether any guest with this socket or pipe open has a pending signal or other event. Such
    /// events must reach the node before newly received data does.
    pub has_pending_events: &'a dyn Fn() -> bool,
    /// Returns whether any guest that has this file open has a file size limit (`RLIMIT_FSIZE`) at home.
    pub is_limited: &'a dyn Fn() -> bool,
}

/// Home's state for one socket, pipe, terminal or file: the data sent to the node before a guest reads it
/// (read-ahead), and the writes for which guests did not wait (write-behind).
#[derive(Debug)]
pub struct Flow {
    pub file: OwnedFd,
    pub peer: Option<SocketAddr>,
    /// The write-behind state specific to a write-only pipe, terminal or regular file. `None` for a socket or
    /// the read end of a pipe.
    pub output: Option<Output>,
    /// The state for reading ahead from a pipe. `None` unless this open file is the read end of a pipe.
    pub(crate) input: Option<Input>,
    /// Set for a UNIX socket, for a FIFO that a guest has opened for writing, and with `loopback`.
    pub(crate) local: Option<Local>,
    /// Set for a TCP socket whose peer has a flow too.
    pub(crate) loopback: Option<Loopback>,
    /// Total bytes that the agent has consumed from this pipe or Unix socket for guests. Adding the unread
    /// bytes gives the total received. `None` for TCP, where the kernel reports that total.
    taken_locally: Option<u64>,
    /// This open file's state as last sent to the node, such as its poll events and how many bytes guests may
    /// write without waiting. `None` if the node has no valid copy of that state.
    reported: Option<ReportedState>,
    /// Number of bytes sent to the node as read-ahead that the guest has not yet read.
    pushed: usize,
    /// Data most recently copied from the kernel's receive queue without consuming it. The first
    /// `peeked_sent` bytes have already been sent to the node.
    peeked: Vec<u8>,
    peeked_sent: usize,
    /// A measure of wasted read-ahead, in bytes. It grows when the node discards unread data, and shrinks
    /// when a guest reads data that was sent ahead. Above `WASTED_BYTES_MAX`, home stops sending data ahead.
    wasted: usize,
    /// Total write credit that the node has used, in bytes. Credit lets guests write without waiting for
    /// home. For a socket, each write is also charged an estimate of the kernel's buffer overhead.
    spent: u64,
    /// How far the node may exceed its credit during an outage, as last sent.
    pub(crate) spool_bytes: u64,
    /// Whether writes currently go to the backlog of another flow for the same terminal.
    pub(crate) is_diverted: bool,
    /// The ID and byte count of the latest writes that deputies have executed, newest first.
    results: VecDeque<(u64, usize)>,
    /// Whether a socket has been granted write credit since the last request.
    had_credit: bool,
    /// True if home has told the node to discard this file's read-ahead data and cached poll readiness.
    /// Reports of earlier reads may still arrive from the node while this flag is set. The node's next I/O
    /// request on the file clears the flag.
    invalidated: bool,
    /// True if read-ahead and write-behind are disabled for this socket or pipe, for example because other
    /// processes may use it.
    disabled: bool,
    /// Whether guests may write to this open file without waiting for home. False for a TCP socket whose peer
    /// is a guest without a flow, and for a socket that has been shut down.
    pub writes: bool,
    /// True if home must recheck that the socket's options permit read-ahead and write-behind. Set when a
    /// guest calls `setsockopt`.
    pub options_changed: bool,
    /// Data that guests have written to this open file, buffered until home's kernel accepts it.
    backlog: VecDeque<u8>,
    /// Lengths of the individual writes in `backlog`, for a pipe, terminal or file. A write of up to
    /// `PIPE_BUF` bytes must stay atomic with respect to other writers.
    pieces: VecDeque<usize>,
    /// Pids of the guests that have unwritten data in `backlog`. Used to keep a job from ending before its
    /// output is written.
    ///
    /// When a listed guest exits, its parent is added to the set if the parent is also a guest. Otherwise
    /// home delays the exit.
    pub writers: HashSet<Pid>,
    /// The requests that deputies must execute before home writes this file's buffered data. This keeps a
    /// guest's output from overtaking its earlier system calls. Each entry is a deputy's pid and the sequence
    /// number of a request.
    pub awaited: Vec<(Pid, u64)>,
    /// The errno of a write that failed at home after the guest had been told that it succeeded. Cleared when
    /// the error is reported to the guest.
    failed: Option<Errno>,
    /// True if a guest has called `shutdown`, and home must shut down the socket's write side after writing
    /// the data buffered in `backlog`.
    pub ends: bool,
    /// Guests' I/O requests on this open file that must wait until home has written the data buffered in
    /// `backlog`.
    pub waiting: VecDeque<DeferredFrame>,
    /// The ID of the guest I/O request most recently taken from `waiting`. That request has already waited
    /// for earlier writes, so it must not be queued again.
    pub freed: Option<u64>,
    /// The IDs of the requests in `waiting` that wait only while the socket [lags](Self::lags).
    pub(crate) unordered: HashSet<u64>,
    /// Total size in bytes of the guests' I/O requests that are queued in `waiting`.
    pub waiting_bytes: usize,
}

const WATCHED: PollFlags = PollFlags::IN
    .union(PollFlags::PRI)
    .union(PollFlags::OUT)
    .union(PollFlags::RDHUP);

const BROKEN: PollFlags = PollFlags::PRI
    .union(PollFlags::ERR)
    .union(PollFlags::HUP)
    .union(PollFlags::NVAL);

impl Flow {
    /// Creates the read-ahead and write-behind state for a connection.
    pub fn new(file: OwnedFd, peer: Option<SocketAddr>, writes: bool) -> Self {
        let is_local = rustix::net::sockopt::socket_domain(&file) == Ok(AddressFamily::UNIX);
        let writes = writes && (is_local || stream::is_established(file.as_fd()));
        Self {
            local: is_local.then(|| Local::of_socket(file.as_fd())),
            file,
            peer,
            output: None,
            input: None,
            taken_locally: is_local.then_some(0),
            reported: None,
            pushed: 0,
            peeked: Vec::new(),
            peeked_sent: 0,
            wasted: 0,
            spent: 0,
            spool_bytes: 0,
            is_diverted: false,
            results: VecDeque::new(),
            had_credit: false,
            invalidated: false,
            disabled: peer.is_none() && !is_local,
            writes,
            options_changed: true,
            backlog: VecDeque::new(),
            pieces: VecDeque::new(),
            writers: HashSet::new(),
            awaited: Vec::new(),
            failed: None,
            ends: false,
            waiting: VecDeque::new(),
            freed: None,
            unordered: HashSet::new(),
            loopback: None,
            waiting_bytes: 0,
        }
    }

    /// Creates the write-behind state for a write-only pipe, terminal or file.
    pub fn output(file: OwnedFd, output: Output) -> Self {
        Self {
            output: Some(output),
            disabled: false,
            ..Self::new(file, None, true)
        }
    }

    /// Creates the read-ahead state for a read-only pipe.
    pub fn input(file: OwnedFd, input: Input) -> Self {
        Self {
            input: Some(input),
            taken_locally: Some(0),
            disabled: false,
            ..Self::new(file, None, false)
        }
    }

    /// Records that the node has forwarded a guest's I/O request on this open file to home. Whenever the node
    /// does so, it discards its read-ahead data and cached readiness for the file.
    pub fn asked(&mut self) {
        self.reported = None;
        self.wasted += std::mem::take(&mut self.pushed);
        self.set_peeked(&[]);
        if let Some(input) = &mut self.input {
            input.sent.clear();
        }
        self.invalidated = false;
        self.had_credit = false;
    }

    /// Disables read-ahead and write-behind on this socket or input pipe, because other processes may now use
    /// it. Does nothing for write-only pipes, terminals and files, whose buffering already allows for other
    /// writers.
    pub fn disable(&mut self) {
        self.disabled = self.output.is_none();
    }

    /// Records the other processes that hold the guests' input pipe. `is_asked` says whether a request awaits its reply.
    pub fn set_other_readers(&mut self, others: OtherReaders, is_asked: bool) {
        if let Some(input) = &mut self.input {
            input.others = Some(others);
            self.disabled = false;

            // A busy reader's next request is on its way, and would discard all that is sent until then.
            let is_busy =
                stream::unread_bytes(self.file.as_fd()).is_ok_and(|unread| unread > BUSY_PIPE_BYTES);
            self.invalidated |= is_busy && !is_asked;
        }
    }

    /// Returns whether another process has visibly taken data from the pipe since the node's last update.
    pub(crate) fn has_lost_input(&self) -> bool {
        self.pushed > 0
            && self
                .reported
                .is_some_and(|reported| self.arrived().is_ok_and(|now| now < reported.arrived))
    }

    /// Returns the handle through which a guest of this node reads what is written to this FIFO or socket.
    fn reader(&self) -> Option<u64> {
        self.local.as_ref()?.reader
    }

    /// Returns whether all written data has been passed to home's kernel.
    pub fn is_drained(&self) -> bool {
        self.backlog.is_empty() && self.awaited.is_empty()
    }

    /// Appends to `notes` a message that updates or invalidates the node's state for this file.
    ///
    /// The node caches incoming data, poll readiness, and how much guests may write without waiting for home.
    /// Set `happened` if home's kernel has signalled an event on the file. Returns `false` if more remains to
    /// be sent.
    pub fn write_update(
        &mut self,
        handle: u64,
        after: u64,
        happened: bool,
        guests: &Guests<'_>,
        notes: &mut UpdateBuffer<'_>,
    ) -> bool {
        let reader = self.reader();
        if let Some(output) = &mut self.output {
            // A FIFO between guests keeps its size, so that writes block when they would natively.
            let written = if self.local.is_some() { 0 } else { self.spent };
            let capacity = output
                .credit(self.file.as_fd(), written, guests.is_limited)
                .filter(|_| !self.invalidated && self.local.is_some() == reader.is_some());
            return self.write_credit(handle, after, capacity, notes);
        }
        if std::mem::take(&mut self.options_changed) && !stream::is_plain(self.file.as_fd()) {
            // Keep checking, since the options may change again.
            self.options_changed = true;
            return self.write_invalidation(handle, after, happened, notes);
        }

        let others = self.input.as_ref().and_then(|input| input.others.as_ref());
        self.disabled |= others.is_some_and(|others| !others.are_waiting());
        if self.disabled || self.invalidated {
            return self.write_invalidation(handle, after, happened, notes);
        }

        let (mut count, mut more) = (0, false);
        let held = self.wasted > WASTED_BYTES_MAX;
        let (mut ready, mut arrived) = match self.snapshot() {
            Ok(snapshot) => snapshot,
            // Data arrives too fast for a consistent snapshot, so the node must make another request.
            Err(Errno::EAGAIN) => return self.write_invalidation(handle, after, happened, notes),
            Err(_) => {
                self.disabled = true;
                return self.write_invalidation(handle, after, happened, notes);
            }
        };

        // On a pipe, `POLLHUP` just means EOF after the buffered data.
        let ends = match self.input {
            Some(_) => PollFlags::HUP,
            None => PollFlags::RDHUP,
        };
        if ready.difference(ends).intersects(BROKEN) {
            // Urgent data leaves a mark at which the kernel stops counting readable bytes.
            self.disabled |= ready.contains(PollFlags::PRI);
            return self.write_invalidation(handle, after, happened, notes);
        }

        if !self.is_drained() {
            ready.remove(PollFlags::OUT);
        }

        if let Some(reported) = self.reported.filter(|_| self.loopback.is_some()) {
            // The node has reported what it has delivered, whether or not that has arrived here.
            arrived = arrived.max(reported.arrived);
            if self.pushed > 0 || self.owes() {
                ready.set(PollFlags::IN, self.pushed > 0);
            }
        }

        let come_flags = PollFlags::IN.union(ends);
        let has_come = ready.intersects(come_flags)
            && self.reported.is_none_or(|reported| {
                reported.arrived != arrived || !reported.ready.contains(ready.intersection(come_flags))
            });
        if ready.contains(PollFlags::IN) && !self.owes() {
            let Some(there) = self.peek(held, notes.scratch) else {
                self.disabled = true;
                return self.write_invalidation(handle, after, happened, notes);
            };
            count = (self.peeked.len() - self.peeked_sent).min(notes.budget);
            more = there > self.pushed + count;
        }

        // Check after peeking, so that any signal sent before the peeked data is visible by now.
        if (has_come || count > 0) && (guests.has_pending_events)() {
            // A read that goes through the deputy receives the signal first.
            return self.write_invalidation(handle, after, happened, notes);
        }

        // Ignore a kernel event for a state already reported, or edge-triggered waiters would get an extra
        // event.
        let happened = self.reported.map_or(happened, |reported| {
            reported.arrived != arrived || !reported.ready.contains(ready)
        });

        let is_new = self
            .reported
            .is_none_or(|reported| reported.reader.is_none() && reader.is_some());
        let positions = is_new.then(|| self.grant_delivery()).flatten();
        let has_credit = self.writes
            && self.is_drained()
            && self.local.is_some() == reader.is_some()
            && self.loopback.as_ref().is_none_or(|loopback| loopback.is_direct);
        let (capacity, reserve) = match (self.peer, has_credit) {
            (None, true) => stream::unix_send_capacity(self.file.as_fd()),
            (Some(_), true) if ready.contains(PollFlags::OUT) => {
                (stream::send_capacity(self.file.as_fd()), 0)
            }
            _ => (0, 0),
        };
        let now = ReportedState {
            ready,
            more,
            arrived,
            limit: self.spent + capacity,
            credit: capacity,
            reserve,
            reader,
        };
        let news = self.reported.is_none_or(|reported| {
            let left = reported.limit.saturating_sub(self.spent);
            happened
                || count > 0
                || (reported.ready, reported.more, reported.reader) != (now.ready, now.more, reader)
                || left < capacity / 2
                || !self.writes && reported.limit > self.spent
        });

        if news {
            let flags = match self.reported {
                None => FULL_STATE,
                Some(_) => 0,
            } | if more { MORE } else { 0 }
                | if happened { EVENT } else { 0 }
                | if held { WITHHELD } else { 0 }
                | if self.input.is_some() { streams::PIPE } else { 0 }
                | if positions.is_some() { LOOPBACK } else { 0 };
            let stream::Positions {
                written,
                read: received,
            } = positions.unwrap_or_default();
            let head = Head {
                written: written.into(),
                received: received.into(),
                ..self.head(handle, after, now, flags)
            };
            let data = &self.peeked[self.peeked_sent..][..count];
            streams::encode(notes.payload, head, data);
            if let Some(input) = &mut self.input {
                input.sent.extend(data);
            }
            notes.budget -= count;
            self.pushed += count;
            self.had_credit |= capacity > 0;
            self.peeked_sent += count;
            self.reported = Some(now);
        }

        if self.peeked_sent == self.peeked.len() && !more {
            // Free the buffer: there may be many connections, most of them idle.
            (self.peeked, self.peeked_sent) = (Vec::new(), 0);
        }
        // The node relies on receiving data up to the low-water mark without asking.
        self.peeked_sent == self.peeked.len() && (!more || held || self.is_above_low_water())
    }

    fn is_above_low_water(&self) -> bool {
        self.pushed > streams::low_water_bytes(self.input.is_some())
    }

    /// Updates the node's write credit for a pipe, terminal or file. Credit lets guests write without waiting
    /// for home. It is topped up to `capacity` once less than half of that is left, and revoked if
    /// write-behind is not possible.
    fn write_credit(
        &mut self,
        handle: u64,
        after: u64,
        capacity: Option<u64>,
        notes: &mut UpdateBuffer<'_>,
    ) -> bool {
        let is_broken = ready_for(self.file.as_fd(), PollFlags::OUT).intersects(BROKEN);
        let Some(capacity) = capacity.filter(|_| !is_broken) else {
            return self.write_invalidation(handle, after, false, notes);
        };

        let capacity = if self.is_drained() && !self.is_diverted {
            capacity
        } else {
            0
        };
        let left = self
            .reported
            .map_or(0, |reported| reported.limit.saturating_sub(self.spent));
        let reader = self.reader();
        if left < capacity / 2 || self.reported.is_some_and(|reported| reported.reader != reader) {
            let now = ReportedState {
                ready: PollFlags::OUT,
                more: false,
                arrived: 0,
                limit: self.spent + capacity,
                credit: capacity,
                reserve: 0,
                reader,
            };
            // The status stays valid until the node's next request.
            let status = match (&self.output, self.reported) {
                (Some(output), None) => output.status(self.file.as_fd()),
                _ => Vec::new(),
            };
            let head = self.head(handle, after, now, FULL_STATE | OUTPUT);
            streams::encode(notes.payload, head, &status);
            self.reported = Some(now);
        }
        true
    }

    /// Returns the poll flags of the socket or pipe, and the total bytes that it had received at the same
    /// instant. Fails with `EAGAIN` if new data arrives during every attempt.
    fn snapshot(&self) -> Result<(PollFlags, u64), Errno> {
        const LOOKS: usize = 64;
        let mut before = self.arrived()?;
        for _ in 0..LOOKS {
            let ready = ready_for(self.file.as_fd(), WATCHED);
            let after = self.arrived()?;
            if before == after {
                return Ok((ready, after));
            }
            before = after;
        }
        Err(Errno::EAGAIN)
    }

    /// Returns the total bytes received on this socket or pipe, including those that are still unread.
    fn arrived(&self) -> Result<u64, Errno> {
        match self.taken_locally {
            Some(taken) => stream::unread_bytes(self.file.as_fd()).map(|waiting| taken + waiting as u64),
            None => stream::received(self.file.as_fd()),
        }
    }

    /// Replaces the read-ahead data that is waiting to be sent to the node. `bytes` is a copy; the original
    /// is still unread in the socket or pipe.
    fn set_peeked(&mut self, bytes: &[u8]) {
        self.peeked.clear();
        self.peeked.extend_from_slice(bytes);
        self.peeked_sent = 0;
    }

    /// Copies more data from the socket or pipe for read-ahead, without consuming it. Copies nothing if
    /// `held` is true or the node has enough data.
    ///
    /// Returns the number of unread bytes in home's kernel, including those already sent to the node. Returns
    /// `None` on error, or if another process has consumed data that home had copied.
    fn peek(&mut self, held: bool, scratch: &mut Vec<u8>) -> Option<usize> {
        let there = stream::unread_bytes(self.file.as_fd()).ok()?;
        if self.loopback.is_some() && there <= self.pushed {
            return Some(there);
        }
        let unseen = there.checked_sub(self.pushed + self.peeked.len() - self.peeked_sent)?;
        // The node has enough for now, and a peek would copy it all again for little gain.
        let is_enough =
            self.is_above_low_water() && (unseen < self.pushed / 2 || self.pushed > WINDOW_BYTES / 2);
        if held || unseen == 0 || self.peeked_sent < self.peeked.len() || is_enough {
            return Some(there);
        }

        match &mut self.input {
            Some(input) if there > BUSY_PIPE_BYTES => input.grow(self.file.as_fd()),
            None if there > LOW_WATER_BYTES / 4 => stream::grow(self.file.as_fd(), RECEIVE_BUFFER_BYTES_MAX),
            _ => {}
        }

        let most = there.min(self.pushed + PEEK_BYTES);
        if scratch.len() < most {
            scratch.resize(most, 0);
        }

        let (file, buffer) = (self.file.as_fd(), &mut scratch[..most]);
        let looked = match (&mut self.input, self.taken_locally) {
            (Some(input), _) => input.peek(file, self.pushed, buffer),
            (None, Some(_)) => stream::peek_bytes(file, buffer),
            (None, None) => stream::peek(file, buffer),
        };
        let count = looked.ok()?;

        self.set_peeked(scratch.get(self.pushed..count)?);
        Some(there)
    }

    fn write_invalidation(
        &mut self,
        handle: u64,
        after: u64,
        happened: bool,
        notes: &mut UpdateBuffer<'_>,
    ) -> bool {
        let was_reported = self.reported.take().is_some();
        self.invalidated |= was_reported;
        if was_reported || happened {
            streams::encode(notes.payload, unknown(handle, after), &[]);
        }
        true
    }

    fn head(&self, handle: u64, after: u64, now: ReportedState, flags: u32) -> Head {
        Head {
            handle: handle.into(),
            after: after.into(),
            limit: now.limit.into(),
            reader: now.reader.unwrap_or(0).into(),
            appended: self.local.as_ref().map_or(0, |local| local.appended).into(),
            reserve: now.reserve.into(),
            ready: u32::from(now.ready.bits()).into(),
            flags: flags.into(),
            ..Head::default()
        }
    }

    /// Removes `count` bytes from the socket or pipe at home, because the guest has read the node's copy of
    /// them. Returns true if there may be more data to send to the node.
    pub fn consume(&mut self, count: usize) -> Result<bool, Errno> {
        if count > self.pushed {
            return Err(Errno::EINVAL);
        }

        let taken = match &mut self.taken_locally {
            Some(all) => {
                let taken = match &mut self.input {
                    Some(input) => input.take(self.file.as_fd(), count)?,
                    None => stream::take_bytes(self.file.as_fd(), count)?,
                };
                *all += taken as u64;
                taken
            }
            None => match &mut self.loopback {
                Some(loopback) => {
                    loopback.owed += count;
                    self.catch_up();
                    count
                }
                None => stream::consume(self.file.as_fd(), count)?,
            },
        };
        if taken != count {
            return Err(Errno::EIO);
        }

        self.pushed -= count;
        self.wasted = self.wasted.saturating_sub(count);

        let Some(reported) = &mut self.reported else {
            return Ok(false);
        };

        if self.pushed == 0 && !reported.more && !reported.ready.contains(PollFlags::RDHUP) {
            // The node infers this without an update.
            reported.ready.remove(PollFlags::IN);
        }

        // A long write refills a pipe without an event, unless that has become empty.
        Ok(reported.more || self.input.is_some() && self.pushed == 0)
    }

    /// Passes the data of an already acknowledged guest write to home's kernel, and buffers what does not
    /// fit. Returns true if the node may need to be sent new readiness or write credit.
    ///
    /// # Errors
    /// Fails if the node has sent far more data than its write credit allows.
    pub fn append(&mut self, data: &[u8]) -> Result<bool, CreditExceeded> {
        self.check_room(data)?;

        self.spent += match self.output {
            Some(_) => data.len() as u64,
            None => cost(data.len()),
        };
        if self.is_drained() {
            // Writing would consume the socket's pending error, which the guest's next call must get.
            if ready_for(self.file.as_fd(), PollFlags::empty()).intersects(BROKEN) {
                return Ok(false);
            }
            match write(&mut self.output, self.file.as_fd(), data) {
                Ok(count) => self.keep_bytes(&data[count..]),
                Err(Errno::EAGAIN) => self.keep_bytes(data),
                Err(errno) => self.fail(errno),
            }
            self.push();
        } else {
            self.keep_bytes(data);
        }

        let is_slow = self.output.as_ref().is_some_and(Output::is_slow);
        let tells = |reported: ReportedState| {
            is_slow || !self.is_drained() || reported.limit.saturating_sub(self.spent) < reported.credit / 2
        };
        Ok(self.failed.is_some() || self.reported.is_some_and(tells))
    }

    fn check_room(&self, data: &[u8]) -> Result<(), CreditExceeded> {
        // A terminal's backlog may get what has been spooled for several handles.
        let is_shared = self
            .output
            .as_ref()
            .is_some_and(|output| output.sort == OutputKind::Terminal);
        let bytes_max = BUFFERED_BYTES_MAX + if is_shared { SPOOL_BYTES_MAX } else { 0 };
        (self.backlog.len() + data.len() <= bytes_max)
            .then_some(())
            .ok_or(CreditExceeded)
    }

    /// Like [`append`](Self::append), but puts the data behind the backlog of `other`, which writes to the same terminal.
    pub(crate) fn divert(&mut self, other: &mut Self, data: &[u8]) -> Result<(), CreditExceeded> {
        other.check_room(data)?;
        other.keep_bytes(data);
        self.spent += data.len() as u64;
        Ok(())
    }

    /// Buffers data that a guest has written, until home's kernel can accept it.
    fn keep_bytes(&mut self, data: &[u8]) {
        self.backlog.extend(data);
        if self.output.is_some() && !data.is_empty() {
            self.pieces.push_back(data.len());
        }
    }

    /// Closes the agent's descriptor. With `SO_LINGER`, the last close may block, so it gets its own thread.
    pub fn close(self: Box<Self>) {
        let file = self.file;
        let lingers = matches!(rustix::net::sockopt::socket_linger(&file), Ok(Some(time)) if !time.is_zero());
        if lingers && let Err(error) = std::thread::Builder::new().spawn(move || drop(file)) {
            tracing::debug!("a lingering socket was closed synchronously: {error}");
        }
    }

    /// Passes buffered write-behind data to home's kernel. Returns `true` if nothing remains.
    pub fn flush(&mut self) -> bool {
        if !self.awaited.is_empty() {
            return false;
        }

        while !self.backlog.is_empty() {
            // The guest's next call gets the error from the kernel.
            if ready_for(self.file.as_fd(), PollFlags::empty()).contains(PollFlags::HUP) {
                self.abandon();
                break;
            }
            let part = match self.pieces.front() {
                Some(length) => &self.backlog.make_contiguous()[..*length],
                None => self.backlog.as_slices().0,
            };
            match write(&mut self.output, self.file.as_fd(), part) {
                Ok(count) => {
                    self.backlog.drain(..count);
                    match self.pieces.front_mut() {
                        Some(length) if *length > count => *length -= count,
                        _ => drop(self.pieces.pop_front()),
                    }
                }
                Err(Errno::EAGAIN) => return false,
                Err(errno) => self.fail(errno),
            }
        }

        if std::mem::take(&mut self.ends) {
            // The connection may already be broken.
            if let Err(errno) = rustix::net::shutdown(&self.file, Shutdown::Write) {
                tracing::debug!(?self.file, "cannot shut the socket down: {errno}");
            }
        }
        self.writers.clear();
        true
    }

    /// Discards the data that guests have written but home's kernel has not yet accepted.
    pub fn abandon(&mut self) {
        self.backlog.clear();
        self.pieces.clear();
    }

    /// Discards the guests' buffered data after a write at home has failed. Saves the errno for the guest,
    /// because the kernel reports it only once. `EPIPE` is not saved, since every later write gets it too.
    fn fail(&mut self, errno: Errno) {
        self.abandon();
        if errno != Errno::EPIPE {
            self.failed = Some(errno);
        }
    }

    /// Takes the errno of a failed write-behind, if it has not been reported yet.
    pub fn take_failure(&mut self) -> Option<Errno> {
        self.failed.take()
    }
}

fn write(output: &mut Option<Output>, file: BorrowedFd<'_>, data: &[u8]) -> Result<usize, Errno> {
    match output {
        Some(output) => output.write(file, data),
        None => stream::append(file, data),
    }
}

/// Builds a message that tells the node to discard its cached state of the socket, pipe, terminal or file
/// `handle`. The node must then ask home on the next access. `after` is the ID of the node's latest I/O
/// request on `handle`.
pub fn unknown(handle: u64, after: u64) -> Head {
    Head {
        handle: handle.into(),
        after: after.into(),
        flags: UNKNOWN.into(),
        ..Head::default()
    }
}
