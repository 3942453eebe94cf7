//! Holds the [leases](afield_link::lock_leases) under which a node grants locks, and recalls one when another process opens its file.
//!
//! If the node does not answer, home ends the lease before the kernel would. The locks that have arrived stay in force. One that arrives
//! later may have overlapped with the newcomer's, so it fails, which ends the job before anything that followed it takes effect.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_linux::{Limit, Pid, Timer, proc};
use afield_sync::{Mutex, rank};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstat};
use rustix::io::Errno;

use super::lock_memory::{Claim, Description};
use super::open::OpenFile;
use super::{CachePolicy, Result, Tree, write_behind};

/// Maximum time that another process waits for the node to return a lease.
const RECALL_TIMEOUT: Timer = Timer::new("lock-recalls", Duration::from_secs(10), Duration::from_secs(1));

/// The interval at which leases are checked, since their breaks raise no signal.
const CHECK_INTERVAL: Duration = Duration::from_millis(4);

/// The interval at which an unanswered recall is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of one node's leases.
const LEASES_MAX: Limit = Limit::new(256, 1);

#[derive(Debug)]
struct Lease {
    description: Arc<Description>,
    /// When no other process was waiting for it yet.
    intact_at: Instant,
    /// How long after that it is certain to last.
    patience: Duration,
    is_recalled: bool,
    /// When the recall was last sent.
    sent_at: Option<Instant>,
}

impl Lease {
    /// Returns whether no other process can have opened the file.
    fn excludes(&mut self, now: Instant) -> bool {
        self.is_recalled |= !self.description.is_intact();
        if !self.is_recalled {
            self.intact_at = now;
        }
        now < self.intact_at + self.patience
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Other threads may refer to the description for a moment longer.
        self.description.free();
    }
}

#[derive(Debug, Default)]
struct State {
    /// By inode.
    leases: HashMap<u64, Lease>,
    /// Whether something calls [`LockLeases::check`].
    is_checked: bool,
}

/// One node's leases.
#[derive(Debug)]
pub struct LockLeases {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    state: Mutex<State, rank::LockMemory>,
}

/// Returns how long a broken lease may last. As much remains until the kernel ends it.
fn patience() -> Duration {
    let seconds = proc::read("sys/fs/lease-break-time").ok();
    let seconds = seconds.and_then(|text| text.trim().parse().ok());
    let limit = seconds.filter(|seconds| *seconds > 0);
    limit.map_or(RECALL_TIMEOUT.get(), |seconds| {
        RECALL_TIMEOUT.get().min(Duration::from_secs(seconds) / 2)
    })
}

impl LockLeases {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Arc<Self> {
        Arc::new(Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            state: Mutex::default(),
        })
    }

    /// Leaves it to a simulation to call [`check`](Self::check).
    pub fn assume_checked(&self) {
        self.state.lock().is_checked = true;
    }

    /// Returns whether the job of guest `pid` has named the file.
    pub(super) fn is_named(&self, pid: Pid, file: &OpenFile) -> bool {
        let path = || {
            let reached = self.tree.descriptor_of(&file.inode.0).ok()?;
            self.tree.layers().path(&reached.file).ok()
        };
        let owner = self.tree.inodes.owner.get().and_then(Weak::upgrade);
        owner.is_some_and(|owner| owner.names_file(pid, &path))
    }

    /// Returns whether the node can predict that opening `file` again and writing it will succeed, and learns of changes to that.
    fn is_predictable(file: &OpenFile) -> bool {
        let inode = &file.inode.0;
        inode.mark().is_some_and(|mark| mark.is_alive())
            && !inode.is_shared()
            && !inode.is_private()
            && file.handle.contents().is_none()
            && fstat(file).is_ok_and(|status| status.st_mode & 0o6600 == 0o600)
            && write_behind::allows_write_behind(file)
    }

    /// Takes or renews the lease of a named file. Fails with `EAGAIN` if that is open elsewhere.
    pub(super) fn take(self: &Arc<Self>, file: &OpenFile, is_renewal: bool) -> Result<()> {
        if !Self::is_predictable(file) || file.description().is_some() {
            return Err(Errno::PERM);
        }
        if file.transferred.load(Ordering::Acquire) {
            return Err(Errno::AGAIN);
        }
        file.is_named.store(true, Ordering::Release);

        let (inode, now, mut state) = (file.inode.0.id, Instant::now(), self.state.lock());
        if let Some(lease) = state.leases.get_mut(&inode) {
            let is_intact = lease.excludes(now) && !lease.is_recalled;
            return is_intact.then_some(()).ok_or(Errno::AGAIN);
        }
        if is_renewal || state.leases.len() >= LEASES_MAX.get() {
            return Err(Errno::AGAIN);
        }

        let lease = Lease {
            description: Description::for_locks(file.as_fd())?,
            intact_at: now,
            patience: patience(),
            is_recalled: false,
            sent_at: None,
        };
        match lease.description.claim() {
            Claim::Granted => {}
            Claim::Unleasable => return Err(Errno::PERM),
            Claim::Busy | Claim::Undecided => return Err(Errno::AGAIN),
        }

        if !state.is_checked {
            self.start_checks().map_err(|_| Errno::AGAIN)?;
            state.is_checked = true;
        }
        state.leases.insert(inode, lease);
        Ok(())
    }

    fn start_checks(self: &Arc<Self>) -> std::io::Result<()> {
        let this = Arc::downgrade(self);
        let work = move || {
            while let Some(this) = this.upgrade() {
                this.check(Instant::now());
                let mut state = this.state.lock();
                state.is_checked = !state.leases.is_empty();
                if !state.is_checked {
                    return;
                }

                drop(state);
                std::thread::sleep(CHECK_INTERVAL);
            }
        };
        let thread = std::thread::Builder::new().name("lock leases".to_owned());
        thread.spawn(work).map(drop)
    }

    /// Recalls the leases for which other processes wait, and ends those that are overdue. Returns whether it has done either.
    pub fn check(&self, now: Instant) -> bool {
        let (mut state, mut due) = (self.state.lock(), Vec::new());
        let count = state.leases.len();
        state.leases.retain(|inode, lease| {
            let excludes = lease.excludes(now);
            if lease.is_recalled && lease.sent_at.is_none_or(|sent| now >= sent + REPEAT_INTERVAL) {
                lease.sent_at = Some(now);
                due.push(*inode);
            }
            excludes
        });
        let (has_ended, is_recalling) = (
            state.leases.len() < count,
            state.leases.values().any(|lease| lease.is_recalled),
        );
        drop(state);

        // A link that was busy gets the pending recalls again.
        if let Some(session) = self.cache.coherence().filter(|_| is_recalling || has_ended) {
            session.holder.recall_locks(&due);
        }
        has_ended || !due.is_empty()
    }

    /// Returns whether the node has the lease of `inode`, and no other process can have opened that file.
    pub fn excludes(&self, inode: u64) -> bool {
        let mut state = self.state.lock();
        let lease = state.leases.get_mut(&inode);
        lease.is_some_and(|lease| lease.excludes(Instant::now()))
    }

    /// Returns the leased open file of `inode`, prepared for a handle with these `flags`.
    pub(super) fn reuse(&self, inode: u64, flags: OFlags) -> Option<Arc<Description>> {
        let description = Arc::clone(&self.state.lock().leases.get(&inode)?.description);
        let has_mode = fcntl_getfl(&description).ok()? & OFlags::RWMODE == flags & OFlags::RWMODE;
        (has_mode && description.is_shareable() && fcntl_setfl(&description, flags & OFlags::APPEND).is_ok())
            .then_some(description)
    }

    /// Recalls the lease of `inode`, because a process at home gets its open file.
    pub(super) fn escape(&self, inode: u64) {
        if let Some(lease) = self.state.lock().leases.get(&inode) {
            lease.description.escape();
        }
    }

    /// Recalls all leases, and waits until they have ended. The node must get no further ones for the process that needs this.
    pub fn recall_all(&self) {
        let mut state = self.state.lock();
        state.leases.values_mut().for_each(|it| it.is_recalled = true);
        let recalled = state.leases.values().map(|it| Arc::downgrade(&it.description));
        let recalled: Vec<_> = recalled.collect();
        drop(state);

        // The checks end an overdue lease.
        while recalled.iter().any(|it| it.strong_count() > 0) {
            std::thread::sleep(CHECK_INTERVAL);
        }
    }

    /// Ends the lease of `inode`, if there is one.
    pub(super) fn end(&self, inode: u64) {
        self.state.lock().leases.remove(&inode);
    }

    pub(super) fn end_all(&self) {
        self.state.lock().leases.clear();
    }

    pub fn count(&self) -> usize {
        self.state.lock().leases.len()
    }
}
