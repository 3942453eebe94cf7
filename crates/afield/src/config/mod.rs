//! The configuration: options win over environment variables, those over the file, and that over defaults.
//!
//! Every value remembers where it came from, for `afield config show`.

mod environment;
mod file;
pub mod way;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use afield_home::place::{Place, is_address, is_ssh};
use afield_home::runtime::RuntimeDir;
use afield_home::spread::Pins;
use afield_home::trust::TrustedNodes;
use afield_link::secure::files::FileError;
use environment::{choose, default_path, folder, folder_in, grace, log, names, number, readers, text, truth};
use file::with_line;
use thiserror::Error;
use tracing_subscriber::filter::Targets;
use way::Way;

/// Names of places that no node may have.
pub const RESERVED_NAMES: [&str; 2] = ["embedded", "home"];

/// Most threads per link.
pub const READERS_MAX: u64 = 64;

/// For how long a session waits for a lost connection, if nobody says so: a laptop may be closed over lunch.
const GRACE_SECONDS_DEFAULT: u64 = 3600;

/// Whether nodes keep what they know of files, if nobody says so.
const CACHE_DEFAULT: bool = true;

/// Answers for one program: a compiler with its headers has some hundreds of questions.
const AHEAD_ANSWERS_MAX_DEFAULT: u64 = 1024;

/// Bytes of those.
const AHEAD_BYTES_MAX_DEFAULT: u64 = 1 << 20;

/// Longest time that a session waits for a lost connection.
pub const GRACE_SECONDS_MAX: u64 = 86_400;

/// What a node keeps of homes' files if nobody says otherwise.
const CONTENTS_BYTES: u64 = 4 << 30;

/// Why the configuration cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file is there but cannot be read.
    #[error("{}: {}", path.display(), crate::failure::plain(source))]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What the kernel said.
        source: std::io::Error,
    },
    /// Something in the file is wrong.
    #[error("{}:{line}: {message}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Line, from 1.
        line: usize,
        /// What is wrong, and what would be right.
        message: String,
    },
    /// An environment variable or option has a value that it cannot have.
    #[error("{name}: {message}")]
    Value {
        /// The variable or option.
        name: &'static str,
        /// What is wrong, and what would be right.
        message: String,
    },
    /// A node that is not known.
    #[error("unknown node `{name}`: known nodes are {known}; or give HOST:PORT")]
    UnknownNode {
        /// What the user gave.
        name: String,
        /// What would have done.
        known: String,
    },
    /// It could be a node's address, and is none.
    #[error(
        "`{0}` is not a node: write HOST:PORT, ssh://[USER@]HOST[:PORT], or a name (see `afield trust list`)"
    )]
    Address(String),
    /// It is written as ssh(1) takes it.
    #[error("`{0}` is not a node's name: for a login by ssh write ssh://{0}")]
    Login(String),
    /// Nobody has said which key a node has to have.
    #[error(
        "node {name} is not trusted yet: `afield trust add NAME {address} --ask` shows its key and asks you, or give the \
         fingerprint that `afield node` prints there"
    )]
    Untrusted {
        /// What the user gave.
        name: String,
        /// `HOST:PORT`.
        address: String,
    },
    /// The file of trusted nodes.
    #[error(transparent)]
    Trust(#[from] FileError),
}

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// Nobody said anything.
    Default,
    /// The file, in this line.
    File(usize),
    /// An environment variable.
    Environment(&'static str),
    /// An option on the command line.
    Option(&'static str),
}

/// A value with its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting<T> {
    /// The value that holds.
    pub value: T,
    /// Why it does.
    pub source: Source,
}

/// What the command line says.
#[derive(Debug, Default, Clone)]
pub struct Options {
    pub config: Option<PathBuf>,
    pub runtime_dir: Option<PathBuf>,
    pub on: Option<String>,
    pub spread: bool,
    pub portable: bool,
    pub verbose: bool,
    pub idle_seconds_max: Option<u64>,
    pub readers: Option<u64>,
    pub log: Option<String>,
}

/// The effective configuration.
#[derive(Debug)]
pub struct Settings {
    /// The file, and whether it exists.
    pub file: (PathBuf, bool),
    /// The node that jobs run on.
    pub on: Setting<String>,
    /// The command runs here, and programs that it executes go to nodes.
    pub spread: Setting<bool>,
    /// Whether to hide a node's extra CPU features from jobs.
    pub portable: Setting<bool>,
    /// Names of programs that stay here then.
    pub stay: Setting<Vec<String>>,
    /// Names of programs that go to a node whenever one has room.
    pub go: Setting<Vec<String>>,
    /// Name calls that are not possible afield.
    pub verbose: Setting<bool>,
    /// What daemons log.
    pub log: Setting<String>,
    /// Where agent and jobs meet.
    pub runtime_dir: Setting<PathBuf>,
    /// The agent ends after so long without a job.
    pub idle_seconds_max: Setting<u64>,
    /// Threads per link at home.
    pub readers: Setting<u64>,
    /// How long a session waits for a lost connection to be replaced.
    pub grace_seconds: Setting<u64>,
    /// Nodes keep what they know of home's files until they are told that it has changed.
    pub cache: Setting<bool>,
    /// Most answers that a node gets for one program before it asks.
    pub ahead_answers_max: Setting<u64>,
    /// Most bytes of them.
    pub ahead_bytes_max: Setting<u64>,
    /// The file in which is kept what programs ask of files.
    pub asked: Setting<PathBuf>,
    /// Most bytes that a node keeps of homes' files.
    pub contents_bytes_max: Setting<u64>,
    /// Where it keeps them.
    pub contents_directory: Setting<PathBuf>,
    /// What leads to nodes, by name.
    pub nodes: BTreeMap<String, Setting<Way>>,
    /// Where keys are, and who is trusted.
    folder: PathBuf,
    /// The directory for what must outlast a start of the machine.
    pub state: PathBuf,
}

/// Where a job goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Nowhere: it runs natively.
    Home,
    /// To a node.
    Node(Place),
    /// To any of so many nodes, of which this is the first.
    Any(Place, u32),
}

impl Target {
    /// All nodes that this is, by the name that the user gave.
    pub fn places(self, name: &str) -> Vec<(Place, String)> {
        match self {
            Self::Home => Vec::new(),
            Self::Node(place) => vec![(place, name.to_owned())],
            Self::Any(place, count) => (1..=count)
                .map(|instance| (place.instance(instance), format!("{name}.{instance}")))
                .collect(),
        }
    }
}

/// Looks environment variables up.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

impl Settings {
    /// The configuration of this process.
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
        let source = match std::fs::read_to_string(&path) {
            Ok(text) => Some(text),
            // A directory on the way that is none is as good as a missing file.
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
        let file = file::parse(&path, &source)?;
        Ok(Self {
            file: (path, exists),
            on: choose(
                ("--on", options.on.clone()),
                ("AFIELD_ON", text(environment, "AFIELD_ON")?),
                with_line(&source, file.on),
                "embedded".to_owned(),
            ),
            spread: choose(
                ("--spread", options.spread.then_some(true)),
                ("AFIELD_SPREAD", truth(environment, "AFIELD_SPREAD")?),
                with_line(&source, file.spread),
                false,
            ),
            portable: choose(
                ("--portable", options.portable.then_some(true)),
                ("AFIELD_PORTABLE", truth(environment, "AFIELD_PORTABLE")?),
                with_line(&source, file.portable),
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
            verbose: choose(
                ("--verbose", options.verbose.then_some(true)),
                ("AFIELD_VERBOSE", truth(environment, "AFIELD_VERBOSE")?),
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
                ("AFIELD_FILES_CACHE", truth(environment, "AFIELD_FILES_CACHE")?),
                with_line(&source, file.files.cache),
                CACHE_DEFAULT,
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
                    number(environment, "AFIELD_FILES_AHEAD_BYTES_MAX")?,
                ),
                with_line(&source, file.files.ahead_bytes_max),
                AHEAD_BYTES_MAX_DEFAULT,
            ),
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
                    number(environment, "AFIELD_CONTENTS_BYTES_MAX")?,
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
            nodes: file.nodes,
            folder: folder(environment),
            state: folder_in(environment, "XDG_STATE_HOME", ".local/state", "/var/lib"),
        })
    }

    /// Where a job goes.
    pub fn target(&self) -> Result<Target, ConfigError> {
        self.target_of(&self.on.value)
    }

    /// Programs whose place the user has chosen.
    pub fn pins(&self) -> Pins {
        Pins {
            stay: self.stay.value.clone(),
            go: self.go.value.clone(),
        }
    }

    /// The file in which it is kept what programs use.
    pub fn profiles(&self) -> PathBuf {
        self.asked.value.with_file_name("programs")
    }

    /// Where the programs of a job that is spread may go: the nodes that an option names, or all that are known.
    pub fn spread_nodes(&self) -> Result<Vec<(Place, String)>, ConfigError> {
        let mut nodes: Vec<(Place, String)> = Vec::new();
        let mut add = |name: &str, target: Target| {
            for (place, name) in target.places(name) {
                if nodes.iter().all(|(other, _)| *other != place) {
                    nodes.push((place, name));
                }
            }
        };
        if matches!(self.on.source, Source::Option(_)) {
            for name in self.on.value.split(',').filter(|name| !name.is_empty()) {
                add(name, self.target_of(name)?);
            }
            return Ok(nodes);
        }
        let trusted = TrustedNodes::load(&self.trusted_nodes())?;
        let trusted = trusted.all().iter().map(|node| node.name.as_str());
        for name in self.nodes.keys().map(String::as_str).chain(trusted) {
            match self.target_of(name) {
                // It stands in the configuration, and nobody has said which key it has.
                Err(ConfigError::Untrusted { .. }) => {}
                target => add(name, target?),
            }
        }
        Ok(nodes)
    }

    fn target_of(&self, name: &str) -> Result<Target, ConfigError> {
        if name == "home" {
            return Ok(Target::Home);
        }
        if name == "embedded" {
            return Ok(Target::Node(Place::Embedded));
        }
        if is_ssh(name) {
            return Ok(Target::Node(Place::Ssh(name.to_owned())));
        }
        if let Some(target) = self.by_login(name) {
            return Ok(target);
        }
        let trusted = TrustedNodes::load(&self.trusted_nodes())?;
        let configured = match self.nodes.get(name).map(|node| &node.value) {
            Some(Way::Address(address)) => Some(address.as_str()),
            _ => None,
        };
        let by_name = trusted.named(name);
        // A name's own key; its address is the configuration's, if that has one.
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
        if name.contains('@') && is_ssh(&format!("ssh://{name}")) {
            return Err(ConfigError::Login(name.to_owned()));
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

    /// A configured node that ssh or a command leads to, by its name, or a command's by name and number: `NAME.2`.
    fn by_login(&self, name: &str) -> Option<Target> {
        if let Some(Setting { value: way, .. }) = self.nodes.get(name) {
            let place = way.place(1)?;
            return Some(match way.count() {
                1 => Target::Node(place),
                count => Target::Any(place, count),
            });
        }
        let (name, instance) = name.rsplit_once('.')?;
        let instance = instance.parse().ok()?;
        let way = &self.nodes.get(name)?.value;
        let is_one = way.count() > 1 && (1..=way.count()).contains(&instance);
        Some(Target::Node(way.place(instance).filter(|_| is_one)?))
    }

    /// The file with this machine's key.
    pub fn key(&self) -> PathBuf {
        self.folder.join("key")
    }

    /// The file with the nodes that this home trusts.
    pub fn trusted_nodes(&self) -> PathBuf {
        self.folder.join("trusted_nodes")
    }

    /// The file with the homes that this node admits.
    pub fn authorized_homes(&self) -> PathBuf {
        self.folder.join("authorized_homes")
    }

    /// What daemons log.
    pub fn log_filter(&self) -> Result<Targets, String> {
        file::log_filter(&self.log.value)
    }

    /// The runtime directory.
    pub fn runtime(&self) -> RuntimeDir {
        match self.runtime_dir.source {
            Source::Default => RuntimeDir::from_environment(),
            _ => RuntimeDir::at(&self.runtime_dir.value),
        }
    }
}

impl fmt::Display for Settings {
    /// As a configuration file that says the same, with a remark on each value's source.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, exists) = &self.file;
        let state = if *exists { "" } else { " (not found)" };
        writeln!(f, "# {}{state}", path.display())?;
        let quoted = |text: &str| toml::Value::from(text).to_string();
        let directory = self.runtime_dir.value.to_string_lossy();
        line(f, "on", &quoted(&self.on.value), &self.on.source)?;
        line(f, "spread", &self.spread.value.to_string(), &self.spread.source)?;
        line(
            f,
            "portable",
            &self.portable.value.to_string(),
            &self.portable.source,
        )?;
        for (key, names) in [("stay", &self.stay), ("go", &self.go)] {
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
        for (name, way) in &self.nodes {
            writeln!(f, "\n[node.{}]", file::key_text(name))?;
            for (key, value) in way.value.lines() {
                line(f, key, &value, &way.source)?;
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
