//! The send side of a session: queues frames, schedules their fragmentation, and retains fragments until they
//! are acknowledged.
//!
//! *Ordered* frames share one queue. *Data* frames have one queue per stream (the receiving job). Frames
//! are fragmented only as fast as the connection accepts data, so a small frame never waits behind more than
//! [`Limits::unsent_bytes_max`] of bulk data. Deficit round robin schedules between the ordered queue and the
//! streams, and among the streams: each gets its quantum of bytes in turn.
//!
//! * A data frame starts only after all earlier ordered frames have been sent, so it never overtakes them.
//! * Ordered frames overtake data frames.
//! * A *fence* is an ordered frame that overtakes nothing.
//! * *Urgent* frames overtake all others, between any two fragments.
//!
//! A frame starts only when all of it fits in the peer's window, so every started frame can be finished.
//!
//! Data frames also wait while the connection has enough [in flight](Flight). Ordered frames wait only if urgent ones are
//! expected, and never overtake each other, so those who send many must watch the [congestion](Outbox::congestion).

use std::collections::VecDeque;
use std::io::IoSlice;

use zerocopy::IntoBytes;

use super::flight::{Congestion, Flight};
use super::record::{FIRST, HEAD_BYTES, Head, LAST, TIMED};
use super::send_buffer::SendBuffer;
use super::{Class, Limits, ProtocolError, Time};
use crate::frame::HEADER_BYTES;

/// The factor by which the ordered queue grows when it holds what the connection's buffers otherwise would.
const BACKLOG_FACTOR: usize = 4;

/// An outgoing frame that has not yet been completely copied into the send buffer as fragments.
#[derive(Debug)]
struct QueuedFrame {
    /// The encoded frame, including its header.
    bytes: Vec<u8>,
    /// Number of this frame's bytes that have already been copied into the send buffer as fragments.
    fragmented_bytes: usize,
    /// The reassembly id that each fragment of this frame carries. It lets the peer separate the fragments of
    /// interleaved bulk data frames. In-order frames use 0.
    slot: u32,
    /// Number of non-bulk frames that were queued before this frame. If this frame carries bulk data, it
    /// waits until that many have reached the send buffer, so that it cannot overtake them.
    after: u64,
    /// Whether the frame was queued for in-order delivery rather than as bulk data. Only such frames are
    /// counted in `ordered_in` and `ordered_out`.
    ordered: bool,
}

impl QueuedFrame {
    fn rest(&self) -> usize {
        self.bytes.len() - self.fragmented_bytes
    }
}

/// The queue of bulk data frames for one receiving job.
#[derive(Debug)]
struct Stream {
    key: u32,
    frames: VecDeque<QueuedFrame>,
    /// Bytes that this queue may still send before the next queue gets a turn (deficit round robin).
    deficit: usize,
}

/// The send queue from which the next frame fragment is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Urgent,
    Ordered,
    Data,
    /// No queue has a frame that can be sent now.
    Nothing,
}

/// Send-side state of the link between home and a node. It persists across reconnections.
#[derive(Debug)]
pub struct Outbox {
    limits: Limits,
    urgent: VecDeque<QueuedFrame>,
    urgent_bytes: usize,
    pub expects_urgent: bool,
    ordered: VecDeque<QueuedFrame>,
    ordered_bytes: usize,
    /// Bytes of in-order frames that may still be sent before bulk data gets a turn (deficit round robin).
    ordered_deficit: usize,
    /// The non-empty queues of bulk data frames, one per receiving job, in round-robin order.
    streams: VecDeque<Stream>,
    data_bytes: usize,
    /// Total number of frames ever queued for in-order delivery, counted across reconnections.
    ordered_in: u64,
    ordered_out: u64,
    slot_last: u32,
    /// The encoded frame fragments that the peer has not acknowledged: first those already sent, then the
    /// unsent ones.
    send_buffer: SendBuffer,
    /// The length of each encoded frame fragment in `send_buffer`, oldest first.
    lengths: VecDeque<u32>,
    /// The sequence number of the oldest unacknowledged frame fragment, which is the first in `send_buffer`.
    base: u64,
    /// Number of frame fragments in `send_buffer` that have been completely written to the current
    /// connection. `sent_bytes` is their total size.
    sent: usize,
    sent_bytes: usize,
    /// If a frame fragment has been only partly written to the connection, the number of its bytes written so
    /// far.
    sent_part: usize,
    /// One past the sequence number of the newest frame fragment ever completely sent. An acknowledgement
    /// beyond this point is a protocol error. Retransmitting after a reconnection does not lower the value.
    sent_end: u64,
    /// Total size of all frames that this end has begun to send. The count persists across reconnections, and
    /// is used to stay within the peer's receive window.
    begun_bytes: u64,
    taken_bytes: u64,
    /// The peer's receive window in bytes.
    window: u64,
    pub flight: Flight,
}

impl Outbox {
    pub fn new(limits: Limits) -> Self {
        Self {
            urgent: VecDeque::new(),
            urgent_bytes: 0,
            expects_urgent: false,
            ordered: VecDeque::new(),
            ordered_bytes: 0,
            ordered_deficit: limits.quantum_bytes,
            streams: VecDeque::new(),
            data_bytes: 0,
            ordered_in: 0,
            ordered_out: 0,
            slot_last: 0,
            send_buffer: SendBuffer::default(),
            lengths: VecDeque::new(),
            base: 0,
            sent: 0,
            sent_bytes: 0,
            sent_part: 0,
            sent_end: 0,
            begun_bytes: 0,
            taken_bytes: 0,
            window: 0,
            flight: Flight::new(Time::ZERO),
            limits,
        }
    }

    /// Returns true if a frame with `length` payload bytes can be queued now.
    pub fn has_capacity(&self, class: Class, length: usize) -> bool {
        let length = length + HEADER_BYTES;
        let ordered_max =
            self.limits.ordered_bytes_max * if self.expects_urgent { BACKLOG_FACTOR } else { 1 };
        let (held, max) = match class {
            Class::Urgent => (self.urgent_bytes, self.limits.small_reserve_bytes),
            Class::Data { .. } => (self.data_bytes, self.limits.data_bytes_max),
            // The reserve keeps small frames from waiting for space behind large ones.
            _ if length <= self.limits.small_bytes_max => {
                (self.ordered_bytes, ordered_max + self.limits.small_reserve_bytes)
            }
            // Count unsent fragments too. A writer that waits for them to drain gets its frame fragmented
            // directly, which saves a copy.
            _ => (self.ordered_bytes + self.unsent_bytes(), ordered_max),
        };
        held == 0 || held + length <= max
    }

    /// Queues a frame. The caller must first check for [queue space](Self::has_capacity).
    pub fn push(
        &mut self,
        class: Class,
        head: &[u8; HEADER_BYTES],
        parts: &[&[u8]],
        may_cut: bool,
        received: u64,
    ) {
        let length = HEADER_BYTES + parts.iter().map(|part| part.len()).sum::<usize>();
        let fits = self.unsent_bytes() + length <= self.limits.ordered_bytes_max
            && (!self.expects_urgent || self.send_buffer.len() + length <= self.flight.window.bytes());
        if !matches!(class, Class::Data { .. })
            && may_cut
            && self.is_idle()
            && fits
            && self.fits_window(length)
        {
            // Common case: no later frame can overtake this one, so fragment it immediately.
            debug_assert_eq!(
                self.ordered_in, self.ordered_out,
                "a frame overtakes an ordered one"
            );
            self.ordered_in += 1;
            self.ordered_out += 1;
            self.begun_bytes += length as u64;
            self.fragment_whole_frame(length, head, parts, received);
            return;
        }
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(head);
        for part in parts {
            bytes.extend_from_slice(part);
        }
        let mut frame = QueuedFrame {
            bytes,
            fragmented_bytes: 0,
            slot: 0,
            after: self.ordered_in,
            ordered: true,
        };
        if matches!(class, Class::Ordered | Class::Fence) {
            if class == Class::Fence {
                self.promote_data_frames();
            }
            self.ordered_in += 1;
            self.ordered_bytes += length;
            self.ordered.push_back(frame);
            return;
        }

        self.slot_last = self.slot_last.checked_add(1).unwrap_or(1);
        frame.slot = self.slot_last;
        frame.ordered = false;
        let Class::Data { stream } = class else {
            self.urgent_bytes += length;
            return self.urgent.push_back(frame);
        };
        self.data_bytes += length;
        match self.streams.iter_mut().find(|other| other.key == stream) {
            Some(stream) => stream.frames.push_back(frame),
            None => self.streams.push_back(Stream {
                key: stream,
                frames: VecDeque::from([frame]),
                deficit: self.limits.quantum_bytes,
            }),
        }
    }

    /// Moves all queued bulk data frames to the ordered queue, so that later frames cannot overtake them.
    pub fn promote_data_frames(&mut self) {
        self.ordered_bytes += self.data_bytes;
        self.data_bytes = 0;
        for frame in self.streams.drain(..).flat_map(|stream| stream.frames) {
            match frame.fragmented_bytes {
                0 => self.ordered.push_back(frame),
                // Started frames go first: they occupy window space that other frames may be waiting for.
                _ => self.ordered.push_front(frame),
            }
        }
    }

    /// Returns true if no frame is waiting to be fragmented.
    pub fn is_idle(&self) -> bool {
        self.urgent.is_empty() && self.ordered.is_empty() && self.streams.is_empty()
    }

    /// Returns true if all frames have been fragmented and sent.
    pub fn is_flushed(&self) -> bool {
        self.is_idle() && self.unsent_bytes() == 0
    }

    /// Returns the number of bytes retained until the peer acknowledges them.
    pub fn unacknowledged_bytes(&self) -> usize {
        self.send_buffer.len()
    }

    /// Returns the number of bytes waiting to be fragmented.
    pub fn waiting_bytes(&self) -> usize {
        self.urgent_bytes + self.ordered_bytes + self.data_bytes
    }

    pub fn congestion(&self) -> Option<Congestion> {
        self.flight.congestion(
            self.send_buffer.len() + self.ordered_bytes,
            !self.streams.is_empty(),
        )
    }

    /// Returns whether frames wait for an acknowledgement.
    pub fn is_throttled(&self) -> bool {
        (!self.streams.is_empty() || self.has_backlog()) && self.flight.is_full(self.send_buffer.len())
    }

    /// Returns whether the ordered frames would noticeably delay an urgent one.
    fn has_backlog(&self) -> bool {
        self.expects_urgent && self.ordered_bytes > self.flight.step_bytes()
    }

    fn fragment_bytes(&self) -> usize {
        self.limits.fragment_bytes_max.min(self.flight.step_bytes())
    }

    fn unsent_bytes(&self) -> usize {
        self.send_buffer.len() - self.sent_bytes - self.sent_part
    }

    fn fits_window(&self, length: usize) -> bool {
        // A frame larger than the whole window is sent alone.
        let outstanding = self.begun_bytes - self.taken_bytes;
        outstanding == 0 || outstanding + length as u64 <= self.window
    }

    /// Splits queued frames into fragments and moves them to the send buffer. Stops when the buffer holds
    /// `unsent_bytes_max` unsent bytes, or when no queued frame may be sent yet.
    pub fn fragment(&mut self, received: u64) {
        while self.unsent_bytes() < self.limits.unsent_bytes_max {
            match self.next() {
                Next::Nothing => break,
                Next::Urgent => {
                    let Some(mut frame) = self.urgent.pop_front() else {
                        break;
                    };
                    while frame.rest() > 0 {
                        self.urgent_bytes -= self.next_fragment(&mut frame, received);
                    }
                }
                Next::Ordered => {
                    let Some(mut frame) = self.ordered.pop_front() else {
                        break;
                    };
                    debug_assert!(
                        frame.after <= self.ordered_out,
                        "a frame overtakes an ordered one"
                    );
                    let length = self.next_fragment(&mut frame, received);
                    self.ordered_bytes -= length;
                    self.ordered_deficit = self.ordered_deficit.saturating_sub(length);
                    if frame.rest() > 0 {
                        self.ordered.push_front(frame);
                    } else if frame.ordered {
                        debug_assert_eq!(frame.after, self.ordered_out, "ordered frames leave as they came");
                        self.ordered_out += 1;
                    }
                }
                Next::Data => {
                    // `next` has checked that the front stream is eligible.
                    let Some(mut stream) = self.streams.pop_front() else {
                        break;
                    };
                    let Some(mut frame) = stream.frames.pop_front() else {
                        continue;
                    };
                    debug_assert!(frame.after <= self.ordered_out, "data overtakes an ordered frame");
                    let length = self.next_fragment(&mut frame, received);
                    self.data_bytes -= length;
                    if frame.rest() > 0 {
                        stream.frames.push_front(frame);
                    }
                    stream.deficit = stream.deficit.saturating_sub(length);
                    if stream.frames.is_empty() {
                        // Drop the empty stream along with its deficit.
                    } else if stream.deficit > 0 {
                        self.streams.push_front(stream);
                    } else {
                        stream.deficit = self.limits.quantum_bytes;
                        self.streams.push_back(stream);
                    }
                    self.ordered_deficit = (self.ordered_deficit + length).min(2 * self.limits.quantum_bytes);
                }
            }
        }

        debug_assert_eq!(
            self.is_idle(),
            self.waiting_bytes() == 0,
            "each queued byte is counted once"
        );
        self.check_retained();
    }

    /// Chooses the queue that sends the next fragment. There is one queue for frames that must stay in order,
    /// and one per receiving job for bulk data. If a bulk queue is chosen, it is rotated to the front of
    /// `streams`.
    fn next(&mut self) -> Next {
        if let Some(frame) = self.urgent.front() {
            if self.fits_window(frame.bytes.len()) {
                return Next::Urgent;
            }
            // Only the end of a started frame makes room.
            if self
                .ordered
                .front()
                .is_some_and(|frame| frame.fragmented_bytes > 0)
            {
                return Next::Ordered;
            }
            return if self.find_stream(false) {
                Next::Data
            } else {
                Next::Nothing
            };
        }

        let ordered = match self.ordered.front() {
            Some(_) if self.has_backlog() && self.is_throttled() => return Next::Nothing,
            None if self.is_throttled() => return Next::Nothing,
            None => Next::Nothing,
            Some(frame) if frame.fragmented_bytes > 0 || self.fits_window(frame.bytes.len()) => Next::Ordered,
            // The window is too full. Start no other frame meanwhile, or this one could starve.
            Some(_) => {
                return match self.find_stream(false) {
                    true => Next::Data,
                    false => Next::Nothing,
                };
            }
        };
        if ordered == Next::Ordered && self.ordered_deficit > 0 {
            return Next::Ordered;
        }
        match self.find_stream(true) {
            true => Next::Data,
            false => ordered,
        }
    }

    /// Rotates the per-job queues of bulk data until the front one can send a fragment. Returns false if
    /// none can. If `may_begin` is false, only a queue with a partly sent frame qualifies.
    fn find_stream(&mut self, may_begin: bool) -> bool {
        for _ in 0..self.streams.len() {
            let ready = self
                .streams
                .front()
                .and_then(|stream| stream.frames.front())
                .is_some_and(|frame| {
                    frame.fragmented_bytes > 0
                        || may_begin && frame.after <= self.ordered_out && self.fits_window(frame.bytes.len())
                });
            if ready {
                return true;
            }
            self.streams.rotate_left(1);
        }
        false
    }

    /// Copies the next fragment of `frame` into the send buffer, and returns the fragment's length.
    fn next_fragment(&mut self, frame: &mut QueuedFrame, received: u64) -> usize {
        let length = frame.rest().min(self.fragment_bytes());
        let mut flags = 0;
        if frame.fragmented_bytes == 0 {
            debug_assert!(
                self.fits_window(frame.bytes.len()),
                "the peer has room for all of a frame that starts"
            );
            flags |= FIRST;
            self.begun_bytes += frame.bytes.len() as u64;
        }
        if length == frame.rest() {
            flags |= LAST;
        }
        self.push_header(flags, length, frame.slot, received);
        self.send_buffer
            .extend(&frame.bytes[frame.fragmented_bytes..frame.fragmented_bytes + length]);
        frame.fragmented_bytes += length;
        length
    }

    /// Splits an outgoing frame into fragments and copies them straight into the send buffer, bypassing the
    /// frame queues. `head` is the frame's header and `parts` is its payload.
    fn fragment_whole_frame(
        &mut self,
        length: usize,
        head: &[u8; HEADER_BYTES],
        parts: &[&[u8]],
        received: u64,
    ) {
        let all = std::iter::once(&head[..]).chain(parts.iter().copied());
        let (mut left, mut capacity, mut flags) = (length, 0, FIRST);
        for mut part in all {
            while !part.is_empty() {
                if capacity == 0 {
                    capacity = left.min(self.fragment_bytes());
                    left -= capacity;
                    if left == 0 {
                        flags |= LAST;
                    }
                    self.push_header(flags, capacity, 0, received);
                    flags = 0;
                }
                let (now, later) = part.split_at(part.len().min(capacity));
                self.send_buffer.extend(now);
                capacity -= now.len();
                part = later;
            }
        }
    }

    /// Frees surplus empty chunks of the retransmission buffer. Intended for when the link is idle.
    pub fn trim(&mut self) {
        self.send_buffer.trim();
    }

    fn push_header(&mut self, mut flags: u8, length: usize, slot: u32, received: u64) {
        let number = self.base + self.lengths.len() as u64;
        if self
            .flight
            .handle_fragment(number, length, self.send_buffer.len())
        {
            flags |= TIMED;
        }

        self.lengths.push_back((HEAD_BYTES + length) as u32);
        self.send_buffer
            .extend(Head::fragment(flags, length, slot, number, received).as_bytes());
    }

    /// Returns true unless a frame fragment has been only partly written to the connection.
    pub fn at_boundary(&self) -> bool {
        self.sent_part == 0
    }

    /// Points `slices` at the send buffer's unsent bytes, for a vectored write. Stops when the slices run out
    /// or, if `only_this` is set, at the end of the current frame fragment.
    pub fn unsent<'a>(&'a self, only_this: bool, slices: &mut [IoSlice<'a>]) {
        let start = self.sent_bytes + self.sent_part;
        let end = match (only_this, self.lengths.get(self.sent)) {
            (true, Some(length)) => self.sent_bytes + *length as usize,
            _ => self.send_buffer.len(),
        };
        self.send_buffer.slices(start..end, slices);
    }

    /// Records that `count` more bytes were written to the connection.
    pub fn mark_sent(&mut self, mut count: usize) {
        while let Some(length) = self.lengths.get(self.sent) {
            let rest = *length as usize - self.sent_part;
            if count < rest {
                self.sent_part += count;
                return;
            }
            count -= rest;
            self.sent_part = 0;
            self.sent_bytes += *length as usize;
            self.sent += 1;
            self.sent_end = self.sent_end.max(self.base + self.sent as u64);
        }
        debug_assert_eq!(count, 0);
    }

    /// Processes a cumulative acknowledgement of `received` fragments.
    pub fn acknowledged(&mut self, received: u64) -> Result<(), ProtocolError> {
        if received > self.sent_end {
            return Err(ProtocolError::Acknowledgement);
        }
        // The acknowledgement may be outdated, or cover fragments that are being retransmitted.
        let count = received.saturating_sub(self.base).min(self.sent as u64);
        self.discard_acknowledged(count as usize);
        self.check_retained();
        Ok(())
    }

    /// Asserts that every fragment is retained until the peer has acknowledged it.
    fn check_retained(&self) {
        let (next, end) = (
            self.base + self.sent as u64,
            self.base + self.lengths.len() as u64,
        );
        debug_assert!(
            next <= self.sent_end && self.sent_end <= end,
            "a fragment was skipped, or discarded unsent"
        );
        debug_assert!(
            self.sent_bytes + self.sent_part <= self.send_buffer.len(),
            "more was sent than is retained"
        );
        debug_assert_eq!(
            self.lengths.is_empty(),
            self.send_buffer.len() == 0,
            "fragments are discarded whole"
        );
    }

    fn discard_acknowledged(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        let bytes: usize = self.lengths.drain(..count).map(|length| length as usize).sum();
        self.send_buffer.discard_front(bytes);
        self.base += count as u64;
        self.sent -= count;
        self.sent_bytes -= bytes;
        self.flight.handle_acknowledgement(self.base, bytes);
    }

    /// Processes a credit update: the peer has consumed `taken` frame bytes in total.
    pub fn credited(&mut self, taken: u64) -> Result<(), ProtocolError> {
        if taken > self.begun_bytes {
            return Err(ProtocolError::Acknowledgement);
        }
        self.taken_bytes = self.taken_bytes.max(taken);
        Ok(())
    }

    /// Rewinds the send buffer after a reconnection. `received` is the number of frame fragments that the
    /// peer has received; all later fragments will be retransmitted.
    pub fn restart(&mut self, received: u64, window: u64) -> Result<(), ProtocolError> {
        let count = received
            .checked_sub(self.base)
            .filter(|_| received <= self.sent_end)
            .ok_or(ProtocolError::Acknowledgement)?;
        self.sent = self.lengths.len();
        self.sent_bytes = self.send_buffer.len();
        self.discard_acknowledged(count as usize);
        self.sent = 0;
        self.sent_bytes = 0;
        self.sent_part = 0;
        // The new connection may take a different route.
        self.flight = Flight::new(self.flight.now);
        self.window = window.min(self.limits.window_bytes as u64);

        debug_assert_eq!(
            self.base, received,
            "sending resumes at the first fragment that the peer lacks"
        );
        self.check_retained();
        Ok(())
    }
}
