//! Decides which sessions a shutdown of home leaves running on their nodes.
//!
//! A shutdown sends `SIGTERM` to the agent, the deputies and ssh at once. Jobs that can act without home outlast that only if the node
//! hears nothing more: neither their signals, nor that their terminals and pipes have closed. But their daemons can remove their locks
//! only over a link. So a session that has work is left as a whole, since the work may need the daemons, and an idle one reconnects.
//!
//! An idle session logs in again for up to five seconds. Jobs of a session with work still end if their own `SIGTERM`
//! reaches the node before the agent gets one, or if the link stays up and does not use ssh.

use std::sync::atomic::{AtomicBool, Ordering};

use afield_home_sys::signals;
use afield_link::undelivered::LISTED_MAX;
use afield_linux::Pid;
use afield_proto::place::Place;
use afield_sync::Mutex;

use super::Outages;
use crate::process::deputies::DeputyEntry;

#[derive(Debug, Default)]
pub(super) struct Survival {
    /// The deputies of the jobs that have only waiting daemons and shells, as the node has last reported.
    idle: Mutex<Vec<Pid>>,
    /// Whether the shutdown has signalled another job.
    has_signalled_work: AtomicBool,
}

impl Outages {
    /// Returns whether the session's jobs would continue after a restart of home.
    pub(crate) fn can_have_orphans(&self) -> bool {
        let resources = self.export.resources();
        self.link.writer().status().is_some()
            && (resources.network || !resources.writable_directories().is_empty())
    }

    pub(crate) fn set_idle_jobs(&self, mut deputies: Vec<Pid>) {
        deputies.truncate(LISTED_MAX);
        self.survival.idle.lock().clone_from(&deputies);
        tracing::debug!(
            "idle jobs: {}",
            Vec::from_iter(deputies.iter().map(Pid::to_string)).join(" ")
        );
    }

    fn has_work(&self) -> bool {
        let (deputies, idle) = (self.guests.all_deputies(), self.survival.idle.lock().clone());
        deputies
            .iter()
            .any(|it| !it.phase().is_ending() && !idle.contains(&it.pid))
    }

    /// Returns whether a signal is part of a shutdown, in which the agent itself ends the job or leaves it.
    pub(crate) fn withholds(&self, deputy: &DeputyEntry, signal: i32) -> bool {
        // The agent never takes its own signal from the queue.
        let is_withheld = [libc::SIGTERM, libc::SIGHUP].contains(&signal)
            && signals::is_pending(libc::SIGTERM)
            && self.export.resources().is_contained
            && self.can_have_orphans();

        if is_withheld && !self.survival.idle.lock().contains(&deputy.pid) {
            self.survival.has_signalled_work.store(true, Ordering::Relaxed);
        }
        is_withheld
    }

    /// Returns whether the exiting agent leaves the session's jobs running. If so, the link is down.
    pub(crate) fn leave_work_running(&self) -> bool {
        let Some(link) = self.link.writer().carrier().filter(|_| self.can_have_orphans()) else {
            return false;
        };

        // The result must not depend on whether the shutdown has reached ssh yet.
        let is_ssh = || {
            matches!(
                self.guests.peers().place_of(self.link.number()),
                Some(Place::Ssh(..))
            )
        };
        if self.survival.has_signalled_work.load(Ordering::Relaxed) && is_ssh() {
            link.disconnect();
            return true;
        }

        let status = link.status();
        status.down.is_some()
            && !status.is_resting
            && (self.has_work() || !self.export.resources().is_contained)
    }
}
