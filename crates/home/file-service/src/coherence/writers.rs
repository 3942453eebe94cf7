//! Tests whether other processes have a file open for writing.
//!
//! A store to a shared mapping raises no event. A file's contents and attributes are therefore
//! cacheable only while no other process has it open for writing. Home probes for writers by briefly taking a
//! lease (`F_SETLEASE`), and probes again on each open event. Opens of other users' files, which allow no lease, are
//! not watched. Probes that must open the file are rate-limited, because they raise open events for other afield daemons.
//! A search at home opens many files of which the agent has no descriptor. It finds those by name, so that they stay cached.
//!
//! A probe takes a read lease, which no reader notices. That cannot tell a guest's writer from another, so home probes before it opens a
//! file for a guest to write. If another process opens the file after that, it stays uncached until the guests have closed it. A write
//! lease could tell, but would make a reader's `open` with `O_NONBLOCK` fail, such as tar's. It is taken only once, when a process moves.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_link::invalidation::Change;
use afield_linux::Pid;
use afield_linux::file_systems::{FileSystemType, Property};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::event::Key;
use super::inode_access::{find_by_name, with_descriptor};
use super::listener::notify_watchers;
use super::{Coherence, Mark, State, Subscription, Writers, foreign_files, sys};

/// Maximum number of descriptors in `State::probes` before the events are read.
const PROBES_OPEN_MAX: usize = 16;

/// Number of tests for writers after which the kernel's queues are emptied. A search opens files faster than home
/// tests them.
const PROBES_PER_READ: usize = 256;

/// Maps recently opened files to the pids that opened them.
pub(super) type Opened = HashMap<Key, HashSet<Pid>>;

impl Coherence {
    /// Tests whether files with recent fanotify open events are now open for writing, and if so invalidates
    /// their cached contents. Each file is tested once, however often it was opened.
    pub(super) fn probe_opened_files(
        &self,
        state: &mut State,
        opened: Opened,
        probes: &HashMap<Key, OwnedFd>,
    ) {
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
        let mut writers = probe.map_or(Writers::Unknown, |probe| {
            self.probe_with_reader(mark, probe.as_fd())
        });
        let asked = probe.is_some()
            || with_descriptor(state, &mark.key, &mut |table, inode| {
                table.with_reader(inode, &mut |file| writers = self.probe_with_reader(mark, file))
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

    /// Determines whether any process at home has `file` open for writing. `file` may be any kind of
    /// descriptor, including `O_PATH`. Also returns the descriptor for `State::probes`, if any.
    fn writers_of(&self, mark: &Mark, file: BorrowedFd<'_>) -> (Writers, Option<OwnedFd>) {
        if !mark.can_lease {
            return (foreign_files::writers(file), None);
        }
        match open_for_probe(file) {
            Ok(open) => (
                self.probe_with_reader(mark, open.as_fd()),
                mark.key.inotify_watch().map(|_| open),
            ),
            Err(errno) => (assume_writers(errno), None),
        }
    }

    /// Determines whether a file is open for writing, using an existing read-only descriptor.
    fn probe_with_reader(&self, mark: &Mark, open: BorrowedFd<'_>) -> Writers {
        match self.has_no_writers(open, false) {
            Ok(true) => Writers::None,
            Ok(false) => Writers::Some,
            Err(Errno::ACCESS) => foreign_files::writers(open),
            Err(errno) => {
                mark.lacks_leases.store(errno == Errno::INVAL, Ordering::Relaxed);
                assume_writers(errno)
            }
        }
    }

    fn has_no_writers(&self, file: BorrowedFd<'_>, writable: bool) -> rustix::io::Result<bool> {
        let _probing = self.probing.read();
        // Concurrent probes on one descriptor would release each other's lease.
        let _asking = self.probe_lock.lock();
        sys::has_no_writers(file, writable)
    }
}

impl Subscription {
    /// Tests whether other processes have a watched file open for writing, given its `O_PATH` descriptor. The
    /// result is cached until a fanotify event invalidates it.
    pub fn probe_writers(&self, mark: &Mark, file: BorrowedFd<'_>) -> Writers {
        if mark.is_throttled() {
            return mark.writers();
        }
        if mark.key.inotify_watch().is_none() {
            return self.resolve_writers(mark, || self.coherence.writers_of(mark, file).0);
        }

        // The lock keeps the probe's own event queued until its descriptor is recorded.
        let mut state = self.coherence.lock();
        if state.probes.len() >= PROBES_OPEN_MAX {
            self.coherence.drain(&mut state);
        }
        if mark.writers() == Writers::Unknown {
            let (writers, probe) = self.coherence.writers_of(mark, file);
            mark.set_writers(writers, mark.writers_generation());
            state.probes.extend(probe.map(|probe| (mark.key.clone(), probe)));
        }
        mark.writers()
    }

    fn resolve_writers(&self, mark: &Mark, ask: impl FnOnce() -> Writers) -> Writers {
        let known = mark.writers();
        if known != Writers::Unknown {
            return known;
        }
        let doubts = mark.writers_generation();
        let writers = ask();
        self.set_writers(mark, writers, doubts);
        mark.writers()
    }

    /// Tests whether other processes have a watched file open for writing, unless the answer is cached.
    /// `file` is already open read-only, so the test raises no fanotify event.
    pub fn probe_via_reader(&self, mark: &Mark, file: BorrowedFd<'_>) -> Writers {
        self.resolve_writers(mark, || self.coherence.probe_with_reader(mark, file))
    }

    /// Like [`probe_writers`](Self::probe_writers), just before home opens the file for a guest to write.
    pub fn probe_before_writing(&self, mark: &Mark, file: BorrowedFd<'_>) {
        // The last writer may have been a guest too.
        if mark.has_known_writer() {
            self.coherence.drain(&mut self.coherence.lock());
        }
        self.probe_writers(mark, file);
    }

    /// Returns whether any process other than this node's guests may be writing to a file. `file` is the
    /// descriptor through which home writes for those guests.
    ///
    /// Only a lasting lease for their locks adds to what is known.
    pub fn writers_beside(&self, mark: &Mark, file: BorrowedFd<'_>) -> Writers {
        let doubts = mark.writers_generation();
        if mark.writers() != Writers::None && crate::files::lock_memory::unless_leased(file, || ()).is_none()
        {
            self.set_writers(mark, Writers::None, doubts);
        }
        mark.writers()
    }

    /// Tests whether `file`, which a process has brought along in a move, is the file's only open description.
    ///
    /// Nothing but a write lease can tell. Another process's `open` with `O_NONBLOCK` fails in the microseconds for which that is held.
    pub fn probe_moved_writer(&self, mark: &Mark, file: BorrowedFd<'_>) {
        let doubts = mark.writers_generation();
        if mark.writers() != Writers::None && self.coherence.has_no_writers(file, true) == Ok(true) {
            self.set_writers(mark, Writers::None, doubts);
        }
    }

    /// Records that a file which home has just created has no other writers. A process that
    /// has opened it in the microseconds since then goes unnoticed until it calls `write` or closes the file.
    pub fn note_creation(&self, mark: &Mark) {
        if mark.can_lease && mark.writers() == Writers::Unknown {
            self.set_writers(mark, Writers::None, 0);
        }
    }

    /// Records that a file may have gained a writer without being opened, and invalidates it on all nodes.
    pub(crate) fn suspect_writers(&self, mark: &Mark) {
        let mut state = self.coherence.lock();
        mark.invalidate_writers();
        notify_watchers(&mut state, &mark.key, None, |inode| Change::Contents { inode });
    }

    fn set_writers(&self, mark: &Mark, writers: Writers, doubts: u64) {
        let _state = self.coherence.lock();
        mark.set_writers(writers, doubts);
    }

    /// Runs `work` while keeping home from probing files with `F_SETLEASE`. Home briefly takes such a lease
    /// to learn whether a file is open for writing. The lease could make a non-blocking `open` in `work` fail
    /// with `EAGAIN`.
    pub fn without_probes<T>(&self, work: impl FnOnce() -> T) -> T {
        let _alone = self.coherence.probing.write();
        work()
    }
}

/// Tests a regular file for writers with a lease. Returns `None` if no lease is available.
pub(crate) fn has_writer(session: Option<&Subscription>, file: BorrowedFd<'_>) -> Option<bool> {
    if FileSystemType::of(file).ok()?.has(Property::DelegatedLeases) {
        return None;
    }
    let open = open_for_probe(file).ok()?;
    Some(!has_no_writers(session, open.as_fd(), false).ok()?)
}

/// Tests an open file for writers with a lease. If the file `is_writable`, any other open file counts as a writer, and the
/// lease disturbs readers.
pub(crate) fn has_no_writers(
    session: Option<&Subscription>,
    file: BorrowedFd<'_>,
    is_writable: bool,
) -> rustix::io::Result<bool> {
    match session {
        Some(session) => session.coherence.has_no_writers(file, is_writable),
        None => {
            sys::ignore_lease_signals();
            sys::has_no_writers(file, is_writable)
        }
    }
}

/// Returns whether the file system of `directory` is known to have no leases. Only a regular file can show that.
pub(super) fn lacks_leases(directory: &Path) -> bool {
    let open = |path: &Path, flags| rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::RUSR).ok();
    let probe = |file: OwnedFd| match has_no_writers(None, file.as_fd(), false) {
        // It belongs to another user.
        Err(Errno::ACCESS) => None,
        result => Some(result == Err(Errno::INVAL)),
    };

    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    files
        .find_map(|file| probe(open(&file.path(), OFlags::NONBLOCK | OFlags::NOFOLLOW)?))
        // Watchers of the directory see this one.
        .or_else(|| probe(open(directory, OFlags::TMPFILE | OFlags::WRONLY)?))
        .unwrap_or(false)
}

/// Returns true if another process may be changing the watched file through `mmap`. Such writes raise no
/// fanotify event.
pub(super) fn may_have_writers(mark: &Mark) -> bool {
    !mark.directory && mark.writers() != Writers::None
}

fn open_for_probe(file: BorrowedFd<'_>) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    crate::files::lock_memory::open_unleased(file, flags)
}

fn assume_writers(errno: Errno) -> Writers {
    tracing::debug!("not cached: cannot test for writers: {errno}");
    Writers::Some
}

/// Returns whether process `pid` is an instance of the agent, judging by its name.
fn is_agent(pid: Pid) -> bool {
    pid != Pid::NONE && std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"afield-agent\n")
}
