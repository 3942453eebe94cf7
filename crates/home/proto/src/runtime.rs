//! The runtime directory through which clients find the agent, normally `$XDG_RUNTIME_DIR/afield`.
//!
//! A daemon can serve only the files visible to it. A job with another mount namespace or root (a container,
//! `chroot`, a service with a private `/tmp`) therefore gets its own daemon in a subdirectory
//! ([`RuntimeDir::of_own_view`]). So does each batch job ([`RuntimeDir::of_batch_job`]). These subdirectories
//! are never nested, and are removed when their agent exits.
//!
//! The directory holds the daemon's socket, the lock that makes startup race-free, and the log. It is private
//! to its owner: it is created with mode 0700, and is rejected if it has another owner or grants access to
//! others.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use afield_linux::{Pid, own_files};
use thiserror::Error;

use crate::batch::{self, BatchJob};

/// Name prefix of the directories for deputies' core dumps. Their contents can have any name, so this is all that identifies them.
const DUMP_PREFIX: &str = "afield-dump.";

/// Name prefix of the runtime subdirectories for additional afield daemons. Home runs a separate daemon for
/// each mount namespace and root directory.
const VIEW_PREFIX: &str = "view-";

/// Name prefix of ssh control sockets.
const SSH_PREFIX: &str = "ssh-";

/// The reason a runtime directory is unusable.
#[derive(Debug, Error)]
pub enum RuntimeError {
    /// The directory could not be created or examined.
    #[error("{}: {source}{}", path.display(), remedy(source))]
    Io {
        /// The runtime directory's path.
        path: PathBuf,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The path is not a private directory, so another user could have planted it.
    #[error("{}: not a directory that only user {uid} may use (set AFIELD_RUNTIME_DIR to another)", path.display())]
    Unsafe {
        /// The runtime directory's path.
        path: PathBuf,
        /// The user who should own the directory.
        uid: u32,
    },
}

/// Returns the advice to append to an error in the runtime directory.
pub(crate) fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            " (free some space there, or set AFIELD_RUNTIME_DIR to another directory)"
        }
        // Access to an outer agent's directory would defeat a sandbox.
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            " (the agent needs a writable directory: set AFIELD_RUNTIME_DIR to a new one, which in a sandbox must be the sandbox's own)"
        }
        _ => "",
    }
}

/// The per-user directory that holds the socket, lock file and log of the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeDir {
    path: PathBuf,
    /// The reason `XDG_RUNTIME_DIR` was rejected, if it was.
    fallback_reason: Option<String>,
    /// Whether to always use the afield daemon whose socket is in this directory. If false, that daemon is
    /// used only if it shares the caller's mount namespace and root.
    pub(crate) is_exact: bool,
}

impl RuntimeDir {
    /// Selects the runtime directory from the environment, without creating it.
    pub fn from_environment() -> Self {
        let (path, fallback_reason) = afield_client::runtime::select();
        Self {
            fallback_reason,
            ..Self::at(path)
        }
    }

    /// Returns a copy of `self` that always selects the afield daemon whose socket is in this directory. By
    /// default, that daemon is used only if it shares the caller's mount namespace and root.
    pub fn exact(&self) -> Self {
        Self {
            is_exact: true,
            ..self.clone()
        }
    }

    /// Returns the reason `XDG_RUNTIME_DIR` was rejected, if it was.
    pub fn fallback_reason(&self) -> Option<&str> {
        self.fallback_reason.as_deref()
    }

    /// Uses `path` as the runtime directory.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            fallback_reason: None,
            is_exact: false,
        }
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the runtime subdirectory for the caller's mount namespace and root directory. Home runs a
    /// separate afield daemon for each combination of the two.
    pub fn of_own_view(&self) -> Self {
        let mut hasher = DefaultHasher::new();
        own_view().hash(&mut hasher);
        if self.is_of_batch_job() {
            self.path.file_name().hash(&mut hasher);
        }
        let name = format!("{VIEW_PREFIX}{:08x}", hasher.finish() as u32);
        Self::at(self.common().path.join(name))
    }

    /// Returns the directory of the agent for the processes of `job`, or for those outside any batch job.
    pub fn of_batch_job(&self, job: Option<BatchJob>) -> Self {
        match job.filter(|_| !self.is_of_view()) {
            Some(job) => Self::at(self.common().path.join(job.to_string())),
            None => self.common(),
        }
    }

    /// Returns the directory that all batch jobs have in common. Its agent serves the locks.
    pub fn common(&self) -> Self {
        match self.path.parent().filter(|_| self.is_of_batch_job()) {
            Some(parent) => Self::at(parent),
            None => self.clone(),
        }
    }

    pub(crate) fn is_of_batch_job(&self) -> bool {
        own_files::has_hex_name(&self.path, batch::PREFIX, batch::DIGITS)
    }

    /// Returns whether this is the directory through which a spread job with a restricted node reaches the agent.
    pub(crate) fn is_of_jail(&self) -> bool {
        let name = self.path.file_name().and_then(|name| name.to_str());
        let pid = name.and_then(|name| name.strip_prefix("job-"));
        pid.is_some_and(|pid| pid.parse::<u32>().is_ok()) && !self.lock().exists()
    }

    pub(crate) fn is_of_view(&self) -> bool {
        own_files::has_hex_name(&self.path, VIEW_PREFIX, 8)
    }

    /// Returns the common directory, and those of all batch jobs, mount namespaces and roots.
    pub fn all(&self) -> Vec<Self> {
        let common = self.common();
        let entries = fs::read_dir(&common.path).into_iter().flatten().flatten();
        let nested = entries
            .map(|entry| Self::at(entry.path()))
            .filter(|nested| nested.is_of_view() || nested.is_of_batch_job());
        std::iter::once(common).chain(nested).collect()
    }

    /// Returns true if this runtime directory's afield daemon shares the caller's mount namespace and root.
    /// Also returns true if the daemon's namespace and root are not recorded, as may happen with another
    /// afield version.
    pub fn has_own_view(&self) -> bool {
        fs::read_to_string(self.path.join("view")).map_or(true, |view| view == own_view())
    }

    /// Returns whether process `pid` has the same mount namespace and root as the afield daemon that uses
    /// this runtime directory.
    pub fn has_view_of(&self, pid: Pid) -> bool {
        let theirs = view_of(&pid.to_string(), &format!("/proc/{pid}/root"));
        fs::read_to_string(self.path.join("view")).is_ok_and(|view| view == theirs)
    }

    /// Records the caller's mount namespace and root in the runtime directory. The agent calls this before
    /// listening, so that afield commands can check that they see the same files as the agent.
    pub fn record_view(&self) -> io::Result<()> {
        let path = self.path.join("view");
        own_files::check_replaceable(&path, b"mnt:[")?;
        fs::write(path, own_view())
    }

    /// Removes this runtime directory if it serves one batch job, or one mount namespace and root, and so might
    /// never be needed again. The agent calls this on exit.
    pub fn remove_if_nested(&self) {
        if self.is_of_view() || self.is_of_batch_job() {
            let _ = fs::remove_dir_all(&self.path);
        }
    }

    /// Returns the path of the Unix socket on which the agent listens.
    pub fn socket(&self) -> PathBuf {
        self.path.join("agent.sock")
    }

    /// Returns the path of the lock file that the agent holds while it runs.
    pub fn lock(&self) -> PathBuf {
        self.path.join("agent.lock")
    }

    /// Returns the path of a lock file that controls the lifetime of the agent. Each `afield node
    /// --share` process holds a shared lock on the file. If the file exists, the agent exits when the last
    /// lock is released.
    pub fn owners_lock(&self) -> PathBuf {
        self.path.join("owners.lock")
    }

    /// Returns the path of the file to which the agent logs.
    pub fn log(&self) -> PathBuf {
        self.path.join("agent.log")
    }

    /// Returns the path of the ssh control socket for `url`.
    ///
    /// The agent cannot prompt for a password. A command such as `afield run` therefore logs in on the user's
    /// terminal, and the agent reuses that connection through this socket.
    pub fn ssh_connection(&self, url: &str) -> PathBuf {
        let mut hasher = DefaultHasher::new();
        url.hash(&mut hasher);
        self.path.join(format!("{SSH_PREFIX}{:016x}", hasher.finish()))
    }

    /// Returns the paths of all ssh control sockets in the directory.
    pub fn ssh_connections(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        paths
            .filter(|path| own_files::has_hex_name(path, SSH_PREFIX, 16))
            .collect()
    }

    /// Returns the directory for the core dump of deputy `pid`. When a guest dumps core, its deputy does too,
    /// so that `wait` in the parent reports a core dump.
    pub fn dump_of(&self, pid: Pid) -> PathBuf {
        self.path.join(format!("{DUMP_PREFIX}{pid}"))
    }

    /// Removes the core dumps that deputies left behind when the agent died.
    pub fn remove_dumps(&self) {
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            if own_files::has_numbered_name(&entry.path(), DUMP_PREFIX) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }

    /// Creates the directory if it is missing, and checks that it is private to this user.
    pub fn prepare(&self) -> Result<(), RuntimeError> {
        if self.is_of_batch_job() {
            self.common().prepare()?;
        }

        let io = |source| RuntimeError::Io {
            path: self.path.clone(),
            source,
        };
        match fs::DirBuilder::new().mode(0o700).create(&self.path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(io(error)),
        }
        self.check()
    }

    /// Checks that the directory is owned by and private to this user.
    pub fn check(&self) -> Result<(), RuntimeError> {
        if self.is_of_batch_job() {
            self.common().check()?;
        }

        let found = fs::symlink_metadata(&self.path).map_err(|source| RuntimeError::Io {
            path: self.path.clone(),
            source,
        })?;
        let uid = rustix::process::geteuid().as_raw();
        if found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0 {
            Ok(())
        } else {
            Err(RuntimeError::Unsafe {
                path: self.path.clone(),
                uid,
            })
        }
    }
}

/// Returns a string that identifies this process's mount namespace and root directory.
fn own_view() -> String {
    view_of("self", "/")
}

fn view_of(process: &str, root: &str) -> String {
    // The next agent replaces the record only if it begins like this.
    let mounts = fs::read_link(format!("/proc/{process}/ns/mnt")).unwrap_or_else(|_| "mnt:[]".into());
    // Omit the device number, which differs when seen from a guest.
    let root = fs::metadata(root).map_or(0, |root| root.ino());
    format!("{} {root}\n", mounts.display())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_directory_open_to_others_is_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("runtime");
        let directory = RuntimeDir::at(&path);
        directory.prepare().unwrap();
        directory.prepare().unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(matches!(directory.check(), Err(RuntimeError::Unsafe { .. })));
        fs::remove_dir(&path).unwrap();
        std::os::unix::fs::symlink("/tmp", &path).unwrap();
        assert!(matches!(directory.prepare(), Err(RuntimeError::Unsafe { .. })));
    }
}
