//! Checks a job's file requests against the access rules of both the job and its node. If only the node's
//! rules forbid a request, the denial is reported to the user.

use std::ffi::CStr;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::repositories::{GIT_SIGNATURES, is_marker, may_equal};
use afield_linux::Errno;

use afield_linux::Pid;

use crate::{Access, Denial, RepositoryRole, Restriction, TemporaryNames, View, procfs};

/// How long [`Guard::admit_name`] waits for its lock, whose holder may have been stopped.
const LOCK_TIME_MAX: Duration = Duration::from_secs(10);

/// A callback for requests denied by a node's access limits. It receives the node's name and the denied
/// action.
type Sink = Box<dyn Fn(&str, Denial) + Send + Sync>;

/// Allows or denies the file requests that arrive over one connection from a node. Errors are errno values.
pub struct Guard {
    view: View,
    sink: Sink,
    /// Decides which pids in home's `/proc` a node with limited access may see.
    is_member: Box<dyn Fn(Pid) -> bool + Send + Sync>,
    temporary: Arc<TemporaryNames>,
}

impl Guard {
    /// Creates a checker for the access rules in `view`. When a node's access limits deny a request, `sink`
    /// is called with the node's name and the request; it must not block.
    pub fn new(view: View, sink: impl Fn(&str, Denial) + Send + Sync + 'static) -> Guard {
        Guard {
            view,
            sink: Box::new(sink),
            is_member: Box::new(|_| false),
            temporary: Arc::default(),
        }
    }

    /// Specifies which processes and temporary files a node with limited access may see. `is_member` selects
    /// the visible pids in home's `/proc`. `temporary` records the files that the node has created in
    /// directories such as `/tmp`.
    pub fn with_ownership(
        self,
        is_member: impl Fn(Pid) -> bool + Send + Sync + 'static,
        temporary: Arc<TemporaryNames>,
    ) -> Guard {
        Guard {
            is_member: Box::new(is_member),
            temporary,
            ..self
        }
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the level of access that the job has to `path`, without reporting a denial to the user. Used
    /// for directory listings and prefetching.
    pub fn access(&self, path: &Path) -> Access {
        if self.view.is_private(path) {
            return Access::Write;
        }
        let granted = self
            .view
            .restrictions
            .iter()
            .map(|restriction| self.granted(restriction, path));
        granted.fold(self.ceiling(path), Access::min)
    }

    /// Checks a request that needs `wanted` access to `path`. Creating or removing a directory entry needs write
    /// access to the entry's own path, not to its parent.
    pub fn check(&self, path: &Path, wanted: Access) -> Result<(), Errno> {
        if wanted == Access::Write && !self.view.is_private(path) {
            self.claim_if_temporary(path);
        }
        let access = self.access(path);
        if access >= wanted {
            return Ok(());
        }

        self.report(path, wanted);
        Err(match (access, wanted) {
            (Access::Read, _) => Errno::EROFS,
            (Access::Traverse, _) | (_, Access::Write) => Errno::EACCES,
            _ => Errno::ENOENT,
        })
    }

    /// Reports that `wanted` access to `path` was denied, if a wider grant would allow it.
    pub fn report(&self, path: &Path, wanted: Access) {
        if self.ceiling(path) >= wanted {
            let denial = match wanted {
                Access::Write if self.view.repositories().any(|roles| roles.protects(path)) => {
                    Denial::Repository
                }
                Access::Write => Denial::Write,
                _ => Denial::Read,
            };
            self.permits(
                |restriction| self.granted(restriction, path) >= wanted,
                || denial(path.to_owned()),
            );
        }
    }

    /// Call before creating a file. If it has the mode that `mkstemp` gives, reports a denial for
    /// its directory, because a grant of the random name would never apply again.
    pub fn report_temporary(&self, mode: u32, path: impl FnOnce() -> Option<PathBuf>) {
        if mode & 0o777 == 0o600
            && let Some(path) = path()
            && let Some(directory) = path.parent()
            && (self.access(directory), self.access(&path)) == (Access::Traverse, Access::Hidden)
        {
            self.report(directory, Access::Write);
        }
    }

    /// Checks that `path` may be the source or target of a rename. Fails with `EBUSY` if a path below it is
    /// hidden or read-only, since the rename could expose or replace that file.
    pub fn check_rename(&self, path: &Path) -> Result<(), Errno> {
        if self.is_metadata(path) && self.access(path) == Access::Read && path.is_dir() {
            return Err(Errno::EBUSY);
        }
        self.check(path, Access::Write)?;

        let mut below = self.view.rule_sets().flat_map(|rules| rules.within(path));
        if below.any(|(_, access)| access < Access::Write) || self.has_settings_below(path) {
            Err(Errno::EBUSY)
        } else {
            Ok(())
        }
    }

    /// Returns whether a hook or configuration, which need not exist, is below `path`.
    pub fn has_settings_below(&self, path: &Path) -> bool {
        self.view
            .repositories()
            .any(|roles| roles.below(path).next().is_some())
    }

    /// Checks that creating `path` does not complete a bare Git repository. `find` looks up a name beside it.
    ///
    /// Keep the returned lock until the name exists. Otherwise two requests, to the agent or to a jail's broker,
    /// could each add one of the last two entries.
    pub fn admit_name(
        &self,
        path: &Path,
        find: impl Fn(&CStr) -> Result<(), Errno>,
    ) -> Result<Option<File>, Errno> {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let Some(restriction) = self.view.restrictions.first().filter(|_| is_marker(name)) else {
            return Ok(None);
        };

        let (lock, begun) = (File::open(&restriction.lock)?, Instant::now());
        while let Err(error) = lock.try_lock() {
            match error {
                TryLockError::Error(error) => return Err(error.into()),
                TryLockError::WouldBlock if begun.elapsed() > LOCK_TIME_MAX => return Err(Errno::EBUSY),
                TryLockError::WouldBlock => std::thread::sleep(Duration::from_millis(1)),
            }
        }

        let completes = |signature: &[&CStr]| {
            !signature.iter().all(|known| find(known).is_ok())
                && signature
                    .iter()
                    .all(|known| may_equal(name, known) || find(known) != Err(Errno::ENOENT))
        };
        match GIT_SIGNATURES.into_iter().any(completes) && !self.permits_repository(path) {
            true => Err(Errno::EROFS),
            false => Ok(Some(lock)),
        }
    }

    /// Returns whether `path` is in a protected directory such as `.git`.
    pub fn is_metadata(&self, path: &Path) -> bool {
        !self.view.is_private(path)
            && self
                .view
                .repositories()
                .any(|roles| matches!(roles.role(path), Some((RepositoryRole::Metadata(_), _))))
    }

    /// Returns whether the job may create `path` if that completes a bare repository, and reports a denial.
    pub fn permits_repository(&self, path: &Path) -> bool {
        let allows = |restriction: &Restriction| {
            let roles = restriction.repositories.as_ref();
            roles.is_none_or(|roles| matches!(roles.role(path), Some((RepositoryRole::Allowed, _))))
        };
        self.view.is_private(path) || self.permits(allows, || Denial::Repository(path.to_owned()))
    }

    /// Returns whether a job may perform an action at home. The job is bound by the access limits of every
    /// node on which it has run, and `allows` tests the action against one node's limits. If a test fails,
    /// `denial` is reported to the user.
    pub fn permits(&self, allows: impl Fn(&Restriction) -> bool, denial: impl FnOnce() -> Denial) -> bool {
        let cause = self
            .view
            .restrictions
            .iter()
            .find(|restriction| !allows(restriction));
        cause
            .inspect(|cause| (self.sink)(&cause.node, denial()))
            .is_none()
    }

    /// Returns the access to `path` that the job's own rules, such as `--read-only`, allow. The rules
    /// configured for individual nodes are not applied here; they can only reduce the access.
    fn ceiling(&self, path: &Path) -> Access {
        let most = match path.strip_prefix("/proc") {
            Ok(entry) if self.view.confines() => {
                procfs::access(entry, self.view.is_restricted(), &self.is_member)
            }
            _ => Access::Write,
        };
        self.view
            .rules
            .iter()
            .map(|rules| rules.access(path))
            .fold(most, Access::min)
    }

    fn granted(&self, restriction: &Restriction, path: &Path) -> Access {
        let has_created = |creator: &Restriction| self.temporary.belongs_to(path, &creator.node);
        let access = match restriction.rules.access(path) {
            Access::Hidden
                if !restriction.temporary.is_empty()
                    && !restriction.rules.hides(path)
                    && self.view.restrictions.iter().any(has_created) =>
            {
                Access::Write
            }
            access => access,
        };

        match &restriction.repositories {
            Some(roles) if access == Access::Write && roles.protects(path) => Access::Read,
            _ => access,
        }
    }

    fn claim_if_temporary(&self, path: &Path) {
        if let Some(first) = self.view.restrictions.first()
            && first
                .temporary
                .iter()
                .any(|directory| path.parent() == Some(directory))
        {
            self.temporary.claim(path, &first.node);
        }
    }
}

impl Default for Guard {
    fn default() -> Guard {
        Guard::new(View::default(), |_, _| {})
    }
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Guard").field(&self.view).finish()
    }
}
