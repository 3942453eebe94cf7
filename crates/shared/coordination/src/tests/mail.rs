//! Simulates mailboxes (message queues) and the service registry over a faulty network.
//!
//! No acknowledged message may be lost, each sender's messages must arrive in order, and every duplicate must
//! be flagged. A client that watches the registry must eventually know the exact set of services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::network::{Event, Network};
use super::simulation::run_all;
use crate::hub::{Hub, Now};
use crate::protocol::Line;
use crate::{Connection, Time};

/// The behaviour of a simulated client while it is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Sender,
    Receiver,
    Service,
    Watcher,
}

const CLIENTS: [Role; 9] = [
    Role::Sender,
    Role::Sender,
    Role::Receiver,
    Role::Receiver,
    Role::Receiver,
    Role::Service,
    Role::Service,
    Role::Service,
    Role::Watcher,
];

/// Length of the final fault-free phase, in which all clients catch up.
const FAULT_FREE_TIME: Duration = Duration::from_mins(2);

/// Minimum number of messages that the queue must store in each simulation run. With some seeds, network
/// faults block almost all messages. The senders then make up the shortfall after the faults end.
const KEPT_MIN: usize = 21;

#[derive(Debug, Default)]
struct Client {
    connection: Option<u64>,
    due: Time,
    /// The number of the message that this client has received but not yet acknowledged.
    held: Option<u64>,
    /// The last sequence number that this client received from each sender connection.
    last: BTreeMap<u64, u64>,
    /// Whether the client is waiting for a reply.
    waits: bool,
    /// The IDs of the registered services known to this simulated client. A client that watches the registry
    /// learns the IDs from there. A client that publishes a service knows only that service's ID.
    services: BTreeSet<String>,
}

struct Simulation {
    random: fastrand::Rng,
    network: Network,
    hub: Hub,
    clients: Vec<Client>,
    owners: BTreeMap<u64, usize>,
    /// Number of messages that the simulated clients have sent to the queue.
    sent: u64,
    kept: BTreeSet<u64>,
    received: BTreeSet<u64>,
    repeated: u32,
    ended: u32,
    faults: Time,
    is_fault_free: bool,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        Self {
            random: fastrand::Rng::with_seed(seed),
            network: Network::new(fastrand::Rng::with_seed(seed + 1_000_000), 6),
            hub: Hub::new(seed, 0),
            clients: CLIENTS.iter().map(|_| Client::default()).collect(),
            owners: BTreeMap::new(),
            sent: 0,
            kept: BTreeSet::new(),
            received: BTreeSet::new(),
            repeated: 0,
            ended: 0,
            faults: Time::ZERO,
            is_fault_free: false,
        }
    }

    fn now(&self) -> Now {
        Now {
            time: self.network.now,
            wall_ms: 0,
        }
    }

    fn step(&mut self) {
        let clients = self.clients.iter().map(|client| client.due);
        let others = [self.network.next_time(), self.hub.deadline()];
        let faults = (!self.is_fault_free).then_some(self.faults);
        let next = clients.chain(others.into_iter().flatten()).chain(faults).min();
        let time = next.unwrap_or_default().max(self.network.now);
        for (connection, end, event) in self.network.advance(time) {
            let now = self.now();
            match (end, event) {
                (1, Event::Message(text)) => {
                    let (line, body) = text.split_once('\n').unwrap_or((&text, ""));
                    self.hub
                        .message(now, Connection(connection), line, body.as_bytes().to_vec());
                }
                (1, Event::Ended) => self.hub.close(now, Connection(connection)),
                (_, event) => self.hear(connection, event),
            }
        }
        if self.hub.deadline().is_some_and(|deadline| deadline <= time) {
            self.hub.advance(self.now());
        }
        if !self.is_fault_free && self.faults <= time {
            self.faults = time + Duration::from_millis(self.random.u64(..5000));
            let (client, is_cut) = (self.random.u64(..CLIENTS.len() as u64), self.random.bool());
            self.network.set_cut(client as usize, 0, is_cut);
        }
        for index in 0..CLIENTS.len() {
            if self.clients[index].due <= time {
                self.clients[index].due = time + Duration::from_millis(1 + self.random.u64(..2000));
                self.act(index);
            }
        }
        while let Some(output) = self.hub.poll() {
            let body = output
                .body
                .map(|body| String::from_utf8_lossy(&body).into_owned());
            let text = format!("{}\n{}", output.line, body.unwrap_or_default());
            self.network.send(output.connection.0, 1, text);
        }
    }

    fn say(&mut self, index: usize, text: String) {
        self.clients[index].waits = true;
        if let Some(connection) = self.clients[index].connection {
            self.network.send(connection, 0, text);
        }
    }

    fn act(&mut self, index: usize) {
        let Some(connection) = self.clients[index].connection else {
            let Some(connection) = self.network.connect(index, 0) else {
                return;
            };
            self.owners.insert(connection, index);
            self.hub.open(Connection(connection), index as u32, None);
            self.clients[index] = Client {
                connection: Some(connection),
                due: self.clients[index].due,
                ..Client::default()
            };
            return match CLIENTS[index] {
                Role::Service => self.say(index, "publish x".to_owned()),
                Role::Watcher => self.say(index, "find x watch".to_owned()),
                Role::Sender | Role::Receiver => {}
            };
        };
        if !self.is_fault_free && self.random.u64(..30) == 0 {
            // The client crashes.
            self.network.close(connection, 0);
            self.clients[index].connection = None;
        } else if !self.clients[index].waits {
            match CLIENTS[index] {
                Role::Sender if !self.is_fault_free || self.kept.len() < KEPT_MIN => {
                    self.sent += 1;
                    let text = format!("send box id={}\n{connection} {}", self.sent, self.sent);
                    self.say(index, text);
                }
                Role::Receiver => {
                    let done = self.clients[index].held.take();
                    let done = done.map_or(String::new(), |number| format!(" done={number}"));
                    self.say(index, format!("receive box{done}"));
                }
                _ => {}
            }
        }
    }

    /// Handles a network event at a client.
    fn hear(&mut self, connection: u64, event: Event) {
        let index = self.owners[&connection];
        let client = &mut self.clients[index];
        if client.connection != Some(connection) {
            return;
        }
        let Event::Message(text) = event else {
            self.ended += 1;
            self.network.close(connection, 0);
            client.connection = None;
            return;
        };
        let (line, body) = text.split_once('\n').unwrap_or_default();
        let line = Line::new(line);
        let service = |line: Line<'_>| line.value("service").unwrap_or_default().into_owned();
        client.waits = false;
        match line.verb() {
            "sent" => {
                self.kept.insert(line.number("id").unwrap().unwrap());
            }
            "message" => {
                client.held = line.number("number").unwrap();
                let (sender, count) = body.split_once(' ').unwrap();
                let (sender, count): (u64, u64) = (sender.parse().unwrap(), count.parse().unwrap());
                let is_new = self.received.insert(count);
                if line.has("again") {
                    self.repeated += 1;
                } else {
                    assert!(is_new, "message {count} came twice");
                    let last = client.last.insert(sender, count);
                    assert!(last < Some(count), "{count} after {last:?}");
                }
            }
            "published" => {
                client.services.insert(service(line));
            }
            "found" => client.services = body.lines().map(|line| service(Line::new(line))).collect(),
            "came" => {
                client.services.insert(service(line));
            }
            "gone" => {
                client.services.remove(&service(line));
            }
            verb => panic!("{verb}"),
        }
    }
}

/// Runs one simulation and returns the numbers of redelivered messages and lost connections.
fn run(seed: u64, steps: u64) -> (u32, u32) {
    let mut simulation = Simulation::new(seed);
    for _ in 0..steps {
        simulation.step();
    }
    simulation.is_fault_free = true;
    simulation.network.heal();
    let end = simulation.network.now + FAULT_FREE_TIME;
    while simulation.network.now < end {
        simulation.step();
    }
    let lost: Vec<_> = simulation.kept.difference(&simulation.received).collect();
    assert!(lost.is_empty(), "{lost:?} are lost");
    assert!(
        simulation.kept.len() >= KEPT_MIN,
        "{} were kept",
        simulation.kept.len()
    );
    let of_role = |role| (0..CLIENTS.len()).filter(move |index| CLIENTS[*index] == role);
    let services: BTreeSet<_> = of_role(Role::Service)
        .flat_map(|index| simulation.clients[index].services.clone())
        .collect();
    assert_eq!(services.len(), 3);
    for watcher in of_role(Role::Watcher) {
        assert_eq!(simulation.clients[watcher].services, services);
    }
    (simulation.repeated, simulation.ended)
}

#[test]
fn mail_and_names_outlast_a_bad_network() {
    run_all(10, 4000, run);
}

/// Simulates mailboxes (message queues) and the service registry over a faulty network for a million steps.
#[test]
#[ignore = "long run"]
fn mail_and_names_outlast_a_bad_network_for_long() {
    run_all(250, 4000, run);
}
