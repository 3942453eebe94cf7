//! The lock table.
//!
//! Locks are granted in request order, and adjacent shared requests hold a lock together. Each grant has a
//! *fencing token* higher than those of all earlier grants, so a protected resource can reject a write once a
//! later holder has written.
//!
//! A holder whose connection closes releases its locks immediately. One that is merely unreachable retains
//! them until its lease expires.
//!
//! Feed input with [`request`](LockTable::request), [`release`](LockTable::release),
//! [`disconnect`](LockTable::disconnect), [`mark_unreachable`](LockTable::mark_unreachable) and
//! [`mark_reachable`](LockTable::mark_reachable), and call [`advance`](LockTable::advance) at the time
//! returned by [`deadline`](LockTable::deadline). Then call [`poll`](LockTable::poll) until it returns
//! `None`.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::{Connection, Notice, Ticket, Time};

/// Maximum number of concurrent lock requests, waiting or granted.
pub const REQUESTS_MAX: usize = 65_536;

/// The mode in which a lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Several clients may hold the lock at once, provided that all use this mode.
    Shared,
    /// Only one client may hold the lock at a time.
    Exclusive,
}

/// A request to acquire a lock.
#[derive(Debug, Clone)]
pub struct Request {
    /// The request's unique id.
    pub ticket: Ticket,
    /// The connection that made the request.
    pub connection: Connection,
    /// The lock's name.
    pub name: Arc<str>,
    /// Whether the request is shared or exclusive.
    pub mode: Mode,
    /// Deadline for acquiring the lock. `None` waits forever.
    pub until: Option<Time>,
    /// How long an unreachable holder keeps the lock.
    pub lease: Duration,
    /// Whether to notify the holder when another client waits for the lock.
    pub notify: bool,
}

/// A result or notification for a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The lock was granted with this fencing token.
    Granted(u64),
    /// The lock was not granted before the deadline.
    TimedOut,
    /// The lock was revoked because its holder was unreachable for longer than its lease.
    Lost,
    /// Tells a lock's holder that another client is waiting for the lock.
    Wanted,
}

/// A lock request as listed by `afield locks`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The lock's name.
    pub name: Arc<str>,
    /// The connection that made the request.
    pub connection: Connection,
    /// Whether the request is shared or exclusive.
    pub mode: Mode,
    /// The fencing token, if the lock has been granted.
    pub token: Option<u64>,
    /// The time at which the lock was granted or, if not yet granted, requested.
    pub since: Time,
    /// Whether the client is unreachable.
    pub is_unreachable: bool,
}

/// The state of a waiting or granted lock request.
#[derive(Debug)]
struct Claim {
    request: Request,
    since: Time,
    /// The time at which this lock request expires. On expiry, a waiter times out and a holder loses the
    /// lock. A holder has a deadline only while it is unreachable.
    deadline: Option<Time>,
    token: Option<u64>,
    is_unreachable: bool,
    /// Whether the client holding the lock has been notified that another client is waiting for it.
    is_notified: bool,
}

/// The holders and waiters of one lock.
#[derive(Debug, Default)]
struct Lock {
    holders: Vec<Ticket>,
    waiting: VecDeque<Ticket>,
}

/// The holders and waiters of all locks.
#[derive(Debug)]
pub struct LockTable {
    locks: HashMap<Arc<str>, Lock>,
    claims: HashMap<Ticket, Claim>,
    by_connection: BTreeSet<(Connection, Ticket)>,
    deadlines: BTreeMap<(Time, Ticket), ()>,
    outcomes: VecDeque<Notice<Outcome>>,
    /// Number of requests that currently hold a lock.
    held: usize,
    /// The fencing tokens that are still available.
    tokens: std::ops::Range<u64>,
}

impl LockTable {
    /// Creates an empty table. It grants no locks until [`add_tokens`](Self::add_tokens) supplies fencing
    /// tokens.
    pub fn new() -> Self {
        Self {
            locks: HashMap::new(),
            claims: HashMap::new(),
            by_connection: BTreeSet::new(),
            deadlines: BTreeMap::new(),
            outcomes: VecDeque::new(),
            held: 0,
            tokens: 0..0,
        }
    }

    /// Returns the number of available fencing tokens. No lock is granted while this is zero.
    pub fn tokens_left(&self) -> u64 {
        self.tokens.end - self.tokens.start
    }

    /// Returns whether the lock table has run out of fencing tokens while a client is waiting for a lock.
    /// Supplying more tokens may unblock that client.
    pub fn lacks_tokens(&self) -> bool {
        self.tokens.is_empty() && self.claims.len() > self.held
    }

    /// Returns the exclusive upper bound of the available fencing tokens.
    pub fn tokens_end(&self) -> u64 {
        self.tokens.end
    }

    /// Sets the fencing token of the granted lock request `ticket` to `token`. A client that holds the lock
    /// on several servers uses this to get the same token from all of them.
    ///
    /// `token` must be below [the end of this server's range](Self::tokens_end). All later grants get higher
    /// tokens.
    pub fn raise(&mut self, ticket: Ticket, token: u64) {
        if let Some(own) = self
            .claims
            .get_mut(&ticket)
            .and_then(|claim| claim.token.as_mut())
        {
            *own = token;
        }
        self.tokens.start = self
            .tokens
            .start
            .max(token.saturating_add(1))
            .min(self.tokens.end);
    }

    /// Supplies a new range of fencing tokens, which must be higher than any used before.
    pub fn add_tokens(&mut self, now: Time, tokens: std::ops::Range<u64>) {
        debug_assert!(tokens.start >= self.tokens.end);
        self.tokens = tokens;
        let names: Vec<_> = self.locks.keys().cloned().collect();
        names.iter().for_each(|name| self.grant(now, name));
    }

    /// Returns whether the number of waiting and granted lock requests is below the limit.
    pub fn has_capacity(&self) -> bool {
        self.claims.len() < REQUESTS_MAX
    }

    /// Queues a lock request and grants it if possible. The caller must first check that there is
    /// [capacity](Self::has_capacity) for another request.
    pub fn request(&mut self, now: Time, request: Request) {
        let (ticket, name) = (request.ticket, Arc::clone(&request.name));
        self.by_connection.insert((request.connection, ticket));
        let lock = self.locks.entry(Arc::clone(&name)).or_default();
        lock.waiting.push_back(ticket);
        let claim = Claim {
            since: now,
            deadline: None,
            token: None,
            is_unreachable: false,
            is_notified: false,
            request,
        };
        let until = claim.request.until;
        self.claims.insert(ticket, claim);
        self.grant(now, &name);
        if self
            .claims
            .get(&ticket)
            .is_some_and(|claim| claim.token.is_none())
        {
            self.set_deadline(ticket, until);
        }
        // A non-blocking request times out immediately.
        if until.is_some_and(|until| until <= now) {
            self.advance(now);
        }
    }

    /// Releases a lock or cancels the wait for it. Returns `false` if the connection has no such request.
    pub fn release(&mut self, now: Time, connection: Connection, ticket: Ticket) -> bool {
        let is_its = self.by_connection.contains(&(connection, ticket));
        if is_its {
            self.remove(now, ticket);
        }
        is_its
    }

    /// Returns the connection's oldest request for the lock `name`, if any.
    pub fn find_request(&self, connection: Connection, name: &str) -> Option<Ticket> {
        self.tickets(connection)
            .into_iter()
            .find(|ticket| &*self.claims[ticket].request.name == name)
    }

    /// Releases all locks and waiting requests of a closed connection.
    pub fn disconnect(&mut self, now: Time, connection: Connection) {
        for ticket in self.tickets(connection) {
            self.remove(now, ticket);
        }
    }

    /// Marks a client as unreachable: the expiry timers of its locks start, and it is granted no further
    /// locks until it is reachable again.
    pub fn mark_unreachable(&mut self, now: Time, connection: Connection) {
        for ticket in self.tickets(connection) {
            let Some(claim) = self.claims.get_mut(&ticket) else {
                continue;
            };
            if std::mem::replace(&mut claim.is_unreachable, true) {
                continue;
            }
            if claim.token.is_some() {
                let end = now + claim.request.lease;
                self.set_deadline(ticket, Some(end));
            }
        }
    }

    /// Marks a client as reachable again, so that its locks no longer expire.
    pub fn mark_reachable(&mut self, now: Time, connection: Connection) {
        for ticket in self.tickets(connection) {
            let Some(claim) = self.claims.get_mut(&ticket) else {
                continue;
            };
            claim.is_unreachable = false;
            let name = Arc::clone(&claim.request.name);
            if claim.token.is_some() {
                self.set_deadline(ticket, None);
            }
            self.grant(now, &name);
        }
    }

    /// Returns the time at which [`advance`](Self::advance) must next be called.
    pub fn deadline(&self) -> Option<Time> {
        self.deadlines.first_key_value().map(|((time, _), ())| *time)
    }

    /// Times out overdue lock requests, and revokes the locks of clients that have been unreachable for too
    /// long.
    pub fn advance(&mut self, now: Time) {
        while let Some((&(time, ticket), ())) = self.deadlines.first_key_value()
            && time <= now
        {
            let claim = &self.claims[&ticket];
            let outcome = match claim.token {
                Some(_) => Outcome::Lost,
                None => Outcome::TimedOut,
            };
            self.outcomes.push_back(Notice {
                ticket,
                connection: claim.request.connection,
                outcome,
            });
            self.remove(now, ticket);
        }
    }

    /// Returns the next pending outcome of a lock request.
    pub fn poll(&mut self) -> Option<Notice<Outcome>> {
        self.outcomes.pop_front()
    }

    /// Returns the number of granted lock requests. A shared lock counts once per holder.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Returns whether the lock is held with this fencing token.
    pub fn is_held(&self, name: &str, token: u64) -> bool {
        let holders = self.locks.get(name).map_or(&[][..], |lock| &lock.holders);
        holders
            .iter()
            .any(|ticket| self.claims[ticket].token == Some(token))
    }

    /// Returns all requests sorted by lock name, each lock's holders first and then its waiters in queue
    /// order.
    pub fn entries(&self) -> Vec<Entry> {
        let mut names: Vec<_> = self.locks.keys().collect();
        names.sort_unstable();
        let of_lock = |name: &Arc<str>| {
            let lock = &self.locks[name];
            let tickets: Vec<_> = lock.holders.iter().chain(&lock.waiting).copied().collect();
            tickets.into_iter().map(|ticket| {
                let claim = &self.claims[&ticket];
                Entry {
                    name: Arc::clone(&claim.request.name),
                    connection: claim.request.connection,
                    mode: claim.request.mode,
                    token: claim.token,
                    since: claim.since,
                    is_unreachable: claim.is_unreachable,
                }
            })
        };
        names.into_iter().flat_map(of_lock).collect()
    }

    fn tickets(&self, connection: Connection) -> Vec<Ticket> {
        let all = (connection, Ticket(0))..=(connection, Ticket(u64::MAX));
        self.by_connection.range(all).map(|(_, ticket)| *ticket).collect()
    }

    fn set_deadline(&mut self, ticket: Ticket, deadline: Option<Time>) {
        let Some(claim) = self.claims.get_mut(&ticket) else {
            return;
        };
        if let Some(before) = std::mem::replace(&mut claim.deadline, deadline) {
            self.deadlines.remove(&(before, ticket));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, ticket), ());
        }
    }

    fn remove(&mut self, now: Time, ticket: Ticket) {
        self.set_deadline(ticket, None);
        let Some(claim) = self.claims.remove(&ticket) else {
            return;
        };
        self.by_connection.remove(&(claim.request.connection, ticket));
        self.held -= usize::from(claim.token.is_some());
        let name = claim.request.name;
        if let Some(lock) = self.locks.get_mut(&name) {
            lock.holders.retain(|holder| *holder != ticket);
            lock.waiting.retain(|waiting| *waiting != ticket);
            if lock.holders.is_empty() && lock.waiting.is_empty() {
                self.locks.remove(&name);
                return;
            }
        }
        self.grant(now, &name);
    }

    /// Grants the lock to the eligible waiters. If others still wait, notifies those holders that requested
    /// contention notifications.
    fn grant(&mut self, now: Time, name: &Arc<str>) {
        self.grant_all(now, name);
        let Some(lock) = self.locks.get(name) else {
            return;
        };
        if lock
            .waiting
            .iter()
            .all(|ticket| self.claims[ticket].is_unreachable)
        {
            return;
        }
        for ticket in &lock.holders {
            if let Some(claim) = self.claims.get_mut(ticket)
                && claim.request.notify
                && !std::mem::replace(&mut claim.is_notified, true)
            {
                let connection = claim.request.connection;
                self.outcomes.push_back(Notice {
                    ticket: *ticket,
                    connection,
                    outcome: Outcome::Wanted,
                });
            }
        }
    }

    fn grant_all(&mut self, now: Time, name: &Arc<str>) {
        let Some(lock) = self.locks.get_mut(name) else {
            return;
        };
        loop {
            // Unreachable waiters keep their position but do not block the queue.
            let next = lock
                .waiting
                .iter()
                .position(|ticket| !self.claims[ticket].is_unreachable);
            let Some((index, ticket)) = next.map(|index| (index, lock.waiting[index])) else {
                return;
            };
            let shared = |ticket: &Ticket| self.claims[ticket].request.mode == Mode::Shared;
            let is_free = lock.holders.is_empty() || shared(&ticket) && lock.holders.iter().all(shared);
            if !is_free || self.tokens.is_empty() {
                return;
            }
            let token = self.tokens.start;
            self.tokens.start += 1;
            lock.waiting.remove(index);
            lock.holders.push(ticket);
            let Some(claim) = self.claims.get_mut(&ticket) else {
                return;
            };
            claim.token = Some(token);
            self.held += 1;
            claim.since = now;
            if let Some(before) = claim.deadline.take() {
                self.deadlines.remove(&(before, ticket));
            }
            let connection = claim.request.connection;
            self.outcomes.push_back(Notice {
                ticket,
                connection,
                outcome: Outcome::Granted(token),
            });
        }
    }
}

impl Default for LockTable {
    fn default() -> Self {
        Self::new()
    }
}
