//! The steps of one attempt to move a process, or a group that shares memory.
//!
//! Whatever can be refused comes before the first member's [`Step::Commit`], and is followed by a rollback. All members
//! finish each of those steps before the next begins, because one may need memory that is restored with another.

use std::time::Duration;

/// The driver's next action. A number selects a member of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Copy memory while the process runs.
    Precopy,
    /// Stop and capture all members.
    Stop,
    /// Wait before the next attempt to stop.
    Backoff,
    /// Hand the deputies over, and create the copies.
    Create,
    Copy,
    /// Make the copies ready to run. At home, this is a dry run.
    Complete,
    /// Acquire all that [`Step::Install`] needs.
    Secure,
    /// Give the process to the target. After a failure, it is intact at the source.
    Commit(usize),
    /// At home, turn the deputy into the process. After a failure, it is lost.
    Install(usize),
    /// End a member that has not arrived. It must not continue with a separate copy of the others' memory.
    Kill(usize),
    /// Start the members that have arrived.
    Run,
    /// Report the failure, before the process can act on it.
    GiveUp,
    /// Return the deputies to the source, and let the members continue there.
    Resume,
    /// Remove the copies. Before [`Step::Resume`], their deaths would make the deputies close files.
    Discard,
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// [`Step::Stop`] has stopped this many members.
    Stopped(usize),
    /// The process cannot be stopped yet, and keeps running.
    Busy,
    /// The pre-copied memory is unusable.
    Changed,
    /// The move is impossible or was cancelled.
    Refused,
}

/// Perform [`Move::step`] and call [`Move::advance`], until there is no step.
#[derive(Debug)]
pub struct Move {
    step: Option<Step>,
    members: usize,
    has_precopy: bool,
    has_failed: bool,
    step_begun: Duration,
    pause: Duration,
}

impl Move {
    pub fn new(precopies: bool, now: Duration) -> Self {
        Self {
            step: Some(if precopies { Step::Precopy } else { Step::Stop }),
            members: 0,
            has_precopy: precopies,
            has_failed: false,
            step_begun: now,
            pause: Duration::ZERO,
        }
    }

    pub fn step(&self) -> Option<Step> {
        self.step
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns for how long the process has been paused, apart from the short stops of a pre-copy.
    pub fn pause(&self) -> Duration {
        self.pause
    }

    /// Returns whether the step waits for an unreachable target, which it may only while the process runs.
    pub fn outlasts_outages(&self) -> bool {
        matches!(self.step, Some(Step::Precopy | Step::Backoff))
    }

    pub fn advance(&mut self, outcome: Outcome, now: Duration) {
        let begun = std::mem::replace(&mut self.step_begun, now);
        if !self.outlasts_outages() {
            self.pause += now.saturating_sub(begun);
        }

        let previous = self.step;
        self.step = self.step.and_then(|step| match outcome {
            Outcome::Done => self.after(step),
            // Shared memory is not tracked.
            Outcome::Stopped(2..) if self.has_precopy => self.after_failure(step, Outcome::Changed),
            Outcome::Stopped(members) => {
                self.members = members;
                self.after(step)
            }
            failure => self.after_failure(step, failure),
        });

        let is_committed = matches!(
            previous,
            Some(Step::Commit(1..) | Step::Install(_) | Step::Kill(_))
        );
        let proceeds = matches!(
            self.step,
            Some(Step::Commit(_) | Step::Install(_) | Step::Kill(_) | Step::Run)
        );
        debug_assert!(proceeds || !is_committed, "a committed move is rolled back");
        debug_assert!(
            self.step != Some(Step::Discard) || previous == Some(Step::Resume),
            "a copy is removed while it has the deputy"
        );
    }

    fn after(&self, step: Step) -> Option<Step> {
        Some(match step {
            Step::Precopy | Step::Backoff => Step::Stop,
            Step::Stop => Step::Create,
            Step::Create => Step::Copy,
            Step::Copy => Step::Complete,
            Step::Complete => Step::Secure,
            Step::Secure => Step::Commit(0),
            Step::Commit(member) => Step::Install(member),
            Step::Install(member) | Step::Kill(member) if member + 1 < self.members => {
                Step::Commit(member + 1)
            }
            Step::Install(_) | Step::Kill(_) => Step::Run,
            Step::Run => self.has_failed.then_some(Step::GiveUp)?,
            Step::GiveUp => Step::Resume,
            Step::Resume => Step::Discard,
            Step::Discard => (!self.has_failed).then_some(Step::Stop)?,
        })
    }

    fn after_failure(&mut self, step: Step, failure: Outcome) -> Option<Step> {
        let next = match (step, failure) {
            (Step::Kill(_) | Step::Run | Step::GiveUp | Step::Resume | Step::Discard, _) => {
                return self.after(step);
            }
            (Step::Commit(member @ 1..) | Step::Install(member), _) => Step::Kill(member),
            (Step::Stop, Outcome::Busy) if self.has_precopy => return Some(Step::Backoff),
            (_, Outcome::Changed) if self.has_precopy => {
                self.has_precopy = false;
                return Some(Step::Resume);
            }
            _ => Step::GiveUp,
        };

        self.has_failed = true;
        Some(next)
    }
}
