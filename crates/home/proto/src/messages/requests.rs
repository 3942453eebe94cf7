//! A client's request to the agent, and the answers.

use std::ffi::OsString;
use std::time::Duration;

use afield_link::wire::Spawn;
use afield_linux::Pid;
use afield_view::View;
use serde::{Deserialize, Serialize};

use crate::agents::Management;
use crate::client::Measured;
use crate::place::{NamedNode, Place};
use crate::queue::{Change, QueueRequest, QueueStatus, Queued};
use crate::reports::{Explained, Link, Moved, NodeState, Process, Progress, Status};

/// A client's request to the agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Run a job. The process that sends this request becomes the deputy of the job's first process, and
    /// keeps using the same connection to the agent.
    Run(Box<RunRequest>),
    /// List remote processes. Answered by [`Answer::Processes`].
    Ps,
    /// Report the round trips to home that a process has made, grouped by cause. Answered by
    /// [`Answer::Explained`].
    Explain {
        /// The process to report on.
        pid: Pid,
    },
    /// List the links to nodes. Answered by [`Answer::Links`].
    Links,
    /// Report the status of the agent. Answered by [`Answer::Status`].
    Status,
    /// Measure the latency of empty RPCs to a node. Answered by [`Answer::Measured`].
    Measure {
        /// The node whose RPC latency is to be measured.
        place: Place,
        /// The node's name as given by the user.
        place_name: String,
        /// Number of remote procedure calls to time.
        calls: u32,
    },
    /// Subscribe to updates about a `--spread` job's nodes and guests. The client is the job's supervisor,
    /// the process that distributes its programs over nodes. It receives [`super::ToSupervisor`] messages until the
    /// connection closes, and may send [log entries](crate::activity::LogEntry).
    Spread {
        /// The nodes to monitor, each with its user-visible name.
        nodes: Vec<NamedNode>,
        /// The job's environment, passed to ssh.
        environment: Vec<Vec<u8>>,
        /// The sandbox for the job's processes at home, needed if the job uses untrusted nodes. The first
        /// field holds the access rules. The second is the directory for the socket through which the
        /// sandboxed processes reach the agent.
        jail: Option<(Box<View>, std::ffi::OsString)>,
        /// Whether the job was started with `--verbose`.
        verbose: bool,
        /// The directory of the module that the job's Python interpreters load.
        python_module: Option<Vec<u8>>,
    },
    /// Query the state of nodes. Answered by [`Answer::Nodes`].
    Nodes {
        /// The nodes to query, each with its user-visible name.
        nodes: Vec<NamedNode>,
        /// The client's environment, passed to ssh.
        environment: Vec<Vec<u8>>,
        /// Timeout after which a node is reported as unreachable.
        time_max: Duration,
        /// Whether to run the command of a node that has no session.
        allocates: bool,
    },
    /// List the devices, such as GPUs, that a connected node offers to jobs. The second field may name
    /// further device files by absolute path. Answered by [`Answer::Devices`].
    Devices(NamedNode, Vec<String>),
    /// Queue a job until capacity is available. Answered by [`Answer::Turn`] whenever its position changes.
    Queue(Box<QueueRequest>),
    /// Modify a queued job and list the queue. Answered by [`Answer::Queue`].
    ChangeQueue {
        /// The pid of the queued job.
        pid: Pid,
        /// The change to apply to the queued job.
        change: Change,
    },
    /// Migrate a process to a node or home. Answered by any number of [`Answer::Moving`], then one
    /// [`Answer::Moved`]. Disconnecting earlier cancels the migration.
    Move {
        /// The process to migrate.
        pid: Pid,
        /// Migrate even if the target's CPU lacks features that the process may use.
        force: bool,
        /// Set if a supervisor brings the process home because of these waits.
        loss: Option<afield_sched::Loss>,
        /// The target node, or `None` for home.
        place: Option<Place>,
        /// The name of the machine to migrate to, as the user gave it.
        place_name: String,
        /// The client's environment, passed to ssh.
        environment: Vec<Vec<u8>>,
    },
    /// Shut down the agent. Answered by [`Answer::Ending`], [`Answer::Busy`] or [`Answer::HoldsState`].
    Stop {
        /// Shut down even if processes are running on nodes.
        force: bool,
    },
    /// Reload the configuration, or list or close connections. Answered by [`Answer::InUse`].
    Manage(Management),
    /// Freeze or thaw the process with this pid and its descendants. Answered by [`Answer::Frozen`].
    Freeze(Pid, crate::freeze::Freeze),
    /// Take, schedule or restore checkpoints. Answered by [`Reply`](crate::checkpoint::Reply).
    Checkpoint(Box<crate::checkpoint::CheckpointRequest>),
    /// Record the job's side effects in the attached memfd, so that the job can be restarted if its node is
    /// lost. Must be sent before [`Run`](Self::Run).
    Journal,
    /// Delay the report of the client's death until its child has ended. See [`super::FromDeputy::ExitGate`]; the thread
    /// exits when the agent closes the connection.
    ExitGate {
        /// The thread that the agent may trace.
        tid: Pid,
        /// The job's first process, which dies with the client.
        child: Pid,
    },
    /// List the jobs that run at home. Answered by [`Answer::HomeJobs`].
    HomeJobs,
    /// Measure this home's part of a connected node's cache. Answered by [`Answer::Cache`].
    Cache(NamedNode),
    /// Measure or clear what a connected node stores for this home. Answered by [`Answer::Stored`].
    Storage(NamedNode, afield_link::resources::StorageRequest),
    /// Ask the connected nodes how often each shortcut has answered. Answered by [`Answer::ShortcutHits`].
    ShortcutHits,
    /// List or remove this home's volumes on a connected node. Answered by [`Answer::Volumes`].
    Volumes(NamedNode, afield_link::resources::VolumeRequest),
    /// List or read the files of a volume on a connected node. Answered by [`Answer::Copy`].
    Copy(NamedNode, afield_link::copies::CopyRequest),
    /// Fetch the writes that a connected node has kept. Answered by [`Answer::Leftovers`].
    Recover(NamedNode, Recovery),
    /// Like [`Ps`](Self::Ps), but also asks the nodes for the processes of contained jobs.
    PsWithMembers,
    /// Shut down if idle, because the client needs an agent with its own rights. Answered by [`Answer::Retirement`].
    Retire,
    /// End these contained jobs, and those of this project, with its orphans on the connected nodes. Answered at once by [`Answer::Ending`].
    EndJobs(Vec<Pid>, Option<std::ffi::OsString>),
    /// Choose the node with the most room, and count the client towards its load. Answered by [`Answer::Chosen`].
    Choose {
        /// The nodes that take jobs, each with its latest report.
        nodes: Vec<(NamedNode, afield_link::control::Load)>,
        /// Whether the client is to start a job there, rather than move or restore a process.
        is_for_job: bool,
    },
    /// Remove this project's jobs that have not started from the queue. Answered by [`Answer::Cancelled`].
    CancelQueued(OsString),
}

/// The outcome of [`Request::Retire`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retirement {
    /// The agent is shutting down. The client's connection closes when it has exited.
    Ending,
    /// The client is one of the agent's guests, so its job has been admitted already.
    Nested,
    /// The agent stays, because it is in use or was started by hand.
    Declined {
        /// Whether a user or a service manager runs the agent in the foreground.
        is_foreground: bool,
        /// Whether the agent is in a sandbox that does not contain the client.
        is_sandboxed: bool,
    },
}

/// Which undelivered writes to fetch from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovery {
    /// Those for this machine.
    FetchOwn,
    /// All for home's key, after killing the job that `ends` names.
    Fetch { ends: Option<Pid> },
}

/// Maximum number of sandboxes tried on one node when starting a job. If the job's pid is already in use in
/// one sandbox, home tries the next. Each sandbox has its own connection to home.
pub const SANDBOXES_MAX: u32 = 4;

/// A request to run a job on a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RunRequest {
    /// The node to run on.
    pub place: Place,
    /// The node's name as given by the user.
    pub place_name: String,
    /// True if the job's node was selected explicitly, for example with `--on` or `--queue`. False if the job
    /// uses the default node.
    pub is_named: bool,
    /// Maximum number of nodes to launch, if `place` is a command that launches a node, such as `srun`. The
    /// job runs on the least loaded one.
    pub instances: u32,
    /// Index of the node's sandbox in which to run the job, normally 0. If the job's pid is already in use in
    /// one sandbox, home tries the next. Each sandbox has its own connection to home.
    pub sandbox: u32,
    /// The job's file-system layers and access rules. The agent adds any restrictions that apply to the job's
    /// node.
    pub view: View,
    /// The pid of the afield process that assigned this program to a node. Set only if the program is part of
    /// a `--spread` job.
    pub supervisor: Option<Pid>,
    /// Report unsupported system calls.
    pub verbose: bool,
    /// Never migrate home: system calls that work only at home fail instead.
    pub stay: bool,
    /// The job may exit with status 0 although it has lost a process with its node.
    pub allows_lost_workers: bool,
    /// `None` for a program whose job has processes at home that may race with it for names.
    pub holdings: Option<Holdings>,
    /// The normalized names of the Python distributions that the node may look up in a public index.
    pub download: std::collections::BTreeSet<String>,
    /// The files of its volumes that are copied home when it ends.
    pub copies: Vec<afield_link::copies::Selection>,
    /// Set if its project's file gives it volumes.
    pub project_volumes: Option<ProjectVolumes>,
    /// Whether the job must not start if the node's clock is too far ahead.
    pub needs_clock: bool,
    pub volumes: super::VolumeChoices,
    /// Whether the job has a terminal that shows its progress, and hints about its speed.
    pub wants_advice: bool,
    /// `None` if the job gets no hints at all.
    pub remedies: Option<Remedies>,
    /// True if a descriptor of the job's working directory is attached to this request. The agent needs the
    /// descriptor when the directory cannot be reached by path.
    pub directory: bool,
    /// The program to start. The ids of its inherited open files count from 0; the agent renumbers them to
    /// avoid collisions with other jobs. The agent also fills in the pid of the requesting process.
    pub spawn: Spawn,
    /// The current state of the job's standard descriptors.
    pub states: Vec<afield_link::wire::InitialState>,
}

/// The volumes that a job has because of its project's file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProjectVolumes {
    /// The project's directory.
    pub root: OsString,
    /// Those in which git must find its tracked files.
    pub targets: Vec<OsString>,
}

/// The settings with which a job [holds files](afield_link::deferred).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Holdings {
    /// The canonical paths of the directories and files that the user has named. They need not exist.
    pub directories: Vec<OsString>,
}

/// A reply from the agent to a client's request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// The processes running on nodes.
    Processes(Vec<Process>),
    /// Statistics on the round trips to home made by a process and by its job. `None` if the process is
    /// unknown.
    Explained(Option<Box<Explained>>),
    /// The status of each of home's connections to nodes.
    Links(Vec<Link>),
    /// The status of the agent.
    Status(Status),
    /// The time that each test RPC to the node spent in each stage, or an error message.
    Measured(Result<Vec<Measured>, String>),
    /// The state of each node, in request order.
    Nodes(Vec<NodeState>),
    /// A node's devices, or why it could not be asked.
    Devices(Result<afield_link::devices::Inventory, String>),
    /// A status update for a queued job.
    Turn(QueueStatus),
    /// The queued jobs, or `None` if the request was to change a job that is not in the queue.
    Queue(Option<Vec<Queued>>),
    /// The progress of a migration.
    Moving(Progress),
    /// The result of a migration. On error the process stays where it was.
    Moved(Result<Moved, String>),
    /// The agent is shutting down. The client's connection closes when the agent has exited.
    Ending,
    /// Shutdown refused: this many processes are running on nodes.
    Busy(u32),
    /// The agent refuses to shut down, because programs' state would be lost. The value counts the locks,
    /// service names and queued messages that the agent holds.
    HoldsState(u32),
    /// The nodes that jobs are using, with their names, or the reason why the request failed.
    InUse(Result<Vec<NamedNode>, String>),
    /// The result of freezing or thawing a job.
    Frozen(Result<crate::freeze::Frozen, String>),
    /// The pids of job supervisors and of processes that have migrated home. A supervisor is the process that
    /// assigns a job's programs to machines.
    HomeJobs(Vec<Pid>),
    /// The size of this home's part of a node's cache, or why it is unknown.
    Cache(Result<afield_link::control::CacheUsage, String>),
    /// The sizes of what a node has measured or removed.
    Stored(Result<afield_link::resources::Stored, String>),
    /// The name of the node of each session, and its counts in the order of the shortcuts.
    ShortcutHits(Vec<(String, Vec<u64>)>),
    /// The volumes that were listed or removed.
    Volumes(Result<Vec<afield_link::resources::Volume>, String>),
    /// A listing of a volume's files, or their data.
    Copy(Result<afield_link::copies::CopyReply, String>),
    /// The writes and jobs that remain on a node after a fetch.
    Leftovers(Result<afield_link::undelivered::Leftovers, String>),
    /// A message of a login for which [`Request::Nodes`] is waiting.
    LoginSays(String),
    /// Whether the agent makes way for another.
    Retirement(Retirement),
    /// The best node, or `None` if the request had none.
    Chosen(Option<NamedNode>),
    /// The pids of the jobs that were removed from the queue.
    Cancelled(Vec<Pid>),
}

/// The settings that a job would accept in addition to its own, and that a hint may therefore suggest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Remedies {
    pub contain: bool,
    pub own: bool,
    /// Whether it could run without afield.
    pub home: bool,
    /// `None` if only options can give it a setting.
    pub project: Option<ProjectSettings>,
}

/// The `afield.toml` that applies to a job, or that would if it existed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProjectSettings {
    /// The canonical path of its directory.
    pub root: OsString,
    /// The entries of its key `own`, as they are written.
    pub own: Vec<String>,
}
