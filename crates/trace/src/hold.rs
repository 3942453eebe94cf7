//! Keeping guests from computing: one while its deputy is stopped, all while home cannot be reached.
//!
//! A stop signal with default action never stops a guest natively. The tracer holds the guest and asks the deputy to stop itself (`stop`), so
//! home's kernel decides (orphaned groups) and the shell sees the right status. When a deputy is stopped from outside, the agent notices and
//! holds the guest until the deputy runs again.
//!
//! While the link has no connection, running threads are stopped. Sleeping threads stay asleep, because some calls end with `EINTR` when their
//! thread is stopped; they are stopped when they wake up.

use std::time::Duration;

use super::{Journey, Resume, Tracer};
use crate::sys::process;

/// How often is looked for threads that have woken up while all guests are frozen.
pub(super) const FROZEN_LOOK: Duration = Duration::from_millis(20);

impl Tracer {
    /// The guest must not compute until it is released.
    pub(super) fn hold(&mut self, pid: u32) {
        if let Some(process) = self.unborn.get_mut(&pid) {
            process.held = true;
        }
        let Some(process) = self.processes.get_mut(&pid) else {
            return;
        };
        if std::mem::replace(&mut process.held, true) {
            return;
        }
        let threads: Vec<i32> = {
            let register = self.mount.guests.lock();
            register
                .process(pid)
                .map(|process| process.threads.clone())
                .unwrap_or_default()
        };
        for tid in threads {
            self.interrupt(tid);
        }
    }

    /// The guest may compute again.
    pub(super) fn release(&mut self, pid: u32) {
        if let Some(process) = self.unborn.get_mut(&pid) {
            process.held = false;
        }
        let Some(process) = self.processes.get_mut(&pid) else {
            return;
        };
        process.held = false;
        self.resume_parked(Some(pid));
    }

    /// No guest must compute until all are thawed.
    pub(super) fn freeze(&mut self) {
        self.frozen = true;
        self.check_frozen();
    }

    /// Guests may compute again, but for those that are held.
    pub(super) fn thaw(&mut self) {
        self.frozen = false;
        self.resume_parked(None);
    }

    /// The kernel has been told of changed files.
    pub(super) fn unhush(&mut self) {
        self.hushed = false;
        self.resume_parked(None);
    }

    /// While all are frozen: stops threads that run. One that sleeps is left alone, because some calls end with `EINTR` when
    /// they are stopped; it burns nothing, and is stopped when it wakes up. One that goes to sleep at this moment makes its call again.
    pub(super) fn check_frozen(&mut self) {
        if !self.frozen {
            return;
        }
        let threads = self.threads.iter();
        let running =
            threads.filter(|(tid, thread)| thread.parked.is_none() && process::state(**tid) == Some(b'R'));
        let running: Vec<i32> = running.map(|(tid, _)| *tid).collect();
        for tid in running {
            self.disturb(tid);
        }
    }

    /// Whether a thread stays parked wherever it stops.
    pub(super) fn is_kept(&self, tid: i32) -> bool {
        let process = self
            .threads
            .get(&tid)
            .and_then(|thread| self.processes.get(&thread.pid));
        process.is_some_and(|process| match process.journey {
            // To be captured, a held thread has to advance to the point just before its program's next instruction.
            Journey::None => process.held && !self.stays(tid),
            Journey::Coming => false,
            Journey::Departing | Journey::Left | Journey::Making => true,
        })
    }

    pub(super) fn resume_parked(&mut self, pid: Option<u32>) {
        if self.frozen || self.hushed {
            return;
        }
        let parked: Vec<(i32, Resume, bool)> = self
            .threads
            .iter_mut()
            .filter(|(_, thread)| pid.is_none_or(|pid| thread.pid == pid))
            .filter_map(|(tid, thread)| Some((*tid, thread.parked.take()?, thread.calm)))
            .collect();
        for (tid, how, calm) in parked {
            // Those that are to be still stay where they are, but for who was stopped in the middle of something: nobody could use him there.
            self.go_on_from(tid, how, calm);
        }
    }
}
