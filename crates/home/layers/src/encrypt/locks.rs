//! Serializes changes to an encrypted tree among all jobs and agents of the home machine.
//!
//! Locks on the files themselves would conflict with those of guests, and the format has no place for a lock
//! file. A lock is therefore one byte of the tree's top directory. A directory can only have read locks, so
//! each contender takes one, and backs off if it then finds another. The kernel releases a dead agent's locks.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use afield_file_service::chain::Result;
use afield_file_service::files::ofd_lock;
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::io::Errno;

const STRIPES: usize = 256;

/// A lock is held for a few system calls, so this expires only if its holder is stopped.
const WAIT_MAX: Duration = Duration::from_mins(2);

const BACKOFF_MICROSECONDS_MAX: u64 = 4000;

#[derive(Debug)]
pub(super) struct Locks {
    top: File,
    /// The threads that share `top` are one owner to the kernel.
    threads: [Mutex<(), rank::EncryptedFile>; STRIPES],
}

/// Releases its lock when dropped.
pub(super) struct Held<'a> {
    locks: &'a Locks,
    stripe: usize,
    _thread: MutexGuard<'a, ()>,
}

impl Locks {
    pub fn new(top: File) -> Self {
        Self {
            top,
            threads: [const { Mutex::new(()) }; STRIPES],
        }
    }

    /// Locks the entries of all directories. No other lock may be held.
    pub fn names(&self) -> Result<Held<'_>> {
        self.acquire(0)
    }

    /// Locks the data of the file with this inode number. No other lock may be held.
    pub fn contents(&self, inode: u64) -> Result<Held<'_>> {
        self.acquire(1 + inode as usize % (STRIPES - 1))
    }

    fn acquire(&self, stripe: usize) -> Result<Held<'_>> {
        let held = Held {
            locks: self,
            stripe,
            _thread: self.threads[stripe].lock(),
        };
        let (begun, mut backoff) = (Instant::now(), 50);

        loop {
            self.request(libc::F_OFD_SETLK, libc::F_RDLCK, stripe)?;
            if self.request(libc::F_OFD_GETLK, libc::F_WRLCK, stripe)? == libc::F_UNLCK {
                return Ok(held);
            }
            if begun.elapsed() > WAIT_MAX {
                tracing::warn!("another process keeps an encrypted directory locked; is an agent stopped?");
                return Err(Errno::NOLCK);
            }

            self.request(libc::F_OFD_SETLK, libc::F_UNLCK, stripe)?;
            std::thread::sleep(Duration::from_micros(fastrand::u64(1..backoff)));
            backoff = BACKOFF_MICROSECONDS_MAX.min(2 * backoff);
        }
    }

    /// Returns the type of lock that the kernel reports.
    fn request(&self, command: i32, kind: i32, stripe: usize) -> Result<i32> {
        let mut range = libc::flock {
            l_type: kind as i16,
            l_whence: libc::SEEK_SET as i16,
            l_start: stripe as i64,
            l_len: 1,
            l_pid: 0,
        };
        ofd_lock(self.top.as_fd(), command, &mut range)?;
        Ok(range.l_type.into())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Err(errno) = self.locks.request(libc::F_OFD_SETLK, libc::F_UNLCK, self.stripe) {
            tracing::warn!("cannot unlock an encrypted directory: {errno}");
        }
    }
}
