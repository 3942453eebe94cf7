//! The receive side of the link between home and a node. It checks sequence numbers, reassembles fragments,
//! and queues complete frames until they are consumed.

use std::collections::{HashMap, VecDeque};

use zerocopy::FromBytes;

use super::record::{FIRST, HEAD_BYTES, Head, LAST, RecordKind, TIMED};
use super::{Limits, ProtocolError};
use crate::frame::{self, Frame, HEADER_BYTES};

/// Maximum buffer size preallocated for an incoming frame: the largest read or write plus its headers.
const PREALLOCATED_BYTES_MAX: usize = (1 << 20) + (4 << 10);

/// A partially reassembled frame.
#[derive(Debug)]
struct Partial {
    frame: Frame,
    /// The length that the frame's payload will have once all its fragments have arrived.
    length: usize,
}

/// Receive-side state of the link between home and a node. It persists across reconnections.
#[derive(Debug)]
pub struct Inbox {
    /// The bytes of a record (a frame fragment or control message) that has only partly arrived from the
    /// peer.
    part: Vec<u8>,
    /// Number of frame fragments received from the peer, counted across reconnections.
    received: u64,
    /// Number of fragments acknowledged to the peer.
    acknowledged: u64,
    /// Partly received frames, by reassembly id. All fragments of one frame carry the same id. In-order
    /// frames use id 0.
    partial: HashMap<u32, Partial>,
    /// Complete frames that have not been consumed yet.
    ready: VecDeque<Frame>,
    /// Total size of all frames that have begun to arrive, consumed or not. The count persists across
    /// reconnections, and is used to enforce the receive window.
    begun_bytes: u64,
    taken_bytes: u64,
    credited_bytes: u64,
    /// Whether a fragment since the last acknowledgement has asked for a prompt one.
    is_timed: bool,
    window: u64,
}

/// A flow-control, keepalive or close message received from the link's peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlRecord {
    /// The total number of frame bytes that the peer has consumed.
    Credit(u64),
    /// The peer requests a pong with this number.
    Ping(u64),
    /// The reply to the ping with this number.
    Pong(u64),
    /// The peer is closing the home-node session.
    Close,
    /// The peer suspends keepalive for at most this many seconds.
    Rest(u64),
}

impl Inbox {
    pub fn new(limits: &Limits) -> Self {
        Self {
            part: Vec::new(),
            received: 0,
            acknowledged: 0,
            partial: HashMap::new(),
            ready: VecDeque::new(),
            begun_bytes: 0,
            taken_bytes: 0,
            credited_bytes: 0,
            is_timed: false,
            window: limits.window_bytes as u64,
        }
    }

    /// Returns the number of fragments received.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Returns the total size in bytes of all frames dequeued from the receive queue so far.
    pub fn taken_bytes(&self) -> u64 {
        self.taken_bytes
    }

    /// Returns the number of bytes received from the peer and not yet consumed, including incomplete frames.
    #[cfg(test)]
    pub fn held_bytes(&self) -> usize {
        let partial: usize = self
            .partial
            .values()
            .map(|partial| partial.frame.payload.len())
            .sum();
        let ready: usize = self.ready.iter().map(|frame| frame.payload.len()).sum();
        self.part.len() + partial + ready
    }

    /// Discards the frame fragment or control message that had only partly arrived when the connection was
    /// lost.
    pub fn discard_partial_record(&mut self) {
        self.part.clear();
    }

    /// Dequeues the next complete frame.
    pub fn next_frame(&mut self) -> Option<Frame> {
        let frame = self.ready.pop_front()?;
        self.taken_bytes += (HEADER_BYTES + frame.payload.len()) as u64;
        debug_assert!(
            self.taken_bytes <= self.begun_bytes,
            "a frame frees only the window that it took"
        );
        Some(frame)
    }

    /// Returns true if a complete frame is queued.
    pub fn has_frame(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns true if the peer should be sent an acknowledgement and new flow-control credit. Normally an
    /// update is due on request, or after a sixteenth of the receive window has been consumed. If `idle` is set,
    /// any amount is enough.
    pub fn is_update_due(&self, idle: bool) -> bool {
        let taken = self.taken_bytes - self.credited_bytes;
        if idle {
            return taken > 0 || self.received > self.acknowledged;
        }
        taken * 16 >= self.window || self.is_timed
    }

    /// Records that all received fragments have been acknowledged.
    pub fn mark_acknowledged(&mut self) {
        debug_assert!(
            self.acknowledged <= self.received,
            "an acknowledgement is never withdrawn"
        );
        self.acknowledged = self.received;
        self.is_timed = false;
    }

    /// Records that the peer has been sent an up-to-date acknowledgement and receive window update.
    pub fn mark_credited(&mut self) {
        self.mark_acknowledged();
        debug_assert!(
            self.credited_bytes <= self.taken_bytes,
            "credit is never withdrawn"
        );
        self.credited_bytes = self.taken_bytes;
    }

    /// Parses bytes from the peer into records: frame fragments and control messages. Stops at the first
    /// error.
    ///
    /// `hear` is called for each record, with the peer's cumulative acknowledgement and the control message,
    /// if any. `hear` must reject records that follow [`ControlRecord::Close`].
    pub fn receive(
        &mut self,
        mut bytes: &[u8],
        mut hear: impl FnMut(u64, Option<ControlRecord>) -> Result<(), ProtocolError>,
    ) -> Result<(), ProtocolError> {
        while !bytes.is_empty() {
            if self.part.is_empty() {
                match whole_record(bytes)? {
                    Some(length) => {
                        let (record, rest) = bytes.split_at(length);
                        bytes = rest;
                        self.take_record(record, &mut hear)?;
                    }
                    None => {
                        self.part.extend_from_slice(bytes);
                        return Ok(());
                    }
                }
                continue;
            }
            // Complete the header first, since it contains the record length.
            let wanted = match self.part.len() < HEAD_BYTES {
                true => HEAD_BYTES,
                false => record_length(&self.part)?,
            };
            let (more, rest) = bytes.split_at((wanted - self.part.len()).min(bytes.len()));
            self.part.extend_from_slice(more);
            bytes = rest;
            if whole_record(&self.part)?.is_some() {
                let record = std::mem::take(&mut self.part);
                self.take_record(&record, &mut hear)?;
                self.part = record;
                self.part.clear();
            }
        }
        Ok(())
    }

    fn take_record(
        &mut self,
        record: &[u8],
        hear: &mut impl FnMut(u64, Option<ControlRecord>) -> Result<(), ProtocolError>,
    ) -> Result<(), ProtocolError> {
        let (head, payload) =
            Head::ref_from_prefix(record).map_err(|_| ProtocolError::Record("that is too short"))?;
        let heard = match head.check()? {
            RecordKind::Fragment => {
                self.handle_fragment(head, payload)?;
                None
            }
            RecordKind::Credit => Some(ControlRecord::Credit(head.number())),
            RecordKind::Ping => Some(ControlRecord::Ping(head.number())),
            RecordKind::Pong => Some(ControlRecord::Pong(head.number())),
            RecordKind::Close => Some(ControlRecord::Close),
            RecordKind::Rest => Some(ControlRecord::Rest(head.number())),
        };
        hear(head.received(), heard)
    }

    fn handle_fragment(&mut self, head: &Head, bytes: &[u8]) -> Result<(), ProtocolError> {
        if head.number() < self.received {
            // A duplicate, retransmitted after a reconnection.
            return Ok(());
        }
        if head.number() > self.received {
            return Err(ProtocolError::Gap {
                expected: self.received,
                got: head.number(),
            });
        }
        let mut partial = if head.flags() & FIRST != 0 {
            self.begin(head.slot(), bytes)?
        } else {
            let mut partial = self
                .partial
                .remove(&head.slot())
                .ok_or(ProtocolError::Record("of a frame that was not begun"))?;
            partial.frame.payload.extend_from_slice(bytes);
            partial
        };
        let whole = partial.frame.payload.len() == partial.length;
        if partial.frame.payload.len() > partial.length || whole != (head.flags() & LAST != 0) {
            return Err(ProtocolError::Record("that does not end where its frame does"));
        }
        if whole {
            partial.frame.payload.shrink_to(partial.length);
            self.ready.push_back(partial.frame);
        } else {
            self.partial.insert(head.slot(), partial);
        }
        self.received += 1;
        self.is_timed |= head.flags() & TIMED != 0;
        Ok(())
    }

    fn begin(&mut self, slot: u32, bytes: &[u8]) -> Result<Partial, ProtocolError> {
        let (head, payload) = bytes
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or(ProtocolError::Record("without a frame's header"))?;
        let head = frame::decode_head(head)?;
        if self.partial.contains_key(&slot) {
            return Err(ProtocolError::Record("that begins a frame within another"));
        }
        let outstanding = self.begun_bytes - self.taken_bytes;
        let length = (HEADER_BYTES + head.length) as u64;
        if outstanding > 0 && outstanding + length > self.window {
            return Err(ProtocolError::Window);
        }
        self.begun_bytes += length;
        let mut data = Vec::with_capacity(head.length.min(payload.len().max(PREALLOCATED_BYTES_MAX)));
        data.extend_from_slice(payload);
        Ok(Partial {
            frame: Frame {
                kind: head.kind,
                id: head.id,
                payload: data,
            },
            length: head.length,
        })
    }
}

fn record_length(bytes: &[u8]) -> Result<usize, ProtocolError> {
    let (head, _) = Head::ref_from_prefix(bytes).map_err(|_| ProtocolError::Record("that is too short"))?;
    head.check()?;
    Ok(HEAD_BYTES + head.length())
}

/// Returns the encoded length of the first frame fragment or control message in `bytes`. Returns `None` if
/// only part of that fragment or message has arrived.
fn whole_record(bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
    if bytes.len() < HEAD_BYTES {
        return Ok(None);
    }
    let length = record_length(bytes)?;
    Ok((length <= bytes.len()).then_some(length))
}
