//! A node that cannot be reached: what the users of its jobs are told, and what their signals do meanwhile.
//!
//! The link goes on by itself when there is a connection again. Until then no guest hears of a signal, so home acts on those that end or stop a
//! job, as on a program that does not handle them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use afield_coordination::events::Kind;
use afield_link::carrier::Status;

use super::deputies::DeputyEntry;
use super::lock;
use super::session::{Session, SessionError};
use crate::messages::ToDeputy;

/// A connection that is lost has not been replaced for so long.
const DOWN_MAX: Duration = Duration::from_secs(2);

/// Nothing has come for so long: a ping, one of which is sent every two seconds, was not answered for two.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// After so long the programs of spread jobs are given up: no user decides about them, and other nodes can do their work.
const SPREAD_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Most signals that are remembered until it is known whether there is contact.
const SIGNALS_MAX: usize = 64;

/// Whether there is contact with a node.
#[derive(Debug, Default)]
pub struct Contact {
    is_lost: AtomicBool,
    /// When the node was heard last before that.
    heard: Mutex<Option<Instant>>,
    /// Signals of the last seconds, which the node may not have got.
    signals: Mutex<VecDeque<(Instant, Weak<DeputyEntry>, i32)>>,
}

impl Contact {
    /// Whether there is none, and users have been told so.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }
}

fn is_without_contact(status: &Status) -> bool {
    status.silent >= SILENCE_MAX || status.down.is_some_and(|down| down >= DOWN_MAX)
}

impl Session {
    /// For how long the node has not been heard, if users have been told so.
    pub(super) fn without_contact(&self) -> Option<Duration> {
        self.contact
            .is_lost()
            .then(|| self.writer.status().map(|status| status.silent))
            .flatten()
    }

    /// Whether the link has a connection, by which something has come lately.
    pub(super) fn is_connected(&self) -> bool {
        let status = self.writer.status();
        status.is_none_or(|status| status.down.is_none() && !is_without_contact(&status))
    }

    /// Looks whether there is contact, and tells of a change.
    pub(super) fn watch_contact(&self) -> Result<(), SessionError> {
        let Some(status) = self.writer.status() else {
            return Ok(());
        };
        let is_lost = is_without_contact(&status);
        if is_lost && status.silent >= SPREAD_SILENCE_MAX {
            self.give_up_spread(status.silent);
        }
        if self.contact.is_lost.swap(is_lost, Ordering::Relaxed) == is_lost {
            return Ok(());
        }
        let now = Instant::now();
        if !is_lost {
            let away = lock(&self.contact.heard)
                .take()
                .map_or(0, |heard| (now - heard).as_secs());
            let text = format!("node {}: in contact again after {away} s", self.name);
            self.journal.record(Kind::Link, 0, text.clone());
            return self.tell_jobs(|_| text.clone());
        }
        let heard = now.checked_sub(status.silent).unwrap_or(now);
        *lock(&self.contact.heard) = Some(heard);
        let text = format!("node {}: no contact", self.name);
        self.journal.record(Kind::Link, 0, text);
        self.tell_jobs(|job| self.silence(status.silent, job))?;
        let signals = std::mem::take(&mut *lock(&self.contact.signals));
        for (sent, deputy, signal) in signals {
            if let Some(deputy) = deputy.upgrade().filter(|_| sent > heard) {
                self.act_on_signal(&deputy, signal)?;
            }
        }
        Ok(())
    }

    fn silence(&self, silent: Duration, job: u32) -> String {
        let (name, seconds) = (&self.name, silent.as_secs());
        // Editors and the like get Ctrl-C as a character.
        format!("node {name}: no contact for {seconds} s; Ctrl-C or `kill {job}` ends the job")
    }

    /// Tells a job that begins now, and waits for a node that cannot be reached.
    pub(super) fn tell_of_silence(&self, deputy: &DeputyEntry) -> Result<(), SessionError> {
        match self.without_contact() {
            Some(silent) => {
                let text = self.silence(silent, deputy.job);
                self.tell(deputy, 0, &ToDeputy::Contact(text), None)
            }
            None => Ok(()),
        }
    }

    /// Ends the programs of spread jobs: a build goes on without this node, or fails and says why.
    fn give_up_spread(&self, silent: Duration) {
        let why = format!("no contact for {} s", silent.as_secs());
        let mut spread = self.all_deputies();
        spread.retain(|deputy| deputy.job_record.supervisor.is_some());
        for deputy in spread {
            if !std::mem::replace(&mut lock(&deputy.status).given_up, true) {
                // Its guest ends when the node hears that it has. One that cannot be told has ended.
                let _ = self.tell(&deputy, 0, &ToDeputy::Gone(self.gone(&why)), None);
            }
        }
    }

    fn tell_jobs(&self, text: impl Fn(u32) -> String) -> Result<(), SessionError> {
        for deputy in self
            .all_deputies()
            .iter()
            .filter(|deputy| deputy.pid == deputy.job)
        {
            self.tell(deputy, 0, &ToDeputy::Contact(text(deputy.job)), None)?;
        }
        Ok(())
    }

    /// A deputy has got a signal. True if home has acted on it, in place of a node that cannot be reached.
    pub(super) fn is_for_home(&self, deputy: &Arc<DeputyEntry>, signal: i32) -> Result<bool, SessionError> {
        if !ACTED_ON.contains(&signal) {
            return Ok(false);
        }
        if self.contact.is_lost() {
            // What was last seen may be a second old, and a guest that can be reached again handles its signals itself.
            self.watch_contact()?;
        }
        if self.contact.is_lost() {
            self.act_on_signal(deputy, signal)?;
            return Ok(true);
        }
        let mut signals = lock(&self.contact.signals);
        let now = Instant::now();
        signals.retain(|(sent, ..)| now - *sent < 2 * SILENCE_MAX);
        if signals.len() < SIGNALS_MAX {
            signals.push_back((now, Arc::downgrade(deputy), signal));
        }
        Ok(false)
    }

    /// Does what a signal does to a program that does not handle it.
    fn act_on_signal(&self, deputy: &DeputyEntry, signal: i32) -> Result<(), SessionError> {
        if signal != libc::SIGTSTP {
            // The guest ends when the node hears that its deputy has.
            return self.tell(deputy, 0, &ToDeputy::Exit { status: signal }, None);
        }
        lock(&deputy.status).stopping = true;
        self.node.hold(deputy.pid)?;
        let signal = signal as u32;
        self.tell(
            deputy,
            0,
            &ToDeputy::Stop {
                signal,
                agent: std::process::id(),
            },
            None,
        )
    }
}

/// Signals by which users end or stop jobs.
const ACTED_ON: [i32; 5] = [
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGHUP,
    libc::SIGTSTP,
];
