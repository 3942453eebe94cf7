//! The RPC client state machine: calls on one interface, to one or more servers.
//!
//! * Queries: [`Client::open_calls`], [`Client::next_time`].
//! * Input: [`Client::call`], [`Client::notify`], [`Client::cancel`], [`Client::handle`],
//!   [`Client::handle_time`], [`Client::server_lost`].
//! * Output, to be drained after every input: [`Client::next_transmit`], [`Client::next_event`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::envelope::{Binding, Envelope, Refusal};
use crate::interface::{BindError, Interface, Operation, Semantics};
use crate::{Address, CallError, Settings, Time, Transmit, Transport};

/// Identifies a call within one client. Never reused.
pub type CallId = u64;

/// Reports that one of the client's RPCs has completed or failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The call that completed.
    pub call: CallId,
    /// The marshalled result, or the error.
    pub result: Result<Vec<u8>, CallError>,
}

/// An outstanding call.
#[derive(Debug)]
struct Call {
    operation: u16,
    arguments: Vec<u8>,
    /// The index of the server to which this RPC was sent, and the RPC's sequence number there. `None` until
    /// it is sent.
    assignment: Option<(usize, u64)>,
    deadline: Option<Time>,
    retry: Option<Time>,
    backoff: Duration,
    /// Number of transmissions to the current server.
    tries: u32,
}

/// The client's state for one server.
#[derive(Debug)]
struct Server {
    address: Address,
    state: State,
    /// The latest RPC session id that this server granted to the client. When it changes, the client restarts
    /// its sequence numbers at 1.
    latest: Binding,
    /// Sequence number of the next request.
    next_number: u64,
    /// Sequence number for the client's next one-way RPC to this server. RPCs that expect a reply are
    /// numbered separately.
    next_notice: u64,
    /// Outstanding requests, by sequence number.
    open: BTreeMap<u64, CallId>,
    /// The time at which the client must send its next keepalive to this server.
    keepalive_due: Option<Time>,
    /// The time until which the client prefers other servers, because this one was slow to answer a call.
    suspect: Option<Time>,
}

#[derive(Debug)]
enum State {
    /// The client has not asked this server for an RPC session.
    Idle,
    /// The client has asked this server for an RPC session and awaits the reply.
    BindPending {
        retry: Time,
        backoff: Duration,
        tries: u32,
    },
    /// The server has granted the client an RPC session with this id, so calls can be sent.
    Bound(Binding),
    /// The server has stopped responding. The client tries it again after the given time, or earlier if no
    /// other server is usable.
    Silent(Time),
    /// The server refused the client's request for an RPC session.
    Refused(BindError),
}

/// The RPC client state machine.
#[derive(Debug)]
pub struct Client {
    settings: Settings,
    interface: &'static Interface,
    identity: u64,
    epoch: u64,
    servers: Vec<Server>,
    /// Round-robin position: the server to try first for the next call.
    next_server: usize,
    calls: BTreeMap<CallId, Call>,
    next_call: CallId,
    /// Deadlines and retransmission times of outstanding calls.
    timers: BTreeSet<(Time, CallId)>,
    /// The RPCs that are queued because no server can currently accept them.
    waiting: BTreeSet<CallId>,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

/// How long an unresponsive server is avoided.
const SILENCE: Duration = Duration::from_secs(5);

impl Client {
    /// Creates a client. `epoch` is its incarnation number, which must increase with each restart. Sessions
    /// with `servers` are opened on demand.
    pub fn new(
        settings: Settings,
        interface: &'static Interface,
        identity: u64,
        epoch: u64,
        servers: &[Address],
    ) -> Self {
        let mut client = Self {
            settings,
            interface,
            identity,
            epoch,
            servers: Vec::new(),
            next_server: 0,
            calls: BTreeMap::new(),
            next_call: 1,
            timers: BTreeSet::new(),
            waiting: BTreeSet::new(),
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        };
        for &address in servers {
            client.add_server(address);
        }
        client
    }

    /// Creates an RPC client for a single server, skipping the session handshake. The client and server must
    /// already have agreed on the session id `binding`.
    pub fn bound(
        settings: Settings,
        interface: &'static Interface,
        address: Address,
        binding: Binding,
    ) -> Self {
        let mut client = Self::new(settings, interface, 0, 0, &[address]);
        client.servers[0].state = State::Bound(binding);
        client
    }

    /// Adds a server, such as one found through a name service.
    pub fn add_server(&mut self, address: Address) {
        if self.servers.iter().any(|server| server.address == address) {
            return;
        }
        self.servers.push(Server {
            address,
            state: State::Idle,
            latest: 0,
            next_number: 1,
            next_notice: 1,
            open: BTreeMap::new(),
            keepalive_due: None,
            suspect: None,
        });
    }

    /// Returns the interface that this client calls.
    pub fn interface(&self) -> &'static Interface {
        self.interface
    }

    /// Returns the number of outstanding calls.
    pub fn open_calls(&self) -> usize {
        self.calls.len()
    }

    /// Starts a call to an operation that has a reply.
    ///
    /// # Errors
    /// Too many calls are outstanding, or no server is usable.
    pub fn call(&mut self, now: Time, operation: u16, arguments: Vec<u8>) -> Result<CallId, CallError> {
        let row = self.row(operation)?;
        if self.calls.len() >= self.settings.calls_max {
            return Err(CallError::TooMany);
        }
        if let Some(why) = self.permanent_error() {
            return Err(why);
        }
        let id = self.next_call;
        self.next_call += 1;
        let call = Call {
            operation,
            arguments,
            assignment: None,
            deadline: row.timeout.map(|limit| now + limit),
            retry: None,
            backoff: Duration::ZERO,
            tries: 0,
        };
        self.calls.insert(id, call);
        self.assign(now, id);
        self.set_timer(id);
        Ok(id)
    }

    /// Sends an RPC that has no reply.
    ///
    /// # Errors
    /// The client has no session with any server.
    pub fn notify(&mut self, operation: u16, arguments: &[u8]) -> Result<(), CallError> {
        self.row(operation)?;
        let bound = self.servers.iter_mut().find_map(|server| match server.state {
            State::Bound(binding) => Some((server, binding)),
            _ => None,
        });
        let Some((server, binding)) = bound else {
            return Err(self.permanent_error().unwrap_or(CallError::ServerLost));
        };
        let number = server.next_notice;
        server.next_notice += 1;
        let message = Envelope::Notification {
            binding,
            number,
            operation,
            arguments,
        };
        self.transmits.push_back(Transmit {
            to: server.address,
            bytes: message.encode(),
        });
        Ok(())
    }

    /// Cancels a call. It completes with [`CallError::Cancelled`] unless it has already completed.
    pub fn cancel(&mut self, now: Time, call: CallId) {
        self.abort(call, CallError::Cancelled);
        self.assign_waiting(now);
    }

    /// Handles the loss of the connection to a server, whose outstanding requests will get no reply.
    pub fn server_lost(&mut self, now: Time, address: Address) {
        if let Some(index) = self.servers.iter().position(|server| server.address == address) {
            self.handle_binding_lost(now, index);
        }
    }

    /// Processes a message from a server. Invalid and stale messages are dropped.
    pub fn handle(&mut self, now: Time, from: Address, message: &Envelope<'_>) {
        let Some(index) = self.servers.iter().position(|server| server.address == from) else {
            return;
        };
        self.servers[index].suspect = None;
        match message {
            Envelope::Bound { epoch, name, outcome }
                if *epoch == self.epoch && *name == self.interface.name =>
            {
                self.handle_bound(now, index, outcome);
            }
            Envelope::Reply {
                binding,
                number,
                outcome,
            } => self.replied(now, index, *binding, *number, outcome),
            _ => {}
        }
    }

    /// Handles all expired timers.
    pub fn handle_time(&mut self, now: Time) {
        while let Some(&(time, id)) = self.timers.first() {
            if time > now {
                break;
            }
            self.timers.pop_first();
            self.call_due(now, id);
        }
        for index in 0..self.servers.len() {
            self.server_due(now, index);
        }
    }

    /// Returns when [`Client::handle_time`] is next due.
    pub fn next_time(&self) -> Option<Time> {
        let calls = self.timers.first().map(|(time, _)| *time);
        let servers = self.servers.iter().filter_map(|server| match server.state {
            State::BindPending { retry, .. } => Some(retry),
            State::Bound(_) => server.keepalive_due.filter(|_| !server.open.is_empty()),
            _ => None,
        });
        calls.into_iter().chain(servers).min()
    }

    /// Dequeues the next message to send.
    pub fn next_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Dequeues the next completed call.
    pub fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    fn row(&self, operation: u16) -> Result<&'static Operation, CallError> {
        self.interface.operation(operation).ok_or(CallError::Rejected)
    }

    /// Returns an error if none of this client's RPCs can succeed. That is the case if the client has no
    /// servers, or if all of them have refused it a session.
    fn permanent_error(&self) -> Option<CallError> {
        let mut why = None;
        for server in &self.servers {
            match &server.state {
                State::Refused(error) => why = Some(CallError::Bind(error.clone())),
                _ => return None,
            }
        }
        Some(why.unwrap_or(CallError::ServerLost))
    }

    fn retry_times(&self) -> Option<(Duration, Duration, u32)> {
        match self.settings.transport {
            Transport::Ordered => None,
            Transport::Datagram {
                retry_first,
                retry_max,
                tries_per_server,
            } => Some((retry_first, retry_max, tries_per_server)),
        }
    }

    /// Sends an RPC to the next usable server. If there is none, queues the call and asks a server to open an
    /// RPC session.
    fn assign(&mut self, now: Time, id: CallId) {
        let count = self.servers.len();
        let order: Vec<usize> = (0..count).map(|step| (self.next_server + step) % count).collect();
        let ready = |trusted: bool| {
            order.iter().copied().find(|&index| {
                matches!(self.servers[index].state, State::Bound(_))
                    && self.has_capacity(index)
                    && !(trusted && self.servers[index].suspect.is_some_and(|until| until > now))
            })
        };
        // Prefer binding to another server over using a slow one.
        let others = |server: &Server| matches!(server.state, State::Idle | State::BindPending { .. });
        let usable = match ready(true) {
            None if !self.servers.iter().any(others) => ready(false),
            usable => usable,
        };
        if let Some(index) = usable {
            self.next_server = (index + 1) % count;
            let number = self.servers[index].next_number;
            self.servers[index].next_number += 1;
            self.servers[index].open.insert(number, id);
            self.waiting.remove(&id);
            let retry = self.retry_times();
            if let Some(call) = self.calls.get_mut(&id) {
                call.assignment = Some((index, number));
                call.tries = 0;
                call.backoff = retry.map_or(Duration::ZERO, |(first, ..)| first);
            }
            return self.send(now, id);
        }
        self.waiting.insert(id);
        self.find_server(now, &order);
    }

    /// Requests an RPC session from one of the servers in `order`. Does nothing if such a request is already
    /// pending, or if the client has a session with a responsive server.
    fn find_server(&mut self, now: Time, order: &[usize]) {
        let asking = |server: &Server| match server.state {
            State::BindPending { .. } => true,
            State::Bound(_) => server.suspect.is_none_or(|until| until <= now),
            _ => false,
        };
        if self.servers.iter().any(asking) {
            return;
        }
        let idle = |index: &usize| match self.servers[*index].state {
            State::Idle => true,
            State::Silent(until) => until <= now,
            _ => false,
        };
        let silent = |index: &usize| matches!(self.servers[*index].state, State::Silent(_));
        let next = order.iter().copied().find(idle);
        if let Some(index) = next.or_else(|| order.iter().copied().find(silent)) {
            let (backoff, ..) = self.retry_times().unwrap_or_default();
            self.send_bind(now, index, backoff, 1);
        }
    }

    fn send_bind(&mut self, now: Time, index: usize, backoff: Duration, tries: u32) {
        let server = &mut self.servers[index];
        server.state = State::BindPending {
            retry: now + backoff,
            backoff,
            tries,
        };
        let message = Envelope::Bind {
            client: self.identity,
            epoch: self.epoch,
            name: self.interface.name,
            version: self.interface.version,
        };
        self.transmits.push_back(Transmit {
            to: server.address,
            bytes: message.encode(),
        });
    }

    /// Returns true if the client may send another request to server `index`. Over datagrams, outstanding
    /// requests may span at most `calls_max` sequence numbers, because the server's reply cache is bounded.
    fn has_capacity(&self, index: usize) -> bool {
        let server = &self.servers[index];
        let oldest = server
            .open
            .first_key_value()
            .map_or(server.next_number, |(n, _)| *n);
        self.settings.transport == Transport::Ordered
            || server.next_number - oldest < self.settings.calls_max as u64
    }

    fn floor(server: &Server) -> u64 {
        server
            .open
            .first_key_value()
            .map_or(server.next_number, |(number, _)| *number)
    }

    /// Transmits or retransmits a call to its assigned server.
    fn send(&mut self, now: Time, id: CallId) {
        let retry = self.retry_times();
        let lease = self.settings.lease;
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let Some((index, number)) = call.assignment else {
            return;
        };
        let server = &mut self.servers[index];
        let State::Bound(binding) = server.state else {
            return;
        };
        let message = Envelope::Request {
            binding,
            number,
            floor: Self::floor(server),
            operation: call.operation,
            arguments: &call.arguments,
        };
        self.transmits.push_back(Transmit {
            to: server.address,
            bytes: message.encode(),
        });
        server.keepalive_due = lease.map(|lease| now + lease / 4);
        call.tries += 1;
        let maybe = self
            .interface
            .operation(call.operation)
            .is_some_and(|row| row.semantics == Semantics::Maybe);
        call.retry = match retry {
            Some((_, max, _)) if !maybe => {
                let wait = call.backoff;
                call.backoff = (call.backoff * 2).min(max);
                Some(now + wait)
            }
            _ => None,
        };
    }

    fn set_timer(&mut self, id: CallId) {
        let Some(call) = self.calls.get(&id) else { return };
        if let Some(time) = [call.deadline, call.retry].into_iter().flatten().min() {
            self.timers.insert((time, id));
        }
    }

    fn call_due(&mut self, now: Time, id: CallId) {
        let Some(call) = self.calls.get(&id) else { return };
        let Some(row) = self.interface.operation(call.operation) else {
            return;
        };
        if call.deadline.is_some_and(|deadline| deadline <= now) {
            let why = CallError::TimedOut {
                operation: row.name,
                limit: row.timeout.unwrap_or_default(),
            };
            self.abort(id, why);
            return self.assign_waiting(now);
        }
        if call.retry.is_some_and(|retry| retry <= now) {
            let tries = call.tries;
            match (call.assignment, self.retry_times()) {
                (Some((index, _)), Some((_, _, per_server)))
                    if row.semantics == Semantics::AtLeastOnce
                        && tries >= per_server
                        && self.servers.len() > 1 =>
                {
                    self.servers[index].suspect = Some(now + SILENCE);
                    self.move_call(now, id);
                }
                _ => self.send(now, id),
            }
        }
        self.set_timer(id);
    }

    fn server_due(&mut self, now: Time, index: usize) {
        match self.servers[index].state {
            State::BindPending {
                retry,
                backoff,
                tries,
            } if retry <= now => {
                let Some((_, max, per_server)) = self.retry_times() else {
                    return;
                };
                if tries >= per_server && self.servers.len() > 1 {
                    self.servers[index].state = State::Silent(now + SILENCE);
                    self.next_server = (index + 1) % self.servers.len();
                    self.assign_waiting(now);
                } else {
                    self.send_bind(now, index, (backoff * 2).min(max), tries + 1);
                }
            }
            State::Bound(binding) => {
                let server = &mut self.servers[index];
                if server.keepalive_due.is_some_and(|time| time <= now) && !server.open.is_empty() {
                    server.keepalive_due = self.settings.lease.map(|lease| now + lease / 4);
                    let message = Envelope::Keepalive {
                        binding,
                        floor: Self::floor(server),
                    };
                    self.transmits.push_back(Transmit {
                        to: server.address,
                        bytes: message.encode(),
                    });
                }
            }
            _ => {}
        }
    }

    fn handle_bound(&mut self, now: Time, index: usize, outcome: &Result<Binding, BindError>) {
        if !matches!(
            self.servers[index].state,
            State::BindPending { .. } | State::Silent(_)
        ) {
            return;
        }
        match outcome {
            // A stale reply: binding ids only increase.
            Ok(binding) if *binding < self.servers[index].latest => {}
            Ok(binding) => {
                let server = &mut self.servers[index];
                server.state = State::Bound(*binding);
                // If the binding is unchanged, the server still knows its sequence numbers, so keep them.
                if server.latest != *binding {
                    server.latest = *binding;
                    server.next_number = 1;
                    server.next_notice = 1;
                }
                self.assign_waiting(now);
            }
            Err(BindError::Full) => {
                self.servers[index].state = State::Silent(now + SILENCE);
                self.assign_waiting(now);
            }
            Err(error) => {
                self.servers[index].state = State::Refused(error.clone());
                match self.permanent_error() {
                    Some(why) => {
                        for id in std::mem::take(&mut self.waiting) {
                            self.finish(id, Err(why.clone()));
                        }
                    }
                    None => self.assign_waiting(now),
                }
            }
        }
    }

    /// Tries again to assign the calls that are waiting for a server.
    fn assign_waiting(&mut self, now: Time) {
        for id in self.waiting.clone() {
            self.assign(now, id);
            self.set_timer(id);
        }
    }

    fn replied(
        &mut self,
        now: Time,
        index: usize,
        binding: Binding,
        number: u64,
        outcome: &Result<&[u8], Refusal>,
    ) {
        let server = &self.servers[index];
        match server.state {
            State::Bound(ours) if ours == binding => {}
            _ => return,
        }
        if *outcome == Err(Refusal::UnknownBinding) {
            return self.handle_binding_lost(now, index);
        }
        let Some(&id) = server.open.get(&number) else {
            return;
        };
        match outcome {
            Ok(result) => self.finish(id, Ok(result.to_vec())),
            // The call's retry timer, if it has one, will retransmit it.
            Err(Refusal::Busy) if self.retry_times().is_some() => {}
            Err(Refusal::Busy) => self.finish(id, Err(CallError::Busy)),
            Err(_) => self.finish(id, Err(CallError::Rejected)),
        }
        self.assign_waiting(now);
    }

    /// Handles a server that no longer knows this client's binding (session id). Calls that are safe to
    /// repeat are retried; the rest fail, since they may have been executed.
    fn handle_binding_lost(&mut self, now: Time, index: usize) {
        self.servers[index].state = match self.settings.transport {
            Transport::Ordered => State::Silent(Time::MAX),
            Transport::Datagram { .. } => State::Idle,
        };
        self.move_all(now, index);
    }

    /// Reassigns or fails all outstanding calls to a lost server.
    fn move_all(&mut self, now: Time, index: usize) {
        let open = std::mem::take(&mut self.servers[index].open);
        for id in open.into_values() {
            let Some(call) = self.calls.get_mut(&id) else {
                continue;
            };
            call.assignment = None;
            call.retry = None;
            let repeat = self.settings.transport != Transport::Ordered
                && self
                    .interface
                    .operation(call.operation)
                    .is_some_and(|row| row.semantics == Semantics::AtLeastOnce);
            if repeat {
                self.assign(now, id);
                self.set_timer(id);
            } else {
                self.finish(id, Err(CallError::ServerLost));
            }
        }
    }

    /// Moves a call from an unresponsive server to another server.
    fn move_call(&mut self, now: Time, id: CallId) {
        self.send_cancel(id);
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        call.retry = None;
        if let Some((index, number)) = call.assignment.take() {
            self.servers[index].open.remove(&number);
        }
        self.assign(now, id);
    }

    /// Fails the RPC `id` with the error `why`, and asks the server to cancel it.
    fn abort(&mut self, id: CallId, why: CallError) {
        self.send_cancel(id);
        self.finish(id, Err(why));
    }

    /// Tells the server to cancel the RPC `id`. Does nothing if the client has not sent that RPC yet.
    fn send_cancel(&mut self, id: CallId) {
        if let Some((index, number)) = self.calls.get(&id).and_then(|call| call.assignment)
            && let State::Bound(binding) = self.servers[index].state
        {
            self.transmits.push_back(Transmit {
                to: self.servers[index].address,
                bytes: Envelope::Cancel { binding, number }.encode(),
            });
        }
    }

    fn finish(&mut self, id: CallId, result: Result<Vec<u8>, CallError>) {
        let Some(call) = self.calls.remove(&id) else {
            return;
        };
        self.waiting.remove(&id);
        if let Some(deadline) = call.deadline {
            self.timers.remove(&(deadline, id));
        }
        if let Some(retry) = call.retry {
            self.timers.remove(&(retry, id));
        }
        if let Some((index, number)) = call.assignment {
            self.servers[index].open.remove(&number);
        }
        self.events.push_back(Event { call: id, result });
    }
}
