//! The event loop that forwards deputies' messages to a node. Each connection to a node has one such thread,
//! which reads the sockets of all its deputies.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::syscalls::nr;
use afield_home_sys::thread::lock;
use afield_jobs::THAWING_SIGNALS;
use afield_link::frame::{Frame, Kind};
use afield_link::wire;
use afield_linux::{Errno, Pid};
use afield_proto::channel::{ChannelError, Received};
use afield_proto::messages::{FromDeputy, ToDeputy};
use afield_proto::trips::Operation;
use afield_rpc::CallError;
use afield_streams::table::canonical;

use super::events::Event;
use super::requests::changes_rights;
use super::{
    Outstanding, Ready, Session, SessionError, dying, fencing, group_signals, lost_writes, reachability,
    record_locks, shared, spares,
};
use crate::process::deputies::DeputyEntry;
use crate::process::jailed::check_child;
use crate::process::undo;

/// Interval between checks for deputies stopped by another process. The agent must poll, because it is not
/// notified of such stops.
const WATCH_PERIOD: Duration = Duration::from_millis(100);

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
            self.session.dismiss_all(deadline);
            return None;
        }

        loop {
            if let Some(event) = lock(&self.session.events).pop_front() {
                return Some(event);
            }
            if let Some(reason) = self.session.end_reason.get() {
                let deadline = self.shutdown_deadline.insert(Instant::now() + SHUTDOWN_TIMEOUT);
                self.session.close_files(*deadline);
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
            trimmed: now,
            owners_checked: now,
            space_checked: now,
            shutdown_deadline: None,
        }
    }

    /// Handles one batch of ready descriptors, and the periodic work that is due.
    fn turn(&mut self) -> Result<(), SessionError> {
        let session = &self.session;
        session.poll_once(match session.deputies.count() {
            _ if session.streams.is_unfinished() => UNFINISHED_PERIOD,
            0 if session.guests.dying.is_empty() => TRIM_PERIOD,
            _ => WATCH_PERIOD,
        })?;
        if session.streams.is_unfinished() {
            session.handle_stream_events()?;
        }

        if is_due(&mut self.watched, WATCH_PERIOD) {
            reachability::check(session)?;
            dying::settle(session);
            match reachability::silence(session) {
                Some(silence) => session.emit(Event::Silent(silence))?,
                None => fencing::confirm(session),
            }
            session.watch()?;
            spares::recall_idle(session)?;
            session.sent_pages.expire(&session.writer)?;
        }

        if is_due(&mut self.space_checked, SPACE_PERIOD) {
            session.streams.recheck_files();
        }
        if is_due(&mut self.trimmed, TRIM_PERIOD) {
            session.files.tree.trim();
        }

        if is_due(&mut self.owners_checked, OWNERS_PERIOD) {
            session.kill_orphans()?;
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

impl Session {
    fn poll_once(self: &Arc<Self>, period: Duration) -> Result<(), SessionError> {
        let mut events = [const { MaybeUninit::uninit() }; EVENTS];
        for ready in self.poller.wait(&mut events, period)? {
            let Ready::Deputy {
                pid,
                readable,
                writable,
            } = ready
            else {
                self.handle_stream_events()?;
                continue;
            };
            // The deputy may have been removed since the wait returned.
            let Some(deputy) = self.deputy(pid).or_else(|| spares::find(self, pid)) else {
                continue;
            };

            if writable && self.flush(&deputy) {
                self.poller.watch_writable(&deputy, false)?;
                // Another thread may have queued output since the flush.
                if deputy.has_pending() {
                    self.poller.watch_writable(&deputy, true)?;
                }
            }

            if readable {
                self.read_deputy(&deputy)?;
            }
        }
        Ok(())
    }

    /// Writes the messages queued for `deputy` to its socket. Returns `true` if none remain.
    fn flush(&self, deputy: &DeputyEntry) -> bool {
        // Errors surface as EOF on the channel.
        deputy.flush().unwrap_or(true)
    }

    /// Reads and handles pending messages from a deputy.
    fn read_deputy(self: &Arc<Self>, deputy: &Arc<DeputyEntry>) -> Result<(), SessionError> {
        let mut incoming = lock(&deputy.incoming);
        if deputy.listener() != self.number {
            // The guest is migrating or has migrated.
            return Ok(());
        }

        let received = match incoming.receive(deputy.channel(), false) {
            Ok(received) => received,
            Err(ChannelError::Io(_)) => Received::End,
            Err(error) => return self.drop_deputy(deputy, &error),
        };
        if received == Received::End {
            drop(incoming);
            if spares::handle_death(self, deputy)? {
                return Ok(());
            }
            self.guests.dying.add(deputy);
            self.unregister_this(deputy);
            return self.handle_deputy_death(deputy);
        }

        loop {
            let frame = match incoming.next_frame() {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(()),
                Err(error) => return self.drop_deputy(deputy, &error),
            };
            match frame.kind {
                Kind::CallReply | Kind::HandleReply => self.pass_reply(deputy, &frame)?,
                Kind::Control => {
                    let message: FromDeputy = match wire::decode(&frame.payload) {
                        Ok(message) => message,
                        Err(error) => return self.drop_deputy(deputy, &error.into()),
                    };
                    let descriptor = match message.has_descriptor() {
                        true => match incoming.try_take_descriptor() {
                            Ok(descriptor) => descriptor,
                            Err(error) => return self.drop_deputy(deputy, &error),
                        },
                        false => None,
                    };
                    self.handle_message(deputy, frame.id, message, descriptor)?;
                }
                kind => tracing::warn!(pid = %deputy.pid, ?kind, "unexpected frame from a deputy"),
            }
        }
    }

    /// Drops a deputy that sent invalid data, which indicates tampering.
    fn drop_deputy(&self, deputy: &Arc<DeputyEntry>, error: &ChannelError) -> Result<(), SessionError> {
        tracing::warn!(pid = %deputy.pid, %error, "dropping a deputy");
        self.guests.dying.add(deputy);
        self.unregister_this(deputy);
        self.handle_deputy_death(deputy)
    }

    fn pass_reply(&self, deputy: &Arc<DeputyEntry>, frame: &Frame) -> Result<(), SessionError> {
        if let Some(files) = undo::files_of(deputy) {
            files.end(deputy.pid, frame.id);
        }

        let asked = self.pending.with(frame.id, |what| {
            let (kind, of, operation) = match what? {
                Outstanding::Call(of, operation) => (Kind::CallReply, of, *operation),
                Outstanding::Handle(of, operation) => (Kind::HandleReply, of, *operation),
                _ => return None,
            };
            (frame.kind == kind && Arc::ptr_eq(of, deputy)).then_some(operation)
        });
        let Some(operation) = asked else {
            tracing::warn!(pid = %deputy.pid, id = frame.id, "unsolicited reply from a deputy");
            return Ok(());
        };

        if let Operation::Call(number) = operation
            && changes_rights(number)
        {
            self.files.callers.rights_changed(deputy.pid);
        }
        if let Operation::Call(nr::PRLIMIT64 | nr::SETRLIMIT) = operation {
            self.streams.recheck_outputs(deputy.pid);
        }

        self.pending.remove(frame.id);
        deputy.count_answer(operation, frame.payload.len());
        self.streams.answered(frame.id);
        Ok(self.writer.write_frame(frame.kind, frame.id, &[&frame.payload])?)
    }

    pub(crate) fn handle_message(
        self: &Arc<Self>,
        deputy: &Arc<DeputyEntry>,
        id: u64,
        message: FromDeputy,
        descriptor: Option<std::os::fd::OwnedFd>,
    ) -> Result<(), SessionError> {
        let pid = deputy.pid;
        if let FromDeputy::Signal(info) = &message
            && let Some(number) = info.first_chunk()
            && THAWING_SIGNALS.contains(&i32::from_ne_bytes(*number))
        {
            lock(&deputy.status).mobility.swap.is_interrupted = true;
            self.emit(Event::Interrupted(pid))?;
        }
        let Some(message) = lock(&deputy.status).mobility.buffer(message) else {
            return Ok(());
        };

        match check_child(deputy, message) {
            FromDeputy::Forked(result) => return self.forked(deputy, id, result, descriptor),
            FromDeputy::Spare(result) => spares::created(self, deputy, id, result, descriptor)?,
            FromDeputy::Activated { pid: child } => {
                self.guests.exiting.activated(child);
                self.node.settled(pid, child)?;
            }
            FromDeputy::Signal(info) => group_signals::forward(self, deputy, info)?,
            FromDeputy::EventCounter => deputy.set_announced(descriptor),
            FromDeputy::EpollCreated => deputy.set_watching(descriptor),
            FromDeputy::ExitGate { tid } => {
                if let Some(pipe) = descriptor {
                    deputy.close_exit_gate(tid, pipe);
                }
            }
            FromDeputy::StoresLost(text) => lost_writes::end_job(self, pid, &text),
            FromDeputy::EventsFlushed => {
                deputy.events_forwarded();
                // Stream updates may have been waiting for this.
                if self.streams.is_unfinished() {
                    self.send_stream_updates()?;
                }
            }
            FromDeputy::Continued => {
                if lock(&deputy.status).stop.continued() {
                    self.node.release(pid)?;
                }
            }
            FromDeputy::Ready {
                handle,
                events,
                sequence: inspect,
            } => {
                self.node.ready(pid, handle, events, inspect)?;
            }
            FromDeputy::Shared(result) => shared::store(self, deputy, id, result, descriptor)?,
            FromDeputy::ReadAhead(course) => self.begin_stream(deputy, id, course, descriptor)?,
            FromDeputy::Connected {
                handle,
                local,
                own,
                receives,
            } => {
                self.streams.connected(pid, handle, local.map(canonical), own);
                if let Some(channel) = receives {
                    self.streams.receives(handle, channel);
                }
            }
            FromDeputy::Inherited { handle } => self.streams.inherited(pid, handle),
            FromDeputy::Done => self.streams.confirm(deputy.pid, deputy.confirm()),
            FromDeputy::Locked(result) => record_locks::finish_lock(self, id, result)?,
            FromDeputy::Unlocked => record_locks::finish_unlock(self, id)?,
            FromDeputy::RequestPathFd { node } => {
                let way = self.files.tree.cached_path_descriptor(node);
                self.send_message(deputy, 0, &ToDeputy::PathFd(way.is_some()), way)?;
            }
            FromDeputy::Reaped { pid } => {
                lock(&deputy.status).usage.child_reaped(pid);
                self.guests.exiting.reaped(pid);
            }
            // The thread that migrates the guest home reads this reply itself.
            FromDeputy::Prepared(_) => {}
            FromDeputy::Notice(text) => self.notice_once(pid, text)?,
            FromDeputy::Log(text) => tracing::warn!(%pid, "{text}"),
        }
        Ok(())
    }

    fn forked(
        &self,
        parent: &Arc<DeputyEntry>,
        id: u64,
        result: Result<Pid, Errno>,
        descriptor: Option<std::os::fd::OwnedFd>,
    ) -> Result<(), SessionError> {
        let Some(Outstanding::Fork {
            deputy,
            sibling,
            wants_spares,
            answer,
        }) = self.pending.remove(id)
        else {
            return Ok(());
        };

        self.streams
            .forked(id, result.ok().filter(|_| descriptor.is_some()));
        if !Arc::ptr_eq(&deputy, parent) {
            return Ok(());
        }

        let mut made = None;
        let result = match (result, descriptor) {
            (Ok(pid), Some(channel)) => {
                let of = if sibling { parent.parent } else { Some(parent.pid) };
                let child = Arc::new(DeputyEntry::of_child(parent, pid, of, channel));
                self.enter_child(parent, &child)?;
                if let (true, Some(of)) = (sibling, of.and_then(|of| self.deputy(of))) {
                    self.tell(&of, &ToDeputy::SiblingForked { pid })?;
                }
                made = Some(child);
                Ok(pid)
            }
            (Ok(pid), None) => {
                self.tell(parent, &ToDeputy::Unfork { pid })?;
                Err(Errno::EAGAIN)
            }
            // `fork` has no error for a lack of descriptors.
            (Err(Errno::EMFILE | Errno::ENFILE), _) => Err(Errno::EAGAIN),
            (Err(errno), _) => Err(errno),
        };

        // Request spares before the guest resumes, since its next call may be a wait for children.
        if let (Some(child), true) = (made, wants_spares) {
            spares::request(self, parent)?;
            spares::request(self, &child)?;
        }
        Ok(answer.send(&result)?)
    }

    /// Registers `child`, the deputy of a newly forked guest. Copies the command line, working directory and
    /// other inherited state from the record of `parent`.
    pub(crate) fn enter_child(
        &self,
        parent: &DeputyEntry,
        child: &Arc<DeputyEntry>,
    ) -> Result<(), SessionError> {
        {
            let mut status = lock(&child.status);
            lock(&parent.status).fork(&mut status);
        }
        self.files
            .callers
            .capability_overrides()
            .inherit(parent.pid, child.pid);
        self.guests.facts.forked(parent.pid, child.pid);
        // If the session has ended, the reason need not be reported.
        self.register(child).map(drop)
    }

    /// Polls for deputies that another process has stopped, continued or reniced.
    fn watch(&self) -> Result<(), SessionError> {
        for deputy in self.all_deputies() {
            let pid = deputy.pid;
            {
                let status = lock(&deputy.status);
                if !status.stop.is_polled() || !status.phase.has_started() || status.mobility.is_moving() {
                    continue;
                }
            }
            let Some((stopped, nice)) = deputy.read_state() else {
                continue;
            };

            let (other_nice, other_stop) = {
                let mut status = lock(&deputy.status);
                let other_nice = std::mem::replace(&mut status.sent.nice, nice) != nice;
                // The deputy may have been asked to stop itself since the check above.
                (other_nice, status.stop.observe(stopped))
            };
            if other_nice {
                self.node.priority(pid, nice)?;
            }

            // The stop reaches the guest late, so it may have printed since the previous poll.
            if stopped {
                self.streams.stop_awaiting(pid);
            }
            if other_stop {
                match stopped {
                    true => self.node.hold(pid)?,
                    false => self.node.release(pid)?,
                }
            }
        }
        Ok(())
    }

    /// Kills guests that have no deputy. This is a safety net, since each deputy's death is normally reported
    /// at once.
    pub(crate) fn kill_orphans(self: &Arc<Self>) -> Result<(), SessionError> {
        let session = Arc::downgrade(self);
        let asked = self.node.guests_then(move |guests| {
            let (Some(session), Ok(guests)) = (session.upgrade(), guests) else {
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
    fn close_files(&self, deadline: Instant) {
        self.serving.wait_idle(deadline);
        // Closing the files releases locks, which waiting requests must not acquire.
        self.pending.interrupt_lock_waits();
        fencing::jobs(self).for_each(|job| job.recovery.note_loss());
        self.files.open_files.close_all();
        self.guests.dying.clear();
    }

    /// Tells the deputies of an ended session to exit.
    fn dismiss_all(&self, deadline: Instant) {
        for deputy in self.all_deputies() {
            self.streams.discard(deputy.pid);
        }
        for deputy in self.all_deputies() {
            self.dismiss(&deputy);
        }

        while Instant::now() < deadline && self.all_deputies().iter().any(|deputy| !self.flush(deputy)) {
            std::thread::sleep(Duration::from_millis(5));
        }
        for deputy in self.all_deputies() {
            self.unregister(deputy.pid);
        }

        // Pending requests keep their deputies' channels open, and thereby those of newly forked children that
        // are not registered yet and would wait forever.
        self.pending.clear();
        lock(&self.events).clear();
    }
}
