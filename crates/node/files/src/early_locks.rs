//! Speculative locks that home takes when it creates a file.
//!
//! Some programs create a file, lock it with `flock`, and assume that no other process locks it in between;
//! every JVM does so at startup. Natively the gap is microseconds, but here it would be a round trip. Home
//! therefore locks the file when it creates it, and the node answers the caller's `flock` locally.
//!
//! The node learns which programs do this, keyed by the executable and by the new file's access mode and
//! permissions. For an unknown program it predicts a lock if the file is opened read-write with mode 0600.
//!
//! If the program first uses the file in any other way, the node releases the lock before forwarding that
//! request. An unclaimed lock is also released after [`WAIT_GUESSED`], or after [`WAIT_KNOWN`] if the program
//! has locked such a file before. Until then, other processes find the file locked. Existing files are never
//! locked speculatively.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use afield_abi::fuse::{CREATE_LOCKED, CreateRequest, RequestHeader};

/// How long home keeps a new file locked in anticipation of its creator's `flock` call. Applies to programs
/// that have not yet been seen to lock such a file. The value allows for scheduling delays and page faults
/// before the call.
const WAIT_GUESSED: Duration = Duration::from_millis(50);

/// How long to wait for a guest's `flock` on a new file that home has locked for it in advance. After this
/// time, the lock is released. This timeout applies to programs that are known to lock the files they create.
const WAIT_KNOWN: Duration = Duration::from_secs(1);

/// Maximum size of the cache that predicts which programs `flock` the files they create, in entries. The
/// cache is cleared on overflow.
const PREDICTIONS_MAX: usize = 1024;

/// The key for predicting whether a program will `flock` a file after creating it. The key consists of the
/// executable, the access mode and the new file's permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct CreatePattern {
    /// The executable of the process that creates the file, identified by inode.
    program: u64,
    /// The access mode of the open (`O_ACCMODE`).
    access: u32,
    /// The permission bits of the new file.
    mode: u32,
}

impl CreatePattern {
    /// Classifies a file creation by program, access mode and permissions, in order to predict whether an
    /// `flock` will follow. Returns `None` for an open with `O_EXCL`, `O_TRUNC` or `O_APPEND`, because such
    /// files are unlikely to be locked.
    fn of(program: u64, create: &CreateRequest) -> Option<Self> {
        let others = (libc::O_EXCL | libc::O_TRUNC | libc::O_APPEND) as u32;
        (create.flags & others == 0).then_some(Self {
            program,
            access: create.flags & libc::O_ACCMODE as u32,
            mode: create.mode & 0o7777,
        })
    }

    /// Returns whether the file is created the way lock files typically are: read-write, with mode 0600.
    fn is_likely(self) -> bool {
        self.access == libc::O_RDWR as u32 && self.mode == 0o600
    }
}

/// A FUSE `CREATE` that awaits home's reply. The node tracks it because the guest may `flock` the new file
/// next.
#[derive(Debug, Clone, Copy)]
pub struct PendingCreate {
    way: CreatePattern,
    /// The header of the FUSE `CREATE` request.
    pub header: RequestHeader,
}

/// A file that a guest has created but not used yet. The first FUSE request on the file shows whether the
/// program locks its new files with `flock`.
#[derive(Debug)]
struct Unused {
    making: PendingCreate,
    inode: u64,
    /// The expiry time of the `flock` that home took on this new file, if any. Home takes such a lock in
    /// advance when the guest is expected to request it.
    locked: Option<Instant>,
}

/// A speculative `flock` that must be released. Home locked a new file in advance, but the creating program
/// did not request the lock.
#[derive(Debug, PartialEq, Eq)]
pub struct UnclaimedLock {
    pub handle: u64,
    pub inode: u64,
}

/// What to do about a speculative `flock` when a guest first uses a new file. Home takes such a lock when it
/// creates the file, if the guest is expected to request one.
#[derive(Debug, PartialEq, Eq)]
pub enum Use {
    /// No action is needed. Either home has not locked the new file in advance, or the guest's own `flock`
    /// call will convert or release that lock.
    Other,
    /// The guest's exclusive `flock` can be granted at once. Home predicted the call and took the lock when
    /// it created the file.
    Claimed,
    /// Home locked a new file in advance, expecting the guest to call `flock`. The guest used the file
    /// without doing so, and the lock must be released.
    Unclaimed(UnclaimedLock),
}

/// The state for predicting `flock` calls on new files. It tracks each new file until its first use, and
/// remembers which programs lock the files that they create.
#[derive(Debug, Default)]
pub struct EarlyLocks {
    unused: BTreeMap<u64, Unused>,
    /// Predictions of whether a program will `flock` a file right after creating it. Each records what
    /// happened last time with the same executable, access mode and permissions.
    predictions: HashMap<CreatePattern, bool>,
}

impl EarlyLocks {
    fn expects(&self, way: CreatePattern) -> bool {
        self.predictions.get(&way).copied().unwrap_or(way.is_likely())
    }

    /// Returns how long to hold an `flock` that home took on a new file, expecting the guest to request it.
    /// The time is longer if the program locked the last file that it created with the same access mode and
    /// permissions.
    fn wait(&self, way: CreatePattern) -> Duration {
        match self.predictions.get(&way) {
            Some(true) => WAIT_KNOWN,
            _ => WAIT_GUESSED,
        }
    }

    fn learn(&mut self, way: CreatePattern, locks: bool) {
        if self.predictions.len() >= PREDICTIONS_MAX {
            self.predictions.clear();
        }
        self.predictions.insert(way, locks);
    }

    /// Records a guest's first use of a newly created file, to predict future `flock` calls. Returns what to
    /// do with any lock that home took speculatively on the file.
    ///
    /// `locks` describes the use: `Some(true)` for an exclusive `flock`, `Some(false)` for any other `flock`,
    /// and otherwise `None`.
    pub fn used(&mut self, handle: u64, locks: Option<bool>) -> Use {
        let Some(unused) = self.unused.remove(&handle) else {
            return Use::Other;
        };
        self.learn(unused.making.way, locks.is_some());
        match (unused.locked, locks) {
            (Some(_), Some(true)) => Use::Claimed,
            (Some(_), None) => Use::Unclaimed(UnclaimedLock {
                handle,
                inode: unused.inode,
            }),
            // The request itself converts or releases any speculative lock.
            (Some(_), Some(false)) | (None, _) => Use::Other,
        }
    }

    /// Removes and returns the expired speculative locks. Home locks a new file speculatively if the guest
    /// that creates it is expected to call `flock`. The lock expires if that call does not come in time.
    pub fn overdue(&mut self, now: Instant) -> Vec<(PendingCreate, UnclaimedLock)> {
        let is_overdue = |unused: &Unused| unused.locked.is_some_and(|until| until <= now);
        let overdue = self.unused.iter().filter(|(_, unused)| is_overdue(unused));
        let overdue: Vec<_> = overdue
            .map(|(&handle, &Unused { making, inode, .. })| (making, UnclaimedLock { handle, inode }))
            .collect();

        self.unused.retain(|_, unused| !is_overdue(unused));
        for (making, _) in &overdue {
            self.learn(making.way, false);
        }
        overdue
    }

    /// Flags a creation by `program` so that home locks the new file, if an `flock` is expected.
    pub fn ask(
        &self,
        program: u64,
        header: RequestHeader,
        create: &mut CreateRequest,
    ) -> Option<PendingCreate> {
        let way = CreatePattern::of(program, create)?;
        if self.expects(way) {
            create.open_flags |= CREATE_LOCKED;
        }
        Some(PendingCreate { way, header })
    }

    /// Starts watching whether a guest locks the file that it has created. `is_locked` is true if home has.
    pub fn made(
        &mut self,
        making: PendingCreate,
        (inode, handle): (u64, u64),
        is_locked: bool,
        now: Instant,
    ) {
        let locked = is_locked.then(|| now + self.wait(making.way));
        self.unused.insert(
            handle,
            Unused {
                making,
                inode,
                locked,
            },
        );
    }

    pub fn has_unused(&self) -> bool {
        !self.unused.is_empty()
    }

    /// Returns when the next unclaimed lock expires.
    pub fn deadline(&self) -> Option<Instant> {
        self.unused.values().filter_map(|unused| unused.locked).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn way(flags: i32, mode: u32) -> Option<CreatePattern> {
        CreatePattern::of(
            7,
            &CreateRequest {
                flags: flags as u32,
                mode,
                ..CreateRequest::default()
            },
        )
    }

    fn made(table: &mut EarlyLocks, handle: u64, way: CreatePattern) -> bool {
        let making = PendingCreate {
            way,
            header: RequestHeader::default(),
        };
        let locked = table.expects(way).then(|| Instant::now() + table.wait(way));
        let inode = 100 + handle;
        table.unused.insert(
            handle,
            Unused {
                making,
                inode,
                locked,
            },
        );
        locked.is_some()
    }

    #[test]
    fn lock_pattern_is_predicted_to_repeat() {
        let mut table = EarlyLocks::default();
        assert_eq!(way(libc::O_RDWR | libc::O_EXCL, 0o600), None);
        let private = way(libc::O_RDWR | libc::O_CREAT, libc::S_IFREG | 0o600).unwrap();
        let public = way(libc::O_RDWR | libc::O_CREAT, libc::S_IFREG | 0o666).unwrap();
        assert!(made(&mut table, 1, private) && !made(&mut table, 2, public));
        // The public file is locked first; the private one is written first.
        assert_eq!(table.used(2, Some(true)), Use::Other);
        assert_eq!(
            table.used(1, None),
            Use::Unclaimed(UnclaimedLock {
                handle: 1,
                inode: 101
            })
        );
        assert_eq!(table.used(1, None), Use::Other);
        assert!(!made(&mut table, 3, private) && made(&mut table, 4, public));
        assert_eq!(table.used(4, Some(true)), Use::Claimed);
        // A shared lock replaces the speculative lock at home.
        assert!(made(&mut table, 5, public));
        assert_eq!(table.used(5, Some(false)), Use::Other);
        assert!(table.expects(public));
    }

    #[test]
    fn unclaimed_lock_is_released() {
        let mut table = EarlyLocks::default();
        let way = way(libc::O_RDWR, 0o600).unwrap();
        let before = Instant::now();
        assert!(made(&mut table, 1, way));
        assert!(table.overdue(before).is_empty());
        let now = Instant::now();
        let overdue = table.overdue(now + WAIT_GUESSED * 2);
        assert_eq!(
            overdue[0].1,
            UnclaimedLock {
                handle: 1,
                inode: 101
            }
        );
        assert!(table.unused.is_empty() && !table.expects(way));
        // A file that home has not locked has no lock to release.
        assert!(!made(&mut table, 2, way));
        assert!(table.overdue(now + WAIT_KNOWN * 2).is_empty());
        // A program that has locked such a file before gets more time.
        table.used(2, Some(true));
        assert!(made(&mut table, 3, way));
        assert!(table.overdue(now + WAIT_GUESSED * 2).is_empty());
        assert_eq!(table.overdue(Instant::now() + WAIT_KNOWN * 2).len(), 1);
    }
}
