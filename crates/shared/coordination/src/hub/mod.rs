//! The hub: a server for locks, mailboxes, service names and the event log behind one protocol.
//!
//! Feed input with [`open`](Hub::open), [`message`](Hub::message), [`close`](Hub::close),
//! [`mark_unreachable`](Hub::mark_unreachable) and [`mark_reachable`](Hub::mark_reachable), and call [`advance`](Hub::advance) at the time
//! returned by [`deadline`](Hub::deadline). Then call [`poll`](Hub::poll) until it returns `None`.
//!
//! `docs/reference/coordination.md` specifies the requests. afield itself also uses these:
//!
//! | request | replies |
//! |---|---|
//! | `raise NAME token=N`, from a holder | `ok`: N is now the holder's fencing token, and all later ones are higher |
//! | `from KEY`, as the first request | none: permanently marks the client as belonging to this home |

mod answers;
mod requests;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use crate::events::{EventLog, Kind};
use crate::locks::LockTable;
use crate::mailboxes::Mailboxes;
use crate::names::{Names, Query};
use crate::protocol::LineWriter;
use crate::{Connection, Ticket, Time};

/// Maximum number of outstanding requests per connection.
pub const OPEN_MAX: usize = 1024;

/// A message for a client.
#[derive(Debug, Clone)]
pub struct Output {
    /// The connection to send the message on.
    pub connection: Connection,
    /// The message's header line.
    pub line: String,
    /// The message's payload, if any.
    pub body: Option<Arc<Vec<u8>>>,
}

/// The current monotonic and wall-clock times.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Monotonic time, used for timeouts.
    pub time: Time,
    /// Wall-clock time for display, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// The state of one connected client.
#[derive(Debug)]
struct Peer {
    pid: u32,
    /// The key fingerprint of the home from which this peer has connected, or `None` for a local peer.
    home: Option<String>,
    /// The name of the mailbox (message queue) to which this client is bound, if any. It is set when the
    /// client connects to that queue's own socket.
    mailbox: Option<Arc<str>>,
    open: BTreeSet<Ticket>,
}

/// A client's outstanding request to the coordination server, for example for a lock or a message.
#[derive(Debug)]
struct PendingRequest {
    connection: Connection,
    /// The client's request id, echoed in replies.
    id: Option<String>,
    kind: RequestKind,
}

#[derive(Debug)]
enum RequestKind {
    Lock {
        name: Arc<str>,
        /// The fencing token, once the lock has been granted.
        token: Option<u64>,
    },
    Send(Arc<str>),
    Receive(Arc<str>),
    Find {
        query: Query,
        until: Option<Time>,
        watch: bool,
    },
    Watch,
    Log {
        after: u64,
        until: Option<Time>,
    },
}

/// The state of a server for locks, mailboxes (message queues), service names and an event log.
#[derive(Debug)]
pub struct Hub {
    peers: HashMap<Connection, Peer>,
    pending: HashMap<Ticket, PendingRequest>,
    /// The IDs of the `find` requests that are waiting for a matching service to be registered.
    finding: BTreeSet<Ticket>,
    reading_log: BTreeSet<Ticket>,
    locks: LockTable,
    mailboxes: Mailboxes,
    names: Names,
    log: EventLog,
    outputs: VecDeque<Output>,
    last_ticket: u64,
    random: fastrand::Rng,
}

impl Hub {
    /// Creates a coordination server without clients. `seed` seeds the generator of random ids for the
    /// services that clients register. `clock` is the initial value of the server's Lamport clock.
    pub fn new(seed: u64, clock: u64) -> Self {
        Self {
            peers: HashMap::new(),
            pending: HashMap::new(),
            finding: BTreeSet::new(),
            reading_log: BTreeSet::new(),
            locks: LockTable::new(),
            mailboxes: Mailboxes::default(),
            names: Names::default(),
            log: EventLog::starting_at(clock),
            outputs: VecDeque::new(),
            last_ticket: 0,
            random: fastrand::Rng::with_seed(seed),
        }
    }

    /// Returns whether the server has no [fencing tokens](Self::add_tokens) left for granting locks. If so,
    /// the caller should supply more before passing it the next client message.
    pub fn wants_tokens(&self) -> bool {
        self.locks.tokens_left() == 0
    }

    /// Returns true if a lock request is waiting and the lock server has run out of [fencing
    /// tokens](Self::add_tokens).
    pub fn lacks_tokens(&self) -> bool {
        self.locks.lacks_tokens()
    }

    /// Returns the exclusive upper bound of the fencing tokens that this lock server may issue.
    pub fn tokens_end(&self) -> u64 {
        self.locks.tokens_end()
    }

    /// Supplies a new range of fencing tokens, which must be higher than any used before.
    pub fn add_tokens(&mut self, now: Now, tokens: std::ops::Range<u64>) {
        self.locks.add_tokens(now.time, tokens);
        self.flush_outcomes(now);
    }

    /// Registers a new client of the coordination server. Set `mailbox` if the client connected to the socket
    /// of one particular message queue. All of the client's sends and receives then use that queue.
    pub fn open(&mut self, connection: Connection, pid: u32, mailbox: Option<Arc<str>>) {
        let peer = Peer {
            pid,
            home: None,
            mailbox,
            open: BTreeSet::new(),
        };
        self.peers.insert(connection, peer);
    }

    /// Removes a disconnected client of the coordination server, along with its locks, service names and
    /// pending requests.
    pub fn close(&mut self, now: Now, connection: Connection) {
        let Some(peer) = self.peers.remove(&connection) else {
            return;
        };
        for ticket in &peer.open {
            self.finding.remove(ticket);
            self.reading_log.remove(ticket);
            if let Some(asked) = self.pending.remove(ticket)
                && let RequestKind::Lock {
                    name,
                    token: Some(token),
                } = asked.kind
            {
                let text = format!("{name} released, token {token}");
                self.log.record(now.wall_ms, Kind::Lock, peer.pid, text);
            }
        }
        self.locks.disconnect(now.time, connection);
        self.mailboxes.disconnect(connection);
        for service in self.names.disconnect(connection) {
            let text = format!("{} ended, service {:016x}", service.key, service.id);
            self.log.record(now.wall_ms, Kind::Name, peer.pid, text);
        }
        self.flush_outcomes(now);
    }

    /// Marks a client as unreachable because the link to its machine is down.
    pub fn mark_unreachable(&mut self, now: Now, connection: Connection) {
        self.locks.mark_unreachable(now.time, connection);
        self.mailboxes.mark_unreachable(now.time, connection);
        self.names.mark_unreachable(connection);
        self.flush_outcomes(now);
    }

    /// Marks a client as reachable again.
    pub fn mark_reachable(&mut self, now: Now, connection: Connection) {
        self.locks.mark_reachable(now.time, connection);
        self.mailboxes.mark_reachable(connection);
        self.names.mark_reachable(connection);
        self.flush_outcomes(now);
    }

    /// Logs an event that occurred outside the coordination server and returns its Lamport timestamp.
    pub fn record(&mut self, now: Now, kind: Kind, pid: u32, text: String) -> u64 {
        let time = self.log.record(now.wall_ms, kind, pid, text);
        self.flush_outcomes(now);
        time
    }

    /// Returns the time at which [`advance`](Self::advance) must next be called.
    pub fn deadline(&self) -> Option<Time> {
        let until = |ticket: &Ticket| match &self.pending.get(ticket)?.kind {
            RequestKind::Find { until, .. } | RequestKind::Log { until, .. } => *until,
            _ => None,
        };
        let own = self.finding.iter().chain(&self.reading_log).filter_map(until);
        let others = [self.locks.deadline(), self.mailboxes.deadline()];
        own.chain(others.into_iter().flatten()).min()
    }

    /// Times out clients' overdue requests, and takes locks and messages back from clients that have been
    /// unreachable for too long.
    pub fn advance(&mut self, now: Now) {
        self.locks.advance(now.time);
        self.mailboxes.advance(now.time);
        self.flush_outcomes(now);
    }

    /// Returns the next message to send to a client.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns whether the coordination server has clients or unacknowledged messages.
    pub fn is_in_use(&self) -> bool {
        !self.peers.is_empty() || self.mailboxes.message_count() > 0
    }

    /// Returns the total number of held locks, published services and stored messages.
    pub fn holdings(&self) -> usize {
        self.locks.held() + self.names.count() + self.mailboxes.message_count()
    }

    /// Returns the ID that the server assigned to the most recent request.
    #[cfg(test)]
    pub(crate) fn last_ticket(&self) -> u64 {
        self.last_ticket
    }

    /// Records a client's request to the coordination server as outstanding, and returns the unique ID
    /// assigned to it.
    fn add_request(&mut self, connection: Connection, id: Option<String>, what: RequestKind) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        if let Some(peer) = self.peers.get_mut(&connection) {
            peer.open.insert(ticket);
        }
        let asked = PendingRequest {
            connection,
            id,
            kind: what,
        };
        self.pending.insert(ticket, asked);
        ticket
    }

    /// Removes and returns the record of the outstanding client request with ID `ticket`.
    fn finish(&mut self, ticket: Ticket) -> Option<PendingRequest> {
        let asked = self.pending.remove(&ticket)?;
        self.finding.remove(&ticket);
        self.reading_log.remove(&ticket);
        if let Some(peer) = self.peers.get_mut(&asked.connection) {
            peer.open.remove(&ticket);
        }
        Some(asked)
    }

    fn pid(&self, connection: Connection) -> u32 {
        self.peers.get(&connection).map_or(0, |peer| peer.pid)
    }

    fn home(&self, connection: Connection) -> Option<&str> {
        self.peers.get(&connection)?.home.as_deref()
    }

    fn send(&mut self, connection: Connection, line: LineWriter, body: Option<Arc<Vec<u8>>>) {
        self.outputs.push_back(Output {
            connection,
            line: line.finish(),
            body,
        });
    }
}
