//! Resolves the paths that a user has typed.

use std::io;
use std::path::{Path, PathBuf};

use afield_confine::paths::resolve;

/// The directories in which relative paths and `~` start.
#[derive(Debug, Clone)]
pub struct PathBase {
    /// `None` if it has been removed.
    pub working: Option<PathBuf>,
    pub home: Option<PathBuf>,
}

impl PathBase {
    pub fn of_process() -> Self {
        Self {
            working: std::env::current_dir().ok(),
            home: std::env::home_dir(),
        }
    }

    /// Returns the working directory, or the root if that has been removed.
    pub fn directory(&self) -> &Path {
        self.working.as_deref().unwrap_or("/".as_ref())
    }

    /// Expands a leading `~`, which a shell leaves alone in the middle of a word.
    pub fn expand(&self, path: &Path) -> PathBuf {
        match (path.strip_prefix("~"), &self.home) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ => path.to_owned(),
        }
    }

    /// Like [`std::path::absolute`].
    pub fn try_absolute(&self, path: &Path) -> io::Result<PathBuf> {
        if path.is_absolute() || path.as_os_str().is_empty() {
            return std::path::absolute(path);
        }
        let working = self.working.as_ref().ok_or(rustix::io::Errno::NOENT)?;
        std::path::absolute(working.join(path))
    }

    /// Makes a path absolute, unless the working directory has been removed.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        self.try_absolute(path).unwrap_or_else(|_| path.to_owned())
    }

    /// Returns the path at which a job sees `given`. It identifies a volume.
    pub fn target_of(&self, given: &Path) -> PathBuf {
        resolve(&self.absolute(&self.expand(given))).path
    }
}
