//! The messages between the agent and a job supervisor.

use std::time::Duration;

use afield_link::control::Load;
use afield_link::wire::Usage;
use afield_linux::Pid;
use serde::{Deserialize, Serialize};

use crate::activity::{GuestEvent, Traffic};

/// A message from the agent to the supervisor of a `--spread` job, the process that distributes the job's
/// programs over nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToSupervisor {
    /// Reports the current capacity of one of the job's nodes, or why that node is unusable.
    Node {
        /// Identifies the node by its index in the `nodes` list of `Request::Spread`.
        index: u32,
        /// The node's CPU capacity and load, or the reason why the node is unusable.
        state: Result<Capacity, String>,
    },
    /// A launcher's node is not available now, but can be.
    Unallocated {
        index: usize,
        /// The number of CPUs to expect.
        cpus: u32,
        /// Whether the launcher is running. Otherwise it starts once programs wait for CPUs.
        is_pending: bool,
    },
    /// A sample of each of the job's guests on the node with this index. `None` is the embedded node, in place of home.
    Progress {
        node: Option<usize>,
        guests: Vec<RemoteProgress>,
    },
    /// The final resource usage of a program that ran on a node. Sent just before the program exits.
    Used(RemoteUsage),
    /// A message for the user that no deputy can print.
    Notice(String),
    /// The process with this pid, or a descendant, executed an instruction that its node's CPU does not
    /// support.
    MissingInstruction(Pid),
    /// The program with this pid, or a descendant, shares memory or IPC objects. Such a program must run at
    /// home, so afield will start it there next time. After opening a semaphore, it may leave again.
    Shares { process: Pid, is_semaphore: bool },
    /// The program with this pid, or a descendant, executes a program that can run only at home.
    ExecutesAtHome(Pid),
    /// Reports the resource usage of an exiting guest whose parent runs at home. Home's kernel does not see
    /// usage on a node, so afield must add it to the `RUSAGE_CHILDREN` totals of the guest's ancestors.
    Charge {
        /// The pid and start time of the exiting guest, followed by those of each ancestor.
        lineage: Vec<(Pid, u64)>,
        /// The exiting process's resource usage, including that of the children it has reaped.
        usage: Usage,
    },
    /// An event in the life of one of the job's guests, such as a fork, migration or exit. The first field is
    /// the guest's pid, and the last is the time of the event, whose report may be late.
    Guest(Pid, GuestEvent, std::time::SystemTime),
    /// The numbers of bytes that home has sent to and received from one of the job's nodes.
    Traffic(Traffic),
}

/// A message from a job's supervisor to the agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromSupervisor {
    /// Entries for the event log.
    Log(Vec<crate::activity::LogEntry>),
    /// The number of the job's programs for which no machine has a CPU.
    Waiting(u32),
}

/// The capacity and load of a usable node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Capacity {
    /// How the node's CPU compares with home's.
    pub cpu: afield_sched::CpuMatch,
    pub page_bytes: u64,
    /// Number of CPUs available to programs on the node.
    pub cpus: u32,
    /// The lowest round-trip time measured between home and the node, if any. The minimum is used because
    /// higher samples include queueing delay.
    pub round_trip: Option<Duration>,
    /// The node's load, once reported.
    pub load: Option<Load>,
    /// The speed of home's CPUs, for comparison with the speed that the node reports.
    pub home_speed: f64,
}

/// The resource usage of a program on a node, excluding its children.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RemoteUsage {
    /// The program's pid.
    pub pid: Pid,
    /// CPU time that the program used on the node.
    pub cpu: Duration,
    /// Peak resident set size.
    pub memory_bytes: u64,
    /// Number of round trips to home.
    pub home_calls: u64,
    /// Number of bytes that the program exchanged with home while it ran on the node.
    pub home_bytes: u64,
    /// Whether any descendant of the program called `execve`.
    pub executes: bool,
    /// Number of the program's descendants that have exited.
    pub descendants: u32,
    /// Total CPU time of the program's descendants that have exited and been reaped.
    pub descendants_cpu: Duration,
    /// Peak resident set size of the largest descendant.
    pub descendants_memory_bytes: u64,
    /// True if the program was still safe to restart when it exited. That means that all side effects,
    /// including those of its descendants, could have been undone after a node failure.
    pub can_rerun: bool,
}

/// A sample of one guest of a spread job.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RemoteProgress {
    /// The program's pid.
    pub pid: Pid,
    /// The CPU time of the program's own process.
    pub cpu: Duration,
    /// The pid of the guest's ancestor that came from home, or its own.
    pub job: Pid,
    pub memory_bytes: u64,
    pub is_runnable: bool,
    /// Round trips so far, except for cache misses, which do not recur.
    pub trips: u64,
    /// The part of `trips` that changed files.
    pub file_trips: u64,
    /// Number of children that it has created.
    pub forks: u32,
    /// Number of its children that now run on the same node.
    pub children: u32,
    /// Such round trips, and the CPU time, of the descendants of `job` that have exited.
    pub exited: (u64, Duration),
}
