//! The agent's configuration.

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use afield_confine::grant::Grant;
use afield_file_service::files::prefetch::PrefetchBudget;
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;
use afield_sched::memory::{needed_bytes, reserve_bytes};

/// Configuration of the agent.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory in which the agent creates its listening sockets.
    pub runtime: RuntimeDir,
    /// How long the agent keeps running without a job. Zero disables this timeout.
    pub idle: Duration,
    /// Whether the agent stays beyond that time for sessions with the user's own nodes.
    pub outlasts_breaks: bool,
    /// Arguments that make this executable run as a node on the home machine. An example is `["node",
    /// "--embedded-fd"]`. The agent appends the descriptor number of the node's socket to home.
    pub node_arguments: Vec<OsString>,
    /// Number of threads that read and serve a node's requests, per connection.
    pub readers: usize,
    /// Path of this home's key, which is generated on first use.
    pub key: PathBuf,
    /// Timeout for re-establishing a lost connection to a node.
    pub grace: Duration,
    /// Whether nodes cache home's files until home invalidates them.
    pub caches: bool,
    /// Whether that includes the files on shared file systems.
    pub caches_shared: bool,
    /// The files that the user has declared to be lock memory or data.
    pub mapped_files: afield_abi::mapped_files::MappedFiles,
    /// Limits on the FUSE replies that home prefetches to remote nodes.
    pub prefetch_policy: PrefetchBudget,
    /// The hosts from which nodes may download, besides the public ones. Absent if they may download nothing.
    pub download_hosts: Option<afield_archives::Hosts>,
    /// Path of the file that records programs' file accesses, for prefetching.
    pub access_history: PathBuf,
    /// Directory for state that must survive a reboot.
    pub state: PathBuf,
    /// Nodes to which guests can migrate when their node shuts down.
    pub nodes: KnownNodes,
    /// A callback that looks up an untrusted node's permissions in the configuration. A node is untrusted if
    /// it has `restrict = true`.
    pub grants: Grants,
    pub shell_projects: ShellProjects,
    /// Where a node on this machine may have contained jobs' temporary files. Confined jobs do not see these paths.
    pub temporary_directories: Vec<PathBuf>,
    /// Directory for the files that lost programs have not finished.
    pub store: PathBuf,
    /// Bytes of memory that home keeps free when accepting guests evicted from a node. A node evicts guests
    /// when it runs short of memory. Zero selects a default.
    pub reserve_bytes: u64,
    /// If false, the jobs of a node that has drained are frozen at home until they have another.
    pub computes_at_home: bool,
}

impl Options {
    /// Returns whether home can spare the memory for processes of this size.
    pub(crate) fn has_memory_for(&self, bytes: u64) -> bool {
        let (total, free) = afield_linux::machine::memory();
        let reserve = match self.reserve_bytes {
            0 => reserve_bytes(total),
            configured => configured,
        };
        free.saturating_sub(reserve) >= needed_bytes(bytes)
    }
}

/// A callback that reads the configuration and returns the address and name of each known node.
#[derive(Clone)]
pub struct KnownNodes(pub Arc<dyn Fn() -> Vec<NamedNode> + Send + Sync>);

impl fmt::Debug for KnownNodes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KnownNodes")
    }
}

/// A function that reads a node's access limits from the configuration file. It returns `None` if the node
/// has no limits. The second argument is a client's environment, which selects the file; without it, the
/// agent's own configuration is used.
type GrantLoader = dyn Fn(&Place, Option<&[Vec<u8>]>) -> Result<Option<Grant>, ConfigError> + Send + Sync;

/// A callback that reads from the configuration what a node with `restrict = true` may access at home.
#[derive(Clone)]
pub struct Grants(pub Arc<GrantLoader>);

impl fmt::Debug for Grants {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Grants")
    }
}

/// The functions that compare a running shell with projects' files. Each takes the job's
/// [description](afield_link::contain::Containment::description) and environment.
#[derive(Debug, Clone, Copy)]
pub struct ShellProjects {
    /// Returns the warning for a directory, if the shell lacks something of the project there.
    pub warning: fn(&[u8], &Environment, &Path) -> Option<String>,
    /// Returns the ports that are now approved for the shell's own project.
    pub ports: fn(&[u8], &Environment) -> Option<afield_link::ports::Ports>,
}

/// Entries of the form `NAME=VALUE`.
type Environment = [Vec<u8>];

/// A function that loads the configuration of the agent.
pub type Loader = Box<dyn Fn() -> Result<Options, ConfigError> + Send + Sync>;

/// A mistake in the configuration. Its format is known only to the caller of [`serve`](crate::serve).
pub type ConfigError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the file in which the agent leaves the hashes of files' contents for its successor.
pub fn saved_hashes(access_history: &Path) -> PathBuf {
    let mut path = access_history.as_os_str().to_owned();
    path.push(".hashes");
    path.into()
}
