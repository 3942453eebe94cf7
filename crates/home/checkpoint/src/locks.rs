//! Records file locks in a checkpoint, and reacquires them during a restore.

use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use afield_linux::proc::FileLock;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use crate::sys;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LockKind {
    Flock,
    OpenFile,
    Posix,
}

/// A lock on `length` bytes of a file from `start`. A length of 0 extends to the end of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub kind: LockKind,
    pub is_exclusive: bool,
    start: i64,
    length: i64,
}

impl Lock {
    /// Returns `None` for a lease.
    pub fn of(lock: FileLock) -> Option<Self> {
        Some(Self {
            kind: match lock.kind.as_str() {
                "FLOCK" => LockKind::Flock,
                "OFDLCK" => LockKind::OpenFile,
                "POSIX" => LockKind::Posix,
                _ => return None,
            },
            is_exclusive: lock.is_exclusive,
            start: lock.start,
            length: lock.length,
        })
    }

    /// Takes this saved lock on `file`, retrying briefly if there is a conflict. The checkpointed guest may
    /// still hold the lock, until its node has terminated it.
    pub fn take(&self, file: BorrowedFd<'_>) -> std::io::Result<()> {
        const RELEASE_TIME_MAX: Duration = Duration::from_secs(2);
        let (operation, access) = match self.is_exclusive {
            true => (FlockOperation::NonBlockingLockExclusive, libc::F_WRLCK),
            false => (FlockOperation::NonBlockingLockShared, libc::F_RDLCK),
        };
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        let taken = loop {
            let taken: std::io::Result<()> = match self.kind {
                LockKind::Flock => rustix::fs::flock(file, operation).map_err(Into::into),
                kind => sys::lock_range(file, kind == LockKind::Posix, access, self.start, self.length),
            };
            let is_held = matches!(&taken, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock);
            if !is_held || Instant::now() >= deadline {
                break taken;
            }
            std::thread::sleep(RELEASE_TIME_MAX / 200);
        };

        taken.map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => {
                std::io::Error::other("another process has locked it; end that one first")
            }
            _ => error,
        })
    }
}
