//! Configuration. In order of precedence, values come from options, environment variables, the file, and
//! defaults.
//!
//! Every value records its source, for `afield config show`.

pub mod access;
mod directories;
pub mod edit;
pub mod environment;
pub mod file;
pub mod hosts;
mod load;
pub mod node_directories;
pub mod node_storage;
mod nodes;
mod path_base;
pub mod ports;
mod show;
pub mod slurm;
pub mod spelling;
pub mod views;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use afield_link::secure::files::FileError;
use afield_link::shortcuts::Shortcuts;
use afield_proto::batch::BatchJob;
use afield_proto::runtime::RuntimeDir;
use afield_sched::Pins;
use thiserror::Error;
use tracing_subscriber::filter::Targets;

use access::NodeAccess;
pub use nodes::Target;
pub use path_base::PathBase;

/// Built-in target names that cannot be used as node names.
pub const RESERVED_NAMES: [&str; 2] = ["embedded", "home"];

/// Maximum number of threads at home that read and serve one node's requests.
pub const READERS_MAX: u64 = 64;

/// Maximum configurable timeout for reconnecting to a node.
pub const GRACE_SECONDS_MAX: u64 = 365 * 86_400;

/// An error in loading or applying the configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("{}: {}", path.display(), crate::failure::error_text(source))]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{}:{line}: {message}", path.display())]
    File {
        path: PathBuf,
        line: usize,
        message: String,
    },
    #[error("{name}: {message}")]
    Value { name: &'static str, message: String },
    #[error("unknown node `{name}`: known nodes are {known}; or give HOST:PORT")]
    UnknownNode { name: String, known: String },
    #[error(
        "`{0}` is not a node: write HOST:PORT, ssh://[USER@]HOST[:PORT], or a name (see `afield trust list`)"
    )]
    Address(String),
    #[error(
        "`{0}` names several nodes, but a process runs on one: name one or `any`, or use `afield run --spread`"
    )]
    Several(String),
    #[error("`home` is this machine, not a node")]
    Home,
    #[error("`{0}` needs a saved node: add one with `afield node add NAME ssh://USER@HOST`")]
    NoneSaved(String),
    #[error(
        "this job has no node, and `scheduling.compute_at_home` is false: name one with `--on`, or use `--on home`"
    )]
    NoNode,
    #[error(transparent)]
    Range(#[from] hosts::HostsError),
    #[error(
        "node {name} is not trusted yet: `afield trust add NAME {address} --ask` shows its key and asks you, or give the \
         fingerprint that `afield node` prints there"
    )]
    Untrusted { name: String, address: String },
    #[error(transparent)]
    Trust(#[from] FileError),
}

own!(ConfigError);

/// The origin of a configuration value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Default,
    /// The configuration file, at this line number.
    File(usize),
    Environment(&'static str),
    Option(&'static str),
}

/// A configuration value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting<T> {
    pub value: T,
    pub source: Source,
}

impl<T> Setting<T> {
    /// Replaces the value by that of the option `name`, if it is given.
    pub fn set(&mut self, name: &'static str, option: Option<T>) {
        if let Some(value) = option {
            (self.value, self.source) = (value, Source::Option(name));
        }
    }

    /// Returns whether the user has chosen the value for this command, by an option or a variable.
    pub fn is_explicit(&self) -> bool {
        matches!(self.source, Source::Option(_) | Source::Environment(_))
    }
}

/// The options that override settings.
#[derive(Debug, Default, Clone)]
pub struct Options {
    pub config: Option<PathBuf>,
    pub runtime_dir: Option<PathBuf>,
    pub on: Option<String>,
    pub spread: Option<bool>,
    pub portable: bool,
    pub fallback: Option<bool>,
    pub verbose: bool,
    pub idle_seconds_max: Option<u64>,
    pub readers: Option<u64>,
    pub log: Option<String>,
}

impl Options {
    /// Returns the command-line arguments for starting the agent, except for its runtime directory.
    pub fn agent_arguments(&self) -> Vec<OsString> {
        let config = self
            .config
            .iter()
            .flat_map(|file| ["--config".into(), file.into()]);
        ["agent".into(), "run".into()].into_iter().chain(config).collect()
    }

    /// Returns the options with which another afield command uses the same files.
    pub fn path_arguments(&self) -> Vec<OsString> {
        let paths = [("--config", &self.config), ("--runtime-dir", &self.runtime_dir)];
        let given = paths
            .into_iter()
            .filter_map(|(option, path)| Some([option.into(), path.clone()?.into()]));
        given.flatten().collect()
    }
}

/// The effective configuration.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The options with which these settings were loaded.
    pub options: Options,
    /// Path of the configuration file, and whether it exists.
    pub file: (PathBuf, bool),
    /// The node that jobs run on.
    pub on: Setting<String>,
    /// Whether to run the command at home and distribute the programs that it executes over nodes.
    pub spread: Setting<bool>,
    /// Whether to hide from jobs the CPU features that a node has and home lacks.
    pub portable: Setting<bool>,
    /// Whether a job runs at home if its node is down.
    pub fallback: Setting<bool>,
    /// Names of programs that always stay at home with `--spread`.
    pub stay: Setting<Vec<String>>,
    /// Names of programs that `--spread` sends to a node whenever one has capacity.
    pub go: Setting<Vec<String>>,
    /// The directories that a job holds, relative to its working directory.
    pub own: Setting<Vec<String>>,
    /// Whether to report system calls that are unsupported on a node.
    pub verbose: Setting<bool>,
    /// The daemons' log filter.
    pub log: Setting<String>,
    /// The directory that holds the sockets of the agent. Jobs connect to the agent there.
    pub runtime_dir: Setting<PathBuf>,
    /// Idle timeout of the agent. The agent exits after this many seconds without a job.
    pub idle_seconds_max: Setting<u64>,
    /// Number of threads at home that read and serve each node's requests.
    pub readers: Setting<u64>,
    /// Seconds that home waits for a lost connection to a node to be re-established.
    pub grace_seconds: Setting<u64>,
    /// Whether nodes cache home's files and their metadata until home invalidates them.
    pub cache: Setting<bool>,
    /// Whether that includes the files on shared file systems.
    pub cache_shared: Setting<bool>,
    /// Patterns for further files whose mappings hold locks.
    pub lock_memory: Setting<Vec<String>>,
    /// Patterns for further files that several machines may map for writing.
    pub mapped_data: Setting<Vec<String>>,
    /// Maximum number of FUSE replies that home prefetches to a node per program.
    pub ahead_answers_max: Setting<u64>,
    /// Maximum bytes of FUSE replies that home prefetches to a node per program.
    pub ahead_bytes_max: Setting<u64>,
    /// Path of the file that records programs' file accesses, for prefetching.
    pub asked: Setting<PathBuf>,
    /// The shortcuts for file requests that are switched off.
    pub shortcuts_off: Setting<Shortcuts>,
    /// Whether nodes download public software instead of receiving it from home.
    pub download: Setting<bool>,
    /// The hosts from which they may, besides the public ones.
    pub download_hosts: Setting<Vec<afield_archives::Host>>,
    /// Maximum size in bytes of a node's on-disk cache of homes' files.
    pub contents_bytes_max: Setting<u64>,
    /// Directory of a node's on-disk cache of homes' files.
    pub contents_directory: Setting<PathBuf>,
    /// Directory in which a node stores homes' volumes.
    pub volumes_directory: Setting<PathBuf>,
    /// The `[scheduling]` settings: the time allowed for evacuating a node, the job queue's time slice, and
    /// the memory that home keeps free.
    pub scheduling: Scheduling,
    /// The configured nodes by name, with how to reach each.
    pub nodes: BTreeMap<String, Setting<NodeAccess>>,
    /// The permissions of each node with `restrict = true`, by node name. They cover home's files, network
    /// access and signals.
    pub restricted: BTreeMap<String, views::NodeRights>,
    /// The priority and limits of nodes that are reached by a login, by node name.
    pub node_options: BTreeMap<String, String>,
    /// The directories that every job sees on a node, by node name.
    node_directories: BTreeMap<String, Vec<String>>,
    /// Whether this process runs in an allocation of Slurm, whose other machines are among `nodes`.
    is_in_allocation: bool,
    /// The `[layers]` table: isolation options, such as `hide` and `scratch`, that apply to every job.
    pub layers: views::Layers,
    /// The directory that holds this machine's key and the lists of trusted nodes and authorized homes.
    pub folder: PathBuf,
    /// The directory for state that must survive a reboot.
    pub state: PathBuf,
    /// The default directory for files that can be recreated.
    pub cache_directory: PathBuf,
}

/// The effective values of the `[scheduling]` table.
#[derive(Debug, Clone)]
pub struct Scheduling {
    /// Time that a node gives its guests to leave after `SIGTERM`.
    pub drain_seconds: Setting<u64>,
    /// Seconds that a job started from the job queue may run before a waiting job of the same priority
    /// preempts it; 0 means no limit.
    pub slice_seconds: Setting<u64>,
    /// Bytes of memory that home keeps free when accepting guests evicted from a node. A node evicts guests
    /// when it runs short of memory. With 0, afield chooses the amount.
    pub reserve_bytes: Setting<u64>,
    /// If false, work waits for a node instead of running on this machine.
    pub compute_at_home: Setting<bool>,
}

/// A function that looks up environment variables.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

impl Settings {
    /// Returns the user's per-program overrides for `--spread`. They name the programs that must stay at home
    /// (`stay`) and those that should run on nodes (`go`).
    pub fn pins(&self) -> Pins {
        Pins {
            stay: self.stay.value.clone(),
            go: self.go.value.clone(),
        }
    }

    /// Returns the path of this machine's key file.
    pub fn key(&self) -> PathBuf {
        self.folder.join("key")
    }

    /// Returns the path of the list of nodes that this home trusts.
    pub fn trusted_nodes(&self) -> PathBuf {
        self.folder.join("trusted_nodes")
    }

    /// Returns the path of the list of homes that this node admits.
    pub fn authorized_homes(&self) -> PathBuf {
        self.folder.join("authorized_homes")
    }

    /// Returns the daemons' parsed log filter.
    pub fn log_filter(&self) -> Result<Targets, String> {
        file::log_filter(&self.log.value)
    }

    /// Returns the directory with the sockets through which commands reach the agent.
    pub fn runtime(&self) -> RuntimeDir {
        match self.runtime_dir.source {
            Source::Default => RuntimeDir::from_environment().of_batch_job(BatchJob::current()),
            // An agent receives its own directory this way.
            Source::Option(_) => RuntimeDir::at(&self.runtime_dir.value),
            _ => RuntimeDir::at(&self.runtime_dir.value).of_batch_job(BatchJob::current()),
        }
    }
}

/// Makes a path absolute, unless the working directory has been removed.
pub fn absolute(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    std::path::absolute(&path).unwrap_or(path)
}

#[cfg(test)]
mod tests;
