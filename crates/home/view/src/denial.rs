//! Describes requests that were denied because home limits a node's access, and names the settings that would
//! allow them.

use std::path::{Path, PathBuf};

use afield_sync::Mutex;
use afield_text::{printable, shell_word};

use crate::{Access, Guard};

/// Maximum number of messages for one job.
const MESSAGES_MAX: usize = 32;

/// Maximum number of messages that name entries of one directory.
const SIBLINGS_MAX: usize = 3;

/// Files and directories that programs try but do not need: name services, bookkeeping and bytecode.
const OPTIONAL: &str = "/run/nscd /run/systemd .package-cache .package-cache-mutate .global-cache __pycache__ \
    .config/go go/telemetry";

/// An action that was denied because home's configuration limits the node's access.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Denial {
    Read(PathBuf),
    Write(PathBuf),
    /// A guest tried to create a repository, or to change its hooks or configuration.
    Repository(PathBuf),
    /// A spread job tried to create a path that `write` names, which its jail could not mount.
    Missing(PathBuf),
    Network,
    /// A guest tried to signal a process outside its job.
    Signal,
    /// A denied action that has no permission setting of its own. The string describes it, completing the
    /// message "the node may not ...". Only setting `restrict = false` for the node allows the action.
    Other(String),
}

fn canonical(path: PathBuf) -> PathBuf {
    path.canonicalize().unwrap_or(path)
}

fn runtime_directory() -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os("XDG_RUNTIME_DIR")?);
    path.is_absolute().then(|| canonical(path))
}

/// Returns whether `path` is where programs keep credentials, sockets and code that they trust: the runtime
/// directory, the dot files of the home directory, or all of the latter.
fn is_sensitive(path: &Path) -> bool {
    let is_in_home = |home: PathBuf| match path.strip_prefix(&home) {
        Ok(rest) => matches!(rest.as_os_str().as_encoded_bytes(), [] | [b'.', ..]),
        Err(_) => home.starts_with(path),
    };
    std::env::home_dir().map(canonical).is_some_and(is_in_home)
        || path.starts_with("/run/user")
        || runtime_directory().is_some_and(|runtime| path.starts_with(runtime))
}

impl Denial {
    fn path(&self) -> Option<&Path> {
        match self {
            Self::Read(path) | Self::Write(path) | Self::Repository(path) => Some(path),
            _ => None,
        }
    }

    fn is_harmless(&self, guard: &Guard) -> bool {
        let is_optional = |path: &Path| {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            // The JVM publishes counters for monitoring tools.
            OPTIONAL.split(' ').any(|name| path.ends_with(name)) || name.starts_with(b"hsperfdata_")
        };
        match self {
            Self::Read(path) | Self::Write(path) if path.ancestors().any(is_optional) => true,
            // Programs such as ccache test for it, and have a fallback.
            Self::Read(path) => runtime_directory().is_some_and(|runtime| runtime == *path),
            // Tools try to remove a directory such as `.hg` in case it is empty.
            Self::Repository(path) => path.is_dir(),
            // `tmpfile` tries `O_TMPFILE` on `/tmp` before it creates a name there.
            Self::Write(path) => guard
                .view()
                .restrictions
                .iter()
                .any(|grant| grant.temporary.contains(path)),
            _ => false,
        }
    }

    /// Replaces a file by its directory, since programs write under temporary names. A directory that the
    /// node cannot even read, such as the user's home, is too much to suggest.
    fn widened(self, guard: &Guard) -> Self {
        if let Self::Write(path) = &self
            && let Some(directory) = path.parent()
            && guard.access(directory) == Access::Read
            && !path.is_dir()
        {
            return Self::Write(directory.to_owned());
        }
        self
    }

    /// Returns whether the remedy for this denial also allows `other`.
    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Write(tree), Self::Read(path) | Self::Write(path))
            | (Self::Read(tree), Self::Read(path)) => {
                path.starts_with(tree) && is_sensitive(tree) == is_sensitive(path)
            }
            (Self::Repository(_), Self::Repository(_)) => true,
            _ => self == other,
        }
    }

    fn message(&self, node: &str) -> String {
        let set = |setting: &str| format!("set `{setting}` in [node.{node}]");
        // The node chooses the paths, and the user may paste the command.
        let file = |verb: &str, path: &Path| {
            let [node, word] = [node.as_ref(), path].map(|word| {
                shell_word(
                    printable(&word.to_string_lossy())
                        .replace(['`', '\\'], "?")
                        .as_ref(),
                )
            });
            // A lookup does not tell what the program wants to do in a directory.
            let alternative = match verb == "read" && path.is_dir() {
                true => " (with `--write` if the job puts files there)",
                false => "",
            };
            (
                format!("{verb} {path:?}"),
                format!("run `afield node allow {node} --{verb} {word}`{alternative}"),
            )
        };

        let (action, remedy) = match self {
            Self::Read(path) if is_sensitive(path) => {
                return format!(
                    "restricted node {node} may not read {path:?}, which may hold credentials; if the job fails without \
                     it, grant only what it needs with `afield node allow`"
                );
            }
            Self::Write(path) if is_sensitive(path) => {
                return format!(
                    "restricted node {node} may not write {path:?}, which your other programs trust; if the job fails \
                     without it, give it a directory of its own with `afield node allow`"
                );
            }
            Self::Missing(path) => (
                format!("create {path:?} in a spread job, although it is granted"),
                "create it before the job starts".to_owned(),
            ),
            Self::Read(path) => file("read", path),
            Self::Write(path) => file("write", path),
            Self::Repository(path) => (
                format!("write {path:?}, which may configure a repository"),
                set("hooks = true"),
            ),
            Self::Network => ("use the network".to_owned(), set("network = true")),
            Self::Signal => (
                "signal processes outside the job".to_owned(),
                set("signals = true"),
            ),
            Self::Other(action) => (action.clone(), set("restrict = false")),
        };
        format!("restricted node {node} may not {action}; to allow it, {remedy}")
    }
}

/// The denials that have been reported to a job's user.
#[derive(Debug, Default)]
pub struct ShownDenials(Mutex<Vec<Denial>>);

impl ShownDenials {
    /// Returns the message for a denial, unless it would tell the user nothing new.
    pub fn message(&self, guard: &Guard, node: &str, denial: Denial) -> Option<String> {
        if denial.is_harmless(guard) {
            return None;
        }
        let (denial, mut shown) = (denial.widened(guard), self.0.lock());
        if shown.len() >= MESSAGES_MAX || shown.iter().any(|earlier| earlier.covers(&denial)) {
            return None;
        }

        let directory = denial.path().and_then(Path::parent);
        let siblings = shown
            .iter()
            .filter(|earlier| earlier.path().and_then(Path::parent) == directory);
        let text = match (directory, siblings.count()) {
            (None, _) | (_, ..SIBLINGS_MAX) => denial.message(node),
            (Some(directory), SIBLINGS_MAX) => {
                format!("restricted node {node} is denied further entries of {directory:?}")
            }
            _ => return None,
        };
        shown.push(denial);
        Some(text)
    }
}
