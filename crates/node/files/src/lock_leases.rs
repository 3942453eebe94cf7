//! Tracks the files whose locks the node may grant itself.
//!
//! Home gives such a lease only while no other open file exists. Locks through the one open file conflict only if they
//! have different owners, so the node asks for a lease only if they have all had the same. The locks still go home, in order.
//!
//! A lease makes a nonblocking `open` at home fail. The node therefore holds one only while a guest keeps locking the file.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use afield_abi::fuse::{LOCK_FLOCK, LOCK_OFD, LockRequest};

/// A file whose last lock is this old does not count as being locked often.
const IDLE_TIME: Duration = Duration::from_secs(1);

/// The bounds of the number of locks after which the node asks for a lease. It doubles whenever that was in vain.
const PATIENCE_MIN: u32 = 6;
const PATIENCE_MAX: u32 = 1 << 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Without,
    /// The request with this ID asks for the lease.
    Asked(u64),
    Held,
}

#[derive(Debug)]
struct File {
    /// The kind and the owner of all its locks, unless they have differed.
    owner: Option<(u32, u64)>,
    state: State,
    /// Number of locks that have waited since the last pause or lease.
    waits: u32,
    patience: u32,
    used_at: Instant,
}

/// The treatment of a request for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// No other lock can be in the way.
    Grant,
    Forward,
    /// Ask for a lease, and then forward the request.
    Ask,
    /// Return the lease, and then forward the request.
    Return,
}

/// The locked files, by inode and handle.
#[derive(Debug, Default)]
pub struct LockLeases(BTreeMap<(u64, u64), File>);

impl LockLeases {
    /// Records a request to take or test a lock.
    pub fn decide(&mut self, inode: u64, record: &LockRequest, now: Instant) -> Decision {
        let owner = Some((record.flags & (LOCK_FLOCK | LOCK_OFD), record.owner));
        let file = self.0.entry((inode, record.handle)).or_insert(File {
            owner,
            state: State::Without,
            waits: 0,
            patience: PATIENCE_MIN,
            used_at: now,
        });
        let is_idle = now >= std::mem::replace(&mut file.used_at, now) + IDLE_TIME;
        file.owner = file.owner.filter(|_| file.owner == owner);

        match file.state {
            State::Without if file.owner.is_none() => Decision::Forward,
            _ if file.owner.is_none() => {
                file.state = State::Without;
                Decision::Return
            }
            State::Held => Decision::Grant,
            State::Asked(_) => Decision::Forward,
            State::Without => {
                file.waits = if is_idle { 1 } else { file.waits + 1 };
                match file.waits >= file.patience {
                    true => Decision::Ask,
                    false => Decision::Forward,
                }
            }
        }
    }

    pub fn asked(&mut self, key: (u64, u64), unique: u64) {
        if let Some(file) = self.0.get_mut(&key) {
            (file.state, file.waits) = (State::Asked(unique), 0);
        }
    }

    /// Handles home's reply to the request `unique`, unless the lease has been returned meanwhile.
    pub fn answered(&mut self, key: (u64, u64), unique: u64, is_given: bool) {
        if let Some(file) = self
            .0
            .get_mut(&key)
            .filter(|file| file.state == State::Asked(unique))
        {
            file.state = State::Held;
            if !is_given {
                file.end();
            }
        }
    }

    /// Returns whether [`end`](Self::end) would give up a lease.
    pub fn has(&self, inode: u64) -> bool {
        let mut files = self.0.range((inode, 0)..=(inode, u64::MAX));
        files.any(|(_, file)| file.state != State::Without)
    }

    /// Gives up the lease of `inode`, because another open file needs it. Returns true if home must be notified.
    pub fn end(&mut self, inode: u64) -> bool {
        let files = self.0.range_mut((inode, 0)..=(inode, u64::MAX));
        files
            .filter(|(_, file)| file.state != State::Without)
            .map(|(_, file)| file.end())
            .count()
            > 0
    }

    /// Records that an open file is released. Returns true if its lease must be returned.
    pub fn released(&mut self, key: (u64, u64)) -> bool {
        self.0
            .remove(&key)
            .is_some_and(|file| file.state != State::Without)
    }

    /// Gives up the leases that are not in use. Returns their inodes.
    pub fn trim(&mut self, now: Instant) -> Vec<u64> {
        let idle = self
            .0
            .iter_mut()
            .filter(|(_, file)| file.state == State::Held && now >= file.used_at + IDLE_TIME);
        let end = |(&(inode, _), file): (&(u64, u64), &mut File)| {
            file.state = State::Without;
            inode
        };
        idle.map(end).collect()
    }
}

impl File {
    fn end(&mut self) {
        self.state = State::Without;
        self.patience = (2 * self.patience).min(PATIENCE_MAX);
    }
}
