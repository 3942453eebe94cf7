//! Simulates two mailbox (message queue) clients that switch at random between relayed and direct messaging.
//! Relayed messages pass through the queue's server. Real clients switch when, for example, a third client
//! connects or one of the two exits.
//!
//! Each message must arrive exactly once and in order on either path, and each request must get its own
//! reply. Some reads first poll the connection and sleep until woken.

use std::collections::VecDeque;

use super::simulation::{Random, run_all};
use crate::circuits::{Endpoint, EndpointState, Packet, Role, settle};
use crate::hub::{Hub, Now};
use crate::protocol::Line;
use crate::{Connection, Time};

const FRONT: Connection = Connection(1);
const BACK: Connection = Connection(2);
const OTHER: Connection = Connection(3);

struct Simulation {
    random: Random,
    hub: Hub,
    now: u64,
    is_call: bool,
    /// The state of both ends of the direct channel between the two clients. `None` while the mailbox
    /// (message queue) server relays their messages.
    ends: Option<[Endpoint; 2]>,
    in_flight: [VecDeque<Packet>; 2],
    /// Messages that the simulated client has sent but the queue's server has not yet read.
    outbox: VecDeque<Vec<u8>>,
    inbox: [VecDeque<Vec<u8>>; 2],
    /// Whether each of the two simulated clients is asleep in `poll`.
    sleeps: [bool; 2],
    is_watched: [bool; 2],
    is_sending: bool,
    holds: Option<u64>,
    /// Whether to discard the next message from the queue's server as a duplicate. The receiving client has
    /// already read that message over the direct channel from the sender.
    has_next: bool,
    /// Whether the simulation is in its final phase. Clients then send no new messages, so that those in
    /// flight can drain.
    is_ending: bool,
    written: u64,
    received: Vec<u64>,
    answered: u64,
    /// The number of the RPC request that the receiving client has read but not answered.
    serving: Option<u64>,
    lent: u32,
    settled: u32,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut hub = Hub::new(seed, 0);
        for connection in [FRONT, BACK] {
            hub.open(connection, connection.0 as u32, Some("box".into()));
        }
        hub.open(OTHER, 3, None);
        let mut simulation = Self {
            random: Random::new(seed),
            hub,
            now: 0,
            is_call: seed % 2 == 1,
            ends: None,
            in_flight: Default::default(),
            outbox: VecDeque::new(),
            inbox: Default::default(),
            sleeps: [false; 2],
            is_watched: [false; 2],
            is_sending: false,
            holds: None,
            has_next: false,
            is_ending: false,
            written: 0,
            received: Vec::new(),
            answered: 0,
            serving: None,
            lent: 0,
            settled: 0,
        };
        simulation.tell(BACK, "receive", Vec::new());
        simulation
    }

    fn tell(&mut self, connection: Connection, line: &str, body: Vec<u8>) {
        self.now += 1;
        let now = Now {
            time: Time::from_millis(self.now),
            wall_ms: self.now,
        };
        self.hub.message(now, connection, line, body);
        while let Some(output) = self.hub.poll() {
            let body = output.body.map(|body| body.to_vec()).unwrap_or_default();
            match (output.connection, Line::new(&output.line).verb()) {
                (FRONT, "sent") => self.is_sending = false,
                (FRONT, "answer") => {
                    self.is_sending = false;
                    self.arrive(0, body);
                }
                (BACK, "message") => {
                    self.holds = Line::new(&output.line).number("number").unwrap();
                    if !std::mem::take(&mut self.has_next) {
                        self.arrive(1, body);
                    }
                }
                (_, verb) => panic!("{verb} to {:?}", output.connection),
            }
        }
    }

    /// Simulates the arrival of a message from the server on a client's socket.
    fn arrive(&mut self, end: usize, body: Vec<u8>) {
        self.inbox[end].push_back(body);
        if std::mem::take(&mut self.is_watched[end]) {
            self.sleeps[end] = false;
        }
    }

    /// Simulates a mailbox (message queue) client's call to `poll`. The client goes to sleep if it has no
    /// message to read.
    fn poll(&mut self, end: usize) {
        let is_ready = match &self.ends {
            Some(ends) => ends[end].has_next(),
            None => !self.inbox[end].is_empty(),
        };
        self.sleeps[end] = !is_ready;
        self.is_watched[end] |= !is_ready && self.ends.is_none();
    }

    /// Wakes a client from `poll` if a message has become readable on the direct channel from its peer.
    fn wake(&mut self, end: usize) {
        if self.ends.as_mut().is_some_and(|ends| ends[end].take_wakeup()) {
            self.sleeps[end] = false;
        }
    }

    /// Lets the mailbox (message queue) server process the clients' pending messages and acknowledgements.
    fn hear(&mut self) {
        while !self.is_sending
            && let Some(body) = self.outbox.pop_front()
        {
            self.is_sending = true;
            self.tell(FRONT, if self.is_call { "call" } else { "send" }, body);
        }
        if !self.is_call
            && self.inbox[1].is_empty()
            && let Some(number) = self.holds.take()
        {
            self.tell(BACK, &format!("receive done={number}"), Vec::new());
        }
    }

    fn lend(&mut self) {
        let is_quiet = self.outbox.is_empty() && self.inbox.iter().all(VecDeque::is_empty);
        if self.ends.is_none() && is_quiet && self.hub.can_lend("box", FRONT, BACK) {
            let roles = match self.is_call {
                true => [Role::Caller, Role::Server],
                false => [Role::Sender, Role::Receiver],
            };
            self.ends = Some(roles.map(Endpoint::new));
            self.lent += 1;
        }
    }

    /// Closes the direct channel between the two clients, dropping all packets in flight. The mailbox
    /// (message queue) server takes over the unread messages and unanswered requests.
    fn settle(&mut self) {
        let Some(mut ends) = self.ends.take() else {
            return;
        };
        self.in_flight = Default::default();
        let [front, back]: [EndpointState; 2] = [0, 1].map(|end| ends[end].close());
        let settled = settle(self.is_call, Some(&front), Some(&back));
        self.has_next = settled.call_in_progress;
        self.settled += u32::from(!settled.written.is_empty());
        self.outbox = settled.written.into();
        self.inbox[0] = settled.answers.into();
        self.sleeps = [false; 2];
        self.hear();
    }

    fn write(&mut self, end: usize, body: Vec<u8>) {
        match &mut self.ends {
            Some(ends) => match ends[end].write(body.clone()) {
                Ok(packet) => {
                    self.in_flight[1 - end].extend(packet);
                    self.wake(end);
                }
                Err(_) => {
                    self.settle();
                    self.write(end, body);
                }
            },
            None if end == 0 => self.outbox.push_back(body),
            None => {
                let number = self.holds.take().unwrap();
                self.tell(BACK, &format!("receive done={number}"), body);
            }
        }
    }

    fn read(&mut self, end: usize) -> Option<u64> {
        if !self.sleeps[end] && self.random.one_in(2) {
            self.poll(end);
        }
        if self.sleeps[end] {
            return None;
        }
        let body = match &mut self.ends {
            Some(ends) => {
                let body = ends[end].read();
                self.in_flight[1 - end].extend(ends[end].acknowledge());
                body
            }
            None => self.inbox[end].pop_front(),
        };
        body.map(|body| u64::from_le_bytes(body.try_into().unwrap()))
    }

    fn step(&mut self) {
        self.now += 1;
        match self.random.below(12) {
            0 => self.lend(),
            // Do not close the circuit while draining, since that would mask a lost wakeup.
            1 if !self.is_ending && self.random.one_in(8) => self.settle(),
            2..5 => self.hear(),
            // A caller may write several calls before it reads an answer.
            5 | 6 if !self.is_ending && (!self.is_call || self.written - self.answered < 3) => {
                self.written += 1;
                self.write(0, self.written.to_le_bytes().to_vec());
            }
            7 | 8 if self.serving.is_none() => {
                if let Some(number) = self.read(1) {
                    self.received.push(number);
                    self.serving = self.is_call.then_some(number);
                }
            }
            // The server polls for the next call before answering the current one.
            7 if self.random.one_in(2) => self.poll(1),
            9 => {
                if let Some(number) = self.serving.take() {
                    self.write(1, number.to_le_bytes().to_vec());
                }
            }
            10 if self.is_call => {
                if let Some(number) = self.read(0) {
                    self.answered += 1;
                    assert_eq!(number, self.answered);
                }
            }
            _ => {
                let end = self.random.below(2) as usize;
                if let (Some(ends), Some(packet)) = (&mut self.ends, self.in_flight[end].pop_front()) {
                    ends[end].handle_packet(packet).unwrap();
                    self.wake(end);
                }
            }
        }
    }
}

/// Runs one simulation. Returns how many direct channels between the clients were opened, and how many closed
/// with outstanding messages.
fn run(seed: u64, steps: u64) -> (u32, u32) {
    let mut simulation = Simulation::new(seed);
    (0..steps).for_each(|_| simulation.step());
    simulation.is_ending = true;
    // Run long enough for all messages to arrive.
    (0..20 * steps).for_each(|_| simulation.step());
    if simulation.is_call {
        assert_eq!(simulation.answered, simulation.written);
    }
    assert_eq!(simulation.received, (1..=simulation.written).collect::<Vec<_>>());
    (simulation.lent, simulation.settled)
}

#[test]
fn messages_arrive_once_whichever_way_they_take() {
    run_all(100, 2000, run);
}

/// Runs the mailbox (message queue) simulation for a million steps. Its two clients switch between sending
/// through the server and sending directly.
#[test]
#[ignore = "long run"]
fn messages_arrive_once_whichever_way_they_take_for_long() {
    run_all(500, 2000, run);
}

fn bytes(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Messages survive the failure of either end of a direct channel between two clients. The messages in flight
/// are recovered from the other end.
#[test]
fn messages_survive_a_lost_endpoint() {
    let (mut sender, mut receiver) = (Endpoint::new(Role::Sender), Endpoint::new(Role::Receiver));
    for text in ["a", "b", "c"] {
        let packet = sender.write(text.into()).unwrap().unwrap();
        receiver.handle_packet(packet).unwrap();
    }
    assert_eq!(receiver.read().unwrap(), b"a");
    let (front, back) = (sender.close(), receiver.close());
    assert_eq!(settle(false, None, Some(&back)).written, bytes(&["b", "c"]));
    // A lost receiver is treated as having exited before completing any message.
    assert_eq!(settle(false, Some(&front), None).written, bytes(&["a", "b", "c"]));

    let (mut caller, mut server) = (Endpoint::new(Role::Caller), Endpoint::new(Role::Server));
    for text in ["a", "b"] {
        server
            .handle_packet(caller.write(text.into()).unwrap().unwrap())
            .unwrap();
    }
    assert_eq!(server.read().unwrap(), b"a");
    assert_eq!(server.read(), None);
    caller
        .handle_packet(server.write("A".into()).unwrap().unwrap())
        .unwrap();
    let (front, back) = (caller.close(), server.close());
    let settled = settle(true, Some(&front), None);
    assert_eq!(
        (settled.written, settled.call_in_progress, settled.answers),
        (bytes(&["b"]), true, bytes(&["A"]))
    );
    let settled = settle(true, Some(&front), Some(&back));
    assert_eq!(
        (settled.written, settled.call_in_progress),
        (bytes(&["b"]), false)
    );
}

/// Checks that an RPC reply is not misdelivered after its caller has disappeared. The caller disappears while
/// the server is handling the request, and the reply must not be matched to the next request.
#[test]
fn a_server_keeps_the_call_of_a_lost_caller() {
    let (mut caller, mut server) = (Endpoint::new(Role::Caller), Endpoint::new(Role::Server));
    for text in ["a", "b"] {
        server
            .handle_packet(caller.write(text.into()).unwrap().unwrap())
            .unwrap();
    }
    assert_eq!(server.read().unwrap(), b"a");
    let settled = settle(true, None, Some(&server.close()));
    assert_eq!(
        (settled.written, settled.call_in_progress),
        (bytes(&["", "b"]), true)
    );
    assert!(settled.answers.is_empty());

    let idle = settle(true, None, Some(&Endpoint::new(Role::Server).close()));
    assert_eq!(idle, Default::default());
}

#[test]
fn endpoint_rejects_impossible_input() {
    let packet = |number, done| Packet {
        number,
        done,
        body: vec![1],
    };
    let mut end = Endpoint::new(Role::Receiver);
    assert!(end.handle_packet(packet(2, 0)).is_err());
    assert!(end.handle_packet(packet(1, 1)).is_err());
    assert!(end.handle_packet(packet(1, 0)).is_ok());
    assert!(end.handle_packet(packet(1, 0)).is_err());
    let much = Packet {
        number: 2,
        done: 0,
        body: vec![0; crate::circuits::BYTES_MAX],
    };
    assert!(end.handle_packet(much).is_err());
    assert!(Endpoint::new(Role::Sender).handle_packet(packet(1, 0)).is_err());
}

/// A mailbox (message queue) client is woken whenever a message becomes readable. An RPC server reads one
/// request at a time, so replying to one request makes the next queued request readable.
#[test]
fn endpoint_signals_new_state() {
    let (mut caller, mut server) = (Endpoint::new(Role::Caller), Endpoint::new(Role::Server));
    assert!(!server.take_wakeup());
    for text in ["a", "b"] {
        server
            .handle_packet(caller.write(text.into()).unwrap().unwrap())
            .unwrap();
    }
    assert!(server.take_wakeup());
    assert!(!server.take_wakeup());
    assert_eq!(server.read().unwrap(), b"a");
    assert!(server.peek().is_none() && !server.take_wakeup());
    caller
        .handle_packet(server.write("A".into()).unwrap().unwrap())
        .unwrap();
    assert!(caller.take_wakeup() && server.take_wakeup());
    assert_eq!(server.peek(), Some(&b"b"[..]));
}
