//! Pauses a guest while its deputy is stopped, and pauses all guests while home is unreachable.
//!
//! A guest never enters a real group stop. For a stop signal with default action, the node pauses the guest
//! with ptrace and asks the deputy to stop itself. That way, home's kernel applies the rules for orphaned
//! process groups, and the shell sees the right status.
//!
//! While home is unreachable, sleeping threads are stopped only once they wake, because a stop makes some
//! calls fail with `EINTR`.

use std::time::Duration;

use afield_guests::sys::process;

use super::{MigrationState, Resume, Tracer};

/// Interval between checks for guest threads that have woken up while home is unreachable. The node stops
/// such threads, because guests must not run during an outage.
pub(super) const FROZEN_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Tracer {
    /// Stops all threads of a guest because job control has stopped its deputy. They stay stopped until
    /// `release` is called.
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

    /// Resumes a guest that `hold` stopped for job control, now that its deputy has been continued.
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

    /// Pauses all guests until `thaw` is called.
    pub(super) fn freeze(&mut self) {
        self.frozen = true;
        self.check_frozen();
    }

    /// Resumes guests now that home is reachable again. A guest stays stopped if another reason applies, such
    /// as job control.
    pub(super) fn thaw(&mut self) {
        self.frozen = false;
        self.resume_parked(None);
    }

    /// Resumes the threads that were kept stopped while the kernel's file caches were invalidated.
    pub(super) fn end_invalidation(&mut self) {
        self.is_invalidating = false;
        self.resume_parked(None);
    }

    /// Stops all running guest threads if home is unreachable.
    ///
    /// Sleeping threads are left alone: they use no CPU, and stopping them would make some system calls fail
    /// with `EINTR`. If a thread is stopped just as it goes to sleep, its system call is restarted.
    pub(super) fn check_frozen(&mut self) {
        if !self.frozen {
            return;
        }
        let threads = self.threads.iter();
        let running =
            threads.filter(|(tid, thread)| thread.parked.is_none() && process::state(**tid) == Some(b'R'));
        let running: Vec<i32> = running.map(|(tid, _)| *tid).collect();
        for tid in running {
            self.request_hidden_stop(tid);
        }
    }

    /// Returns whether job control or migration forbids resuming thread `tid` from its ptrace stop.
    pub(super) fn is_kept(&self, tid: i32) -> bool {
        let process = self
            .threads
            .get(&tid)
            .and_then(|thread| self.processes.get(&thread.pid));
        process.is_some_and(|process| match process.migration {
            // To be captured, a held thread has to advance to the point just before its program's next instruction.
            MigrationState::None => process.held && !self.must_stay_stopped(tid),
            MigrationState::Arriving => false,
            MigrationState::Departing | MigrationState::Left | MigrationState::Restoring => true,
        })
    }

    pub(super) fn resume_parked(&mut self, pid: Option<u32>) {
        if self.frozen || self.is_invalidating {
            return;
        }
        let parked: Vec<(i32, Resume, bool)> = self
            .threads
            .iter_mut()
            .filter(|(_, thread)| pid.is_none_or(|pid| thread.pid == pid))
            .filter_map(|(tid, thread)| Some((*tid, thread.parked.take()?, thread.at_safe_point)))
            .collect();
        for (tid, how, calm) in parked {
            // Quiesced threads stay stopped, except that a thread stopped mid-operation first runs to a safe
            // point.
            self.resume_or_park_at(tid, how, calm);
        }
    }
}
