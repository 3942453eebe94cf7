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
//! **Writers.** A store to a shared mapping raises no event. A file's contents and attributes are therefore
//! cacheable only while no other process has it open for writing. Home probes for writers by briefly taking a
//! lease (`F_SETLEASE`), and probes again on each open event. Opens of other users' files, which allow no lease, are
//! not watched. Probes that must open the file are rate-limited, because they raise open events for other afield daemons.
//! A search at home opens many files of which the agent has no descriptor. It finds those by name, so that they stay cached.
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
//! | `event` | fanotify event parser |
//! | `watch` | state of a watched inode |
//! | `log` | change log for one node connection |
//! | `session` | interface for one node connection |
//! | `recalls` | what nodes hold, and how others get it back |
//! | `unseen` | other processes' changes that a holder has yet to see |
//! | `remounts` | invalidation after mount changes |
//! | `kernel_files` | changes in `/sys` and `/proc` |
//! | `fscrypt` | directories that are locked or unlocked |
//! | `foreign_files` | files that cannot be probed for writers |
//! | [`mounts`] | file systems that can be watched |

mod event;
pub(crate) mod file_clock;
mod foreign_files;
mod fscrypt;
mod kernel_files;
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

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_abi::fuse::Attributes;
use afield_link::invalidation::Change;
use afield_linux::Pid;
use afield_linux::proc::mountinfo::MOUNTS;
use afield_sync::{Mutex, MutexGuard, RwLock, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, StatxFlags};
use rustix::io::Errno;

use crate::chain::NameMap;
use crate::files::proc_path;
use event::{Event, Key};
pub use kernel_files::{Candidate, KernelFile};
use log::{InvalidationLog, NextSequence};
pub use mounts::{FileSystem, WatchError};
pub use recalls::{DelegationGrant, Delegations};
use remounts::Remounts;
use sources::{Interface, Sources};
pub use subscription::{ChangeGuard, LogPosition, Subscription};
pub(crate) use subscription::{has_no_writers, has_writer};
pub(crate) use sys::ignore_lease_signals;
pub(crate) use unseen::ForeignChange;
pub use watch::{Mark, Search, Writers};

/// The fanotify events to subscribe to on a watched directory: changes to its entries and to the directory
/// itself.
const DIRECTORY_MASK: u64 = libc::FAN_CREATE
    | libc::FAN_DELETE
    | libc::FAN_MOVED_FROM
    | libc::FAN_MOVED_TO
    | libc::FAN_ATTRIB
    | libc::FAN_DELETE_SELF
    | libc::FAN_MOVE_SELF
    | libc::FAN_ONDIR;

/// The fanotify events to subscribe to on a watched regular file.
const FILE_MASK: u64 = libc::FAN_MODIFY
    | libc::FAN_ATTRIB
    | libc::FAN_OPEN
    | libc::FAN_CLOSE_WRITE
    | libc::FAN_DELETE_SELF
    | libc::FAN_MOVE_SELF;

/// The fanotify events to subscribe to on a watched symbolic link.
const LINK_MASK: u64 = libc::FAN_ATTRIB | libc::FAN_DELETE_SELF | libc::FAN_MOVE_SELF;

/// Events that add or remove a directory entry.
const NAME_EVENTS: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVED_FROM | libc::FAN_MOVED_TO;

/// Maximum number of descriptors in `State::probes` before the events are read.
const PROBES_OPEN_MAX: usize = 16;

/// Number of tests for writers after which the kernel's queues are emptied. A search opens files faster than home
/// tests them.
const PROBES_PER_READ: usize = 256;

/// Number of marks from which home removes them all when it gets no further one. A file without a mark costs a round
/// trip at each use, whereas a dropped cache is refilled in bulk.
const RESET_MARKS_MIN: usize = 4096;

/// Minimum interval between such resets while home has fewer marks, as when other programs have taken the rest.
const RESET_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a node may keep a file's newly fetched pages while it fetches other files.
///
/// This applies to files that another process may be writing. Home normally invalidates their pages with its
/// next message to the node. Without a grace period, a guest that needs pages of two such files would
/// livelock: fetching either page would invalidate the other.
const HOT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Minimum pause between rounds of sending file cache invalidations in the background. The pause lets a busy
/// node's invalidations accumulate into batches.
const PAUSE: Duration = Duration::from_millis(4);

/// Maximum sleep of the thread that sends invalidations to idle nodes. The thread sleeps longer and longer
/// while fanotify events affect no node. Such events are common: processes on a busy home open libraries
/// thousands of times per second.
const PAUSE_MAX: Duration = Duration::from_millis(32);

/// `FS_CASEFOLD_FL`, the inode flag of a directory with case-insensitive lookups.
const CASEFOLD: u32 = 0x4000_0000;

/// The `poll` timeout of the cache invalidation thread when it is idle. After each timeout, the thread exits
/// if `Coherence` has been dropped.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Provides descriptors and attributes for the inodes that one node caches. Home's cache invalidation code
/// uses this interface.
pub trait InodeAccess: Send + Sync {
    /// Calls `inspect` with the inode's cached `O_PATH` descriptor. Returns false if there is none; never opens
    /// a file.
    fn with_descriptor(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool;

    /// Returns an `O_PATH` descriptor of whatever has the inode's last known name, which may be another file.
    fn open_last_name(&self, _inode: u64) -> Option<OwnedFd> {
        None
    }

    /// Calls `inspect` with an already open read-only descriptor of the inode. Returns false if there is none.
    fn with_reader(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool;

    /// Returns a regular file's current attributes, if available without opening anything.
    fn current_attributes(&self, inode: u64) -> Option<Attributes>;

    /// Returns the inode that was last seen as `name` in `directory`, if it is open or a working directory.
    fn open_child(&self, _directory: u64, _name: &[u8]) -> Option<u64> {
        None
    }

    /// Returns a function that converts the file names in a directory's fanotify events into those that
    /// guests see. Returns `None` if guests see all of the directory's names unchanged.
    fn name_map(&self, _directory: u64) -> Option<NameMap> {
        None
    }
}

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

/// The state that home needs to send file cache invalidations to one node.
struct Listener {
    log: InvalidationLog,
    end: Arc<NextSequence>,
    author: Arc<WriteActivity>,
    inodes: Weak<dyn InodeAccess>,
    /// Files that the node may cache only briefly. Other processes could change them through `mmap` without a
    /// fanotify event, so home soon invalidates the node's copy. Maps each inode ID to the time at which home
    /// sent the data.
    hot: HashMap<u64, Instant>,
    /// The position in `log` from which cache invalidations are not resent.
    ///
    /// Home resends recent invalidations after a FUSE reply, in case the reply raced with a file change. The
    /// entries from this position on are only precautions against undetected `mmap` writes, so they need no
    /// resending.
    hot_from: u64,
    writable_directories: writable_directories::WritableDirectories,
    /// Whether a recall of the node's files has yet to be sent.
    has_recall: bool,
    /// The inodes whose leases are recalled in the next frame.
    lock_recalls: HashSet<u64>,
    /// Set from the node's first delegation on.
    unseen: Option<unseen::UnseenChanges>,
    /// A callback that sends the pending file cache invalidations to this node.
    notifier: Option<Notifier>,
    /// Whether the node has no guests, so that invalidations can wait for the next frame.
    is_resting: bool,
}

impl Listener {
    /// Returns whether something has to be sent without waiting for a frame.
    fn has_news(&self) -> bool {
        match self.is_resting {
            _ if !self.lock_recalls.is_empty() => true,
            true => self.log.has_backlog(&self.end),
            false => self.log.has_pending(&self.end) || self.has_recall,
        }
    }

    /// Queues a cache invalidation for the node, converting a changed file name into the one that guests see.
    /// If the name is hidden from guests, only its directory's attributes are invalidated.
    fn report(&mut self, change: Change<'_>) {
        if let Change::Name { directory, name } = change
            && let Some(map) = self
                .inodes
                .upgrade()
                .and_then(|inodes| inodes.name_map(directory))
        {
            let shown = map(name);
            let change = match &shown {
                Some(name) if name.is_empty() => Change::Contents { inode: directory },
                Some(name) => Change::Name { directory, name },
                None => Change::Attributes { inode: directory },
            };
            return self.log.push(&self.end, change);
        }
        self.log.push(&self.end, change);
    }
}

/// Maps recently opened files to the pids that opened them.
type Opened = HashMap<Key, HashSet<Pid>>;

/// A non-blocking callback that sends pending file cache invalidations to a node.
type Notifier = Arc<dyn Fn() + Send + Sync>;

/// Tracks whether a node's requests may have modified files since home last read fanotify events. Home uses
/// this to work out which node caused an event.
#[derive(Debug, Default)]
struct WriteActivity {
    active: AtomicU32,
    done: AtomicBool,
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

    /// Starts the thread that sends cache invalidations to idle nodes.
    pub fn start() -> io::Result<Arc<Self>> {
        let coherence = Self::without_thread()?;
        let weak = Arc::downgrade(&coherence);
        let ready = rustix::io::fcntl_dupfd_cloexec(&coherence.lock().sources.ready, 3)?;
        let mounts = File::open(MOUNTS)?;
        std::thread::Builder::new()
            .name("file watch".to_owned())
            .stack_size(256 << 10)
            .spawn(move || watch(&ready, &mounts, &weak))?;
        Ok(coherence)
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

    /// Queues invalidations for all changes so far.
    fn drain(&self, state: &mut State) {
        self.read_events(state);
        // The marks must go too: they keep a removed key in use.
        if state.keys.take_changed() {
            self.reset(state);
        }

        for key in state.digests.take_changed() {
            notify_watchers(state, &key, None, |inode| Change::Contents { inode });
            self.remove_record(state, &key, None);
        }
    }

    /// Applies the pending events of files, devices and the mount table.
    fn read_events(&self, state: &mut State) {
        let probes = std::mem::take(&mut state.probes);
        if self.marks.load(Ordering::SeqCst) == 0 {
            return state.digests.clear();
        }

        let mut authors = authors(state, true);
        let mut remounts = self.remounts.lock();
        let mut polls = vec![remounts.poll_fd()];
        polls.extend(
            (state.digests.sockets.iter())
                .chain(state.sources.queues())
                .map(|queue| PollFd::new(queue, PollFlags::IN)),
        );
        let at_once = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        match poll(&mut polls, Some(&at_once)) {
            Ok(0) | Err(Errno::INTR) if !state.sources.has_backlog() => return,
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return self.lose_events(state, format_args!("cannot poll for changes: {errno}")),
        }

        let mounted = !polls[0].revents().is_empty();
        let (sockets, queues) = polls[1..].split_at(state.digests.sockets.len());
        let [plugged, changed] = [sockets, queues].map(|all| all.iter().any(|one| !one.revents().is_empty()));
        if plugged {
            state.digests.read_events();
        }
        if mounted {
            state.digests.suspect();
            // Force cached mount options to be reloaded.
            self.resets.fetch_add(1, Ordering::SeqCst);
            if !remounts.invalidate_changed(state) {
                self.reset(state);
            }
        }
        drop(remounts);
        if !changed && !state.sources.has_backlog() {
            return;
        }

        let events = match state.sources.read() {
            Ok(events) => events,
            Err(errno) => return self.lose_events(state, format_args!("cannot read changes: {errno}")),
        };

        authors.extend(authors_now(state));
        let mut opened = Opened::default();
        for event in &events {
            self.apply(state, event, &authors, &mut opened);
        }
        self.probe_opened_files(state, opened, &probes);
    }

    /// Assumes that any file has changed.
    fn lose_events(&self, state: &mut State, cause: impl fmt::Display) {
        tracing::warn!("dropping all file caches: {cause}");
        unseen::record_loss(state);
        self.reset(state);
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

    fn apply(&self, state: &mut State, event: &Event, authors: &HashSet<u32>, opened: &mut Opened) {
        if event.mask & libc::FAN_Q_OVERFLOW != 0 {
            return self.lose_events(
                state,
                "the queue of file events has overflowed (max_queued_events)",
            );
        }
        let own = event.pid == self.pid;
        if !own {
            unseen::record_event(state, event);
        }

        // If only one session can have made the change, that session already knows about it.
        let author = match authors.len() {
            1 if own && state.outsiders == 0 => authors.iter().next().copied(),
            _ => None,
        };
        if let Some((directory, name)) = &event.entry
            && event.mask & NAME_EVENTS != 0
        {
            notify_watchers(state, directory, author, |directory| Change::Name {
                directory,
                name,
            });
            if (state.records.get(directory)).is_some_and(|record| record.may_fold_case) {
                notify_watchers(state, directory, author, |inode| Change::Contents { inode });
            }
            if let Some(target) = &event.target {
                notify_watchers(state, target, author, |inode| Change::Attributes { inode });
            } else if event.mask & libc::FAN_DELETE != 0 && event.mask & libc::FAN_ONDIR != 0 {
                notify_removed(state, directory, name);
            }
        }

        if event.mask & !(NAME_EVENTS | libc::FAN_ONDIR) == 0 {
            return;
        }
        let Some(key) = &event.target else {
            return;
        };
        let Some(record) = state.records.get(key) else {
            return;
        };

        let mark = Arc::clone(&record.mark);
        let has = |bits: u64| event.mask & bits != 0;
        if mark.kernel_file.is_some() {
            // A new setting can add or remove files.
            state.digests.suspect();
        }
        if has(libc::FAN_ATTRIB) && mark.directory && mark.search() != Search::Unknown {
            self.recheck_search(state, &mark);
        }
        let closed = has(libc::FAN_CLOSE_WRITE) && mark.writers() != Writers::None;
        if has(libc::FAN_OPEN) && !own && mark.can_lease {
            mark.note_open();
            if mark.writers() == Writers::None {
                opened.entry(key.clone()).or_default().insert(event.pid);
            }
        }

        // Nodes cache a file with external writers only until the next message, so an open alone needs no
        // invalidation.
        let is_news = event.mask & !libc::FAN_OPEN != 0;
        let written = has(libc::FAN_MODIFY)
            || !own && (has(libc::FAN_CLOSE_WRITE) || is_news && may_have_writers(&mark));
        if written {
            notify_watchers(state, key, author, |inode| Change::Contents { inode });
        } else if has(libc::FAN_ATTRIB | libc::FAN_DELETE_SELF | libc::FAN_MOVE_SELF) {
            notify_watchers(state, key, author, |inode| Change::Attributes { inode });
        }
        if closed {
            mark.invalidate_writers();
        }

        if has(libc::FAN_DELETE_SELF) && state.records.remove(key).is_some() {
            mark.is_deleted.store(true, Ordering::SeqCst);
            // The kernel has removed the mark.
            mark.end();
            self.marks.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Tests whether files with recent fanotify open events are now open for writing, and if so invalidates
    /// their cached contents. Each file is tested once, however often it was opened.
    fn probe_opened_files(&self, state: &mut State, opened: Opened, probes: &HashMap<Key, OwnedFd>) {
        let mut agents = HashMap::new();
        for (count, (key, pids)) in (1..).zip(opened) {
            if count % PROBES_PER_READ == 0 {
                state.sources.make_room();
            }

            // Ignore other agents: they do not map files, and would see our probe as an open and probe in
            // turn.
            let mut others = pids
                .into_iter()
                .filter(|pid| !*agents.entry(*pid).or_insert_with(|| is_agent(*pid)));
            let Some(pid) = others.next() else { continue };
            let Some(record) = state.records.get(&key) else {
                continue;
            };
            let mark = Arc::clone(&record.mark);
            if mark.writers() == Writers::None {
                self.probe_opened_file(state, &mark, pid, probes.get(&key));
            }
            if may_have_writers(&mark) {
                notify_watchers(state, &key, None, |inode| Change::Contents { inode });
            }
        }
    }

    fn probe_opened_file(&self, state: &mut State, mark: &Arc<Mark>, pid: Pid, probe: Option<&OwnedFd>) {
        mark.invalidate_writers();
        let doubts = mark.writers_generation();

        // Probing through an already open descriptor raises no event.
        let mut writers = probe.map_or(Writers::Unknown, |probe| self.probe_with_reader(probe.as_fd()));
        let asked = probe.is_some()
            || with_descriptor(state, &mark.key, &mut |table, inode| {
                table.with_reader(inode, &mut |file| writers = self.probe_with_reader(file))
            });

        if !asked {
            if pid == Pid::NONE && !mark.may_probe() {
                return;
            }
            let mut probe = None;
            let mut test = |file: BorrowedFd<'_>| (writers, probe) = self.writers_of(mark, file);
            with_descriptor(state, &mark.key, &mut |table, inode| {
                table.with_descriptor(inode, &mut test)
                    || find_by_name(table, inode, &mark.key)
                        .map(|file| test(file.as_fd()))
                        .is_some()
            });
            state.probes.extend(probe.map(|probe| (mark.key.clone(), probe)));
        }
        mark.set_writers(writers, doubts);
    }

    /// Checks again whether all guests may search a directory whose attributes have changed. The answer
    /// determines whether nodes may cache the directory's entries.
    fn recheck_search(&self, state: &mut State, mark: &Arc<Mark>) {
        let before = mark.search();
        mark.invalidate_search();
        let doubts = mark.search_generation();
        // Without a descriptor, the next lookup decides.
        let mut search = Search::Unknown;
        with_descriptor(state, &mark.key, &mut |table, inode| {
            table.with_descriptor(inode, &mut |file| search = self.search_of(file))
        });
        mark.set_search(search, doubts);
        if before == Search::All && search != Search::All {
            // Notify even the session that made the change: cached entries are no longer valid for all
            // guests.
            notify_watchers(state, &mark.key, None, |inode| Change::Attributes { inode });
        }
    }

    /// Determines whether any process at home has `file` open for writing. `file` may be any kind of
    /// descriptor, including `O_PATH`. Also returns the descriptor for `State::probes`, if any.
    fn writers_of(&self, mark: &Mark, file: BorrowedFd<'_>) -> (Writers, Option<OwnedFd>) {
        if !mark.can_lease {
            return (foreign_files::writers(file), None);
        }
        match open_for_probe(file) {
            Ok(open) => (
                self.probe_with_reader(open.as_fd()),
                mark.key.inotify_watch().map(|_| open),
            ),
            Err(errno) => (assume_writers(errno), None),
        }
    }

    /// Determines whether a file is open for writing, using an existing read-only descriptor.
    fn probe_with_reader(&self, open: BorrowedFd<'_>) -> Writers {
        match self.has_no_writers(open, false) {
            Ok(true) => Writers::None,
            Ok(false) => Writers::Some,
            Err(Errno::ACCESS) => foreign_files::writers(open),
            Err(errno) => assume_writers(errno),
        }
    }

    fn has_no_writers(&self, file: BorrowedFd<'_>, writable: bool) -> rustix::io::Result<bool> {
        let _probing = self.probing.read();
        // Concurrent probes on one descriptor would release each other's lease.
        let _asking = self.probe_lock.lock();
        sys::has_no_writers(file, writable)
    }

    /// Determines whether all guests have search permission on a directory.
    fn search_of(&self, directory: BorrowedFd<'_>) -> Search {
        let path = proc_path(directory);
        let all = if self.root {
            rustix::fs::statx(directory, c"", rustix::fs::AtFlags::EMPTY_PATH, StatxFlags::MODE)
                .is_ok_and(|stat| stat.stx_mode & 0o111 == 0o111)
                && matches!(
                    rustix::fs::getxattr_query(&*path, c"system.posix_acl_access"),
                    Err(Errno::NODATA | Errno::OPNOTSUPP)
                )
        } else {
            // All guests run as the agent's user.
            let flags = rustix::fs::AtFlags::EACCESS;
            rustix::fs::accessat(rustix::fs::CWD, &*path, rustix::fs::Access::EXEC_OK, flags).is_ok()
        };
        if all { Search::All } else { Search::Some }
    }
}

/// Returns true if another process may be changing the watched file through `mmap`. Such writes raise no
/// fanotify event.
fn may_have_writers(mark: &Mark) -> bool {
    !mark.directory && mark.writers() != Writers::None
}

/// Returns an `O_PATH` descriptor of the file that `key` identifies, if it still has the name under which `table`
/// knows it. An inotify watch identifies no file.
fn find_by_name(table: &dyn InodeAccess, inode: u64, key: &Key) -> Option<OwnedFd> {
    let file = key
        .inotify_watch()
        .is_none()
        .then(|| table.open_last_name(inode))??;
    key.identifies(file.as_fd()).then_some(file)
}

fn open_for_probe(file: BorrowedFd<'_>) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    crate::files::lock_memory::open_unleased(file, flags)
}

fn assume_writers(errno: Errno) -> Writers {
    tracing::debug!("not cached: cannot test for writers: {errno}");
    Writers::Some
}

/// Returns true if a directory is case-insensitive, or if the test fails. Also returns the open directory
/// if it is encrypted.
fn folds_case(directory: BorrowedFd<'_>) -> (bool, Option<OwnedFd>) {
    /// `FS_ENCRYPT_FL`.
    const ENCRYPTED: u32 = 0x800;

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = rustix::fs::open(&*proc_path(directory), flags, Mode::empty());
    match open.and_then(|open| Ok((rustix::fs::ioctl_getflags(&open)?.bits(), open))) {
        Ok((flags, open)) => (flags & CASEFOLD != 0, (flags & ENCRYPTED != 0).then_some(open)),
        // The file system has no such flags.
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) => (false, None),
        Err(_) => (true, None),
    }
}

/// Returns whether process `pid` is an instance of the agent, judging by its name.
fn is_agent(pid: Pid) -> bool {
    pid != Pid::NONE && std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"afield-agent\n")
}

/// Returns the connection IDs of the nodes that may have caused the pending fanotify events. These are the
/// nodes for which home is modifying or has modified files. If `forget` is set, later calls ignore the
/// modifications completed so far.
fn authors(state: &State, forget: bool) -> HashSet<u32> {
    let may_have = |listener: &Listener| {
        // `ChangeGuard` sets `done` before it decrements `active`. Read them in the opposite order, so that
        // a request that ends in between shows in at least one.
        let is_active = listener.author.active.load(Ordering::SeqCst) > 0;
        let done = match forget {
            true => listener.author.done.swap(false, Ordering::SeqCst),
            false => listener.author.done.load(Ordering::SeqCst),
        };
        is_active || done
    };
    let all = state.listeners.iter();
    all.filter(|(_, listener)| may_have(listener))
        .map(|(session, _)| *session)
        .collect()
}

fn authors_now(state: &State) -> HashSet<u32> {
    authors(state, false)
}

/// Queues a cache invalidation for every node that caches the inode `key`. Skips `author`, the node that made
/// the change, since its cache is already current. The author is still notified if it knows the file under
/// several FUSE inode IDs.
fn notify_watchers<'a>(
    state: &mut State,
    key: &Key,
    author: Option<u32>,
    change: impl Fn(u64) -> Change<'a>,
) {
    let State {
        records, listeners, ..
    } = state;
    let Some(record) = records.get(key) else {
        return;
    };

    for watcher in &record.watchers {
        let of_author = Some(watcher.session) == author;
        let alone = || {
            let same = |other: &&Watcher| other.session == watcher.session;
            record.watchers.iter().filter(same).count() == 1
        };
        if of_author && alone() {
            continue;
        }
        let Some(listener) = listeners.get_mut(&watcher.session) else {
            continue;
        };
        listener.report(change(watcher.inode));
    }
}

/// Invalidates a removed subdirectory that the event does not identify. Unlike a file, it raises no event of its
/// own while it is open.
fn notify_removed(state: &mut State, directory: &Key, name: &[u8]) {
    for watcher in state
        .records
        .get(directory)
        .into_iter()
        .flat_map(|record| &record.watchers)
    {
        if let Some(listener) = state.listeners.get_mut(&watcher.session)
            && let Some(table) = listener.inodes.upgrade()
            && let Some(inode) = table.open_child(watcher.inode, name)
        {
            listener.report(Change::Attributes { inode });
        }
    }
}

/// Lets the callback `ask` search for an open descriptor of the file identified by `key`. Returns true as
/// soon as `ask` does.
///
/// Home has an inode table for each node that watches the file. `ask` is called with each table and the
/// file's ID in that table.
fn with_descriptor(state: &State, key: &Key, ask: &mut dyn FnMut(&dyn InodeAccess, u64) -> bool) -> bool {
    let Some(record) = state.records.get(key) else {
        return false;
    };
    record.watchers.iter().any(|watcher| {
        let listener = state.listeners.get(&watcher.session);
        let table = listener.and_then(|listener| listener.inodes.upgrade());
        table.is_some_and(|table| ask(&*table, watcher.inode))
    })
}

impl Coherence {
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

/// Main loop of the thread that sends file cache invalidations to idle nodes.
fn watch(ready: &OwnedFd, mounts: &File, coherence: &Weak<Coherence>) {
    let mut left = false;
    let mut pause = PAUSE;

    loop {
        let begun = Instant::now();
        let mut polls = [
            PollFd::new(ready, PollFlags::IN),
            PollFd::new(mounts, PollFlags::PRI),
        ];
        let limit = if left { PAUSE } else { IDLE_POLL_INTERVAL };
        let limit = Timespec {
            tv_sec: limit.as_secs() as i64,
            tv_nsec: limit.subsec_nanos().into(),
        };
        // The result is irrelevant: all sources are checked below, even after `EINTR`.
        let _ = poll(&mut polls, Some(&limit));
        let Some(coherence) = coherence.upgrade() else {
            return;
        };
        let is_busy;
        let tellers: Vec<Notifier> = {
            let mut state = coherence.lock();
            coherence.drain(&mut state);
            is_busy = state.sources.is_busy();
            left = state.sources.has_backlog();
            let all = state.listeners.values();
            all.filter(|listener| listener.has_news())
                .filter_map(|listener| listener.notifier.clone())
                .collect()
        };
        left |= !tellers.is_empty();
        tellers.iter().for_each(|tell| tell());
        drop((tellers, coherence));
        pause = match left || is_busy || begun.elapsed() > PAUSE_MAX {
            true => PAUSE,
            false => (pause * 2).min(PAUSE_MAX),
        };
        std::thread::sleep(pause);
    }
}
