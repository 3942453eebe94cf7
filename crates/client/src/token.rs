//! A distributed lock that passes between homes like a token.
//!
//! A majority of lock servers grants the lock to one home. There a daemon thread, the [keeper](keep), caches
//! it until another home asks for it. This makes repeated short acquisitions cheap.
//!
//! To [acquire](TokenLock) the lock, a program first takes a local lock at home and then asks the keeper. The
//! local lock orders the programs by arrival. The keeper also takes the local lock before giving up the
//! distributed one, so programs that were already waiting go before the other home.

use std::ops::Range;
use std::time::{Duration, Instant};

use afield_coordination::agreement::LockRequest;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use crate::agreed::Event;
use crate::mailbox::failure;
use crate::{AgreedLock, Error, Hub, LineWriter, Lock, LockOptions, Reply, seconds};

/// Number of fencing tokens that the agent reserves when it acquires a distributed lock. The agent uses one
/// token each time it grants that lock to a program.
const NUMBERS: u64 = 1 << 20;

/// Idle time after which home returns a cached lock to the lock servers.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// The two requests that a program sends to the agent, which holds a distributed lock on the program's
/// behalf. `TURN` asks for a fencing token. `WATCH` asks for a notification if the lock is lost.
const TURN: &[u8] = b"turn";
const WATCH: &[u8] = b"watch";

/// A guard for a distributed lock, acquired through the agent. Dropping the guard frees the lock for other
/// programs. The agent caches the lock between uses.
#[derive(Debug)]
pub struct TokenLock {
    local: Lock,
    /// The connection on which the agent reports the loss of the lock. The lock is lost once a majority of
    /// the lock servers no longer grants it.
    keeper: Hub,
    token: u64,
}

impl TokenLock {
    /// Acquires a distributed lock through the agent, which caches the lock between uses.
    ///
    /// This function first takes the lock `name` at home, to exclude home's other programs. It then sends the
    /// command `travel`, which asks the daemon to obtain the distributed lock from the lock servers.
    pub fn take(
        (local, mut keeper): (Hub, Hub),
        name: &str,
        travel: &str,
        options: &LockOptions,
    ) -> Result<Self, Error> {
        let begun = Instant::now();
        let local = local.lock(name, options)?;
        let left = options.wait.map(|wait| wait.saturating_sub(begun.elapsed()));
        let call = |wait| {
            let line = LineWriter::new("call").word(&mailbox(name));
            line.maybe("wait", seconds(wait)).finish()
        };
        // Send the call first: then either an exiting keeper still sees it, or `travel` starts a new keeper.
        keeper.send(&call(left), TURN)?;
        keeper.send(travel, &[])?;
        let answer = next_answer(&mut keeper)?;
        let token = answer.parse().map_err(|_| Error::Refused(answer))?;
        keeper.send(&call(None), WATCH)?;
        Ok(Self { local, keeper, token })
    }

    /// Returns the fencing token, which is higher than that of any previous holder at any home.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Blocks until the distributed lock is lost. That happens if home stops holding it on a majority of the
    /// lock servers, or if home cannot reach the caller's node for too long.
    pub fn wait_until_lost(mut self) -> Error {
        let mut polls = [self.local.connection(), &self.keeper].map(|hub| PollFd::new(hub, PollFlags::IN));
        if let Err(errno) = retry_on_intr(|| poll(&mut polls, None)) {
            return errno.into();
        }
        let is_keeper = polls[0].revents().is_empty();
        match is_keeper {
            true => next_answer(&mut self.keeper).map_or_else(|error| error, Error::Refused),
            false => self.local.wait_until_lost(),
        }
    }
}

/// Returns the name of the mailbox through which programs request the distributed lock `name`. A thread of
/// the agent receives these requests and acquires the lock for the programs.
fn mailbox(name: &str) -> String {
    format!("token:{name}")
}

/// Waits for the next reply from the thread that caches the distributed lock at home.
fn next_answer(keeper: &mut Hub) -> Result<String, Error> {
    loop {
        let reply = keeper.receive()?;
        match reply.line().verb() {
            // The reply to `travel`: a keeper is running.
            "ok" => {}
            "answer" => return Ok(String::from_utf8_lossy(&reply.body).into_owned()),
            _ => return Err(failure(&reply)),
        }
    }
}

/// Holds a distributed lock on behalf of this home's programs. Acquires the lock from a majority of the lock
/// servers, and caches it between uses. Returns once the lock has been unused for a while. `name` is the
/// lock's name on the servers, and `local` its name at home.
pub fn keep(
    desk: &mut Hub,
    name: &str,
    local: &str,
    connect: &mut dyn FnMut() -> Vec<Result<Hub, Error>>,
) -> Result<(), Error> {
    let mut keeper = Keeper {
        desk,
        name,
        local,
        held: None,
        numbers: 0..0,
        turn: None,
        watch: None,
        lets_go: false,
    };
    keeper.receive()?;
    loop {
        let event = match &mut keeper.held {
            Some(held) => held.next(Some(keeper.desk)),
            None => Ok(Event::Other),
        };
        match event {
            Ok(Event::Granted(_)) => {}
            Ok(Event::Wanted) => keeper.let_go()?,
            Ok(Event::Other) => {
                let reply = keeper.desk.receive()?;
                if !keeper.hear(&reply)? {
                    return Ok(());
                }
            }
            Err(error) => {
                keeper.held = None;
                keeper.answer_watch(&error.to_string())?;
            }
        }
        if let Some(turn) = keeper.turn.take() {
            let answer = match keeper.next_number(connect) {
                Ok(number) => number.to_string(),
                Err(error) => error.to_string(),
            };
            keeper.answer(turn, &answer)?;
        }
    }
}

struct Keeper<'a> {
    desk: &'a mut Hub,
    name: &'a str,
    local: &'a str,
    /// The lock as granted by a majority of the lock servers, while this home holds it.
    held: Option<AgreedLock>,
    /// The reserved fencing tokens that have not been handed out yet.
    numbers: Range<u64>,
    /// The message id of a local program's unanswered request for the distributed lock.
    turn: Option<u64>,
    watch: Option<u64>,
    /// Whether this home has begun to release the distributed lock that it holds for its programs. Programs
    /// that were already waiting for the lock still get to use it first.
    lets_go: bool,
}

impl Keeper<'_> {
    fn receive(&self) -> Result<(), Error> {
        let line = LineWriter::new("receive").word(&mailbox(self.local));
        self.desk
            .send(&line.maybe("wait", seconds(Some(IDLE_TIME_MAX))).finish(), &[])
    }

    fn answer(&self, message: u64, text: &str) -> Result<(), Error> {
        let line = LineWriter::new("done").value("number", message).finish();
        self.desk.send(&line, text.as_bytes())
    }

    /// Notifies the most recent local holder that the distributed lock is lost. `text` gives the reason.
    fn answer_watch(&mut self, text: &str) -> Result<(), Error> {
        self.watch.take().map_or(Ok(()), |watch| self.answer(watch, text))
    }

    /// Starts releasing the distributed lock. The release is queued behind the programs on this machine that
    /// are already waiting for the lock, so they get their turn first.
    fn let_go(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.lets_go, true) {
            return Ok(());
        }
        self.desk
            .send(&LineWriter::new("lock").word(self.local).finish(), &[])
    }

    /// Handles one message to the thread that holds a distributed lock on behalf of home's programs. For
    /// example, a program may ask to use the lock. Returns `false` if the lock is no longer used and the
    /// thread should exit.
    fn hear(&mut self, reply: &Reply) -> Result<bool, Error> {
        match reply.line().verb() {
            "message" => {
                let number = reply.line().number("number").ok().flatten();
                if reply.body == TURN {
                    self.turn = number;
                } else {
                    self.answer_watch("another holder has had the token since")?;
                    self.watch = number;
                }
                self.receive()?;
            }
            "nothing" => {
                if self.held.is_none() && !self.lets_go {
                    return Ok(false);
                }
                self.let_go()?;
                self.receive()?;
            }
            "granted" => {
                self.held = None;
                self.lets_go = false;
                self.desk
                    .send(&LineWriter::new("unlock").word(self.local).finish(), &[])?;
            }
            _ => {}
        }
        Ok(true)
    }

    /// Returns the next fencing token for the distributed lock. First acquires the lock from a majority of
    /// the lock servers if home does not hold it or has run out of tokens.
    fn next_number(&mut self, connect: &mut dyn FnMut() -> Vec<Result<Hub, Error>>) -> Result<u64, Error> {
        if self.held.is_none() || self.numbers.is_empty() {
            self.held = None;
            let terms = LockRequest {
                name: self.name.to_owned(),
                shared: false,
                until: None,
                notify: true,
                extra_tokens: NUMBERS - 1,
            };
            let held = AgreedLock::take_on(connect(), terms)?;
            self.numbers = held.token() + 1 - NUMBERS..held.token() + 1;
            self.held = Some(held);
        }
        self.numbers.next().ok_or(Error::Closed)
    }
}
