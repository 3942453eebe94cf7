//! Home's view of a process that has a deputy.
//!
//! At any time, at most one node *owns* the process. Only its reports count, and [`Event::Commit`] alone changes it.

use std::time::Duration;

use crate::drain::{Check, Drain, Step};
use crate::job_control::JobControl;

/// How long a deputy may leave a request unanswered for which other processes wait.
pub const DEBT_TIME_MAX: Duration = Duration::from_mins(1);

/// A longer gap between two checks means that home was suspended or blocked, which counts against no process.
pub(crate) const CHECK_GAP_MAX: Duration = Duration::from_secs(1);

/// Limit on the messages for a paused guest, beyond which signals are dropped. It can stay on disk for days.
const BUFFERED_MAX: usize = 1 << 16;

/// The number of a session with a node.
pub type NodeId = u64;

/// Whether a process has started, and how it has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The node has yet to execute the program or to resume the process.
    Starting,
    Running,
    /// The node could not execute the job's program.
    NotStarted,
    /// The deputy was created for a `fork` that was then cancelled.
    ForkCancelled,
    /// The guest has exited with this `waitpid` status.
    Exited(i32),
    /// The session has ended before the guest.
    Dismissed {
        had_started: bool,
    },
    /// The deputy is dead, and home [waits for the guest's last writes](crate::drain).
    Draining {
        had_started: bool,
    },
    /// The drain is over.
    Killed {
        had_started: bool,
    },
    /// The guest continues at home as a native process.
    Home,
}

impl Phase {
    /// Returns whether the node has answered the request to start the guest.
    pub fn has_started(self) -> bool {
        match self {
            Self::Dismissed { had_started }
            | Self::Draining { had_started }
            | Self::Killed { had_started } => had_started,
            _ => self != Self::Starting,
        }
    }

    /// Returns whether the deputy is expected to exit. Only an unexpected exit kills the guest.
    pub fn is_ending(self) -> bool {
        matches!(
            self,
            Self::NotStarted | Self::ForkCancelled | Self::Exited(_) | Self::Dismissed { .. }
        )
    }

    /// Returns whether process listings omit the deputy.
    pub fn is_hidden(self) -> bool {
        self == Self::ForkCancelled
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Location {
    /// No node has the process yet, or it has come home.
    Home,
    Node(NodeId),
    /// The guest is stopped for a move or a checkpoint, or is on disk.
    Paused(NodeId),
    /// The deputy serves the target of a move, which is home if `to` is `None`.
    HandedOver {
        from: NodeId,
        to: Option<NodeId>,
    },
    /// The move home is committed, and the deputy is becoming the process.
    Landing {
        from: NodeId,
    },
}

/// The kind of a deputy's message to its guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    /// `SIGCONT`
    Continue,
    Signal,
    Readiness,
}

/// An order to a deputy to stop itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stop {
    pub signal: u32,
    /// The signal came from the deputy, which can therefore tell whether `SIGCONT` has followed it.
    pub is_relayed: bool,
}

#[derive(Debug)]
pub enum Event<M> {
    /// A session has taken the new deputy.
    Assigned(NodeId),
    Started,
    StartFailed,
    ForkCancelled,
    /// A node reports an exit status. Unless this is rejected, the caller passes it to the deputy.
    Exited(NodeId, i32),
    /// Unless this is rejected, the caller tells the deputy that its guest is lost.
    SessionEnded(NodeId),
    /// The deputy has died, or home has cut it off.
    DeputyGone,
    /// A session has found the deputy dead. Unless this is rejected, it calls [`Life::check_drain`] until the release.
    Killed(NodeId),
    /// Whether the node still had the guest when it answered a query that followed [`Effect::Kill`].
    Listed(bool),
    /// The user has ended the wait for the draining guest.
    Abandoned,

    Message(MessageKind, M),
    /// The guest has received a stop signal whose action is the default.
    StopSignal(NodeId, Stop),
    /// The deputy has come to the end of one [`Effect::StopDeputy`].
    Continued,
    /// A session has read the deputy's state from the kernel.
    Observed {
        node: NodeId,
        is_stopped: bool,
    },
    /// A periodic report of the oldest request to the deputy for which other processes wait.
    Owes {
        oldest: Option<u64>,
        now: Duration,
    },
    /// A move begins or ceases to need the deputy's answers.
    Needed(bool),

    /// The node is about to capture the guest.
    Pause,
    /// The target is about to create its copy. `None` is home.
    HandOver(Option<NodeId>),
    Commit,
    /// The deputy has become the process, and all its messages have been read.
    Drained,
    /// The process is a native one again.
    Landed,
    /// The move has failed, or the checkpoint is complete.
    Resume,
    /// The paused guest's memory has gone to a file, or has come back.
    OnDisk(bool),
}

/// Effects must be performed in order, also across events.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<M> {
    /// Pass a message to the owner, or to the process that has landed.
    Deliver(M),
    /// Have the owner stop the guest.
    Hold,
    Release,
    /// Kill the copy in the session that has seen the deputy go.
    Kill,
    StopDeputy(Stop),
    /// Run the stopped deputy under ptrace.
    Trace,
    Untrace,
    /// End the job, because its deputy has exceeded [`DEBT_TIME_MAX`].
    FailJob,
}

/// Why an event has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    NotStarted,
    Ended,
    /// The process is not where the event presumes, or is at another step of a move.
    Elsewhere,
}

/// The state of one process. `M` is a message from its deputy to its guest.
#[derive(Debug)]
pub struct Life<M> {
    phase: Phase,
    location: Location,
    control: JobControl,
    drain: Drain,
    has_deputy: bool,
    is_on_disk: bool,
    /// The messages that wait for the end of a pause.
    buffered: Vec<M>,
}

impl<M> Default for Life<M> {
    fn default() -> Self {
        Self {
            phase: Phase::Starting,
            location: Location::Home,
            control: JobControl::RUNNING,
            drain: Drain::default(),
            has_deputy: true,
            is_on_disk: false,
            buffered: Vec::new(),
        }
    }
}

/// Queries.
impl<M> Life<M> {
    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn owner(&self) -> Option<NodeId> {
        match self.location {
            Location::Node(node) | Location::Paused(node) | Location::HandedOver { from: node, .. } => {
                Some(node)
            }
            Location::Home | Location::Landing { .. } => None,
        }
    }

    /// Returns the session that reads the deputy's messages. During a move home, the move reads them.
    pub fn listener(&self) -> Option<NodeId> {
        match self.location {
            Location::HandedOver { to, .. } => to,
            _ => self.owner(),
        }
    }

    pub fn is_paused(&self) -> bool {
        !matches!(self.location, Location::Home | Location::Node(_))
    }

    pub fn is_on_disk(&self) -> bool {
        self.is_on_disk
    }

    pub fn is_stopped(&self) -> bool {
        self.control.is_stopped()
    }

    /// Returns whether the guest is draining, and may send further changes that home will execute.
    pub fn awaits_writes(&self) -> bool {
        self.is_draining() && !self.drain.has_exited && !self.drain.is_fenced
    }

    /// Returns whether a drain has reached [`Step::Fence`].
    pub fn is_fenced(&self) -> bool {
        self.drain.is_fenced
    }

    fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. })
    }

    /// Returns whether an [`Event::Continued`] is outstanding.
    pub fn is_stop_requested(&self) -> bool {
        self.control.is_requested()
    }

    /// Returns whether the deputy has to answer even if it is stopped.
    pub fn is_needed(&self) -> bool {
        self.control.is_needed()
    }

    /// Returns whether the session `node` should report [`Event::Observed`].
    pub fn is_polled_by(&self, node: NodeId) -> bool {
        // A move home ceases to need the deputy when it attaches to it, which hides a stop.
        let is_seized = self.listener().is_none() && !self.control.is_needed_by_move;
        self.owner() == Some(node) && self.phase.has_started() && self.control.is_polled() && !is_seized
    }
}

/// Transitions.
impl<M> Life<M> {
    pub fn handle(&mut self, event: Event<M>) -> Result<Vec<Effect<M>>, Rejection> {
        let is_drained = matches!(event, Event::Drained);
        let may_change_owner = match event {
            Event::Assigned(_) | Event::Commit | Event::Landed => true,
            // A move home can fail after its commit.
            Event::Resume => matches!(self.location, Location::Landing { .. }),
            _ => false,
        };
        let (owner, before) = (self.owner(), (self.phase, self.location));

        let result = self.transition(event);
        debug_assert!(
            may_change_owner || self.owner() == owner,
            "a process changes its owner without a commit"
        );
        debug_assert!(
            result.is_ok() || (self.phase, self.location) == before,
            "a rejected event has had an effect"
        );
        let mut effects = Vec::from_iter(result?);

        if !self.control.is_needed() {
            effects.extend(self.control.untrace());
        }
        if let Location::Node(_) = self.location {
            effects.splice(..0, self.control.order());
        }
        if is_drained || !self.is_paused() {
            effects.extend(self.buffered.drain(..).map(Effect::Deliver));
        }
        Ok(effects)
    }

    /// Returns the next step of a drain, if one is due.
    pub fn check_drain(&mut self, check: Check) -> Option<Step> {
        let Phase::Draining { had_started } = self.phase else {
            return None;
        };

        let step = self.drain.check(check)?;
        debug_assert!(
            !self.awaits_writes(),
            "a drain ends while the guest can still change files"
        );
        if let Step::Release { .. } = step {
            self.phase = Phase::Killed { had_started };
        }
        Some(step)
    }

    fn transition(&mut self, event: Event<M>) -> Result<Option<Effect<M>>, Rejection> {
        match event {
            Event::Assigned(node) => self.location = Location::Node(node),
            // Its end may have been reported first.
            Event::Started | Event::StartFailed if self.phase != Phase::Starting => {}
            Event::Started => self.phase = Phase::Running,
            Event::StartFailed => self.phase = Phase::NotStarted,
            Event::ForkCancelled if self.is_draining() => self.drain.is_abandoned = true,
            Event::Exited(node, _) if self.is_draining() => {
                self.check_owner(node)?;
                self.drain.has_exited = true;
            }
            Event::ForkCancelled => self.phase = Phase::ForkCancelled,
            Event::Exited(node, status) => self.end(node, Phase::Exited(status))?,
            Event::SessionEnded(node) => {
                let had_started = self.phase.has_started();
                self.end(node, Phase::Dismissed { had_started })?;
            }
            Event::DeputyGone => {
                self.has_deputy = false;
                return Ok((!self.phase.is_ending()).then_some(Effect::Kill));
            }
            Event::Killed(_) if self.phase.is_ending() => return Err(Rejection::Ended),
            Event::Killed(node) => {
                let had_started = self.phase.has_started();
                self.end(node, Phase::Draining { had_started })?;
            }
            Event::Listed(true) => self.drain.has_caught_up = true,
            Event::Listed(false) | Event::Abandoned => self.drain.is_abandoned = true,

            Event::Message(kind, message) => return Ok(self.accept(kind, message)),
            Event::StopSignal(node, stop) => {
                self.check_owner(node)?;
                self.control.request();
                return Ok(Some(Effect::StopDeputy(stop)));
            }
            Event::Continued => self.control.continued(),
            Event::Observed { node, .. } if !self.is_polled_by(node) => {}
            Event::Observed { is_stopped, .. } => return Ok(self.control.observe(is_stopped)),
            Event::Owes { oldest, now } => return Ok(self.control.owe(oldest, now)),
            Event::Needed(true) => self.control.is_needed_by_move = true,
            Event::Needed(false) => {
                self.control.is_needed_by_move = false;
                return Ok(self.control.untrace());
            }

            Event::Pause => self.pause()?,
            Event::HandOver(to) => match self.location {
                Location::Paused(from) => self.location = Location::HandedOver { from, to },
                _ => return Err(Rejection::Elsewhere),
            },
            Event::Commit => self.commit()?,
            Event::Drained => {}
            Event::Landed => (self.phase, self.location) = (Phase::Home, Location::Home),
            Event::Resume => self.resume(),
            Event::OnDisk(is_on_disk) => self.is_on_disk = is_on_disk,
        }
        Ok(None)
    }

    fn check_owner(&self, node: NodeId) -> Result<(), Rejection> {
        (self.owner() == Some(node))
            .then_some(())
            .ok_or(Rejection::Elsewhere)
    }

    fn check_running(&self) -> Result<(), Rejection> {
        match self.phase {
            Phase::Running if self.has_deputy => Ok(()),
            Phase::Starting => Err(Rejection::NotStarted),
            _ => Err(Rejection::Ended),
        }
    }

    fn end(&mut self, node: NodeId, end: Phase) -> Result<(), Rejection> {
        self.check_owner(node)?;
        match self.phase {
            Phase::Starting | Phase::Running => self.phase = end,
            Phase::NotStarted | Phase::ForkCancelled => {}
            Phase::Exited(_)
            | Phase::Dismissed { .. }
            | Phase::Draining { .. }
            | Phase::Killed { .. }
            | Phase::Home => return Err(Rejection::Ended),
        }
        Ok(())
    }

    fn accept(&mut self, kind: MessageKind, message: M) -> Option<Effect<M>> {
        if kind == MessageKind::Readiness || self.buffered.len() < BUFFERED_MAX {
            self.buffered.push(message);
        }

        // Tracing hides the end of the stop, and a pre-copy can last long.
        match kind == MessageKind::Continue && !self.is_paused() {
            true => self.control.untrace(),
            false => None,
        }
    }

    fn pause(&mut self) -> Result<(), Rejection> {
        self.check_running()?;
        match self.location {
            Location::Node(node) => self.location = Location::Paused(node),
            Location::Paused(_) if self.is_on_disk => {}
            _ => return Err(Rejection::Elsewhere),
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), Rejection> {
        self.check_running()?;
        let Location::HandedOver { from, to } = self.location else {
            return Err(Rejection::Elsewhere);
        };

        self.location = to.map_or(Location::Landing { from }, Location::Node);
        self.control.is_held = Some(false);
        self.is_on_disk = false;
        Ok(())
    }

    fn resume(&mut self) {
        if let Location::Paused(from) | Location::HandedOver { from, .. } | Location::Landing { from } =
            self.location
        {
            self.location = match self.is_on_disk {
                true => Location::Paused(from),
                false => Location::Node(from),
            };
        }
    }
}
