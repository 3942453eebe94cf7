//! Message queues (mailboxes) between programs.
//!
//! A mailbox normally *stores* a message, which then outlives its sender. If the mailbox is full or the
//! sender forbids storing, the message is available only while the sender waits.
//!
//! A receiver takes the first message and acknowledges it. If the receiver is lost before acknowledging, the
//! message returns to its original position. Only then can a message be delivered twice. Each sender's
//! messages stay in order.
//!
//! A *call* is a message that expects a reply. A call is never redelivered: if its receiver is lost, the
//! caller is notified.
//!
//! Feed input with [`send`](Mailboxes::send), [`receive`](Mailboxes::receive),
//! [`acknowledge`](Mailboxes::acknowledge), [`withdraw`](Mailboxes::withdraw),
//! [`disconnect`](Mailboxes::disconnect), [`mark_unreachable`](Mailboxes::mark_unreachable) and
//! [`mark_reachable`](Mailboxes::mark_reachable). Call [`advance`](Mailboxes::advance) at the time returned
//! by [`deadline`](Mailboxes::deadline). Then call [`poll`](Mailboxes::poll) until it returns `None`.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::{Connection, Notice, Ticket, Time};

/// Maximum size of a message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of messages stored in one mailbox (message queue).
pub const STORED_MAX: usize = 4096;

/// Maximum bytes stored in one mailbox (message queue). An empty queue always accepts one message.
pub const STORED_BYTES_MAX: usize = 16 << 20;

/// Maximum total size of the messages in all of a server's queues.
pub const ALL_BYTES_MAX: usize = 256 << 20;

/// Maximum number of outstanding messages and receive requests, which also bounds the number of mailboxes
/// (message queues).
pub const REQUESTS_MAX: usize = 65_536;

/// Time after which a mailbox (message queue) treats an unreachable receiver as having exited.
pub const LEASE: Duration = Duration::from_secs(10);

/// The point at which a message is acknowledged to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Acknowledgement {
    /// The sender gets no acknowledgement. Its message is dropped unless it can be queued or delivered
    /// immediately.
    None,
    /// The sender gets an acknowledgement once its message is stored in the queue.
    Kept,
    /// The sender gets an acknowledgement once a receiver has confirmed receipt of the message.
    Received,
    /// The sender waits for the receiver's reply, as in a remote procedure call.
    Answered,
}

/// A message and its delivery options.
#[derive(Debug, Clone)]
pub struct Message {
    /// The id of the send request, which is also the message number.
    pub ticket: Ticket,
    /// The sender's connection.
    pub connection: Connection,
    /// The sender's pid.
    pub pid: u32,
    /// Name of the message's destination queue.
    pub mailbox: Arc<str>,
    /// The message payload.
    pub body: Arc<Vec<u8>>,
    /// The acknowledgement that the sender waits for.
    pub acknowledgement: Acknowledgement,
    /// Whether this message may be stored in its queue for later delivery. If not, it is delivered only to a
    /// waiting receiver.
    pub keep: bool,
    /// The sender's deadline. `None` waits forever.
    pub until: Option<Time>,
}

/// The result of a client's send or receive on a mailbox (message queue).
#[derive(Debug, Clone)]
pub enum Outcome {
    /// The send succeeded: the message was stored in its queue or acknowledged by a receiver, whichever the
    /// sender chose to wait for.
    Sent,
    /// The receiver's reply to a message that asked for one.
    Answer(Arc<Vec<u8>>),
    /// The send failed because the mailbox (message queue) is full.
    Full,
    /// The send failed because no receiver was waiting and the sender did not allow storing the message.
    NoReceiver,
    /// No reply or acknowledgement arrived before the sender's deadline.
    Unanswered,
    /// No reply will come, because the message's receiver exited or is unreachable.
    ReceiverGone,
    /// A client's receive request has yielded this message from the queue. The client must acknowledge the
    /// message.
    Received {
        /// The ID with which the receiver acknowledges the message.
        message: Ticket,
        /// The sender's pid.
        from: u32,
        /// The message payload.
        body: Arc<Vec<u8>>,
        /// Whether the sender is waiting for a reply.
        is_call: bool,
        /// Whether this is a redelivery, after another receiver exited without acknowledging the message.
        is_repeated: bool,
    },
    /// The receive request timed out.
    Nothing,
}

/// A summary of one mailbox (message queue), for listings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MailboxInfo {
    /// The message queue's name.
    pub name: Arc<str>,
    /// Number of stored messages.
    pub kept: usize,
    /// Total size of the stored messages.
    pub kept_bytes: usize,
    /// Number of waiting receivers.
    pub receivers: usize,
}

#[derive(Debug)]
struct QueuedMessage {
    message: Message,
    /// Whether this message stays in its queue even if the sender stops waiting. Such a message counts
    /// against the queue's size limits while it awaits delivery.
    is_stored: bool,
    is_repeated: bool,
    /// Whether the client that sent this message has disconnected or stopped waiting for the result of the
    /// send.
    is_orphan: bool,
    /// The receiver that holds the message and has yet to acknowledge it.
    receiver: Option<Connection>,
    /// The time at which the sender's wait expires.
    deadline: Option<Time>,
}

impl QueuedMessage {
    /// Builds a notification of `outcome` for this message's sender. The tuple holds the sender's request ID,
    /// its connection and `outcome`. Returns `None` if the sender is not waiting for a result.
    fn outcome(&self, outcome: Outcome) -> Option<Notice<Outcome>> {
        let wants = !self.is_orphan && self.message.acknowledgement != Acknowledgement::None;
        wants.then_some(Notice {
            ticket: self.message.ticket,
            connection: self.message.connection,
            outcome,
        })
    }

    fn is_call(&self) -> bool {
        self.message.acknowledgement == Acknowledgement::Answered
    }
}

#[derive(Debug)]
struct Receiver {
    connection: Connection,
    mailbox: Arc<str>,
    until: Option<Time>,
}

#[derive(Debug, Default)]
struct Mailbox {
    /// The undelivered messages, in arrival order.
    messages: BTreeSet<Ticket>,
    /// The subset of `messages` that is waiting for free space in this queue.
    blocked: BTreeSet<Ticket>,
    receivers: VecDeque<Ticket>,
    kept: usize,
    kept_bytes: usize,
}

/// The state of all message queues of a coordination server.
#[derive(Debug, Default)]
pub struct Mailboxes {
    boxes: HashMap<Arc<str>, Mailbox>,
    messages: HashMap<Ticket, QueuedMessage>,
    receivers: HashMap<Ticket, Receiver>,
    by_connection: BTreeSet<(Connection, Ticket)>,
    /// The delivered but unacknowledged messages, by receiver.
    unacknowledged: BTreeSet<(Connection, Ticket)>,
    /// Maps each unreachable client to the time at which it will be treated as having exited.
    cut_off: HashMap<Connection, Time>,
    deadlines: BTreeSet<(Time, Due)>,
    outcomes: VecDeque<Notice<Outcome>>,
    all_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Request(Ticket),
    Lease(Connection),
}

impl Mailboxes {
    /// Returns whether the server can accept another send or receive with `bytes` bytes of payload. Checks
    /// only the limits shared by all mailboxes (message queues).
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.messages.len() + self.receivers.len() < REQUESTS_MAX && self.all_bytes + bytes <= ALL_BYTES_MAX
    }

    /// Adds a message to its destination queue. The caller must first check for
    /// [capacity](Self::has_capacity), and must assign message IDs (`ticket`) in increasing order.
    pub fn send(&mut self, now: Time, message: Message) {
        let (ticket, mailbox) = (message.ticket, Arc::clone(&message.mailbox));
        let until = match message.acknowledgement {
            Acknowledgement::None => Some(now),
            _ => message.until,
        };
        self.all_bytes += message.body.len();
        self.by_connection.insert((message.connection, ticket));
        let the_box = self.boxes.entry(Arc::clone(&mailbox)).or_default();
        the_box.messages.insert(ticket);
        if message.keep {
            the_box.blocked.insert(ticket);
        }
        let letter = QueuedMessage {
            message,
            is_stored: false,
            is_repeated: false,
            is_orphan: false,
            receiver: None,
            deadline: until,
        };
        self.messages.insert(ticket, letter);
        if let Some(until) = until {
            self.deadlines.insert((until, Due::Request(ticket)));
        }
        self.settle(&mailbox);
        if until.is_some_and(|until| until <= now) {
            self.advance(now);
        }
    }

    /// Registers a client's request for the next message in the queue named `mailbox`, with the deadline
    /// `until`. The caller must first check for [capacity](Self::has_capacity).
    pub fn receive(
        &mut self,
        now: Time,
        ticket: Ticket,
        connection: Connection,
        mailbox: &Arc<str>,
        until: Option<Time>,
    ) {
        let receiver = Receiver {
            connection,
            mailbox: Arc::clone(mailbox),
            until,
        };
        self.receivers.insert(ticket, receiver);
        self.by_connection.insert((connection, ticket));
        if let Some(until) = until {
            self.deadlines.insert((until, Due::Request(ticket)));
        }
        let the_box = self.boxes.entry(Arc::clone(mailbox)).or_default();
        the_box.receivers.push_back(ticket);
        self.settle(mailbox);
        if until.is_some_and(|until| until <= now) {
            self.advance(now);
        }
    }

    /// Handles a receiver's acknowledgement of a message, and passes `answer` to the sender if the sender
    /// expects a reply. Returns `false` if the message is not awaiting acknowledgement from `receiver`.
    pub fn acknowledge(&mut self, receiver: Connection, message: Ticket, answer: Arc<Vec<u8>>) -> bool {
        let is_its = |letter: &QueuedMessage| letter.receiver == Some(receiver);
        if !self.messages.get(&message).is_some_and(is_its) {
            return false;
        }
        if let Some(letter) = self.remove_letter(message) {
            let outcome = match letter.is_call() {
                true => Outcome::Answer(answer),
                false => Outcome::Sent,
            };
            // A sender that only waited for the message to be stored has already been notified.
            if letter.message.acknowledgement >= Acknowledgement::Received || !letter.is_stored {
                self.outcomes.extend(letter.outcome(outcome));
            }
        }
        true
    }

    /// Cancels a client's pending send or receive on a mailbox (message queue). A message that is already
    /// stored stays queued, unless its sender asked for a reply.
    pub fn withdraw(&mut self, connection: Connection, ticket: Ticket) -> bool {
        if !self.by_connection.contains(&(connection, ticket)) {
            return false;
        }
        self.abandon(ticket);
        true
    }

    /// Cancels a closed connection's requests and requeues its unacknowledged messages.
    pub fn disconnect(&mut self, connection: Connection) {
        self.requeue(connection);
        for ticket in self.tickets(connection) {
            self.abandon(ticket);
        }
        if let Some(end) = self.cut_off.remove(&connection) {
            self.deadlines.remove(&(end, Due::Lease(connection)));
        }
    }

    /// Stops delivering messages to a client that has become unreachable. If the client stays unreachable for
    /// `LEASE`, its unacknowledged messages return to their queues.
    pub fn mark_unreachable(&mut self, now: Time, connection: Connection) {
        if let Entry::Vacant(entry) = self.cut_off.entry(connection) {
            let end = *entry.insert(now + LEASE);
            self.deadlines.insert((end, Due::Lease(connection)));
        }
    }

    /// Marks a client as reachable again and resumes delivery to it.
    pub fn mark_reachable(&mut self, connection: Connection) {
        let Some(end) = self.cut_off.remove(&connection) else {
            return;
        };
        self.deadlines.remove(&(end, Due::Lease(connection)));
        let receivers = self.tickets(connection).into_iter();
        let mailboxes: Vec<_> = receivers
            .filter_map(|ticket| Some(Arc::clone(&self.receivers.get(&ticket)?.mailbox)))
            .collect();
        mailboxes.iter().for_each(|mailbox| self.settle(mailbox));
    }

    /// Returns the time at which [`advance`](Self::advance) must next be called.
    pub fn deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(time, _)| *time)
    }

    /// Times out waiting requests, and receivers that have been unreachable for too long.
    pub fn advance(&mut self, now: Time) {
        while let Some(&(time, due)) = self.deadlines.first()
            && time <= now
        {
            self.deadlines.pop_first();
            let ticket = match due {
                Due::Request(ticket) => ticket,
                Due::Lease(connection) => {
                    self.requeue(connection);
                    continue;
                }
            };
            if let Some(receiver) = self.receivers.get(&ticket) {
                self.outcomes.push_back(Notice {
                    ticket,
                    connection: receiver.connection,
                    outcome: Outcome::Nothing,
                });
            } else if let Some(letter) = self.messages.get(&ticket) {
                let outcome = match (letter.is_stored, letter.receiver, letter.message.keep) {
                    (false, None, true) => Outcome::Full,
                    (false, None, false) => Outcome::NoReceiver,
                    _ => Outcome::Unanswered,
                };
                self.outcomes.extend(letter.outcome(outcome));
            }
            self.abandon(ticket);
        }
    }

    /// Removes and returns the next result of a send or receive on a mailbox (message queue).
    pub fn poll(&mut self) -> Option<Notice<Outcome>> {
        self.outcomes.pop_front()
    }

    /// Returns the number of queued or unacknowledged messages.
    pub fn message_count(&self) -> usize {
        self.messages.len()
    }

    /// Lists all mailboxes (message queues), sorted by name.
    pub fn entries(&self) -> Vec<MailboxInfo> {
        let mut entries: Vec<_> = self
            .boxes
            .iter()
            .map(|(name, the_box)| MailboxInfo {
                name: Arc::clone(name),
                kept: the_box.kept,
                kept_bytes: the_box.kept_bytes,
                receivers: the_box.receivers.len(),
            })
            .collect();
        entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        entries
    }

    fn tickets(&self, connection: Connection) -> Vec<Ticket> {
        let all = (connection, Ticket(0))..=(connection, Ticket(u64::MAX));
        self.by_connection.range(all).map(|(_, ticket)| *ticket).collect()
    }

    /// Delivers the messages in the queue `mailbox` to waiting receivers. As space becomes free, also accepts
    /// messages from senders that were blocked because the queue was full.
    fn settle(&mut self, mailbox: &Arc<str>) {
        loop {
            self.store_blocked(mailbox);
            if !self.deliver(mailbox) {
                break;
            }
        }
        let is_empty = |the_box: &Mailbox| the_box.messages.is_empty() && the_box.receivers.is_empty();
        if self.boxes.get(mailbox).is_some_and(is_empty) {
            self.boxes.remove(mailbox);
        }
    }

    fn store_blocked(&mut self, mailbox: &Arc<str>) {
        let Some(the_box) = self.boxes.get_mut(mailbox) else {
            return;
        };
        while let Some(&ticket) = the_box.blocked.first() {
            let Some(letter) = self.messages.get_mut(&ticket) else {
                return;
            };
            let bytes = letter.message.body.len();
            let has_room = the_box.kept < STORED_MAX && the_box.kept_bytes + bytes <= STORED_BYTES_MAX;
            if !has_room && the_box.kept > 0 {
                return;
            }
            the_box.blocked.pop_first();
            the_box.kept += 1;
            the_box.kept_bytes += bytes;
            letter.is_stored = true;
            if letter.message.acknowledgement <= Acknowledgement::Kept {
                if let Some(before) = letter.deadline.take() {
                    self.deadlines.remove(&(before, Due::Request(ticket)));
                }
                self.outcomes.extend(letter.outcome(Outcome::Sent));
            }
        }
    }

    /// Delivers the oldest message in the queue `mailbox` to the first waiting receiver that is reachable.
    /// Returns `false` if there is no message or no such receiver.
    fn deliver(&mut self, mailbox: &Arc<str>) -> bool {
        let Some(the_box) = self.boxes.get_mut(mailbox) else {
            return false;
        };
        let can_have = |ticket: &Ticket| !self.cut_off.contains_key(&self.receivers[ticket].connection);
        let Some(index) = the_box.receivers.iter().position(can_have) else {
            return false;
        };
        let Some(&message) = the_box.messages.first() else {
            return false;
        };
        let (Some(letter), Some(ticket)) = (self.messages.get_mut(&message), the_box.receivers.remove(index))
        else {
            return false;
        };
        the_box.messages.pop_first();
        the_box.blocked.remove(&message);
        if letter.is_stored {
            the_box.kept -= 1;
            the_box.kept_bytes -= letter.message.body.len();
        }
        let Some(receiver) = self.receivers.remove(&ticket) else {
            return false;
        };
        if let Some(until) = receiver.until {
            self.deadlines.remove(&(until, Due::Request(ticket)));
        }
        self.by_connection.remove(&(receiver.connection, ticket));
        letter.receiver = Some(receiver.connection);
        self.unacknowledged.insert((receiver.connection, message));
        let outcome = Outcome::Received {
            message,
            from: letter.message.pid,
            body: Arc::clone(&letter.message.body),
            is_call: letter.is_call(),
            is_repeated: letter.is_repeated,
        };
        self.outcomes.push_back(Notice {
            ticket,
            connection: receiver.connection,
            outcome,
        });
        true
    }

    /// Removes a send or receive request whose client has stopped waiting. A sent message is kept if it is
    /// already stored or delivered. An RPC request is always dropped, because its reply would have no
    /// recipient.
    fn abandon(&mut self, ticket: Ticket) {
        if let Some(receiver) = self.receivers.remove(&ticket) {
            self.by_connection.remove(&(receiver.connection, ticket));
            if let Some(until) = receiver.until {
                self.deadlines.remove(&(until, Due::Request(ticket)));
            }
            if let Some(the_box) = self.boxes.get_mut(&receiver.mailbox) {
                the_box.receivers.retain(|other| *other != ticket);
            }
            self.settle(&receiver.mailbox);
            return;
        }
        let Some(letter) = self.messages.get_mut(&ticket) else {
            return;
        };
        // A call without its caller is dropped, since the reply would have no recipient.
        if !letter.is_call() && (letter.receiver.is_some() || letter.is_stored) {
            letter.is_orphan = true;
            self.by_connection.remove(&(letter.message.connection, ticket));
            if let Some(before) = letter.deadline.take() {
                self.deadlines.remove(&(before, Due::Request(ticket)));
            }
        } else {
            self.remove_letter(ticket);
        }
    }

    fn remove_letter(&mut self, ticket: Ticket) -> Option<QueuedMessage> {
        let letter = self.messages.remove(&ticket)?;
        let bytes = letter.message.body.len();
        self.all_bytes -= bytes;
        self.by_connection.remove(&(letter.message.connection, ticket));
        if let Some(deadline) = letter.deadline {
            self.deadlines.remove(&(deadline, Due::Request(ticket)));
        }
        if let Some(receiver) = letter.receiver {
            self.unacknowledged.remove(&(receiver, ticket));
        } else if let Some(the_box) = self.boxes.get_mut(&letter.message.mailbox) {
            the_box.messages.remove(&ticket);
            the_box.blocked.remove(&ticket);
            if letter.is_stored {
                the_box.kept -= 1;
                the_box.kept_bytes -= bytes;
            }
            self.settle(&letter.message.mailbox);
        }
        Some(letter)
    }

    /// Requeues, at their original positions, the messages that the client on `connection` has received but
    /// not acknowledged. An RPC request is not requeued; its sender gets an error instead.
    fn requeue(&mut self, connection: Connection) {
        let all = (connection, Ticket(0))..=(connection, Ticket(u64::MAX));
        let held: Vec<_> = self
            .unacknowledged
            .range(all)
            .map(|(_, ticket)| *ticket)
            .collect();
        let mut mailboxes = Vec::new();
        for ticket in held {
            self.unacknowledged.remove(&(connection, ticket));
            let Some(letter) = self.messages.get_mut(&ticket) else {
                continue;
            };
            letter.receiver = None;
            if letter.is_call() || letter.is_orphan && !letter.is_stored {
                self.outcomes.extend(letter.outcome(Outcome::ReceiverGone));
                // The message no longer counts against any mailbox.
                letter.is_stored = false;
                self.remove_letter(ticket);
                continue;
            }
            letter.is_repeated = true;
            let mailbox = Arc::clone(&letter.message.mailbox);
            let the_box = self.boxes.entry(Arc::clone(&mailbox)).or_default();
            the_box.messages.insert(ticket);
            if letter.is_stored {
                the_box.kept += 1;
                the_box.kept_bytes += letter.message.body.len();
            } else if letter.message.keep {
                the_box.blocked.insert(ticket);
            }
            mailboxes.push(mailbox);
        }
        mailboxes.iter().for_each(|mailbox| self.settle(mailbox));
    }
}
