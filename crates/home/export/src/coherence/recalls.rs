//! Tracks what a node has been [delegated](afield_link::deferred), and recalls it for others.
//!
//! **Files.** A mark names the node that holds its inode. Before home changes that inode for another node, it recalls
//! all files of the holder, and waits for their return. A process at home cannot be made to wait: its change ends the
//! delegation as an invalidation.
//!
//! **Locks.** Home holds a write lease (`F_SETLEASE`) on the open file, so the kernel makes any other `open` wait. A
//! thread notices that, and recalls the locks. If the node does not answer, home ends the lease before the kernel would,
//! and rejects the locks that the node has granted meanwhile.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use afield_link::deferred::Delegation;
use afield_linux::lock;
use rustix::io::Errno;

use super::{Coherence, Mark, sys};

/// Maximum time that others wait for a node to return a delegation.
const RECALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which leases are checked, since the agent ignores the kernel's signal.
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// Maximum number of files whose locks one node holds.
const LEASES_MAX: usize = 256;

/// Whether the kernel lets a lease last well beyond a recall.
static ARE_LEASES_PATIENT: LazyLock<bool> = LazyLock::new(|| {
    let text = std::fs::read_to_string("/proc/sys/fs/lease-break-time").unwrap_or_default();
    text.trim()
        .parse()
        .is_ok_and(|seconds: u64| seconds >= 2 * RECALL_TIMEOUT.as_secs())
});

/// An open file on which a lease can be taken.
pub trait Leasable: AsFd + Debug + Send + Sync {}

impl<T: AsFd + Debug + Send + Sync> Leasable for T {}

#[derive(Debug)]
struct Lease {
    file: Arc<dyn Leasable>,
    /// When it was last found unbroken.
    intact_at: Instant,
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Err(errno) = sys::set_lease(self.file.as_fd(), libc::F_UNLCK) {
            tracing::debug!("a lease has already ended: {errno}");
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// How often the node has returned its files.
    epoch: u64,
    /// The unanswered recalls, with the times at which others stop waiting.
    recalled: HashMap<Delegation, Instant>,
    /// By inode ID.
    leases: BTreeMap<u64, Lease>,
    is_watching: bool,
}

/// One node's delegations.
#[derive(Debug)]
pub struct Holder {
    coherence: Weak<Coherence>,
    session: u32,
    state: Mutex<State>,
    returned: Condvar,
    has_clock: AtomicBool,
}

/// A delegation that a node has been given, and may have returned since.
#[derive(Debug, Clone)]
pub struct Grant {
    holder: Weak<Holder>,
    delegation: Delegation,
    epoch: u64,
}

impl State {
    fn has(&self, grant: &Grant) -> bool {
        match grant.delegation {
            Delegation::Locks(inode) => self.leases.contains_key(&inode),
            _ => self.epoch == grant.epoch,
        }
    }
}

impl Grant {
    pub(crate) fn is_of(&self, holder: &Arc<Holder>) -> bool {
        std::ptr::eq(self.holder.as_ptr(), Arc::as_ptr(holder))
    }

    /// Returns whether the node still has the delegation.
    pub(crate) fn is_held(&self) -> bool {
        self.holder
            .upgrade()
            .is_some_and(|holder| lock(&holder.state).has(self))
    }

    /// Asks the node to return the delegation. Returns how long that may still take, or `None` if there is no need to wait.
    pub fn recall(&self) -> Option<Duration> {
        let holder = self.holder.upgrade()?;
        let mut state = lock(&holder.state);
        if !state.has(self) {
            return None;
        }

        let (now, is_new) = (Instant::now(), !state.recalled.contains_key(&self.delegation));
        let deadline = *state
            .recalled
            .entry(self.delegation)
            .or_insert(now + RECALL_TIMEOUT);
        drop(state);
        holder
            .coherence
            .upgrade()?
            .send_recall(holder.session, is_new.then_some(self.delegation));
        deadline.checked_duration_since(now)
    }

    /// Recalls the delegation, and waits for its return.
    pub(crate) fn await_return(&self) {
        // The link may have been too busy to send the recall.
        while let (Some(left), Some(holder)) = (self.recall(), self.holder.upgrade()) {
            let timeout = left.min(POLL_INTERVAL);
            let waited = holder
                .returned
                .wait_timeout_while(lock(&holder.state), timeout, |state| state.has(self));
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        }
    }
}

impl Holder {
    pub(super) fn new(coherence: &Arc<Coherence>, session: u32) -> Arc<Self> {
        Arc::new(Self {
            coherence: Arc::downgrade(coherence),
            session,
            state: Mutex::default(),
            returned: Condvar::new(),
            has_clock: AtomicBool::new(false),
        })
    }

    fn grant(self: &Arc<Self>, delegation: Delegation, state: &State) -> Grant {
        Grant {
            holder: Arc::downgrade(self),
            delegation,
            epoch: state.epoch,
        }
    }

    /// Records that the node holds the file or directory with this mark.
    pub(crate) fn hold(self: &Arc<Self>, mark: &Mark) {
        let grant = self.grant(Delegation::Files, &lock(&self.state));
        lock(&mark.grants)[0] = Some(grant);
    }

    /// Lets the node date its changes.
    pub(crate) fn lend_clock(&self) {
        self.has_clock.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_clock(&self) -> bool {
        self.has_clock.load(Ordering::Relaxed)
    }

    /// Lets the node grant the locks of `file`, which has this mark and inode ID. Fails if the file is open elsewhere.
    pub(crate) fn lease(
        self: &Arc<Self>,
        mark: &Mark,
        inode: u64,
        file: Arc<dyn Leasable>,
    ) -> Result<(), Errno> {
        let coherence = self.coherence.upgrade().ok_or(Errno::AGAIN)?;
        // A test for writers would release the lease.
        let _probes = lock(&coherence.probe_lock);
        let mut state = lock(&self.state);
        if !*ARE_LEASES_PATIENT || state.leases.len() >= LEASES_MAX || state.leases.contains_key(&inode) {
            return Err(Errno::AGAIN);
        }

        if coherence.has_thread() && !state.is_watching {
            let holder = Arc::downgrade(self);
            let watch = move || {
                while holder.upgrade().is_some_and(|holder| holder.check_leases()) {
                    std::thread::sleep(POLL_INTERVAL);
                }
            };
            let thread = std::thread::Builder::new().name("file leases".to_owned());
            thread
                .stack_size(256 << 10)
                .spawn(watch)
                .map_err(|_| Errno::AGAIN)?;
            state.is_watching = true;
        }

        sys::set_lease(file.as_fd(), libc::F_WRLCK)?;
        let intact_at = Instant::now();
        state.leases.insert(inode, Lease { file, intact_at });
        lock(&mark.grants)[1] = Some(self.grant(Delegation::Locks(inode), &state));
        Ok(())
    }

    /// Returns whether no other process can have opened a file since its locks were delegated.
    pub fn has_lease(&self, inode: u64) -> bool {
        let state = lock(&self.state);
        state
            .leases
            .get(&inode)
            .is_some_and(|lease| lease.intact_at.elapsed() < RECALL_TIMEOUT)
    }

    /// Returns the delegated locks.
    pub fn leases(self: &Arc<Self>) -> Vec<Grant> {
        let state = lock(&self.state);
        state
            .leases
            .keys()
            .map(|inode| self.grant(Delegation::Locks(*inode), &state))
            .collect()
    }

    /// Recalls the locks of the files that others want to open, and ends overdue leases. Returns false if none is left.
    fn check_leases(self: &Arc<Self>) -> bool {
        let (mut state, now) = (lock(&self.state), Instant::now());
        let State { leases, recalled, .. } = &mut *state;
        let mut broken = Vec::new();
        leases.retain(|inode, lease| {
            let delegation = Delegation::Locks(*inode);
            match sys::has_write_lease(lease.file.as_fd()) && !recalled.contains_key(&delegation) {
                true => lease.intact_at = now,
                false => broken.push(delegation),
            }
            now < lease.intact_at + RECALL_TIMEOUT
        });

        let broken: Vec<_> = broken.into_iter().map(|it| self.grant(it, &state)).collect();
        state.is_watching = !state.leases.is_empty();
        let is_watching = state.is_watching;
        drop(state);
        for grant in broken {
            grant.recall();
        }
        is_watching
    }

    /// Records that the node has returned a delegation.
    pub(crate) fn take_back(&self, delegation: Delegation) {
        let mut state = lock(&self.state);
        state.recalled.remove(&delegation);
        match delegation {
            Delegation::Files => state.epoch += 1,
            Delegation::Locks(inode) => drop(state.leases.remove(&inode)),
            Delegation::Spares => {}
            Delegation::Clock => self.has_clock.store(false, Ordering::Relaxed),
        }
        self.returned.notify_all();
    }

    /// Ends the lease of `inode` if it is on the open file `file`.
    pub(crate) fn end_lease_of<T: Leasable>(&self, inode: u64, file: &Arc<T>) {
        let is_on = |lease: &Lease| std::ptr::addr_eq(Arc::as_ptr(&lease.file), Arc::as_ptr(file));
        if lock(&self.state).leases.get(&inode).is_some_and(is_on) {
            self.take_back(Delegation::Locks(inode));
        }
    }

    /// Ends all delegations of a node that is gone.
    pub(crate) fn take_all_back(&self) {
        lock(&self.state).leases.clear();
        self.take_back(Delegation::Files);
    }
}

impl Coherence {
    /// Sends a node the recalls that are pending, after adding `new`.
    fn send_recall(&self, session: u32, new: Option<Delegation>) {
        let mut state = self.lock();
        let Some(listener) = state.listeners.get_mut(&session) else {
            return;
        };
        listener.recalls.extend(new);
        let notifier = listener.notifier.clone().filter(|_| !listener.recalls.is_empty());
        drop(state);
        notifier.inspect(|notify| notify());
    }
}
