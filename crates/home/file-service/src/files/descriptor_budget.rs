//! Divides the open-file limit of the agent among its descriptor caches. The agent has one cache for each
//! connection to a node.
//!
//! While descriptors are plentiful, any cache may grow to its own maximum. When descriptors become scarce,
//! every cache is limited to an equal share, or most of what the others leave.
//! Otherwise, hundreds of nodes could exhaust the limit. Close to
//! the limit, caches shrink to a minimum, and nodes may no longer keep unused files open. The last
//! descriptors are reserved for serving what is already open: see [`DescriptorUsage`].
//!
//! Deputies and nodes have budgets too. A deputy keeps 3% of its hard limit for itself, but at most 128
//! descriptors, so `socket` fails slightly early. A session's `spawner` refuses new jobs near the node's
//! hard limit.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_sync::Mutex;
use rustix::process::{Resource, getrlimit};

/// Number of `O_PATH` descriptors that home may cache for each node even when descriptors are scarce. It is
/// enough for the directories of a typical path.
const SHARE_MIN: usize = 16;

/// Set when a high descriptor number is seen, and cleared when a count finds few in use.
static WAS_HALF_FULL: AtomicBool = AtomicBool::new(false);
static CACHES: AtomicUsize = AtomicUsize::new(0);
static OPEN_IN_ALL_CACHES: AtomicUsize = AtomicUsize::new(0);

/// How much of its `RLIMIT_NOFILE` the calling process uses. Each level includes the measures of those before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DescriptorUsage {
    /// Less than three quarters.
    Low,
    /// Caches are emptied, and optimizations that need a descriptor are skipped.
    High,
    /// Jobs cannot start, and guests cannot open files.
    NoFiles,
    /// Guests cannot fork. A program that has run out of files can thus still start a process.
    NoProcesses,
}

impl DescriptorUsage {
    /// Duplicates `any`, which must not be a file with record locks.
    pub fn measure(any: impl AsFd) -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let reserve = (limit / 16).min(256);
        let lowest_free =
            rustix::io::fcntl_dupfd_cloexec(any, 0).map_or(limit, |copy| copy.as_raw_fd() as u64);

        // The lowest free number may be a hole in a full table, so count once the table has been half full.
        let is_doubtful = lowest_free >= limit / 2 || WAS_HALF_FULL.load(Ordering::Relaxed);
        let used = match is_doubtful {
            true => count_open().unwrap_or(lowest_free),
            false => lowest_free,
        };
        if is_doubtful {
            WAS_HALF_FULL.store(used >= limit / 4, Ordering::Relaxed);
        }

        match limit.saturating_sub(used) {
            free if free <= reserve / 2 => Self::NoProcesses,
            free if free <= reserve => Self::NoFiles,
            free if free <= limit / 4 => Self::High,
            _ => Self::Low,
        }
    }
}

fn count_open() -> std::io::Result<u64> {
    const TABLE: &str = "/proc/thread-self/fd";

    // The size is the count since Linux 6.2.
    match std::fs::metadata(TABLE)?.len() {
        0 => Ok(std::fs::read_dir(TABLE)?.count().saturating_sub(1) as u64),
        count => Ok(count),
    }
}

/// Estimates how many files a node may open without waiting for home, which then cannot refuse them.
#[derive(Debug, Default)]
pub struct OpenAllowance(Mutex<Option<Sample>>);

#[derive(Debug, Clone, Copy)]
struct Sample {
    files: usize,
    /// How often it may be used again. Counting can take long, and each use stands for at most one new file.
    uses_left: usize,
    taken: Instant,
}

impl OpenAllowance {
    const AGE_MAX: Duration = Duration::from_secs(1);

    /// Returns the number of files for which all nodes together would use half of the descriptors that the agent can spare.
    pub fn files(&self) -> usize {
        let mut sample = self.0.lock();
        if let Some(sample) = sample
            .as_mut()
            .filter(|it| it.uses_left > 0 && it.taken.elapsed() < Self::AGE_MAX)
        {
            sample.uses_left -= 1;
            return sample.files;
        }

        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let used = count_open().inspect_err(|error| tracing::debug!("cannot count the descriptors: {error}"));
        let spare = (limit - limit / 8).saturating_sub(used.unwrap_or(limit));
        // An open file takes two descriptors.
        let files = spare as usize / 4 / CACHES.load(Ordering::Relaxed).max(1);
        *sample = Some(Sample {
            files,
            uses_left: (files / 4).max(8),
            taken: Instant::now(),
        });
        files
    }
}

/// Counts and limits the `O_PATH` descriptors that home's file server keeps open for one node's inodes.
#[derive(Debug)]
pub struct DescriptorBudget {
    open: AtomicUsize,
    /// The descriptors that open files kept from being evicted, if the last eviction has closed all others.
    pinned: AtomicUsize,
    own_max: usize,
    /// The number of `O_PATH` descriptors that the agent may cache for all nodes together.
    shared: usize,
    /// Whether the agent is close to its limit on open files. Updated whenever the agent caches an `O_PATH`
    /// descriptor for this node.
    was_near_limit: AtomicBool,
}

impl DescriptorBudget {
    pub fn new(own_max: usize) -> Self {
        CACHES.fetch_add(1, Ordering::Relaxed);
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self {
            open: AtomicUsize::new(0),
            pinned: AtomicUsize::new(0),
            own_max: own_max.max(1),
            was_near_limit: AtomicBool::new(false),
            shared: (files / 2) as usize,
        }
    }

    /// Returns whether the agent had reached two thirds of its limit on open files when it opened `newest`.
    /// The descriptor's number shows this, because the kernel always assigns the lowest free one.
    pub fn is_near_limit(&self, newest: BorrowedFd<'_>) -> bool {
        newest.as_raw_fd() as usize >= self.shared / 3 * 4
    }

    pub fn record_open(&self, descriptor: BorrowedFd<'_>) {
        if descriptor.as_raw_fd() as usize >= self.shared {
            WAS_HALF_FULL.store(true, Ordering::Relaxed);
        }
        self.was_near_limit
            .store(self.is_near_limit(descriptor), Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        OPEN_IN_ALL_CACHES.fetch_add(1, Ordering::Relaxed);
    }

    pub fn was_near_limit(&self) -> bool {
        self.was_near_limit.load(Ordering::Relaxed)
    }

    pub fn record_close(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        OPEN_IN_ALL_CACHES.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn open_count(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Returns whether an eviction is due. One visits every descriptor, so it waits until it can close many.
    pub fn is_exceeded(&self) -> bool {
        let (open, limit) = (self.open_count(), self.limit());
        let pinned = self.pinned.fetch_min(open, Ordering::Relaxed);
        open > limit && open.saturating_sub(pinned) > (limit / 4).max(pinned / 32)
    }

    /// Records an eviction. `is_complete` means that all remaining descriptors are in use.
    pub fn record_eviction(&self, is_complete: bool) {
        let pinned = if is_complete { self.open_count() } else { 0 };
        self.pinned.store(pinned, Ordering::Relaxed);
    }

    /// Returns the number of `O_PATH` descriptors that home may currently cache for this node's inodes.
    pub fn limit(&self) -> usize {
        if self.was_near_limit() {
            return self.own_max.min(SHARE_MIN);
        }
        // An idle cache does not shrink at once, so the shares must apply well before all descriptors are taken.
        if OPEN_IN_ALL_CACHES.load(Ordering::Relaxed) < self.shared / 4 {
            return self.own_max;
        }
        let share = self.shared / CACHES.load(Ordering::Relaxed).max(1);
        let of_others = OPEN_IN_ALL_CACHES
            .load(Ordering::Relaxed)
            .saturating_sub(self.open_count());
        let unused = self.shared.saturating_sub(of_others);
        self.own_max.min(share.max(unused / 4 * 3).max(SHARE_MIN))
    }
}

impl Drop for DescriptorBudget {
    fn drop(&mut self) {
        CACHES.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evictions_stay_rare_while_open_files_exceed_the_limit() {
        let budget = DescriptorBudget::new(SHARE_MIN);
        let mut evictions = 0;
        for _ in 0..10 * SHARE_MIN {
            budget.record_open(rustix::stdio::stdin());
            if budget.is_exceeded() {
                evictions += 1;
                budget.record_eviction(true);
            }
        }
        assert!(evictions <= 10 * SHARE_MIN / 4, "{evictions}");

        // Once the files are closed, the limit applies again.
        (0..10 * SHARE_MIN).for_each(|_| budget.record_close());
        let exceeded = (1..).find(|_| {
            budget.record_open(rustix::stdio::stdin());
            budget.is_exceeded()
        });
        assert_eq!(exceeded, Some(SHARE_MIN + 1));
    }
}
