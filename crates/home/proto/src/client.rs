//! Functions that send requests to the agent. None of them starts the agent.

use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use afield_link::resources::{StorageRequest, VolumeRequest};
use afield_link::wire;
use afield_linux::{Pid, pidfd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::agents::Management;
use crate::channel::{self, ChannelError, Incoming};
use crate::freeze::{Freeze, Frozen};
use crate::messages::{Answer, Greeting, Request, Retirement};
use crate::place::{NamedNode, Place};
use crate::progress::Step;
use crate::queue::{Change, Position, QueueRequest, QueueStatus, Queued};
pub use crate::reports::Measured;
use crate::reports::{Explained, Link, Moved, NodeState, Process, Progress, Status};
use crate::runtime::{RuntimeDir, RuntimeError};
use crate::start::StartError;

/// An error from a request to the agent.
#[derive(Debug, Error)]
pub enum ClientError {
    /// The runtime directory, which holds the socket of the agent, is unusable.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// I/O on the connection to the agent failed.
    #[error("agent at {}: {source}", path.display())]
    Io {
        /// Path of the Unix socket on which the agent listens.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The afield daemon running at home has a different version than this program.
    #[error("the running agent is afield {theirs}, this is {ours}: stop it with `afield agent stop`")]
    Version {
        /// The version of the afield daemon running at home.
        theirs: String,
        /// This program's version.
        ours: String,
    },
    /// The request was refused, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The agent sent a malformed or unexpected reply.
    #[error("agent at {}: unreadable answer", path.display())]
    InvalidReply {
        /// Path of the Unix socket on which the agent listens.
        path: PathBuf,
    },
}

/// The outcome of [`stop`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stopped {
    /// The agent was not running, so there was nothing to stop.
    None,
    /// The agent has exited.
    Ended,
    /// The agent refused to stop, because this many processes are running on nodes. A forced stop would
    /// terminate them.
    Busy(u32),
    /// The agent refused to stop, because programs' state would be lost. The value counts the locks, service
    /// names and queued messages that a forced stop would discard.
    Holds(u32),
}

/// Lists the processes running on nodes, sorted by pid. The list is empty if the agent is not running.
pub fn ps(runtime: &RuntimeDir) -> Result<Vec<Process>, ClientError> {
    list(runtime, &Request::Ps)
}

/// Like [`ps`], but also asks the nodes for the processes of contained jobs.
pub fn ps_with_members(runtime: &RuntimeDir) -> Result<Vec<Process>, ClientError> {
    list(runtime, &Request::PsWithMembers)
}

fn list(runtime: &RuntimeDir, request: &Request) -> Result<Vec<Process>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(Vec::new());
    };
    match conversation.ask(request)? {
        Answer::Processes(mut processes) => {
            // The agent of restored processes may be in their pid namespace.
            let agent = afield_home_sys::process::peer_of(conversation.socket.as_fd());
            let outer = agent
                .map(|(pid, _)| afield_home_sys::proc::outer_pids(pid))
                .unwrap_or_default();
            for pid in processes
                .iter_mut()
                .flat_map(|process| [&mut process.pid, &mut process.job])
            {
                *pid = outer.get(pid).copied().unwrap_or(*pid);
            }
            Ok(processes)
        }
        _ => Err(conversation.invalid_reply()),
    }
}

/// Lists the pids of job supervisors and of processes that have migrated home. A supervisor is the process
/// that assigns a job's programs to machines.
pub fn home_jobs(runtime: &RuntimeDir) -> Result<Vec<Pid>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(Vec::new());
    };
    match conversation.ask(&Request::HomeJobs)? {
        Answer::HomeJobs(pids) => Ok(pids),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Lists home's connections to nodes. The list is empty if the agent is not running.
pub fn links(runtime: &RuntimeDir) -> Result<Vec<Link>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(Vec::new());
    };
    match conversation.ask(&Request::Links)? {
        Answer::Links(links) => Ok(links),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Returns the round-trip statistics of a process and its job. `pid` may also name a finished job. Returns
/// `None` if the agent is not running or the pid is unknown.
pub fn explain(runtime: &RuntimeDir, pid: Pid) -> Result<Option<Explained>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(None);
    };
    match conversation.ask(&Request::Explain { pid })? {
        Answer::Explained(explained) => Ok(explained.map(|explained| *explained)),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Returns the node of each session, and how many requests each shortcut has answered there.
pub fn shortcut_hits(runtime: &RuntimeDir) -> Result<Vec<(String, Vec<u64>)>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(Vec::new());
    };
    match conversation.ask(&Request::ShortcutHits)? {
        Answer::ShortcutHits(hits) => Ok(hits),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Queries the state of the named nodes. A node that does not reply within `time_max` counts as unreachable.
/// The agent must be running.
pub fn nodes(
    runtime: &RuntimeDir,
    nodes: Vec<NamedNode>,
    time_max: Duration,
) -> Result<Vec<NodeState>, ClientError> {
    query_nodes(runtime, nodes, time_max, Purpose::Use)
}

/// Why a command asks for the state of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Use,
    /// Runs no node's command, which could submit a batch job.
    List,
    /// Like `List`, and does not print what logins say.
    Monitor,
}

/// Like [`nodes`], for any purpose.
pub fn query_nodes(
    runtime: &RuntimeDir,
    nodes: Vec<NamedNode>,
    time_max: Duration,
    purpose: Purpose,
) -> Result<Vec<NodeState>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    let limited = conversation
        .socket
        .set_read_timeout(Some(time_max + ANSWER_TIME_MAX));
    limited.map_err(|source| conversation.io(source))?;
    match &nodes[..] {
        _ if purpose == Purpose::Monitor => {}
        [node] => conversation.show(format!("node {}: connecting", node.name)),
        nodes => conversation.show(format!("connecting to {} nodes", nodes.len())),
    }
    let request = Request::Nodes {
        nodes,
        environment: own_environment(),
        time_max,
        allocates: purpose == Purpose::Use,
    };

    conversation.request(&request)?;
    loop {
        match conversation.receive()? {
            Answer::Nodes(states) => return Ok(states),
            Answer::LoginSays(text) if purpose != Purpose::Monitor && io::stderr().is_terminal() => {
                crate::print_notice(text)
            }
            Answer::LoginSays(_) => {}
            _ => return Err(conversation.invalid_reply()),
        }
    }
}

/// Returns the one of `nodes` that has the most room. Later choices take this one into account. The agent must be running.
pub fn choose(
    runtime: &RuntimeDir,
    nodes: Vec<(NamedNode, afield_link::control::Load)>,
    is_for_job: bool,
) -> Result<Option<NamedNode>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    match conversation.ask(&Request::Choose { nodes, is_for_job })? {
        Answer::Chosen(node) => Ok(node),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Asks the agent to reload its configuration, or to list or close node connections. Returns the address and
/// name of each node in use. The list is empty if no agent is running.
pub fn manage(runtime: &RuntimeDir, request: Management) -> Result<Vec<NamedNode>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(Vec::new());
    };
    match conversation.ask(&Request::Manage(request))? {
        Answer::InUse(nodes) => nodes.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Lists the devices, such as GPUs, that a node offers to jobs. Also includes each device file whose absolute
/// path is in `names`. Call right after [`nodes`] has connected to the node.
pub fn devices(
    runtime: &RuntimeDir,
    node: &NamedNode,
    names: &[String],
) -> Result<afield_link::devices::Inventory, String> {
    let conversation = AgentConnection::begin(runtime).map_err(|error| error.to_string())?;
    let mut conversation = conversation.ok_or("no agent is running")?;
    match conversation.ask(&Request::Devices(node.clone(), names.to_vec())) {
        Ok(Answer::Devices(inventory)) => inventory,
        Ok(_) => Err(conversation.invalid_reply().to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Measures this home's part of a node's cache. Call right after [`nodes`] has connected to the node.
pub fn cache(
    runtime: &RuntimeDir,
    node: &NamedNode,
) -> Result<afield_link::control::CacheUsage, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    match conversation.ask(&Request::Cache(node.clone()))? {
        Answer::Cache(usage) => usage.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Lists or removes this home's volumes on a node. Call right after [`nodes`] has connected to the node.
pub fn volumes(
    runtime: &RuntimeDir,
    node: &NamedNode,
    request: VolumeRequest,
) -> Result<Vec<afield_link::resources::Volume>, ClientError> {
    let mut conversation = begin_walk(runtime)?;
    let action = match request {
        VolumeRequest::List => "measuring the volumes",
        VolumeRequest::Remove(_) => "removing the volume",
        VolumeRequest::SetAside { .. } | VolumeRequest::DeleteAside(_) => "cleaning the volume",
        VolumeRequest::Claim(_) | VolumeRequest::Adopt { .. } => "adopting the volume",
    };
    conversation.show(format!("node {}: {action}", node.name));
    match conversation.ask(&Request::Volumes(node.clone(), request))? {
        Answer::Volumes(volumes) => volumes.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Lists or reads the files of a volume. Call right after [`nodes`] has connected to the node.
pub fn copy(
    runtime: &RuntimeDir,
    node: &NamedNode,
    request: afield_link::copies::CopyRequest,
) -> Result<afield_link::copies::CopyReply, ClientError> {
    let mut conversation = begin_walk(runtime)?;
    match conversation.ask(&Request::Copy(node.clone(), request))? {
        Answer::Copy(reply) => reply.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Measures or clears what a node stores for this home. Call right after [`nodes`] has connected to the node.
pub fn storage(
    runtime: &RuntimeDir,
    node: &NamedNode,
    request: StorageRequest,
) -> Result<afield_link::resources::Stored, ClientError> {
    let mut conversation = begin_walk(runtime)?;
    let action = match request {
        StorageRequest::Measure => "measuring the storage",
        StorageRequest::Clear => "clearing the cache",
    };
    conversation.show(format!("node {}: {action}", node.name));
    match conversation.ask(&Request::Storage(node.clone(), request))? {
        Answer::Stored(stored) => stored.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Connects for a request that makes a node visit every file.
fn begin_walk(runtime: &RuntimeDir) -> Result<AgentConnection, ClientError> {
    const TIME_MAX: Duration = Duration::from_mins(10);

    let Some(conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    let limited = conversation
        .socket
        .set_read_timeout(Some(TIME_MAX + ANSWER_TIME_MAX));
    limited.map_err(|source| conversation.io(source))?;
    Ok(conversation)
}

/// Fetches the writes that a node has kept. Call right after [`nodes`] has connected to the node.
pub fn recover(
    runtime: &RuntimeDir,
    node: &NamedNode,
    request: crate::messages::Recovery,
) -> Result<afield_link::undelivered::Leftovers, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    // The agent bounds each step of the transfer.
    let unlimited = conversation.socket.set_read_timeout(None);
    unlimited.map_err(|source| conversation.io(source))?;

    conversation.show(format!("node {}: fetching undelivered writes", node.name));
    match conversation.ask(&Request::Recover(node.clone(), request))? {
        Answer::Leftovers(left) => left.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Queues a job, and blocks until it may start or is removed or refused. Calls `waits` whenever the job's
/// position or the queue's length changes. The agent must be running.
///
/// The queue identifies the job by the caller's pid, so the job must run in the calling process, not in a
/// child.
pub fn await_turn(
    runtime: &RuntimeDir,
    queue_request: QueueRequest,
    mut waits: impl FnMut(&Position),
) -> Result<QueueStatus, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    let request = Request::Queue(Box::new(QueueRequest {
        environment: own_environment(),
        ..queue_request
    }));
    let endless = conversation.socket.set_read_timeout(None);
    endless.map_err(|source| conversation.io(source))?;
    let mut answer = conversation.ask(&request)?;
    loop {
        match answer {
            Answer::Turn(QueueStatus::Waits(position)) => waits(&position),
            Answer::Turn(turn) => return Ok(turn),
            _ => return Err(conversation.invalid_reply()),
        }
        answer = conversation.receive()?;
    }
}

/// Freezes or thaws a process and its descendants. The agent must be running.
pub fn freeze(runtime: &RuntimeDir, pid: Pid, how: Freeze) -> Result<Frozen, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused(
            "it is not frozen, since no agent is running".to_owned(),
        ));
    };
    // Copying the memory can take arbitrarily long.
    let unlimited = conversation.socket.set_read_timeout(None);
    unlimited.map_err(|source| conversation.io(source))?;
    let action = if how == Freeze::Thaw {
        "thawing"
    } else {
        "freezing"
    };
    conversation.show(format!("{action} {pid}"));
    match conversation.ask(&Request::Freeze(pid, how))? {
        Answer::Frozen(frozen) => frozen.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Applies `change`, such as a new priority, to the queued job `pid`, and lists the job queue.
///
/// Returns `None` if the job to change is not queued. The queue counts as empty if the agent is not running.
pub fn queue(runtime: &RuntimeDir, pid: Pid, change: Change) -> Result<Option<Vec<Queued>>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(matches!(change, Change::Show).then(Vec::new));
    };
    match conversation.ask(&Request::ChangeQueue { pid, change })? {
        Answer::Queue(queued) => Ok(queued),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Removes the jobs of `project` that have not started from the queue, and returns their pids.
pub fn cancel_queued(runtime: &RuntimeDir, project: &std::ffi::OsStr) -> Result<Vec<Pid>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(Vec::new());
    };
    match conversation.ask(&Request::CancelQueued(project.to_owned()))? {
        Answer::Cancelled(pids) => Ok(pids),
        _ => Err(conversation.invalid_reply()),
    }
}

fn own_environment() -> Vec<Vec<u8>> {
    let environment = afield_home_sys::process::environment();
    environment.into_iter().map(|entry| entry.into_bytes()).collect()
}

/// Stops all afield daemons that use the directory `runtime`, and waits for them to exit. This includes
/// daemons with another mount namespace, root or afield version. A daemon with running guests refuses unless
/// `force` is set. A batch job stops only its own.
pub fn stop(runtime: &RuntimeDir, force: bool) -> Result<Stopped, ClientError> {
    let agents = match runtime.is_of_batch_job() {
        true => vec![runtime.clone(), runtime.of_own_view()],
        false => runtime.all(),
    };

    let mut outcome = Stopped::None;
    // Stop the remaining agents even if one refuses.
    for runtime in agents {
        match stop_one(&runtime, force)? {
            Stopped::None => {}
            Stopped::Ended if !matches!(outcome, Stopped::None) => {}
            stopped => outcome = stopped,
        }
    }
    Ok(outcome)
}

fn stop_one(runtime: &RuntimeDir, force: bool) -> Result<Stopped, ClientError> {
    match runtime.check() {
        Err(RuntimeError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            return Ok(Stopped::None);
        }
        checked => checked?,
    }
    let path = runtime.socket();
    let socket = match UnixStream::connect(&path) {
        Ok(socket) => socket,
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ) =>
        {
            return Ok(Stopped::None);
        }
        Err(source) => return Err(ClientError::Io { path, source }),
    };
    let mut conversation = AgentConnection::handshake(socket, path)?;
    // `Stop` is the only request that must work across versions.
    conversation.version = None;
    let process = conversation.process();
    match conversation.ask(&Request::Stop { force })? {
        Answer::Ending => conversation.wait_end(process).map(|()| Stopped::Ended),
        Answer::Busy(count) => Ok(Stopped::Busy(count)),
        Answer::HoldsState(count) => Ok(Stopped::Holds(count)),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Has the agent end contained `jobs`, and the orphans of `project`. Does not wait for that.
pub fn end_jobs(
    runtime: &RuntimeDir,
    jobs: Vec<Pid>,
    project: Option<&std::ffi::OsStr>,
) -> Result<(), ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(());
    };
    match conversation.ask(&Request::EndJobs(jobs, project.map(Into::into)))? {
        Answer::Ending => Ok(()),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Asks the agent at the other end of `socket` to exit if it is idle, and waits until it has.
pub(crate) fn retire(socket: OwnedFd, runtime: &RuntimeDir) -> Result<Retirement, ClientError> {
    let mut conversation = AgentConnection::handshake(socket.into(), runtime.socket())?;
    let process = conversation.process();
    match conversation.ask(&Request::Retire)? {
        Answer::Retirement(Retirement::Ending) => conversation.wait_end(process).map(|()| Retirement::Ending),
        Answer::Retirement(answer) => Ok(answer),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Returns the status of the agent, or `None` if it is not running.
pub fn status(runtime: &RuntimeDir) -> Result<Option<Status>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Ok(None);
    };
    match conversation.ask(&Request::Status)? {
        Answer::Status(status) => Ok(Some(status)),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Makes `calls` empty RPCs to a node, and returns the time that each spent in each stage. The agent must be
/// running.
pub fn measure(
    runtime: &RuntimeDir,
    place: Place,
    name: &str,
    calls: u32,
) -> Result<Vec<Measured>, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    };
    let request = Request::Measure {
        place,
        place_name: name.to_owned(),
        calls,
    };
    match conversation.ask(&request)? {
        Answer::Measured(measured) => measured.map_err(ClientError::Refused),
        _ => Err(conversation.invalid_reply()),
    }
}

/// Migrates a process to a node or to home, reporting progress to `watcher`. The migration is cancelled if
/// the caller exits before it completes.
pub fn move_to(
    runtime: &RuntimeDir,
    pid: Pid,
    place: Option<Place>,
    name: &str,
    force: bool,
    mut watcher: impl FnMut(Progress),
) -> Result<Moved, ClientError> {
    let Some(mut conversation) = AgentConnection::begin(runtime)? else {
        return Err(ClientError::Refused(format!("process {pid} is not on a node")));
    };
    // Stopping and recreating the threads can take arbitrarily long.
    let unlimited = conversation.socket.set_read_timeout(None);
    unlimited.map_err(|source| conversation.io(source))?;
    let request = Request::Move {
        loss: None,
        pid,
        force,
        place,
        place_name: name.to_owned(),
        environment: std::env::vars_os()
            .map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat())
            .collect(),
    };
    let mut answer = conversation.ask(&request)?;
    loop {
        match answer {
            Answer::Moving(progress) => watcher(progress),
            Answer::Moved(moved) => return moved.map_err(ClientError::Refused),
            _ => return Err(conversation.invalid_reply()),
        }
        answer = conversation.receive()?;
    }
}

/// Waits up to `ANSWER_TIME_MAX` for the process behind a pidfd to exit.
fn wait_for(process: &OwnedFd) {
    let limit = Timespec {
        tv_sec: ANSWER_TIME_MAX.as_secs() as i64,
        tv_nsec: 0,
    };
    let mut polls = [PollFd::new(process, PollFlags::IN)];
    // A timeout is harmless: the process has closed its files and is about to exit.
    let _ = rustix::io::retry_on_intr(|| poll(&mut polls, Some(&limit)));
}

/// Maximum time to wait for a reply from the agent.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);

/// A client's connection to the agent.
pub(crate) struct AgentConnection {
    path: PathBuf,
    pub(crate) socket: UnixStream,
    incoming: Incoming,
    /// The afield version of the agent if it is incompatible with this client's version, otherwise `None`.
    version: Option<String>,
    /// The step that the terminal shows while an answer is awaited.
    step: Option<Step>,
}

impl AgentConnection {
    /// Connects to the agent and performs the handshake. Returns `None` if no agent is running.
    pub(crate) fn begin(runtime: &RuntimeDir) -> Result<Option<Self>, ClientError> {
        let path = runtime.socket();
        match runtime.check() {
            Err(RuntimeError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            checked => checked?,
        }
        match crate::start::find_any(runtime) {
            Ok(Some((socket, runtime))) => Self::handshake(socket.into(), runtime.socket()).map(Some),
            Ok(None) => Ok(None),
            Err(StartError::Io { path, source }) => Err(ClientError::Io { path, source }),
            Err(error) => {
                let source = io::Error::other(error);
                Err(ClientError::Io { path, source })
            }
        }
    }

    fn handshake(socket: UnixStream, path: PathBuf) -> Result<Self, ClientError> {
        let mut conversation = Self {
            path,
            socket,
            incoming: Incoming::default(),
            version: None,
            step: None,
        };
        conversation
            .socket
            .set_read_timeout(Some(ANSWER_TIME_MAX))
            .map_err(|source| conversation.io(source))?;
        conversation.send(&Greeting::ours())?;
        let greeting: Greeting = conversation.receive()?;
        if !greeting.is_compatible() {
            conversation.version = Some(greeting.version);
        }
        Ok(conversation)
    }

    fn show(&mut self, text: String) {
        self.step = Some(Step::begin(Some(text)));
    }

    fn ask(&mut self, request: &Request) -> Result<Answer, ClientError> {
        self.request(request)?;
        self.receive()
    }

    pub(crate) fn request(&mut self, request: &Request) -> Result<(), ClientError> {
        if let Some(theirs) = self.version.take() {
            return Err(ClientError::Version {
                theirs,
                ours: env!("CARGO_PKG_VERSION").to_owned(),
            });
        }
        self.send(request)
    }

    fn send<T: Serialize>(&mut self, message: &T) -> Result<(), ClientError> {
        channel::send_control(self.socket.as_fd(), 0, message, None).map_err(|error| self.failed(error))
    }

    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ClientError> {
        let frame = match &self.step {
            Some(step) => {
                let time_max = self.socket.read_timeout().map_err(|source| self.io(source))?;
                step.wait_frame(&mut self.incoming, self.socket.as_fd(), time_max)
            }
            None => self.incoming.wait_frame(self.socket.as_fd()),
        };
        let frame = frame.map_err(|error| self.failed(error))?;
        wire::decode(&frame.payload).map_err(|_| self.invalid_reply())
    }

    /// Waits until the agent closes the connection, and its `process` is gone.
    fn wait_end(&mut self, process: Option<OwnedFd>) -> Result<(), ClientError> {
        match self.incoming.wait_frame(self.socket.as_fd()) {
            Err(ChannelError::Closed) => {
                // An exiting process closes its files before it is gone.
                process.iter().for_each(wait_for);
                Ok(())
            }
            Err(error) => Err(self.failed(error)),
            Ok(_) => Err(self.invalid_reply()),
        }
    }

    /// Returns a pidfd for the agent, if it is visible in this pid namespace.
    fn process(&self) -> Option<OwnedFd> {
        let (pid, _) = afield_home_sys::process::peer_of(self.socket.as_fd()).ok()?;
        pidfd::open(pid).ok()
    }

    fn io(&self, source: io::Error) -> ClientError {
        ClientError::Io {
            path: self.path.clone(),
            source,
        }
    }

    fn failed(&self, error: ChannelError) -> ClientError {
        match error {
            ChannelError::Io(source) => self.io(source),
            ChannelError::Closed => self.io(io::ErrorKind::UnexpectedEof.into()),
            _ => self.invalid_reply(),
        }
    }

    fn invalid_reply(&self) -> ClientError {
        ClientError::InvalidReply {
            path: self.path.clone(),
        }
    }
}
