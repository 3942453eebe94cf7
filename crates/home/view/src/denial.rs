//! Requests that a restricted node was denied, and the settings that would allow them.

use std::path::PathBuf;

/// A request that a restricted node's grant does not cover.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Denial {
    Read(PathBuf),
    Write(PathBuf),
    Network,
    /// A signal to a process outside the job.
    Signal,
    /// An action that no grant can include, as a verb phrase.
    Other(String),
}

impl Denial {
    /// Describes the denial to the user, with the setting of `node` that would allow the request.
    pub fn message(&self, node: &str) -> String {
        // The node chooses the paths. `Debug` escapes their control characters.
        let (action, remedy) = match self {
            Self::Read(path) => (format!("read {path:?}"), format!("set `read = [{path:?}]`")),
            Self::Write(path) => (format!("write {path:?}"), format!("set `write = [{path:?}]`")),
            Self::Network => ("use the network".to_owned(), "set `network = true`".to_owned()),
            Self::Signal => (
                "signal processes outside the job".to_owned(),
                "set `signals = true`".to_owned(),
            ),
            Self::Other(action) => (action.clone(), "set `restrict = false`".to_owned()),
        };
        format!("restricted node {node} may not {action}; to allow it, {remedy} in [node.{node}]")
    }
}
