//! Simulates homes that share a majority lock on three nodes, with network faults and node crashes.
//!
//! The lock holder increments a register that checks fencing tokens, and the history must be linearizable. In
//! runs without packet loss, critical sections must also never overlap.

use std::collections::BTreeMap;
use std::time::Duration;

use todc_utils::{Action as Act, History, WGLChecker};

use super::network::{Event, Network};
use super::simulation::{Counter, Register, RegisterOperation, run_all};
use crate::agreement::{Action, Agreement, LockRequest};
use crate::hub::{Hub, Now};
use crate::protocol::Line;
use crate::{Connection, Time};

const NODES: usize = 3;
const HOMES: usize = 4;

/// How long a restarted node refuses to grant locks.
const RESTART_DELAY: Duration = Duration::from_secs(12);

/// Maximum time that a simulated command takes to exit after losing its lock. Writes that it has already sent
/// may be delayed by up to `LATE_TIME_MAX_MS`.
const END_TIME_MAX_MS: u64 = 5_000;
const LATE_TIME_MAX_MS: u64 = 40_000;

/// Time allowed for the lock to be acquired again after all faults have ended.
const RECOVERY_TIME_MAX: Duration = Duration::from_mins(2);

/// Number of fencing tokens that a node reserves at a time. It is small so that nodes often run out.
const RESERVED: u64 = 16;

struct Node {
    hub: Hub,
    /// The time at which a restarted node starts granting locks again.
    opens: Option<Time>,
    /// The lowest fencing token that this simulated node has not yet reserved for granting locks. The value
    /// survives a crash of the node, as if stored on disk.
    tokens: u64,
}

impl Node {
    /// Reserves a new range of fencing tokens for the node's lock server, all higher than `least`.
    fn reserve_above(&mut self, now: Now, least: u64) {
        let first = self.tokens.max(least + 1);
        self.tokens = first + RESERVED;
        self.hub.add_tokens(now, first..self.tokens);
    }

    /// Passes a client's request to the simulated lock server. The server issues fencing tokens from a
    /// preallocated range. If the client asks for a token beyond that range, the server first gets a higher
    /// range, as on a real node.
    fn hear(&mut self, now: Now, connection: Connection, text: &str) {
        let line = Line::new(text);
        if line.verb() == "raise"
            && let Ok(Some(token)) = line.number("token")
            && token >= self.hub.tokens_end()
        {
            self.reserve_above(now, token);
        }
        self.hub.message(now, connection, text, Vec::new());
    }
}

/// Whether a simulated home is idle, waiting for the lock or holding it.
enum State {
    Idle,
    Waits,
    Holds { token: u64, read: Option<u64> },
}

struct Home {
    state: State,
    agreement: Option<Agreement>,
    connections: [Option<u64>; NODES],
    /// The time at which this simulated client will leave its critical section. It is set only after the
    /// client has lost the lock, and models a command that takes time to exit.
    ends: Option<Time>,
    /// The simulated time at which this lock client acts next.
    due: Time,
    call: usize,
}

struct Simulation {
    random: fastrand::Rng,
    network: Network,
    is_lossy: bool,
    nodes: Vec<Node>,
    homes: Vec<Home>,
    /// Maps each simulated connection to the indices of its lock client (a home) and its lock server (a
    /// node).
    ends: BTreeMap<u64, (usize, usize)>,
    register: Register,
    history: Vec<(usize, Act<RegisterOperation>)>,
    faults: Time,
    refused: u32,
    lost: u32,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let is_lossy = seed.is_multiple_of(2);
        let home = || Home {
            state: State::Idle,
            agreement: None,
            connections: [None; NODES],
            ends: None,
            due: Time::ZERO,
            call: 0,
        };
        let mut simulation = Self {
            random: fastrand::Rng::with_seed(seed),
            network: Network::new(
                fastrand::Rng::with_seed(seed + 1_000_000),
                if is_lossy { 8 } else { 0 },
            ),
            is_lossy,
            nodes: Vec::new(),
            homes: (0..HOMES).map(|_| home()).collect(),
            ends: BTreeMap::new(),
            register: Register::default(),
            history: Vec::new(),
            faults: Time::ZERO,
            refused: 0,
            lost: 0,
        };
        for number in 0..NODES as u64 {
            simulation.nodes.push(Node {
                hub: Hub::new(seed + number, 0),
                opens: Some(Time::ZERO),
                // Start each node at a different fencing token, as if after earlier grants.
                tokens: 1 + 1000 * number,
            });
        }
        simulation
    }

    fn now(&self) -> Now {
        Now {
            time: self.network.now,
            wall_ms: 0,
        }
    }

    /// Advances the simulation to the next event.
    fn step(&mut self) {
        let hubs = self
            .nodes
            .iter()
            .flat_map(|node| node.opens.or(node.hub.deadline()));
        let homes = self
            .homes
            .iter()
            .flat_map(|home| [Some(home.due), home.ends])
            .flatten();
        let next = hubs
            .chain(homes)
            .chain(self.network.next_time())
            .chain([self.faults])
            .min();
        let time = next.unwrap_or_default().max(self.network.now);
        for (connection, end, event) in self.network.advance(time) {
            self.hear(connection, end, event);
        }
        let now = self.now();
        for node in &mut self.nodes {
            if node.opens.map_or(node.hub.lacks_tokens(), |opens| opens <= time) {
                node.opens = None;
                node.reserve_above(now, 0);
            }
            if node.hub.deadline().is_some_and(|deadline| deadline <= time) {
                node.hub.advance(now);
            }
        }
        if self.faults <= time {
            self.faults = time + Duration::from_millis(self.random.u64(..6_000));
            self.fail();
        }
        for index in 0..HOMES {
            if self.homes[index].due <= time || self.homes[index].ends.is_some_and(|ends| ends <= time) {
                self.act(index);
            }
        }
        self.deliver();
    }

    /// Passes the pending messages of all lock servers and clients to the simulated network.
    fn deliver(&mut self) {
        for node in &mut self.nodes {
            while let Some(output) = node.hub.poll() {
                let body = output
                    .body
                    .map(|body| String::from_utf8_lossy(&body).into_owned());
                let text = format!("{}\n{}", output.line, body.unwrap_or_default());
                self.network.send(output.connection.0, 1, text);
            }
        }
        for index in 0..HOMES {
            while let Some(action) = self.homes[index].agreement.as_mut().and_then(Agreement::poll) {
                self.follow(index, action);
            }
        }
    }

    fn hear(&mut self, connection: u64, end: usize, event: Event) {
        let Some(&(home, node)) = self.ends.get(&connection) else {
            return;
        };
        let now = self.now();
        match (end, event) {
            (1, Event::Message(line)) => self.nodes[node].hear(now, Connection(connection), &line),
            (1, Event::Ended) => self.nodes[node].hub.close(now, Connection(connection)),
            (_, event) if self.homes[home].connections[node] == Some(connection) => {
                let Some(agreement) = &mut self.homes[home].agreement else {
                    return;
                };
                match event {
                    Event::Message(text) => {
                        let (line, body) = text.split_once('\n').unwrap_or_default();
                        agreement.handle_message(now.time, node, Line::new(line), body.as_bytes());
                    }
                    Event::Ended => agreement.handle_disconnect(now.time, node, "silence"),
                }
            }
            _ => {}
        }
    }

    fn follow(&mut self, index: usize, action: Action) {
        let now = self.network.now;
        match action {
            Action::Send(node, line) => {
                if let Some(connection) = self.homes[index].connections[node] {
                    self.network.send(connection, 0, line);
                }
            }
            Action::Granted(token) => {
                let others = self
                    .homes
                    .iter()
                    .filter(|home| matches!(home.state, State::Holds { .. }));
                assert!(
                    self.is_lossy || others.count() == 0,
                    "two have the lock at {now:?}"
                );
                self.homes[index].state = State::Holds { token, read: None };
                self.homes[index].due = now;
            }
            Action::Wanted => {}
            Action::TimedOut => self.finish(index, RegisterOperation::Nothing),
            Action::Failed(_) if matches!(self.homes[index].state, State::Holds { .. }) => {
                self.lost += 1;
                if self.is_lossy {
                    // Simulate a write that is still in flight.
                    self.homes[index].due = now + Duration::from_millis(self.random.u64(..LATE_TIME_MAX_MS));
                } else {
                    self.homes[index].ends =
                        Some(now + Duration::from_millis(self.random.u64(..END_TIME_MAX_MS)));
                }
            }
            Action::Failed(_) => self.finish(index, RegisterOperation::Nothing),
        }
    }

    /// Randomly crashes a node, or breaks or restores network paths.
    fn fail(&mut self) {
        let node = self.random.usize(..NODES);
        if self.random.u64(..4) == 0 {
            // The node crashes and loses all state except its fencing token counter.
            let seed = self.random.u64(..u64::MAX);
            self.nodes[node].hub = Hub::new(seed, 0);
            self.nodes[node].opens = Some(self.network.now + RESTART_DELAY);
            let of_it: Vec<_> = self
                .ends
                .iter()
                .filter(|(_, ends)| ends.1 == node)
                .map(|(number, _)| *number)
                .collect();
            of_it
                .into_iter()
                .for_each(|connection| self.network.close(connection, 1));
        } else {
            let home = self.random.usize(..HOMES);
            let is_cut = self.random.bool();
            // Affect either all paths of the home or just one.
            let nodes = if self.random.bool() {
                0..NODES
            } else {
                node..node + 1
            };
            nodes.for_each(|node| self.network.set_cut(home, node, is_cut));
        }
    }

    /// Stops injecting faults and checks that the lock can then be acquired. This cannot be checked earlier,
    /// because with some seeds no client reaches a majority of the lock servers.
    fn recover(&mut self) {
        let end = self.network.now + RECOVERY_TIME_MAX;
        self.faults = end;
        self.network.heal();
        // Require two writes, since one may already be in flight.
        let wanted = self.register.value + 2;
        while self.register.value < wanted {
            assert!(self.network.now < end, "no client gets the lock");
            self.step();
        }
    }

    /// Records the result of a simulated client's counter operation, and closes the client's connections to
    /// the lock servers.
    fn finish(&mut self, index: usize, result: RegisterOperation) {
        let now = self.network.now;
        let home = &mut self.homes[index];
        home.state = State::Idle;
        home.agreement = None;
        home.ends = None;
        home.due = now + Duration::from_millis(self.random.u64(..3000));
        let process = self.history[home.call].0;
        self.history[home.call].1 = Act::Call(result.clone());
        self.history.push((process, Act::Response(result)));
        for connection in std::mem::take(&mut home.connections).into_iter().flatten() {
            self.network.close(connection, 0);
        }
    }

    /// Performs the next action of a simulated lock client. A client cut off from the lock servers can still
    /// access the counter that the lock protects.
    fn act(&mut self, index: usize) {
        let now = self.network.now;
        if self.homes[index].ends.is_some_and(|ends| ends <= now) {
            return self.finish(index, RegisterOperation::Nothing);
        }
        let pause = Duration::from_millis(self.random.u64(..4000));
        self.homes[index].due = now + pause;
        match self.homes[index].state {
            State::Idle => {
                self.homes[index].call = self.history.len();
                self.history
                    .push((self.history.len(), Act::Call(RegisterOperation::Nothing)));
                let connections: [_; NODES] = std::array::from_fn(|node| {
                    let connection = self.network.connect(index, node)?;
                    self.ends.insert(connection, (index, node));
                    self.nodes[node].hub.open(Connection(connection), 1, None);
                    Some(connection)
                });
                let terms = LockRequest {
                    name: "x".to_owned(),
                    shared: false,
                    until: (self.random.u64(..3) == 0).then_some(now + pause),
                    notify: false,
                    extra_tokens: self.random.u64(..3),
                };
                let reached =
                    connections.map(|connection| connection.map(drop).ok_or_else(|| "cut".to_owned()));
                let home = &mut self.homes[index];
                home.connections = connections;
                home.state = State::Waits;
                home.agreement = Some(Agreement::new(now, terms, &reached));
            }
            State::Waits => {}
            State::Holds { token, .. } if token < self.register.writer => {
                self.refused += 1;
                self.finish(index, RegisterOperation::Nothing);
            }
            State::Holds { token, read: None } => {
                self.register.writer = token;
                let read = Some(self.register.value);
                self.homes[index].state = State::Holds { token, read };
            }
            State::Holds {
                read: Some(value), ..
            } => {
                self.register.value = value + 1;
                self.finish(index, RegisterOperation::Increment(value));
            }
        }
    }
}

/// Runs one simulation in which a shared counter is protected by a lock that a majority of servers must
/// grant. Returns how often the counter rejected a stale fencing token, and how often a holder lost the lock.
fn run(seed: u64, steps: u64) -> (u32, u32) {
    let mut simulation = Simulation::new(seed);
    for _ in 0..steps {
        simulation.step();
    }
    simulation.recover();
    for index in 0..HOMES {
        if !matches!(simulation.homes[index].state, State::Idle) {
            simulation.finish(index, RegisterOperation::Nothing);
        }
    }
    let history = History::from_actions(simulation.history);
    assert!(
        WGLChecker::<Counter>::is_linearizable(history),
        "not linearizable"
    );
    (simulation.refused, simulation.lost)
}

#[test]
fn a_lock_of_three_nodes_is_linearizable() {
    run_all(20, 5000, run);
}

/// Runs the majority lock simulation for a million steps.
#[test]
#[ignore = "long run"]
fn a_lock_of_three_nodes_is_linearizable_for_long() {
    run_all(200, 5000, run);
}
