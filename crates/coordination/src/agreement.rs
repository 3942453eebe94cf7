//! The holder's side of a lock that several authorities give, so that none of them is needed.
//!
//! The holder takes the lock at each authority that it can reach, which has to be a majority: any two majorities have an authority in common, and that gives the lock to one holder
//! at a time. Everybody asks in the same order, so nobody waits in a circle. The highest fencing number counts. The other authorities are told of it before the
//! holder goes on, so those of later holders are higher.
//!
//! Input: [`heard`](Agreement::heard) and [`ended`](Agreement::ended). Output: [`poll`](Agreement::poll) until it gives nothing.

use std::collections::VecDeque;
use std::time::Duration;

use crate::Time;
use crate::protocol::{Line, LineWriter};

/// What is asked of each authority.
#[derive(Debug, Clone, PartialEq)]
pub struct Terms {
    /// The lock.
    pub name: String,
    /// Together with others who share it.
    pub shared: bool,
    /// Until when it is waited for; `None`: for ever.
    pub until: Option<Time>,
    /// Hear when somebody else wants it.
    pub notify: bool,
    /// So many fencing numbers more than one; the last of them is granted.
    pub more_numbers: u64,
}

/// What is to be done next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// An authority is to be sent this line.
    Send(usize, String),
    /// The lock is held, with this fencing number.
    Granted(u64),
    /// Somebody else wants it.
    Wanted,
    /// It was not given in time.
    TimedOut,
    /// Too few authorities give it, or do so any more.
    Failed(String),
}

/// What an authority has said.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Vote {
    /// It has not been asked.
    Open,
    /// It has, and says nothing yet.
    Asked,
    /// It gives the lock, with this number.
    Given(u64),
    /// It is being told of a higher one.
    Raising,
    /// It gives the lock, and only higher numbers to others.
    Agreed,
    /// It cannot be reached, or gives the lock no more.
    Gone,
}

/// One request, until the lock is given back or lost.
#[derive(Debug)]
pub struct Agreement {
    terms: Terms,
    votes: Vec<Vote>,
    /// The highest number, once all have voted.
    token: Option<u64>,
    is_granted: bool,
    is_over: bool,
    /// The last thing that went wrong.
    trouble: String,
    actions: VecDeque<Action>,
}

impl Agreement {
    /// Asks for a lock. `authorities` says who can be reached, or why not; all participants have the same ones, in the same order.
    pub fn new(now: Time, terms: Terms, authorities: &[Result<(), String>]) -> Self {
        let trouble = authorities.iter().find_map(|reached| reached.clone().err());
        let vote = |reached: &Result<(), String>| if reached.is_ok() { Vote::Open } else { Vote::Gone };
        let mut agreement = Self {
            terms,
            votes: authorities.iter().map(vote).collect(),
            token: None,
            is_granted: false,
            is_over: false,
            trouble: trouble.unwrap_or_default(),
            actions: VecDeque::new(),
        };
        agreement.proceed(now);
        agreement
    }

    /// An authority has said something.
    pub fn heard(&mut self, now: Time, authority: usize, line: Line<'_>, body: &[u8]) {
        let Some(vote) = self.votes.get_mut(authority) else {
            return;
        };
        match (*vote, line.verb()) {
            (Vote::Asked, "granted") => match line.number("token") {
                Ok(Some(token)) => *vote = Vote::Given(token),
                _ => return self.ended(now, authority, "it returned no fencing number"),
            },
            (Vote::Asked, "timeout") => return self.end(Action::TimedOut),
            (Vote::Raising, "ok") => *vote = Vote::Agreed,
            (_, "wanted") => return self.actions.push_back(Action::Wanted),
            (_, "lost") => return self.ended(now, authority, "this machine was cut off"),
            (_, "error") => return self.ended(now, authority, &String::from_utf8_lossy(body)),
            _ => return,
        }
        self.proceed(now);
    }

    /// An authority gives the lock no more: it has ended, or cannot be reached.
    pub fn ended(&mut self, now: Time, authority: usize, why: &str) {
        if let Some(vote) = self.votes.get_mut(authority)
            && std::mem::replace(vote, Vote::Gone) != Vote::Gone
        {
            why.clone_into(&mut self.trouble);
            self.proceed(now);
        }
    }

    /// The next thing to do.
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
            let why = match self.trouble.as_str() {
                "" => String::new(),
                trouble => format!(": {trouble}"),
            };
            let text = format!("{count} of {all} nodes granted the lock, {majority} required{why}");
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
            Vote::Given(token) => Some(*token),
            _ => None,
        };
        let token = match self.token {
            Some(token) => token,
            None => *self
                .token
                .insert(self.votes.iter().filter_map(given).max().unwrap_or(0) + self.terms.more_numbers),
        };
        for (authority, vote) in self.votes.iter_mut().enumerate() {
            match given(vote) {
                None => {}
                // What it gives next is higher in any case.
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
