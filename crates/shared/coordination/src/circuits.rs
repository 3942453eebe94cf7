//! Direct channels ("circuits") between two clients of a mailbox (message queue). A circuit bypasses the
//! mailbox server, called the hub.
//!
//! If a mailbox has only two clients, the hub can *lend* each client's connection to that client's node. Each
//! node creates an [`Endpoint`], and the two endpoints exchange [`Packet`]s. The *front* client sends
//! messages or requests, and the *back* client receives them.
//!
//! Both endpoints are [closed](Endpoint::close) when a third client uses the mailbox, or when a client
//! attempts an unsupported operation. [`settle`] then computes which messages the hub still has to deliver.
//!
//! An endpoint keeps each outgoing message or reply until it is read, and each request until it is answered.
//! Losing one endpoint therefore loses no messages.
//!
//! The node must wake a polling client when [`Endpoint::take_wakeup`] says so. It must also do so when the
//! endpoint closes, because the hub does not know which poll events the client has seen.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Maximum number of packets buffered at each end of a direct client-to-client channel. `BYTES_MAX` limits
/// their total size. When the buffer is full, the client must send through the mailbox (message queue) server
/// instead.
pub const PACKETS_MAX: usize = 256;
pub const BYTES_MAX: usize = 2 << 20;

/// Maximum number of packets that a mailbox (message queue) client consumes without acknowledging them.
/// Acknowledgements normally ride on data packets; at this limit, the client sends one separately.
/// `UNACKED_BYTES_MAX` is the corresponding limit in bytes.
const UNACKED_MAX: u64 = 32;
const UNACKED_BYTES_MAX: usize = BYTES_MAX / 4;

/// The role of a mailbox (message queue) client on a direct channel. Such a channel connects two clients and
/// bypasses the queue's server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The client only sends messages to the queue, and expects no replies.
    Sender,
    /// The client sends RPC requests through the mailbox (message queue), and reads the replies in order.
    Caller,
    /// A client that only receives messages from a mailbox (message queue), and sends no replies.
    Receiver,
    /// The client receives RPC requests from the mailbox (message queue), and replies to each.
    Server,
}

/// A packet sent directly between two clients of a mailbox (message queue), bypassing the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// Sequence number, starting at 1. Zero marks a pure acknowledgement.
    pub number: u64,
    /// A cumulative acknowledgement: the number of packets that this packet's sender has consumed. An RPC
    /// request counts as consumed once it is answered, and any other packet once it is read.
    pub done: u64,
    /// The payload written by the client.
    pub body: Vec<u8>,
}

/// The error returned when a mailbox (message queue) client's send buffer is full. Packets sent directly to
/// another client stay in that buffer until they are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full;

/// The error returned when a peer's packet violates the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidPacket;

/// The final state of one end of a direct channel between two mailbox (message queue) clients. After the
/// channel closes, the mailbox's server uses this state to resume relaying messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointState {
    /// Number of packets that this mailbox (message queue) client has sent directly to its peer.
    pub written: u64,
    /// The unacknowledged packets that this mailbox (message queue) client has sent directly to its peer.
    pub kept: Vec<Vec<u8>>,
    /// Number of packets from its peer that this mailbox (message queue) client has read.
    pub read: u64,
    /// The unread packets that this mailbox (message queue) client has received directly from its peer.
    pub unread: Vec<Vec<u8>>,
}

/// One end of a direct channel between two clients of a mailbox (message queue). The channel bypasses the
/// queue's server.
#[derive(Debug)]
pub struct Endpoint {
    role: Role,
    written: u64,
    kept: VecDeque<Vec<u8>>,
    kept_bytes: usize,
    read: u64,
    unread: VecDeque<Vec<u8>>,
    unread_bytes: usize,
    /// Number of received packets that this mailbox (message queue) client has acknowledged to its peer.
    /// `unacked_bytes` counts the bytes read since the last acknowledgement.
    acknowledged: u64,
    unacked_bytes: usize,
    needs_wakeup: bool,
}

impl Endpoint {
    /// Creates one end of a direct channel between two mailbox (message queue) clients. No messages are in
    /// flight yet.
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

    /// Wraps a guest's message in a packet for direct delivery to the other user of a message queue. Returns
    /// `None` if the guest may only receive, or if it is a server with no request to answer.
    ///
    /// # Errors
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

    /// Returns whether the local mailbox (message queue) client can read a message from its peer now. A
    /// client that serves RPC requests must answer each before reading the next.
    pub fn has_next(&self) -> bool {
        !self.unread.is_empty() && (self.role != Role::Server || self.read <= self.written)
    }

    /// Returns whether a message has become readable since the last call to this method. If so, the caller
    /// must wake the receiving process, which may be blocked in `poll`.
    pub fn take_wakeup(&mut self) -> bool {
        std::mem::take(&mut self.needs_wakeup) && self.has_next()
    }

    /// Returns the next readable message from the peer, without consuming the message.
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

    /// Returns an acknowledgement packet without data, if one is due. It is due once this end has consumed
    /// `UNACKED_MAX` packets or `UNACKED_BYTES_MAX` bytes without acknowledging them.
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

    /// Returns all sent packets that the peer has not acknowledged. The caller resends them once the peer's
    /// end of the channel is ready.
    pub fn retransmit(&self) -> impl Iterator<Item = Packet> {
        let first = self.written - self.kept.len() as u64 + 1;
        let done = self.done();
        (first..).zip(&self.kept).map(move |(number, body)| Packet {
            number,
            done,
            body: body.clone(),
        })
    }

    /// Closes this end of a direct client-to-client channel, and returns this end's final state. The mailbox
    /// (message queue) server needs that state to resume relaying the clients' messages.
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

/// The messages left in flight when a direct channel between two clients closes. The mailbox (message queue)
/// server takes over their delivery.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outstanding {
    /// The unread messages or unanswered RPC requests that the mailbox (message queue) server must take over.
    /// They were in flight when a direct channel between two clients closed.
    pub written: Vec<Vec<u8>>,
    /// Whether the first message in `written` is an RPC request that its receiver may already be processing.
    /// If so, the request must not be delivered to another receiver.
    pub call_in_progress: bool,
    /// The unread RPC replies that the mailbox (message queue) server must still deliver. They were in flight
    /// when the direct channel between the two clients closed.
    pub answers: Vec<Vec<u8>>,
}

/// Computes which messages were in flight when a direct channel between two clients closed. The mailbox
/// (message queue) server must still deliver them.
///
/// `front` is the sender's final state, and `back` is the receiver's. Pass `None` for a client whose node is
/// gone. `back` may also be `None` if the receiver is unreachable, so that other clients need not wait for
/// it. Without `back`, only acknowledged messages count as processed.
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

/// Recovers the unprocessed packets from a closed channel between two mailbox (message queue) clients. `done`
/// is the number of packets already processed.
///
/// The packets come from the writer's send buffer or, if the writer's state is lost, from the reader's
/// receive buffer.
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
