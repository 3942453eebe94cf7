//! A lock granted by a majority of lock servers, so that no server is a single point of failure.

use std::time::{Duration, Instant};

use afield_coordination::agreement::{Action, Agreement, LockRequest};
use afield_coordination::protocol::LineWriter;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use crate::{Error, Hub, LockOptions, Reply};

/// An event that occurs while acquiring or holding a lock granted by a majority of lock servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// The lock was acquired, with this fencing token.
    Granted(u64),
    /// Another client is waiting for the lock.
    Wanted,
    /// The caller's own connection, passed to `AgreedLock::next` as `other`, has become readable.
    Other,
}

/// A lock granted by a majority of lock servers. It is released on drop.
#[derive(Debug)]
pub struct AgreedLock {
    agreement: Agreement,
    /// The connection to each lock server, or `None` if that server is unreachable.
    hubs: Vec<Option<Hub>>,
    begun: Instant,
    token: u64,
    /// Whether an `Event::Wanted` is pending for the next call to `next`. Set if another client requested the
    /// lock while this client was still acquiring it.
    is_wanted: bool,
}

impl AgreedLock {
    /// Acquires the lock `name` on every reachable lock server in `hubs`. All clients of the lock must list
    /// the servers in the same order.
    pub fn take(hubs: Vec<Result<Hub, Error>>, name: &str, options: &LockOptions) -> Result<Self, Error> {
        Self::take_on(
            hubs,
            LockRequest {
                name: name.to_owned(),
                shared: options.shared,
                until: options.wait,
                notify: false,
                extra_tokens: 0,
            },
        )
    }

    pub(crate) fn take_on(hubs: Vec<Result<Hub, Error>>, terms: LockRequest) -> Result<Self, Error> {
        let reached = |hub: &Result<Hub, Error>| hub.as_ref().map(drop).map_err(ToString::to_string);
        let reached: Vec<_> = hubs.iter().map(reached).collect();
        let mut lock = Self {
            agreement: Agreement::new(Duration::ZERO, terms, &reached),
            hubs: hubs.into_iter().map(Result::ok).collect(),
            begun: Instant::now(),
            token: 0,
            is_wanted: false,
        };
        lock.token = loop {
            match lock.next(None)? {
                Event::Granted(token) => break token,
                Event::Wanted => lock.is_wanted = true,
                Event::Other => {}
            }
        };
        Ok(lock)
    }

    /// Returns the fencing token, which is higher than that of any previous holder.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Blocks until the lock is no longer held on a majority of the servers.
    pub fn wait_until_lost(mut self) -> Error {
        loop {
            if let Err(error) = self.next(None) {
                return error;
            }
        }
    }

    /// Exchanges messages with the lock servers until the lock is granted, another client requests it, or the
    /// connection `other` becomes readable. Fails if the lock is lost or cannot be acquired.
    pub(crate) fn next(&mut self, other: Option<&Hub>) -> Result<Event, Error> {
        if self.token > 0 && std::mem::take(&mut self.is_wanted) {
            return Ok(Event::Wanted);
        }
        loop {
            while let Some(action) = self.agreement.poll() {
                match action {
                    Action::Send(authority, line) => {
                        let sent = self.hubs[authority].as_ref().map(|hub| hub.send(&line, &[]));
                        if let Some(Err(error)) = sent {
                            self.end(authority, &error);
                        }
                    }
                    Action::Granted(token) => return Ok(Event::Granted(token)),
                    Action::Wanted => return Ok(Event::Wanted),
                    Action::TimedOut => return Err(Error::TimedOut),
                    Action::Failed(why) => return Err(Error::Refused(why)),
                }
            }
            if self.listen(other)? {
                return Ok(Event::Other);
            }
        }
    }

    /// Waits for messages from the lock servers and handles them. Also polls the extra connection `other`, if
    /// given, and returns whether it is readable.
    fn listen(&mut self, other: Option<&Hub>) -> Result<bool, Error> {
        let open = self.hubs.iter().enumerate();
        let open: Vec<_> = open
            .filter_map(|(index, hub)| Some((index, hub.as_ref()?)))
            .collect();
        let mut polls: Vec<_> = open
            .iter()
            .map(|(_, hub)| PollFd::new(*hub, PollFlags::IN))
            .collect();
        polls.extend(other.map(|other| PollFd::new(other, PollFlags::IN)));
        retry_on_intr(|| poll(&mut polls, None)).map_err(Error::from)?;
        let others = polls.split_off(open.len());
        let has_other = others.iter().any(|poll| !poll.revents().is_empty());
        let ready = open
            .iter()
            .zip(&polls)
            .filter(|(_, poll)| !poll.revents().is_empty());
        let ready: Vec<_> = ready.map(|((index, _), _)| *index).collect();
        for authority in ready {
            match self.hubs[authority].as_mut().map(Hub::receive) {
                Some(Ok(Reply { line, body })) => {
                    let line = crate::Line::new(&line);
                    self.agreement
                        .handle_message(self.begun.elapsed(), authority, line, &body);
                }
                Some(Err(error)) => self.end(authority, &error),
                None => {}
            }
        }
        Ok(has_other)
    }

    fn end(&mut self, authority: usize, error: &Error) {
        self.hubs[authority] = None;
        self.agreement
            .handle_disconnect(self.begun.elapsed(), authority, &error.to_string());
    }
}

/// Returns whether a majority of the lock servers confirm that the lock is held with this fencing token.
pub fn is_held(hubs: Vec<Result<Hub, Error>>, name: &str, token: u64) -> Result<bool, Error> {
    let (all, majority) = (hubs.len(), hubs.len() / 2 + 1);
    let line = LineWriter::new("holds").word(name).value("token", token).finish();
    let (mut yes, mut no, mut trouble) = (0, 0, Error::Closed);
    for hub in hubs {
        match hub.and_then(|mut hub| hub.ask(&line, &[])) {
            Ok(reply) if reply.line().verb() == "yes" => yes += 1,
            Ok(_) => no += 1,
            Err(error) => trouble = error,
        }
    }
    match (yes >= majority, all - no < majority) {
        (true, _) => Ok(true),
        (_, true) => Ok(false),
        _ => Err(trouble),
    }
}
