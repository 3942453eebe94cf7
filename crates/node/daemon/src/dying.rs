//! Lets a guest with `priority=idle` run when it is told to end.
//!
//! Even `SIGKILL` takes CPU time, and a handler that removes temporary files takes more. On a busy machine, an
//! idle guest would outlast the signal by many seconds. The time at normal priority is rationed, because a guest
//! can ignore the signal and its home can repeat it.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_context::Context;
use afield_context::threads;
use afield_guests::Guests;
use afield_guests::sys::signals::{STOPS, State, bit};
use afield_linux::Pid;
use afield_sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use tracing::debug;

use crate::priority::Booster;

/// The signals that ask a program to end, even if it has a handler.
const REQUESTS: [i32; 4] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];

/// How long a guest keeps normal priority if it survives the signal.
const GRACE_TIME: Duration = Duration::from_secs(3);

/// The most time at normal priority that a session can save up.
const RATION_MAX: Duration = Duration::from_secs(10);

/// The ration grows by one second in this many.
const RATION_DIVISOR: u32 = 10;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SIGNALS_QUEUED_MAX: usize = 1024;

/// Receives the signals that home sends to guests.
#[derive(Debug)]
pub struct Dying(SyncSender<(Pid, i32)>);

impl Dying {
    pub fn start(context: Arc<Context>, booster: Booster) -> io::Result<Self> {
        let (sender, signals) = sync_channel(SIGNALS_QUEUED_MAX);
        threads::start("dying", move || follow(&context.guests, &booster, &signals))?;
        Ok(Self(sender))
    }

    /// Never blocks.
    pub fn note_signal(&self, pid: Pid, signal: i32) {
        if let Err(error) = self.0.try_send((pid, signal)) {
            debug!("priority of {pid} for signal {signal}: {error}");
        }
    }
}

fn follow(guests: &Guests, booster: &Booster, signals: &Receiver<(Pid, i32)>) {
    let mut deadlines: HashMap<Pid, Instant> = HashMap::new();
    let (mut ration, mut before) = (Ration(RATION_MAX), Instant::now());
    loop {
        let is_boosted = !deadlines.is_empty();
        let signal = signals.recv_timeout(if is_boosted { POLL_INTERVAL } else { Duration::MAX });
        let now = Instant::now();
        let has_ration = ration.pass(now - std::mem::replace(&mut before, now), is_boosted);

        match signal {
            Ok((pid, signal)) if has_ration && !deadlines.contains_key(&pid) && ends(guests, pid, signal) => {
                deadlines.insert(pid, now + GRACE_TIME);
                booster.hurry(guests, pid, true);
            }
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }

        deadlines.retain(|&pid, deadline| {
            let continues = has_ration && now < *deadline && guests.leader_of(pid).is_some();
            if !continues {
                booster.hurry(guests, pid, false);
            }
            continues
        });
    }
}

/// Returns whether `signal` kills guest `pid`, or asks it to end.
fn ends(guests: &Guests, pid: Pid, signal: i32) -> bool {
    let Some(Ok(state)) = guests.leader_of(pid).map(State::of) else {
        return false;
    };
    (1..=64).contains(&signal)
        && !state.drops(signal)
        && (REQUESTS.contains(&signal) || state.is_default(signal) && bit(signal) & STOPS == 0)
}

/// The time that a session may still spend at normal priority.
#[derive(Debug)]
struct Ration(Duration);

impl Ration {
    /// Accounts for `time`, and returns whether a useful amount remains.
    fn pass(&mut self, time: Duration, is_boosted: bool) -> bool {
        self.0 = match is_boosted {
            true => self.0.saturating_sub(time),
            false => (self.0 + time / RATION_DIVISOR).min(RATION_MAX),
        };
        self.0 >= POLL_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constant_signals_earn_a_small_share_of_normal_priority() {
        let (mut ration, mut is_boosted, mut boosted) = (Ration(RATION_MAX), true, Duration::ZERO);
        ration.pass(Duration::from_hours(24), false);
        let steps = 20_000;
        for _ in 0..steps {
            boosted += POLL_INTERVAL * u32::from(is_boosted);
            is_boosted = ration.pass(POLL_INTERVAL, is_boosted);
        }

        assert!(boosted > RATION_MAX);
        assert!(
            boosted <= RATION_MAX + POLL_INTERVAL * steps / RATION_DIVISOR,
            "{boosted:?}"
        );
    }
}
