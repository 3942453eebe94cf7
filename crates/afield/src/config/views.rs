//! Configuration settings that limit access to home.
//!
//! The `[layers]` table holds isolation options for all jobs, such as `hide`. Per-node settings say what an
//! untrusted node (`restrict = true`) may access.

use std::fmt;
use std::path::{Path, PathBuf};

use afield_confine::grant::{Grant, variable};
use afield_confine::paths::protection;
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use afield_view::Rules;
use serde::{Deserialize, Serialize};

use super::{ConfigError, Options, Settings, absolute};

/// A path in the configuration file. It is absolute, or starts with `~` for the home directory.
#[derive(Debug, Clone, Deserialize, Serialize)]
#[serde(try_from = "PathBuf")]
pub struct ConfiguredPath(pub PathBuf);

impl TryFrom<PathBuf> for ConfiguredPath {
    type Error = String;

    fn try_from(path: PathBuf) -> Result<Self, String> {
        match (path.strip_prefix("~"), std::env::home_dir()) {
            (Ok(rest), Some(home)) => Ok(Self(home.join(rest))),
            _ if path.is_absolute() => Ok(Self(path)),
            _ => Err(format!("`{}` must start with `/` or `~/`", path.display())),
        }
    }
}

/// The `[layers]` table of the configuration file, with isolation settings such as paths to hide. The
/// settings apply to every job, in addition to the options of `afield run`.
#[derive(Debug, Default, Clone, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Layers {
    pub read_only: Vec<ConfiguredPath>,
    pub hide: Vec<ConfiguredPath>,
    pub allow: Vec<ConfiguredPath>,
    pub no_network: bool,
    pub private_tmp: bool,
    pub audit: Option<ConfiguredPath>,
    pub scratch: Vec<ConfiguredPath>,
    pub scratch_dir: Option<ConfiguredPath>,
    pub scratch_writable: Option<Vec<ConfiguredPath>>,
    pub encrypt: Vec<ConfiguredPath>,
    pub password_file: Option<ConfiguredPath>,
    pub password_command: Option<String>,
}

/// The permissions of a node with `restrict = true`, from its `[node.NAME]` table. They apply in addition to
/// the built-in defaults.
#[derive(Debug, Clone, Serialize)]
pub struct NodeRights {
    pub read: Vec<ConfiguredPath>,
    pub write: Vec<ConfiguredPath>,
    pub hide: Vec<ConfiguredPath>,
    pub network: bool,
    pub signals: bool,
    pub hooks: bool,
}

/// Writes each field of `table` as a `key = value` line in TOML syntax.
pub(super) fn show(formatter: &mut fmt::Formatter<'_>, table: &impl Serialize) -> fmt::Result {
    let table = toml::Table::try_from(table).unwrap_or_default();
    table
        .iter()
        .try_for_each(|(key, value)| writeln!(formatter, "{key} = {value}"))
}

/// Returns whether two addresses are known to lead to the same machine.
fn is_same_node(one: &Place, other: &Place) -> bool {
    match (one, other) {
        (Place::Tcp { key, .. }, Place::Tcp { key: other, .. }) => key == other,
        (Place::Shell(one), Place::Shell(other)) => one.words == other.words,
        (Place::Ssh(one, _), Place::Ssh(other, _)) => {
            let [one, other] = [one, other].map(|url| url.trim_end_matches(":22").rsplit(['/', '@']).next());
            one == other
        }
        _ => false,
    }
}

impl Settings {
    /// Loads the settings of a command. If any node is restricted, also sets `AFIELD_CONFIG` to the file's path: the agent
    /// must read the restrictions from this file, but may have been started with a different one.
    pub fn of_command(options: &Options) -> Result<Self, ConfigError> {
        let mut settings = Self::load(options)?;
        if (options.config.is_some() || settings.file.0.is_relative()) && !settings.restricted.is_empty() {
            settings.file.0 = absolute(&settings.file.0);
            crate::sys::process::set_variable("AFIELD_CONFIG", &settings.file.0);
        }
        Ok(settings)
    }

    /// Loads the configuration as seen by a process with the given `environment` (`NAME=value` entries).
    /// `agent` holds the command-line options of the agent; only their runtime directory is used.
    pub fn of_environment(environment: &[Vec<u8>], agent: &Options) -> Result<Self, ConfigError> {
        let options = Options {
            runtime_dir: agent.runtime_dir.clone(),
            ..Options::default()
        };
        Self::resolve(&options, &|name| variable(environment, name).map(Into::into))
    }

    /// Returns what the node `place` may access at home, or `None` if it is unrestricted. A node can be
    /// configured under several names; `restrict = true` under any of them restricts it.
    pub fn grant(&self, place: &Place) -> Option<Grant> {
        let mut loaded = None;
        let (name, rights) = self.restricted.iter().find(|(name, _)| {
            let nodes = self.target_among(name, &mut loaded).map(|it| it.places(name));
            nodes
                .iter()
                .flatten()
                .any(|node| is_same_node(place, &node.place))
        })?;
        let paths = |paths: &[ConfiguredPath]| paths.iter().map(|path| path.0.clone()).collect();
        Some(Grant {
            node: name.clone(),
            read: paths(&rights.read),
            write: paths(&rights.write),
            hide: paths(&rights.hide),
            network: rights.network,
            signals: rights.signals,
            hooks: rights.hooks,
            protected: self.protected(),
            runtime: absolute(self.common_runtime().path()),
        })
    }

    /// Returns the directory that contains those of all the user's agents, whatever their batch job.
    fn common_runtime(&self) -> RuntimeDir {
        RuntimeDir::at(&self.runtime_dir.value).common()
    }

    /// Returns rules that protect afield's own files from a confined job. The rules make the configuration
    /// read-only, and hide afield's sockets, private key and stored data.
    pub fn protected(&self) -> Rules {
        let (runtime, key) = (self.common_runtime(), self.key());
        let hidden: [&Path; 5] = [
            runtime.path(),
            &key,
            &self.state,
            &self.contents_directory.value,
            &self.asked.value,
        ];
        protection(
            &[absolute(&self.folder), absolute(&self.file.0)],
            &hidden.map(absolute),
        )
    }
}
