//! The client-side state machine of a lock granted by a majority of lock servers ("authorities"), so that no
//! server is a single point of failure.
//!
//! The client takes the lock on every reachable server and needs a majority. Any two majorities share a
//! server, which grants the lock to one holder at a time. All clients contact the servers in the same order,
//! which prevents deadlock. The highest fencing token wins, and the other servers are raised to it before the
//! client proceeds, so later holders get higher tokens.
//!
//! The servers need no consensus protocol. A lock lasts only as long as its owner's connection, so clients can restore
//! all that a restarted server has lost; only the fencing tokens are stored.
//!
//! Feed input with [`handle_message`](Agreement::handle_message) and
//! [`handle_disconnect`](Agreement::handle_disconnect), then call [`poll`](Agreement::poll) until it returns
//! `None`.
//!
//! A holder that loses its majority terminates its command before the next waiter gets the lock. The timeouts in
//! `afield_link::packets` ensure that.

use std::collections::VecDeque;
use std::time::Duration;

use afield_text::counted;

use crate::Time;
use crate::protocol::{Line, LineWriter};

/// Parameters of the lock request sent to each server.
#[derive(Debug, Clone, PartialEq)]
pub struct LockRequest {
    /// The lock's name.
    pub name: String,
    /// Whether to take a shared lock instead of an exclusive one.
    pub shared: bool,
    /// Deadline for acquiring the lock. `None` waits forever.
    pub until: Option<Time>,
    /// Whether to be notified when another client asks for the lock.
    pub notify: bool,
    /// Number of additional fencing tokens to reserve for the lock holder. The holder gets `extra_tokens + 1`
    /// consecutive tokens, and the grant reports the highest.
    pub extra_tokens: u64,
}

/// An output of the client-side state machine for a quorum lock. It is either a message for one of the lock
/// servers or an event for the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send this protocol line to the server with this index.
    Send(usize, String),
    /// The lock was acquired, with this fencing token.
    Granted(u64),
    /// Another client is waiting for the lock that this client holds.
    Wanted,
    /// The lock was not granted before the deadline.
    TimedOut,
    /// The lock could not be acquired or kept on a majority of the lock servers, for this reason.
    Failed(String),
}

/// A client's progress in getting a lock from one server. The client needs the lock from a majority of the
/// servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Vote {
    /// The client has not yet asked this lock server for the lock.
    Open,
    /// The client has asked this lock server for the lock, and is waiting for the reply.
    Asked,
    /// The server granted the lock with this fencing token.
    Granted(u64),
    /// This server has granted the lock but has yet to confirm a higher fencing token. The client requested
    /// the higher token because it needs the same one from all servers.
    Raising,
    /// This server has granted the lock and accepted the client's final fencing token. It will give later
    /// holders only higher tokens.
    Agreed,
    /// This lock server is unreachable, or has revoked the lock that it granted to the client.
    Gone,
}

/// The client-side state machine for a lock that a majority of lock servers must grant. It exists from the
/// initial request until the lock is released or lost.
#[derive(Debug)]
pub struct Agreement {
    terms: LockRequest,
    votes: Vec<Vote>,
    /// The fencing token that the client will use with this lock. It is chosen once all reachable lock
    /// servers have granted the lock.
    token: Option<u64>,
    is_granted: bool,
    is_over: bool,
    /// The most recent reason why a lock server became unavailable. It is reported if the client cannot get
    /// or keep the lock on a majority of servers.
    last_error: String,
    actions: VecDeque<Action>,
}

impl Agreement {
    /// Starts acquiring a lock from a majority of lock servers. `authorities` has one entry per server: `Ok`
    /// if it is reachable, otherwise an error message. All clients of the lock must list the same servers in
    /// the same order.
    pub fn new(now: Time, terms: LockRequest, authorities: &[Result<(), String>]) -> Self {
        let trouble = authorities.iter().find_map(|reached| reached.clone().err());
        let vote = |reached: &Result<(), String>| if reached.is_ok() { Vote::Open } else { Vote::Gone };
        let mut agreement = Self {
            terms,
            votes: authorities.iter().map(vote).collect(),
            token: None,
            is_granted: false,
            is_over: false,
            last_error: trouble.unwrap_or_default(),
            actions: VecDeque::new(),
        };
        agreement.proceed(now);
        agreement
    }

    /// Handles a message from the lock server with index `authority`.
    pub fn handle_message(&mut self, now: Time, authority: usize, line: Line<'_>, body: &[u8]) {
        let Some(vote) = self.votes.get_mut(authority) else {
            return;
        };
        match (*vote, line.verb()) {
            (Vote::Asked, "granted") => match line.number("token") {
                Ok(Some(token)) => *vote = Vote::Granted(token),
                _ => return self.handle_disconnect(now, authority, "it returned no fencing number"),
            },
            (Vote::Asked, "timeout") => return self.end(Action::TimedOut),
            (Vote::Raising, "ok") => *vote = Vote::Agreed,
            (_, "wanted") => return self.actions.push_back(Action::Wanted),
            (_, "lost") => return self.handle_disconnect(now, authority, "this machine was cut off"),
            (_, "error") => return self.handle_disconnect(now, authority, &String::from_utf8_lossy(body)),
            _ => return,
        }
        self.proceed(now);
    }

    /// Records that a lock server has exited, become unreachable or revoked the lock.
    pub fn handle_disconnect(&mut self, now: Time, authority: usize, why: &str) {
        if let Some(vote) = self.votes.get_mut(authority)
            && std::mem::replace(vote, Vote::Gone) != Vote::Gone
        {
            why.clone_into(&mut self.last_error);
            self.proceed(now);
        }
    }

    /// Dequeues the caller's next action: send a message to a lock server, or report an event such as the
    /// granting of the lock.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    fn end(&mut self, action: Action) {
        if !std::mem::replace(&mut self.is_over, true) {
            self.actions.push_back(action);
        }
    }

    fn count(&self, is_meant: impl Fn(&Vote) -> bool) -> usize {
        self.votes.iter().filter(|vote| is_meant(vote)).count()
    }

    fn proceed(&mut self, now: Time) {
        let (all, majority) = (self.votes.len(), self.votes.len() / 2 + 1);
        let left = self.count(|vote| *vote != Vote::Gone);
        let agreed = self.count(|vote| *vote == Vote::Agreed);
        if left < majority || self.is_granted && agreed < majority {
            let count = if self.is_granted { agreed } else { left };
            let why = match self.last_error.as_str() {
                "" => String::new(),
                trouble => format!(": {trouble}"),
            };
            let all = counted(all, "node", "nodes");
            let text = format!("{count} of {all} granted the lock, {majority} required{why}");
            return self.end(Action::Failed(text));
        }
        if self.votes.contains(&Vote::Asked) {
            return;
        }
        if let Some(next) = self.votes.iter().position(|vote| *vote == Vote::Open) {
            self.votes[next] = Vote::Asked;
            let wait = self.terms.until.map(|until| until.saturating_sub(now));
            let line = LineWriter::new("lock")
                .word(&self.terms.name)
                .flag("shared", self.terms.shared)
                .flag("notify", self.terms.notify)
                .maybe("wait", wait.as_ref().map(Duration::as_secs_f64));
            return self.actions.push_back(Action::Send(next, line.finish()));
        }
        let given = |vote: &Vote| match vote {
            Vote::Granted(token) => Some(*token),
            _ => None,
        };
        let token = match self.token {
            Some(token) => token,
            None => *self
                .token
                .insert(self.votes.iter().filter_map(given).max().unwrap_or(0) + self.terms.extra_tokens),
        };
        for (authority, vote) in self.votes.iter_mut().enumerate() {
            match given(vote) {
                None => {}
                // This server issued the highest token, so its next one is higher anyway.
                Some(own) if own == token => *vote = Vote::Agreed,
                Some(_) => {
                    *vote = Vote::Raising;
                    let line = LineWriter::new("raise")
                        .word(&self.terms.name)
                        .value("token", token);
                    self.actions.push_back(Action::Send(authority, line.finish()));
                }
            }
        }
        if !self.is_granted && self.count(|vote| *vote == Vote::Agreed) >= majority {
            self.is_granted = true;
            self.actions.push_back(Action::Granted(token));
        }
    }
}
