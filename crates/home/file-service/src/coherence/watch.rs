//! The state that home keeps for each file or directory that it watches with fanotify.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use afield_sync::{Mutex, rank};

use super::event::Key;
use super::{DelegationGrant, KernelFile};

/// Maximum number of times per `PROBE_WINDOW` that home retests a file for writers. Home retests when an
/// unidentified process opens the file. The test itself opens the file, so without a limit two afield daemons
/// could trigger each other forever.
const PROBES_MAX: u32 = 8;

/// The rate-limit period for testing whether a file is open for writing. After `PROBES_MAX` tests, further
/// ones are skipped until the period ends.
const PROBE_WINDOW: Duration = Duration::from_secs(5);

/// The state of an inode that home watches with fanotify. It includes two cached checks: whether other
/// processes may write to the file, and whether all guests have search permission on the directory.
#[derive(Debug)]
pub struct Mark {
    pub(super) key: Key,
    /// Set for a file of `/sys` or `/proc`.
    pub(crate) kernel_file: Option<KernelFile>,
    /// Whether the inode is a directory.
    pub(super) directory: bool,
    /// Whether the directory is case-insensitive, so that events report only one spelling of a name.
    pub(super) case_insensitive: bool,
    /// Whether the agent may take a lease (`F_SETLEASE`) on the file to test whether the file is open for
    /// writing.
    pub(crate) can_lease: bool,
    /// Rate-limit state for testing whether this file is open for writing. A fanotify open event can trigger
    /// such a test. Holds the number of tests in the current period, and the period's start time.
    probes: Mutex<(u32, Option<Instant>)>,
    /// Whether a probe has shown that its file system has no leases.
    pub(crate) lacks_leases: AtomicBool,
    /// The logical time at which this fanotify mark was added. Home checks that the mark already existed when
    /// it read the inode. A later mark could have missed a change that followed the read.
    number: AtomicU64,
    /// Whether fanotify still watches the inode.
    alive: AtomicBool,
    /// Whether the kernel has reported that the inode no longer exists.
    pub(super) is_deleted: AtomicBool,
    /// Caches whether other processes may write to the file, as a [`Writers`] discriminant. Each invalidation
    /// of this value increments `writers_generation`.
    writers: AtomicU8,
    writers_generation: AtomicU64,
    /// Whether all guests may search the directory, as a cached [`Search`] value.
    search: AtomicU8,
    search_generation: AtomicU64,
    /// The latest delegation of the inode.
    pub(super) grant: Mutex<Option<DelegationGrant>, rank::HeldTree>,
}

/// Whether other processes can modify a file through `mmap`. Such writes raise no fanotify event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    /// Home has yet to test whether another process has the file open for writing.
    Unknown,
    /// No other process can write to the file without first opening it, which raises a fanotify event.
    None,
    /// Another process has, or may have, the file open for writing.
    Some,
}

/// Which guests have search permission on a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// The directory's search permission has not been checked yet.
    Unknown,
    /// Every guest may search the directory.
    All,
    /// Some guests may lack search permission.
    Some,
}

impl Mark {
    pub(super) fn new(key: Key, directory: bool, folds: bool, askable: bool, number: u64) -> Self {
        Self {
            key,
            kernel_file: None,
            directory,
            case_insensitive: folds,
            can_lease: askable,
            probes: Mutex::default(),
            lacks_leases: AtomicBool::new(false),
            number: AtomicU64::new(number),
            alive: AtomicBool::new(true),
            is_deleted: AtomicBool::new(false),
            writers: AtomicU8::new(0),
            writers_generation: AtomicU64::new(0),
            search: AtomicU8::new(0),
            search_generation: AtomicU64::new(0),
            grant: Mutex::default(),
        }
    }

    /// Returns the delegation of the inode, if a node has it.
    pub(crate) fn file_grant(&self) -> Option<DelegationGrant> {
        let grant = self.grant.lock().clone();
        grant.filter(DelegationGrant::is_held)
    }

    /// Returns true if fanotify still watches the inode.
    pub fn is_alive(&self) -> bool {
        self.alive.load(Ordering::SeqCst)
    }

    /// Returns true if fanotify has watched the inode continuously since the logical time `stamp`. If so,
    /// home cannot have missed an event for anything that it read after that time.
    pub fn is_active_since(&self, stamp: u64) -> bool {
        self.is_alive() && self.number.load(Ordering::SeqCst) < stamp
    }

    pub(super) fn end(&self) {
        self.alive.store(false, Ordering::SeqCst);
    }

    /// Counts one test of whether the file is open for writing. Returns false if the rate limit is exceeded.
    pub(super) fn may_probe(&self) -> bool {
        let mut asked = self.probes.lock();
        if asked.1.is_none_or(|since| since.elapsed() > PROBE_WINDOW) {
            *asked = (0, Some(Instant::now()));
        }
        asked.0 += 1;
        asked.0 <= PROBES_MAX
    }

    /// Returns true if home has tested this file for writers too often recently. Further tests are skipped
    /// until the rate-limit period ends.
    pub(super) fn is_throttled(&self) -> bool {
        let asked = self.probes.lock();
        asked.0 > PROBES_MAX && asked.1.is_some_and(|since| since.elapsed() <= PROBE_WINDOW)
    }

    /// Returns the cached answer to whether other processes may have the file open for writing.
    pub fn writers(&self) -> Writers {
        match self.writers.load(Ordering::SeqCst) {
            0 => Writers::Unknown,
            1 => Writers::None,
            _ => Writers::Some,
        }
    }

    /// Returns whether a lease has shown that the file is open for writing. Estimates for other users' files
    /// do not count.
    pub fn has_known_writer(&self) -> bool {
        self.can_lease && self.writers() == Writers::Some
    }

    /// Returns a counter for detecting races while testing whether this file has writers. Home caches the
    /// result of that test, and each invalidation of the result increments the counter. Read the counter
    /// before testing, and discard the new result if the counter has changed meanwhile.
    pub fn writers_generation(&self) -> u64 {
        self.writers_generation.load(Ordering::SeqCst)
    }

    /// Discards the cached answer to whether other processes have the file open for writing. The caller must
    /// hold the `Coherence::state` lock.
    pub(super) fn invalidate_writers(&self) {
        self.writers_generation.fetch_add(1, Ordering::SeqCst);
        self.writers.store(0, Ordering::SeqCst);
    }

    pub(super) fn set_writers(&self, writers: Writers, doubts: u64) {
        if self.writers_generation() == doubts {
            self.writers.store(writers as u8, Ordering::SeqCst);
        }
    }

    /// Returns the directory's cached search permission.
    pub fn search(&self) -> Search {
        match self.search.load(Ordering::SeqCst) {
            0 => Search::Unknown,
            1 => Search::All,
            _ => Search::Some,
        }
    }

    /// Returns the generation number of the directory's cached search permission. Each invalidation
    /// increments it. Read it before checking the permission, and discard the result if the number has
    /// changed meanwhile.
    pub fn search_generation(&self) -> u64 {
        self.search_generation.load(Ordering::SeqCst)
    }

    pub(super) fn invalidate_search(&self) {
        self.search_generation.fetch_add(1, Ordering::SeqCst);
        self.search.store(0, Ordering::SeqCst);
    }

    pub(super) fn set_search(&self, search: Search, doubts: u64) {
        if self.search_generation() == doubts {
            self.search.store(search as u8, Ordering::SeqCst);
        }
    }
}
