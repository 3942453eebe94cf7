//! A network that loses, doubles and reorders datagrams, cuts machines off from each other, and the reliable connections over it.
//!
//! A connection is what TCP and the pings of `afield_link::packets` make of such a network: messages come in order or not at all, and each end notices after some silence of its own that
//! the other cannot be reached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::simulation::Random;
use crate::Time;

/// Time between two datagrams of an end that has nothing new to say.
const PERIOD: Duration = Duration::from_secs(1);

/// The end of a client gives up after so long a silence, and that of an authority later: see `HOLDER_SILENCE_MAX` and `AUTHORITY_SILENCE_MAX`.
const SILENCE_MAX: [Duration; 2] = [Duration::from_secs(4), Duration::from_secs(12)];

/// An end of a connection: 0 is the client's, 1 the authority's.
pub type End = usize;

/// What has become of an end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// It has given up, and does not say so yet: somebody may still do something under a lock.
    Quiet,
    /// It is over, and says so until the other end is over, too.
    Closed,
}

/// What one end has said and heard.
#[derive(Debug, Default)]
struct Side {
    state: State,
    /// What the other end has not acknowledged, by number.
    sent: BTreeMap<u64, String>,
    next: u64,
    /// How much of the other end has come.
    taken: u64,
    heard: Time,
    due: Time,
}

/// Something that happens at an end.
#[derive(Debug)]
pub enum Event {
    /// A message has come.
    Message(String),
    /// The connection is over.
    Ended,
}

/// A datagram: everything that is not acknowledged yet, and how much has come of the other end.
#[derive(Debug, Clone)]
struct Datagram {
    messages: BTreeMap<u64, String>,
    taken: u64,
    /// The sender has given up.
    is_last: bool,
}

/// Machines and connections between them.
#[derive(Debug)]
pub struct Network {
    random: Random,
    /// One in so many datagrams is lost, and another one doubled; 0: none.
    losses: u64,
    pub now: Time,
    connections: BTreeMap<u64, ((usize, usize), [Side; 2])>,
    next_connection: u64,
    flying: BTreeMap<(Time, u64), (u64, End, Datagram)>,
    count: u64,
    cut: BTreeSet<(usize, usize)>,
}

impl Network {
    pub fn new(random: Random, losses: u64) -> Self {
        Self {
            random,
            losses,
            now: Time::ZERO,
            connections: BTreeMap::new(),
            next_connection: 1,
            flying: BTreeMap::new(),
            count: 0,
            cut: BTreeSet::new(),
        }
    }

    /// Whether a client and an authority cannot reach each other from now on.
    pub fn set_cut(&mut self, client: usize, authority: usize, is_cut: bool) {
        match is_cut {
            true => self.cut.insert((client, authority)),
            false => self.cut.remove(&(client, authority)),
        };
    }

    /// No way is cut, and no datagram is lost from now on.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.losses = 0;
    }

    /// Connects, if that is possible.
    pub fn connect(&mut self, client: usize, authority: usize) -> Option<u64> {
        if self.cut.contains(&(client, authority)) {
            return None;
        }
        let side = || Side {
            heard: self.now,
            due: self.now + PERIOD,
            ..Side::default()
        };
        let number = self.next_connection;
        self.next_connection += 1;
        self.connections
            .insert(number, ((client, authority), [side(), side()]));
        Some(number)
    }

    /// An end says something.
    pub fn send(&mut self, connection: u64, end: End, message: String) {
        if let Some((_, sides)) = self.connections.get_mut(&connection) {
            let side = &mut sides[end];
            side.sent.insert(side.next, message);
            side.next += 1;
            self.speak(connection, end);
        }
    }

    /// An end is over; the other one may hear of that, or not.
    pub fn close(&mut self, connection: u64, end: End) {
        if let Some((_, sides)) = self.connections.get_mut(&connection) {
            sides[end].state = State::Closed;
            self.speak(connection, end);
            self.forget(connection);
        }
    }

    fn forget(&mut self, connection: u64) {
        let is_over =
            |(_, sides): &((usize, usize), [Side; 2])| sides.iter().all(|side| side.state == State::Closed);
        if self.connections.get(&connection).is_some_and(is_over) {
            self.connections.remove(&connection);
        }
    }

    /// Sends a datagram, which may be lost, doubled, or overtaken.
    fn speak(&mut self, connection: u64, end: End) {
        let Some((way, sides)) = self.connections.get_mut(&connection) else {
            return;
        };
        let side = &mut sides[end];
        side.due = self.now + PERIOD;
        let datagram = Datagram {
            messages: side.sent.clone(),
            taken: side.taken,
            is_last: side.state == State::Closed,
        };
        if self.cut.contains(way) {
            return;
        }
        let copies = match self.losses {
            0 => 1,
            losses if self.random.one_in(losses) => 0,
            losses => 1 + u64::from(self.random.one_in(losses)),
        };
        for _ in 0..copies {
            let arrival = self.now + Duration::from_millis(1 + self.random.below(200));
            self.count += 1;
            self.flying
                .insert((arrival, self.count), (connection, 1 - end, datagram.clone()));
        }
    }

    /// When something happens next.
    pub fn next_time(&self) -> Option<Time> {
        let flying = self.flying.keys().next().map(|(time, _)| *time);
        let of_side = |(end, side): (End, &Side)| match side.state {
            State::Open => Some(side.due.min(side.heard + SILENCE_MAX[end])),
            State::Quiet => None,
            State::Closed => Some(side.due),
        };
        let sides = self
            .connections
            .values()
            .flat_map(|(_, sides)| sides.iter().enumerate());
        flying.into_iter().chain(sides.filter_map(of_side)).min()
    }

    /// Goes on to a time, which is not after [the next](Self::next_time), and gives what happens then.
    pub fn advance(&mut self, now: Time) -> Vec<(u64, End, Event)> {
        self.now = now;
        let mut events = Vec::new();
        while let Some(entry) = self.flying.first_entry()
            && entry.key().0 <= now
        {
            let (connection, end, datagram) = entry.remove();
            self.take(connection, end, datagram, &mut events);
        }
        let numbers: Vec<_> = self.connections.keys().copied().collect();
        for connection in numbers {
            for end in 0..2 {
                let Some((_, sides)) = self.connections.get_mut(&connection) else {
                    continue;
                };
                let side = &mut sides[end];
                if side.state == State::Open && side.heard + SILENCE_MAX[end] <= now {
                    events.push((connection, end, Event::Ended));
                    match end {
                        0 => side.state = State::Quiet,
                        _ => self.close(connection, end),
                    }
                } else if side.state != State::Quiet && side.due <= now {
                    self.speak(connection, end);
                }
            }
        }
        events
    }

    fn take(&mut self, connection: u64, end: End, datagram: Datagram, events: &mut Vec<(u64, End, Event)>) {
        let Some((way, sides)) = self.connections.get_mut(&connection) else {
            return;
        };
        // What is under way is lost with the connection between the machines.
        if self.cut.contains(way) || sides[end].state == State::Closed {
            return;
        }
        let side = &mut sides[end];
        side.heard = self.now;
        side.sent.retain(|number, _| *number >= datagram.taken);
        for (number, message) in datagram.messages {
            if number == side.taken {
                side.taken += 1;
                events.push((connection, end, Event::Message(message)));
            }
        }
        if datagram.is_last {
            if side.state == State::Open {
                events.push((connection, end, Event::Ended));
            }
            side.state = State::Closed;
            self.forget(connection);
        }
    }
}
