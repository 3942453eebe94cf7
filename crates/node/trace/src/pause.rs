//! Pauses guests without a job-control stop, for example for `afield freeze` or under memory pressure.
//!
//! A paused guest can still migrate. If a guest is paused during `fork`, its child is paused too.

use afield_image::Swap;

use super::Tracer;

/// Maximum number of home's pause requests that can apply to one guest at once.
const PAUSES_MAX: usize = 64;

/// A reason for keeping a guest paused. Several can apply at once, and the guest resumes when none is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pause {
    /// Home has asked for the guest to be paused. The value identifies this pause, so that home can end it
    /// later.
    Home(u64),
    /// The guests use more memory than the node can spare.
    Memory,
}

impl Tracer {
    /// Stops the threads of the given guests until [`unpause`](Self::unpause) is called with the same reason.
    pub fn pause(&mut self, why: Pause, pids: &[u32]) {
        for &pid in pids {
            if let Some(process) = self.processes.get_mut(&pid)
                && process.executed
                && !process.pauses.contains(&why)
                && (process.pauses.len() < PAUSES_MAX || why == Pause::Memory)
            {
                process.pauses.push(why);
                self.pausing.insert(pid);
            }
        }
        self.check_pausing();
    }

    /// Resumes the guests that were paused for reason `why`. A guest stays paused if another reason still
    /// applies.
    pub fn unpause(&mut self, why: Pause) {
        for process in self.processes.values_mut() {
            process.pauses.retain(|other| *other != why);
        }
        self.resume_parked(None);
    }

    pub(super) fn is_paused(&self, pid: u32) -> bool {
        self.processes
            .get(&pid)
            .is_some_and(|process| !process.pauses.is_empty())
    }

    /// Stops the threads of guests that were marked as paused but are still running. A `vfork` child keeps
    /// running until it executes a program or exits.
    pub(super) fn check_pausing(&mut self) {
        for pid in std::mem::take(&mut self.pausing) {
            if self.is_vfork_child(pid) {
                self.pausing.insert(pid);
            } else if self.is_paused(pid) {
                self.stop(pid, None);
            }
        }
    }

    /// Frees a guest's memory on the node. Home must already have saved that memory to disk, and the guest
    /// must be stopped and checkpointed.
    pub fn release_memory(&mut self, pid: u32, swap: &Swap) -> Result<(), String> {
        let released = self.mount.guests.inject(pid, || swap.release());
        released.map_err(|error| error.to_string())
    }
}
