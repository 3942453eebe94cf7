//! Detects the changes that other clients of a shared file system make to cached files.
//!
//! They raise no event, so home compares the files' attributes with those that the node may have cached:
//!
//! * when a file is opened, which is why nodes do not reuse open files, and do not cache locked ones;
//! * when a job starts, for all files in one round ([`Poller::refresh`]);
//! * in further rounds while the node has guests.
//!
//! The file system's client answers from its own cache while that is valid, so nodes learn of a change about
//! when processes at home do.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use afield_linux::lock;
use rustix::fs::Statx;

use super::inodes::Inode;
use super::{CachePolicy, Tree};

/// Minimum pause between two rounds of polling.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Maximum pause, which also follows an outage of the server.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pause is at least this many times as long as the last round, to back off from a slow server.
const PAUSE_FACTOR: u32 = 10;

/// The pause for each file and each polled node. It limits an agent to 500 queries per second.
const PAUSE_PER_FILE: Duration = Duration::from_millis(2);

/// How long a job's start waits for its round. The files that the round has not reached are invalidated.
const REFRESH_TIME_MAX: Duration = Duration::from_secs(1);

/// The coarsest resolution of timestamps. Lustre's is a second.
pub(super) const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// The number of nodes for which this process is polling.
static POLLED_NODES: AtomicU32 = AtomicU32::new(0);

/// The attributes that reveal a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    /// The ctime and the mtime.
    times: [(i64, u32); 2],
    size: u64,
    /// Some FUSE servers have no ctime.
    access: (u16, u32, u32),
}

impl Version {
    fn of(stat: &Statx) -> Self {
        Self {
            times: [stat.stx_ctime, stat.stx_mtime].map(|time| (time.tv_sec, time.tv_nsec)),
            size: stat.stx_size,
            access: (stat.stx_mode, stat.stx_uid, stat.stx_gid),
        }
    }

    /// Returns whether a further change could leave the timestamps as they are.
    fn is_young(&self) -> bool {
        let changed = Duration::from_secs(self.times[0].0.try_into().unwrap_or(0));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(changed) <= TIMESTAMP_RESOLUTION
    }
}

/// The version of an inode that a node may have cached. Nothing that it caches is older.
#[derive(Debug, Clone, Copy)]
struct Record {
    version: Version,
    checked: Instant,
    /// When the version was first seen, for as long as it may hide a change.
    young_since: Option<Instant>,
}

impl Record {
    /// Records a `version` that was read after `checked`.
    fn new(version: Version, checked: Instant, previous: Option<&Self>) -> Self {
        let since = match previous {
            Some(previous) if previous.version == version => previous.young_since,
            _ => Some(Instant::now()),
        };
        // The server's clock may be ahead, so a version also ages by home's.
        let is_young = |since: &Instant| version.is_young() && checked < *since + TIMESTAMP_RESOLUTION;
        Self {
            version,
            checked,
            young_since: since.filter(is_young),
        }
    }
}

/// Passes requests for rounds to the polling thread.
#[derive(Debug, Default)]
struct Rounds {
    times: Mutex<RoundTimes>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct RoundTimes {
    /// A job waits until all files have been checked since this time.
    wanted: Option<Instant>,
    /// All files have been checked since this time.
    reached: Option<Instant>,
}

/// The inodes of shared file systems that one node may cache.
#[derive(Debug)]
pub(super) struct Poller {
    tree: Arc<Tree>,
    cache: Weak<CachePolicy>,
    /// By inode ID.
    records: Mutex<HashMap<u64, Record>>,
    rounds: Arc<Rounds>,
    /// Polling has its own thread, because it blocks while the server is down.
    has_thread: OnceLock<bool>,
}

impl Poller {
    pub(super) fn new(tree: &Arc<Tree>, cache: Weak<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache,
            records: Mutex::default(),
            rounds: Arc::default(),
            has_thread: OnceLock::new(),
        }
    }

    /// Starts polling `inode` if necessary. Call before reading it. Returns false if it must not be cached.
    pub(super) fn track(&self, inode: &Arc<Inode>) -> bool {
        if lock(&self.records).contains_key(&inode.id) {
            return true;
        }

        let (true, checked, Ok(stat)) = (
            *self.has_thread.get_or_init(|| self.start()),
            Instant::now(),
            self.tree.stat(inode),
        ) else {
            return false;
        };
        let record = Record::new(Version::of(&stat), checked, None);
        lock(&self.records).entry(inode.id).or_insert(record);
        true
    }

    fn start(&self) -> bool {
        let (cache, rounds) = (Weak::clone(&self.cache), Arc::clone(&self.rounds));
        let thread = std::thread::Builder::new().name("file poll".to_owned());
        // A thread inherits the credentials of its creator.
        self.tree
            .credentials
            .as_service(|| thread.spawn(move || run(&cache, &rounds)))
            .inspect_err(|error| tracing::warn!("files on shared file systems are not cached: {error}"))
            .is_ok()
    }

    /// Invalidates the inode `id` if it is polled and may have changed or is gone.
    pub(super) fn revalidate(&self, id: u64) {
        let Some(known) = lock(&self.records).get(&id).copied() else {
            return;
        };
        let (Ok(inode), Some(cache)) = (self.tree.inodes.get(id), self.cache.upgrade()) else {
            lock(&self.records).remove(&id);
            return;
        };

        let checked = Instant::now();
        let current = self.tree.stat(&inode).map(|stat| Version::of(&stat));
        if current.is_ok_and(|current| current != known.version) {
            cache.renew_watch(&inode);
        }

        // A concurrent open must not find the new version before the invalidation is queued.
        let mut records = lock(&self.records);
        if current != Ok(known.version) || known.young_since.is_some() {
            cache.invalidate(id);
        }
        match current {
            Ok(current) => records.insert(id, Record::new(current, checked, Some(&known))),
            Err(_) => records.remove(&id),
        };
    }

    /// Queues invalidations for all changes that were visible at home at the time `since`. Concurrent callers share
    /// a round.
    pub(super) fn refresh(&self, since: Instant) {
        if lock(&self.records).is_empty() {
            return;
        }

        let mut times = lock(&self.rounds.times);
        times.wanted = times.wanted.max(Some(since));
        if times.reached >= Some(since) {
            return;
        }
        self.rounds.changed.notify_all();
        let is_behind = |times: &mut RoundTimes| times.reached < Some(since);
        let waited = self
            .rounds
            .changed
            .wait_timeout_while(times, REFRESH_TIME_MAX, is_behind);
        if !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out() {
            return;
        }

        if let Some(cache) = self.cache.upgrade() {
            lock(&self.records)
                .extract_if(|_, record| record.checked < since)
                .for_each(|(id, _)| cache.invalidate(id));
        }
    }

    /// Returns the start of the latest job before which the node has known shared files.
    pub(super) fn job_start(&self) -> Option<Instant> {
        lock(&self.rounds.times).wanted
    }

    /// Revalidates the inodes that have not been checked `since` then, and returns their number.
    fn check_all(&self, since: Instant) -> usize {
        let due: Vec<u64> = (lock(&self.records).iter())
            .filter(|(_, record)| record.checked < since)
            .map(|(id, _)| *id)
            .collect();
        due.iter().for_each(|id| self.revalidate(*id));

        lock(&self.rounds.times).reached = Some(since);
        self.rounds.changed.notify_all();
        due.len()
    }
}

/// Returns the pause after a round that has checked `files` in `time`, as one of that many `nodes`.
fn pause_after(time: Duration, files: usize, nodes: u32) -> Duration {
    let budgeted = PAUSE_PER_FILE.saturating_mul(files.try_into().unwrap_or(u32::MAX));
    let pause = budgeted.max(time.saturating_mul(PAUSE_FACTOR));
    pause.saturating_mul(nodes).clamp(PAUSE_MIN, PAUSE_MAX)
}

fn run(cache: &Weak<CachePolicy>, rounds: &Rounds) {
    let (mut next, mut is_counted) = (Instant::now() + PAUSE_MIN, false);

    loop {
        let has_no_request = |times: &mut RoundTimes| times.wanted <= times.reached;
        let waited = (rounds.changed).wait_timeout_while(lock(&rounds.times), PAUSE_MIN, has_no_request);
        let is_wanted = !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();

        // Polling for an idle node would load the server, and keep the file system from being unmounted.
        let cache = cache.upgrade();
        let session = (cache.as_ref()).and_then(|cache| cache.poller.tree.inodes.owner.get()?.upgrade());
        let has_guests = session.is_some_and(|session| session.has_guests());
        match (std::mem::replace(&mut is_counted, has_guests), has_guests) {
            (false, true) => _ = POLLED_NODES.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = POLLED_NODES.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        let Some(cache) = cache else { return };

        let begun = Instant::now();
        if is_wanted || has_guests && begun >= next {
            let files = cache.poller.check_all(begun);
            next = begun
                + pause_after(
                    begun.elapsed(),
                    files,
                    POLLED_NODES.load(Ordering::Relaxed).max(1),
                );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(age_seconds: i64) -> Version {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
        Version {
            times: [(now - age_seconds, 0); 2],
            size: 1,
            access: (0, 0, 0),
        }
    }

    #[test]
    fn a_young_version_is_distrusted_until_it_has_aged() {
        let now = Instant::now();
        assert!(Record::new(version(10), now, None).young_since.is_none());

        let ahead = version(-3600);
        let first = Record::new(ahead, now, None);
        let second = Record::new(ahead, now + TIMESTAMP_RESOLUTION / 2, Some(&first));
        assert!(first.young_since.is_some() && second.young_since == first.young_since);

        let later = Instant::now() + TIMESTAMP_RESOLUTION;
        let third = Record::new(ahead, later, Some(&second));
        assert!(third.young_since.is_none());
        assert!(Record::new(ahead, later, Some(&third)).young_since.is_none());
    }

    #[test]
    fn nodes_share_the_rate_of_queries() {
        let fast = Duration::from_millis(1);
        assert_eq!(pause_after(fast, 10, 1), PAUSE_MIN);
        assert_eq!(pause_after(fast, 1000, 1), Duration::from_secs(2));
        assert_eq!(pause_after(fast, 1000, 8), Duration::from_secs(16));
        assert_eq!(pause_after(Duration::from_secs(60), 1, 1), PAUSE_MAX);
    }
}
