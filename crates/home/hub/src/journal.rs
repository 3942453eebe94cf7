//! The input queue of the thread that runs home's lock and message-queue service. It carries process events
//! for the event log, and nodes' reports about guests' messages that bypass home.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;

use afield_coordination::events::Kind;
use afield_home_sys::thread::lock;
use rustix::event::{EventfdFlags, eventfd};

use super::circuits::{CircuitEvent, CircuitMessage};

/// Maximum number of queued log events.
const EVENTS_MAX: usize = 16_384;

/// Maximum backlog of one node's message-queue events before home starts dropping its "message read" events,
/// which are only logged. The limit keeps one node from crowding out others.
///
/// Events that affect message delivery have the higher limit `MESSAGES_MAX`.
const PASSED_MAX: usize = 4096;
const MESSAGES_MAX: usize = 8192;

/// An input to the thread at home that provides locks and message queues. Each input is an event to log or a
/// node's report about message delivery.
#[derive(Debug)]
pub(super) enum JournalEntry {
    /// A log event: kind, pid and description.
    Event(Kind, u32, String),
    /// A node's report about delivering guests' messages directly, bypassing home. The report concerns either
    /// a guest's connection to a mailbox (message queue) or a node-to-node connection.
    Circuit(CircuitMessage),
}

/// The input queue of home's lock and message service. It holds log events and reports from nodes, and counts
/// each kind to limit the queue's length.
#[derive(Debug, Default)]
struct Queue {
    entries: Vec<JournalEntry>,
    events: usize,
    /// Number of queued messages from each node. The key is the ID of home's connection to the node.
    messages: HashMap<u64, usize>,
}

/// The input queue of the thread that runs home's lock and message-queue service. Includes an eventfd that is
/// readable while the queue is not empty.
#[derive(Debug)]
pub struct Journal {
    queue: Mutex<Queue>,
    wake: OwnedFd,
}

impl Journal {
    /// Creates an empty queue.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            queue: Mutex::default(),
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    /// Queues a process event for the log, or drops it if the queue is full.
    pub fn record(&self, kind: Kind, pid: u32, text: String) {
        let mut queue = lock(&self.queue);
        if queue.events < EVENTS_MAX {
            queue.events += 1;
            self.add(&mut queue, JournalEntry::Event(kind, pid, text));
        }
    }

    /// Queues a node's event about messages that guests exchange directly, bypassing home. Home's
    /// message-queue thread handles the event. The event is dropped if too many from that node are already
    /// queued.
    pub fn push_message(&self, message: CircuitMessage) {
        let most = match message.event {
            CircuitEvent::MessageRead(_) => PASSED_MAX,
            _ => MESSAGES_MAX,
        };
        let mut queue = lock(&self.queue);
        let count = queue.messages.entry(message.session).or_default();
        if *count < most {
            *count += 1;
            self.add(&mut queue, JournalEntry::Circuit(message));
        }
    }

    fn add(&self, queue: &mut Queue, one: JournalEntry) {
        queue.entries.push(one);
        if queue.entries.len() == 1 {
            let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
        }
    }

    /// Removes and returns all queued log events and node messages, oldest first.
    pub(super) fn take(&self) -> Vec<JournalEntry> {
        let mut queue = lock(&self.queue);
        if !queue.entries.is_empty() {
            let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        }
        std::mem::take(&mut *queue).entries
    }
}

impl AsFd for Journal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use afield_home_sys::stream::ready_for;
    use rustix::event::PollFlags;

    use super::*;

    #[test]
    fn one_source_cannot_evict_the_others() {
        let journal = Journal::new().unwrap();
        let is_readable = || !ready_for(journal.as_fd(), PollFlags::IN).is_empty();
        let pass = |session, event| {
            let end = 2;
            journal.push_message(CircuitMessage { session, end, event });
        };
        assert!(!is_readable());
        for _ in 0..=EVENTS_MAX {
            journal.record(Kind::Start, 1, String::new());
            pass(1, CircuitEvent::MessageRead(1));
        }
        for _ in 0..=MESSAGES_MAX {
            pass(1, CircuitEvent::RecallRequested);
        }
        pass(2, CircuitEvent::Lent);
        assert!(is_readable());
        let news = journal.take();
        assert_eq!(news.len(), EVENTS_MAX + MESSAGES_MAX + 1);
        let is_lent = |news: &JournalEntry| matches!(news, JournalEntry::Circuit(message) if matches!(message.event, CircuitEvent::Lent));
        assert!(news.last().is_some_and(is_lent));
        assert!(!is_readable());
        assert!(journal.take().is_empty());
    }
}
