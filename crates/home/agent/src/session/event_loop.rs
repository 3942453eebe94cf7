//! The event loop that forwards deputies' messages to a node. Each connection to a node has one such thread,
//! which reads the sockets of all its deputies.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_linux::Timer;

use super::deaths::shutdown::SHUTDOWN_TIMEOUT;
use super::guests::events::Event;
use super::guests::poller::Ready;
use super::outages::unreported_reads::UnreportedReads;
use super::parts::WeakPart;
use super::reports::transfers;
use super::rest::SETTLING_TIME;
use super::{Session, SessionError, from_deputies, readers, requests};

/// Interval between checks for deputies stopped by another process.
const WATCH_PERIOD: Duration = Duration::from_millis(100);

/// Interval at which all deputies are examined, to find those that another process has reniced.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

/// Interval between attempts to send a node its pending I/O updates. These updates carry read-ahead data,
/// readiness and write credit for descriptors held at home.
const UNFINISHED_PERIOD: Duration = Duration::from_millis(1);

/// Interval at which home's file server closes its unused cached descriptors. Otherwise an idle node would
/// keep home's mounts busy.
const TRIM_PERIOD: Timer = Timer::new(
    "idle-descriptors",
    Duration::from_secs(5),
    Duration::from_millis(100),
);

/// Interval between checks that the disks of inherited files still have room for write-behind.
const SPACE_PERIOD: Duration = Duration::from_secs(1);

/// Interval between checks that every guest still has a deputy.
const OWNERS_PERIOD: Duration = Duration::from_secs(15);

const EVENTS: usize = 64;

/// Forwards deputies' messages to the node while it is asked for the session's next [`Event`]. The iteration ends
/// once the session is over and its deputies are dismissed.
pub(crate) struct EventLoop {
    pub session: Arc<Session>,
    watched: Instant,
    swept: Instant,
    metered: Instant,
    trimmed: Instant,
    owners_checked: Instant,
    space_checked: Instant,
    unreported_reads: UnreportedReads,
    /// Set once [`Event::Ended`] has been returned.
    shutdown_deadline: Option<Instant>,
}

impl Iterator for EventLoop {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        if let Some(deadline) = self.shutdown_deadline {
            self.session.deaths.dismiss_all(deadline);
            // The session stays in its slot until the next one replaces it.
            self.session.export.files().close();
            return None;
        }

        loop {
            if let Some(event) = self.session.guests.events().pop() {
                return Some(event);
            }
            if let Some(reason) = self.session.guests.ending().reason() {
                self.unreported_reads
                    .finish(&self.session.outages, reason.was_down);
                let deadline = self.shutdown_deadline.insert(Instant::now() + SHUTDOWN_TIMEOUT);
                self.session.deaths.close_files(*deadline);
                return Some(Event::Ended {
                    is_stopped: reason.stopped,
                });
            }

            let result = self.turn();
            self.session.link.node().tick();
            self.session.guests.end_on_error(result);
        }
    }
}

impl EventLoop {
    pub(crate) fn new(session: &Arc<Session>) -> Self {
        let now = Instant::now();
        Self {
            session: Arc::clone(session),
            watched: now,
            swept: now,
            metered: now,
            trimmed: now,
            owners_checked: now,
            space_checked: now,
            unreported_reads: UnreportedReads::new(WeakPart::new(session)),
            shutdown_deadline: None,
        }
    }

    /// Handles one batch of ready descriptors, and the periodic work that is due.
    fn turn(&mut self) -> Result<(), SessionError> {
        let session = &self.session;
        poll_once(
            session,
            match session.deaths.guest_count() {
                _ if session.guests.streams().is_unfinished() => UNFINISHED_PERIOD,
                0 => TRIM_PERIOD.get().min(SETTLING_TIME.get() / 2),
                _ => WATCH_PERIOD,
            },
        )?;
        if session.guests.streams().is_unfinished() {
            handle_stream_events(session)?;
        }

        if is_due(&mut self.watched, WATCH_PERIOD) {
            // A reader may be blocked, as on a stalled mount.
            requests::send_queued(session);
            readers::relieve(session);
            session.outages.check_contact()?;
            match session.outages.contact().silence() {
                Some(silence) => session.guests.events().emit(Event::Silent(silence))?,
                None => session.deaths.confirm(&WeakPart::new(session)),
            }
            let mut debts = session.guests.unlocks().owed();
            debts.extend(session.writes.owed_writebacks());
            session.deaths.watch_debts(debts)?;
            session
                .guests
                .life_cycle()
                .watch(is_due(&mut self.swept, SWEEP_PERIOD))?;
            session.calls.buffering().prepare_outputs(session.link.number())?;
            session.guests.streams().check_terminals();
            session.link.sent_pages().expire(session.link.writer())?;
        }

        if is_due(&mut self.metered, transfers::PERIOD) || session.guests.deputies().count() == 0 {
            session.reports.tick_transfers(session.outages.is_catching_up());
            let has_guests = session.deaths.guest_count() > 0;
            self.unreported_reads.check(&session.outages, has_guests)?;
            session.rest.check(session)?;
        }
        if is_due(&mut self.space_checked, SPACE_PERIOD) {
            session.guests.streams().recheck_files();
        }
        if session.rest.is_resting() {
            return Ok(());
        }

        if is_due(&mut self.trimmed, TRIM_PERIOD.get()) {
            session.export.files().tree.trim();
        }

        // The queries of several days would fill the send queue.
        if is_due(&mut self.owners_checked, OWNERS_PERIOD) && !session.outages.contact().is_lost() {
            session.deaths.kill_orphans(&WeakPart::new(session))?;
        }
        Ok(())
    }
}

/// Returns whether `period` has passed since `last`, and if so begins the next one.
fn is_due(last: &mut Instant, period: Duration) -> bool {
    let is_due = last.elapsed() >= period;
    if is_due {
        *last = Instant::now();
    }
    is_due
}

fn poll_once(session: &Arc<Session>, period: Duration) -> Result<(), SessionError> {
    let mut events = [const { MaybeUninit::uninit() }; EVENTS];
    for ready in session.guests.poller().wait(&mut events, period)? {
        let Ready::Deputy {
            pid,
            readable,
            writable,
        } = ready
        else {
            handle_stream_events(session)?;
            continue;
        };
        // The deputy may have been removed since the wait returned.
        let Some(deputy) = session.guests.deputy(pid) else {
            continue;
        };

        if writable && deputy.try_flush() {
            session.guests.poller().watch_writable(&deputy, false)?;
            // Another thread may have queued output since the flush.
            if deputy.has_pending() {
                session.guests.poller().watch_writable(&deputy, true)?;
            }
        }

        if readable {
            from_deputies::read_deputy(session, &deputy)?;
        }
    }
    Ok(())
}

/// Sends the node new data and state changes from the sockets and pipes that home buffers for guests.
/// Then handles any guest calls and exits that were waiting for buffered writes that have now finished.
fn handle_stream_events(session: &Arc<Session>) -> Result<(), SessionError> {
    session
        .guests
        .streams()
        .send_updates(|| session.link.writer().try_flush_piggyback())?;
    while let Some(waiting) = session.guests.streams().next_free() {
        let id = waiting.id;
        session.calls.pass_on(waiting.kind, id, waiting.payload)?;
        session.guests.channels().send_queued();
        if session.guests.streams().was_cancelled(id) {
            session.guests.cancel(id)?;
        }
    }
    for exit in session.guests.streams().free_exits() {
        session.deaths.handle_exit(exit)?;
    }
    Ok(())
}
