//! The event loop that forwards deputies' messages to a node. Each connection to a node has one such thread,
//! which reads the sockets of all its deputies.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_proto::messages::{LossCause, ToDeputy};
use afield_rpc::CallError;

use super::deaths::{debts, exits, fencing};
use super::guests::ending::EndReason;
use super::guests::events::Event;
use super::outages::reachability;
use super::reports::transfers;
use super::{Ready, Session, SessionError, from_deputies, readers, requests};
use crate::process::deputies::DeputyEntry;
use crate::process::lives::LifeEvent;

/// Interval between checks for deputies stopped by another process.
const WATCH_PERIOD: Duration = Duration::from_millis(100);

/// Interval at which all deputies are examined, to find those that another process has reniced.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

/// Interval between attempts to send a node its pending I/O updates. These updates carry read-ahead data,
/// readiness and write credit for descriptors held at home.
const UNFINISHED_PERIOD: Duration = Duration::from_millis(1);

/// Interval at which home's file server closes its unused cached descriptors. Otherwise an idle node would
/// keep home's mounts busy.
const TRIM_PERIOD: Duration = Duration::from_secs(5);

/// Interval between checks that the disks of inherited files still have room for write-behind.
const SPACE_PERIOD: Duration = Duration::from_secs(1);

/// Maximum time to wait during cleanup after a node's guests are lost. It covers finishing their file
/// requests and notifying their deputies.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Set once [`Event::Ended`] has been returned.
    shutdown_deadline: Option<Instant>,
}

impl Iterator for EventLoop {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        if let Some(deadline) = self.shutdown_deadline {
            dismiss_all(&self.session, deadline);
            return None;
        }

        loop {
            if let Some(event) = self.session.events.pop() {
                return Some(event);
            }
            if let Some(reason) = self.session.ending.reason() {
                let deadline = self.shutdown_deadline.insert(Instant::now() + SHUTDOWN_TIMEOUT);
                close_files(&self.session, *deadline);
                return Some(Event::Ended {
                    is_stopped: reason.stopped,
                });
            }

            let result = self.turn();
            self.session.node.tick();
            self.session.end_on_error(result);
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
            shutdown_deadline: None,
        }
    }

    /// Handles one batch of ready descriptors, and the periodic work that is due.
    fn turn(&mut self) -> Result<(), SessionError> {
        let session = &self.session;
        poll_once(
            session,
            match session.guest_count() {
                _ if session.streams.is_unfinished() => UNFINISHED_PERIOD,
                0 => TRIM_PERIOD,
                _ => WATCH_PERIOD,
            },
        )?;
        if session.streams.is_unfinished() {
            handle_stream_events(session)?;
        }

        if is_due(&mut self.watched, WATCH_PERIOD) {
            // A reader may be blocked, as on a stalled mount.
            requests::send_queued(session);
            readers::relieve(session);
            reachability::check(session)?;
            match session.contact.silence() {
                Some(silence) => session.events.emit(Event::Silent(silence))?,
                None => fencing::confirm(session),
            }
            debts::watch(session)?;
            session
                .life_cycle()
                .watch(is_due(&mut self.swept, SWEEP_PERIOD))?;
            session
                .buffering
                .prepare_outputs(session.number, &session.deputies)?;
            session.streams.check_terminals();
            session.sent_pages.expire(&session.writer)?;
        }

        if is_due(&mut self.metered, transfers::PERIOD) || session.deputies.count() == 0 {
            transfers::tick(session);
        }
        if is_due(&mut self.space_checked, SPACE_PERIOD) {
            session.streams.recheck_files();
        }
        if is_due(&mut self.trimmed, TRIM_PERIOD) {
            session.files.tree.trim();
        }

        // The queries of several days would fill the send queue.
        if is_due(&mut self.owners_checked, OWNERS_PERIOD) && !session.contact.is_lost() {
            kill_orphans(session)?;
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

/// Notifies a deputy that the connection to its node has ended. The deputy's guest is therefore gone, or
/// will never start.
fn dismiss(session: &Session, entry: &DeputyEntry) {
    let Some(EndReason { why, stopped }) = session.ending.reason().cloned() else {
        return;
    };

    let ended = entry.life.try_record(LifeEvent::SessionEnded(session.number));
    if entry.phase().is_ending() {
        entry.open_exit_gate();
    }
    if ended.is_err() {
        return;
    }

    let started = entry.phase().has_started();
    let text = session.gone(&why);
    let message = match stopped {
        // `Refused` keeps the deputy from retrying.
        true if !started => ToDeputy::Refused(text),
        true => ToDeputy::SessionEnded(LossCause::AgentStopped.with(text)),
        false => ToDeputy::SessionEnded(LossCause::Node.with(text)),
    };
    session.end_on_error(session.channels.tell(entry, &message));
}

fn poll_once(session: &Arc<Session>, period: Duration) -> Result<(), SessionError> {
    let mut events = [const { MaybeUninit::uninit() }; EVENTS];
    for ready in session.poller.wait(&mut events, period)? {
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
        let Some(deputy) = session.deputy(pid) else {
            continue;
        };

        if writable && flush(&deputy) {
            session.poller.watch_writable(&deputy, false)?;
            // Another thread may have queued output since the flush.
            if deputy.has_pending() {
                session.poller.watch_writable(&deputy, true)?;
            }
        }

        if readable {
            from_deputies::read_deputy(session, &deputy)?;
        }
    }
    Ok(())
}

/// Writes the messages queued for `deputy` to its socket. Returns `true` if none remain.
fn flush(deputy: &DeputyEntry) -> bool {
    // Errors surface as EOF on the channel.
    deputy.flush().unwrap_or(true)
}

/// Kills guests that have no deputy. This is a safety net, since each deputy's death is normally reported
/// at once.
pub(crate) fn kill_orphans(session: &Arc<Session>) -> Result<(), SessionError> {
    let weak = Arc::downgrade(session);
    let asked = session.node.guests_then(move |guests| {
        let (Some(session), Ok(guests)) = (weak.upgrade(), guests) else {
            return;
        };
        // No race: a deputy is registered before its guest exists.
        for pid in guests.into_iter().filter(|&pid| session.deputy(pid).is_none()) {
            tracing::warn!(%pid, "killing a guest without a deputy");
            session.end_on_error(session.node.kill(pid));
        }
    });
    match asked {
        Ok(()) | Err(CallError::TooMany) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Waits for an ended session's file requests, then closes its files and releases their locks. This precedes
/// the deputies' exits.
///
/// A kernel uses the same order at process exit. Otherwise, for example, the next holder of a lock could
/// see an unfinished write.
fn close_files(session: &Session, deadline: Instant) {
    debug_assert!(session.is_over(), "guests still use the files");
    session.serving.wait_idle(deadline);
    // Closing the files releases locks, which waiting requests must not acquire.
    session.pending.interrupt_lock_waits();
    fencing::jobs(&session.deputies).for_each(|job| job.recovery.note_loss());
    session.files.open_files.close_all();
    session.recovery.drains.close();
}

/// Tells the deputies of an ended session to exit.
fn dismiss_all(session: &Session, deadline: Instant) {
    for deputy in session.all_deputies() {
        session.streams.discard(deputy.pid);
    }
    for deputy in session.all_deputies() {
        dismiss(session, &deputy);
    }

    while Instant::now() < deadline && session.all_deputies().iter().any(|deputy| !flush(deputy)) {
        std::thread::sleep(Duration::from_millis(5));
    }
    for deputy in session.all_deputies() {
        session.unregister(deputy.pid);
    }

    // Pending requests keep their deputies' channels open, and thereby those of newly forked children that
    // are not registered yet and would wait forever.
    session.pending.clear();
    session.events.clear();
}

/// Sends the node new data and state changes from the sockets and pipes that home buffers for guests.
/// Then handles any guest calls and exits that were waiting for buffered writes that have now finished.
fn handle_stream_events(session: &Arc<Session>) -> Result<(), SessionError> {
    session
        .streams
        .send_updates(|| session.writer.try_flush_piggyback())?;
    while let Some(waiting) = session.streams.next_free() {
        let id = waiting.id;
        requests::pass_on(session, waiting.kind, id, waiting.payload)?;
        session.channels.send_queued();
        if session.streams.was_cancelled(id) {
            requests::cancel(session, id)?;
        }
    }
    for exit in session.streams.free_exits() {
        exits::exit(session, exit)?;
    }
    Ok(())
}
