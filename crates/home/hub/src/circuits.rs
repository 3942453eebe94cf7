//! Lets the messages of a mailbox (a named message queue) temporarily bypass home. Such a direct path is
//! called a *circuit* ([`afield_coordination::circuits`]).
//!
//! The mailbox must be used by exactly two guests: a writer and a reader, called `front` and `back` in the
//! code. They must share a node, or their nodes must be directly connected ([`routes`](super::peer_routes)).
//!
//! After a few messages, home hands each guest's mailbox connection over to that guest's node. The writer's
//! goes first. The reader's follows once no message is in flight or unacknowledged.
//!
//! If a third client uses the mailbox, or either guest disconnects, home first takes both connections back.
//! Home then delivers the unread messages itself.
//!
//! If a node is unreachable at that point, home waits until it considers the node lost. The wait for the
//! reader's node is also limited to the timeout `LEASE`. Home then disconnects the reader, because it cannot
//! know which messages were read.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SendError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_coordination::Connection;
use afield_coordination::circuits::{EndpointState, settle};
use afield_coordination::events::Kind;
use afield_coordination::hub::Now;
use afield_coordination::mailboxes::LEASE;
use afield_coordination::protocol::Line;
use afield_link::control::MailSocket;
use afield_link::wire;
use afield_rpc::CallError;

use super::Service;
use super::Session;
use super::client::{Client, Role};
use super::mail_sockets::file_of;
use super::peer_routes::PeerRoutes;

/// Number of messages that home relays between two guests before first trying direct node-to-node delivery.
///
/// If home has to resume relaying, the next attempt waits until the total of relayed messages has doubled.
/// That backoff is skipped if the sender or receiver has migrated.
pub(super) const MESSAGES_MIN: u64 = 4;

/// Timeout for a step in switching a mailbox (message queue) to direct node-to-node delivery. Home first
/// waits until no message is in flight, then for the receiver's node to confirm. Each wait may last this
/// long.
const SETUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of barrier messages queued for one node. Nodes send each other barriers through home, so
/// that their direct messages cannot overtake earlier traffic through home.
const MARKS_MAX: usize = 4096;

/// A node's report to home about delivering guests' messages directly, bypassing home. The report concerns
/// either a guest's connection to a mailbox (message queue) or a node-to-node connection.
#[derive(Debug)]
pub struct CircuitMessage {
    /// The ID of home's connection to the node that sent this report.
    pub session: u64,
    /// The ID of the connection that `event` concerns.
    ///
    /// For `Mark`, `PeerLost` and `PeerConnected`, that is a connection between two nodes. Otherwise it is a
    /// guest's connection to a mailbox (message queue). Guests' IDs come in pairs: `2 * n` for a sender and
    /// `2 * n + 1` for its receiver.
    pub end: u64,
    pub event: CircuitEvent,
}

#[derive(Debug)]
pub enum CircuitEvent {
    /// The node has taken over a guest's connection to one of home's mailboxes (message queues). Home
    /// receives no more messages on that connection.
    Lent,
    /// The node asks home to resume serving a guest's connection to a mailbox (message queue). The node took
    /// the connection over to deliver messages directly, but can no longer do so.
    RecallRequested,
    /// A guest has read a message that another guest sent directly, bypassing home. Holds the message's
    /// length in bytes.
    MessageRead(u32),
    /// The node has handed a guest's message-queue connection back to home, ending direct delivery. Carries
    /// the connection's state as an encoded [`EndpointState`].
    Returned(Vec<u8>),
    /// The node asks home to forward this barrier number to another node. Barriers keep direct node-to-node
    /// messages from overtaking traffic through home: the receiving node holds later messages until the
    /// barrier arrives.
    Mark(u64),
    /// The node-to-node connection was lost.
    PeerLost,
    /// The result of connecting two nodes to each other.
    PeerConnected(Result<(), String>),
}

/// A queued closure that sends one message to a node.
type NodeCall = Box<dyn FnOnce(&dyn Session) -> Result<(), CallError> + Send>;

/// A queue of home's outgoing messages to one node. A dedicated thread sends them, so that a congested
/// connection does not delay other nodes.
struct SendQueue {
    session: Weak<dyn Session>,
    queue: Sender<NodeCall>,
    /// Number of barrier messages queued for this node, at most `MARKS_MAX`. Barriers keep direct
    /// node-to-node messages from overtaking traffic through home.
    ///
    /// Other queued messages need no limit, since there are only a few per pair of communicating guests.
    marks: Arc<AtomicUsize>,
}

impl SendQueue {
    fn start(session: &Weak<dyn Session>) -> Self {
        let (queue, orders) = channel::<NodeCall>();
        let receiver = Weak::clone(session);
        let work = move || orders.into_iter().for_each(|order| send(&receiver, order));
        // If the thread cannot be spawned, the queue is closed.
        let _ = std::thread::Builder::new().spawn(work);
        Self {
            session: Weak::clone(session),
            queue,
            marks: Arc::default(),
        }
    }

    fn add(&self, order: NodeCall) {
        if let Err(SendError(order)) = self.queue.send(order) {
            // No thread could be started.
            send(&self.session, order);
        }
    }
}

fn send(session: &Weak<dyn Session>, order: NodeCall) {
    // An error means that the link, and so the session, has ended. `advance_circuits` detects that.
    let _ = session.upgrade().map(|session| order(&*session));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Home has asked the sending guest's node to take over that guest's message-queue connection. This is
    /// the first step in letting messages bypass home. The node has not confirmed yet.
    Beginning,
    /// A route that lets two guests' messages bypass home is half set up. The sender's node took over the
    /// sender's socket at the given time. Home will hand the receiver's socket to the receiver's node once no
    /// message is in flight.
    Front(Instant),
    /// Home is waiting for the receiving guest's node to take over that guest's mailbox connection. This is
    /// the last step in letting messages bypass home. Holds the time at which the wait began.
    Back(Instant),
    /// Messages pass directly from the sending guest to the receiving guest, bypassing home. Each guest's
    /// node has taken over that guest's connection to the mailbox (message queue).
    Both,
    /// Two guests' messages have been bypassing home, and home is about to relay them again. Holds the time
    /// at which home asked the nodes to hand back the guests' mailbox connections.
    Ending(Instant),
}

#[derive(Debug)]
struct LentEndpoint {
    client: u64,
    session: Weak<dyn Session>,
    returned: Option<EndpointState>,
}

#[derive(Debug)]
struct Circuit {
    number: u64,
    mailbox: Arc<str>,
    is_call: bool,
    stage: Stage,
    /// The ID of the direct connection between the sending guest's node and the receiving guest's node; 0 if
    /// both guests run on the same node.
    route: u64,
    /// The sending and the receiving guest's connections to a mailbox (message queue), in that order. Home
    /// hands each connection over to the guest's node, so that messages can bypass home.
    ends: [LentEndpoint; 2],
}

/// The mailboxes (named message queues) whose messages the nodes currently deliver directly, bypassing home.
#[derive(Default)]
pub(super) struct Circuits {
    routes: PeerRoutes,
    all: Vec<Circuit>,
    last: u64,
    /// IDs of the clients that are waiting for nodes to hand a mailbox (message queue) back to home. While
    /// nodes serve the mailbox, home cannot process these clients' requests or disconnections.
    waiting: HashSet<u64>,
    send_queues: RefCell<Vec<SendQueue>>,
}

impl Circuits {
    /// Calls `add` with home's queue of outgoing messages to a node. `session` is the connection to that
    /// node. Creates the queue if necessary.
    fn with_send_queue(&self, session: &Weak<dyn Session>, add: impl FnOnce(&SendQueue)) {
        let mut all = self.send_queues.borrow_mut();
        all.retain(|orders| orders.session.strong_count() > 0);
        let is_its = |orders: &SendQueue| orders.session.ptr_eq(session);
        let place = all.iter().position(is_its).unwrap_or_else(|| {
            all.push(SendQueue::start(session));
            all.len() - 1
        });
        add(&all[place]);
    }

    fn enqueue(
        &self,
        session: &Weak<dyn Session>,
        order: impl FnOnce(&dyn Session) -> Result<(), CallError> + Send + 'static,
    ) {
        self.with_send_queue(session, |orders| orders.add(Box::new(order)));
    }

    /// Forwards barrier number `mark` from one node to another. `session` is home's connection to the
    /// receiving node.
    ///
    /// Barriers keep direct node-to-node messages from overtaking traffic through home: the receiving node
    /// delays those messages until the barrier arrives. If too many barriers are queued, this one is dropped
    /// and the delayed messages are lost.
    fn mark(&self, session: &Weak<dyn Session>, way: u64, mark: u64) {
        self.with_send_queue(session, |orders| {
            let waiting = Arc::clone(&orders.marks);
            if waiting.load(Ordering::Relaxed) >= MARKS_MAX {
                return;
            }
            waiting.fetch_add(1, Ordering::Relaxed);
            orders.add(Box::new(move |session| {
                waiting.fetch_sub(1, Ordering::Relaxed);
                session.node().mark(way, mark)
            }));
        });
    }

    /// Returns true if the message queue named `mailbox` uses direct node-to-node delivery, bypassing home.
    /// Also true while such delivery is being set up or ended.
    fn has(&self, mailbox: &str) -> bool {
        self.all.iter().any(|circuit| *circuit.mailbox == *mailbox)
    }

    /// Routes the messages of selected mailboxes (message queues) through home again. Nodes have been
    /// delivering those messages directly, and are asked to stop. Returns `false` if the predicate `is_it`
    /// selects no mailbox.
    fn recall(&mut self, is_it: impl Fn(&Circuit) -> bool) -> bool {
        let mut is_any = false;
        for place in 0..self.all.len() {
            let circuit = &mut self.all[place];
            if !is_it(circuit) {
                continue;
            }
            is_any = true;
            if matches!(circuit.stage, Stage::Ending(_)) {
                continue;
            }
            circuit.stage = Stage::Ending(Instant::now());
            let first = 2 * circuit.number;
            for (end, lent) in (first..).zip(&self.all[place].ends) {
                self.enqueue(&lent.session, move |session| session.node().recall(end));
            }
        }
        is_any
    }

    /// Returns true if the client's request `line` must wait until home regains control of a mailbox (a named
    /// message queue).
    ///
    /// Nodes can take over a mailbox to exchange its messages without going through home. If the request
    /// needs such a mailbox, this function asks the nodes to hand it back.
    pub fn defer_request(&mut self, client: u64, mailbox: Option<&str>, line: &str) -> bool {
        if self.all.is_empty() {
            return false;
        }
        let line = Line::new(line);
        let name = match mailbox {
            Some(own) => Some(own.to_owned()),
            None if ["send", "call", "receive"].contains(&line.verb()) => match line.name() {
                Ok(name) => Some(name.into_owned()),
                Err(_) => return false,
            },
            None if line.verb() == "mailboxes" => None,
            None => return false,
        };
        let waits = self.recall(|circuit| {
            let is_own = circuit.ends.iter().any(|end| end.client == client);
            let is_early = matches!(circuit.stage, Stage::Beginning | Stage::Front(_));
            name.as_deref().is_none_or(|name| *circuit.mailbox == *name) && !(is_own && is_early)
        });
        if waits {
            self.waiting.insert(client);
        }
        waits
    }

    /// Asks the nodes to route the message-queue connection `client` through home again. Returns `false` if
    /// that connection does not bypass home.
    pub fn recall_of(&mut self, client: u64) -> bool {
        self.recall(|circuit| circuit.ends.iter().any(|end| end.client == client))
    }

    /// Returns `true` if home cannot yet close the socket of a mailbox (message queue) client that has
    /// disconnected.
    ///
    /// Home may have delegated the client's message delivery to a node, which may still hold unread messages.
    /// In that case, this method asks the node to end the delegation.
    pub fn defer_close(&mut self, client: u64) -> bool {
        let is_lent = self.recall_of(client);
        if is_lent {
            self.waiting.insert(client);
        }
        is_lent
    }
}

impl Service {
    /// Starts switching a mailbox (a named message queue) to direct node-to-node delivery, if possible. The
    /// mailbox's only clients must be one sending and one receiving guest, and they must have exchanged
    /// enough messages. `back` is the client ID of the receiver, which has just read a message.
    pub(super) fn lend(&mut self, back: u64) -> Option<()> {
        let client = self.clients.get_mut(&back)?;
        let is_due = client.messages >= client.messages_min;
        // The code below scans all clients, so do not run it for every message.
        if !is_due && client.messages % MESSAGES_MIN != 0 {
            return None;
        }
        if is_due {
            client.messages_min = client.messages + client.messages / 4 + MESSAGES_MIN;
        }
        let (mailbox, role, pid) = (client.mailbox.clone()?, client.role, client.pid);
        // Messages still pass through here until the reader's connection is delegated too.
        if self.circuits.has(&mailbox) {
            return None;
        }
        let of_mailbox = |client: &Client| client.mailbox.as_ref() == Some(&mailbox);
        let mut others = self
            .clients
            .iter()
            .filter(|(number, client)| **number != back && of_mailbox(client));
        let (front, other) = match (others.next(), others.next()) {
            (Some((number, client)), None) => (*number, client),
            _ => return None,
        };
        let is_pair = matches!(
            (other.role, role),
            (Role::Sender, Role::Receiver) | (Role::Caller, Role::Server)
        );
        let agent = self.agent.upgrade()?;
        let sessions = agent.sessions();
        let of = |pid| sessions.iter().find(|session| session.has_guest(pid));
        let (near, far) = (of(other.pid)?, of(pid)?);
        // After a migration, ignore the threshold: the recall was not caused by other clients.
        let has_moved = other.has_moved_to(near) || self.clients.get(&back)?.has_moved_to(far);
        if !is_due && !has_moved {
            return None;
        }
        let can = |session: &Arc<dyn Session>| !session.is_embedded() && !session.is_down();
        if !is_pair || !can(near) || !can(far) {
            return None;
        }
        let way = self.circuits.routes.between(near, far)?;
        if !self.hub.can_lend(&mailbox, Connection(front), Connection(back)) {
            return None;
        }
        let lent = |client, session| LentEndpoint {
            client,
            session: Arc::downgrade(session),
            returned: None,
        };
        self.circuits.last += 1;
        let circuit = Circuit {
            number: self.circuits.last,
            mailbox,
            is_call: role == Role::Server,
            stage: Stage::Beginning,
            route: way,
            ends: [lent(front, near), lent(back, far)],
        };
        self.lend_endpoint(&circuit, 0);
        self.circuits.all.push(circuit);
        for (number, session) in [(front, near), (back, far)] {
            if let Some(client) = self.clients.get_mut(&number) {
                client.messages_min = 2 * client.messages;
                client.lent_to = Some(Arc::downgrade(session));
            }
        }
        Some(())
    }

    /// Asks a node to serve a guest's message-queue connection, so that messages can bypass home. `index` is
    /// 0 for the sending guest and 1 for the receiving guest.
    fn lend_endpoint(&self, circuit: &Circuit, index: usize) {
        let lent = &circuit.ends[index];
        let Some(client) = self.clients.get(&lent.client) else {
            return;
        };
        let socket = MailSocket {
            pid: client.pid,
            endpoint: format!("{}/{}", circuit.mailbox, file_of(client.role)),
            // The node may not have seen the replies for all of them.
            messages: client.messages / 2,
        };
        let (end, way) = (2 * circuit.number + index as u64, circuit.route);
        self.circuits.enqueue(&lent.session, move |session| {
            session.node().lend(end, socket, way)
        });
    }

    /// Handles an event from a node that delivers guests' messages directly, bypassing home. For example, the
    /// node may report that a guest has read a message, or that the connection to another node was lost.
    pub(super) fn handle_node_message(&mut self, now: Now, message: CircuitMessage) {
        let ways = &mut self.circuits.routes;
        let text = match message.event {
            CircuitEvent::Mark(mark) => {
                let way = message.end;
                if let Some(beyond) = ways.peer_session(way, message.session) {
                    self.circuits.mark(&beyond, way, mark);
                }
                return;
            }
            CircuitEvent::PeerLost => ways.disconnected(message.end, message.session),
            CircuitEvent::PeerConnected(outcome) => ways.connected(message.end, message.session, outcome),
            _ => return self.handle_endpoint_message(now, message),
        };
        if let Some(text) = text {
            self.hub.record(now, Kind::Link, 0, text);
        }
    }

    /// Handles a node's report about a guest's connection to a mailbox (message queue). Nodes take such
    /// connections over from home in order to deliver messages directly.
    fn handle_endpoint_message(&mut self, now: Now, message: CircuitMessage) {
        let index = (message.end % 2) as usize;
        let is_its = |lent: &LentEndpoint| {
            let session = lent.session.upgrade();
            session.is_some_and(|session| session.number() == message.session)
        };
        let of_number = |circuit: &Circuit| circuit.number == message.end / 2;
        let found = self
            .circuits
            .all
            .iter_mut()
            .find(|circuit| of_number(circuit) && is_its(&circuit.ends[index]));
        let Some(circuit) = found else { return };
        match message.event {
            CircuitEvent::Lent if circuit.stage == Stage::Beginning && index == 0 => {
                circuit.stage = Stage::Front(Instant::now());
                let front = circuit.ends[0].client;
                self.handle_client(now, front);
            }
            CircuitEvent::Lent if matches!(circuit.stage, Stage::Back(_)) => circuit.stage = Stage::Both,
            CircuitEvent::RecallRequested => drop(self.circuits.recall(of_number)),
            CircuitEvent::MessageRead(bytes) => {
                let pid = |end: &LentEndpoint| self.clients.get(&end.client).map_or(0, |client| client.pid);
                let [front, back] = &circuit.ends;
                let between = (pid(front), pid(back));
                self.hub
                    .record_direct_message(now, &circuit.mailbox, between, bytes);
            }
            CircuitEvent::Returned(state) => {
                // A malformed state counts as an empty one.
                circuit.ends[index].returned = Some(wire::decode(&state).unwrap_or_default());
            }
            CircuitEvent::Lent
            | CircuitEvent::Mark(_)
            | CircuitEvent::PeerLost
            | CircuitEvent::PeerConnected(_) => {}
        }
    }

    /// Takes the next step in opening or closing each direct channel between guests. Such a channel lets the
    /// messages of a mailbox (message queue) bypass home.
    ///
    /// Opening is abandoned after `SETUP_TIMEOUT`. Once a channel has closed, home resumes relaying its
    /// messages.
    pub(super) fn advance_circuits(&mut self, now: Now) {
        for place in (0..self.circuits.all.len()).rev() {
            let circuit = &self.circuits.all[place];
            let [front, back] = [0, 1].map(|index: usize| &circuit.ends[index]);
            match circuit.stage {
                // Setup timed out because a guest is neither reading nor writing.
                Stage::Front(since) | Stage::Back(since) if since.elapsed() >= SETUP_TIMEOUT => {
                    let number = circuit.number;
                    self.circuits.recall(|circuit| circuit.number == number);
                }
                Stage::Front(_) => {
                    let [from, to] = [front, back].map(|end| Connection(end.client));
                    let client = self.clients.get(&front.client);
                    let is_quiet =
                        client.is_some_and(Client::is_quiet) && self.hub.can_lend(&circuit.mailbox, from, to);
                    if is_quiet {
                        self.lend_endpoint(circuit, 1);
                        let pid = client.map_or(0, |client| client.pid);
                        let text = format!("messages of {} bypass home", circuit.mailbox);
                        self.hub.record(now, Kind::Message, pid, text);
                        self.circuits.all[place].stage = Stage::Back(Instant::now());
                    }
                }
                Stage::Ending(since) => {
                    let is_over = |end: &LentEndpoint| {
                        end.returned.is_some()
                            || end.session.upgrade().is_none_or(|session| session.is_over())
                    };
                    if is_over(front) && (is_over(back) || since.elapsed() >= LEASE) {
                        let circuit = self.circuits.all.remove(place);
                        self.take_back(now, &circuit);
                    }
                }
                Stage::Beginning | Stage::Back(_) | Stage::Both => {}
            }
        }
    }

    /// Returns the time until [`advance_circuits`](Self::advance_circuits) must handle a timeout. Timeouts
    /// apply while a mailbox (a named message queue) switches to or from direct node-to-node delivery.
    pub(super) fn circuits_due(&self) -> Option<Duration> {
        let due = |circuit: &Circuit| match circuit.stage {
            Stage::Front(since) | Stage::Back(since) => Some(since + SETUP_TIMEOUT),
            Stage::Ending(since) => Some(since + LEASE),
            Stage::Beginning | Stage::Both => None,
        };
        // Once the lease has expired, only the end of a session makes progress, and that is polled every
        // second.
        let left = |due: Instant| due.checked_duration_since(Instant::now());
        let all = self.circuits.all.iter().filter_map(due).filter_map(left);
        all.min().map(|left| left + Duration::from_millis(1))
    }

    /// Resumes relaying two guests' messages through home, after their nodes have stopped delivering them
    /// directly.
    fn take_back(&mut self, now: Now, circuit: &Circuit) {
        let [front, back] = [0, 1].map(|index: usize| &circuit.ends[index]);
        let settled = settle(circuit.is_call, front.returned.as_ref(), back.returned.as_ref());
        if let Some(client) = self.clients.get_mut(&front.client) {
            client.take_back(settled.written, &settled.answers);
        }
        if let Some(client) = self.clients.get_mut(&back.client) {
            client.skip_next = settled.call_in_progress;
        }
        for (end, lent) in (2 * circuit.number..).zip(&circuit.ends) {
            self.circuits
                .enqueue(&lent.session, move |session| session.node().restore(end));
        }
        if back.returned.as_ref().is_some_and(|back| back.read > 0) {
            let text = format!("messages of {} are routed through home again", circuit.mailbox);
            let pid = self.clients.get(&front.client).map_or(0, |client| client.pid);
            self.hub.record(now, Kind::Message, pid, text);
        }
        if back.returned.is_none() {
            // The reader may have consumed a message, so no other client may receive it.
            let lost = Connection(back.client);
            self.hub.mark_reachable(now, lost);
            self.handle_client(now, front.client);
            self.clients.remove(&back.client);
            self.hub.close(now, lost);
        }
        // The writer's messages are older than those of the blocked clients.
        self.ready_clients.push(front.client);
        self.ready_clients.push(back.client);
        self.ready_clients.extend(self.circuits.waiting.drain());
    }
}
