//! Handles the end of guests and deputies.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_life::home::Phase;
use afield_link::file_clock;
use afield_link::wire::Usage;
use afield_linux::Pid;
use afield_pause_points::PausePoint;
use afield_proto::messages::ToDeputy;
use afield_streams::table::Exit;
use tracing::debug;

use super::Deaths;
use super::fencing::KILL_TIME;
use crate::process::deputies::DeputyEntry;
use crate::process::killed::Killed;
use crate::process::lives::LifeEvent;
use crate::session::error::SessionError;
use crate::session::guests::Guests;
use crate::session::guests::channels::Channels;
use crate::session::parts::PartRef;
use crate::session::peers::Located;
use crate::session::reports::refusals::name_refusals;
use crate::threads::small_thread;

/// The exit of a spread job's program, which its supervisor has yet to learn of. No later frame depends on it.
#[derive(Debug)]
pub(crate) struct QueuedExit {
    deputy: Arc<DeputyEntry>,
    status: i32,
    total: Usage,
    children: Usage,
}

impl Deaths {
    /// Holds back the exit status of a restartable program that died of `SIGKILL` on its node. The whole node may
    /// be shutting down, in which case the program should be restarted instead. Returns `true` if the status was
    /// held back.
    fn defers_exit(&self, exit: Exit) -> bool {
        let first = self
            .guests
            .deputies()
            .get(exit.pid)
            .filter(|deputy| exit.status == libc::SIGKILL && deputy.job == exit.pid);
        first.is_some_and(|first| {
            // The parent of a spread job's worker may ignore `SIGKILL`, so a loss must not pass for that.
            (first.job_record.supervisor.is_some() || self.guests.is_recoverable(&first.job_record))
                && first
                    .job_record
                    .recovery
                    .killed
                    .lock()
                    .replace((exit, Instant::now() + KILL_TIME.get()))
                    .is_none()
        })
    }

    pub(crate) fn handle_exit(&self, exit: Exit) -> Result<(), SessionError> {
        let result = self.queue_exit(exit);
        self.guests.channels().send_queued();
        self.finish_queued_exits();
        result
    }

    /// Handles a guest's exit, and leaves the messages to deputies [queued](crate::session::guests::channels::Channels::queue).
    pub(crate) fn queue_exit(&self, exit: Exit) -> Result<(), SessionError> {
        PausePoint::AgentExit.reach();
        if self.guests.streams().defer_exit(exit) || self.defers_exit(exit) {
            return Ok(());
        }

        let Exit { pid, status, usage } = exit;
        let Some(deputy) = self.guests.deputy(pid) else {
            // The deputy is already gone, but its parent may be waiting for the resource usage.
            if let Some(Killed { parent, children }) = self.killed.take(pid) {
                self.send_usage(parent, pid, usage, &children)?;
            }
            self.drains().exited(&self.link, self.export.files(), pid, status);
            return Ok(());
        };
        if let Err(rejection) = deputy
            .life
            .try_record(LifeEvent::Exited(self.link.number(), status))
        {
            debug!(%pid, ?rejection, "the exit of a copy on {} does not count", self.link.name());
            return Ok(());
        }

        let (mut total, children) = {
            let mut own = deputy.status.lock();
            own.program.write_guard = None;
            (own.usage.earlier, own.usage.children)
        };

        total.add(&usage);
        // The deputy's own exit may have been recorded just now.
        self.killed.take(pid);
        deputy.job_record.add_usage(&usage);
        self.reports.log().exited(&deputy, status, &usage);
        if let Some(parent) = deputy.parent
            && self.send_usage(parent, pid, total, &children)?
        {
            self.guests.exiting().expect_exit(parent, pid);
            if !deputy.job_record.is_repeatable_step() {
                self.guests.exiting().publish();
            }
        } else if let Some(supervisor) = deputy
            .job_record
            .supervisor
            .as_ref()
            .filter(|_| pid != deputy.job)
        {
            // This may be the job's last guest.
            supervisor.flush();
        }

        let supervisor = deputy
            .job_record
            .supervisor
            .as_ref()
            .filter(|_| pid == deputy.job);
        if let Some(supervisor) = supervisor {
            supervisor.report_usage(&deputy, &usage, &children);
        }

        // The deputy gets its status even if the link has failed.
        self.guests
            .end_on_error(name_refusals(self.guests.notices(), &deputy, status));
        // Release the guest's streams before its exit becomes visible.
        self.guests.streams().left(pid);
        self.export.files().open_files.close_shared_files(|| {
            self.guests
                .deputies()
                .all()
                .iter()
                .all(|other| other.phase().is_ending())
        });
        self.drains().reassign_files(&deputy);
        // The deputy may have been killed just now.
        self.drains().exited(&self.link, self.export.files(), pid, status);
        if pid == deputy.job {
            self.outages.renew_for(pid);
            self.guests.end_on_error(self.delay_exit(&deputy));
        }
        let may_have_hint = pid == deputy.job && self.finish_advice(&deputy);
        if deputy.copies().is_some() {
            return self.dismiss_after_copies(&deputy, status);
        }
        if may_have_hint || pid == deputy.job && deputy.job_record.server_use.get().is_some() {
            self.dismiss_after_notices(&deputy, status);
            return Ok(());
        }
        if supervisor.is_none() {
            return dismiss(self.guests.channels(), &deputy, status);
        }

        // The session's end waits for this as for a file request.
        self.guests.serving().begin();
        self.queued_exits.lock().push(QueuedExit {
            deputy,
            status,
            total,
            children,
        });
        Ok(())
    }

    /// Keeps a job from ending before home's clock has passed the times of its files. The next edit would look older than those.
    fn delay_exit(&self, first: &Arc<DeputyEntry>) -> Result<(), SessionError> {
        let time = self.export.latest_time() + Duration::from_nanos(1);
        if file_clock::reach(time) {
            return Ok(());
        }

        let is_coarse = file_clock::read().is_coarse;
        self.guests
            .channels()
            .tell(first, &ToDeputy::AwaitClock { time, is_coarse })
    }

    /// Returns whether the job of an exiting `first` process may get a hint.
    fn finish_advice(&self, first: &DeputyEntry) -> bool {
        let job = &first.job_record;
        job.adviser.get().is_some_and(|adviser| {
            let round_trip = self.link.writer().status().and_then(|status| status.round_trip);
            let (_, lowest) = round_trip.unwrap_or_default();
            let is_running = |other: &Arc<DeputyEntry>| {
                let is_neighbour = job
                    .project
                    .get()
                    .is_some_and(|it| other.job_record.project.get() == Some(it));
                (other.job == job.pid || is_neighbour) && !other.phase().is_ending()
            };
            adviser.finish(job, lowest, || {
                self.guests.deputies().all().iter().any(is_running)
            })
        })
    }

    /// Lets a job exit after its closing notices. Finding those can take long, so a thread does that.
    fn dismiss_after_notices(&self, first: &Arc<DeputyEntry>, status: i32) {
        let (guests, deputy) = (Arc::clone(&self.guests), Arc::clone(first));
        let finish = move || {
            let channels = guests.channels();
            for text in deputy.job_record.closing_notices(|_| true) {
                guests.end_on_error(channels.tell(&deputy, &ToDeputy::Notice(text)));
            }
            guests.end_on_error(dismiss(channels, &deputy, status));
            channels.send_queued();
            guests.serving().finish();
        };

        // The session's end waits for this as for a file request.
        self.guests.serving().begin();
        if let Err(error) = small_thread("notices").spawn(finish.clone()) {
            debug!("no thread for a job's notices: {error}");
            finish();
        }
    }

    /// Reports the queued exits to the supervisors, and then lets their deputies exit.
    pub(crate) fn finish_queued_exits(&self) {
        let queued = std::mem::take(&mut *self.queued_exits.lock());
        for exit in queued {
            if let Some(supervisor) = &exit.deputy.job_record.supervisor {
                supervisor.charge(exit.deputy.pid, exit.total, &exit.children);
            }
            self.guests
                .end_on_error(dismiss(self.guests.channels(), &exit.deputy, exit.status));
            self.guests.channels().send_queued();
            self.guests.serving().finish();
        }
    }

    /// Sends the resource usage of the exiting guest `pid` to its parent's deputy. The parent may run on any
    /// node. Returns `true` only if the parent runs on the same node as `pid`.
    fn send_usage(
        &self,
        parent: Pid,
        pid: Pid,
        mut usage: Usage,
        children: &Usage,
    ) -> Result<bool, SessionError> {
        usage.add(children);
        let tell = |guests: &Guests, parent: &Arc<DeputyEntry>| {
            parent.status.lock().usage.child_exited(pid, usage);
            guests
                .channels()
                .queue_message(parent, 0, &ToDeputy::ChildUsage { pid, usage })
        };
        if let Some(parent) = self.guests.deputy(parent) {
            return tell(&self.guests, &parent).map(|()| true);
        }

        if let Some(Located {
            deputy: parent,
            session: peer,
        }) = self.peers.find_guest(parent)
            && let Err(error) = tell(&peer.guests, &parent).map(|()| peer.guests.channels().send_queued())
        {
            // The error concerns the other session and must not end this one.
            debug!("node {}: {error}", peer.link.name());
        }
        Ok(false)
    }

    /// Tells `parent` if it would wait in vain for the resource usage of its killed child `pid`.
    pub(crate) fn check_usage(&self, parent: &Arc<DeputyEntry>, pid: Pid) -> Result<(), SessionError> {
        // The parent's guest could not get its result anyway.
        if !self.outages.contact().is_connected() {
            return Ok(());
        }

        let owes = |peer: &PartRef<Self>| {
            (peer.guests.deputy(pid).is_some() || peer.killed.contains(pid))
                && !peer.guests.is_over()
                && !peer.outages.contact().is_unreachable()
        };
        let Some(debtor) = self.peers.all().into_iter().find(owes) else {
            return self.guests.channels().tell(parent, &ToDeputy::NoUsage(pid));
        };

        // The guest may never have reached the node. If the query fails, the parent repeats it.
        let (channels, ending, parent) = (
            self.guests.channels().clone(),
            Arc::clone(self.guests.ending()),
            Arc::clone(parent),
        );
        debtor.ask_guests(&debtor.downgrade(), move |_, guests| {
            if guests.is_some_and(|guests| !guests.contains(&pid)) {
                ending.end_on_error(channels.tell(&parent, &ToDeputy::NoUsage(pid)));
            }
        });
        Ok(())
    }

    /// Makes a deputy reap a child that its guest has already waited for on the node.
    pub(crate) fn reap(&self, parent: Pid, pid: Pid) -> Result<(), SessionError> {
        let Some(deputy) = self.guests.deputies().get(parent) else {
            return Ok(());
        };
        deputy.status.lock().usage.child_reaped(pid);
        self.guests.exiting().expect_reap(parent, pid);
        if !deputy.job_record.is_repeatable_step() {
            self.guests.exiting().publish();
        }
        self.guests
            .channels()
            .queue_message(&deputy, 0, &ToDeputy::Reap { pid })
    }

    pub(crate) fn unfork(&self, parent: Pid, pid: Pid) -> Result<(), SessionError> {
        let Some(child) = self.guests.deputy(pid) else {
            return Ok(());
        };

        if child.forked_by != Some(parent) {
            return Err(SessionError::Violation(format!(
                "{pid} was not created by {parent}"
            )));
        }

        child.life.record(LifeEvent::ForkCancelled);
        // A sibling's parent may not be a deputy, in which case the child can only be killed.
        let keeper = child.parent.unwrap_or(parent);
        match self
            .guests
            .deputy(keeper)
            .filter(|keeper| !keeper.phase().is_ending())
        {
            // Keep the child's channel open until it is gone. Otherwise it would exit on its own, visibly.
            Some(keeper) => self.guests.channels().tell(&keeper, &ToDeputy::Unfork { pid }),
            // No parent remains that could observe the exit.
            None => {
                self.unregister(pid);
                Ok(())
            }
        }
    }
}

/// Makes a deputy exit like its guest.
pub(super) fn dismiss(
    channels: &Channels,
    deputy: &Arc<DeputyEntry>,
    status: i32,
) -> Result<(), SessionError> {
    debug_assert!(
        !matches!(deputy.phase(), Phase::Starting | Phase::Running),
        "a deputy must not exit before its guest"
    );

    deputy.open_exit_gate();

    let job = &deputy.job_record;
    let lost = job.lost_with.get().filter(|_| status == 0);
    let lost = lost.map(|node| afield_proto::text::lost_workers(&format!("node {node}")));
    if let Some(text) = lost.or_else(|| job.cut_short.get().cloned())
        && deputy.pid == deputy.job
    {
        let status = libc::W_EXITCODE(afield_home_sys::process::EXIT_OWN_FAILURE.into(), 0);
        channels.tell(deputy, &ToDeputy::Notice(text))?;
        return channels.tell(deputy, &ToDeputy::Exit { status });
    }
    channels.queue_message(deputy, 0, &ToDeputy::Exit { status })
}
