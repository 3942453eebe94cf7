//! The phase between the death of a deputy and that of its guest.
//!
//! Writes that have succeeded for the program may still be on their way. So home holds the process's locks, and hides its
//! death from the parent, until the node reports the exit, which follows those writes. That may take any time while there
//! is progress. Otherwise home *fences* the guest: it refuses all further changes, and only then releases the process.

use std::time::Duration;

use crate::home::{CHECK_GAP_MAX, DEBT_TIME_MAX};

/// How long a drain may make no progress. A node's frames can wait this long for another deputy.
pub const STALL_TIME_MAX: Duration = DEBT_TIME_MAX;

/// Home's observations of a draining process.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    pub now: Duration,
    /// False once an outage is longer than a routine reconnection.
    pub is_reachable: bool,
    /// The number of frames that home has taken from the node.
    pub frames: u64,
    /// The number of changes that have arrived from the job's killed guests.
    pub changes: u64,
    /// Whether home is executing one of the guest's changes, which a fence does not stop.
    pub is_changing: bool,
    /// Whether this is a job's first process, and others that were killed with it can still change files. A parent that
    /// kills the group can wait only for the first.
    pub awaits_relatives: bool,
}

/// After a step, the caller checks again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Refuse the guest's changes until the node confirms its end.
    Fence { is_stalled: bool },
    /// Release the locks, and let the parent see the death. Unless the guest has exited, home closes its files.
    Release { has_exited: bool },
}

#[derive(Debug, Default)]
pub(crate) struct Drain {
    /// Whether home has read all that the node had sent before it learned of the death.
    pub has_caught_up: bool,
    pub has_exited: bool,
    /// Whether no exit will be reported, or the user has ended the wait.
    pub is_abandoned: bool,
    pub is_fenced: bool,
    last: Option<Check>,
    stall: Duration,
}

impl Drain {
    pub fn check(&mut self, check: Check) -> Option<Step> {
        let last = self.last.replace(check).unwrap_or(check);
        // Other jobs' frames count only while the guest's may be queued behind them.
        let has_advanced =
            check.changes != last.changes || !self.has_caught_up && check.frames != last.frames;
        self.stall = match has_advanced && !self.is_fenced {
            true => Duration::ZERO,
            false => self.stall + check.now.saturating_sub(last.now).min(CHECK_GAP_MAX),
        };
        let (is_stalled, has_exited) = (self.stall >= STALL_TIME_MAX, self.has_exited);

        if has_exited || self.is_fenced {
            let is_complete = !check.is_changing && !check.awaits_relatives;
            return (is_complete || is_stalled).then_some(Step::Release { has_exited });
        }
        if check.is_reachable && !is_stalled && !self.is_abandoned {
            return None;
        }

        // A change may begin just before the fence.
        (self.is_fenced, self.stall) = (true, Duration::ZERO);
        Some(Step::Fence { is_stalled })
    }
}
