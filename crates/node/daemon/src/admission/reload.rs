//! Reloads `authorized_homes` when it is edited while the node runs. A broken line keeps its last valid
//! version, so that a typo does not end running jobs.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use afield_link::secure::Fingerprint;
use afield_link::secure::files::FileError;
use tracing::warn;

use super::{AuthorizedHomes, Limits, Line};

/// How long `authorized_homes` must stay unchanged before a missing key counts as revoked. An editor may
/// truncate or rename the file while saving, which briefly removes all keys.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Number of consecutive characters (72 bits) that identify a mistyped key fingerprint. If a line of
/// `authorized_homes` contains this much of a fingerprint, the line is taken to be meant for that key.
const RESEMBLANCE_CHARS: usize = 12;

/// A file's change time, size and inode number, or `None` if it is missing.
type Version = Option<(i64, i64, u64, u64)>;

/// The homes that may use this node, reloaded from `authorized_homes` when that file changes. If an edit
/// makes a line invalid, the line's last valid version stays in effect.
#[derive(Clone)]
pub(crate) struct Admissions {
    current: Rc<AuthorizedHomes>,
    /// The last version of `authorized_homes` that stayed unchanged for [`SETTLE_TIME`].
    settled: Rc<AuthorizedHomes>,
    version: Version,
    changed: Instant,
    /// True if the owner or mode of the `authorized_homes` file lets other users change it. The node then
    /// refuses new connections.
    is_unsafe: bool,
}

impl Admissions {
    pub(crate) fn new(path: &Path) -> Self {
        let none = Rc::new(AuthorizedHomes::parse(path, ""));
        let mut admissions = Self {
            current: Rc::clone(&none),
            settled: none,
            version: None,
            changed: Instant::now(),
            is_unsafe: false,
        };
        admissions.refresh();
        admissions
    }

    /// Reloads the `authorized_homes` file if it has changed, and logs a warning for each invalid line.
    pub(crate) fn refresh(&mut self) {
        let found = std::fs::metadata(&self.current.path).ok();
        let version = found.map(|found| (found.ctime(), found.ctime_nsec(), found.size(), found.ino()));
        if version == self.version {
            if self.changed.elapsed() >= SETTLE_TIME {
                self.settled = Rc::clone(&self.current);
            }
            return;
        }
        (self.version, self.changed) = (version, Instant::now());
        let loaded = AuthorizedHomes::load(&self.current.path);
        self.is_unsafe = matches!(loaded, Err(FileError::Unsafe { .. }));
        match loaded {
            Ok(mut homes) => {
                homes.parse_errors().for_each(|mistake| warn!("{mistake}"));
                homes.repair(&self.current);
                homes.repair(&self.settled);
                self.current = Rc::new(homes);
            }
            Err(error) if self.is_unsafe => warn!("{error}; refusing new connections until then"),
            Err(error) => warn!("{error}; keeping the last valid version"),
        }
    }

    /// Returns the resource limits of a newly connected home, or the reason for refusing it.
    pub(crate) fn admit(&self, key: Fingerprint) -> Result<Limits, String> {
        match self.is_unsafe {
            // The details are not for a peer that may be a stranger.
            true => Err("it cannot read its list of admitted homes; see its log".to_owned()),
            false => self.current.admit(key),
        }
    }

    /// Returns a message if a home's `key` has been removed from `authorized_homes`. That home must then be
    /// disconnected. Returns `None` just after the file has changed, since an editor may still be saving it.
    pub(crate) fn revocation(&self, key: Fingerprint) -> Option<String> {
        self.current
            .admit(key)
            .err()
            .filter(|_| Rc::ptr_eq(&self.current, &self.settled))
    }
}

impl AuthorizedHomes {
    /// Replaces newly broken `authorized_homes` entries with their valid versions from `previous`. This keeps
    /// a typo from revoking a home's key. Deleted lines are not restored, and the file itself is unchanged.
    pub(super) fn repair(&mut self, previous: &Self) {
        for old in &previous.lines {
            let Ok(entry) = &old.entry else { continue };
            if self.admit(entry.key).is_ok() || previous.admit(entry.key).is_err() {
                continue;
            }
            // A mistyped line that stood beside the valid one must not prevent the key's removal.
            let stood_beside = |line: &Line| {
                line.text != old.text && previous.lines.iter().any(|other| other.text == line.text)
            };
            let is_damaged = |line: &&mut Line| line.resembles(entry.key) && !stood_beside(line);
            if let Some(line) = self.lines.iter_mut().find(is_damaged) {
                warn!(
                    "{}:{}: keeping the last valid line for {}; remove the line to revoke that key",
                    self.path.display(),
                    line.number,
                    entry.key
                );
                (line.key, line.entry) = (Some(entry.key), Ok(entry.clone()));
            }
        }
    }
}

impl Line {
    /// Returns true if this line of `authorized_homes` contains the fingerprint `key`, possibly with a typo.
    pub(super) fn resembles(&self, key: Fingerprint) -> bool {
        let written = self.key.map_or_else(|| self.text.clone(), |own| own.to_string());
        let (written, key) = (written.to_ascii_lowercase(), key.to_string().to_ascii_lowercase());
        (super::KEY_PREFIX.len()..=key.len() - RESEMBLANCE_CHARS)
            .any(|start| written.contains(&key[start..start + RESEMBLANCE_CHARS]))
    }
}
