//! Detects the changes that other clients of a shared file system make to cached files.
//!
//! They raise no event, so home compares the files' attributes with those that the node may have cached:
//!
//! * when a file is opened, which is why nodes do not reuse open files, and do not cache locked ones;
//! * when a job starts or a guest takes a lock, for all files in one round ([`Poller::refresh`]);
//! * in further rounds while the node has guests.
//!
//! The file system's client answers from its own cache while that is valid, so nodes learn of a change about
//! when processes at home do.
//!
//! On a [loose](crate::coherence::mounts::Consistency::Loose) file system, attributes vouch for nothing else. A round also
//! repeats each cached lookup, listings are not cached, and an open reloads the contents.
//!
//! SMB, 9p, BeeGFS, virtiofs and FUSE are loose. While a node has guests, a prefetched file that is removed
//! at home may briefly remain as `.nfsXXXX` or `.fuse_hiddenXXXX`.
//!
//! With rclone 1.60, a file that is examined right after its rename may keep showing the number of its old
//! name. Home does that for every guest's rename, so `mv` can refuse to replace it from that name again, as
//! "the same file". `rename(2)` works. Without `--vfs-cache-mode`, a write fails with `EBADF` if the agent
//! starts a process, such as ssh or the embedded node, while that file is open.

mod record;

use std::collections::{HashMap, HashSet};
use std::ffi::CStr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use afield_link::invalidation::Change;
use afield_linux::Limit;
use afield_sync::{Condvar, Mutex, rank};
use rustix::io::Errno;

use self::record::{Name, Record, Version};
use super::inodes::{Inode, InodeIdentity};
use super::{CachePolicy, Result, Tree};

/// Minimum pause between two rounds of polling.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Maximum pause, which also follows an outage of the server.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pause is at least this many times as long as the last round, to back off from a slow server.
const PAUSE_FACTOR: u32 = 10;

/// The pause for each file and each polled node. It limits an agent to 500 queries per second.
const PAUSE_PER_FILE: Duration = Duration::from_millis(2);

/// How long a job's start and a lock wait for their round. The files that it has not reached are invalidated.
const START_TIME_MAX: Duration = Duration::from_secs(1);
const LOCK_TIME_MAX: Duration = Duration::from_millis(250);

/// The number of rounds for locks after which an unused file or name is invalidated rather than checked. Otherwise,
/// unpacking an archive would take quadratic time.
const IDLE_ROUNDS_MAX: u32 = 16;

/// Maximum number of cached lookups in a directory of a loose file system.
const NAMES_MAX: Limit = Limit::new(1 << 14, 2);

/// The time after which everything about an inode of a loose file system expires, such as its extended attributes.
const LOOSE_LIFETIME: Duration = Duration::from_mins(10);

/// The coarsest resolution of timestamps. Lustre's is a second.
pub(super) const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// The number of nodes for which this process is polling.
static POLLED_NODES: AtomicU32 = AtomicU32::new(0);

/// The reason for a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    JobStart,
    Lock,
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
    /// The start of the latest round.
    begun: Option<Instant>,
    job_start: Option<Instant>,
    /// Whether a lock waits for the next round.
    has_lock: bool,
}

/// The inodes of shared file systems that one node may cache.
#[derive(Debug)]
pub(super) struct Poller {
    tree: Arc<Tree>,
    cache: Weak<CachePolicy>,
    /// By inode ID. Lock it before `rounds`.
    records: Mutex<HashMap<u64, Record>, rank::FileTable>,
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

    pub(super) fn is_empty(&self) -> bool {
        self.records.lock().is_empty()
    }

    pub(super) fn is_tracked(&self, id: u64) -> bool {
        self.records.lock().contains_key(&id)
    }

    /// Starts polling `inode` if necessary. Call before reading it. Returns false if it must not be cached.
    pub(super) fn track(&self, inode: &Arc<Inode>) -> bool {
        if let Some(record) = self.records.lock().get_mut(&inode.id) {
            record.idle_rounds = 0;
            return true;
        }

        let (true, checked, Ok(version)) = (
            *self.has_thread.get_or_init(|| self.start()),
            Instant::now(),
            self.version_of(inode),
        ) else {
            return false;
        };
        self.records
            .lock()
            .entry(inode.id)
            .or_insert(Record::new(version, checked));
        true
    }

    /// Records the result of a lookup that was `begun` at that time. Returns false if it must not be cached.
    pub(super) fn track_name(
        &self,
        directory: &Inode,
        name: &CStr,
        found: Option<InodeIdentity>,
        begun: Instant,
    ) -> bool {
        if !directory.is_loose() {
            return true;
        }

        let mut records = self.records.lock();
        let Some(record) = records
            .get_mut(&directory.id)
            .filter(|it| it.names.len() < NAMES_MAX.get())
        else {
            return false;
        };
        let previous = record.names.insert(
            name.to_owned(),
            Name {
                found,
                idle_rounds: 0,
            },
        );
        // The node may still have the previous result, and a concurrent round may have missed this one.
        if previous.map_or_else(
            || self.rounds.times.lock().begun >= Some(begun),
            |it| it.found != found,
        ) {
            self.invalidate_name(directory.id, name);
        }
        true
    }

    /// Returns whether an open of the loose file `id` may use the contents that the node has.
    pub(super) fn keeps_contents(&self, id: u64, is_prefetch: bool) -> bool {
        self.records
            .lock()
            .get_mut(&id)
            .is_some_and(|record| record.keeps_contents(Instant::now(), is_prefetch))
    }

    fn version_of(&self, inode: &Arc<Inode>) -> Result<Version> {
        let read_link = || {
            self.tree
                .layers()
                .read_link(&self.tree.descriptor_of(inode)?.file)
        };
        let target = (inode.is_loose() && inode.identity.kind == libc::S_IFLNK).then(read_link);
        Ok(Version::of(&self.tree.stat(inode)?, target.transpose()?))
    }

    fn invalidate_name(&self, directory: u64, name: &CStr) {
        let name = name.to_bytes();
        self.notify(Change::Name { directory, name });
    }

    fn notify(&self, change: Change<'_>) {
        if let Some(cache) = self.cache.upgrade()
            && let Some(session) = cache.coherence()
        {
            session.notify_other(&*self.tree.inodes, change);
        }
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
        let Some(known) = self.records.lock().get(&id).map(|record| record.version.clone()) else {
            return;
        };
        let (Ok(inode), Some(cache)) = (self.tree.inodes.get(id), self.cache.upgrade()) else {
            self.records.lock().remove(&id);
            return;
        };

        let checked = Instant::now();
        let current = self.version_of(&inode);
        if current.as_ref().is_ok_and(|current| *current != known) {
            cache.renew_watch(&inode);
        }

        // A concurrent open must not find the new version before the invalidation is queued.
        let mut records = self.records.lock();
        let Some(record) = records.get_mut(&id) else {
            return;
        };
        match current {
            Ok(current) if current != record.version => {
                cache.invalidate(id);
                let idle_rounds = record.idle_rounds;
                *record = Record::new(current, checked);
                record.idle_rounds = idle_rounds;
            }
            Ok(current) if inode.is_loose() && checked > record.seen + LOOSE_LIFETIME => {
                self.notify(Change::Attributes { inode: id });
                *record = Record::new(current, checked);
            }
            Ok(_) => {
                if record.is_young && !(inode.is_loose() && inode.is_directory()) {
                    cache.invalidate(id);
                }
                record.confirm(checked);
            }
            Err(errno) => {
                tracing::debug!(id, "no longer cached: {errno}");
                cache.invalidate(id);
                records.remove(&id);
            }
        }
    }

    /// Repeats the cached lookups in the directory `id`, and returns their number.
    fn check_names(&self, id: u64) -> usize {
        let names = self
            .records
            .lock()
            .get(&id)
            .map(|record| record.names.clone())
            .unwrap_or_default();

        for (name, cached) in &names {
            let stat = (self.tree.descriptor(id))
                .and_then(|directory| self.tree.layers().stat_entry(&directory.entry(name)));
            let mut records = self.records.lock();
            let Some(record) = records.get_mut(&id) else { break };
            if stat.map(|stat| InodeIdentity::of(&stat)) != cached.found.ok_or(Errno::NOENT) {
                record.names.remove(name);
                self.invalidate_name(id, name);
            }
        }
        names.len()
    }

    /// Queues invalidations for all changes that were visible at home at the time `since`. Concurrent callers share
    /// a round.
    pub(super) fn refresh(&self, since: Instant, occasion: Occasion) {
        if self.is_empty() {
            return;
        }

        let mut times = self.rounds.times.lock();
        times.wanted = times.wanted.max(Some(since));
        let time_max = match occasion {
            Occasion::JobStart => {
                times.job_start = times.job_start.max(Some(since));
                START_TIME_MAX
            }
            Occasion::Lock => {
                times.has_lock = true;
                LOCK_TIME_MAX
            }
        };
        if times.reached >= Some(since) {
            return;
        }

        self.rounds.changed.notify_all();
        let is_behind = |times: &mut RoundTimes| times.reached < Some(since);
        if !self
            .rounds
            .changed
            .wait_timeout_while(times, time_max, is_behind)
            .1
            .timed_out()
        {
            return;
        }

        self.records.lock().retain(|&inode, record| {
            if record.checked >= since {
                return true;
            }
            self.notify(Change::Contents { inode });
            record.names.clear();
            self.is_open(inode)
        });
    }

    /// Returns whether the node can fill its cache of an inode without a request that would track it again.
    fn is_open(&self, id: u64) -> bool {
        self.tree.inodes.get(id).is_ok_and(|inode| inode.is_open())
    }

    /// Returns the start of the latest job before which the node has known shared files.
    pub(super) fn job_start(&self) -> Option<Instant> {
        self.rounds.times.lock().job_start
    }

    /// Counts a round for a lock, and invalidates what has been idle for too many.
    fn drop_idle(&self) {
        let mut records = self.records.lock();
        let mut inodes: Vec<_> = records
            .keys()
            .filter_map(|id| self.tree.inodes.get(*id).ok())
            .collect();
        // A simulation needs the same order in each run.
        inodes.sort_unstable_by_key(|inode| inode.id);
        let parents: HashSet<_> = inodes.iter().filter_map(|inode| inode.parent()).collect();
        let tracked: HashSet<_> = inodes.iter().map(|inode| inode.identity).collect();
        let is_idle = |rounds: &mut u32| {
            *rounds = rounds.saturating_add(1);
            *rounds > IDLE_ROUNDS_MAX
        };

        for inode in &inodes {
            let Some(record) = records.get_mut(&inode.id) else {
                continue;
            };
            if is_idle(&mut record.idle_rounds) && !inode.is_open() && !parents.contains(&inode.id) {
                records.remove(&inode.id);
                self.notify(Change::Contents { inode: inode.id });
                continue;
            }
            record.names.retain(|name, cached| {
                let stays =
                    !is_idle(&mut cached.idle_rounds) || cached.found.is_some_and(|it| tracked.contains(&it));
                if !stays {
                    self.invalidate_name(inode.id, name);
                }
                stays
            });
        }
    }

    /// Revalidates all inodes in a round that began at `since`, and returns the number of queries.
    fn check_all(&self, since: Instant) -> usize {
        let mut times = self.rounds.times.lock();
        times.begun = Some(Instant::now());
        let (has_lock, is_wanted) = (std::mem::take(&mut times.has_lock), times.wanted > times.reached);
        drop(times);
        if has_lock {
            self.drop_idle();
        }

        // Open files and the upper directories lose most if the time runs out.
        let mut due: Vec<u64> = self.records.lock().keys().copied().collect();
        due.sort_by_cached_key(|id| (!self.is_open(*id), *id));

        let mut queries = 0;
        for id in due {
            if !is_wanted && self.rounds.times.lock().wanted > Some(since) {
                return queries;
            }
            self.revalidate(id);
            queries += 1 + self.check_names(id);
            self.records
                .lock()
                .entry(id)
                .and_modify(|record| record.checked = since);
        }

        self.rounds.times.lock().reached = Some(since);
        self.rounds.changed.notify_all();
        queries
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
        let is_wanted = !(rounds.changed)
            .wait_timeout_while(rounds.times.lock(), PAUSE_MIN, has_no_request)
            .1
            .timed_out();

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

    #[test]
    fn nodes_share_the_rate_of_queries() {
        let fast = Duration::from_millis(1);
        assert_eq!(pause_after(fast, 10, 1), PAUSE_MIN);
        assert_eq!(pause_after(fast, 1000, 1), Duration::from_secs(2));
        assert_eq!(pause_after(fast, 1000, 8), Duration::from_secs(16));
        assert_eq!(pause_after(Duration::from_mins(1), 1, 1), PAUSE_MAX);
    }
}
