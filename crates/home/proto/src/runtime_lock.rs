//! The agent's lock and socket in the runtime directory. They are recreated if the directory is removed while
//! the agent runs, at logout or by a `/tmp` cleaner.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;

use rustix::fs::FlockOperation;

use crate::runtime::RuntimeDir;

/// The file lock that home's daemon holds to be the only daemon that serves its runtime directory.
#[derive(Debug)]
pub struct RuntimeLock {
    runtime: RuntimeDir,
    lock: File,
}

impl RuntimeLock {
    /// Acquires the runtime directory lock. Returns `None` if another agent holds it.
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

    /// Binds the socket on which clients reach this agent.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let path = self.runtime.socket();
        // Holding the lock proves that any existing socket is stale.
        let _ = std::fs::remove_file(&path);
        UnixListener::bind(&path)
    }

    /// Recreates the directory, lock and socket if they were removed and no other agent has taken over.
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

    /// Removes the socket, so that clients no longer find this agent.
    pub fn leave(&self) {
        if self.is_ours() {
            let _ = std::fs::remove_file(self.runtime.socket());
        }
    }

    /// Returns whether the lock file in the directory is the one that this agent holds.
    fn is_ours(&self) -> bool {
        let inode = |found: std::fs::Metadata| (found.dev(), found.ino());
        let there = std::fs::metadata(self.runtime.lock()).map(inode);
        there.is_ok() && there.ok() == self.lock.metadata().map(inode).ok()
    }
}
