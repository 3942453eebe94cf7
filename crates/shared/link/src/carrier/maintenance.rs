//! The background thread that maintains the link between home and a node. It runs timers, finishes blocked
//! writes and reconnects.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};

use super::handshake::timespec;
use super::{CloseReason, Dial, HANDSHAKE_TIMEOUT, Inner, RedialError, Shared, nonce, run_handshake};
use crate::resume::handshake::Handshake;
use crate::resume::proof::ConnectionParameters;
use crate::resume::{Phase, Timeout};
use crate::window::QUEUE_TIME_MIN;

/// Initial delay between reconnection attempts. The delay doubles after each failure, up to `BACK_OFF_MAX`.
const BACK_OFF_FIRST: Duration = Duration::from_millis(20);
const BACK_OFF_MAX: Duration = Duration::from_secs(2);

/// Maximum time for which the link's timer and reconnection thread sleeps, as a safeguard against a missed
/// wakeup.
const SLEEP_MAX: Duration = Duration::from_secs(30);

/// The callback and retry schedule with which home reconnects to a node.
struct Dialler {
    dial: Dial,
    epoch: u64,
    /// Time of the next connection attempt.
    next: Instant,
    back_off: Duration,
}

impl Shared {
    /// Maintains the link between home and a node until the link is closed for good. Runs timers, finishes
    /// blocked writes, and reconnects with `dial`, if given. Before returning, tries to tell the peer that
    /// the link is closing.
    pub(super) fn run_maintenance(&self, dial: Option<Dial>) {
        let mut dialler = dial.map(|dial| Dialler {
            dial,
            epoch: ConnectionParameters::EPOCH_FIRST,
            next: Instant::now(),
            back_off: BACK_OFF_FIRST,
        });
        loop {
            let (offered, wants_connection) = {
                let mut inner = self.lock();
                if self.is_done(&inner) {
                    break;
                }
                (inner.dial.take(), inner.wants_connection())
            };
            match (&mut dialler, offered) {
                (Some(dialler), Some(dial)) => {
                    dialler.dial = dial;
                    self.redial(dialler);
                    self.lock().awaits_contact = false;
                    self.space_available.notify_all();
                }
                (Some(dialler), None) if wants_connection && dialler.next <= Instant::now() => {
                    self.redial(dialler)
                }
                _ => self.wait(dialler.as_ref()),
            }
        }
        let mut inner = self.lock();
        if let Some(stream) = inner.stream.take() {
            stream.shutdown();
        }
        inner.finished = true;
        self.finished.notify_all();
    }

    /// Returns whether the link's background thread can exit. The home-node session must have ended, and any
    /// attempt to notify the peer must have finished or timed out.
    fn is_done(&self, inner: &Inner) -> bool {
        match (&inner.close_reason, inner.closing_until) {
            (None, _) => false,
            // The peer closes the connection once it receives the close record.
            (Some(_), Some(until)) => inner.stream.is_none() || Instant::now() >= until,
            (Some(_), None) => true,
        }
    }

    /// Waits for the link's next event and handles that event. An event is socket readiness, a wakeup from
    /// another thread or a timer expiry.
    fn wait(&self, dialler: Option<&Dialler>) {
        let (stream, mut wanted, until) = {
            let mut inner = self.lock();
            let mut wanted = PollFlags::RDHUP;
            if inner.blocked && !inner.writer_is_polling {
                wanted |= PollFlags::OUT;
            }
            // Watch for the peer closing its end.
            if inner.closing_until.is_some() {
                wanted |= PollFlags::IN;
            }
            let core = inner.core.next_timeout().map(|at| self.began + at);
            let redial = dialler
                .filter(|_| inner.wants_connection())
                .map(|dialler| dialler.next);
            // The threads that read frames usually take the acknowledgements, but may all be busy.
            inner.awaits_acknowledgements = inner.core.is_throttled();
            let read = inner
                .awaits_acknowledgements
                .then(|| Instant::now() + QUEUE_TIME_MIN / 2);
            let until = [core, redial, read, inner.closing_until]
                .into_iter()
                .flatten()
                .min();
            (inner.stream.clone(), wanted, until)
        };
        let span = until.map_or(SLEEP_MAX, |until| {
            until.saturating_duration_since(Instant::now()).min(SLEEP_MAX)
        });
        let mut polls = vec![PollFd::new(&self.wake, PollFlags::IN)];
        if let Some(stream) = &stream {
            polls.push(PollFd::from_borrowed_fd(stream.socket(), wanted));
        }
        // An interrupted poll is harmless: every condition is checked below.
        let _ = poll(&mut polls, Some(&timespec(span)));
        if polls[0].revents().contains(PollFlags::IN) {
            let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        }
        let found = polls.get(1).map_or(PollFlags::empty(), PollFd::revents);
        drop(polls);
        if found.contains(PollFlags::OUT) {
            let mut inner = self.lock();
            inner.blocked = false;
            self.pump(&mut inner);
        }
        let timeout = until.is_some_and(|until| until <= Instant::now());
        wanted = PollFlags::IN | PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
        if timeout || found.intersects(wanted) {
            self.drain_input();
        }
        if timeout {
            self.tick();
        }
    }

    pub(super) fn tick(&self) {
        let mut inner = self.lock();
        if inner.close_reason.is_some() {
            return;
        }
        let now = self.now();
        if inner.core.next_timeout().is_none_or(|at| at > now) {
            return;
        }

        inner.core.set_wall_ms(crate::wall_clock::reported_ms() as u64);
        match inner.core.handle_timeout(now) {
            Timeout::Nothing => self.pump(&mut inner),
            Timeout::Lost => {
                let silence = inner.core.limits().silence_max.as_secs_f32();
                self.drop_connection(&mut inner, format!("nothing received for {silence} s"));
            }
            Timeout::Dead if inner.core.is_resting() => {
                self.end(&mut inner, CloseReason::Dead("it was idle".to_owned()))
            }
            Timeout::Dead => {
                let grace = inner.core.limits().grace.as_secs_f32();
                let why = format!("no connection for {grace} s: {}", inner.disconnect_reason);
                self.end(&mut inner, CloseReason::Dead(why));
            }
        }
    }

    /// Makes one attempt to reconnect home to the node and resume their session.
    fn redial(&self, dialler: &mut Dialler) {
        dialler.epoch += 1;
        let end = {
            let inner = self.lock();
            let Phase::Down(since) = inner.core.phase() else {
                return;
            };
            self.began + since + inner.core.limits().grace
        };
        let deadline = || end.min(Instant::now() + HANDSHAKE_TIMEOUT);
        let outcome = (dialler.dial)(self.session, deadline()).and_then(|stream| {
            // Dialling may have included a slow login.
            let deadline = deadline();
            let (limits, received) = {
                let inner = self.lock();
                (inner.core.limits().clone(), inner.core.received())
            };
            let later = |error: io::Error| RedialError::Temporary(error.to_string());
            let nonce = nonce().map_err(later)?;
            let greeting = Handshake::home_resumes(limits, self.secret, dialler.epoch, received, nonce);
            let greeted = run_handshake(&*stream, greeting, deadline, || received);
            let adopted = match greeted {
                Ok(outcome) => self.adopt(Arc::clone(&stream), &outcome.agreed).map_err(later),
                Err(error) => Err(RedialError::Temporary(error.to_string())),
            };
            if !matches!(adopted, Ok(true)) {
                stream.shutdown();
            }
            adopted
        });
        let mut inner = self.lock();
        inner.needs_login = matches!(outcome, Err(RedialError::NeedsLogin(_)));
        match outcome {
            Ok(_) => {
                dialler.back_off = BACK_OFF_FIRST;
                dialler.next = Instant::now() + BACK_OFF_FIRST;
            }
            Err(RedialError::Temporary(why) | RedialError::NeedsLogin(why)) => {
                inner.disconnect_reason = why;
                dialler.next = Instant::now() + dialler.back_off;
                dialler.back_off = (dialler.back_off * 2).min(BACK_OFF_MAX);
            }
            Err(RedialError::Permanent(why)) => self.end(&mut inner, CloseReason::Dead(why)),
        }
        drop(inner);

        // The grace period may have expired during the attempt.
        self.tick();
    }
}
