//! The table of inodes known to a node's kernel.
//!
//! Each inode has one [`Inode`], keyed by its [`InodeIdentity`], however many hard links it has. The entry lives
//! until its lookup count drops to zero, and its ID is never reused. The inode is accessed through an
//! `O_PATH` descriptor, so a file that was looked up can still be opened after a rename or unlink.

mod descriptors;
mod identity;
mod inode;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use afield_abi::fuse::{Attributes, ROOT_INODE};
use afield_sync::{Mutex, MutexGuard, RwLock, rank};
use rustix::io::Errno;

use super::Result;
use super::attributes::attributes;
use super::descriptor_budget::DescriptorBudget;
use super::devices::Devices;
use super::hash::Mixing;
use super::tree::Occupancy;
use crate::chain::{Chain, File, NameMap};
use crate::coherence::InodeAccess;
pub use descriptors::{DEPTH_MAX, open_path};
use identity::stat_cached;
pub use identity::{InodeIdentity, device_of, stat_descriptor, stat_name, sync_attributes};
pub use inode::{Inode, PathDescriptor, Pin};
use inode::{Location, OpenDirectories};

/// Number of shards per index, to reduce lock contention.
const SHARDS: usize = 16;

/// Maps each directory's inode ID to the IDs of its known children.
type Directories = HashMap<u64, HashSet<u64, Mixing>, Mixing>;

type IdShard = RwLock<HashMap<u64, Arc<Inode>, Mixing>, rank::InodesById>;
type IdentityShard = Mutex<HashMap<InodeIdentity, Arc<Inode>, Mixing>, rank::InodesByIdentity>;

/// Home's table of the inodes that one node uses.
///
/// The table's locks are never held across a system call.
#[derive(Debug)]
pub struct InodeTable {
    /// The connection to the node that uses this inode table. Home's file server queries the connection for
    /// information about the node's guests.
    pub owner: OnceLock<Weak<dyn Occupancy>>,
    by_id: [IdShard; SHARDS],
    by_identity: [IdentityShard; SHARDS],
    /// Maps each directory to the inode IDs of the files last seen in it.
    by_directory: [Mutex<Directories>; SHARDS],
    open_directories: Arc<OpenDirectories>,
    /// The IDs of the inodes that have a cached descriptor, and of some that have lost theirs since the last eviction.
    with_descriptors: Mutex<HashSet<u64, Mixing>>,
    next_id: AtomicU64,
    /// The number of open `O_PATH` descriptors, and the limit above which eviction starts.
    pub(super) budget: Arc<DescriptorBudget>,
    /// Home's file systems, used to translate inode numbers into those that guests see.
    devices: Arc<Devices>,
    /// Logical LRU clock, advanced by every descriptor opened and every [`trim`](Self::trim).
    clock: AtomicU64,
    /// The values of `clock` at the last two calls of `trim`, older first. The next call closes every cached
    /// descriptor that has not been used since the older of these times.
    trimmed: Mutex<[u64; 2]>,
    /// The file-system layers through which all operations on these inodes pass. Dropped last: the next process to
    /// lock a scratch layer must find its files closed, or removing them would free no space.
    pub chain: Chain,
}

impl InodeTable {
    /// Creates an inode table that contains only the root directory. The table caches up to about `budget`
    /// `O_PATH` descriptors.
    pub fn new(
        root: File,
        identity: InodeIdentity,
        budget: usize,
        devices: Arc<Devices>,
        chain: Chain,
    ) -> Self {
        let inodes = Self {
            chain,
            owner: OnceLock::new(),
            by_id: Default::default(),
            by_identity: Default::default(),
            by_directory: Default::default(),
            open_directories: Arc::default(),
            with_descriptors: Mutex::default(),
            next_id: AtomicU64::new(ROOT_INODE),
            budget: Arc::new(DescriptorBudget::new(budget)),
            devices,
            clock: AtomicU64::new(1),
            trimmed: Mutex::new([0; 2]),
        };
        let inode = inodes.enter(identity, None);
        inode.pins.store(1, Ordering::Release);
        inodes.cache_descriptor(&inode, root);
        inodes
    }

    fn ids(&self, id: u64) -> &IdShard {
        &self.by_id[id as usize % SHARDS]
    }

    fn identities(
        &self,
        identity: &InodeIdentity,
    ) -> MutexGuard<'_, HashMap<InodeIdentity, Arc<Inode>, Mixing>> {
        self.by_identity[identity.inode as usize % SHARDS].lock()
    }

    pub fn get(&self, id: u64) -> Result<Arc<Inode>> {
        let shard = self.ids(id).read();
        shard.get(&id).cloned().ok_or(Errno::STALE)
    }

    pub fn symbolic_links(&self) -> Vec<Arc<Inode>> {
        self.select(|inode| inode.identity.kind == libc::S_IFLNK)
    }

    /// Returns the inodes that are `wanted`, which must take no lock.
    pub fn select(&self, wanted: impl Fn(&Inode) -> bool) -> Vec<Arc<Inode>> {
        let mut inodes = Vec::new();
        for shard in &self.by_id {
            inodes.extend(shard.read().values().filter(|inode| wanted(inode)).cloned());
        }
        inodes
    }

    /// Returns up to `most` known children of a directory.
    pub fn children(&self, directory: u64, most: usize) -> Vec<Arc<Inode>> {
        let all = self.ids_in(directory).lock();
        let ids: Vec<u64> = all
            .get(&directory)
            .into_iter()
            .flatten()
            .copied()
            .take(most)
            .collect();
        drop(all);
        let inodes = ids.into_iter().filter_map(|id| self.get(id).ok());
        inodes.filter(|inode| inode.parent() == Some(directory)).collect()
    }

    fn ids_in(&self, directory: u64) -> &Mutex<Directories> {
        &self.by_directory[directory as usize % SHARDS]
    }

    /// Updates the index of inodes by parent directory when the parent of inode `id` changes from `before` to
    /// `now`.
    fn change_directory(&self, id: u64, before: Option<u64>, now: Option<u64>) {
        if before == now {
            return;
        }
        if let Some(before) = before
            && let Entry::Occupied(mut within) = self.ids_in(before).lock().entry(before)
        {
            within.get_mut().remove(&id);
            if within.get().is_empty() {
                within.remove();
            }
        }
        if let Some(now) = now {
            self.ids_in(now).lock().entry(now).or_default().insert(id);
        }
    }

    /// Finds or adds an inode in the table, and increments its FUSE lookup count. `place` holds the parent
    /// directory's inode ID and the file's name.
    pub fn enter(&self, identity: InodeIdentity, place: Option<(u64, &CStr)>) -> Arc<Inode> {
        if place.is_some() {
            self.supersede(&identity);
        }

        let mut shard = self.identities(&identity);
        let entry = match shard.entry(identity) {
            Entry::Occupied(entry) => {
                let inode = Arc::clone(entry.get());
                inode.lookups.fetch_add(1, Ordering::AcqRel);
                drop(shard);
                self.set_location(&inode, place);
                return inode;
            }
            Entry::Vacant(entry) => entry,
        };

        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let directory = place.map(|(parent, _)| parent);
        let place = place.map(|(parent, name)| Location {
            parent,
            name: name.to_owned(),
        });
        let inode = Arc::new(Inode::new(id, identity, place, &self.open_directories));
        inode.lookups.store(1, Ordering::Release);

        let mut ids = self.ids(id).write();
        ids.insert(id, Arc::clone(&inode));
        self.change_directory(id, None, directory);
        entry.insert(Arc::clone(&inode));
        inode
    }

    /// Like [`enter`](Self::enter) for a file that differs from any known one, even if that has the same `identity`.
    pub fn enter_distinct(&self, identity: InodeIdentity, place: Option<(u64, &CStr)>) -> Arc<Inode> {
        self.identities(&identity).remove(&identity);
        self.enter(identity, place)
    }

    /// Registers a file under the FUSE inode ID that the node has chosen, with a lookup count of 1. Returns
    /// `None` if that ID is in use. An earlier ID of the file stays valid, but later lookups return the new
    /// one.
    pub fn assign(&self, id: u64, identity: InodeIdentity) -> Option<Arc<Inode>> {
        let mut shard = self.identities(&identity);
        let mut ids = self.ids(id).write();
        let Entry::Vacant(entry) = ids.entry(id) else {
            return None;
        };
        let inode = entry.insert(Arc::new(Inode::new(id, identity, None, &self.open_directories)));
        inode.lookups.store(1, Ordering::Release);
        shard.insert(identity, Arc::clone(inode));
        Some(Arc::clone(inode))
    }

    /// Increments the lookup count of a known inode.
    pub fn enter_again(&self, inode: &Arc<Inode>) {
        let mut shard = self.identities(&inode.identity);
        let mut ids = self.ids(inode.id).write();
        // The inode may have been forgotten since the caller obtained it.
        ids.entry(inode.id).or_insert_with(|| {
            self.change_directory(inode.id, None, inode.parent());
            Arc::clone(inode)
        });
        shard.entry(inode.identity).or_insert_with(|| Arc::clone(inode));
        inode.lookups.fetch_add(1, Ordering::AcqRel);
        self.with_descriptors.lock().insert(inode.id);
    }

    pub fn find(&self, identity: &InodeIdentity) -> Option<Arc<Inode>> {
        self.identities(identity).get(identity).cloned()
    }

    /// The ids of the regular files with this device and inode number, on any mount.
    pub fn with_number(&self, device: u64, number: u64) -> Vec<u64> {
        let shard = self.by_identity[number as usize % SHARDS].lock();
        let is_it = |of: &InodeIdentity| (of.device, of.inode, of.kind) == (device, number, libc::S_IFREG);
        shard
            .values()
            .filter(|inode| is_it(&inode.identity))
            .map(|inode| inode.id)
            .collect()
    }

    /// Keeps a new inode from being mistaken for a deleted one. devpts and NFS reuse the numbers of inodes that
    /// are still referenced, and have no birth times, so both can have the same `identity`. After this call, the
    /// deleted inode can be found only by its FUSE inode ID.
    pub fn supersede(&self, identity: &InodeIdentity) {
        if (identity.birth_seconds, identity.birth_nanoseconds) != (0, 0) {
            return;
        }
        let Some(inode) = self
            .find(identity)
            .filter(|inode| identity.kind == libc::S_IFCHR || inode.is_shared())
        else {
            return;
        };

        let is_gone = match inode.resident().map(|descriptor| stat_descriptor(&*descriptor)) {
            Some(Ok(stat)) => stat.stx_nlink == 0 && !inode.is_shared_file(),
            Some(Err(errno)) => errno == Errno::STALE,
            None => inode.nameless.load(Ordering::Acquire),
        };
        if is_gone {
            self.release_identity(&inode);
        }
    }

    fn release_identity(&self, inode: &Arc<Inode>) {
        let mut shard = self.identities(&inode.identity);
        if shard
            .get(&inode.identity)
            .is_some_and(|other| Arc::ptr_eq(other, inode))
        {
            shard.remove(&inode.identity);
        }
    }

    /// Makes the unnamed `file` stand for a deleted inode, whose number the kernel may give to another.
    pub fn substitute(&self, inode: &Arc<Inode>, file: File) {
        self.release_identity(inode);
        self.unlinked(inode);
        self.cache_descriptor(inode, file);
    }

    /// Returns the inode that `identity` identifies, and increments its FUSE lookup count. Returns `None`
    /// unless the inode is in this table and has a cached `O_PATH` descriptor.
    pub fn enter_resident(&self, identity: &InodeIdentity, place: (u64, &CStr)) -> Option<Arc<Inode>> {
        let shard = self.identities(identity);
        let inode = Arc::clone(shard.get(identity)?);
        if inode.descriptor.lock().is_none() {
            return None;
        }
        inode.lookups.fetch_add(1, Ordering::AcqRel);
        drop(shard);
        inode
            .touched
            .store(self.clock.load(Ordering::Relaxed), Ordering::Relaxed);
        self.set_location(&inode, Some(place));
        Some(inode)
    }

    pub fn set_location(&self, inode: &Inode, place: Option<(u64, &CStr)>) {
        let Some((parent, name)) = place else { return };
        let mut current = inode.location.lock();
        if current
            .as_ref()
            .is_none_or(|place| place.parent != parent || *place.name != *name)
        {
            let before = current.replace(Location {
                parent,
                name: name.to_owned(),
            });
            self.change_directory(inode.id, before.as_ref().map(|place| place.parent), Some(parent));

            if let Some(before) = before {
                let mut others = inode.other_names.lock();
                others.remove((parent, name));
                others.insert(before.parent, before.name);
            }
        }
        drop(current);
        // The inode can be reopened by name again.
        inode.nameless.store(false, Ordering::Release);
    }

    /// Decreases an inode's lookup count. At zero, removes the inode and returns it.
    pub fn forget(&self, id: u64, lookups: u64) -> Option<Arc<Inode>> {
        let inode = self.get(id).ok()?;
        let mut shard = self.identities(&inode.identity);
        let left = inode.lookups.load(Ordering::Acquire).saturating_sub(lookups);
        inode.lookups.store(left, Ordering::Release);
        if left > 0 || id == ROOT_INODE {
            return None;
        }

        let mut ids = self.ids(id).write();
        let by_id = ids.remove(&id);
        self.change_directory(id, inode.parent(), None);
        let is_this = shard
            .get(&inode.identity)
            .is_some_and(|other| Arc::ptr_eq(other, &inode));
        let by_identity = if is_this {
            shard.remove(&inode.identity)
        } else {
            None
        };

        drop(ids);
        drop(shard);
        // Drop outside the locks: closing the last descriptor of a deleted file frees its blocks, which can
        // be slow.
        drop((by_id, by_identity));
        Some(inode)
    }

    /// Returns the number of inodes that home's file server is tracking, including the root.
    pub fn count(&self) -> usize {
        let shards = self.by_id.iter();
        shards.map(|shard| shard.read().len()).sum()
    }
}

impl InodeAccess for InodeTable {
    fn with_descriptor(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool {
        let descriptor = self.get(inode).ok().and_then(|inode| inode.resident());
        descriptor.map(|descriptor| inspect(descriptor.as_fd())).is_some()
    }

    fn open_last_name(&self, inode: u64) -> Option<OwnedFd> {
        self.open_below_resident(self.get(inode).ok()?)
    }

    fn with_reader(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool {
        let reader = self
            .get(inode)
            .ok()
            .and_then(|inode| inode.reader.lock().upgrade());
        reader.map(|reader| inspect((*reader).as_fd())).is_some()
    }

    fn open_child(&self, directory: u64, name: &[u8]) -> Option<u64> {
        let is_named = |inode: &Inode| inode.name().is_some_and(|own| own.as_bytes() == name);
        let open = Vec::from_iter(self.open_directories.lock().iter().copied());
        open.into_iter()
            .filter_map(|id| self.get(id).ok())
            .filter(|inode| inode.parent() == Some(directory) && is_named(inode))
            .map(|inode| inode.id)
            .max()
    }

    fn name_map(&self, directory: u64) -> Option<NameMap> {
        if self.chain.is_transparent() {
            return None;
        }
        match self.get(directory) {
            Ok(inode) => inode.watch().names.clone(),
            // The directory is being forgotten, and its names may be hidden.
            Err(_) => Some(Arc::new(|_| None)),
        }
    }

    fn current_attributes(&self, inode: u64) -> Option<Attributes> {
        let inode = self.get(inode).ok()?;
        if inode.identity.kind != libc::S_IFREG {
            return None;
        }
        let file = inode.resident()?;
        let stat = match inode.is_shared() && !self.chain.redirects() {
            // An ordinary `stat` would flush every write to the server.
            true => stat_cached(&*file).ok()?,
            false => self.chain.top().stat(&file.file).ok()?,
        };
        inode.program.note_size(stat.stx_size);
        Some(attributes(
            &stat,
            self.devices.inode(device_of(&stat), stat.stx_ino),
            self.devices.number_space(&stat),
        ))
    }
}
