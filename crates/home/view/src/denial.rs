//! Describes requests that were denied because home limits a node's access, and names the settings that would
//! allow them.

use std::path::PathBuf;

/// An action that was denied because home's configuration limits the node's access.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Denial {
    Read(PathBuf),
    Write(PathBuf),
    /// A guest tried to create a repository, or to change its hooks or configuration.
    Repository(PathBuf),
    Network,
    /// A guest tried to signal a process outside its job.
    Signal,
    /// A denied action that has no permission setting of its own. The string describes it, completing the
    /// message "the node may not ...". Only setting `restrict = false` for the node allows the action.
    Other(String),
}

impl Denial {
    /// Returns a message that tells the user which action `node` was denied, and which configuration setting
    /// would allow that action.
    pub fn message(&self, node: &str) -> String {
        // The node chooses the paths. `Debug` escapes their control characters.
        let (action, remedy) = match self {
            Self::Read(path) => (format!("read {path:?}"), format!("set `read = [{path:?}]`")),
            Self::Write(path) => (format!("write {path:?}"), format!("set `write = [{path:?}]`")),
            Self::Repository(path) => (
                format!("write {path:?}, which may configure a repository"),
                "set `hooks = true`".to_owned(),
            ),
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
