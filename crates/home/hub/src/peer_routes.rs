//! Direct node-to-node connections for messages that bypass home.
//!
//! Home asks one node to listen and the other to connect, and tells each node which public key to expect. If
//! neither node can reach the other, home relays the messages and has the nodes try again later.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_link::wire::presentable;

use super::Session;
use super::{CircuitEvent, CircuitMessage};

/// Retry delay after two nodes failed to connect to each other.
const FAILED_TIME: Duration = Duration::from_secs(600);

/// Retry delay after a node-to-node connection was lost.
const LOST_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Connecting,
    Open,
    /// The two nodes are not connected. Holds the earliest time at which home may try to connect them again.
    Closed(Instant),
}

#[derive(Debug)]
struct PeerRoute {
    number: u64,
    ends: [Weak<dyn Session>; 2],
    state: State,
}

/// The direct connections that home has arranged between its nodes.
#[derive(Debug, Default)]
pub(super) struct PeerRoutes {
    all: Vec<PeerRoute>,
    last: u64,
}

impl PeerRoutes {
    /// Returns the ID of the direct connection between two nodes. The arguments are home's own connections to
    /// those nodes; if they are the same connection, the ID is 0.
    ///
    /// If the nodes are not connected, returns `None` and starts connecting them in the background. No new
    /// attempt starts while one is in progress, or soon after a failure.
    pub fn between(&mut self, one: &Arc<dyn Session>, other: &Arc<dyn Session>) -> Option<u64> {
        if Arc::ptr_eq(one, other) {
            return Some(0);
        }
        let is_there = |end: &Weak<dyn Session>| end.upgrade().is_some_and(|session| !session.is_over());
        self.all.retain(|way| way.ends.iter().all(is_there));
        let both = [one, other].map(Arc::downgrade);
        let is_between = |way: &PeerRoute| {
            way.ends
                .iter()
                .all(|end| both.iter().any(|session| end.ptr_eq(session)))
        };
        if let Some(place) = self.all.iter().position(is_between) {
            match self.all[place].state {
                State::Open => return Some(self.all[place].number),
                State::Closed(until) if until <= Instant::now() => drop(self.all.remove(place)),
                State::Connecting | State::Closed(_) => return None,
            }
        }
        self.last += 1;
        let (number, one, other) = (self.last, Arc::clone(one), Arc::clone(other));
        let made = std::thread::Builder::new().spawn(move || {
            let joined =
                connect_nodes(number, &*one, &*other).or_else(|_| connect_nodes(number, &*other, &*one));
            let message = CircuitMessage {
                session: one.number(),
                end: number,
                event: CircuitEvent::PeerConnected(joined),
            };
            one.journal().push_message(message);
        });
        if made.is_ok() {
            self.all.push(PeerRoute {
                number,
                ends: both,
                state: State::Connecting,
            });
        }
        None
    }

    /// Looks up the node-to-node route with ID `number`. `session` identifies the node at one end.
    ///
    /// Returns the route, both nodes' names, and home's connection to the node at the other end. Returns
    /// `None` if `session` matches neither end.
    fn find(
        &mut self,
        number: u64,
        session: u64,
    ) -> Option<(&mut PeerRoute, [String; 2], Weak<dyn Session>)> {
        let way = self.all.iter_mut().find(|way| way.number == number)?;
        let [one, other] = [0, 1].map(|index: usize| way.ends[index].upgrade());
        let (one, other) = (one?, other?);
        let beyond = match session {
            number if number == one.number() => &other,
            number if number == other.number() => &one,
            _ => return None,
        };
        let beyond = Arc::downgrade(beyond);
        Some((way, [one.name().to_owned(), other.name().to_owned()], beyond))
    }

    /// Records the result of connecting two nodes and returns a log message.
    pub fn connected(&mut self, number: u64, session: u64, outcome: Result<(), String>) -> Option<String> {
        let (way, [one, other], _) = self.find(number, session)?;
        Some(match outcome {
            Ok(()) => {
                way.state = State::Open;
                format!("{one} and {other} reach each other")
            }
            Err(why) => {
                way.state = State::Closed(Instant::now() + FAILED_TIME);
                format!("{one} and {other} cannot reach each other, routing messages through home: {why}")
            }
        })
    }

    /// Records the loss of a node-to-node connection. Returns a log message if it was open.
    pub fn disconnected(&mut self, number: u64, session: u64) -> Option<String> {
        let (way, [one, other], _) = self.find(number, session)?;
        let is_first = way.state == State::Open;
        way.state = State::Closed(Instant::now() + LOST_TIME);
        is_first.then(|| format!("{one} and {other} lost their direct connection"))
    }

    /// Returns home's session with the node at the other end of the node-to-node connection `number`.
    /// `session` is the ID of home's session with the node at this end.
    pub fn peer_session(&mut self, number: u64, session: u64) -> Option<Weak<dyn Session>> {
        self.find(number, session).map(|(_, _, beyond)| beyond)
    }
}

/// Makes one node connect directly to another. `from` and `to` are home's connections to the two nodes, and
/// `number` is the new connection's ID.
fn connect_nodes(number: u64, from: &dyn Session, to: &dyn Session) -> Result<(), String> {
    let key = flatten_reply(from, from.node().introduce())?;
    let (at, other) = flatten_reply(to, to.node().listen(number, key))?;
    flatten_reply(from, from.node().reach(number, at, other))
}

fn flatten_reply<T>(
    session: &dyn Session,
    reply: Result<Result<T, String>, afield_rpc::CallError>,
) -> Result<T, String> {
    let reply = reply.map_err(|error| format!("node {}: {error}", session.name()))?;
    reply.map_err(|why| presentable(&why))
}
