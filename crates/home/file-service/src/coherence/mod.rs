//! Tracks which of home's files the nodes cache, and sends invalidations when those files change.
//!
//! Home puts a fanotify mark on every inode that a node may cache. Before each frame to a node, home drains
//! the fanotify queue and sends the resulting invalidations
//! ([`Piggyback`](afield_link::piggyback::Piggyback)). A background thread notifies idle nodes. A node is not
//! notified of its own changes.
//!
//! Request handlers must *mark the inode, then read its state, then declare the result cacheable*. If the
//! inode changes between the read and the reply, an invalidation follows the reply ([`Subscription::trailer`]).
//!
//! If the queue overflows or the mark limit is reached, everything is invalidated, and the log says so. A mount
//! or unmount invalidates the mount point's dentry, or everything if its effects may be wider.
//!
//! A file's contents and attributes are cacheable only while no other process has it open for writing (`writers`).
//!
//! **File size.** The node's kernel learns a file's size only from attributes, and discards an attribute
//! reply that races with an invalidation. Home therefore sends the new attributes with each change
//! ([`FreshAttributes`](afield_link::invalidation::FreshAttributes)). The node makes its kernel load them
//! before any guest can learn of the change.
//!
//! **Not watched**, and therefore not cached:
//!
//! - FIFOs, devices and sockets
//! - files that the agent cannot read
//! - file systems that can change without a local event, except shared ones and parts of `/sys` and `/proc`
//! - entries of directories that only some guests may search, once guests run with different credentials
//!
//! | module | purpose |
//! |---|---|
//! | `sys` | fanotify, file handles, leases |
//! | `sources` | fanotify groups, and inotify where fanotify cannot be used |
//! | `event` | fanotify event masks and parser |
//! | `drain` | from events to invalidations |
//! | `authors` | the node that has caused an event |
//! | `background` | the thread that notifies idle nodes |
//! | `watch` | state of a watched inode |
//! | `writers` | probes for other processes that may write a file |
//! | `directories` | whether a directory's entries may be cached |
//! | `inode_access` | descriptors of watched files |
//! | `listener` | what is queued for one node |
//! | `log` | change log for one node connection |
//! | `subscription` | interface for one node connection |
//! | `recalls` | what nodes hold, and how others get it back |
//! | `unseen` | other processes' changes that a holder has yet to see |
//! | `remounts` | invalidation after mount changes |
//! | `kernel_files` | changes in `/sys` and `/proc` |
//! | `fscrypt` | directories that are locked or unlocked |
//! | `foreign_files` | files that cannot be probed for writers |
//! | [`mounts`] | file systems that can be watched |

mod authors;
mod background;
mod directories;
mod drain;
mod event;
mod foreign_files;
mod fscrypt;
mod inode_access;
mod kernel_files;
mod listener;
mod log;
pub mod mounts;
mod recalls;
mod remounts;
mod sources;
mod subscription;
mod sys;
#[cfg(test)]
mod tests;
mod unseen;
mod watch;
mod writable_directories;
mod writers;

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use afield_link::invalidation::Change;
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard, RwLock, rank};

pub use authors::ChangeGuard;
use event::Key;
pub use inode_access::InodeAccess;
pub use kernel_files::{Candidate, KernelFile};
use listener::Listener;
pub use mounts::{FileSystem, WatchError};
pub use recalls::{DelegationGrant, Delegations};
use remounts::Remounts;
use sources::{Interface, Sources};
pub use subscription::{LogPosition, Subscription};
pub(crate) use sys::ignore_lease_signals;
pub(crate) use unseen::{ForeignChange, Missed};
pub use watch::{Mark, Search, Writers};
pub(crate) use writers::{has_no_writers, has_writer};

/// A node to notify when a watched inode changes. `session` identifies home's connection to that machine. The
/// field `inode` is not a machine but the file's FUSE inode ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Watcher {
    session: u32,
    inode: u64,
}

#[derive(Debug)]
struct Record {
    mark: Arc<Mark>,
    watchers: Vec<Watcher>,
    /// Whether a change to one entry may concern other spellings of its name, which no event reports.
    may_fold_case: bool,
}

struct State {
    /// The number of changes in progress that the agent makes for no node.
    outsiders: usize,
    sources: Sources,
    digests: kernel_files::Digests,
    keys: fscrypt::Keys,
    records: HashMap<Key, Record>,
    listeners: HashMap<u32, Listener>,
    session_next: u32,
    /// The descriptors with which home has just tested files for writers. inotify cannot tell these opens from
    /// others, so they cause another test, which must not open the file again.
    probes: HashMap<Key, OwnedFd>,
    reset: Option<Instant>,
}

/// Watches the files that nodes cache, and tells those nodes when the files change at home.
/// See the module documentation.
pub struct Coherence {
    /// Whether files on shared file systems may be watched.
    watches_shared: AtomicBool,
    /// Snapshot of the mount table.
    remounts: Mutex<Remounts, rank::Remounts>,
    /// The pid of the agent, used to recognize the fanotify events that the agent itself caused.
    pid: Pid,
    /// Whether this process runs as root.
    root: bool,
    /// The sequence number for the next fanotify mark. It serves as a logical clock, with which home checks
    /// that it began watching an inode before reading it.
    stamp: AtomicU64,
    /// Number of inodes that have a fanotify mark.
    marks: AtomicUsize,
    /// A counter that advances whenever home's mount table changes or all nodes' file caches are invalidated
    /// entirely.
    resets: AtomicU64,
    state: Mutex<State, rank::Coherence>,
    /// A lock that suspends home's tests of whether files are open for writing. Each test holds the read lock
    /// and briefly takes a lease (`F_SETLEASE`). A lease can make a non-blocking `open` fail, so such an
    /// `open` is retried under the write lock.
    probing: RwLock<(), rank::Probing>,
    /// Serializes the brief `F_SETLEASE` calls that test whether a file is open for writing.
    probe_lock: Mutex<(), rank::ProbeLock>,
}

impl fmt::Debug for Coherence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Coherence").finish_non_exhaustive()
    }
}

impl Coherence {
    /// Sets whether nodes may begin to cache files on shared file systems.
    pub fn set_watches_shared(&self, watches: bool) {
        self.watches_shared.store(watches, Ordering::Release);
    }

    /// Like [`start`](Self::start), without the thread that notifies idle nodes. Changes are then noticed only
    /// before a frame, at moments that the caller chooses.
    ///
    /// # Errors
    /// As for `start`.
    pub fn without_thread() -> io::Result<Arc<Self>> {
        Self::new(Interface::from_environment())
    }

    /// Discards the events that `change` raises, to simulate another client of a shared file system.
    ///
    /// # Errors
    /// Fails if the events cannot be read.
    pub fn unobserved<T>(&self, change: impl FnOnce() -> T) -> io::Result<T> {
        let mut state = self.lock();
        self.drain(&mut state);
        let result = change();
        state.sources.read()?;
        Ok(result)
    }

    fn new(interface: Interface) -> io::Result<Arc<Self>> {
        sys::ignore_lease_signals();
        Ok(Arc::new(Self {
            remounts: Mutex::new(Remounts::new()?),
            pid: Pid::current(),
            root: rustix::process::geteuid().is_root(),
            stamp: AtomicU64::new(1),
            watches_shared: AtomicBool::new(true),
            marks: AtomicUsize::new(0),
            resets: AtomicU64::new(0),
            state: Mutex::new(State {
                outsiders: 0,
                sources: Sources::new(interface)?,
                digests: kernel_files::Digests::default(),
                keys: fscrypt::Keys::default(),
                records: HashMap::new(),
                listeners: HashMap::new(),
                session_next: 0,
                probes: HashMap::new(),
                reset: None,
            }),
            probing: RwLock::default(),
            probe_lock: Mutex::default(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Removes all fanotify marks and invalidates every node's entire file cache.
    fn reset(&self, state: &mut State) {
        self.resets.fetch_add(1, Ordering::SeqCst);
        state.sources.clear();
        state.digests.clear();
        for (_, record) in state.records.drain() {
            record.mark.end();
        }
        self.marks.store(0, Ordering::SeqCst);
        for listener in state.listeners.values_mut() {
            listener.hot.clear();
            listener.log.push(&listener.end, Change::Everything);
        }
    }

    fn remove_watcher(&self, state: &mut State, watcher: Watcher, mark: &Mark, file: Option<BorrowedFd<'_>>) {
        let Some(record) = state.records.get_mut(&mark.key) else {
            return;
        };
        record.watchers.retain(|other| *other != watcher);
        if record.watchers.is_empty() {
            self.remove_record(state, &mark.key, file);
        }
    }

    fn remove_record(&self, state: &mut State, key: &Key, file: Option<BorrowedFd<'_>>) {
        if let Some(record) = state.records.remove(key) {
            record.mark.end();
            self.marks.fetch_sub(1, Ordering::SeqCst);
            state.sources.remove(key, file);
            state.digests.remove(key);
        }
    }
}
