//! Loads the settings.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::PathBuf;

use afield_daemon::listener::DRAIN_TIME_DEFAULT;
use afield_linux::xdg::Base;
use afield_proto::runtime::RuntimeDir;
use afield_text::file::decode;

use super::environment::{self, Sources, boolean, names, number, path, size, text};
use super::file::{self, File};
use super::{ConfigError, Environment, Options, Scheduling, Settings, slurm, spelling};

/// Default timeout for reconnecting to a node. A node that is not on the user's own account allows less.
const GRACE_SECONDS_DEFAULT: u64 = 7 * 86_400;

/// Default limit on the number of FUSE replies prefetched to a node at once. A compiler makes a few
/// hundred requests for its headers.
const AHEAD_ANSWERS_MAX_DEFAULT: u64 = 1024;

/// Default limit on the bytes of FUSE replies prefetched to a node at once.
const AHEAD_BYTES_MAX_DEFAULT: u64 = 1 << 20;

/// Default size limit of a node's on-disk cache of homes' files.
const CONTENTS_BYTES: u64 = 4 << 30;

impl Settings {
    /// Loads the configuration from `options`, the environment and the configuration file.
    pub fn load(options: &Options) -> Result<Self, ConfigError> {
        Self::resolve(options, &|name| std::env::var_os(name))
    }

    pub fn resolve(options: &Options, environment: Environment<'_>) -> Result<Self, ConfigError> {
        let (path, contents) = read(options, environment)?;
        let text = contents.as_deref().unwrap_or_default();
        let mut file = file::parse(&path, text)?;
        let is_in_allocation = add_allocated_nodes(&mut file, environment)?;

        let settings = Self::merge(file, &Sources { environment, text })?;
        Self {
            file: (path, contents.is_some()),
            options: options.clone(),
            is_in_allocation,
            ..settings
        }
        .apply_options()
    }

    /// Takes each value from its variable, the file, or else its default.
    #[rustfmt::skip]
    fn merge(file: File, from: &Sources<'_>) -> Result<Self, ConfigError> {
        let File { agent, files, contents, scheduling, .. } = file;
        let caches = Base::Cache.own_directory(from.environment);
        let data = Base::Data.own_directory(from.environment);
        let runtime = RuntimeDir::from_environment().path().to_owned();
        let shortcuts_off = from.get("AFIELD_FILES_SHORTCUTS_OFF", names, files.shortcuts_off, Vec::new())?;
        // A login machine shares its configuration with the machines on which batch scripts run.
        let computes = scheduling.compute_at_home.filter(|_| (from.environment)("SLURMD_NODENAME").is_none());

        Ok(Self {
            file: Default::default(),
            options: Options::default(),
            on: from.get("AFIELD_ON", text, file.on, "embedded".to_owned())?,
            spread: from.get("AFIELD_SPREAD", boolean, file.spread, false)?,
            portable: from.get("AFIELD_PORTABLE", boolean, file.portable, false)?,
            fallback: from.get("AFIELD_FALLBACK", boolean, file.fallback, false)?,
            stay: from.get("AFIELD_STAY", names, file.stay, Vec::new())?,
            go: from.get("AFIELD_GO", names, file.go, Vec::new())?,
            own: from.get("AFIELD_OWN", names, file.own, Vec::new())?,
            verbose: from.get("AFIELD_VERBOSE", boolean, file.verbose, false)?,
            log: from.get("AFIELD_LOG", text, file.log, "warn".to_owned())?,
            runtime_dir: from.get("AFIELD_RUNTIME_DIR", path, file.runtime_dir, runtime)?,
            idle_seconds_max: from.get("AFIELD_AGENT_IDLE_SECONDS_MAX", number, agent.idle_seconds_max, 600)?,
            readers: from.get("AFIELD_AGENT_READERS", number, agent.readers, 4)?,
            grace_seconds: from.get("AFIELD_LINK_GRACE_SECONDS", number, file.link.grace_seconds, GRACE_SECONDS_DEFAULT)?,
            cache: from.get("AFIELD_FILES_CACHE", boolean, files.cache, true)?,
            cache_shared: from.get("AFIELD_FILES_CACHE_SHARED", boolean, files.cache_shared, true)?,
            lock_memory: from.get("AFIELD_FILES_LOCK_MEMORY", names, files.lock_memory, Vec::new())?,
            mapped_data: from.get("AFIELD_FILES_MAPPED_DATA", names, files.mapped_data, Vec::new())?,
            ahead_answers_max: from.get("AFIELD_FILES_AHEAD_ANSWERS_MAX", number, files.ahead_answers_max, AHEAD_ANSWERS_MAX_DEFAULT)?,
            ahead_bytes_max: from.get("AFIELD_FILES_AHEAD_BYTES_MAX", size, files.ahead_bytes_max, AHEAD_BYTES_MAX_DEFAULT)?,
            shortcuts_off: environment::shortcuts(shortcuts_off)?,
            download: from.get("AFIELD_FILES_DOWNLOAD", boolean, files.download, true)?,
            download_hosts: from.get("AFIELD_FILES_DOWNLOAD_HOSTS", environment::hosts, files.download_hosts, Vec::new())?,
            asked: from.get("AFIELD_FILES_ASKED", path, files.asked, caches.join("asked"))?,
            contents_bytes_max: from.get("AFIELD_CONTENTS_BYTES_MAX", size, contents.bytes_max, CONTENTS_BYTES)?,
            contents_directory: from.get("AFIELD_CONTENTS_DIRECTORY", path, contents.directory, caches.join("contents"))?,
            volumes_directory: from.get("AFIELD_VOLUMES_DIRECTORY", path, file.volumes.directory, data.join("volumes"))?,
            scheduling: Scheduling {
                drain_seconds: from.get("AFIELD_SCHEDULING_DRAIN_SECONDS", number, scheduling.drain_seconds, DRAIN_TIME_DEFAULT.as_secs())?,
                slice_seconds: from.get("AFIELD_SCHEDULING_SLICE_SECONDS", number, scheduling.slice_seconds, 0)?,
                reserve_bytes: from.get("AFIELD_SCHEDULING_RESERVE_BYTES", size, scheduling.reserve_bytes, 0)?,
                compute_at_home: from.get("AFIELD_SCHEDULING_COMPUTE_AT_HOME", boolean, computes, true)?,
            },
            nodes: file.nodes,
            restricted: file.restricted,
            node_options: file.node_options,
            node_directories: file.node_directories,
            is_in_allocation: false,
            layers: file.layers,
            folder: Base::Config.own_directory(from.environment),
            cache_directory: caches,
            state: Base::State.own_directory(from.environment),
        })
    }

    /// Lets the options override the other sources, and checks the values that the file's parser has not seen.
    fn apply_options(mut self) -> Result<Self, ConfigError> {
        let options = self.options.clone();
        self.on.set("--on", options.on);
        self.spread.set("--spread", options.spread);
        self.portable.set("--portable", options.portable.then_some(true));
        self.fallback.set("--fallback", options.fallback);
        self.verbose.set("--verbose", options.verbose.then_some(true));
        self.log.set("--log", options.log);
        self.runtime_dir.set("--runtime-dir", options.runtime_dir);
        self.idle_seconds_max
            .set("--idle-seconds-max", options.idle_seconds_max);
        self.readers.set("--readers", options.readers);

        self.fold_keyword_case();
        environment::check_values(&self)?;
        Ok(self)
    }
}

/// Returns the path of the configuration file, and its text. Only the default file may be missing.
fn read(options: &Options, environment: Environment<'_>) -> Result<(PathBuf, Option<String>), ConfigError> {
    let variable = environment("AFIELD_CONFIG").filter(|value| !value.is_empty());
    let given = options.config.clone().or(variable.map(PathBuf::from));
    let is_default = given.is_none();
    let path = given.unwrap_or_else(|| Base::Config.own_directory(environment).join("config.toml"));

    match std::fs::File::open(&path).and_then(afield_text::file::read) {
        Ok(bytes) => Ok((path, Some(spelling::quote_sizes(&decode(&bytes))))),
        Err(error) if is_default && matches!(error.kind(), NotFound | NotADirectory) => Ok((path, None)),
        Err(source) => Err(ConfigError::Unreadable { path, source }),
    }
}

/// Adds the other machines of a Slurm allocation, and returns whether this process runs in one.
fn add_allocated_nodes(file: &mut File, environment: Environment<'_>) -> Result<bool, ConfigError> {
    let Some(allocated) = slurm::allocated_nodes(environment)? else {
        return Ok(false);
    };

    let options = slurm::allocated_options(file);
    for (name, node) in allocated {
        if !file.nodes.contains_key(&name) {
            file.node_options.insert(name.clone(), options.clone());
            file.nodes.insert(name, node);
        }
    }
    Ok(true)
}
