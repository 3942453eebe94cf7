//! Named points at which a test can hold a thread of afield, to force the order of a race. Release builds contain none of this.
//!
//! | `afield pause-point …` | effect |
//! |---|---|
//! | `hold NAME` | The next thread that reaches the point stays there. Others pass. |
//! | `await NAME` | Waits until a thread is held there. |
//! | `release NAME` | Lets that thread continue, or withdraws the `hold`. |
//! | `list` | Prints the names. |
//!
//! `await` fails after a minute. A held thread continues by itself after two, and `release` then fails.
//!
//! The points' states are in the file that `AFIELD_TEST_PAUSE_POINTS` names, which each process maps when it starts. Forks inherit
//! the mapping, so reaching a point needs no path, descriptor or lock, and works in any namespace and under the guests' seccomp filter.
//! An `afield` that runs as a guest must not have the variable, since it would map home's file on the node.

mod command;
mod slot;
mod sys;

use std::sync::OnceLock;
use std::time::Duration;

use crate::slot::Slot;

const VARIABLE: &str = "AFIELD_TEST_PAUSE_POINTS";
const SUBCOMMAND: &str = "pause-point";

const AWAIT_TIME_MAX: Duration = Duration::from_mins(1);
/// A test may await one point while it holds another.
const HOLD_TIME_MAX: Duration = Duration::from_mins(2);

static SLOTS: OnceLock<&[Slot]> = OnceLock::new();

macro_rules! points {
    ($($(#[$comment:meta])* $point:ident = $name:literal,)*) => {
        /// A place in the code. Its name starts with the process that reaches it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum PausePoint {
            $($(#[$comment])* $point,)*
        }

        /// In the order of the variants.
        const NAMES: &[&str] = &[$($name),*];
    };
}

points! {
    /// A new agent has found the runtime directory locked.
    AgentLock = "agent-lock",
    /// A node's welcome has arrived, and home has yet to begin the session.
    AgentWelcome = "agent-welcome",
    /// A job's deputy is registered, and the node has yet to be asked to start its guest.
    AgentStart = "agent-start",
    /// The process for a job's first guest, or for one that moves here, has yet to be created.
    SessionSpawn = "session-spawn",
    /// That process exists, and is not traced yet.
    SessionSeize = "session-seize",
    /// It has its seccomp filter, and waits for permission to execute its program or to act as a relay.
    SessionExecute = "session-execute",
    /// The guest has started, and its deputy does not serve it yet.
    DeputyStart = "deputy-start",
    /// A deputy has answered a request to fork, and its child has yet to be registered.
    AgentFork = "agent-fork",

    /// A contained job's first process is prepared, and init has yet to report that.
    InitSetup = "init-setup",
    /// Init has reported that, and home does not know yet.
    SessionContain = "session-contain",
    /// Home knows. The ports of `--publish` have yet to be bound, and the first process to be released.
    InitStart = "init-start",
    /// A message from a started job's init, or the end of its channel, is about to be read.
    SessionReceive = "session-receive",
    /// A contained job's first process has ended, and the relay has yet to send what is left.
    RelayEnd = "relay-end",
    /// The relay has done that, and init has yet to report the job's status.
    InitFinish = "init-finish",

    /// A guest has ended, and home has yet to be notified.
    SessionExit = "session-exit",
    /// That report has arrived. No later frame from the node is handled meanwhile.
    AgentExit = "agent-exit",
    /// The deputy has its guest's status, and has yet to exit.
    DeputyExit = "deputy-exit",
    /// A deputy has closed its channel, and is still registered.
    AgentRemove = "agent-remove",
    /// A request has found such a deputy, and waits for its removal.
    AgentAwaitRemoval = "agent-await-removal",
    /// A request to stop the agent has found only guests that are exiting, and waits for them.
    AgentStop = "agent-stop",

    /// The processes of a move are stopped, and the rest of their memory has yet to be copied.
    AgentMoveCopy = "agent-move-copy",
    /// The target has all that it needs, and the move can still be undone.
    AgentMoveCommit = "agent-move-commit",
    /// In a move home, the deputy has executed the program, whose state has yet to be restored.
    AgentMoveRestore = "agent-move-restore",
    /// The move is committed, and the target has yet to receive the order to resume the processes.
    AgentMoveRun = "agent-move-run",

    /// The node's kernel has yet to get a batch of invalidations. Only home's replies to file requests are handled meanwhile.
    SessionInvalidate = "session-invalidate",

    /// A link has lost its connection, and home is about to make another. Home's grace period cannot end meanwhile.
    AgentReconnect = "agent-reconnect",
    /// The new connection has reached the session, which has yet to answer.
    SessionReconnect = "session-reconnect",
    /// Home has noticed an outage, and has yet to bring its snapshot of the node's cached files up to date.
    AgentSnapshot = "agent-snapshot",
    /// A periodic check has listed the open files, and home has answered all requests for receipts.
    SessionSettled = "session-settled",
    /// During an outage, a periodic survey has reported the calls that have waited since the previous one.
    SessionSurvey = "session-survey",

    /// Home has recorded a snapshot, and has yet to submit its detached job.
    CommandSubmit = "command-submit",
    /// The snapshot's keeper is ready, and the job has yet to be recorded on the node.
    GatewaySubmit = "gateway-submit",
    /// The job is recorded there, and home has yet to hear of that.
    GatewaySubmitted = "gateway-submitted",
    /// Home is about to send a batch of a snapshot's chunks.
    ContactUpload = "contact-upload",
    /// A detached job's results have arrived at home, and have yet to get their names.
    CommandPlace = "command-place",
    /// They have their names, and the node has yet to hear of that.
    CommandSettle = "command-settle",
    /// The node has recorded a fetch, and has yet to delete those files.
    GatewaySettled = "gateway-settled",
}

impl PausePoint {
    /// Waits here if a test has asked for that.
    #[inline]
    pub fn reach(self) {
        if cfg!(debug_assertions)
            && let Some(slots) = SLOTS.get()
        {
            slots[self as usize].reach(HOLD_TIME_MAX);
        }
    }
}

/// Enables the points of this process and its forks. Call it before anything else. Returns an exit status if the process is
/// `afield pause-point`, or cannot map the file.
#[inline]
pub fn set_up() -> Option<u8> {
    if !cfg!(debug_assertions) {
        return None;
    }

    let is_command = std::env::args_os().nth(1).is_some_and(|word| word == SUBCOMMAND);
    let result = command::map_slots().and_then(|()| is_command.then(command::run).transpose());
    match result {
        Ok(done) => done.map(|()| 0),
        Err(error) => {
            eprintln!("afield: {error}");
            Some(command::FAILURE)
        }
    }
}
