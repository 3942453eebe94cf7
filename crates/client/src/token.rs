//! A lock of several authorities as a token that travels between homes: it stays with the home that had it last, for many short turns, until another home wants it.
//!
//! Home's agent [keeps](keep) the token. A program first takes home's own lock of that name, so one program at a time asks the keeper for a [turn](TokenLock), in the programs' order. The
//! keeper takes the same lock before it lets the token go: whoever has waited longer has his turn, and then another home.

use std::ops::Range;
use std::time::{Duration, Instant};

use afield_coordination::agreement::Terms;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use crate::agreed::Event;
use crate::mailbox::failure;
use crate::{AgreedLock, Error, Hub, LineWriter, Lock, LockOptions, Reply, seconds};

/// Fencing numbers that come with the token: one for each turn.
const NUMBERS: u64 = 1 << 20;

/// The keeper lets a token go that nobody has wanted for so long.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// What programs say to the keeper.
const TURN: &[u8] = b"turn";
const WATCH: &[u8] = b"watch";

/// A turn with the token, until this value is dropped.
#[derive(Debug)]
pub struct TokenLock {
    local: Lock,
    /// The keeper answers on it when the token is lost.
    keeper: Hub,
    token: u64,
}

impl TokenLock {
    /// Waits for a turn. `name` is that of home's own lock, and `travel` the request that has the agent keep this token.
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
        // In this order: a keeper that is about to end sees the call, or another one begins.
        keeper.send(&call(left), TURN)?;
        keeper.send(travel, &[])?;
        let answer = next_answer(&mut keeper)?;
        let token = answer.parse().map_err(|_| Error::Refused(answer))?;
        keeper.send(&call(None), WATCH)?;
        Ok(Self { local, keeper, token })
    }

    /// The fencing number: higher than that of whoever had a turn before, at any home.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Waits until the token is lost, or this machine was cut off.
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

/// Where the keeper of a token is asked.
fn mailbox(name: &str) -> String {
    format!("token:{name}")
}

/// What the keeper says next.
fn next_answer(keeper: &mut Hub) -> Result<String, Error> {
    loop {
        let reply = keeper.receive()?;
        match reply.line().verb() {
            // There is a keeper.
            "ok" => {}
            "answer" => return Ok(String::from_utf8_lossy(&reply.body).into_owned()),
            _ => return Err(failure(&reply)),
        }
    }
}

/// Keeps a token for this home's programs, and returns when nobody has wanted it for some time. `names` are those of the lock at the authorities, and here.
pub fn keep(
    desk: &mut Hub,
    (name, local): (&str, &str),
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
    /// The token, while it is here.
    held: Option<AgreedLock>,
    /// Fencing numbers that came with it, and were not given.
    numbers: Range<u64>,
    /// Messages: of a program that wants a turn, and of the last one that has had one.
    turn: Option<u64>,
    watch: Option<u64>,
    /// It waits for home's own lock, to let the token go.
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

    /// Whoever had the last turn hears that the token is lost.
    fn answer_watch(&mut self, text: &str) -> Result<(), Error> {
        self.watch.take().map_or(Ok(()), |watch| self.answer(watch, text))
    }

    /// Lets the token go when those have had their turn who have waited until now.
    fn let_go(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.lets_go, true) {
            return Ok(());
        }
        self.desk
            .send(&LineWriter::new("lock").word(self.local).finish(), &[])
    }

    /// The agent says something. False if there is nothing to do any more.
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

    /// The number of the next turn, for which the token is fetched if it is not here.
    fn next_number(&mut self, connect: &mut dyn FnMut() -> Vec<Result<Hub, Error>>) -> Result<u64, Error> {
        if self.held.is_none() || self.numbers.is_empty() {
            self.held = None;
            let terms = Terms {
                name: self.name.to_owned(),
                shared: false,
                until: None,
                notify: true,
                more_numbers: NUMBERS - 1,
            };
            let held = AgreedLock::take_on(connect(), terms)?;
            self.numbers = held.token() + 1 - NUMBERS..held.token() + 1;
            self.held = Some(held);
        }
        self.numbers.next().ok_or(Error::Closed)
    }
}
