//! Direct channels ("circuits") between two clients of a mailbox, bypassing the mailbox server (the hub).
//!
//! If only two clients use a mailbox, the hub can hand their connections over to their nodes (*lend* them).
//! The *front* client sends messages or requests, and the *back* client receives or answers them. Each gets
//! an [`Endpoint`] on its node, and the two endpoints exchange [`Packet`]s. When another client uses the
//! mailbox, or either client does something that an endpoint does not support, both endpoints are
//! [closed](Endpoint::close) and [`settle`] computes the messages left for the hub. The hub then continues as
//! if it had relayed everything.
//!
//! An endpoint retains its client's packets until the peer has completed them, so losing one endpoint loses
//! no messages. A message or reply is complete once it is read, and a request once it is answered.
//!
//! A client that polls its connection sleeps until it is woken. Wake it when [`Endpoint::take_wakeup`] says
//! so, and also when the endpoint is closed, because the hub does not know what readiness the endpoint
//! reported.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Maximum number of packets buffered at one end of a direct channel between two mailbox clients; `BYTES_MAX`
/// limits their total size. Beyond either limit, the client must send through the mailbox server instead.
pub const PACKETS_MAX: usize = 256;
pub const BYTES_MAX: usize = 2 << 20;

/// Number of unacknowledged packets at which a receiver sends an acknowledgement even if it has no data to
/// send. The next constant is the same threshold in bytes.
const UNACKED_MAX: u64 = 32;
const UNACKED_BYTES_MAX: usize = BYTES_MAX / 4;

/// The role of a mailbox client that exchanges messages directly with its peer, bypassing the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The mailbox client only sends messages to its peer, and expects no replies.
    Sender,
    /// The mailbox client sends requests to its peer and reads the replies in order.
    Caller,
    /// The mailbox client only receives messages from its peer, and sends no replies.
    Receiver,
    /// The mailbox client receives requests from its peer and replies to each.
    Server,
}

/// A packet on a direct channel between two mailbox clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// Sequence number, starting at 1. Zero marks a pure acknowledgement.
    pub number: u64,
    /// Cumulative acknowledgement: how many packets from the opposite direction this packet's sender has
    /// consumed. A request counts once it is answered, any other packet once it is read.
    pub done: u64,
    /// The payload written by the client.
    pub body: Vec<u8>,
}

/// The error returned when an endpoint's send buffer is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full;

/// The error returned when a peer's packet violates the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidPacket;

/// The counters and buffered packets left at one end of a closed direct channel between two mailbox clients.
/// The mailbox server needs them to resume relaying the clients' messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointState {
    /// Number of packets that the client has written.
    pub written: u64,
    /// The written packets that the peer has not acknowledged.
    pub kept: Vec<Vec<u8>>,
    /// Number of packets that the client has read.
    pub read: u64,
    /// The received packets that the client has not read.
    pub unread: Vec<Vec<u8>>,
}

/// One end of a direct channel between two mailbox clients, which bypasses the server.
#[derive(Debug)]
pub struct Endpoint {
    role: Role,
    written: u64,
    kept: VecDeque<Vec<u8>>,
    kept_bytes: usize,
    read: u64,
    unread: VecDeque<Vec<u8>>,
    unread_bytes: usize,
    /// Number of received packets that this end of the channel has acknowledged. The next field counts the
    /// bytes that its client has read since the last acknowledgement.
    acknowledged: u64,
    unacked_bytes: usize,
    needs_wakeup: bool,
}

impl Endpoint {
    /// Creates a mailbox client's end of a direct channel to its peer, with no messages in flight.
    pub fn new(role: Role) -> Self {
        Self {
            role,
            written: 0,
            kept: VecDeque::new(),
            kept_bytes: 0,
            read: 0,
            unread: VecDeque::new(),
            unread_bytes: 0,
            acknowledged: 0,
            unacked_bytes: 0,
            needs_wakeup: false,
        }
    }

    /// Turns a message written by the local mailbox client into a packet for its peer. Returns `None` if the
    /// client may not write, because it only receives or has no request to answer.
    ///
    /// # Errors
    ///
    /// Fails without changing any state if the send buffer is full.
    pub fn write(&mut self, body: Vec<u8>) -> Result<Option<Packet>, Full> {
        if self.role == Role::Receiver || self.role == Role::Server && self.read == self.written {
            return Ok(None);
        }
        if self.kept.len() >= PACKETS_MAX || self.kept_bytes + body.len() > BYTES_MAX {
            return Err(Full);
        }
        self.written += 1;
        self.kept_bytes += body.len();
        self.kept.push_back(body.clone());
        // A server that has answered may read the next call.
        self.needs_wakeup |= self.role == Role::Server && self.has_next();
        Ok(Some(self.make_packet(self.written, body)))
    }

    /// Returns whether the client can read a message now.
    pub fn has_next(&self) -> bool {
        !self.unread.is_empty() && (self.role != Role::Server || self.read <= self.written)
    }

    /// Returns and clears the flag that a message has become readable. If it was set, the caller must wake
    /// the mailbox client, which may be polling its connection.
    pub fn take_wakeup(&mut self) -> bool {
        std::mem::take(&mut self.needs_wakeup) && self.has_next()
    }

    /// Returns the next readable message, if any, without consuming it.
    pub fn peek(&self) -> Option<&[u8]> {
        let next = self.unread.front().filter(|_| self.has_next());
        next.map(Vec::as_slice)
    }

    /// Consumes and returns the next readable message, if any.
    pub fn read(&mut self) -> Option<Vec<u8>> {
        let body = self.has_next().then(|| self.unread.pop_front())??;
        self.unread_bytes -= body.len();
        self.unacked_bytes += body.len();
        self.read += 1;
        Some(body)
    }

    /// Returns a standalone acknowledgement packet if one is due.
    pub fn acknowledge(&mut self) -> Option<Packet> {
        let is_due = self.done() - self.acknowledged >= UNACKED_MAX
            || self.done() > self.acknowledged && self.unacked_bytes >= UNACKED_BYTES_MAX;
        is_due.then(|| self.make_packet(0, Vec::new()))
    }

    /// Handles a packet from the peer endpoint.
    ///
    /// # Errors
    /// Fails if the packet is out of sequence, overflows the buffer, or acknowledges packets that were never
    /// sent.
    pub fn handle_packet(&mut self, packet: Packet) -> Result<(), InvalidPacket> {
        let before = self.written - self.kept.len() as u64;
        if packet.done > self.written || packet.done < before {
            return Err(InvalidPacket);
        }
        for body in self.kept.drain(..(packet.done - before) as usize) {
            self.kept_bytes -= body.len();
        }
        if packet.number == 0 {
            return Ok(());
        }
        let is_next = packet.number == self.read + self.unread.len() as u64 + 1;
        let has_room = self.unread.len() < PACKETS_MAX && self.unread_bytes + packet.body.len() <= BYTES_MAX;
        if self.role == Role::Sender || !is_next || !has_room {
            return Err(InvalidPacket);
        }
        self.unread_bytes += packet.body.len();
        self.unread.push_back(packet.body);
        self.needs_wakeup |= self.has_next();
        Ok(())
    }

    /// Returns all unacknowledged packets, for retransmission to a peer endpoint that has just started.
    pub fn retransmit(&self) -> impl Iterator<Item = Packet> {
        let first = self.written - self.kept.len() as u64 + 1;
        let done = self.done();
        (first..).zip(&self.kept).map(move |(number, body)| Packet {
            number,
            done,
            body: body.clone(),
        })
    }

    /// Closes this end of the direct channel, and returns the state that the mailbox server needs to resume
    /// relaying.
    pub fn close(&mut self) -> EndpointState {
        EndpointState {
            written: self.written,
            kept: self.kept.drain(..).collect(),
            read: self.read,
            unread: self.unread.drain(..).collect(),
        }
    }

    fn done(&self) -> u64 {
        match self.role {
            Role::Server => self.written,
            _ => self.read,
        }
    }

    fn make_packet(&mut self, number: u64, body: Vec<u8>) -> Packet {
        self.acknowledged = self.done();
        self.unacked_bytes = 0;
        Packet {
            number,
            done: self.acknowledged,
            body,
        }
    }
}

/// The outstanding messages that the mailbox server takes over when a direct channel between two clients
/// closes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outstanding {
    /// The messages that the receiving client has not read, or the requests that it has not answered.
    pub written: Vec<Vec<u8>>,
    /// Whether the receiving mailbox client may already be working on the first request in `written`. If so,
    /// that request must not be delivered to another client.
    pub call_in_progress: bool,
    /// The replies that the requesting client has not read.
    pub answers: Vec<Vec<u8>>,
}

/// Computes the messages that the mailbox server must take over when a direct channel between two clients
/// closes. `front` and `back` are the final states of the sending and receiving ends.
///
/// A state is `None` if its node is gone. `back` is also `None` if its node is unreachable and other clients
/// should not wait for it. The receiver is then assumed to have processed only what it acknowledged.
pub fn settle(is_call: bool, front: Option<&EndpointState>, back: Option<&EndpointState>) -> Outstanding {
    let done = match (back, front) {
        (Some(back), _) if is_call => back.written,
        (Some(back), _) => back.read,
        (None, Some(front)) => front.written.saturating_sub(front.kept.len() as u64),
        (None, None) => 0,
    };
    let answered = front.map_or(u64::MAX, |front| front.read);
    let mut written = outstanding(front, back, done);
    if is_call && front.is_none() && back.is_some_and(|back| back.read > done) {
        // Insert a placeholder for the call that the server is about to answer. Its body was lost with the
        // caller and is not needed, but without it the hub would match the reply to the next call.
        written.insert(0, Vec::new());
    }
    Outstanding {
        // A call that the server may have read must not be delivered to another server.
        call_in_progress: is_call && !written.is_empty() && back.is_none_or(|back| back.read > done),
        written,
        answers: match is_call {
            true => outstanding(back, front, answered),
            false => Vec::new(),
        },
    }
}

/// Returns the unprocessed packets in one direction of a closed channel between mailbox clients: all after
/// the first `done`. They come from the send buffer of `writer` or, if that is lost, the receive buffer of
/// `reader`.
fn outstanding(writer: Option<&EndpointState>, reader: Option<&EndpointState>, done: u64) -> Vec<Vec<u8>> {
    let (first, packets) = match (writer, reader) {
        (Some(writer), _) => (
            writer.written.saturating_sub(writer.kept.len() as u64),
            &writer.kept,
        ),
        (None, Some(reader)) => (reader.read, &reader.unread),
        (None, None) => return Vec::new(),
    };
    let skipped = usize::try_from(done.saturating_sub(first)).unwrap_or(usize::MAX);
    packets.iter().skip(skipped).cloned().collect()
}
