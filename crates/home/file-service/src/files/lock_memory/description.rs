//! The open file description through which one session uses a file of lock memory, and its lease.
//!
//! Leases concern the whole process: any of its opens breaks one, and a test for writers would end one. The table of
//! descriptions is therefore global. Locks are taken in the order `LEASING`, `ALL`, a description's state.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Weak};

use afield_linux::Pid;
use afield_sync::{Mutex, RwLock, rank};
use rustix::io::Errno;

use super::sys;
use crate::files::Result;

/// A file's device and inode number at home.
pub type FileId = (u64, u64);

static ALL: Mutex<Vec<(FileId, Weak<Description>)>, rank::LeasedFiles> = Mutex::new(Vec::new());

/// Held exclusively to take a lease that lasts.
static LEASING: RwLock<(), rank::Leasing> = RwLock::new(());

/// The permitted users of the memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Tenure {
    /// No guest maps it.
    #[default]
    Free,
    /// The session does, and a lease holds back all others.
    Leased,
    /// The session does, but only a search can find others.
    Watched,
    /// Others do. The session's guests are frozen or fenced, and their stores are discarded.
    Yielded,
}

/// The answer to a session that wants to map lock memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    Granted,
    /// The file allows no lease. The caller must search for other users before it [watches](Description::watch) the file.
    Unleasable,
    /// Another machine has the file open.
    Busy,
    /// The memory is changing hands.
    Undecided,
}

#[derive(Debug, Default)]
struct State {
    tenure: Tenure,
    /// The number of [`Transit`]s.
    moves: usize,
    /// Whether a newcomer is being let in.
    is_recalled: bool,
    /// Whether a process at home may have this very description, so that a lease proves nothing.
    has_escaped: bool,
    /// Whether it has `flock` or OFD locks, which would not exclude a handle that shared it.
    is_exclusive: bool,
    /// Whether the node grants locks under the lease, and so has to return it.
    is_for_locks: bool,
}

/// A session's open file of lock memory. The lease ends with the last reference.
#[derive(Debug)]
pub struct Description {
    file: OwnedFd,
    pub id: FileId,
    /// Identifies the session.
    pub(super) owner: Arc<()>,
    allows_lease: bool,
    state: Mutex<State>,
}

impl AsFd for Description {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for Description {
    fn drop(&mut self) {
        // A deputy may keep the description open.
        self.set_tenure(&mut self.state.lock(), Tenure::Free);
    }
}

pub(crate) fn id_of(file: impl AsFd) -> Result<FileId> {
    rustix::fs::fstat(file).map(|status| (status.st_dev, status.st_ino))
}

/// Returns the descriptions, in all sessions, of the files that `is_wanted` selects.
pub fn descriptions(is_wanted: impl Fn(FileId) -> bool) -> Vec<Arc<Description>> {
    let mut all = ALL.lock();
    all.retain(|(_, description)| description.strong_count() > 0);
    all.iter()
        .filter(|(id, _)| is_wanted(*id))
        .filter_map(|(_, description)| description.upgrade())
        .collect()
}

/// Returns the description that has a lease on `file`. This process must use it instead of opening the file.
pub fn leased(file: impl AsFd) -> Option<Arc<Description>> {
    if ALL.lock().is_empty() {
        return None;
    }
    let id = id_of(file).ok()?;
    descriptions(|other| other == id)
        .into_iter()
        .find(|description| description.tenure() == Tenure::Leased)
}

/// Runs `work`, which leases `file` briefly, unless that would end a lasting lease.
pub(crate) fn unless_leased<T>(file: BorrowedFd<'_>, work: impl FnOnce() -> T) -> Option<T> {
    let _leasing = LEASING.read();
    leased(file).is_none().then(work)
}

impl Description {
    pub(super) fn new(file: BorrowedFd<'_>, owner: Arc<()>, allows_lease: bool) -> Result<Arc<Self>> {
        let description = Arc::new(Self {
            file: rustix::io::fcntl_dupfd_cloexec(file, 0)?,
            id: id_of(file)?,
            owner,
            allows_lease,
            state: Mutex::default(),
        });
        ALL.lock().push((description.id, Arc::downgrade(&description)));
        Ok(description)
    }

    /// Returns the description for a [lease of locks](crate::files::lock_leases), which belongs to no session's lock memory.
    pub(in crate::files) fn for_locks(file: BorrowedFd<'_>) -> Result<Arc<Self>> {
        Self::new(file, Arc::default(), true).inspect(|it| it.state.lock().is_for_locks = true)
    }

    /// Returns whether it is leased, and no newcomer waits for that.
    pub(in crate::files) fn is_intact(&self) -> bool {
        let state = self.state.lock();
        state.tenure == Tenure::Leased && !self.is_broken(&state)
    }

    pub fn tenure(&self) -> Tenure {
        self.state.lock().tenure
    }

    fn set_tenure(&self, state: &mut State, tenure: Tenure) {
        if std::mem::replace(&mut state.tenure, tenure) == Tenure::Leased
            && let Err(errno) = sys::end_lease(self.as_fd())
        {
            tracing::warn!("ending the lease of lock memory: {errno}");
        }
    }

    /// Returns whether further handles may use this description.
    pub(in crate::files) fn is_shareable(&self) -> bool {
        let state = self.state.lock();
        !state.is_exclusive && !state.has_escaped && (state.tenure != Tenure::Yielded || state.is_recalled)
    }

    pub(super) fn set_exclusive(&self) {
        self.state.lock().is_exclusive = true;
    }

    /// Records that a process at home gets this description.
    pub fn escape(&self) {
        self.state.lock().has_escaped = true;
    }

    fn lease(&self, state: &mut State) -> Result<()> {
        if !self.allows_lease {
            return Err(Errno::INVAL);
        }
        if state.has_escaped || state.moves > 0 {
            return Err(Errno::AGAIN);
        }
        sys::take_lease(self.as_fd()).map(|()| state.tenure = Tenure::Leased)
    }

    fn is_broken(&self, state: &State) -> bool {
        state.tenure == Tenure::Leased
            && (state.has_escaped || state.moves > 0 || !sys::is_lease_intact(self.as_fd()))
    }

    /// Tries to make the memory the session's.
    pub fn claim(&self) -> Claim {
        let _leasing = LEASING.write();
        let mut state = self.state.lock();
        match state.tenure {
            _ if state.is_recalled || state.moves > 0 || self.is_broken(&state) => Claim::Undecided,
            Tenure::Leased | Tenure::Watched => Claim::Granted,
            Tenure::Yielded => Claim::Busy,
            Tenure::Free => match self.lease(&mut state) {
                Ok(()) => Claim::Granted,
                Err(Errno::AGAIN | Errno::BUSY) => Claim::Busy,
                Err(_) => Claim::Unleasable,
            },
        }
    }

    /// Makes free memory the session's without a lease.
    pub fn watch(&self) {
        let mut state = self.state.lock();
        if state.tenure == Tenure::Free {
            state.tenure = Tenure::Watched;
        }
    }

    /// Leases memory that is watched or yielded. Returns false if it is open elsewhere.
    pub fn regain(&self) -> bool {
        let _leasing = LEASING.write();
        self.lease(&mut self.state.lock()).is_ok()
    }

    /// Returns whether the file has lost its last name, so that no further user can come.
    pub fn is_removed(&self) -> bool {
        rustix::fs::fstat(self).is_ok_and(|status| status.st_nlink == 0)
    }

    /// Ends the lease of a removed file, unless a process already waits for it. Returns whether the memory is free.
    pub fn free_if_removed(&self) -> bool {
        let (is_removed, mut state) = (self.is_removed(), self.state.lock());
        if is_removed && state.tenure == Tenure::Leased && !state.is_recalled && !self.is_broken(&state) {
            self.set_tenure(&mut state, Tenure::Free);
        }
        state.tenure == Tenure::Free
    }

    /// Returns true once if a newcomer waits for the lease. Claims are undecided until [`end_recall`](Self::end_recall).
    pub fn begin_recall(&self) -> bool {
        let mut state = self.state.lock();
        self.is_broken(&state) && !std::mem::replace(&mut state.is_recalled, true)
    }

    /// Replaces a broken lease if the newcomer has given up, as one with `O_NONBLOCK` does.
    pub fn renew(&self) -> bool {
        let _leasing = LEASING.write();
        let mut state = self.state.lock();
        // The first call tests for other opens, but does not stop the kernel's timer.
        self.lease(&mut state).is_ok()
            && sys::end_lease(self.as_fd())
                .and_then(|()| self.lease(&mut state))
                .is_ok()
    }

    /// Lets the newcomer in. The guests must be frozen and flushed, or fenced.
    pub fn yield_to_others(&self) {
        self.set_tenure(&mut self.state.lock(), Tenure::Yielded);
    }

    /// Records that no guest maps the file any longer.
    pub fn free(&self) {
        self.set_tenure(&mut self.state.lock(), Tenure::Free);
    }

    pub fn end_recall(&self) {
        self.state.lock().is_recalled = false;
    }

    pub fn is_in_transit(&self) -> bool {
        self.state.lock().moves > 0
    }

    /// Announces that a user moves home, which counts as a newcomer.
    pub fn begin_move_home(self: &Arc<Self>) -> Transit {
        self.state.lock().moves += 1;
        Transit(Arc::clone(self))
    }

    /// Gives up the lease, so that the node to which all users move can open the file. Fails during a recall.
    pub fn begin_move_to_node(self: &Arc<Self>) -> Option<Transit> {
        let mut state = self.state.lock();
        if !state.is_for_locks && (state.is_recalled || self.is_broken(&state)) {
            return None;
        }
        if !state.is_for_locks && state.tenure == Tenure::Leased {
            self.set_tenure(&mut state, Tenure::Watched);
        }
        state.moves += 1;
        Some(Transit(Arc::clone(self)))
    }

    /// Does what the kernel does for the robust mutex at `offset` if its `owner` dies.
    pub fn abandon_mutex(&self, offset: u64, owner: Pid) -> Result<()> {
        let mut word = [0; 4];
        rustix::io::pread(self, &mut word, offset)?;
        if owner == Pid::NONE || u32::from_ne_bytes(word) & libc::FUTEX_TID_MASK != owner.get() {
            return Ok(());
        }

        // Until then, other threads can only set the flag for waiters.
        rustix::io::pwrite(
            self,
            &(libc::FUTEX_OWNER_DIED | libc::FUTEX_WAITERS).to_ne_bytes(),
            offset,
        )?;
        sys::wake(self.as_fd(), offset)
    }
}

/// Keeps a description from being leased while one of its users moves.
#[derive(Debug)]
pub struct Transit(pub Arc<Description>);

impl Drop for Transit {
    fn drop(&mut self) {
        self.0.state.lock().moves -= 1;
    }
}
