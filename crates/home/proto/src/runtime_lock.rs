//! Manages the lock file and listening socket of the agent. Both are recreated if the runtime directory is
//! removed while the agent runs, at logout or by a `/tmp` cleaner.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;

use afield_linux::own_files;
use rustix::fs::FlockOperation;

use crate::runtime::RuntimeDir;

/// The file lock that the agent holds to be the only agent that serves its runtime directory.
#[derive(Debug)]
pub struct RuntimeLock {
    runtime: RuntimeDir,
    lock: File,
}

impl RuntimeLock {
    /// Acquires the runtime directory lock. Returns `None` if another afield daemon holds it.
    pub fn take(runtime: &RuntimeDir) -> io::Result<Option<Self>> {
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(runtime.lock())?;
        let taken = rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok();
        Ok(taken.then(|| Self {
            runtime: runtime.clone(),
            lock,
        }))
    }

    /// Binds the socket on which clients reach the agent.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let path = self.runtime.socket();
        // Holding the lock proves that any existing socket is stale.
        own_files::remove_socket(&path)?;
        UnixListener::bind(&path)
    }

    /// Recreates the runtime directory, lock file and listening socket if they were removed. Returns `None`
    /// if the socket still exists or another afield daemon has taken the lock.
    pub fn restore(&mut self) -> io::Result<Option<UnixListener>> {
        if self.runtime.socket().symlink_metadata().is_ok() {
            return Ok(None);
        }
        self.runtime.prepare().map_err(io::Error::other)?;
        if !self.is_ours() {
            let Some(again) = Self::take(&self.runtime)? else {
                return Ok(None);
            };
            *self = again;
        }
        self.runtime.record_view()?;
        self.listen().map(Some)
    }

    /// Unlinks this afield daemon's listening socket, so that clients no longer find the daemon.
    pub fn leave(&self) {
        if self.is_ours() {
            let _ = own_files::remove_socket(&self.runtime.socket());
        }
    }

    /// Returns whether the runtime directory's lock file is still the file that this process locked.
    fn is_ours(&self) -> bool {
        let inode = |found: std::fs::Metadata| (found.dev(), found.ino());
        let there = std::fs::metadata(self.runtime.lock()).map(inode);
        there.is_ok() && there.ok() == self.lock.metadata().map(inode).ok()
    }
}
