//! Caches home's file handles, so that guests can open files again without a round trip.
//!
//! Read-only opens of a cacheable file share one handle at home if their flags match. This is safe because
//! home keeps no file offset. Each open gets a node-allocated handle ([`LOCAL`]) that maps to the shared one.
//! Once a change to the file invalidates a handle, the handle is not reused, and is closed with its last user.
//!
//! Locking a file requires an unshared handle, so the cache *lends* its own to an only user. It takes the handle back
//! when that user has closed the file, and home has confirmed that no lock is left.
//!
//! The node's handle contains the shared one's *slot*, so an open and its release change only counters, and any number
//! of threads can serve them at once.
//!
//! After five seconds without use, a handle is *suspended*: home closes the file, because a process there may
//! be watching it. The node can still reuse the handle. Home keeps an `O_PATH` descriptor, so it can reopen
//! the file on the next read even if the file has been unlinked.
//!
//! That descriptor prevents unmounting, so home keeps it only on permanent mounts such as `/` and `/home`,
//! and only while it has descriptors to spare. Other idle handles are closed, and become
//! *dormant*: the node remembers in which order they were used. When a guest opens such a file again, the node
//! also reopens those that followed it, without waiting for them.
//!
//! These limits apply:
//!
//! * No unused file stays open if guests watch for reads with `inotify`.
//! * Each sandbox caches at most 65,536 handles, of which at most 4,096 are open at home.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use afield_abi::fuse::OPEN_FOR_EXECUTION;
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_linux::Limit;

/// Bit that marks a FUSE file handle as allocated by the node rather than by home.
pub const LOCAL: u64 = 1 << 63;

/// Bit that marks a handle of the node whose lowest 16 bits are a slot.
const HAS_SLOT: u64 = 1 << 62;

/// Placeholder for the handle of a file that home has not opened yet.
const PROMISED: u64 = u64::MAX;

/// Maximum number of home file handles cached for reuse.
const CACHED_HANDLES_MAX: Limit = Limit::new(1 << u16::BITS, 8);

/// Maximum number of cached files that home keeps open.
const ACTIVE_HANDLES_MAX: Limit = Limit::new(4096, 6);

/// Number of dormant files that are reopened with the first one in a period. The number grows fourfold with each
/// further miss, up to [`REOPENED_MAX`].
const REOPENED_MIN: usize = 16;
const REOPENED_MAX: Limit = Limit::new(512, 2);

/// The key of the open file cache: an inode and how it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OpenKey {
    /// The inode ID of the file or directory that a guest opens.
    pub inode: u64,
    /// The `O_*` flags with which the file is opened.
    pub flags: u32,
    /// The inode is opened as a directory.
    pub directory: bool,
}

impl OpenKey {
    /// Returns the key of an open for reading alone.
    pub fn plain(inode: u64, directory: bool) -> Self {
        Self {
            inode,
            flags: 0,
            directory,
        }
    }
}

/// A file handle for home to close, with the file's inode and open flags.
pub type HandleToClose = (u64, OpenKey);

#[derive(Debug)]
struct CachedHandle {
    way: OpenKey,
    slot: u16,
    users: AtomicU64,
    /// True if this cached file handle has been invalidated, so that later opens must not reuse it.
    ended: bool,
    /// The time at which this cached file handle was last used, counted in calls to [`OpenFileCache::trim`].
    used: AtomicU64,
    /// The position of the handle's last use among all opens.
    order: AtomicU64,
}

impl CachedHandle {
    fn is_unused(&self) -> bool {
        self.users.load(Relaxed) == 0
    }
}

#[derive(Debug, Clone, Copy)]
struct LocalHandle {
    home: u64,
    /// True if no other open file may share this file's handle at home.
    own: bool,
}

/// The result of preparing an open file for locking. A lock needs a file handle at home that no other open
/// file shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExclusiveHandle {
    /// Home's handle for the open file. No other open file shares the handle, so it can be used for locking.
    Ready(u64),
    /// Home must reopen the file with these parameters before locking it. Other open files share the current
    /// handle, so they would share the lock too.
    NeedsReopen(OpenKey),
}

/// The cached open files that home should close because no guest has used them recently.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Idle {
    /// The handles of idle files that home should close until their next use. Home may refuse to close them.
    pub to_suspend: Vec<HandleToClose>,
    /// The file handles that the node has evicted from its open-file cache. Home must be asked to close them.
    pub closings: Vec<HandleToClose>,
}

/// A cache of files that home holds open, so that guests can open them again without a round trip. Maps the
/// FUSE file handles that the node allocates to home's.
#[derive(Debug, Default)]
pub struct OpenFileCache {
    by_key: HashMap<OpenKey, u64>,
    held: HashMap<u64, CachedHandle>,
    /// The cached FUSE file handles from home, by inode. Later opens can reuse them.
    inodes: HashMap<u64, Vec<u64>>,
    /// The cached file handles that home currently keeps open. Home closes idle files temporarily, and
    /// reopens them on their next use.
    active: HashSet<u64>,
    /// The keys of `held`, by slot.
    slots: Vec<Option<u64>>,
    free_slots: Vec<u16>,
    /// The open files that have or await their own handle at home.
    local: HashMap<u64, LocalHandle>,
    /// By inode, home's handle that was lent last, unless it has been invalidated since.
    lent: HashMap<u64, u64>,
    /// The dormant files by [`CachedHandle::order`], and the reverse.
    dormant: BTreeMap<u64, OpenKey>,
    dormant_order: HashMap<OpenKey, u64>,
    /// Number of dormant files that the last miss in this period has reopened.
    reopened: usize,
    /// The value of `last` before which [`relieve`](Self::relieve) does not search again.
    next_relief: u64,
    /// The number of opens so far.
    last: AtomicU64,
    now: u64,
    /// Whether a guest watches for the opens of any file. No handle is then reopened in advance, or taken back after a lock.
    pub is_watched: bool,
}

impl OpenFileCache {
    fn find(&self, number: u64) -> Option<LocalHandle> {
        self.local.get(&number).copied().or_else(|| {
            let slot = self.slots.get(usize::from(number as u16));
            let home = (*slot.filter(|_| number & HAS_SLOT != 0)?)?;
            Some(LocalHandle { home, own: false })
        })
    }

    /// Returns whether the file has a handle that is not suspended.
    pub fn is_active(&self, way: OpenKey) -> bool {
        self.by_key
            .get(&way)
            .is_some_and(|home| self.active.contains(home))
    }

    fn lasting(&self, number: u64) -> Option<&CachedHandle> {
        if self.local.contains_key(&number) {
            return None;
        }
        self.held.get(&self.find(number)?.home).filter(|held| !held.ended)
    }

    /// Returns whether home's handle remains cached when the open file `number` is released.
    pub fn stays_open(&self, number: u64) -> bool {
        self.lasting(number).is_some()
    }

    /// Releases an open file whose handle at home [stays open](Self::stays_open).
    pub fn release_lasting(&self, number: u64) -> Option<()> {
        self.lasting(number).map(|held| self.remove_user(held))
    }

    fn remove_user(&self, held: &CachedHandle) {
        let users = held.users.fetch_sub(1, Relaxed);
        debug_assert!(users > 0, "the kernel releases each open file once");
        held.used.store(self.now, Relaxed);
    }

    /// Opens a file without contacting home, by reusing a cached open of the same inode with the same flags.
    /// Returns a new FUSE file handle, or `None` on a cache miss.
    pub fn open(&mut self, way: OpenKey) -> Option<u64> {
        // If the handle is suspended, home reopens the file on the next read.
        self.active.insert(*self.by_key.get(&way)?);
        self.open_active(way)
    }

    /// Like [`open`](Self::open), for a file that [is active](Self::is_active).
    pub fn open_active(&self, way: OpenKey) -> Option<u64> {
        let held = self.held.get(self.by_key.get(&way)?)?;
        let order = self.last.fetch_add(1, Relaxed);
        held.users.fetch_add(1, Relaxed);
        held.order.store(order, Relaxed);
        Some(LOCAL | HAS_SLOT | order << u16::BITS | u64::from(held.slot))
    }

    /// Caches `home`, a FUSE file handle from home. Later opens of the same file with the same flags can
    /// reuse the handle.
    ///
    /// Returns a node-allocated handle to give the kernel. `None` means that nothing was cached, so the
    /// kernel must be given `home` itself.
    pub fn hold(&mut self, way: OpenKey, home: u64) -> Option<u64> {
        let is_full =
            self.held.len() >= CACHED_HANDLES_MAX.get() || self.active.len() >= ACTIVE_HANDLES_MAX.get();
        if is_full || self.by_key.contains_key(&way) || self.held.contains_key(&home) {
            return None;
        }

        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as u16
        });
        self.slots[usize::from(slot)] = Some(home);

        self.remove_dormant(way);
        self.by_key.insert(way, home);
        let held = CachedHandle {
            way,
            slot,
            users: 0.into(),
            ended: false,
            used: self.now.into(),
            order: 0.into(),
        };
        self.held.insert(home, held);
        self.inodes.entry(way.inode).or_default().push(home);
        self.open(way)
    }

    /// Allocates a FUSE file handle for a file that home has yet to open. This lets the guest's `open` return
    /// at once. The handle is [bound to home's handle](Self::set_own) when home replies.
    pub fn promise(&mut self) -> u64 {
        let number = LOCAL | self.last.fetch_add(1, Relaxed);
        self.local.insert(
            number,
            LocalHandle {
                home: PROMISED,
                own: false,
            },
        );
        number
    }

    /// Returns whether home is still opening the file behind the node-allocated handle `number`. This happens
    /// when the node answers a guest's `open` without waiting for home.
    pub fn is_promised(&self, number: u64) -> bool {
        self.local
            .get(&number)
            .is_some_and(|local| local.home == PROMISED && !local.own)
    }

    /// Records that an asynchronous open has failed at home.
    pub fn fail_async_open(&mut self, number: u64) {
        if let Some(local) = self.local.get_mut(&number).filter(|local| local.home == PROMISED) {
            local.own = true;
        }
    }

    /// Translates a node-allocated file handle into home's. Returns `None` if the handle is unknown or home
    /// has not opened the file yet.
    pub fn home(&self, number: u64) -> Option<u64> {
        let local = self.find(number)?;
        (local.home != PROMISED).then_some(local.home)
    }

    /// Tries to give the open file `number` exclusive use of its file handle at home. Several open files can
    /// share one such handle, but taking a file lock requires an unshared one.
    ///
    /// Returns the handle on success. If the handle is still shared, returns the parameters for reopening the
    /// file at home.
    pub fn own(&mut self, number: u64) -> Option<ExclusiveHandle> {
        let found = self.find(number)?;
        let local = self.local.entry(number).or_insert(found);
        if local.home == PROMISED {
            return None;
        }
        if local.own {
            return Some(ExclusiveHandle::Ready(local.home));
        }
        let held = self.held.get_mut(&local.home)?;
        if held.users.load(Relaxed) > 1 {
            return Some(ExclusiveHandle::NeedsReopen(held.way));
        }
        // The only user takes over the home handle.
        let home = local.home;
        local.own = true;
        if !held.ended && held.way == OpenKey::plain(held.way.inode, false) {
            self.lent.insert(held.way.inode, home);
        }
        self.end(home);
        self.drop_held(home);
        Some(ExclusiveHandle::Ready(home))
    }

    /// Returns whether the cache wants the handle `home` of `inode` back from the open file that [owns](Self::own) it.
    pub fn is_lent(&self, inode: u64, home: u64) -> bool {
        !self.is_watched && self.lent.get(&inode) == Some(&home)
    }

    /// Caches a lent handle again if home has found that it `is_reusable`. Returns it if home must close it instead.
    pub fn take_back(&mut self, inode: u64, home: u64, is_reusable: bool) -> Option<HandleToClose> {
        let way = OpenKey::plain(inode, false);
        match self.is_lent(inode, home) && self.lent.remove(&inode).is_some() && is_reusable {
            true => self.hold_unused(way, home),
            false => Some((home, way)),
        }
    }

    /// Gives the node's open file `number` exclusive use of a newly opened handle at home, passed as `home`.
    ///
    /// Returns a handle for home to close, if any:
    ///
    /// * the new handle, if the file is already closed or already has an exclusive handle;
    /// * otherwise the file's previous handle, if that is no longer needed.
    pub fn set_own(&mut self, number: u64, home: u64, way: OpenKey) -> Option<HandleToClose> {
        let Some(local) = self.local.get_mut(&number).filter(|local| !local.own) else {
            return Some((home, way));
        };
        local.own = true;
        let before = std::mem::replace(&mut local.home, home);
        self.drop_reference(before)
    }

    fn drop_held(&mut self, home: u64) -> Option<HandleToClose> {
        let CachedHandle { way, slot, .. } = self.held.remove(&home)?;
        self.slots[usize::from(slot)] = None;
        self.free_slots.push(slot);
        self.active.remove(&home);
        if let Some(all) = self.inodes.get_mut(&way.inode) {
            all.retain(|other| *other != home);
            if all.is_empty() {
                self.inodes.remove(&way.inode);
            }
        }
        Some((home, way))
    }

    /// Records that one open file has stopped using the cached file handle `home`. Returns the handle if it
    /// should now be closed at home.
    fn drop_reference(&mut self, home: u64) -> Option<HandleToClose> {
        let held = self.held.get(&home)?;
        self.remove_user(held);
        match (held.users.load(Relaxed), held.ended) {
            (0, true) => self.drop_held(home),
            _ => None,
        }
    }

    /// Releases `number`, a node-local FUSE file handle that maps to a file handle at home.
    ///
    /// Returns:
    ///
    /// - `Err` with home's handle, if that handle was not shared. The caller must forward the FUSE `RELEASE`
    ///   to home.
    /// - `Ok(Some(..))` if home's handle was shared among open files and can now be closed.
    /// - `Ok(None)` if there is nothing to close now.
    pub fn release(&mut self, number: u64) -> Result<Option<HandleToClose>, u64> {
        match self.local.remove(&number).or_else(|| self.find(number)) {
            Some(local) if local.home == PROMISED => Ok(None),
            Some(local) if local.own => Err(local.home),
            Some(local) => Ok(self.drop_reference(local.home)),
            None => Ok(None),
        }
    }

    fn end(&mut self, home: u64) -> Option<HandleToClose> {
        let held = self.held.get_mut(&home)?;
        held.ended = true;
        if self.by_key.get(&held.way) == Some(&home) {
            self.by_key.remove(&held.way);
        }
        if !held.is_unused() {
            return None;
        }
        self.drop_held(home)
    }

    /// Stops reusing the cached file handles of `inode` for new opens. Returns the handles that no guest
    /// is using, which home can close now.
    pub fn invalidate(&mut self, inode: u64) -> Vec<HandleToClose> {
        if !self.dormant.is_empty() {
            for (flags, directory) in [(0, false), (OPEN_FOR_EXECUTION, false), (0, true)] {
                self.remove_dormant(OpenKey {
                    inode,
                    flags,
                    directory,
                });
            }
        }

        self.lent.remove(&inode);
        let all = self.inodes.get(&inode).cloned().unwrap_or_default();
        all.into_iter().filter_map(|home| self.end(home)).collect()
    }

    /// Stops reusing all currently cached file handles for new opens. Returns the handles that no guest is
    /// using, which home can close now.
    pub fn invalidate_all(&mut self) -> Vec<HandleToClose> {
        self.dormant.clear();
        self.dormant_order.clear();
        self.lent.clear();
        let mut all: Vec<u64> = self.held.keys().copied().collect();
        all.sort_unstable();
        all.into_iter().filter_map(|home| self.end(home)).collect()
    }

    /// Returns the idle file handles that home should close. They stay cached for reopening, except that a
    /// nearly full cache evicts the least recently used ones.
    ///
    /// Call this function periodically. A handle becomes idle after more than `most` periods without use, or
    /// sooner if many handles are open.
    pub fn trim(&mut self, most: u64) -> Idle {
        self.now += 1;
        self.reopened = 0;
        let now = self.now;
        let most = if self.active.len() > ACTIVE_HANDLES_MAX.get() / 2 {
            0
        } else {
            most
        };

        let is_idle =
            |held: &CachedHandle| !held.ended && held.is_unused() && now - held.used.load(Relaxed) > most;
        let idle = self
            .active
            .iter()
            .filter_map(|home| Some((*home, self.held.get(home)?)))
            .filter(|(_, held)| is_idle(held));
        let resting: Vec<HandleToClose> = idle.map(|(home, held)| (home, held.way)).collect();
        for (home, _) in &resting {
            self.active.remove(home);
        }

        let mut closings = Vec::new();
        if self.held.len() > CACHED_HANDLES_MAX.get() / 8 * 7 {
            let mut all: Vec<(u64, u64)> = self
                .held
                .iter()
                .filter(|(home, held)| held.is_unused() && !self.active.contains(home))
                .map(|(home, held)| (held.used.load(Relaxed), *home))
                .collect();
            let count = all.len().min(CACHED_HANDLES_MAX.get() / 8);
            if count > 0 {
                all.select_nth_unstable(count - 1);
                closings = all[..count]
                    .iter()
                    .filter_map(|(_, home)| self.end(*home))
                    .collect();
            }
        }

        let mut resting = resting;
        resting.sort_unstable_by_key(|(home, _)| *home);
        resting.retain(|(home, _)| self.held.contains_key(home));
        Idle {
            to_suspend: resting,
            closings,
        }
    }

    /// Evicts a file handle from the node's cache. `home` is home's ID for the handle. Called when home has
    /// refused to close the idle file and reopen it on demand.
    ///
    /// Returns the handle if no guest uses it, so that the caller can release it. `may_reopen` is true if home
    /// allows the file to become dormant.
    pub fn refused(&mut self, home: u64, may_reopen: bool) -> Option<HandleToClose> {
        if let Some(held) = self.held.get(&home).filter(|held| may_reopen && !held.ended) {
            let (way, order) = (held.way, held.order.load(Relaxed));
            if self.dormant.len() >= CACHED_HANDLES_MAX.get()
                && let Some((_, oldest)) = self.dormant.pop_first()
            {
                self.dormant_order.remove(&oldest);
            }
            self.dormant.insert(order, way);
            self.dormant_order.insert(way, order);
        }
        self.end(home)
    }

    fn remove_dormant(&mut self, way: OpenKey) -> Option<u64> {
        let order = self.dormant_order.remove(&way)?;
        self.dormant.remove(&order);
        Some(order)
    }

    /// Returns the dormant files to reopen because a guest's open of `way` has missed the cache.
    pub fn wake(&mut self, way: OpenKey) -> Vec<OpenKey> {
        let Some(order) = self.remove_dormant(way).filter(|_| !self.is_watched) else {
            return Vec::new();
        };

        self.reopened = (self.reopened * 4).max(REOPENED_MIN).min(REOPENED_MAX.get());
        // A file that is used throughout a job comes last in the order, but is needed first.
        let nearest = self
            .dormant
            .range(order..)
            .chain(self.dormant.range(..order).rev());
        let woken: Vec<OpenKey> = nearest.take(self.reopened).map(|(_, way)| *way).collect();
        for way in &woken {
            self.remove_dormant(*way);
        }
        woken
    }

    /// Caches a handle that no guest uses yet. Returns it if home must close it instead.
    pub fn hold_unused(&mut self, way: OpenKey, home: u64) -> Option<HandleToClose> {
        match self.hold(way, home) {
            Some(_) => self.drop_reference(home),
            None => Some((home, way)),
        }
    }

    /// Returns the least recently used handles to suspend at once, if home has nearly as many open as it may.
    /// A guest can open that many files within one period of [`trim`](Self::trim).
    pub fn relieve(&mut self) -> Vec<HandleToClose> {
        let last = self.last.load(Relaxed);
        if self.active.len() < ACTIVE_HANDLES_MAX.get() - 2 * REOPENED_MAX.get() || last < self.next_relief {
            return Vec::new();
        }
        self.next_relief = last + REOPENED_MAX.get() as u64 / 2;

        let active = self
            .active
            .iter()
            .filter_map(|home| Some((*home, self.held.get(home)?)));
        let unused = active.filter(|(_, held)| !held.ended && held.is_unused());
        let mut unused: Vec<_> = unused
            .map(|(home, held)| (held.order.load(Relaxed), home, held.way))
            .collect();
        unused.sort_unstable_by_key(|(order, ..)| *order);
        unused.truncate(ACTIVE_HANDLES_MAX.get() / 4);

        for (_, home, _) in &unused {
            self.active.remove(home);
        }
        unused.into_iter().map(|(_, home, way)| (home, way)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAY: OpenKey = OpenKey {
        inode: 7,
        flags: 0,
        directory: false,
    };

    #[test]
    fn cached_handle_is_reused_until_invalidated() {
        let mut opens = OpenFileCache::default();
        assert_eq!(opens.open(WAY), None);
        let first = opens.hold(WAY, 40).unwrap();
        let second = opens.open(WAY).unwrap();
        assert_ne!(first, second);
        assert_eq!((opens.home(first), opens.home(second)), (Some(40), Some(40)));
        assert_eq!(opens.open(OpenKey { flags: 1, ..WAY }), None);
        assert_eq!(opens.release(first), Ok(None));
        assert!(opens.invalidate(8).is_empty());
        assert!(opens.invalidate(7).is_empty());
        assert_eq!(opens.open(WAY), None);
        assert_eq!(opens.release(second), Ok(Some((40, WAY))));
        assert_eq!(opens.release(second), Ok(None));
        assert!(opens.held.is_empty() && opens.by_key.is_empty() && opens.local.is_empty());
    }

    #[test]
    fn threads_open_and_release_a_shared_handle_at_once() {
        let mut opens = OpenFileCache::default();
        let first = opens.hold(WAY, 40).unwrap();
        let cycle = || {
            let numbers = Vec::from_iter((0..1000).map(|_| opens.open_active(WAY).unwrap()));
            assert!(
                numbers
                    .iter()
                    .all(|number| opens.release_lasting(*number).is_some())
            );
            numbers
        };
        let numbers = std::thread::scope(|scope| {
            [(); 4]
                .map(|()| scope.spawn(cycle))
                .map(|thread| thread.join().unwrap())
        });
        assert_eq!(HashSet::from_iter(numbers.concat()).len(), 4000);

        assert!(opens.invalidate(7).is_empty() && !opens.stays_open(first));
        assert_eq!(opens.release(first), Ok(Some((40, WAY))));
    }

    #[test]
    fn a_reused_slot_does_not_affect_its_former_user() {
        let mut opens = OpenFileCache::default();
        let locked = opens.hold(WAY, 40).unwrap();
        assert_eq!(opens.own(locked), Some(ExclusiveHandle::Ready(40)));

        let later = opens.hold(WAY, 41).unwrap();
        assert_eq!(locked as u16, later as u16);
        assert!(!opens.stays_open(locked));
        assert_eq!((opens.release(locked), opens.home(later)), (Err(40), Some(41)));
    }

    #[test]
    fn a_lent_handle_returns_unless_it_is_invalid() {
        let lend = || {
            let mut opens = OpenFileCache::default();
            let locked = opens.hold(WAY, 40).unwrap();
            assert_eq!(opens.own(locked), Some(ExclusiveHandle::Ready(40)));
            assert_eq!((opens.release(locked), opens.open(WAY)), (Err(40), None));
            opens
        };

        let mut opens = lend();
        assert_eq!(opens.take_back(7, 40, true), None);
        assert_eq!(opens.open(WAY).and_then(|open| opens.home(open)), Some(40));

        assert_eq!(lend().take_back(7, 40, false), Some((40, WAY)));
        let events: [fn(&mut OpenFileCache); 4] = [
            |opens| drop(opens.invalidate(7)),
            |opens| drop(opens.invalidate_all()),
            |opens| assert!(opens.hold(WAY, 41).is_some()),
            |opens| opens.is_watched = true,
        ];
        for event in events {
            let mut opens = lend();
            event(&mut opens);
            assert_eq!(opens.take_back(7, 40, true), Some((40, WAY)));
        }
    }

    #[test]
    fn async_open_completes_or_fails() {
        let mut opens = OpenFileCache::default();
        let [kept, closed, broken] = [(); 3].map(|()| opens.promise());
        assert!(opens.is_promised(kept) && opens.home(kept).is_none() && opens.own(kept).is_none());
        assert_eq!(opens.set_own(kept, 40, WAY), None);
        assert!(!opens.is_promised(kept));
        assert_eq!(
            (opens.home(kept), opens.own(kept)),
            (Some(40), Some(ExclusiveHandle::Ready(40)))
        );
        assert_eq!(opens.release(kept), Err(40));
        // A file released before home has opened it is closed when the reply arrives.
        assert_eq!(opens.release(closed), Ok(None));
        assert_eq!(opens.set_own(closed, 41, WAY), Some((41, WAY)));
        opens.fail_async_open(broken);
        assert!(!opens.is_promised(broken) && opens.home(broken).is_none() && opens.own(broken).is_none());
        assert_eq!(opens.release(broken), Ok(None));
        assert!(opens.local.is_empty());
    }

    #[test]
    fn unused_handles_expire() {
        let mut opens = OpenFileCache::default();
        let open = opens.hold(WAY, 40).unwrap();
        assert_eq!(opens.trim(0), Idle::default());
        assert_eq!(opens.release(open), Ok(None));
        assert_eq!(opens.trim(1), Idle::default());
        assert_eq!(opens.trim(1).to_suspend, [(40, WAY)]);
        assert_eq!(opens.trim(1), Idle::default());
        // Home refuses to suspend the handle, which has gained a user in the meantime.
        let open = opens.open(WAY).unwrap();
        assert_eq!(opens.refused(40, false), None);
        assert_eq!(opens.open(WAY), None);
        assert_eq!(opens.release(open), Ok(Some((40, WAY))));
        let open = opens.hold(WAY, 41).unwrap();
        opens.release(open).unwrap();
        assert_eq!(opens.invalidate_all(), [(41, WAY)]);
    }

    #[test]
    fn idle_handle_is_reused_until_invalidated() {
        let mut opens = OpenFileCache::default();
        let open = opens.hold(WAY, 40).unwrap();
        opens.release(open).unwrap();
        opens.trim(0);
        assert_eq!(opens.trim(0), Idle::default());
        let open = opens.open(WAY).unwrap();
        assert_eq!(opens.home(open), Some(40));
        opens.release(open).unwrap();
        opens.trim(0);
        assert_eq!(opens.trim(0), Idle::default());
        assert_eq!(opens.invalidate(7), [(40, WAY)]);
        assert_eq!(opens.open(WAY), None);
        assert!(opens.inodes.is_empty() && opens.active.is_empty());
    }

    #[test]
    fn cached_handles_are_bounded() {
        let mut opens = OpenFileCache::default();
        let mut closed = 0;
        for inode in 0..2 * CACHED_HANDLES_MAX.get() as u64 {
            let way = OpenKey { inode, ..WAY };
            match opens.hold(way, inode + 1) {
                Some(open) => assert_eq!(opens.release(open), Ok(None)),
                None => {
                    let idle = opens.trim(5);
                    assert!(!idle.to_suspend.is_empty() || !idle.closings.is_empty());
                    closed += idle.closings.len();
                }
            }
        }
        assert!(
            opens.held.len() <= CACHED_HANDLES_MAX.get() && opens.active.len() <= ACTIVE_HANDLES_MAX.get()
        );
        assert!(closed >= CACHED_HANDLES_MAX.get() / 2);
        // The least recently used handles are evicted.
        assert_eq!(opens.open(OpenKey { inode: 0, ..WAY }), None);
    }

    #[test]
    fn dormant_files_are_reopened_in_order_of_use() {
        let mut opens = OpenFileCache::default();
        let way = |inode| OpenKey { inode, ..WAY };
        for inode in (0..200).rev() {
            assert_eq!(opens.hold_unused(way(inode), inode), None);
        }
        for (home, _) in opens.trim(0).to_suspend {
            assert!(opens.refused(home, home != 198).is_some());
        }
        opens.invalidate(197);

        let mut wake = |inode| Vec::from_iter(opens.wake(way(inode)).iter().map(|way| way.inode));
        assert_eq!(wake(198), [0; 0]);
        assert_eq!(wake(199), Vec::from_iter((181..=196).rev()));
        assert_eq!(wake(190), [0; 0]);
        assert_eq!(wake(180).len(), 4 * REOPENED_MIN);
    }

    #[test]
    fn a_burst_of_opens_is_cached_whole() {
        let mut opens = OpenFileCache::default();
        for inode in 0..10 * ACTIVE_HANDLES_MAX.get() as u64 {
            opens.relieve();
            assert_eq!(opens.hold_unused(OpenKey { inode, ..WAY }, inode), None);
        }
    }

    #[test]
    fn locks_have_open_files_of_their_own() {
        let mut opens = OpenFileCache::default();
        let one = opens.hold(WAY, 40).unwrap();
        let two = opens.open(WAY).unwrap();
        assert_eq!(opens.own(two), Some(ExclusiveHandle::NeedsReopen(WAY)));
        assert_eq!(opens.set_own(two, 50, WAY), None);
        assert_eq!(opens.own(two), Some(ExclusiveHandle::Ready(50)));
        // The last remaining user takes over the home handle.
        assert_eq!(opens.own(one), Some(ExclusiveHandle::Ready(40)));
        assert_eq!(opens.open(WAY), None);
        assert_eq!(opens.release(two), Err(50));
        assert_eq!(opens.release(one), Err(40));
        assert_eq!(opens.set_own(two, 60, WAY), Some((60, WAY)));
    }
}
