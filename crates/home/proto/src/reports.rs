//! Status data that the agent returns to afield's commands. It describes processes, nodes, connections and
//! migrations.

use std::time::Duration;

use afield_image::local_cpu;
use afield_link::control::{GuestUsage, Load};
use afield_link::wall_clock::Skew;
use afield_link::wire::{Welcome, presentable};
use afield_linux::Pid;
use afield_linux::arch::cpu::{Features, Hazard};
use afield_rpc::stages::ServerTimings;
use afield_sched::Loss;
use serde::{Deserialize, Serialize};

use crate::trips::{Count, Line, Paths};

/// A process running on a node, as shown by `afield ps`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Process id, shared by the deputy and the guest.
    pub pid: Pid,
    /// Pid of the job's first process.
    pub job: Pid,
    /// Command-line arguments, joined by spaces.
    pub command: String,
    /// The node's name as the user gave it.
    pub node: String,
    /// Run state of the process.
    pub state: State,
    /// The process's round trips to home so far. There is one count per cause, such as a cache miss, in the
    /// order of `Cause::ALL`.
    pub trips: [Count; 4],
    /// Start or fork time, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// Set for one process of a job that has been transferring data for a while.
    pub transfer: Option<Transfer>,
    /// Whether this stands for all processes of a job with `--contain`.
    pub is_contained: bool,
    /// Set if that job shares its container with its project's other jobs.
    pub container: Option<Container>,
    /// The directory of the project to which a contained job belongs, whichever container it has.
    pub started_in: Option<afield_link::contain::ProjectRoot>,
    /// Those processes, if they were asked for and the node has answered.
    pub members: Option<afield_link::contain::JobMembers>,
}

/// The container of a project on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The project's directory.
    pub directory: std::ffi::OsString,
    /// Tells it from the other containers that are running.
    pub id: u64,
}

/// The progress of a job's long transfer between home and a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// Whether most of the data goes to the node.
    pub is_upload: bool,
    /// The latest file. `None` for the data of an inherited descriptor or a socket.
    pub path: Option<String>,
    /// The total in that direction since the transfer began, before compression.
    pub bytes: u64,
    /// The recent rate.
    pub bytes_per_second: u64,
}

impl std::fmt::Display for Transfer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (verb, stream) = if self.is_upload {
            ("sending", "input")
        } else {
            ("receiving", "output")
        };
        let name = self.path.as_deref().and_then(|path| path.rsplit('/').next());
        let name = presentable(name.unwrap_or(stream));
        let [bytes, rate] = [self.bytes, self.bytes_per_second].map(crate::text::bytes);
        write!(formatter, "{verb} {name}: {bytes}, {rate}/s")
    }
}

/// Run state of a guest process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// The process is being set up on the node.
    Starting,
    /// The process has started and is not stopped.
    Running,
    /// The process is stopped.
    Stopped,
    /// The process's node is unreachable.
    WithoutContact,
    /// The job has outlived its agent, and has no process at home.
    Orphaned,
    /// The process is paused by `afield freeze` or by the job queue.
    Frozen,
    /// The process is paused, and its memory is on home's disk.
    OnDisk,
}

/// Home's connection to one node, as shown by `afield ps --links`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The node's name as the user gave it.
    pub node: String,
    /// Number of processes on the node.
    pub processes: u32,
    /// Statistics of the network connection to the node. `None` for the node that home starts on its own
    /// machine, which has no network connection to lose.
    pub transport: Option<Transport>,
}

/// State and statistics of a network link to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transport {
    /// Time since the connection was lost; `None` while connected.
    pub down: Option<Duration>,
    /// The smoothed and the minimum round-trip time between home and the node, in that order.
    pub round_trip: Option<(Duration, Duration)>,
    /// The numbers of bytes sent to and received from the node, in that order.
    pub bytes: (u64, u64),
    /// The numbers of protocol frames sent to and received from the node, in that order.
    pub frames: (u64, u64),
    /// Bytes that are unsent or not yet acknowledged by the node.
    pub unacknowledged_bytes: u64,
    /// Number of times the link has reconnected.
    pub resumes: u64,
}

/// The status of the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The pid of the agent.
    pub pid: Pid,
    /// The version of the agent.
    pub version: String,
    /// The start time of the agent, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// Number of processes running on nodes.
    pub processes: u32,
    /// The nodes to which the agent is connected, including any that are temporarily unreachable.
    pub nodes: Vec<NodeStatus>,
}

/// The status of a node to which the agent has connected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's name as the user gave it.
    pub name: String,
    /// The name that the node reports for itself.
    pub own_name: String,
    /// Number of CPUs on the node.
    pub cpus: u32,
    /// Time since data was last received from the node, if it is considered unreachable.
    pub without_contact: Option<Duration>,
}

/// Round-trip statistics of a process and its job, as shown by `afield explain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explained {
    /// Pid of the queried process.
    pub pid: Pid,
    /// Pid of the job's first process.
    pub job: Pid,
    /// The queried process's arguments, joined by spaces. If that process has exited, those of the job's
    /// first process are used.
    pub command: String,
    /// The node's name as the user gave it.
    pub node: String,
    /// A message that explains why the process cannot migrate. Set if its job uses devices on the node.
    pub pinned: Option<String>,
    /// Elapsed time of the job, in milliseconds.
    pub job_ms: u64,
    /// True if the job to which these statistics belong has ended.
    pub ended: bool,
    /// Number of processes in the job so far, including exited ones.
    pub processes: u32,
    /// CPU time that the job's exited processes used on nodes.
    pub exited_cpu: Duration,
    /// Smoothed round-trip time of the link, if measured.
    pub round_trip: Option<Duration>,
    /// How many times the process has migrated, and the records of its most recent migrations, oldest first.
    pub moves: (u32, Vec<Moved>),
    /// Round trips to home made by the queried process alone; `None` if it has ended.
    pub own: Option<Vec<Line>>,
    /// Round trips of the whole job, including exited processes.
    pub all: Vec<Line>,
    /// The whole job's round trips for files, by path.
    pub paths: Paths,
    /// The downloads that have begun in the job's session while it ran.
    pub downloads: Vec<Downloaded>,
    /// Set if the job is a shell that has run such a command.
    pub last_slow: Option<SlowCommand>,
}

/// A command in a shell that has often waited for home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowCommand {
    pub command: String,
    pub time: Duration,
    /// The round trips of the shell's job meanwhile.
    pub all: Vec<Line>,
    pub paths: Paths,
}

/// A public archive that a node has downloaded, or has failed to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downloaded {
    pub name: String,
    pub progress: afield_link::downloads::Progress,
}

/// The state of a node, as shown by `afield nodes`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeState {
    /// The node's name as the user gave it.
    pub node: String,
    /// The node's load report, or the reason why the node is unusable.
    pub load: Result<Load, String>,
    /// Whether the node was reached but rejected this home.
    pub refused: bool,
    /// Whether the login failed because ssh must prompt the user.
    pub needs_prompt: bool,
    /// Whether the node was not asked, because its command has not provided it.
    pub is_on_demand: bool,
    /// The smoothed round-trip time between home and the node, if known.
    pub round_trip: Option<Duration>,
    /// Names of this home's programs running on the node, with their counts, most frequent first.
    pub commands: Vec<(String, u32)>,
    /// Resource usage of each guest on the node.
    pub uses: Vec<GuestUsage>,
    /// The node's kernel and CPU, if it can be reached.
    pub platform: Option<Platform>,
}

/// A node's kernel and CPU, compared with home's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// The kernel's release.
    pub kernel: String,
    /// The CPU's model name.
    pub cpu: String,
    pub page_bytes: u64,
    /// CPU features that home has and the node lacks.
    pub missing: Features,
    /// CPU features that the node has and home lacks.
    pub extra: Features,
    /// Any CPU difference that keeps programs started at home from migrating to the node.
    pub outbound: Option<Hazard>,
    /// Any CPU difference that keeps programs started on the node from migrating home.
    pub inbound: Option<Hazard>,
    /// How long the node keeps jobs without contact to home. `None` for the embedded node.
    pub grace: Option<Duration>,
    pub skew: Option<Skew>,
}

impl Platform {
    /// Returns whether the page size keeps all processes from moving between the node and home.
    pub fn has_other_page_size(&self) -> bool {
        self.page_bytes != afield_linux::arch::page_bytes()
    }

    pub fn of(node: &Welcome, skew: Option<Skew>) -> Self {
        let home = local_cpu();
        Self {
            kernel: presentable(&node.kernel),
            cpu: presentable(&node.cpu_model),
            page_bytes: node.platform.page_bytes,
            missing: home.features - node.cpu.features,
            extra: node.cpu.features - home.features,
            outbound: home.hazard(Features::default(), &node.cpu),
            inbound: node.cpu.hazard(Features::default(), &home),
            grace: node.outage.grace,
            skew,
        }
    }
}

/// The time spent in each stage of one RPC from home to a node, in nanoseconds.
///
/// The node times its stages with its own clock. Time outside all stages counts as network transit, half in
/// each direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measured {
    /// Nanoseconds from the start of the measured RPC until home had marshalled its arguments.
    pub stub: u64,
    /// Nanoseconds spent assigning the measured RPC its call number and building its header.
    pub envelope: u64,
    /// Nanoseconds that home spent encrypting the measured RPC's request.
    pub encrypt: u64,
    /// Nanoseconds spent passing the measured RPC's request to home's kernel for sending.
    pub send: u64,
    /// The time that the measured RPC spent in each stage on the node.
    pub served: ServerTimings,
    /// Nanoseconds that home spent decrypting the measured RPC's reply.
    pub decrypt: u64,
    /// Nanoseconds that home spent matching the measured RPC's reply to the waiting caller.
    pub dispatch: u64,
    /// Nanoseconds spent waking the thread that made the measured RPC and unmarshalling the result.
    pub wake: u64,
    /// Total duration of the measured RPC in nanoseconds, including network transit in both directions.
    pub whole: u64,
}

/// The record of a completed migration.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Moved {
    /// The source node's name as the user gave it.
    pub from: String,
    /// The target node's name.
    pub to: String,
    /// How long the process was paused.
    pub pause: Duration,
    /// Number of bytes of memory copied.
    pub bytes: u64,
    /// Number of processes that migrated together because they share memory; 1 if the process moved alone.
    pub processes: usize,
    /// The system call that forced the process to migrate home, if any.
    pub for_call: Option<String>,
    /// The waits for which a spread job has brought the process home, if any.
    pub loss: Option<Loss>,
}

/// Progress of a migration.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Progress {
    /// The migrating process is still running while its memory is copied. Holds the number of bytes copied so
    /// far.
    Precopy(u64),
    /// The process's threads are being stopped.
    Stopping,
    /// The destination machine is creating its copy of the migrating process.
    Making,
    /// This many bytes of the migrating process's memory have reached the destination machine.
    Copying(u64),
    /// The process cannot migrate yet, for the given reason, and keeps running.
    Waiting(String),
    /// The move is about to fail, and a process is no longer at its source.
    Lost,
}
