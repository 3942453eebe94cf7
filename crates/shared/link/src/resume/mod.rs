//! A pure state machine for one end of a session that survives reconnections.
//!
//! Frames are split into fragments. In each direction, fragments are numbered, acknowledged cumulatively and
//! retained until acknowledged; a new connection resumes from the position that the peer reports. So every
//! frame arrives exactly once and in order. The state machine never reads a clock or a socket: [`Time`] is an
//! argument, and bytes are passed in and out.
//!
//! * Connections: [`Core::up`] after connecting and completing the handshake ([`proof`]), [`Core::down`] when
//!   the connection is lost.
//! * Input: [`Core::receive`] for bytes, [`Core::handle_timeout`] at [`Core::next_timeout`], [`Core::send`]
//!   for a frame if [`Core::has_capacity`], [`Core::close`] to end the session. Before sending or transmitting,
//!   [`Core::set_time`].
//! * Output: [`Core::transmit`] and [`Core::transmitted`] for bytes, [`Core::next_frame`] for frames,
//!   [`Core::phase`].
//! * Breaks: [`Core::rest`] suspends keepalive at both ends, until [`Core::wake`] or a new connection. Frames still travel.
//!
//! An error means that the peer violated the protocol, and is fatal to the session.
//!
//! [`Class`] defines the **reordering rules** and [`Limits`] the **bounds**. A frame is started only when it
//! fits in the receiver's window, so the window bounds both the retained fragments and the frames waiting to
//! be consumed.

mod flight;
pub mod handshake;
mod inbox;
mod keepalive;
mod outbox;
pub mod proof;
mod record;
mod send_buffer;
#[cfg(test)]
mod tests;

use std::io::IoSlice;
use std::time::Duration;

use thiserror::Error;
use zerocopy::IntoBytes;

use crate::frame::{self, Frame, FrameError, Kind};
pub use flight::Congestion;
use inbox::{ControlRecord, Inbox};
use keepalive::{Due, Keepalive};
use outbox::Outbox;
use proof::ConnectionParameters;
use record::{Head, RecordKind};

/// A timestamp, relative to an arbitrary origin. Home and the node each choose their own origin.
pub type Time = Duration;

/// Maximum number of slices in one vectored write.
pub const SLICES: usize = 8;

/// Maximum total size of the flow-control and keepalive messages waiting to be sent to the peer.
const CONTROL_BYTES_MAX: usize = 4 << 10;

/// The longest [rest](Core::rest).
pub const REST_TIME_MAX: Duration = Duration::from_hours(30 * 24);

/// Determines which frames an outgoing frame may overtake in the link's send queues, and which may overtake
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// The frame is delivered in order with other `Ordered` frames, but may overtake bulk data. This is the
    /// default.
    Ordered,
    /// The frame carries bulk data, such as file contents, for one job. Later frames may overtake this
    /// frame, so they must not depend on it. Bulk data never overtakes an `Ordered` frame or earlier bulk
    /// data for the same job.
    Data {
        /// Identifies the job that the bulk data is for. The link's bandwidth is shared equally among jobs.
        stream: u32,
    },
    /// The frame is delivered after all earlier frames, including bulk data. Cache invalidations need this,
    /// because they must arrive after the file data that they invalidate.
    Fence,
    /// The frame overtakes all that are queued or partly sent, except other urgent ones, so it must depend on none of
    /// them. Nothing overtakes it.
    Urgent,
}

/// Buffer limits and timeouts for one end of the link between home and a node.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The receive window in bytes. It limits the total size of received but unconsumed frames, including
    /// those that have only partly arrived.
    pub window_bytes: usize,
    /// Maximum total size of the frames queued for in-order delivery. Bulk data has its own limit.
    pub ordered_bytes_max: usize,
    /// Maximum total size of data frames queued for sending.
    pub data_bytes_max: usize,
    /// Maximum size of a frame that counts as small. When the send queue is full, small frames may still use
    /// `small_reserve_bytes` of extra space.
    pub small_bytes_max: usize,
    /// Extra send queue space beyond `ordered_bytes_max`, reserved for frames of at most `small_bytes_max`
    /// bytes.
    pub small_reserve_bytes: usize,
    /// Limit on the bytes in the send buffer that have not been written to the connection yet. At this limit,
    /// no more queued frames are split into fragments.
    pub unsent_bytes_max: usize,
    /// Maximum size of the fragments into which frames are split for sending, at most 60 KiB.
    pub fragment_bytes_max: usize,
    /// Round-robin quantum: the bytes that each of the link's send queues may send per turn.
    pub quantum_bytes: usize,
    /// Time between pings.
    pub ping_interval: Duration,
    /// Time without input after which a connection is considered lost.
    pub silence_max: Duration,
    /// How long home and the node may stay disconnected before they give up reconnecting.
    pub grace: Duration,
    /// Whether the peer may put the link to [rest](Core::rest).
    pub allows_rest: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            window_bytes: 16 << 20,
            ordered_bytes_max: 1 << 20,
            data_bytes_max: 16 << 20,
            small_bytes_max: 4 << 10,
            small_reserve_bytes: 256 << 10,
            unsent_bytes_max: 128 << 10,
            fragment_bytes_max: record::FRAGMENT_BYTES_MAX,
            quantum_bytes: record::FRAGMENT_BYTES_MAX,
            ping_interval: Duration::from_secs(2),
            silence_max: Duration::from_secs(7),
            grace: Duration::from_mins(1),
            allows_rest: false,
        }
    }
}

/// A protocol violation by the peer.
#[derive(Debug, Error, PartialEq, Eq, Clone, Copy)]
pub enum ProtocolError {
    /// The peer sent a malformed frame fragment or control message.
    #[error("the other side sent a record {0}")]
    Record(&'static str),
    /// A frame header is invalid.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A fragment is missing from the sequence.
    #[error("the other side sent piece {got} where {expected} was next")]
    Gap {
        /// The sequence number that the peer's next frame fragment should have had.
        expected: u64,
        /// The sequence number of the frame fragment that arrived out of order.
        got: u64,
    },
    /// The peer acknowledged unsent data, or asked again for data it had acknowledged.
    #[error("the other side acknowledges what was not sent, or has forgotten what it acknowledged")]
    Acknowledgement,
    /// The peer exceeded the receive window.
    #[error("the other side exceeded the receive window")]
    Window,
    /// A handshake message is invalid.
    #[error("the other side's handshake is malformed")]
    Handshake,
    /// The peer failed to authenticate when reconnecting. It does not know the secret that the node issued on
    /// the first connection.
    #[error("the other side does not know the session's secret")]
    Secret,
}

/// The connection state of the link between home and a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Home and the node have been disconnected since the given time.
    Down(Time),
    /// Home and the node are connected.
    Up,
    /// The peer closed the home-node session cleanly. Frames it sent earlier can still be read.
    Closed,
    /// The home-node session has ended because the reconnection timeout (`Limits::grace`) expired.
    Dead,
}

/// Says whether a timeout has ended the connection or the whole home-node session. Returned by
/// [`Core::handle_timeout`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timeout {
    /// The connection state is unchanged.
    Nothing,
    /// The connection timed out. The caller must drop it and call [`Core::down`].
    Lost,
    /// The home-node session has ended because the reconnection timeout (`Limits::grace`) expired.
    Dead,
}

/// A link's traffic counters and current queue sizes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Number of frames that this end of the link has queued for its peer so far.
    pub frames_out: u64,
    /// Bytes written to connections.
    pub bytes_out: u64,
    /// Number of frames received and consumed.
    pub frames_in: u64,
    /// Bytes read from connections.
    pub bytes_in: u64,
    /// Number of bytes in the link's send buffer that the peer has not acknowledged. This includes bytes that
    /// have not been sent yet.
    pub unacknowledged_bytes: usize,
    /// Total size of the frames queued for sending.
    pub waiting_bytes: usize,
    /// The estimated rate at which the latest connection can send.
    pub bytes_per_second: u64,
    /// Number of times that home and the node have reconnected.
    pub resumes: u64,
}

/// The state machine for one end of a session between home and a node. The session delivers frames reliably
/// across reconnections.
#[derive(Debug)]
pub struct Core {
    limits: Limits,
    phase: Phase,
    /// The sequence number that home gave to the latest accepted connection. Only a connection with a higher
    /// number may replace it.
    epoch: u64,
    outbox: Outbox,
    inbox: Inbox,
    keepalive: Keepalive,
    /// Encoded control records (credit, ping, pong, close) waiting to be sent; they have no sequence numbers.
    /// The first `control_sent` bytes have already been written.
    control: Vec<u8>,
    control_sent: usize,
    /// How far this end has got in closing the home-node session. 0: open; 1: closing was requested; 2: the
    /// close message for the peer is queued.
    closing: u8,
    /// The size up to which the send queues accept frames regardless of their own limits.
    spool_bytes: usize,
    /// If the link rests, the time at which the session ends.
    rest_end: Option<Time>,
    traffic: Traffic,
}

impl Core {
    /// Creates one end of a new home-node session, initially disconnected.
    pub fn new(limits: Limits, now: Time) -> Self {
        Self {
            phase: Phase::Down(now),
            epoch: 0,
            outbox: Outbox::new(limits.clone()),
            inbox: Inbox::new(&limits),
            keepalive: Keepalive::new(&limits),
            control: Vec::new(),
            control_sent: 0,
            closing: 0,
            spool_bytes: 0,
            rest_end: None,
            traffic: Traffic::default(),
            limits,
        }
    }

    /// Returns the configured limits.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the connection state of the link between home and the node.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the number of frame fragments received from the peer over all connections so far. After a
    /// reconnection, this count tells the peer where to resume sending.
    pub fn received(&self) -> u64 {
        self.inbox.received()
    }

    /// Returns the traffic counters.
    pub fn traffic(&self) -> Traffic {
        Traffic {
            unacknowledged_bytes: self.outbox.unacknowledged_bytes(),
            waiting_bytes: self.outbox.waiting_bytes(),
            bytes_per_second: self.outbox.flight.window.bytes_per_second(),
            ..self.traffic
        }
    }

    /// Returns the total size of the frames queued for sending.
    pub fn waiting_bytes(&self) -> usize {
        self.outbox.waiting_bytes()
    }

    /// Returns the size of all unacknowledged fragments, whether sent yet or not.
    pub fn unacknowledged_bytes(&self) -> usize {
        self.outbox.unacknowledged_bytes()
    }

    /// Sets the time at which the next fragments count as sent.
    pub fn set_time(&mut self, now: Time) {
        self.outbox.flight.now = now;
    }

    /// Returns the load of the link, or `None` if it is idle or interrupted.
    pub fn congestion(&self) -> Option<Congestion> {
        self.outbox.congestion().filter(|_| self.phase == Phase::Up)
    }

    /// Returns whether only input can let [`transmit`](Self::transmit) continue.
    pub fn is_throttled(&self) -> bool {
        self.phase == Phase::Up && self.outbox.is_throttled()
    }

    /// Returns the smoothed and minimum round-trip time.
    pub fn round_trip(&self) -> Option<(Duration, Duration)> {
        self.keepalive.round_trip()
    }

    /// Returns how many times the round-trip time has been measured on the current connection.
    pub fn round_trip_count(&self) -> u64 {
        self.keepalive.count()
    }

    /// Returns the time since data last arrived from the peer, on any connection. A rest does not count.
    pub fn silent(&self, now: Time) -> Duration {
        match self.is_resting() {
            true => Duration::ZERO,
            false => self.keepalive.silent(now),
        }
    }

    pub fn is_resting(&self) -> bool {
        self.rest_end.is_some()
    }

    /// Stops the pings of both ends, which then do not take silence for a lost connection. Unless the link is woken within
    /// `time_max`, the session ends. Only home calls this.
    pub fn rest(&mut self, now: Time, time_max: Duration) {
        self.begin_rest(now, time_max);
        if self.phase == Phase::Up {
            self.queue_control(RecordKind::Rest, time_max.as_secs());
        }
    }

    fn begin_rest(&mut self, now: Time, time_max: Duration) {
        self.rest_end = Some(now + time_max.min(REST_TIME_MAX));
        self.outbox.trim();
    }

    /// Ends any rest, and makes a ping due. The ping wakes the peer.
    pub fn wake(&mut self, now: Time) {
        self.rest_end = None;
        self.keepalive.restart_timers(now);
    }

    /// Returns the total number of incoming and outgoing bytes buffered at the local end of the link.
    #[cfg(test)]
    pub fn buffered_bytes(&self) -> usize {
        self.outbox.unacknowledged_bytes()
            + self.outbox.waiting_bytes()
            + self.inbox.held_bytes()
            + self.control.len()
    }

    /// Switches the home-node session to a new connection whose handshake is complete.
    ///
    /// Returns false if the session has ended or the connection is outdated; the caller must then drop the
    /// connection. Home numbers its connection attempts, and each accepted connection must have a higher
    /// number than the last.
    pub fn up(&mut self, now: Time, agreed: &ConnectionParameters) -> Result<bool, ProtocolError> {
        if self.is_over() || agreed.epoch <= self.epoch {
            return Ok(false);
        }
        self.stop(now);
        self.set_time(now);
        self.outbox.restart(agreed.received, agreed.window)?;
        self.keepalive.start(now);
        self.rest_end = None;
        self.phase = Phase::Up;
        self.epoch = agreed.epoch;
        if agreed.epoch > ConnectionParameters::EPOCH_FIRST {
            self.traffic.resumes += 1;
            // The last credit update may have been lost.
            self.queue_credit();
        }
        Ok(true)
    }

    /// Records that the connection was lost.
    pub fn down(&mut self, now: Time) {
        if self.phase == Phase::Up {
            self.stop(now);
        }
    }

    fn stop(&mut self, now: Time) {
        self.phase = Phase::Down(now);
        self.inbox.discard_partial_record();
        self.control.clear();
        self.control_sent = 0;
        self.closing = self.closing.min(1);
    }

    fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Closed | Phase::Dead)
    }

    /// Returns true if a frame with `length` payload bytes can be queued now. Space is freed as the peer
    /// consumes earlier frames.
    pub fn has_capacity(&self, class: Class, length: usize) -> bool {
        self.outbox.has_capacity(class, length) || self.outbox.waiting_bytes() + length < self.spool_bytes
    }

    /// Lets the send queues grow to `bytes`, so that senders do not block during an outage. Zero ends that.
    pub fn set_spool_bytes(&mut self, bytes: usize) {
        self.spool_bytes = bytes;
    }

    /// From now on, keeps a backlog of ordered frames out of the connection, where [urgent](Class::Urgent) ones could not
    /// overtake it.
    pub fn expect_urgent(&mut self) {
        self.outbox.expects_urgent = true;
    }

    /// Queues a frame whose payload is the concatenation of `parts`. The caller must first check for [queue
    /// space](Self::has_capacity).
    pub fn send(&mut self, class: Class, kind: Kind, id: u64, parts: &[&[u8]]) -> Result<(), FrameError> {
        let length = parts.iter().map(|part| part.len()).sum();
        let head = frame::encode_head(kind, id, length)?;
        let received = self.inbox.received();
        self.outbox
            .push(class, &head, parts, self.phase == Phase::Up, received);
        self.traffic.frames_out += 1;
        Ok(())
    }

    /// Starts closing the sending side of the link. All queued frames are still sent, followed by a message
    /// that tells the peer about the close.
    pub fn close(&mut self) {
        self.closing = self.closing.max(1);
        self.outbox.expects_urgent = false;
        self.outbox.promote_data_frames();
    }

    /// Returns true once this end has finished closing the link. All queued frames and the final close
    /// message have been written to the connection by that point.
    pub fn is_closed(&self) -> bool {
        self.closing == 2 && self.control.is_empty()
    }

    /// Processes bytes read from the connection.
    pub fn receive(&mut self, now: Time, bytes: &[u8]) -> Result<(), ProtocolError> {
        if self.phase != Phase::Up {
            return Ok(());
        }
        self.traffic.bytes_in += bytes.len() as u64;
        self.keepalive.record_input(now);
        self.set_time(now);
        let Self {
            outbox,
            keepalive: pulse,
            inbox,
            limits,
            ..
        } = self;
        let mut closed = false;
        let (mut ping, mut rest) = (None, None);
        inbox.receive(bytes, |received, heard| {
            if closed {
                return Err(ProtocolError::Record("after its last"));
            }
            outbox.acknowledged(received)?;
            match heard {
                None => {}
                Some(ControlRecord::Credit(taken)) => outbox.credited(taken)?,
                Some(ControlRecord::Pong(number)) => {
                    if let Some(trip) = pulse.handle_pong(number, now) {
                        outbox.flight.window.handle_round_trip(now, trip);
                    }
                }
                Some(ControlRecord::Close) => closed = true,
                // Answer only the latest ping; the peer no longer waits for earlier ones.
                Some(ControlRecord::Ping(number)) => (ping, rest) = (Some(number), None),
                Some(ControlRecord::Rest(seconds)) if limits.allows_rest => rest = Some(seconds),
                Some(ControlRecord::Rest(_)) => return Err(ProtocolError::Record("that asks for a rest")),
            }
            Ok(())
        })?;
        if let Some(number) = ping {
            self.keepalive.handle_ping(number, now);
            self.queue_control(RecordKind::Pong, number);
            // The end that has asked for the rest may still get a ping from before it.
            if self.limits.allows_rest && self.is_resting() {
                self.wake(now);
            }
        }
        if let Some(seconds) = rest {
            self.begin_rest(now, Duration::from_secs(seconds));
        }
        if closed {
            self.phase = Phase::Closed;
        } else if self.inbox.is_update_due(false) {
            self.queue_credit();
        }
        Ok(())
    }

    /// Dequeues the next received frame.
    pub fn next_frame(&mut self) -> Option<Frame> {
        let frame = self.inbox.next_frame()?;
        self.traffic.frames_in += 1;
        if self.phase == Phase::Up && self.inbox.is_update_due(false) {
            self.queue_credit();
        }
        Some(frame)
    }

    /// Returns true if a received frame is queued.
    pub fn has_frame(&self) -> bool {
        self.inbox.has_frame()
    }

    /// Returns the time at which [`handle_timeout`](Self::handle_timeout) must next be called, or `None` if
    /// the home-node session has ended.
    pub fn next_timeout(&self) -> Option<Time> {
        match self.phase {
            Phase::Up => Some(self.rest_end.unwrap_or(self.keepalive.next())),
            Phase::Down(since) => Some((since + self.limits.grace).min(self.rest_end.unwrap_or(Time::MAX))),
            Phase::Closed | Phase::Dead => None,
        }
    }

    /// Sets the wall clock that the next ping carries.
    pub fn set_wall_ms(&mut self, wall_ms: u64) {
        self.keepalive.number_next = wall_ms;
    }

    /// Estimates the peer's wall clock from its pings.
    pub fn peer_wall_ms(&self, now: Time) -> Option<u64> {
        self.keepalive.peer_wall_ms(now)
    }

    /// Handles the link's expired timers. This may queue a ping, report a silent connection as lost, or give
    /// up waiting for a reconnection.
    pub fn handle_timeout(&mut self, now: Time) -> Timeout {
        match self.phase {
            Phase::Up | Phase::Down(_) if self.rest_end.is_some_and(|end| now >= end) => {
                self.phase = Phase::Dead;
                return Timeout::Dead;
            }
            Phase::Up if self.is_resting() => {}
            Phase::Up => match self.keepalive.due(now) {
                Due::Nothing => {}
                Due::Lost => return Timeout::Lost,
                Due::Ping(number) => {
                    self.outbox.trim();
                    self.queue_control(RecordKind::Ping, number);
                    if self.inbox.is_update_due(true) {
                        self.queue_credit();
                    }
                }
            },
            Phase::Down(since) if now >= since + self.limits.grace => {
                self.phase = Phase::Dead;
                return Timeout::Dead;
            }
            Phase::Down(_) | Phase::Closed | Phase::Dead => {}
        }
        Timeout::Nothing
    }

    /// Returns the next bytes to write to the connection; unused trailing slices are empty. Report the amount
    /// written with [`transmitted`](Self::transmitted) before calling any other method.
    pub fn transmit(&mut self) -> [IoSlice<'_>; SLICES] {
        let mut slices = [IoSlice::new(&[]); SLICES];
        if self.phase != Phase::Up {
            return slices;
        }
        self.outbox.fragment(self.inbox.received());
        if self.closing == 1 && self.outbox.is_flushed() {
            self.queue_control(RecordKind::Close, 0);
            self.closing = 2;
        }
        let mut count = 0;
        let boundary = self.outbox.at_boundary();
        if !self.control.is_empty() && boundary {
            slices[0] = IoSlice::new(&self.control[self.control_sent..]);
            count = 1;
        }
        let only_this = !self.control.is_empty() && !boundary;
        self.outbox.unsent(only_this, &mut slices[count..]);
        slices
    }

    /// Records that `count` of the bytes from [`transmit`](Self::transmit) were written.
    pub fn transmitted(&mut self, mut count: usize) {
        self.traffic.bytes_out += count as u64;
        if !self.control.is_empty() && self.outbox.at_boundary() {
            let urgent = count.min(self.control.len() - self.control_sent);
            self.control_sent += urgent;
            count -= urgent;
            if self.control_sent == self.control.len() {
                self.control.clear();
                self.control_sent = 0;
            }
        }
        self.outbox.mark_sent(count);
    }

    fn queue_control(&mut self, kind: RecordKind, number: u64) {
        let full = self.control.len() >= CONTROL_BYTES_MAX && kind != RecordKind::Close;
        if full || self.closing == 2 {
            // Either the peer is not reading and gets an update once it does, or the close record is already
            // queued.
            return;
        }
        self.inbox.mark_acknowledged();
        let head = Head::control(kind, number, self.inbox.received());
        self.control.extend_from_slice(head.as_bytes());
    }

    fn queue_credit(&mut self) {
        let taken = self.inbox.taken_bytes();
        if self.control.len() < CONTROL_BYTES_MAX {
            self.queue_control(RecordKind::Credit, taken);
            self.inbox.mark_credited();
        }
    }
}
