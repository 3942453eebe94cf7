//! Requests that ask the agent to save, restore or schedule checkpoints.

use std::ffi::OsString;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use afield_linux::Pid;
use afield_linux::atomic_file::{self, Options, TemporaryName};
use serde::{Deserialize, Serialize};

use crate::channel;
use crate::client::{AgentConnection, ClientError};
use crate::messages::Request;
use crate::place::NamedNode;
use crate::reports::Progress;
use crate::runtime::RuntimeDir;

/// The hidden subcommand that a deputy executes to resume its job from the last checkpoint.
pub const RESUME_SUBCOMMAND: &str = "resume-job";

/// A request to save, restore or schedule a checkpoint. The agent answers with [`Reply`] messages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CheckpointRequest {
    /// Take one checkpoint. Disconnecting cancels it.
    Save(SaveRequest),
    /// Restore a checkpoint on a node. This request is followed by one empty frame per saved process. Each
    /// frame has a socket attached that is connected to the process's new deputy.
    Restore(RestoreRequest),
    /// Replace or cancel the periodic checkpoints of a process and its descendants.
    Schedule(Pid, Option<Schedule>),
}

/// The arguments of `afield checkpoint`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SaveRequest {
    pub pid: Pid,
    /// The absolute path of the checkpoint file.
    pub file: OsString,
    /// Include the process's descendants.
    pub tree: bool,
    /// Kill the processes once the checkpoint is on disk.
    pub exit: bool,
}

/// A request to restore a checkpoint on a node. The sender has already created the processes that will become
/// the deputies.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The absolute path of the checkpoint file.
    pub file: OsString,
    /// The timestamp that the checkpoint in `file` is expected to have. A different timestamp means that the
    /// file has been replaced, and the restore fails.
    pub taken_us: u64,
    /// The node, and its name as given by the user.
    pub node: NamedNode,
    /// The client's environment, passed to ssh.
    pub environment: Vec<Vec<u8>>,
    /// Restore even if the node's CPU lacks features that the programs may use.
    pub force: bool,
    /// The current paths of the files that the saved processes use, in the order in which the checkpoint
    /// lists them.
    pub paths: Vec<OsString>,
    /// The new deputy for each process in the checkpoint.
    pub deputies: Vec<NewDeputy>,
}

/// A process that waits to become the deputy of a restored guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewDeputy {
    pub pid: Pid,
    /// The process's descriptors, as a serialized `Inventory` (defined in `afield-deputy`).
    pub inventory: Vec<u8>,
    /// The words in the guest's memory that may identify a lock's owner. Each entry holds an address and the
    /// thread ID found there. A mutex, for example, stores its owner's thread ID, which may need patching if
    /// the restored thread gets a new ID.
    pub lock_owners: Vec<(u64, Pid)>,
}

/// The settings of `--checkpoint-every`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Schedule {
    pub interval: Duration,
    /// The absolute path of the checkpoint file.
    pub file: OsString,
    /// The directory for the bytes that resuming removes from files.
    pub store: OsString,
    /// Whether to keep the checkpoint file after the job ends.
    pub is_kept: bool,
    /// True if the job was resumed from the checkpoint file, so that the file already holds a usable
    /// checkpoint.
    pub is_resumed: bool,
    /// The time of the checkpoint in `file`, if the job continues from it on a node and so extends its undo log.
    pub continues_us: Option<u64>,
    /// The job's `--config` option, used to find another node on which to resume the job from its checkpoint.
    pub config: Option<OsString>,
    /// The address and name of the node on which the job was started. They are stored here because the
    /// configuration file may not list that node.
    pub node: Option<NamedNode>,
}

impl Schedule {
    /// Writes the [`resume_file`] at `path`.
    pub fn store(&self, path: &Path) -> io::Result<()> {
        let bytes = afield_link::wire::encode(self).map_err(io::Error::other)?;
        atomic_file::replace(path, &bytes, Options::PLAIN.through(TemporaryName::Reused))
    }

    /// Reads and removes the [`resume_file`] at `path`.
    pub fn take(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path)?;
        fs::remove_file(path)?;
        afield_link::wire::decode(&bytes).map_err(io::Error::other)
    }
}

/// A report on a checkpoint that has been written.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Saved {
    pub pids: Vec<Pid>,
    /// The amount of memory that was copied.
    pub memory_bytes: u64,
    pub file_bytes: u64,
    /// The total time for which processes were stopped.
    pub pause: Duration,
    /// Explanations of what a restore will not bring back.
    pub losses: Vec<String>,
    /// The indices of the `losses` that concern standard input, which a resumed job keeps.
    pub input_losses: Vec<usize>,
}

/// The answer of the agent to a [`CheckpointRequest`]. Further answers follow only after `Progress`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Reply {
    Progress(Progress),
    Failed(String),
    Saved(Saved),
    Restored,
    /// The job's periodic checkpoints have been rescheduled or cancelled.
    ///
    /// `is_input_unread` is true if resuming from the last checkpoint is known to lose no input: the job's
    /// stdin is a pipe that has not been read since then.
    Scheduled {
        is_input_unread: bool,
    },
}

/// Returns the current time in microseconds since the Unix epoch.
pub fn now_us() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_micros() as u64)
}

/// Returns the path of the file that describes how to resume job `pid`. The file exists only while the job
/// can be resumed from a checkpoint.
pub fn resume_file(runtime: &RuntimeDir, pid: Pid) -> PathBuf {
    let start = afield_home_sys::proc::start_time(pid).unwrap_or_default();
    runtime.path().join(format!("resume.{pid}.{start}"))
}

/// Takes a checkpoint, reporting progress to `watcher`. The agent must be running.
pub fn save(
    runtime: &RuntimeDir,
    request: SaveRequest,
    watcher: impl FnMut(Progress),
) -> Result<Saved, ClientError> {
    match ask(runtime, CheckpointRequest::Save(request), &[], watcher)? {
        Reply::Saved(saved) => Ok(saved),
        _ => Err(ClientError::InvalidReply {
            path: runtime.socket(),
        }),
    }
}

/// Asks the agent, which must be running, to restore a checkpoint on a node. `channels` are sockets connected
/// to the processes that will be the restored guests' deputies.
pub fn restore(
    runtime: &RuntimeDir,
    request: RestoreRequest,
    channels: &[OwnedFd],
) -> Result<(), ClientError> {
    ask(runtime, CheckpointRequest::Restore(request), channels, drop).map(drop)
}

/// Replaces or cancels the periodic checkpoints of `pid`. After this returns, the old schedule writes no more
/// checkpoints.
///
/// Returns true if the job has certainly not read its input pipe since the last checkpoint. Resuming from
/// that checkpoint then loses no input.
pub fn schedule(runtime: &RuntimeDir, pid: Pid, schedule: Option<Schedule>) -> Result<bool, ClientError> {
    let reply = ask(runtime, CheckpointRequest::Schedule(pid, schedule), &[], drop)?;
    Ok(matches!(
        reply,
        Reply::Scheduled {
            is_input_unread: true
        }
    ))
}

fn ask(
    runtime: &RuntimeDir,
    request: CheckpointRequest,
    descriptors: &[OwnedFd],
    mut watcher: impl FnMut(Progress),
) -> Result<Reply, ClientError> {
    let ended = || ClientError::Refused("the agent has ended".to_owned());
    let mut agent = AgentConnection::begin(runtime)?.ok_or_else(ended)?;
    // The duration depends on the amount of memory.
    agent.socket.set_read_timeout(None).map_err(|_| ended())?;
    agent.request(&Request::Checkpoint(Box::new(request)))?;
    for descriptor in descriptors {
        channel::send_control(agent.socket.as_fd(), 0, &(), Some(descriptor.as_fd())).map_err(|_| ended())?;
    }
    loop {
        match agent.receive().map_err(|_| ended())? {
            Reply::Progress(progress) => watcher(progress),
            Reply::Failed(why) => return Err(ClientError::Refused(why)),
            reply => return Ok(reply),
        }
    }
}
