//! Circuits: mailboxes whose messages bypass home for a while ([`afield_coordination::circuits`]).
//!
//! Only two guests may use such a mailbox, on one node or on two that reach each other ([`ways`](super::ways)). The *front* writes messages, the *back* reads them.
//!
//! After some messages home lends both connections to the guests' nodes. The front's goes first. The back's follows when no message is under way and the back has acknowledged all that it has
//! read. The hub meanwhile sees a front that says nothing and a back that waits for a message.
//!
//! A third client that uses the mailbox waits until both nodes have returned their connections, and so does the end of the front or back. Messages that were not read yet are then delivered as if
//! they had come by the front's connection.
//!
//! Home waits for an unreachable node as long as its session lasts, but for the back's node no longer than a receiver's lease. After that it closes the back's connection, since nobody knows
//! what the back has read.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SendError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_coordination::Connection;
use afield_coordination::circuits::{Returned, settle};
use afield_coordination::events::Kind;
use afield_coordination::hub::Now;
use afield_coordination::mailboxes::LEASE;
use afield_coordination::protocol::Line;
use afield_link::control::MailSocket;
use afield_link::wire;
use afield_rpc::CallError;

use super::super::session::Session;
use super::client::{Client, Role};
use super::mail_sockets::file_of;
use super::ways::Ways;
use super::{Service, is_down};

/// Messages after which a mailbox is lent. The count doubles with each return, unless a program has moved.
pub(super) const MESSAGES_MIN: u64 = 4;

/// Longest wait until the back's connection can be lent, and then until its node has it.
const BEGINNING_TIME_MAX: Duration = Duration::from_secs(3);

/// Most marks that wait for one node.
const MARKS_MAX: usize = 4096;

/// A node's message about a lent connection, or about its way to another node.
#[derive(Debug)]
pub(in super::super) struct CircuitMessage {
    /// The node's session.
    pub session: u64,
    /// The connection: twice its circuit's number, plus one for the back's. Or the number of the way.
    pub end: u64,
    pub event: CircuitEvent,
}

#[derive(Debug)]
pub(in super::super) enum CircuitEvent {
    /// The node has the connection: nothing more comes by it.
    Lent,
    /// The node cannot keep it.
    GivesUp,
    /// Its client has read a message of so many bytes.
    Passed(u32),
    /// The node has returned it, with this encoded [`Returned`].
    Returned(Vec<u8>),
    /// The node at the other end of the way is to get this mark.
    Mark(u64),
    /// The way is broken.
    Parted,
    /// The nodes have connected, or why they have not.
    Joined(Result<(), String>),
}

/// A message to a node.
type Order = Box<dyn FnOnce(&Session) -> Result<(), CallError> + Send>;

/// Orders for one session, which a thread sends: its link may have no room, and other nodes do not wait for that.
struct Orders {
    session: Weak<Session>,
    queue: Sender<Order>,
    /// How many marks are among them. There are few other orders for each circuit.
    marks: Arc<AtomicUsize>,
}

impl Orders {
    fn start(session: &Weak<Session>) -> Self {
        let (queue, orders) = channel::<Order>();
        let receiver = Weak::clone(session);
        let work = move || orders.into_iter().for_each(|order| send(&receiver, order));
        // If that fails, the queue is closed.
        let _ = std::thread::Builder::new().spawn(work);
        Self {
            session: Weak::clone(session),
            queue,
            marks: Arc::default(),
        }
    }

    fn add(&self, order: Order) {
        if let Err(SendError(order)) = self.queue.send(order) {
            // No thread could be started.
            send(&self.session, order);
        }
    }
}

fn send(session: &Weak<Session>, order: Order) {
    // An error means that the link has ended. Then the session is over, for which `advance_circuits` looks.
    let _ = session.upgrade().map(|session| order(&session));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The front's node was sent its connection.
    Beginning,
    /// The front's node has its connection. The back's is sent when no message is under way.
    Front(Instant),
    /// The back's node was sent its connection.
    Back(Instant),
    /// Both nodes have their connections.
    Both,
    /// Both nodes are to return them.
    Ending(Instant),
}

#[derive(Debug)]
struct Lent {
    client: u64,
    session: Weak<Session>,
    returned: Option<Returned>,
}

#[derive(Debug)]
struct Circuit {
    number: u64,
    mailbox: Arc<str>,
    is_call: bool,
    stage: Stage,
    /// The number of the way between the nodes, 0 if they are the same.
    way: u64,
    /// The front and the back.
    ends: [Lent; 2],
}

/// The circuits of all nodes.
#[derive(Default)]
pub(super) struct Circuits {
    ways: Ways,
    all: Vec<Circuit>,
    last: u64,
    /// Clients that wait for connections to be returned.
    waiting: HashSet<u64>,
    orders: RefCell<Vec<Orders>>,
}

impl Circuits {
    /// Uses the queue of orders for a session.
    fn with_orders(&self, session: &Weak<Session>, add: impl FnOnce(&Orders)) {
        let mut all = self.orders.borrow_mut();
        all.retain(|orders| orders.session.strong_count() > 0);
        let is_its = |orders: &Orders| orders.session.ptr_eq(session);
        let place = all.iter().position(is_its).unwrap_or_else(|| {
            all.push(Orders::start(session));
            all.len() - 1
        });
        add(&all[place]);
    }

    fn tell(
        &self,
        session: &Weak<Session>,
        order: impl FnOnce(&Session) -> Result<(), CallError> + Send + 'static,
    ) {
        self.with_orders(session, |orders| orders.add(Box::new(order)));
    }

    /// Passes on the mark of a node at the other end of a way. One that sends them faster than they are taken loses some, and with them its own messages.
    fn mark(&self, session: &Weak<Session>, way: u64, mark: u64) {
        self.with_orders(session, |orders| {
            let waiting = Arc::clone(&orders.marks);
            if waiting.load(Ordering::Relaxed) >= MARKS_MAX {
                return;
            }
            waiting.fetch_add(1, Ordering::Relaxed);
            orders.add(Box::new(move |session| {
                waiting.fetch_sub(1, Ordering::Relaxed);
                session.node.mark(way, mark)
            }));
        });
    }

    /// Whether this mailbox is lent, or on its way there or back.
    fn has(&self, mailbox: &str) -> bool {
        self.all.iter().any(|circuit| *circuit.mailbox == *mailbox)
    }

    /// Has nodes give back the circuits that `is_it` chooses. False if there are none.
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
                self.tell(&lent.session, move |session| session.node.recall(end));
            }
        }
        is_any
    }

    /// Whether what a client says concerns a mailbox that is lent: then it waits until the mailbox is returned.
    pub fn keeps_waiting(&mut self, client: u64, mailbox: Option<&str>, line: &str) -> bool {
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

    /// Has a client's connection returned if it is lent; whether it is.
    pub fn recall_of(&mut self, client: u64) -> bool {
        self.recall(|circuit| circuit.ends.iter().any(|end| end.client == client))
    }

    /// The same for a client that has hung up: its end waits for the return.
    pub fn keeps(&mut self, client: u64) -> bool {
        let is_lent = self.recall_of(client);
        if is_lent {
            self.waiting.insert(client);
        }
        is_lent
    }
}

impl Service {
    /// Lends the mailbox of a client that has read a message, if that is worth while.
    pub(super) fn lend(&mut self, back: u64) -> Option<()> {
        let client = self.clients.get_mut(&back)?;
        let is_due = client.messages >= client.messages_min;
        // This looks through all clients, so not for each message.
        if !is_due && client.messages % MESSAGES_MIN != 0 {
            return None;
        }
        if is_due {
            client.messages_min = client.messages + client.messages / 4 + MESSAGES_MIN;
        }
        let (mailbox, role, pid) = (client.mailbox.clone()?, client.role, client.pid);
        // Until the back is lent as well, its messages still pass here.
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
        let of = |pid| sessions.iter().find(|session| session.deputy(pid).is_some());
        let (near, far) = (of(other.pid)?, of(pid)?);
        // The mailbox was returned because of the move, not because others use it.
        let has_moved = other.has_moved_to(near) || self.clients.get(&back)?.has_moved_to(far);
        if !is_due && !has_moved {
            return None;
        }
        let can = |session: &Session| session.embedded_pid.is_none() && !is_down(session);
        if !is_pair || !can(near) || !can(far) {
            return None;
        }
        let way = self.circuits.ways.between(near, far)?;
        if !self.hub.can_lend(&mailbox, Connection(front), Connection(back)) {
            return None;
        }
        let lent = |client, session| Lent {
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
            way,
            ends: [lent(front, near), lent(back, far)],
        };
        self.give(&circuit, 0);
        self.circuits.all.push(circuit);
        for (number, session) in [(front, near), (back, far)] {
            if let Some(client) = self.clients.get_mut(&number) {
                client.messages_min = 2 * client.messages;
                client.lent_to = Arc::downgrade(session);
            }
        }
        Some(())
    }

    /// Lends one connection of a circuit to its node.
    fn give(&self, circuit: &Circuit, index: usize) {
        let lent = &circuit.ends[index];
        let Some(client) = self.clients.get(&lent.client) else {
            return;
        };
        let socket = MailSocket {
            pid: client.pid,
            place: format!("{}/{}", circuit.mailbox, file_of(client.role)),
            // Some may not have been answered there.
            messages: client.messages / 2,
        };
        let (end, way) = (2 * circuit.number + index as u64, circuit.way);
        self.circuits
            .tell(&lent.session, move |session| session.node.lend(end, socket, way));
    }

    /// Handles a node's message.
    pub(super) fn hear_node(&mut self, now: Now, message: CircuitMessage) {
        let ways = &mut self.circuits.ways;
        let text = match message.event {
            CircuitEvent::Mark(mark) => {
                let way = message.end;
                if let Some(beyond) = ways.beyond(way, message.session) {
                    self.circuits.mark(&beyond, way, mark);
                }
                return;
            }
            CircuitEvent::Parted => ways.part(message.end, message.session),
            CircuitEvent::Joined(outcome) => ways.joined(message.end, message.session, outcome),
            _ => return self.hear_end(now, message),
        };
        if let Some(text) = text {
            self.hub.record(now, Kind::Link, 0, text);
        }
    }

    /// Handles a message about a lent connection.
    fn hear_end(&mut self, now: Now, message: CircuitMessage) {
        let index = (message.end % 2) as usize;
        let is_its = |lent: &Lent| {
            let session = lent.session.upgrade();
            session.is_some_and(|session| session.number == message.session)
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
                self.hear(now, front);
            }
            CircuitEvent::Lent if matches!(circuit.stage, Stage::Back(_)) => circuit.stage = Stage::Both,
            CircuitEvent::GivesUp => drop(self.circuits.recall(of_number)),
            CircuitEvent::Passed(bytes) => {
                let pid = |end: &Lent| self.clients.get(&end.client).map_or(0, |client| client.pid);
                let [front, back] = &circuit.ends;
                let between = (pid(front), pid(back));
                self.hub.record_passed(now, &circuit.mailbox, between, bytes);
            }
            CircuitEvent::Returned(state) => {
                // A malformed state counts as an empty one.
                circuit.ends[index].returned = Some(wire::decode(&state).unwrap_or_default());
            }
            CircuitEvent::Lent | CircuitEvent::Mark(_) | CircuitEvent::Parted | CircuitEvent::Joined(_) => {}
        }
    }

    /// Takes circuits to their next stage: lends the back's connection, and ends those whose connections were returned.
    pub(super) fn advance_circuits(&mut self, now: Now) {
        for place in (0..self.circuits.all.len()).rev() {
            let circuit = &self.circuits.all[place];
            let [front, back] = [0, 1].map(|index: usize| &circuit.ends[index]);
            match circuit.stage {
                // A guest neither reads nor writes for long.
                Stage::Front(since) | Stage::Back(since) if since.elapsed() >= BEGINNING_TIME_MAX => {
                    let number = circuit.number;
                    self.circuits.recall(|circuit| circuit.number == number);
                }
                Stage::Front(_) => {
                    let [from, to] = [front, back].map(|end| Connection(end.client));
                    let client = self.clients.get(&front.client);
                    let is_quiet =
                        client.is_some_and(Client::is_quiet) && self.hub.can_lend(&circuit.mailbox, from, to);
                    if is_quiet {
                        self.give(circuit, 1);
                        let pid = client.map_or(0, |client| client.pid);
                        let text = format!("messages of {} bypass home", circuit.mailbox);
                        self.hub.record(now, Kind::Message, pid, text);
                        self.circuits.all[place].stage = Stage::Back(Instant::now());
                    }
                }
                Stage::Ending(since) => {
                    let is_over = |end: &Lent| {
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

    /// When [`advance_circuits`](Self::advance_circuits) is due although no message has come.
    pub(super) fn circuits_due(&self) -> Option<Duration> {
        let due = |circuit: &Circuit| match circuit.stage {
            Stage::Front(since) | Stage::Back(since) => Some(since + BEGINNING_TIME_MAX),
            Stage::Ending(since) => Some(since + LEASE),
            Stage::Beginning | Stage::Both => None,
        };
        // After a lease only a session's end can help, for which the service looks once a second.
        let left = |due: Instant| due.checked_duration_since(Instant::now());
        let all = self.circuits.all.iter().filter_map(due).filter_map(left);
        all.min().map(|left| left + Duration::from_millis(1))
    }

    /// Ends a circuit: its messages pass home again.
    fn take_back(&mut self, now: Now, circuit: &Circuit) {
        let [front, back] = [0, 1].map(|index: usize| &circuit.ends[index]);
        let settled = settle(circuit.is_call, front.returned.as_ref(), back.returned.as_ref());
        if let Some(client) = self.clients.get_mut(&front.client) {
            client.take_back(settled.written, &settled.answers);
        }
        if let Some(client) = self.clients.get_mut(&back.client) {
            client.has_next = settled.in_hand;
        }
        for (end, lent) in (2 * circuit.number..).zip(&circuit.ends) {
            self.circuits
                .tell(&lent.session, move |session| session.node.restore(end));
        }
        if back.returned.as_ref().is_some_and(|back| back.read > 0) {
            let text = format!("messages of {} are routed through home again", circuit.mailbox);
            let pid = self.clients.get(&front.client).map_or(0, |client| client.pid);
            self.hub.record(now, Kind::Message, pid, text);
        }
        if back.returned.is_none() {
            // The back may have read a message, so nobody else gets it.
            let lost = Connection(back.client);
            self.hub.reached(now, lost);
            self.hear(now, front.client);
            self.clients.remove(&back.client);
            self.hub.close(now, lost);
        }
        // Messages of the front are older than those of clients that have waited.
        self.listening.push(front.client);
        self.listening.push(back.client);
        self.listening.extend(self.circuits.waiting.drain());
    }
}
