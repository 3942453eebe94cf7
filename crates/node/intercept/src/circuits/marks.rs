//! Keeps direct node-to-node messages from overtaking traffic that passes through home.
//!
//! A message's receiver must see every change to home's files that the sender had made or observed. The
//! sending node therefore first sends a sequence number, called a *mark*, through home. Home relays the mark
//! after any earlier cache invalidations. The message carries the same number, and the receiving node holds
//! the message until the mark arrives.
//!
//! No new mark is needed if the sending node has exchanged nothing with home since its previous message.

use std::collections::VecDeque;

use afield_coordination::circuits::Full;

use super::channel::PeerMessage;

/// Maximum total size of the buffered messages from one peer node. A message sent directly between nodes is
/// buffered until the sender's earlier file changes have arrived through home. A peer that obeys flow control
/// never reaches this limit.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The message-ordering state of one node-to-node connection, for both directions.
///
/// A message sent directly must not overtake file changes that travel through home. The sender therefore
/// sends a sequence number through home after those changes. The receiver delays later messages until that
/// number arrives.
#[derive(Debug, Default)]
pub(super) struct Marks {
    /// The number of the last ordering marker sent to the peer node through home. The peer delays later
    /// node-to-node messages until the marker arrives, so that they cannot overtake file changes sent through
    /// home.
    sent: u64,
    sent_at: Option<u64>,
    /// The highest sequence number received from the peer node by way of home.
    ///
    /// The peer also sends messages directly, and these must not overtake its traffic through home. Each
    /// direct message therefore carries a sequence number, and waits until this field reaches that number.
    relayed: u64,
    /// Undelivered messages received directly from the peer node. They wait until the peer's earlier traffic
    /// through home has arrived.
    waiting: VecDeque<PeerMessage>,
    waiting_bytes: usize,
}

impl Marks {
    /// Returns the number of the last barrier sent to the peer node by way of home.
    ///
    /// Barriers keep direct node-to-node messages from overtaking traffic through home. Each direct message
    /// carries this number, and the peer delivers the message only after that barrier has arrived.
    pub fn last(&self) -> u64 {
        self.sent
    }

    /// Allocates a sequence number that keeps direct messages to a peer node from overtaking messages sent
    /// through home. Home relays the number, and the peer delays later direct messages until it arrives.
    ///
    /// `traffic` is this node's count of messages exchanged with home, if known. No number is allocated if
    /// the count is known and has not changed since the last call.
    pub fn mark_if_needed(&mut self, traffic: Option<u64>) -> Option<u64> {
        if traffic.is_some() && self.sent_at == traffic {
            return None;
        }
        self.sent_at = traffic;
        self.sent += 1;
        Some(self.sent)
    }

    /// Accepts a message sent directly by the peer node. Returns it if it can be delivered now, and buffers
    /// it if it would overtake the peer's earlier traffic through home.
    ///
    /// # Errors
    /// The peer has exceeded the buffer limit.
    pub fn receive(&mut self, peer_message: PeerMessage) -> Result<Option<PeerMessage>, Full> {
        if peer_message.mark <= self.relayed && self.waiting.is_empty() {
            return Ok(Some(peer_message));
        }
        self.waiting_bytes += size_of_message(&peer_message);
        self.waiting.push_back(peer_message);
        match self.waiting_bytes {
            bytes if bytes > WAITING_BYTES_MAX => Err(Full),
            _ => Ok(None),
        }
    }

    /// Records that the peer node's barrier number `mark` has arrived through home. Barriers keep direct
    /// node-to-node messages from overtaking traffic through home. Messages that wait for this barrier or an
    /// earlier one can now be delivered.
    pub fn record_relayed(&mut self, mark: u64) {
        self.relayed = self.relayed.max(mark);
    }

    /// Dequeues the oldest message received directly from the peer node. Returns `None` if there is none, or
    /// if it could overtake a message that the peer sent earlier by way of home.
    pub fn next(&mut self) -> Option<PeerMessage> {
        let is_due = self
            .waiting
            .front()
            .is_some_and(|peer_message| peer_message.mark <= self.relayed);
        let peer_message = is_due.then(|| self.waiting.pop_front())??;
        self.waiting_bytes -= size_of_message(&peer_message);
        Some(peer_message)
    }
}

fn size_of_message(peer_message: &PeerMessage) -> usize {
    peer_message.packet.body.len() + size_of::<PeerMessage>()
}

#[cfg(test)]
mod tests {
    use afield_coordination::circuits::Packet;

    use super::*;

    fn peer_message(mark: u64, number: u64, length: usize) -> PeerMessage {
        let packet = Packet {
            number,
            done: 0,
            body: vec![0; length],
        };
        PeerMessage { end: 1, mark, packet }
    }

    #[test]
    fn a_mark_is_made_only_after_traffic() {
        let mut marks = Marks::default();
        assert_eq!(marks.mark_if_needed(Some(5)), Some(1));
        assert_eq!((marks.mark_if_needed(Some(5)), marks.last()), (None, 1));
        assert_eq!(marks.mark_if_needed(Some(6)), Some(2));
        // With an unknown frame count, every message gets a new mark.
        assert_eq!(
            [marks.mark_if_needed(None), marks.mark_if_needed(None)],
            [Some(3), Some(4)]
        );
        assert_eq!(marks.mark_if_needed(Some(6)), Some(5));
    }

    #[test]
    fn messages_wait_for_their_marks_in_order() {
        let mut marks = Marks::default();
        let number =
            |peer_message: Option<PeerMessage>| peer_message.map(|peer_message| peer_message.packet.number);
        assert_eq!(marks.receive(peer_message(0, 1, 1)).map(number), Ok(Some(1)));
        assert_eq!(marks.receive(peer_message(2, 2, 1)).map(number), Ok(None));
        // A message does not overtake its predecessor.
        assert_eq!(marks.receive(peer_message(0, 3, 1)).map(number), Ok(None));
        marks.record_relayed(1);
        assert_eq!(number(marks.next()), None);
        marks.record_relayed(2);
        // A late mark does not undo a newer mark.
        marks.record_relayed(1);
        assert_eq!([(); 3].map(|()| number(marks.next())), [Some(2), Some(3), None]);
        assert_eq!(marks.waiting_bytes, 0);
        assert_eq!(marks.receive(peer_message(2, 4, 1)).map(number), Ok(Some(4)));
    }

    #[test]
    fn waiting_messages_have_a_bound() {
        let mut marks = Marks::default();
        assert_eq!(
            marks
                .receive(peer_message(1, 1, WAITING_BYTES_MAX / 2))
                .map(|_| ()),
            Ok(())
        );
        assert_eq!(
            marks
                .receive(peer_message(1, 2, WAITING_BYTES_MAX / 2))
                .map(|_| ()),
            Err(Full)
        );
    }
}
