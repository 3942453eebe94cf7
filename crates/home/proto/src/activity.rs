//! Messages that report process events, such as starts, migrations and exits. The events appear in the event
//! log and in the reports of `run --spread`.

use std::time::Duration;

use afield_linux::Pid;
use serde::{Deserialize, Serialize};

use crate::trips::Count;

/// The name that stands for the user's own machine wherever a node could be named.
pub const HOME: &str = "home";

/// An event in a guest's life, such as a fork, migration or exit. The agent reports these events to the
/// process that assigns the job's programs to machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestEvent {
    /// The guest has started on the node that was chosen for it.
    Started,
    /// The guest was forked by the guest with this pid.
    Forked(Pid),
    /// The guest has executed this command line.
    Executed(String),
    /// The process has migrated to the named machine.
    Moved {
        to: String,
        pause: Duration,
        /// The machine's index, if it is one of the job's nodes.
        node: Option<usize>,
    },
    /// The guest has exited.
    Exited {
        /// The status, encoded as for `waitpid`.
        status: i32,
        /// CPU time on the node, excluding children.
        cpu: Duration,
        /// Statistics on the round trips to home that the guest made before exiting.
        trips: Count,
    },
    /// The guest has ended without a status, because its deputy was killed or its node was lost.
    Vanished,
    /// The guest's node was lost, and its program cannot run again.
    Lost,
}

/// The total bytes that home has sent and received on one connection to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The ID of the home-to-node connection whose traffic is counted here.
    pub session: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// An entry for the event log of the agent. The sender is the process that assigns a job's programs to
/// machines. Each variant holds the pid concerned and the text to log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEntry {
    /// A machine has been chosen to run one of the job's programs.
    Place(Pid, String),
    /// A process at home has exited.
    End(Pid, String),
}

/// Formats where a process runs as `at home` or `on NODE`. Event log messages about processes begin with this
/// phrase.
pub fn location(machine: &str) -> String {
    match machine {
        HOME => "at home".to_owned(),
        node => format!("on {node}"),
    }
}

/// Describes a `waitpid` status: `exit 0`, `signal 9`, or `signal 11 (core dumped)`.
pub fn outcome(status: i32) -> String {
    match status & 0x7f {
        0 => format!("exit {}", status >> 8 & 0xff),
        signal if status & 0x80 != 0 => format!("signal {signal} (core dumped)"),
        signal => format!("signal {signal}"),
    }
}

/// Returns the file name of the program in a command line.
pub fn program_name(command: &str) -> &str {
    let path = command.split(' ').next().unwrap_or_default();
    path.rsplit('/').next().unwrap_or_default()
}
