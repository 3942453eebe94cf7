//! Messages about writes that have yet to reach their files, and about jobs that have lost their home.

use std::ffi::OsString;
use std::time::Duration;

use afield_linux::Pid;
use serde::{Deserialize, Serialize};

use crate::contain::{DirectoryIdentity, ProjectRoot};

/// Maximum number of targets in one request for receipts.
pub const TARGETS_MAX: usize = 256;

/// Maximum number of files, of sessions, and of one session's jobs in [`Leftovers`].
pub const LISTED_MAX: usize = 256;

/// The destination of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// A file that it has opened by name.
    Inode(u64),
    /// The handle of an inherited file.
    File(u64),
    /// The handle of an inherited pipe or terminal.
    Stream(u64),
}

/// The state of a target's writes at one point of the link's stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Empty if home does not know it.
    pub path: Vec<u8>,
    /// Whether a write since the previous receipt has failed, or has been refused.
    pub has_loss: bool,
    /// How many of the last bytes home may not have written yet.
    pub pending_bytes: u64,
    /// Where the next write without an offset will go.
    pub end: Option<u64>,
    /// Home's clock when it sent the receipt, since the epoch.
    pub time_ms: u64,
}

/// Identifies an agent in such a way that a later one can prove that it is gone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// A hash of the machine id, host name and user. Without a machine id, it changes with each boot.
    pub machine: String,
    pub boot: String,
    pub pid_namespace: u64,
    pub pid: Pid,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Job {
    /// By the node's clock, since the epoch.
    pub started_ms: u64,
    pub pid: Pid,
    pub command: String,
}

/// A session that has no contact with its agent, or whose jobs would continue without it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detached {
    pub id: String,
    pub origin: Origin,
    /// The last contact and the end of the grace period, by the node's clock.
    pub contact_ms: u64,
    pub expiry_ms: u64,
    /// Whether it has been notified that its agent is gone.
    pub is_orphan: bool,
    /// Whether it has noticed no outage. It then has no times and lists no jobs.
    #[serde(default)]
    pub has_contact: bool,
    /// Whether it has neither listed jobs nor writes on disk.
    #[serde(default)]
    pub is_idle: bool,
    pub jobs: Vec<Job>,
    /// The wait of each orphaned job that is blocked, such as "for home in mkdir".
    #[serde(default)]
    pub waits: Vec<(Pid, String)>,
    /// The options that give it writable directories of the node.
    pub directories: Vec<String>,
    /// The directory of each contained job's project.
    #[serde(default)]
    pub projects: Vec<(Pid, OsString)>,
    /// The identities of those directories, if they are known.
    #[serde(default)]
    pub identities: Vec<(Pid, DirectoryIdentity)>,
}

impl Detached {
    /// Adds the projects of contained jobs.
    pub fn with_projects(mut self, projects: impl IntoIterator<Item = (Pid, ProjectRoot)>) -> Self {
        for (job, ProjectRoot { path, identity }) in projects {
            self.projects.push((job, path));
            self.identities.extend(identity.map(|identity| (job, identity)));
        }
        self
    }

    pub fn jobs_of(&self, project: &ProjectRoot) -> impl Iterator<Item = Pid> {
        self.projects.iter().filter_map(move |(job, path)| {
            let identity = self.identities.iter().find(|(other, _)| other == job);
            let root = ProjectRoot {
                path: path.clone(),
                identity: identity.map(|(_, identity)| *identity),
            };
            root.has_become(project).then_some(*job)
        })
    }

    /// Returns whether `agent`, whose machine has been up for `uptime`, shows that this session's home has booted since.
    /// A clone of that machine which was running at the last contact does not.
    pub fn precedes_boot_of(&self, agent: &Origin, uptime: Duration, now_ms: u64) -> bool {
        let silence = Duration::from_millis(now_ms.saturating_sub(self.contact_ms));
        !self.has_contact
            && self.origin.machine == agent.machine
            && self.origin.boot != agent.boot
            && silence >= uptime
    }
}

/// A finished file of undelivered writes on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptFile {
    pub name: String,
    pub bytes: u64,
    /// The [machine](Origin::machine) that they were meant for. Empty if the node cannot read the file.
    pub machine: String,
}

/// A node's kept writes and detached sessions for one home key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftovers {
    pub files: Vec<KeptFile>,
    pub sessions: Vec<Detached>,
    /// The node's clock.
    pub now_ms: u64,
}

impl Leftovers {
    /// Returns whether there are writes or jobs for the user to look after.
    pub fn has_work(&self) -> bool {
        !self.files.is_empty() || self.sessions.iter().any(|session| !session.is_idle)
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.sessions.is_empty()
    }
}

/// A change to a node's [`Leftovers`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Says that this session's agent is gone. The session finishes its file, and ends the jobs that can do nothing more.
    Orphan(String),
    /// Ends one job of a session.
    End(String, Pid),
    /// Removes a file that home has saved.
    Remove(String),
    /// Like `End`, but the job's processes get `SIGTERM` and some time first.
    Terminate(String, Pid),
}

/// Part of a [`KeptFile`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Chunk(#[serde(with = "serde_bytes")] pub Vec<u8>);
