//! A detached job, and what a node says about its snapshots and their jobs.

use std::ffi::OsString;

use afield_link::devices::DeviceRequest;
use afield_link::resources::NodeDirectory;
use serde::{Deserialize, Serialize};

use crate::{Id, Miss, RawPath};

/// The settings that the jobs of one snapshot have in common, besides its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    pub project: RawPath,
    /// The machine and root directory whose files the snapshot has.
    pub origin: String,
    /// The volumes that are build directories. The snapshot gets a copy of each.
    pub builds: Vec<RawPath>,
    /// The [link's protocol](afield_link::PROTOCOL). A keeper reads only the [`Launch`]es of its own version.
    pub protocol: u32,
}

/// The part of a job that is shown to the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub id: Id,
    pub name: String,
    pub command: String,
    /// By home's clock.
    pub submitted_ns: i64,
    /// Set if the job waits in the node's queue.
    pub priority: Option<i32>,
    /// The volumes that it shares with other jobs.
    pub volumes: Vec<RawPath>,
}

/// How to start a job. The environment may hold tokens, so the node deletes this once the job has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    pub arguments: Vec<OsString>,
    pub environment: Vec<Vec<u8>>,
    pub directory: RawPath,
    pub uid: u32,
    pub gid: u32,
    pub umask: u32,
    pub nice: i32,
    /// The soft limits on open files and on the stack.
    pub limits: [Option<u64>; 2],
    pub keeps_tmpdir: bool,
    pub devices: DeviceRequest,
    /// The node's directories and volumes, without the [`Scope::builds`].
    pub directories: Vec<NodeDirectory>,
    /// The `options` of the saved node.
    pub options: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// As a shell reports it.
    Exited(u8),
    /// afield has ended the job, for this reason.
    Failed(String),
    /// The node has restarted, or the snapshot's keeper was killed.
    Lost,
    /// It has left the queue without running.
    Cancelled,
}

/// Times are in milliseconds, by the node's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    pub job: Job,
    pub started_ms: Option<i64>,
    pub end: Option<(End, i64)>,
    /// Whether the first process has exited, and others still have the job's output open.
    pub has_leftovers: bool,
    /// The longest waits for home, each with its duration.
    pub waited: Vec<(RawPath, i64)>,
    /// Whether `afield attach` has shown its end.
    pub is_attached: bool,
}

/// A miss for which a process is waiting now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    pub miss: Miss,
    pub job: Option<Id>,
    pub since_ms: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotState {
    pub id: Id,
    /// Grows with each addition to the snapshot.
    pub revision: u64,
    /// In the order of their submission.
    pub jobs: Vec<JobState>,
    pub waits: Vec<Wait>,
    /// The number of misses since the keeper has started.
    pub misses: u64,
    /// The project's files that have changed at home between the submission and their first use.
    pub newer: Vec<RawPath>,
    /// Whether the node has crashed before the layer was on its disk, so that any file there may be incomplete.
    pub has_crashed: bool,
    /// The number of conflicts, once the results have come home.
    pub conflicts: Option<u64>,
    /// Whether the node still has changes, or may get some.
    pub has_layer: bool,
}

impl SnapshotState {
    pub fn is_running(&self) -> bool {
        self.jobs.iter().any(|it| it.end.is_none())
    }

    /// Returns whether every job that has run has exited with status 0.
    pub fn has_succeeded(&self) -> bool {
        let is_fine = |it: &JobState| matches!(it.end, Some((End::Exited(0) | End::Cancelled, _)));
        !self.has_crashed && self.jobs.iter().all(is_fine)
    }
}

/// All that a node has of one home's detached jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node's host name.
    pub machine: String,
    pub cpus: u32,
    pub now_ms: i64,
    pub snapshots: Vec<SnapshotState>,
}

impl Status {
    pub fn snapshot(&self, id: Id) -> Option<&SnapshotState> {
        self.snapshots.iter().find(|it| it.id == id)
    }

    /// Changes whenever anything but the time does.
    pub fn digest(&self) -> crate::Hash {
        crate::hash(&afield_link::wire::encode(&self.snapshots).unwrap_or_default())
    }
}
