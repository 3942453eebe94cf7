//! Lets a session with one of the user's own nodes outlast a break, at no cost to either side.
//!
//! | state | begins | link | home's files |
//! |---|---|---|---|
//! | in use | with a guest, or a reference to the session | pings, and reconnects | open |
//! | idle | when those are gone | pings | open |
//! | resting | after [`SETTLING_TIME`] | silent | closed, but still watched |
//!
//! Any other idle session closes home's files only while its link is down, since the node then cannot say which it no longer needs.
//!
//! So only a command logs in, unless the node has yet to hear that a job has ended. The command [wakes](Rest::wake) the session, which takes a round trip to see whether the connection still works.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_file_service::files::ReleasedFiles;
use afield_link::carrier::Carrier;
use afield_link::outage::uptime;
use afield_linux::Timer;
use afield_sync::{Mutex, rank};

use super::parts::WeakPart;
use super::{Session, SessionError};

/// The idle time after which a session rests. A job that comes sooner need not test the connection.
pub(super) const SETTLING_TIME: Timer =
    Timer::new("settling", Duration::from_secs(10), Duration::from_millis(500));

/// Its times are by [`uptime`], which includes home's sleep.
#[derive(Debug, Default)]
pub(crate) struct Rest {
    /// The idle time after which the session ends. Unset if it may not rest.
    time_max: OnceLock<Duration>,
    is_resting: AtomicBool,
    state: Mutex<State, rank::SessionRest>,
}

#[derive(Debug, Default)]
struct State {
    used: Duration,
    /// Set during a rest, and while an idle session has lost its link.
    released: Option<ReleasedFiles>,
}

impl Rest {
    /// Lets the session rest until it has been idle for `time_max`.
    pub(crate) fn allow(&self, time_max: Duration) {
        self.state.lock().used = uptime();
        self.time_max.get_or_init(|| time_max);
    }

    pub(crate) fn is_allowed(&self) -> bool {
        self.time_max.get().is_some()
    }

    pub(crate) fn is_resting(&self) -> bool {
        self.is_resting.load(Ordering::Acquire)
    }

    fn terms<'a>(&self, session: &'a Session) -> Option<(&'a Carrier, Duration)> {
        session.link.writer().carrier().zip(self.time_max.get().copied())
    }

    /// Puts an idle session to rest, or ends it. Call periodically.
    pub(super) fn check(&self, session: &Arc<Session>) -> Result<(), SessionError> {
        // A thread that is about to wake the session has a reference before it takes the lock.
        let mut state = self.state.lock();
        let is_used = session.deaths.guest_count() > 0 || session.export.confinement().is_borrowed(session);
        if is_used && !self.is_resting() {
            state.used = uptime();
        }
        let idle = uptime().saturating_sub(state.used);
        let is_due = !self.is_resting() && idle >= SETTLING_TIME.get();

        if is_due && session.outages.contact().is_unreachable() {
            let files = session.export.files();
            state.released.get_or_insert_with(|| files.release());
        } else if !self.is_resting() {
            self.reopen_files(session, &mut state);
        }

        let Some((link, time_max)) = self.terms(session) else {
            return Ok(());
        };
        // An abandoned server still uses its volume. The next job must join this session, and so start after that server's end.
        let has_abandoned = session.deaths.has_abandoned_guests();
        link.set_redials(is_used || has_abandoned);
        if is_used || has_abandoned && idle < time_max {
            return Ok(());
        }

        // A node that has not heard of the rest does not wait for long.
        if idle >= time_max || is_due && !session.outages.contact().is_connected() {
            session.deaths.retire(&SessionError::Idle);
        } else if is_due
            && state.released.is_none()
            && let Some(released) = session.export.files().rest()
        {
            session.deaths.kill_orphans(&WeakPart::new(session))?;
            link.rest(time_max);
            afield_linux::process::release_freed_memory();
            state.released = Some(released);
            self.is_resting.store(true, Ordering::Release);
            tracing::info!(node = session.link.name(), "session rests");
        }
        Ok(())
    }

    /// Prepares the session for use. Returns its link instead if that has to be [resumed](Carrier::resume) first.
    pub(crate) fn wake<'a>(&self, session: &'a Session) -> Result<(), &'a Carrier> {
        let Some((link, time_max)) = self.terms(session) else {
            self.reopen(session);
            return Ok(());
        };
        let mut state = self.state.lock();

        // Home may have slept before the session could rest.
        let is_doubtful = self.is_resting()
            || uptime().saturating_sub(state.used) >= SETTLING_TIME.get()
            || !session.outages.contact().is_connected()
            || link.status().is_resting;
        if is_doubtful && session.deaths.guest_count() == 0 && !link.wake(time_max) {
            return Err(link);
        }

        self.begin_use(session, &mut state);
        Ok(())
    }

    /// Call instead of another [`wake`](Self::wake) once the link has been resumed.
    pub(crate) fn resumed(&self, session: &Session) {
        self.begin_use(session, &mut self.state.lock());
    }

    /// Like [`wake`](Self::wake), for a session that may not rest.
    pub(crate) fn reopen(&self, session: &Session) {
        self.reopen_files(session, &mut self.state.lock());
    }

    fn begin_use(&self, session: &Session, state: &mut State) {
        state.used = uptime();
        self.reopen_files(session, state);
        // The event loop lets the link reconnect again.
        session.guests.poller().wake();
    }

    fn reopen_files(&self, session: &Session, state: &mut State) {
        if let Some(released) = state.released.take() {
            session.export.files().wake(released);
            self.is_resting.store(false, Ordering::Release);
        }
    }
}
