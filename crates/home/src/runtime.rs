//! The directory where the agent and its clients meet: `$XDG_RUNTIME_DIR/afield`, or `/tmp/afield-UID` where there is
//! no runtime directory that can be used. `AFIELD_RUNTIME_DIR` overrides both.
//!
//! An agent serves the files that it sees itself. So a job in another mount namespace or below another root (a container, `chroot`, a service with a `/tmp`
//! of its own) gets an agent of its own, in a directory in this one ([`RuntimeDir::of_own_view`]).
//!
//! It holds the agent's socket, the lock that makes starting it race-free, and its log. Only its owner may use it: it
//! is made with mode 0700, and a directory of another owner or with other permissions is refused.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Names of the directories for dumps begin so.
const DUMP_PREFIX: &str = "dump.";

/// Names of the directories of agents with another view of files begin so.
const VIEW_PREFIX: &str = "view-";

/// Names of ssh's connections begin so.
const SSH_PREFIX: &str = "ssh-";

/// Why the directory cannot be used.
#[derive(Debug, Error)]
pub enum RuntimeError {
    /// It could not be made or looked at.
    #[error("{}: {source}", path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// Somebody else could have put it there.
    #[error("{}: not a directory that only user {uid} may use (set AFIELD_RUNTIME_DIR to another)", path.display())]
    Unsafe {
        /// The directory.
        path: PathBuf,
        /// The user.
        uid: u32,
    },
}

/// The directory where agent and clients of one user meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeDir {
    path: PathBuf,
    /// Why it is not the one that `XDG_RUNTIME_DIR` names.
    instead: Option<String>,
}

/// Bytes that a socket's path may have.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Longest name of a socket in the directory, `/` included: ssh adds 17 bytes to that of a connection while it makes one.
const SOCKET_NAME_BYTES_MAX: usize = 1 + SSH_PREFIX.len() + 16 + 17;

impl RuntimeDir {
    /// The usual place, as the environment has it. Nothing is touched.
    pub fn from_environment() -> Self {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        if let Some(path) = set("AFIELD_RUNTIME_DIR") {
            return Self::at(path);
        }
        let uid = rustix::process::geteuid().as_raw();
        let instead = match set("XDG_RUNTIME_DIR").map(PathBuf::from) {
            None => None,
            Some(base) => match why_unusable(&base, uid) {
                None => return Self::at(base.join("afield")),
                Some(why) => Some(format!("XDG_RUNTIME_DIR={} {why}", base.display())),
            },
        };
        Self {
            path: PathBuf::from(format!("/tmp/afield-{uid}")),
            instead,
        }
    }

    /// Why the directory is not the one that the environment names.
    pub fn instead(&self) -> Option<&str> {
        self.instead.as_deref()
    }

    /// A given directory.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            instead: None,
        }
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory in this one for an agent with the same view of files as this process.
    pub fn of_own_view(&self) -> Self {
        let mut hasher = DefaultHasher::new();
        own_view().hash(&mut hasher);
        Self::at(
            self.path
                .join(format!("{VIEW_PREFIX}{:08x}", hasher.finish() as u32)),
        )
    }

    /// The directories in this one of agents with other views of files.
    pub fn views(&self) -> Vec<Self> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let is_one = |entry: &fs::DirEntry| {
            entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(VIEW_PREFIX.as_bytes())
        };
        entries
            .filter(is_one)
            .map(|entry| Self::at(entry.path()))
            .collect()
    }

    /// Whether the agent that listens here sees the files that this process sees. One of another version need not say so.
    pub fn has_own_view(&self) -> bool {
        fs::read_to_string(self.path.join("view")).map_or(true, |view| view == own_view())
    }

    /// For the agent, before it listens: says what it sees.
    pub fn keep_view(&self) -> io::Result<()> {
        fs::write(self.path.join("view"), own_view())
    }

    /// For the agent, at its end: nobody may ever have its view again.
    pub fn remove_if_of_view(&self) {
        let name = self.path.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(VIEW_PREFIX.as_bytes()) {
            let _ = fs::remove_dir_all(&self.path);
        }
    }

    /// The agent's socket.
    pub fn socket(&self) -> PathBuf {
        self.path.join("agent.sock")
    }

    /// Held by the agent while it lives, and by whoever is about to start one.
    pub fn lock(&self) -> PathBuf {
        self.path.join("agent.lock")
    }

    /// What the agent has to say.
    pub fn log(&self) -> PathBuf {
        self.path.join("agent.log")
    }

    /// Where ssh keeps a connection that it had to ask the user for.
    pub fn ssh_connection(&self, url: &str) -> PathBuf {
        let mut hasher = DefaultHasher::new();
        url.hash(&mut hasher);
        self.path.join(format!("{SSH_PREFIX}{:016x}", hasher.finish()))
    }

    /// All of them.
    pub fn ssh_connections(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let is_one = |entry: &fs::DirEntry| {
            entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(SSH_PREFIX.as_bytes())
        };
        entries.filter(is_one).map(|entry| entry.path()).collect()
    }

    /// Where the deputy `pid` leaves the dump without which its death would not show that there was one.
    pub fn dump_of(&self, pid: u32) -> PathBuf {
        self.path.join(format!("{DUMP_PREFIX}{pid}"))
    }

    /// Removes what deputies have left whose agent had died.
    pub fn remove_dumps(&self) {
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            if entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(DUMP_PREFIX.as_bytes())
            {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }

    /// Makes the directory if it is missing, and refuses one that others could use.
    pub fn prepare(&self) -> Result<(), RuntimeError> {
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

    /// Refuses a directory that others could use.
    pub fn check(&self) -> Result<(), RuntimeError> {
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

/// What decides which files this process finds by a path: its mount namespace, which has a number of its own, and its root.
fn own_view() -> String {
    let mounts = fs::read_link("/proc/self/ns/mnt").unwrap_or_default();
    // A guest knows home's file systems by other numbers.
    let root = fs::metadata("/").map_or(0, |root| root.ino());
    format!("{} {root}\n", mounts.display())
}

/// Why a user cannot have his directory in another one: su(1) and cron(8) leave names of those that are not there, or are another user's.
fn why_unusable(base: &Path, uid: u32) -> Option<&'static str> {
    let is_long = base.join("afield").as_os_str().len() + SOCKET_NAME_BYTES_MAX > SOCKET_PATH_BYTES_MAX;
    match fs::metadata(base) {
        _ if !base.is_absolute() => Some("is not an absolute path"),
        Ok(found) if !found.is_dir() => Some("is not a directory"),
        Ok(found) if found.uid() != uid => Some("belongs to another user"),
        Ok(_) if is_long => Some("is too long for a socket's path"),
        Ok(_) => None,
        Err(_) => Some("cannot be used: it is missing or inaccessible"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn directories_of_others_are_not_used() {
        let uid = rustix::process::geteuid().as_raw();
        let base = std::env::temp_dir().join(format!("afield-base-{}", std::process::id()));
        assert!(
            why_unusable(&base, uid)
                .unwrap()
                .contains("missing or inaccessible")
        );
        let long = base.join("x".repeat(90));
        fs::create_dir_all(&long).unwrap();
        assert_eq!(why_unusable(&base, uid), None);
        assert!(why_unusable(&base, uid + 1).unwrap().contains("another user"));
        assert!(why_unusable(&long, uid).unwrap().contains("too long"));
        assert!(why_unusable(Path::new("x"), uid).unwrap().contains("absolute"));
        fs::remove_dir_all(&base).unwrap();
    }

    #[test]
    fn a_directory_open_to_others_is_refused() {
        let path = std::env::temp_dir().join(format!("afield-runtime-{}", std::process::id()));
        let directory = RuntimeDir::at(&path);
        directory.prepare().unwrap();
        directory.prepare().unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(matches!(directory.check(), Err(RuntimeError::Unsafe { .. })));
        fs::remove_dir(&path).unwrap();
        std::os::unix::fs::symlink("/tmp", &path).unwrap();
        assert!(matches!(directory.prepare(), Err(RuntimeError::Unsafe { .. })));
        fs::remove_file(&path).unwrap();
    }
}
