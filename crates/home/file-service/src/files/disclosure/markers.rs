//! Remembers whether the files exist by which a repository or an installation is recognized, such as `.git`.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_sync::Mutex;

/// How long an answer lasts while no job starts. In a shell, the user may run `git init` or `git rm --cached` at any time.
const LIFETIME: Duration = Duration::from_secs(1);

const PATHS_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct Markers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    exist: HashMap<PathBuf, bool>,
    /// When the answers began to be collected.
    since: Option<Instant>,
}

impl State {
    fn renew(&mut self) -> Instant {
        let is_current = |since: &Instant| since.elapsed() < LIFETIME && self.exist.len() < PATHS_MAX;
        self.since.filter(is_current).unwrap_or_else(|| {
            self.exist.clear();
            *self.since.insert(Instant::now())
        })
    }
}

impl Markers {
    pub(super) fn expire(&self) {
        self.0.lock().since = None;
    }

    /// Returns the time before which any observation of the file system counts as outdated.
    pub(super) fn epoch(&self) -> Instant {
        self.0.lock().renew()
    }

    /// Returns whether `directory` has `marker`, or `None` if that is unknown.
    pub(super) fn has(&self, directory: &Path, marker: &str) -> Option<bool> {
        let (path, mut state) = (directory.join(marker), self.0.lock());
        state.renew();
        if let Some(exists) = state.exist.get(&path) {
            return Some(*exists);
        }
        // A file server that is down must not hold up the opens of other files.
        drop(state);

        let exists = match path.symlink_metadata() {
            Ok(_) => true,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => false,
            Err(_) => return None,
        };
        self.0.lock().exist.insert(path, exists);
        Some(exists)
    }
}
