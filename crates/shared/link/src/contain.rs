//! The settings of a job with `--contain`.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, UNIX_EPOCH};

use afield_linux::Pid;
use serde::{Deserialize, Serialize};

/// Size of the kernel's `struct termios2`.
pub const MODES_BYTES: usize = 44;

/// The `si_code` with which a deputy marks a signal that was sent to its caller's whole process group. Linux does not use this value.
pub const SI_GROUP: i32 = 0x81;

/// The `si_code` of a `SIGTERM` that is meant for every process of a job. Only a negative one can be sent to another process.
pub const SI_MEMBERS: i32 = -0x51;

/// How long processes get between that signal and `SIGKILL`, as with Docker.
pub const TERMINATION_TIME_MAX: Duration = Duration::from_secs(10);

/// The job's value of `NOTIFY_SOCKET`, if home has one.
pub const NOTIFY_SOCKET: &str = "@afield-notify";

/// The file in which a job finds its [description](Containment::description).
pub const DESCRIPTION_PATH: &str = "/.afield/job";

/// The settings of one contained job, in which the jobs of a session may differ.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Containment {
    /// Set if the job shares its container with the project's other jobs.
    pub project: Option<Project>,
    /// Whether the job has asked for a `/tmp` that no other job has.
    pub is_apart: bool,
    pub ports: crate::ports::Ports,
    /// Set if the container has its own `/tmp`. Lists the entries of home's that stay visible.
    pub private_tmp: Option<Vec<OsString>>,
    /// The path below that `/tmp` which leads to home's ssh-agent.
    pub ssh_agent: Option<OsString>,
    pub marks: SessionMarks,
    /// Whether the job keeps the `TMPDIR` of its environment.
    pub keeps_tmpdir: bool,
    /// Whether it is `afield shell`.
    pub is_shell: bool,
    /// The deputy's nice value when the job starts.
    pub nice: i8,
    /// Whether temporary files may hold the plaintext of `--encrypt`, and so must stay off the node's disk.
    pub has_secrets: bool,
    /// For a confined job, a digest of its rights. It finds only the files that jobs with the same digest have left.
    pub confinement: Option<u128>,
    /// The inherited descriptors that are sockets.
    pub sockets: Vec<u32>,
    /// The inherited descriptors that refer to the controlling terminal.
    pub terminals: Vec<u32>,
    /// Set if the job gets a terminal of the node in their place.
    pub relayed_terminal: Option<TerminalSettings>,
    /// Whether the deputy is the leader of its process group, as the first process then is too.
    pub leads_group: bool,
    /// Home's value of `NOTIFY_SOCKET`.
    pub notify_socket: Option<Vec<u8>>,
    /// The job's node and options, for an `afield run` inside it. The node does not interpret this.
    pub description: Vec<u8>,
    /// The project in which `afield stop` ends the job, even if it has a container of its own.
    pub started_in: Option<ProjectRoot>,
    /// Home's directories at the paths of the volumes. A new one brings back a volume that a job has removed.
    pub directories_at_home: Vec<ProjectRoot>,
}

/// A directory's inode number and birth time. Its device number is omitted, since a restart can change that.
pub type DirectoryIdentity = (u64, u64);

/// The directory of a project at home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRoot {
    pub path: OsString,
    /// `None` without a birth time, since another directory may then get the same inode number.
    pub identity: Option<DirectoryIdentity>,
}

impl ProjectRoot {
    /// Describes the directory that is at `path` now.
    pub fn at(path: impl Into<OsString>) -> Self {
        let path = path.into();
        let identity = std::fs::metadata(&path).ok().and_then(|directory| {
            let birth = directory.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
            (!birth.is_zero()).then(|| (directory.ino(), birth.as_nanos() as u64))
        });
        Self { path, identity }
    }

    /// Returns whether this project has the path of the `present` one, or has been renamed to that.
    pub fn has_become(&self, present: &Self) -> bool {
        // A snapshot has the identity of its original.
        let has_left = || Self::at(&self.path).identity != self.identity;
        self.path == present.path
            || self.identity.is_some() && self.identity == present.identity && has_left()
    }
}

/// The project whose container a job joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// Its directory at home.
    pub directory: OsString,
    /// A digest of that, of the job's user and groups, and of all that it may see and use. The jobs of a session with the same digest
    /// share a container, and successive containers a `TMPDIR`. The agent sets it.
    pub digest: u128,
}

/// The numbers with which sessions mark the volumes that their containers use. The agent sets them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionMarks {
    pub own: u64,
    /// Those of the agent's sessions with the node. The node reports any other.
    pub known: Vec<u64>,
}

impl SessionMarks {
    /// All marks are below this number, which is a valid offset in a file.
    pub const END: u64 = 1 << 62;
}

/// The command to which a shell has given its terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Foreground {
    /// Its process group, in the container.
    pub group: Pid,
    /// The arguments of the group's leader, joined by spaces.
    pub command: String,
}

/// The processes of a contained job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobMembers {
    pub listed: Vec<JobMember>,
    /// The number of those that exceed the list's capacity.
    pub omitted: u32,
}

/// One process of a contained job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobMember {
    /// Its pid in the container, which means nothing at home.
    pub pid: Pid,
    /// The start of its arguments, joined by spaces.
    pub command: String,
    /// The TCP ports on which it listens.
    pub ports: Vec<u16>,
    /// Home's ports that lead to those.
    pub published: Vec<crate::ports::PortPair>,
}

/// The state of home's terminal when the job starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSettings {
    /// A `struct termios2`.
    pub modes: Vec<u8>,
    /// Rows, columns, width and height.
    pub size: [u16; 4],
    /// Its path, if that is known.
    pub name: Option<String>,
    /// A number above those of all of home's pseudoterminals.
    pub unused_number: u32,
}
