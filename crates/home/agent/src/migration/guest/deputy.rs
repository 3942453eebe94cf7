//! Reconnects a deputy to the machine to which its guest migrates.
//!
//! Home runs one event loop per session. Only one loop at a time reads the deputy's socket. The deputy's
//! messages to the guest are queued during the migration, and delivered wherever the guest resumes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_life::home::Rejection;
use afield_link::migration::Refusal;
use afield_proto::messages::ToDeputy;

use crate::migration::MoveError;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::LifeEvent;
use crate::session::Session;
use crate::session::peers::Located;

/// Maximum time to wait for a migrating guest's buffered output to be flushed. Without a limit, a pipe or
/// socket that nobody reads would keep the guest paused forever.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A migrating guest's deputy, and the session with the source node.
pub(in crate::migration) struct Migration<'a> {
    pub(in crate::migration) source: &'a Arc<Session>,
    pub(in crate::migration) deputy: Arc<DeputyEntry>,
}

impl Migration<'_> {
    /// Starts buffering the deputy's messages to its guest.
    pub(super) fn pause(&self) -> Result<(), Refusal> {
        // The channel's reader holds this lock, so all earlier messages have been forwarded to the source.
        let _heard = self.deputy.incoming.lock();
        let paused = self.deputy.life.try_record(LifeEvent::Pause);
        paused.map_err(|rejection| match rejection {
            Rejection::Ended => MoveError::Ended.into(),
            Rejection::NotStarted => Refusal::temporary("it has not started yet"),
            Rejection::Elsewhere => Refusal::temporary("it is being moved already"),
        })?;

        // The supervisor must know a process before it sees it at home.
        self.deputy
            .job_record
            .supervisor
            .iter()
            .for_each(|supervisor| supervisor.flush());
        Ok(())
    }

    /// Waits until home has flushed a migrating guest's buffered output. Otherwise the guest's writes after
    /// the migration, which go through the deputy, could overtake the buffered data.
    pub(super) fn drain_streams(&self) -> Result<(), Refusal> {
        // After the hand-over, the source would miss the deputy's confirmations.
        self.source.deaths.await_children();

        if !self.source.writes.await_writebacks(self.deputy.pid) {
            return Err(Refusal::temporary(
                "its job's stores to a mapped file are still being written",
            ));
        }
        if let Some(text) = self.source.guests.write_errors().undelivered(self.deputy.pid) {
            return Err(Refusal::temporary(format!("it has yet to get an error: {text}")));
        }

        let until = Instant::now() + DRAIN_TIMEOUT;
        while !self.source.guests.streams().are_drained(self.deputy.pid) {
            if Instant::now() >= until {
                let why = "a connection's peer is not reading the data written to it";
                return Err(Refusal::temporary(why));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Redirects the deputy's messages to the migration's target node. That node needs the deputy while it
    /// restores the guest. If `target` is `None`, the thread that runs the migration reads the messages
    /// itself.
    pub(super) fn hand_over(&self, target: Option<&Arc<Session>>) -> Result<(), MoveError> {
        let _heard = self.deputy.incoming.lock();
        let event = LifeEvent::HandOver(target.map(|target| target.link.number()));
        self.deputy
            .life
            .try_record(event)
            .map_err(|_| MoveError::NOT_STOPPED)?;
        self.source.guests.poller().remove(&self.deputy);

        // The files that either copy closes from now on must not release these locks.
        self.deputy.status.lock().locks.suspend();

        let Some(target) = target else { return Ok(()) };
        target.guests.deputies().add_arriving(&self.deputy);
        Ok(target
            .guests
            .poller()
            .add(&self.deputy)
            .map_err(std::io::Error::from)?)
    }

    /// Gives the guest to the target node, or to home.
    pub(super) fn commit(&self, target: Option<&Arc<Session>>) -> Result<(), MoveError> {
        let (pid, deputy) = (self.deputy.pid, &self.deputy);
        let _heard = deputy.incoming.lock();
        if self.source.guests.is_over() || !self.source.guests.deputies().contains(deputy) {
            return Err(MoveError::EndedMeanwhile);
        }
        let Some(target) = target else {
            return deputy
                .life
                .try_record(LifeEvent::Commit)
                .map_err(|_| MoveError::EndedMeanwhile);
        };

        let due = {
            let mut runner = deputy.life.lock_effects();
            let effects = target.adopt(deputy)?;
            target.guests.life_cycle().perform(deputy, &mut runner, effects)
        };
        target.guests.deputies().remove_arriving(pid);

        for handle in self.source.guests.streams().leaves(pid) {
            match self.source.guests.streams().terminal(handle) {
                Some(terminal) => target.guests.streams().add_terminal(pid, handle, terminal),
                None => target.guests.streams().inherited(pid, handle),
            }
        }
        self.source.remove_migrated(deputy);
        self.renumber_locks(target);

        let way = target.export.files().names.starts.end_start(pid);
        {
            let mut status = deputy.status.lock();
            status.directory.pins = way;
            // The nice value has not been sent to the target yet.
            status.sent.nice = 0;
        }

        target
            .guests
            .end_on_error(due.and_then(|due| target.calls.deliver(deputy, due.messages)));
        self.source
            .guests
            .end_on_error(self.source.link.node().departed(pid));
        Ok(())
    }

    /// Removes a guest from its former node after the guest has migrated home. Also unregisters the deputy,
    /// whose process now runs the guest's program.
    pub(super) fn retire(&self) {
        // Remove the guest before the process resumes, so that it never exists in two places.
        self.source
            .guests
            .end_on_error(self.source.link.node().departed(self.deputy.pid));
        self.source.guests.exiting().parent_is_gone(self.deputy.pid);
        self.source.guests.streams().leaves(self.deputy.pid);
        self.deputy.life.record(LifeEvent::Landed);
        self.source.deaths.unregister_this(&self.deputy);
        self.source.deaths.drains().reassign_files(&self.deputy);
        self.notify_parent();
    }

    /// Notifies the parent process's deputy that this guest has migrated home. From now on, that deputy must
    /// wait for the process as an ordinary child.
    fn notify_parent(&self) {
        if let Some(Located {
            deputy: parent,
            session: guests,
        }) = self
            .deputy
            .parent
            .and_then(|pid| self.source.guests.peers().find_guest(pid))
        {
            let pid = self.deputy.pid;
            guests.end_on_error(guests.channels().tell(&parent, &ToDeputy::ChildIsHome { pid }));
        }
    }

    /// Reattaches the deputy to its guest's original node after a failed migration. Then delivers the
    /// deputy's buffered messages to the guest, unless the guest is swapped out to disk.
    pub(in crate::migration) fn take_back(&self, target: Option<&Arc<Session>>) {
        let deputy = &self.deputy;
        let _heard = deputy.incoming.lock();
        if deputy.listener() != self.source.link.number() {
            if let Some(target) = target {
                target.guests.poller().remove(deputy);
                target.guests.deputies().remove_arriving(deputy.pid);
                target.guests.pending().remove_all_of(deputy);
            } else {
                self.source.guests.end_on_error(
                    self.source
                        .guests
                        .channels()
                        .tell(deputy, &ToDeputy::AbortRestore),
                );
            }
            deputy.status.lock().locks.resume();
            self.source
                .guests
                .end_on_error(self.source.guests.poller().add(deputy));
        }

        let due = self.source.guests.life_cycle().handle(deputy, LifeEvent::Resume);
        self.source
            .guests
            .end_on_error(due.and_then(|due| self.source.calls.deliver(deputy, due.messages)));
    }
}
