//! Configuration. In order of precedence, values come from options, environment variables, the file, and
//! defaults.
//!
//! Every value records its source, for `afield config show`.

pub mod access;
mod approvals;
pub mod copy_patterns;
pub mod edit;
mod environment;
mod file;
pub mod hosts;
mod log_aliases;
pub mod node_directories;
mod pattern_warnings;
pub mod ports;
pub mod project;
mod scheduling;
pub mod slurm;
mod spelling;
pub mod views;
mod worktree;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use afield_dial::trust::TrustedNodes;
use afield_link::secure::files::FileError;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_proto::batch::BatchJob;
use afield_proto::place::{NamedNode, Place, is_address, is_ssh, login_url};
use afield_proto::runtime::RuntimeDir;
use afield_sched::Pins;
use thiserror::Error;
use tracing_subscriber::filter::Targets;

use access::NodeAccess;
use environment::{
    boolean, choose, default_path, folder, folder_in, grace, log, names, number, readers, shortcuts, size,
    text,
};
use file::with_line;

/// Built-in target names that cannot be used as node names.
pub const RESERVED_NAMES: [&str; 2] = ["embedded", "home"];

/// Maximum number of threads at home that read and serve one node's requests.
pub const READERS_MAX: u64 = 64;

/// Default timeout for reconnecting to a node. A node that is not on the user's own account allows less.
const GRACE_SECONDS_DEFAULT: u64 = 7 * 86_400;

/// Whether nodes cache home's files and their metadata by default.
const CACHE_DEFAULT: bool = true;

/// Default limit on the number of FUSE replies prefetched to a node at once. A compiler makes a few
/// hundred requests for its headers.
const AHEAD_ANSWERS_MAX_DEFAULT: u64 = 1024;

/// Default limit on the bytes of FUSE replies prefetched to a node at once.
const AHEAD_BYTES_MAX_DEFAULT: u64 = 1 << 20;

/// Maximum configurable timeout for reconnecting to a node.
pub const GRACE_SECONDS_MAX: u64 = 365 * 86_400;

/// Default size limit of a node's on-disk cache of homes' files.
const CONTENTS_BYTES: u64 = 4 << 30;

/// An error in loading or applying the configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("{}: {}", path.display(), crate::failure::error_text(source))]
    Unreadable {
        /// Path of the configuration file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The configuration file is invalid.
    #[error("{}:{line}: {message}", path.display())]
    File {
        /// Path of the configuration file.
        path: PathBuf,
        /// Line number, starting at 1.
        line: usize,
        /// Description of the error and of what was expected.
        message: String,
    },
    /// An environment variable or option has an invalid value.
    #[error("{name}: {message}")]
    Value {
        /// Name of the variable or option.
        name: &'static str,
        /// Description of the error and of what was expected.
        message: String,
    },
    /// The node name is unknown.
    #[error("unknown node `{name}`: known nodes are {known}; or give HOST:PORT")]
    UnknownNode {
        /// The node name that the user gave.
        name: String,
        /// Comma-separated list of the valid node names.
        known: String,
    },
    /// The node name looks like an address but is malformed.
    #[error(
        "`{0}` is not a node: write HOST:PORT, ssh://[USER@]HOST[:PORT], or a name (see `afield trust list`)"
    )]
    Address(String),
    /// The name is a list, where one node is expected.
    #[error(
        "`{0}` names several nodes, but a process runs on one: name one or `any`, or use `afield run --spread`"
    )]
    Several(String),
    /// A range of nodes is invalid.
    #[error(transparent)]
    Range(#[from] hosts::HostsError),
    /// No trusted key is recorded for the node.
    #[error(
        "node {name} is not trusted yet: `afield trust add NAME {address} --ask` shows its key and asks you, or give the \
         fingerprint that `afield node` prints there"
    )]
    Untrusted {
        /// The node name that the user gave.
        name: String,
        /// The node's address, as `HOST:PORT`.
        address: String,
    },
    /// The trusted nodes cannot be loaded, or the configuration file cannot be edited.
    #[error(transparent)]
    Trust(#[from] FileError),
}

/// The origin of a configuration value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The built-in default.
    Default,
    /// The configuration file, at this line number.
    File(usize),
    /// An environment variable.
    Environment(&'static str),
    /// An option on the command line.
    Option(&'static str),
}

/// A configuration value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting<T> {
    /// The effective value.
    pub value: T,
    /// The origin of the value.
    pub source: Source,
}

/// Configuration overrides from the command line.
#[derive(Debug, Default, Clone)]
pub struct Options {
    pub config: Option<PathBuf>,
    pub runtime_dir: Option<PathBuf>,
    pub on: Option<String>,
    pub spread: bool,
    pub jobs: Option<afield_supervisor::Jobs>,
    pub portable: bool,
    pub fallback: bool,
    /// Whether it has been decided if the job falls back. `on` then says where it runs.
    pub is_fallback_decided: bool,
    /// Whether the job is `afield shell`, to which the settings `spread` and `fallback` do not apply.
    pub is_shell: bool,
    pub own: Vec<String>,
    pub retry: u32,
    pub allows_lost_workers: bool,
    /// Whether `--checkpoint-every` is given. If so, a node failure before the first checkpoint restarts the
    /// job from the beginning.
    pub has_checkpoints: bool,
    pub view: crate::cli::ViewOptions,
    pub contain: crate::cli::ContainArguments,
    pub verbose: bool,
    pub idle_seconds_max: Option<u64>,
    pub readers: Option<u64>,
    pub log: Option<String>,
}

impl Options {
    /// Returns the value with which an option overrides a setting that a shell does without.
    fn flag(&self, is_given: bool) -> Option<bool> {
        (is_given || self.is_shell).then_some(is_given)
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
#[derive(Debug)]
pub struct Settings {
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
    /// Maximum size in bytes of a node's on-disk cache of homes' files.
    pub contents_bytes_max: Setting<u64>,
    /// Directory of a node's on-disk cache of homes' files.
    pub contents_directory: Setting<PathBuf>,
    /// Directory in which a node stores homes' volumes.
    pub volumes_directory: Setting<PathBuf>,
    /// The `[scheduling]` settings: the time allowed for evacuating a node, the job queue's time slice, and
    /// the memory that home keeps free.
    pub scheduling: scheduling::Scheduling,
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
    folder: PathBuf,
    /// The directory for state that must survive a reboot.
    pub state: PathBuf,
    /// The default directory for files that can be recreated.
    pub cache_directory: PathBuf,
}

/// The location at which a job runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Run natively at home.
    Home,
    /// Run on this node.
    Node(Place),
    /// Run on any node of a configured pool. The fields are the pool's first node and the number of nodes.
    Any(Place, u32),
}

impl Target {
    /// Lists the nodes that this target stands for, with their names. A single node is called `name`; the
    /// nodes of a pool are called `name.1`, `name.2` and so on. The list is empty if the target is home.
    pub fn places(self, name: &str) -> Vec<NamedNode> {
        match self {
            Self::Home => Vec::new(),
            Self::Node(place) => vec![NamedNode {
                place,
                name: name.to_owned(),
            }],
            Self::Any(place, count) => (1..=count)
                .map(|instance| NamedNode {
                    place: place.instance(instance),
                    name: format!("{name}.{instance}"),
                })
                .collect(),
        }
    }
}

/// A function that looks up environment variables.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

impl Settings {
    /// Returns the grace period if the user has set one. The default depends on whose machine the node is.
    pub fn explicit_grace(&self) -> Option<std::time::Duration> {
        let Setting { value, source } = &self.grace_seconds;
        (*source != Source::Default).then(|| std::time::Duration::from_secs(*value))
    }

    /// Loads the configuration from `options`, the environment and the configuration file.
    pub fn load(options: &Options) -> Result<Self, ConfigError> {
        Self::resolve(options, &|name| std::env::var_os(name))
    }

    fn resolve(options: &Options, environment: Environment<'_>) -> Result<Self, ConfigError> {
        let set = |name: &str| environment(name).filter(|value| !value.is_empty());
        let (path, asked_for) = match (&options.config, set("AFIELD_CONFIG")) {
            (Some(path), _) => (path.clone(), true),
            (None, Some(path)) => (PathBuf::from(path), true),
            (None, None) => (default_path(environment), false),
        };
        let source = match std::fs::File::open(&path).and_then(afield_text::file::read) {
            Ok(bytes) => Some(spelling::quote_sizes(&afield_text::file::decode(&bytes))),
            // Treat ENOTDIR like a missing file.
            Err(error)
                if !asked_for
                    && matches!(
                        error.kind(),
                        std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory
                    ) =>
            {
                None
            }
            Err(source) => return Err(ConfigError::Unreadable { path, source }),
        };
        let exists = source.is_some();
        let source = source.unwrap_or_default();
        let mut file = file::parse(&path, &source)?;

        let allocated = slurm::allocated_nodes(environment)?;
        let is_in_allocation = allocated.is_some();
        let allocated_options = slurm::allocated_options(&file);
        for (name, node) in allocated.into_iter().flatten() {
            if !file.nodes.contains_key(&name) {
                file.node_options.insert(name.clone(), allocated_options.clone());
                file.nodes.insert(name, node);
            }
        }

        Ok(Self {
            file: (path, exists),
            on: choose(
                ("--on", options.on.clone()),
                ("AFIELD_ON", text(environment, "AFIELD_ON")?),
                with_line(&source, file.on),
                "embedded".to_owned(),
            ),
            spread: choose(
                ("--spread", options.flag(options.spread)),
                ("AFIELD_SPREAD", boolean(environment, "AFIELD_SPREAD")?),
                with_line(&source, file.spread),
                false,
            ),
            portable: choose(
                ("--portable", options.portable.then_some(true)),
                ("AFIELD_PORTABLE", boolean(environment, "AFIELD_PORTABLE")?),
                with_line(&source, file.portable),
                false,
            ),
            fallback: choose(
                ("--fallback", options.flag(options.fallback)),
                ("AFIELD_FALLBACK", boolean(environment, "AFIELD_FALLBACK")?),
                with_line(&source, file.fallback),
                false,
            ),
            stay: choose(
                ("", None),
                ("AFIELD_STAY", names(environment, "AFIELD_STAY")?),
                with_line(&source, file.stay),
                Vec::new(),
            ),
            go: choose(
                ("", None),
                ("AFIELD_GO", names(environment, "AFIELD_GO")?),
                with_line(&source, file.go),
                Vec::new(),
            ),
            own: choose(
                ("--own", Some(options.own.clone()).filter(|own| !own.is_empty())),
                ("AFIELD_OWN", names(environment, "AFIELD_OWN")?),
                with_line(&source, file.own),
                Vec::new(),
            ),
            verbose: choose(
                ("--verbose", options.verbose.then_some(true)),
                ("AFIELD_VERBOSE", boolean(environment, "AFIELD_VERBOSE")?),
                with_line(&source, file.verbose),
                false,
            ),
            log: log(choose(
                ("--log", options.log.clone()),
                ("AFIELD_LOG", text(environment, "AFIELD_LOG")?),
                with_line(&source, file.log),
                "warn".to_owned(),
            ))?,
            runtime_dir: choose(
                ("--runtime-dir", options.runtime_dir.clone()),
                (
                    "AFIELD_RUNTIME_DIR",
                    set("AFIELD_RUNTIME_DIR").map(|path| std::path::absolute(&path).unwrap_or(path.into())),
                ),
                with_line(&source, file.runtime_dir),
                RuntimeDir::from_environment().path().to_owned(),
            ),
            idle_seconds_max: choose(
                ("--idle-seconds-max", options.idle_seconds_max),
                (
                    "AFIELD_AGENT_IDLE_SECONDS_MAX",
                    number(environment, "AFIELD_AGENT_IDLE_SECONDS_MAX")?,
                ),
                with_line(&source, file.agent.idle_seconds_max),
                600,
            ),
            readers: readers(choose(
                ("--readers", options.readers),
                (
                    "AFIELD_AGENT_READERS",
                    number(environment, "AFIELD_AGENT_READERS")?,
                ),
                with_line(&source, file.agent.readers),
                4,
            ))?,
            grace_seconds: grace(choose(
                ("", None),
                (
                    "AFIELD_LINK_GRACE_SECONDS",
                    number(environment, "AFIELD_LINK_GRACE_SECONDS")?,
                ),
                with_line(&source, file.link.grace_seconds),
                GRACE_SECONDS_DEFAULT,
            ))?,
            cache: choose(
                ("", None),
                ("AFIELD_FILES_CACHE", boolean(environment, "AFIELD_FILES_CACHE")?),
                with_line(&source, file.files.cache),
                CACHE_DEFAULT,
            ),
            cache_shared: choose(
                ("", None),
                (
                    "AFIELD_FILES_CACHE_SHARED",
                    boolean(environment, "AFIELD_FILES_CACHE_SHARED")?,
                ),
                with_line(&source, file.files.cache_shared),
                true,
            ),
            lock_memory: choose(
                ("", None),
                (
                    "AFIELD_FILES_LOCK_MEMORY",
                    names(environment, "AFIELD_FILES_LOCK_MEMORY")?,
                ),
                with_line(&source, file.files.lock_memory),
                Vec::new(),
            ),
            mapped_data: choose(
                ("", None),
                (
                    "AFIELD_FILES_MAPPED_DATA",
                    names(environment, "AFIELD_FILES_MAPPED_DATA")?,
                ),
                with_line(&source, file.files.mapped_data),
                Vec::new(),
            ),
            ahead_answers_max: choose(
                ("", None),
                (
                    "AFIELD_FILES_AHEAD_ANSWERS_MAX",
                    number(environment, "AFIELD_FILES_AHEAD_ANSWERS_MAX")?,
                ),
                with_line(&source, file.files.ahead_answers_max),
                AHEAD_ANSWERS_MAX_DEFAULT,
            ),
            ahead_bytes_max: choose(
                ("", None),
                (
                    "AFIELD_FILES_AHEAD_BYTES_MAX",
                    size(environment, "AFIELD_FILES_AHEAD_BYTES_MAX")?,
                ),
                with_line(&source, file.files.ahead_bytes_max),
                AHEAD_BYTES_MAX_DEFAULT,
            ),
            shortcuts_off: shortcuts(choose(
                ("", None),
                (
                    "AFIELD_FILES_SHORTCUTS_OFF",
                    names(environment, "AFIELD_FILES_SHORTCUTS_OFF")?,
                ),
                with_line(&source, file.files.shortcuts_off),
                Vec::new(),
            ))?,
            asked: choose(
                ("", None),
                (
                    "AFIELD_FILES_ASKED",
                    set("AFIELD_FILES_ASKED").map(|path| std::path::absolute(&path).unwrap_or(path.into())),
                ),
                with_line(&source, file.files.asked),
                folder_in(environment, "XDG_CACHE_HOME", ".cache", "/var/cache").join("asked"),
            ),
            contents_bytes_max: choose(
                ("", None),
                (
                    "AFIELD_CONTENTS_BYTES_MAX",
                    size(environment, "AFIELD_CONTENTS_BYTES_MAX")?,
                ),
                with_line(&source, file.contents.bytes_max),
                CONTENTS_BYTES,
            ),
            contents_directory: choose(
                ("", None),
                (
                    "AFIELD_CONTENTS_DIRECTORY",
                    set("AFIELD_CONTENTS_DIRECTORY")
                        .map(|path| std::path::absolute(&path).unwrap_or(path.into())),
                ),
                with_line(&source, file.contents.directory),
                folder_in(environment, "XDG_CACHE_HOME", ".cache", "/var/cache").join("contents"),
            ),
            volumes_directory: choose(
                ("", None),
                (
                    "AFIELD_VOLUMES_DIRECTORY",
                    set("AFIELD_VOLUMES_DIRECTORY")
                        .map(|path| std::path::absolute(&path).unwrap_or(path.into())),
                ),
                with_line(&source, file.volumes.directory),
                folder_in(environment, "XDG_DATA_HOME", ".local/share", "/var/lib").join("volumes"),
            ),
            scheduling: scheduling::Scheduling::resolve(file.scheduling, &source, environment)?,
            nodes: file.nodes,
            restricted: file.restricted,
            node_options: file.node_options,
            node_directories: file.node_directories,
            is_in_allocation,
            layers: file.layers,
            folder: folder(environment),
            cache_directory: folder_in(environment, "XDG_CACHE_HOME", ".cache", "/var/cache"),
            state: folder_in(environment, "XDG_STATE_HOME", ".local/state", "/var/lib"),
        })
    }

    /// Resolves the `on` setting to the location at which jobs run.
    pub fn target(&self) -> Result<Target, ConfigError> {
        self.target_of(&self.on.value)
    }

    /// Returns whether afield is to choose among the saved nodes. A node that is named `any` takes precedence.
    pub fn is_any(&self) -> bool {
        self.on.value == "any" && matches!(self.target(), Err(ConfigError::UnknownNode { .. }))
    }

    /// Returns whether afield is to choose a node, among all or among a range such as `lab[1-4]`.
    pub fn is_choice(&self) -> bool {
        self.is_any() || hosts::is_range(&self.on.value)
    }

    /// Returns the names in the `on` setting. A job that may fall back does without those that this user has not saved,
    /// because its command may come from a file that colleagues share.
    pub fn named_nodes(&self) -> Result<Vec<String>, ConfigError> {
        let (mut names, mut loaded) = (hosts::expand_list(&self.on.value)?, None);
        if self.fallback.value && self.scheduling.compute_at_home.value {
            names.retain(|name| {
                let target = self.target_among(name, &mut loaded);
                !matches!(
                    target,
                    Err(ConfigError::UnknownNode { .. } | ConfigError::Untrusted { .. })
                )
            });
        }
        Ok(names)
    }

    /// Returns the user's per-program overrides for `--spread`. They name the programs that must stay at home
    /// (`stay`) and those that should run on nodes (`go`).
    pub fn pins(&self) -> Pins {
        Pins {
            stay: self.stay.value.clone(),
            go: self.go.value.clone(),
        }
    }

    /// Returns the directory for the bytes that restores and reruns remove.
    pub fn store(&self) -> PathBuf {
        self.state.join("removed")
    }

    /// Returns the path of the file that records programs' resource usage.
    pub fn profiles(&self) -> PathBuf {
        self.asked.value.with_file_name("programs")
    }

    /// Returns the nodes available to a `--spread` job: those named by `--on`, or else all known nodes.
    pub fn spread_nodes(&self) -> Result<Vec<NamedNode>, ConfigError> {
        let mut nodes: Vec<NamedNode> = Vec::new();
        let mut loaded = None;
        let mut add = |name: &str, target: Target| {
            for NamedNode { place, name } in target.places(name) {
                if nodes.iter().all(|NamedNode { place: other, .. }| *other != place) {
                    nodes.push(NamedNode { place, name });
                }
            }
        };
        if matches!(self.on.source, Source::Option(_)) && !self.is_any() {
            for name in &self.named_nodes()? {
                add(name, self.target_among(name, &mut loaded)?);
            }
            return Ok(nodes);
        }
        let trusted = TrustedNodes::load(&self.trusted_nodes())?;
        let trusted = trusted.all().iter().map(|node| node.name.as_str());
        for name in self.usable_nodes().map(String::as_str).chain(trusted) {
            match self.target_among(name, &mut loaded) {
                // Skip nodes that are configured but have no trusted key.
                Err(ConfigError::Untrusted { .. }) => {}
                target => add(name, target?),
            }
        }
        Ok(nodes)
    }

    /// Returns the names of the configured nodes that afield uses without being told to.
    pub fn usable_nodes(&self) -> impl Iterator<Item = &String> {
        let nodes = self.nodes.iter();
        nodes
            .filter(|(_, node)| !(self.is_in_allocation && slurm::is_launcher(node)))
            .map(|(name, _)| name)
    }

    fn target_of(&self, name: &str) -> Result<Target, ConfigError> {
        self.target_among(name, &mut None)
    }

    /// Resolves a node's name or address to the location at which a job runs. `loaded` caches the list of
    /// trusted nodes, so that repeated calls read its file only once.
    pub fn target_among(&self, name: &str, loaded: &mut Option<TrustedNodes>) -> Result<Target, ConfigError> {
        if name == "home" {
            return Ok(Target::Home);
        }
        if name == "embedded" {
            return Ok(Target::Node(Place::Embedded));
        }
        if is_ssh(name) {
            return Ok(Target::Node(Place::Ssh(name.to_owned(), String::new())));
        }
        if let Some(target) = self.by_login(name) {
            return Ok(target);
        }
        let trusted: &TrustedNodes = match loaded {
            Some(trusted) => trusted,
            None => loaded.insert(TrustedNodes::load(&self.trusted_nodes())?),
        };
        let configured = match self.nodes.get(name).map(|node| &node.value) {
            Some(NodeAccess::Address(address)) => Some(address.as_str()),
            _ => None,
        };
        let by_name = trusted.named(name);
        if let (None, None, Some(url)) = (configured, by_name, login_url(name)) {
            return Ok(Target::Node(Place::Ssh(url, String::new())));
        }
        // Use the key trusted under this name, but prefer the address in the configuration.
        let address = match (configured, by_name) {
            (Some(address), _) => Some(address),
            (None, Some(node)) => Some(node.address.as_str()),
            (None, None) if is_address(name) => Some(name),
            (None, None) if name.contains(':') => return Err(ConfigError::Address(name.to_owned())),
            (None, None) => None,
        };
        if let Some(address) = address {
            let node = by_name
                .or_else(|| trusted.at(address))
                .ok_or_else(|| ConfigError::Untrusted {
                    name: name.to_owned(),
                    address: address.to_owned(),
                })?;
            return Ok(Target::Node(Place::Tcp {
                address: address.to_owned(),
                key: node.key,
            }));
        }
        if name.contains(',') {
            return Err(ConfigError::Several(afield_text::printable(name)));
        }
        let mut known: Vec<&str> = RESERVED_NAMES.into_iter().collect();
        known.extend(self.nodes.keys().map(String::as_str));
        for node in trusted.all() {
            if !known.contains(&node.name.as_str()) {
                known.push(&node.name);
            }
        }
        Err(ConfigError::UnknownNode {
            name: name.to_owned(),
            known: known.join(", "),
        })
    }

    /// Looks up the configured node `name`, which is started through ssh or a command such as `srun`. If one
    /// configuration entry starts several nodes, a suffix selects one of them: `NAME.2` is the second.
    fn by_login(&self, name: &str) -> Option<Target> {
        let options = |name: &str| self.node_options.get(name).cloned().unwrap_or_default();
        if let Some(Setting { value: way, .. }) = self.nodes.get(name) {
            let place = way.place(1, options(name))?;
            return Some(match way.count() {
                1 => Target::Node(place),
                count => Target::Any(place, count),
            });
        }
        let (name, instance) = name.rsplit_once('.')?;
        let instance = instance.parse().ok()?;
        let way = &self.nodes.get(name)?.value;
        let is_one = way.count() > 1 && (1..=way.count()).contains(&instance);
        Some(Target::Node(
            way.place(instance, options(name)).filter(|_| is_one)?,
        ))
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

impl fmt::Display for Settings {
    /// Formats the settings as an equivalent configuration file, with each value's source in a comment.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, exists) = &self.file;
        let state = if *exists { "" } else { " (not found)" };
        writeln!(f, "# {}{state}", path.display())?;
        let quoted = |text: &str| toml::Value::from(text).to_string();
        let directory = self.runtime_dir.value.to_string_lossy();
        line(f, "on", &quoted(&self.on.value), &self.on.source)?;
        for (key, flag) in [
            ("spread", &self.spread),
            ("portable", &self.portable),
            ("fallback", &self.fallback),
        ] {
            line(f, key, &flag.value.to_string(), &flag.source)?;
        }
        for (key, names) in [("stay", &self.stay), ("go", &self.go), ("own", &self.own)] {
            let value = toml::Value::from(names.value.clone());
            line(f, key, &value.to_string(), &names.source)?;
        }
        line(
            f,
            "verbose",
            &self.verbose.value.to_string(),
            &self.verbose.source,
        )?;
        line(f, "log", &quoted(&self.log.value), &self.log.source)?;
        line(f, "runtime_dir", &quoted(&directory), &self.runtime_dir.source)?;
        writeln!(f, "\n[agent]")?;
        let idle = &self.idle_seconds_max;
        line(f, "idle_seconds_max", &idle.value.to_string(), &idle.source)?;
        line(
            f,
            "readers",
            &self.readers.value.to_string(),
            &self.readers.source,
        )?;
        writeln!(f, "\n[link]")?;
        let grace = &self.grace_seconds;
        line(f, "grace_seconds", &grace.value.to_string(), &grace.source)?;
        writeln!(f, "\n[files]")?;
        line(f, "cache", &self.cache.value.to_string(), &self.cache.source)?;
        let shared = &self.cache_shared;
        line(f, "cache_shared", &shared.value.to_string(), &shared.source)?;
        for (key, patterns) in [
            ("lock_memory", &self.lock_memory),
            ("mapped_data", &self.mapped_data),
        ] {
            line(
                f,
                key,
                &toml::Value::from(patterns.value.clone()).to_string(),
                &patterns.source,
            )?;
        }
        let answers = &self.ahead_answers_max;
        line(
            f,
            "ahead_answers_max",
            &answers.value.to_string(),
            &answers.source,
        )?;
        let bytes = &self.ahead_bytes_max;
        line(f, "ahead_bytes_max", &bytes.value.to_string(), &bytes.source)?;
        let asked = self.asked.value.to_string_lossy();
        line(f, "asked", &quoted(&asked), &self.asked.source)?;
        let off = Shortcut::ALL
            .iter()
            .filter(|shortcut| self.shortcuts_off.value.contains(**shortcut));
        let off: Vec<String> = off.map(|shortcut| quoted(shortcut.name())).collect();
        line(
            f,
            "shortcuts_off",
            &format!("[{}]", off.join(", ")),
            &self.shortcuts_off.source,
        )?;
        writeln!(f, "\n[contents]")?;
        let bytes = &self.contents_bytes_max;
        line(f, "bytes_max", &bytes.value.to_string(), &bytes.source)?;
        let directory = self.contents_directory.value.to_string_lossy();
        line(
            f,
            "directory",
            &quoted(&directory),
            &self.contents_directory.source,
        )?;
        writeln!(f, "\n[volumes]")?;
        let Setting { value, source } = &self.volumes_directory;
        line(f, "directory", &quoted(&value.to_string_lossy()), source)?;
        write!(f, "{}", self.scheduling)?;
        writeln!(f, "\n[layers]")?;
        views::show(f, &self.layers)?;
        for (name, way) in &self.nodes {
            writeln!(f, "\n[node.{}]", file::key_text(name))?;
            for (key, value) in way.value.lines() {
                line(f, key, &value, &way.source)?;
            }
            if let Some(options) = self.node_options.get(name) {
                writeln!(f, "options = {}", toml::Value::from(options.as_str()))?;
            }
            if let Some(directories) = self.node_directories.get(name) {
                writeln!(f, "dirs = {}", toml::Value::from(directories.clone()))?;
            }
            if let Some(rights) = self.restricted.get(name) {
                writeln!(f, "restrict = true")?;
                views::show(f, rights)?;
            }
        }
        Ok(())
    }
}

fn line(f: &mut fmt::Formatter<'_>, key: &str, value: &str, source: &Source) -> fmt::Result {
    let pair = format!("{key} = {value}");
    writeln!(f, "{pair:<40} # {source}")
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(line) => write!(f, "line {line}"),
            Self::Environment(name) | Self::Option(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests;
