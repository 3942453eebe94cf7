//! A node's view of its copy of a process.

use crate::home::Stop;

/// Maximum number of home's pauses that can apply to one guest at once.
const PAUSES_MAX: usize = 64;

/// A reason for keeping a guest at a safe point. Several can apply at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pause {
    /// Home has frozen the guest. The value identifies this pause, so that home can end it.
    Home(u64),
    /// The guests use more memory than the node can spare.
    Memory,
    /// Home is away, and the lock that the job holds may pass to another process.
    Lease,
}

/// The reason for creating a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Start,
    Move,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    /// The process is being created. Its creator reports a failure.
    Expected(Origin),
    /// It has reached its first `execve`. If it dies in that call, only the tracer can report it.
    Executing(Origin),
    /// It is being restored from an image, or waits for the commit.
    Restoring,
    Running,
    /// It has been captured, and stays stopped until home decides.
    Captured,
    /// It now runs elsewhere.
    Left,
    /// The node has no such process.
    #[default]
    Absent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Executing,
    /// An `execve` has succeeded.
    Executed,
    /// A thread has dequeued a stop signal whose action is the default.
    StopSignal(Stop),
    Hold,
    Release,
    Captured,
    /// The move away has failed.
    Stay,
    /// The move away is committed.
    Departed,
    /// The move to this node has failed.
    Discard,
    /// The move to this node is committed.
    Run,
    Died,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Bring all threads to a ptrace stop.
    Interrupt,
    /// Resume the stopped threads that may run.
    Resume,
    Kill,
    /// Kill the process, and leave its deputy's descriptors open.
    Remove,
    /// Tell the creator that the first `execve` has succeeded.
    ReportStart,
    ReportFailedStart,
    ReportStop(Stop),
    ReportExit,
    /// Refuse the order to run, and report the process as killed: home has no other copy.
    ReportLoss,
    /// Release its files at home, without reporting an exit.
    CloseFiles,
}

#[derive(Debug, Default)]
pub struct Guest {
    stage: Stage,
    is_held: bool,
    pauses: Vec<Pause>,
}

impl Guest {
    pub fn new(stage: Stage) -> Self {
        Self {
            stage,
            ..Self::default()
        }
    }

    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns whether the process has run a guest's program on this node.
    pub fn has_started(&self) -> bool {
        matches!(self.stage, Stage::Running | Stage::Captured | Stage::Left)
    }

    pub fn is_moving(&self) -> bool {
        !matches!(
            self.stage,
            Stage::Running | Stage::Expected(Origin::Start) | Stage::Executing(Origin::Start)
        )
    }

    /// Returns whether job control has stopped the guest.
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    pub fn is_paused(&self) -> bool {
        !self.pauses.is_empty()
    }

    /// Returns whether a thread may leave its ptrace stop. To be captured, a held one must advance to a safe point.
    pub fn may_resume(&self, seeks_safe_point: bool) -> bool {
        match self.stage {
            Stage::Expected(Origin::Move) | Stage::Executing(Origin::Move) => true,
            Stage::Restoring | Stage::Captured | Stage::Left => false,
            _ => !self.is_held || seeks_safe_point,
        }
    }

    /// Records that `parent` has forked this guest.
    pub fn inherit(&mut self, parent: &Self) {
        self.stage = Stage::Running;
        self.pauses.clone_from(&parent.pauses);
    }

    /// Returns whether the reason is new, so that the threads have to be interrupted.
    pub fn pause(&mut self, why: Pause) -> bool {
        let is_new = self.has_started()
            && !self.pauses.contains(&why)
            && (self.pauses.len() < PAUSES_MAX || !matches!(why, Pause::Home(_)));
        self.pauses.extend(is_new.then_some(why));
        is_new
    }

    pub fn unpause(&mut self, why: Pause) {
        self.pauses.retain(|other| *other != why);
    }

    /// An event that does not fit the stage is late, and changes nothing.
    pub fn handle(&mut self, event: Event) -> Vec<Effect> {
        use Effect::*;
        use Stage::*;

        let (stage, effects): (_, &[_]) = match (self.stage, event) {
            (Absent, Event::Executing) => (Absent, &[ReportFailedStart]),
            (Absent, Event::Run) => (Absent, &[ReportLoss]),
            (Absent, _) => (Absent, &[]),
            (_, Event::Hold | Event::Release | Event::StopSignal(_)) => return self.control(event),

            (Expected(origin), Event::Executing) => (Executing(origin), &[]),
            (Expected(origin) | Executing(origin), Event::Executed) => match origin {
                Origin::Start => (Running, &[ReportStart]),
                Origin::Move => (Restoring, &[ReportStart]),
            },

            (Running, Event::Captured) => (Captured, &[]),
            // The kernel checks for a syscall restart when a thread leaves an interrupt stop.
            (Captured, Event::Stay) | (Restoring, Event::Run) => (Running, &[Interrupt, Resume]),
            (Captured, Event::Departed) => (Left, &[Remove]),
            (Expected(Origin::Move) | Executing(Origin::Move) | Restoring, Event::Discard) => {
                (self.stage, &[Kill])
            }

            (Executing(_), Event::Died) => (Absent, &[ReportFailedStart]),
            (Running | Captured, Event::Died) => (Absent, &[ReportExit]),
            (Left, Event::Died) => (Absent, &[CloseFiles]),
            (Expected(_) | Restoring, Event::Died) => (Absent, &[]),
            (stage, _) => (stage, &[]),
        };

        debug_assert!(
            self.stage != Left || matches!(stage, Left | Absent),
            "a process that has left runs in two places"
        );
        debug_assert!(
            stage == Running || !effects.contains(&Resume),
            "a copy resumes before home has decided"
        );
        self.stage = stage;
        effects.to_vec()
    }

    fn control(&mut self, event: Event) -> Vec<Effect> {
        let was_held = std::mem::replace(&mut self.is_held, event != Event::Release);
        match (event, was_held) {
            (Event::Release, _) => vec![Effect::Resume],
            (Event::Hold, false) => vec![Effect::Interrupt],
            (Event::StopSignal(stop), false) => vec![Effect::Interrupt, Effect::ReportStop(stop)],
            // The signal may be newer than the stop for which the guest is held, and only the deputy can tell.
            (Event::StopSignal(stop), true) if stop.is_relayed => vec![Effect::ReportStop(stop)],
            // Several threads can each dequeue a stop signal before they are interrupted. One `SIGCONT` ends them all.
            _ => Vec::new(),
        }
    }
}
