//! How a configured node is reached.

use std::fmt;

use afield_proto::place::{Place, Shell, is_ssh};

/// Default idle time after which home releases a node that it started with a configured command, such as
/// `srun`.
pub const IDLE_SECONDS: u32 = 60;

/// A key of a node's table, and its value in TOML syntax.
pub type Key = (&'static str, String);

pub fn key(name: &'static str, value: impl Into<toml::Value>) -> Key {
    (name, value.into().to_string())
}

/// The method of reaching a configured node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAccess {
    /// A network address: `HOST:PORT` or `ssh://[USER@]HOST[:PORT]`.
    Address(String),
    /// A launch command whose standard streams connect to a shell on the node.
    Command {
        /// The program and its arguments.
        words: Vec<String>,
        /// Number of nodes that can be started with this launch command.
        count: u32,
        /// Idle timeout, in seconds, of the nodes launched by the command `words`. Home releases a node that
        /// has had no job for this long.
        idle_seconds: u32,
    },
}

impl NodeAccess {
    /// Returns the ssh URL or launch command through which the node is reached. If the command launches
    /// several nodes, `instance` selects one, counting from 1.
    ///
    /// Returns `None` for a plain TCP address, because connecting to one also requires the node's public key.
    pub fn place(&self, instance: u32, options: String) -> Option<Place> {
        match self {
            Self::Address(url) if is_ssh(url) => Some(Place::Ssh(url.clone(), options)),
            Self::Address(_) => None,
            Self::Command {
                words, idle_seconds, ..
            } => Some(Place::Shell(Shell {
                words: words.clone(),
                instance,
                idle_seconds: *idle_seconds,
                options,
            })),
        }
    }

    /// Returns whether the node is started through ssh or a command, and so needs no trusted key.
    pub fn is_login(&self) -> bool {
        self.place(1, String::new()).is_some()
    }

    /// Returns how many nodes this configuration entry provides. A network address provides one, while a
    /// launch command such as `srun` can start several.
    pub fn count(&self) -> u32 {
        match self {
            Self::Address(_) => 1,
            Self::Command { count, .. } => *count,
        }
    }

    /// Returns the configuration keys that say how to reach this node.
    pub fn lines(&self) -> Vec<Key> {
        match self {
            Self::Address(address) => vec![key("address", address.as_str())],
            Self::Command {
                words,
                count,
                idle_seconds,
            } => vec![
                key("command", words.clone()),
                key("count", *count),
                key("idle_seconds", *idle_seconds),
            ],
        }
    }
}

impl fmt::Display for NodeAccess {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => formatter.write_str(address),
            Self::Command { words, .. } => write!(formatter, "`{}`", words.join(" ")),
        }
    }
}
