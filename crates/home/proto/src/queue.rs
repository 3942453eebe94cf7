//! Messages about the job queue (`afield run --queue`).

use std::time::Duration;

use afield_linux::Pid;
use serde::{Deserialize, Serialize};

use crate::place::NamedNode;

/// A request to start a job once capacity is available.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueueRequest {
    /// Queue priority; higher values start first.
    pub priority: i32,
    /// The command line, for display.
    pub command: String,
    /// The project whose file applies to the job, and in which `afield stop` cancels it.
    pub project: Option<afield_link::contain::ProjectRoot>,
    /// Nodes on which the job may run. If empty, it must run at home.
    pub nodes: Vec<NamedNode>,
    /// The job may also run at home.
    pub may_run_at_home: bool,
    /// The devices, such as GPUs, that the job needs. A job that requests devices waits for them instead of
    /// for a free CPU.
    pub devices: afield_link::devices::DeviceRequest,
    /// The time slice: the running time after which waiting jobs of the same priority preempt this job.
    pub slice: Option<Duration>,
    /// The job's environment, which is passed to ssh.
    pub environment: Vec<Vec<u8>>,
}

/// A status update for a queued job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueStatus {
    /// The job is still queued.
    Waits(Position),
    /// The job may start on the given node, or at home if `None`.
    Begin(Option<NamedNode>),
    /// The job may start on `node`. `devices` names the devices, such as GPUs, that the queue has assigned to
    /// the job.
    BeginWithDevices { node: NamedNode, devices: Vec<String> },
    /// The job was removed from the queue.
    Removed,
    /// The job was refused because the queue already holds its maximum of `limit` jobs. `lacks_files` is true
    /// if that maximum was reduced to fit the `RLIMIT_NOFILE` of the agent.
    Full { limit: u64, lacks_files: bool },
    /// None of the job's candidate nodes can provide the requested devices, such as GPUs, any longer. Holds
    /// each node's name and its reason.
    NoDevices(Vec<(String, String)>),
    /// The agent cannot observe the job's exit. Holds the error of `pidfd_open`.
    Untracked(String),
}

/// A job's position in its queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Number of jobs ahead of this one.
    pub before: u32,
    /// Total number of jobs in the queue.
    pub length: u32,
    /// A message that explains why the job cannot start. Set if none of its candidate machines currently
    /// accepts jobs.
    pub trouble: Option<String>,
}

/// A queued job, as shown by `afield queue`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queued {
    /// Pid of the queued process.
    pub pid: Pid,
    /// Queue priority; higher values start first.
    pub priority: i32,
    /// The job must run at home.
    pub needs_home: bool,
    /// The name of the machine that the job waits for, if no other will do.
    pub machine: Option<String>,
    /// Whether the job has started and is now frozen because another job preempted it.
    pub is_preempted: bool,
    /// The command with its arguments.
    pub command: String,
    /// Time at which the job was queued, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

/// An operation on the job queue.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Change {
    /// Lists the queue without changing it.
    Show,
    /// Sets a queued job's priority.
    Priority(i32),
    /// Removes a job from the queue without running it.
    Remove,
}
