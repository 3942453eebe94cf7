//! Tracks the [leases](afield_link::lock_leases) under which the node grants locks, and who uses their files.
//!
//! Locks through one open file conflict only if they are record locks of different owners. The node keeps no table of locks, and
//! returns the lease when a second owner or a second open file appears.
//!
//! A lease makes a nonblocking `open` at home fail, so it lasts only while its job keeps locking the file.
//!
//! It ends with the job, or one to two seconds after the last lock. The file stays open at home until then, so a
//! watcher sees `IN_CLOSE_WRITE` late, and once for several closes. `statfs` on an empty leased file may report the
//! free space of a second ago.
//!
//! Locks wait for home while the file is open elsewhere, and for a second after another process has opened it. They
//! also do if the user may not read and write the file as its owner, and under `--checkpoint-every`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use afield_abi::fuse::{FileSystemReply, LOCK_FLOCK, LOCK_OFD, LockRequest};
use afield_linux::Pid;

/// A lease is returned at the first tick after this time without a lock.
const IDLE_TIME: Duration = Duration::from_secs(1);

/// The interval at which a lease in use is renewed. That shows whether home is there, and whether writes may still be acknowledged.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the node uses a lease while home does not answer its renewal.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// How long a job does not ask again if the file has another user, and if it cannot have the lease at all.
pub const BUSY_PAUSE: Duration = Duration::from_secs(1);
pub const DENIED_PAUSE: Duration = Duration::from_secs(60);

/// The age up to which the result of `statfs` on an empty lock file is repeated.
const FIGURES_AGE_MAX: Duration = Duration::from_secs(1);

/// The use of a lease's open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// It is behind this handle of home.
    Open(u64),
    /// Its last handle had these flags.
    Closed(u32),
}

#[derive(Debug)]
pub struct Lease {
    pub job: Pid,
    pub usage: Usage,
    /// Whether another process has changed the file since home has last vouched for its mode.
    pub has_changed: bool,
    pub locked_at: Instant,
    /// When home has last granted it, if it has.
    granted_at: Option<Instant>,
    /// The unanswered request for it, and its time.
    request: Option<(u64, Instant)>,
    figures: Option<(FileSystemReply, Instant)>,
}

impl Lease {
    pub fn new(job: Pid, handle: u64, now: Instant) -> Self {
        Self {
            job,
            usage: Usage::Open(handle),
            has_changed: false,
            locked_at: now,
            granted_at: None,
            request: None,
            figures: None,
        }
    }

    pub fn is_granted(&self) -> bool {
        self.granted_at.is_some()
    }

    pub fn is_usable(&self, now: Instant) -> bool {
        self.is_granted() && self.request.is_none_or(|(_, sent)| now < sent + SILENCE_MAX)
    }

    pub fn is_idle(&self, now: Instant) -> bool {
        now >= self.locked_at + IDLE_TIME
    }

    pub fn needs_request(&self, now: Instant) -> bool {
        self.request.is_none() && self.granted_at.is_none_or(|then| now >= then + RENEWAL_INTERVAL)
    }

    pub fn requested(&mut self, unique: u64, now: Instant) {
        self.request = Some((unique, now));
    }

    pub fn awaits(&self, unique: u64) -> bool {
        self.request.is_some_and(|(own, _)| own == unique)
    }

    pub fn granted(&mut self, now: Instant) {
        (self.granted_at, self.request, self.has_changed) = (Some(now), None, false);
    }

    pub fn figures(&self, now: Instant) -> Option<FileSystemReply> {
        let (figures, taken) = self.figures?;
        (now < taken + FIGURES_AGE_MAX).then_some(figures)
    }
}

/// All tables are by inode.
#[derive(Debug, Default)]
pub struct LockLeases {
    /// The leases that the node has, or has asked for with a lock.
    pub leases: BTreeMap<u64, Lease>,
    /// The `OPEN` that asks for a lease and its job, unless the file has been opened again or the lease returned since.
    pub opens: BTreeMap<u64, (u64, Pid)>,
    /// The job that does not ask for a lease, and until when.
    pauses: BTreeMap<u64, (Pid, Instant)>,
    /// The inode, the kernel's handle, the kind and the owner of each user of record locks, whether or not the file is leased.
    lockers: BTreeSet<(u64, u64, u32, u64)>,
}

impl LockLeases {
    pub fn pause(&mut self, inode: u64, job: Pid, until: Instant) {
        self.pauses.insert(inode, (job, until));
    }

    pub fn is_paused(&self, inode: u64, job: Pid, now: Instant) -> bool {
        let pause = self.pauses.get(&inode);
        pause.is_some_and(|&(of, until)| of == job && now < until)
    }

    pub fn expire_pauses(&mut self, now: Instant) {
        self.pauses.retain(|_, (_, until)| now < *until);
    }

    /// Records the result of `statfs` on a file.
    pub fn set_figures(&mut self, inode: u64, figures: FileSystemReply, now: Instant) {
        if let Some(lease) = self.leases.get_mut(&inode) {
            lease.figures = Some((figures, now));
        }
    }

    fn lockers_of(&self, inode: u64) -> impl Iterator<Item = (u64, u64, u32, u64)> {
        let all = (inode, 0, 0, 0)..=(inode, u64::MAX, u32::MAX, u64::MAX);
        self.lockers.range(all).copied()
    }

    /// Records a request to take, test or release a lock.
    pub fn add_locker(&mut self, inode: u64, record: &LockRequest) {
        if record.flags & LOCK_FLOCK == 0 {
            self.lockers
                .insert((inode, record.handle, record.flags & LOCK_OFD, record.owner));
        }
    }

    /// Forgets the users of record locks for whose handle, kind and owner `has_left` holds.
    pub fn remove_lockers(&mut self, inode: u64, has_left: impl Fn(u64, u32, u64) -> bool) {
        let gone = self.lockers_of(inode).filter(|it| has_left(it.1, it.2, it.3));
        for locker in Vec::from_iter(gone) {
            self.lockers.remove(&locker);
        }
    }

    /// Returns whether record locks on `inode` may conflict with each other.
    pub fn has_rivals(&self, inode: u64) -> bool {
        self.lockers_of(inode).nth(1).is_some()
    }
}
