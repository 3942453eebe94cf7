//! Keeps one node's file cache coherent by watching inodes and delivering invalidations.

use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_link::deferred::Delegation;
use afield_link::invalidation::{self, Change, FreshAttributes};
use afield_link::piggyback::{Piggyback, PiggybackFrames};
use rustix::io::Errno;

use super::authors::{ChangeGuard, WriteActivity};
use super::directories::folds_case;
use super::event::{DIRECTORY_MASK, FILE_MASK, Key, LINK_MASK};
use super::listener::{Listener, notify_watchers};
use super::log::NextSequence;
use super::{
    Candidate, Coherence, Delegations, FileSystem, InodeAccess, Mark, Record, State, WatchError, Watcher,
    Writers,
};
use crate::files::PathDescriptor;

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
pub(super) const HOT_GRACE_PERIOD: Duration = Duration::from_secs(1);

impl Coherence {
    /// Subscribes a node to invalidations of its file cache. `table` is home's inode table for that node.
    pub fn join(self: &Arc<Self>, table: Weak<dyn InodeAccess>) -> Subscription {
        let (end, author) = <(Arc<NextSequence>, Arc<WriteActivity>)>::default();
        let mut state = self.lock();
        let number = state.session_next;
        state.session_next += 1;

        let listener = Listener::new(table, Arc::clone(&end), Arc::clone(&author));
        state.listeners.insert(number, listener);
        Subscription {
            holder: Delegations::new(self, number),
            coherence: Arc::clone(self),
            number,
            end,
            author,
            mixed_credentials: AtomicBool::new(false),
        }
    }
}

/// A node's subscription to changes in the files that it caches. Dropping this value unsubscribes.
#[derive(Debug)]
pub struct Subscription {
    /// The node's delegations.
    pub holder: Arc<Delegations>,
    pub(super) coherence: Arc<Coherence>,
    pub(super) number: u32,
    end: Arc<NextSequence>,
    author: Arc<WriteActivity>,
    /// Whether the guests on this node may have different credentials from each other.
    mixed_credentials: AtomicBool,
}

/// A position in a node's log of changes to home's files, taken when a FUSE request starts. Changes logged
/// after it may have raced with that request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition(u64);

impl Subscription {
    /// Returns the current position in the log of file changes. Call before executing a request, to detect
    /// changes that race with it.
    pub fn begin(&self) -> LogPosition {
        LogPosition(self.end.get())
    }

    /// Calls `visit` for the logged changes after `position`, and returns the current position.
    pub(crate) fn changes_since(&self, position: LogPosition, visit: impl FnMut(Change<'_>)) -> LogPosition {
        let mut state = self.coherence.lock();
        self.coherence.drain(&mut state);
        if let Some(listener) = state.listeners.get(&self.number) {
            listener
                .log
                .changes(&self.end, position.0)
                .map(|(change, _)| change)
                .for_each(visit);
        }
        self.begin()
    }

    /// Calls `visit` for the changes from a [stamp's](invalidation::Stamp) `position` on and their times, latest first.
    /// Entries that the log has dropped count as a change to everything at time 0.
    pub(crate) fn history(&self, position: u64, mut visit: impl FnMut(Change<'_>, u64)) {
        let mut state = self.coherence.lock();
        self.coherence.drain(&mut state);

        let mut first = self.end.get();
        let listener = state.listeners.get(&self.number);
        for (change, time_ms) in listener.iter().flat_map(|it| it.log.changes(&self.end, position)) {
            visit(change, time_ms);
            first -= 1;
        }
        if first > position {
            visit(Change::Everything, 0);
        }
    }

    /// Returns a guard to hold while executing a node's request that may modify files, so that the resulting
    /// fanotify events can be attributed to that node.
    pub fn changing(&self) -> ChangeGuard<'_> {
        self.author.begin()
    }

    /// Returns whether home is executing a change for any other node.
    pub(crate) fn are_others_changing(&self) -> bool {
        let state = self.coherence.lock();
        let mut others = state
            .listeners
            .iter()
            .filter(|(number, _)| **number != self.number);
        others.any(|(_, listener)| listener.author.is_active())
    }

    /// Returns whether any other node may hold a file.
    pub(crate) fn has_others(&self) -> bool {
        self.coherence.lock().listeners.len() > 1
    }

    /// Appends to `payload` the cache invalidations that must directly follow a FUSE reply. They cover
    /// changes since `begun`, the start of the FUSE request, which may have made the reply stale.
    ///
    /// If the reply carries cacheable data of a file that another process may be writing, pass the file's
    /// inode ID as `hot`. Home then lets the node cache that data only briefly.
    pub fn trailer(&self, begun: LogPosition, hot: Option<u64>, payload: &mut Vec<u8>) {
        if hot.is_none() && self.end.get() == begun.0 {
            return;
        }
        let mut state = self.coherence.lock();
        let Some(listener) = state.listeners.get_mut(&self.number) else {
            return;
        };
        // Skip the hot-file invalidations that were just sent; they are repeated before the next message.
        let until = listener.hot_from;
        let start = payload.len();
        listener.log.between(&listener.end, begun.0, until, payload);
        append_current_attributes(&listener.inodes, payload, start);
        if let Some(inode) = hot {
            listener.hot.entry(inode).or_insert_with(Instant::now);
        }
    }

    /// Runs `change`, and keeps its events from being attributed to a node, which would then not be notified.
    pub fn change_for_nobody<T>(&self, change: impl FnOnce() -> T) -> T {
        self.coherence.lock().outsiders += 1;
        let result = change();

        let mut state = self.coherence.lock();
        self.coherence.drain(&mut state);
        state.outsiders -= 1;
        result
    }

    /// Invalidates a watched inode's cached attributes on all nodes.
    pub fn invalidate_attributes(&self, mark: &Mark) {
        let mut state = self.coherence.lock();
        notify_watchers(&mut state, &mark.key, None, |inode| Change::Attributes { inode });
    }

    /// Sends the file cache invalidation `change` to another node. The recipient is the node whose inode
    /// table is `inodes`.
    pub fn notify_other(&self, inodes: &dyn InodeAccess, change: Change<'_>) {
        let mut state = self.coherence.lock();
        let mut listeners = state.listeners.values_mut();
        let Some(listener) = listeners.find(|listener| std::ptr::addr_eq(listener.inodes.as_ptr(), inodes))
        else {
            return;
        };
        listener.log.push(&listener.end, change);
        let notifier = listener.notifier.clone();
        drop(state);
        if let Some(notify) = notifier {
            notify();
        }
    }

    /// Returns a counter that advances whenever home's mount table changes or all nodes' file caches are
    /// invalidated entirely.
    pub fn resets(&self) -> u64 {
        self.coherence.resets.load(Ordering::SeqCst)
    }

    /// Returns the current value of a counter that advances with each new fanotify mark. Call before reading
    /// an inode. Later, pass the value to [`is_active_since`](Mark::is_active_since) to check that fanotify
    /// already watched the inode during the read.
    pub fn stamp(&self) -> u64 {
        self.coherence.stamp.load(Ordering::SeqCst)
    }

    /// Starts watching the inode with FUSE ID `inode` through `file`, its `O_PATH` descriptor. From then on,
    /// changes to the inode invalidate the node's cache of it.
    pub fn watch(
        &self,
        inode: u64,
        kind: u32,
        on: FileSystem,
        file: BorrowedFd<'_>,
    ) -> Result<Arc<Mark>, WatchError> {
        on.check_watchable()?;
        if on.is_shared() && !self.coherence.watches_shared.load(Ordering::Acquire) {
            return Err(WatchError::Disabled);
        }
        let askable = self.coherence.root
            || rustix::fs::fstat(file).is_ok_and(|stat| stat.st_uid == rustix::process::geteuid().as_raw());
        let mask = match kind {
            libc::S_IFDIR => DIRECTORY_MASK,
            // An open matters only if a lease can then test for writers. Every native program opens system files.
            libc::S_IFREG if on.is_shared() || !askable => FILE_MASK & !libc::FAN_OPEN,
            libc::S_IFREG => FILE_MASK,
            libc::S_IFLNK => LINK_MASK,
            _ => return Err(WatchError::Unreported),
        };

        let directory = kind == libc::S_IFDIR;
        let (folds, encrypted) = match directory && !on.is_shared() {
            true => folds_case(file),
            false => (false, None),
        };

        let coherence = &*self.coherence;
        let mut state = coherence.lock();
        if let Some(directory) = encrypted {
            let log = |errno: &Errno| tracing::debug!(inode, "not cached: cannot follow its key: {errno}");
            if state.keys.add(&directory).inspect_err(log) != Ok(true) {
                return Err(WatchError::Locked);
            }
        }
        let key = match state.sources.add(on, mask, file) {
            Err(Errno::NOSPC | Errno::NOMEM)
                if state.records.len() >= RESET_MARKS_MIN
                    || state.reset.is_none_or(|last| last.elapsed() > RESET_INTERVAL) =>
            {
                tracing::warn!("dropping all file caches: {}", WatchError::Refused(Errno::NOSPC));
                state.reset = Some(Instant::now());
                coherence.reset(&mut state);
                state.sources.add(on, mask, file)?
            }
            marked => marked?,
        };

        Ok(self.join_record(&mut state, key, inode, |key, number| {
            let mark = Mark::new(key, directory, folds, askable, number);
            if on.is_shared() {
                // Leases say nothing about other clients. Stores to a mapping show in the attributes, which are polled.
                mark.set_writers(Writers::None, mark.writers_generation());
            }
            (mark, on.is_loose())
        }))
    }

    /// Like [`watch`](Self::watch) for a file of `/sys` or `/proc`. A failure may be temporary.
    pub fn watch_kernel_file(
        &self,
        inode: u64,
        format: u32,
        candidate: Candidate,
        file: BorrowedFd<'_>,
    ) -> std::io::Result<Arc<Mark>> {
        let (kind, is_directory) = (candidate.kind, format == libc::S_IFDIR);
        let mask = if is_directory {
            DIRECTORY_MASK
        } else {
            LINK_MASK | libc::FAN_MODIFY
        };

        let state = &mut *self.coherence.lock();
        let key = match candidate.is_in_proc {
            true => Key::of_silent(file)?,
            false => state.sources.add(FileSystem::Local, mask, file)?,
        };
        if !state.records.contains_key(&key) {
            let added = state.digests.add(&key, candidate, &state.sources);
            added.inspect_err(|_| state.sources.remove(&key, Some(file)))?;
        }

        Ok(self.join_record(state, key, inode, |key, number| {
            let mut mark = Mark::new(key, is_directory, false, false, number);
            mark.kernel_file = Some(kind);
            mark.set_writers(Writers::None, mark.writers_generation());
            (mark, false)
        }))
    }

    /// Adds `inode` to the watchers of `key`. For the first one, `new` returns the mark and [`Record::may_fold_case`].
    fn join_record(
        &self,
        state: &mut State,
        key: Key,
        inode: u64,
        new: impl FnOnce(Key, u64) -> (Mark, bool),
    ) -> Arc<Mark> {
        debug_assert!(
            state.listeners.contains_key(&self.number),
            "a node caches a file without a log for its changes"
        );

        let record = state.records.entry(key).or_insert_with_key(|key| {
            self.coherence.marks.fetch_add(1, Ordering::SeqCst);
            let (mark, may_fold_case) = new(key.clone(), self.coherence.stamp.fetch_add(1, Ordering::SeqCst));
            Record {
                mark: Arc::new(mark),
                watchers: Vec::new(),
                may_fold_case,
            }
        });

        let watcher = Watcher {
            session: self.number,
            inode,
        };
        if !record.watchers.contains(&watcher) {
            record.watchers.push(watcher);
        }
        Arc::clone(&record.mark)
    }

    /// Stops watching an inode that the node no longer caches.
    pub fn unwatch(&self, inode: u64, mark: &Mark, file: Option<BorrowedFd<'_>>) {
        let mut state = self.coherence.lock();
        if let Some(listener) = state.listeners.get_mut(&self.number) {
            listener.hot.remove(&inode);
            listener.writable_directories.forget(inode);
            listener.unseen.forget(inode);
        }
        let watcher = Watcher {
            session: self.number,
            inode,
        };
        self.coherence.remove_watcher(&mut state, watcher, mark, file);
    }

    /// Lets the node cache write permission on a watched directory until the directory becomes immutable
    /// (`chattr +i`). Returns false if the directory is already immutable.
    pub fn track_writable(&self, inode: u64, directory: Arc<PathDescriptor>) -> bool {
        let mut state = self.coherence.lock();
        let Some(listener) = state.listeners.get_mut(&self.number) else {
            return false;
        };
        if let Some(inode) = listener.writable_directories.add(inode, directory) {
            listener.log.push(&listener.end, Change::Attributes { inode });
        }
        listener.writable_directories.has(inode)
    }

    /// Returns whether file permissions may differ between the guests on this node.
    pub fn has_mixed_credentials(&self) -> bool {
        self.mixed_credentials.load(Ordering::SeqCst)
    }

    /// Records that the guests on this node may no longer all have the same credentials.
    pub fn set_mixed_credentials(&self) {
        if self.coherence.root && !self.mixed_credentials.swap(true, Ordering::SeqCst) {
            let mut state = self.coherence.lock();
            if let Some(listener) = state.listeners.get_mut(&self.number) {
                listener.log.push(&listener.end, Change::Everything);
            }
        }
    }

    /// Sets the callback that sends pending file cache invalidations to this node. The callback must not
    /// block, because it runs on the thread that reads fanotify events.
    pub fn set_notifier(&self, teller: impl Fn() + Send + Sync + 'static) {
        if let Some(listener) = self.coherence.lock().listeners.get_mut(&self.number) {
            listener.notifier = Some(Arc::new(teller));
        }
    }

    /// Holds invalidations back until the next frame, and stops polling the writable directories. Returns the IDs of those, which
    /// must be [tracked](Self::track_writable) again or invalidated before a guest starts.
    pub(crate) fn rest(&self) -> Vec<u64> {
        let mut state = self.coherence.lock();
        let Some(listener) = state.listeners.get_mut(&self.number) else {
            return Vec::new();
        };
        listener.is_resting = true;
        listener.writable_directories.take_all()
    }

    pub(crate) fn wake(&self) {
        if let Some(listener) = self.coherence.lock().listeners.get_mut(&self.number) {
            listener.is_resting = false;
        }
    }

    /// Returns a hook that sends pending file cache invalidations to the node. The connection calls the hook
    /// before sending each frame, so that the invalidations arrive first.
    pub fn piggyback(&self) -> Arc<dyn Piggyback> {
        Arc::new(InvalidationSource {
            coherence: Arc::clone(&self.coherence),
            session: self.number,
        })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.holder.take_back();
        // Its notifier may be the last owner of the link, and so must be dropped after the lock.
        let _listener = self.coherence.lock().listeners.remove(&self.number);
        let mut state = self.coherence.lock();
        if state.listeners.is_empty() {
            self.coherence.reset(&mut state);
            return;
        }
        // Unused fanotify marks remain until the mark limit is reached; their events are ignored.
        let mut gone = 0;
        let state = &mut *state;
        state.records.retain(|key, record| {
            record.watchers.retain(|watcher| watcher.session != self.number);
            let stays = !record.watchers.is_empty();
            if !stays {
                record.mark.end();
                state.sources.remove(key, None);
                state.digests.remove(key);
                gone += 1;
            }
            stays
        });
        self.coherence.marks.fetch_sub(gone, Ordering::SeqCst);
    }
}

/// The hook that home calls before sending a frame to a node, to send that node's pending file cache
/// invalidations first.
#[derive(Debug)]
struct InvalidationSource {
    coherence: Arc<Coherence>,
    session: u32,
}

impl Piggyback for InvalidationSource {
    fn piggyback(&self, about: Option<u64>, news: &mut PiggybackFrames) {
        let mut state = self.coherence.lock();
        self.coherence.drain(&mut state);
        let Some(listener) = state.listeners.get_mut(&self.session) else {
            return;
        };

        listener.hot_from = listener.end.get();
        // More data of the same file must not invalidate earlier data, or a mapping that needs several pages
        // would livelock. Data of other files invalidates only after a delay.
        let is_reported = |inode: u64, since: Instant| match about {
            Some(about) => inode != about && since.elapsed() > HOT_GRACE_PERIOD,
            None => true,
        };
        for (inode, _) in listener
            .hot
            .extract_if(|inode, since| is_reported(*inode, *since))
        {
            listener.log.push(&listener.end, Change::Contents { inode });
        }

        for inode in listener.writable_directories.take_immutable() {
            listener.log.push(&listener.end, Change::Attributes { inode });
        }
        if listener.log.has_pending(&listener.end) {
            let start = news.changes.len();
            listener.log.take_pending(&listener.end, &mut news.changes);
            append_current_attributes(&listener.inodes, &mut news.changes, start);
        }
        if listener.has_recall {
            listener.has_recall = invalidation::append_recall(&mut news.changes, Delegation::Files).is_err();
        }
        (listener.lock_recalls).retain(|inode| {
            invalidation::append_recall(&mut news.changes, Delegation::Locks(*inode)).is_err()
        });
        listener.unseen.append_recall(&mut news.changes);

        debug_assert!(
            !listener.log.has_pending(&listener.end),
            "a frame leaves before an invalidation"
        );
    }
}

/// Appends files' current attributes to the cache invalidations that home is about to send. Covers the files
/// invalidated in `payload[start..]`. Stops if the payload gets too large, leaving the node to fetch the
/// remaining attributes itself.
fn append_current_attributes(table: &Weak<dyn InodeAccess>, payload: &mut Vec<u8>, start: usize) {
    let (Some(table), Ok(news)) = (table.upgrade(), invalidation::decode(&payload[start..])) else {
        return;
    };

    let mut inodes: Vec<u64> = news
        .changes
        .iter()
        .filter_map(|change| match change {
            Change::Attributes { inode } | Change::Contents { inode } => Some(*inode),
            _ => None,
        })
        .collect();
    inodes.sort_unstable();
    inodes.dedup();

    for inode in inodes {
        if payload.len() > invalidation::BYTES_MAX / 2 {
            return;
        }
        if let Some(attributes) = table.current_attributes(inode) {
            // Cannot fail: the size was checked above.
            let _ = invalidation::append_fresh_attributes(payload, &FreshAttributes { inode, attributes });
        }
    }
}
