//! The cache of the inodes' `O_PATH` descriptors.
//!
//! The number of descriptors is bounded. The least recently used ones are closed and later reopened by parent
//! directory and name. If none of the known names leads to the inode any more, the result is `ESTALE`, which makes
//! the kernel repeat the path lookup. An inode keeps its descriptor while it is open, or if the node itself removed its
//! last name. A directory that has moved is also found through an open one below it.
//!
//! NFS renames a removed file to `.nfsXXXX` while any descriptor refers to it, so that its directory cannot be
//! removed; SMB and FUSE do likewise for open files. Files on shared file systems have a descriptor
//! only while they are open.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use afield_abi::fuse::ROOT_INODE;
use afield_linux::Pid;
use rustix::fs::{Mode, OFlags, ResolveFlags, Statx};
use rustix::io::Errno;

use super::{Inode, InodeTable, PathDescriptor, Result, device_of, stat_cached};
use crate::chain::{File, Next};
use crate::coherence::FileSystem;
use crate::files::credentials::Credentials;

/// Maximum number of path components that home walks to reopen an inode whose descriptor it has closed.
pub const DEPTH_MAX: usize = 4096;

impl InodeTable {
    /// Returns the inode's `O_PATH` descriptor, reopening it if necessary.
    pub fn descriptor(&self, inode: &Arc<Inode>, credentials: &Credentials) -> Result<Arc<PathDescriptor>> {
        inode
            .touched
            .store(self.clock.load(Ordering::Relaxed), Ordering::Relaxed);
        match inode.resident() {
            Some(descriptor) => Ok(descriptor),
            None => credentials.as_service(|| {
                let layers = self.chain.enter(Pid::NONE, credentials);
                match self.reopen(layers, inode) {
                    Err(Errno::STALE) if inode.is_directory() => self.reopen_from_below(layers, inode),
                    Err(Errno::STALE) => self.reopen_by_other_name(layers, inode),
                    result => result,
                }
            }),
        }
    }

    /// Returns an inode's attributes. Uses its cached `O_PATH` descriptor, or else its last known name in its
    /// parent directory.
    pub fn stat(&self, inode: &Arc<Inode>, credentials: &Credentials) -> Result<Statx> {
        let layers = self.chain.enter(Pid::NONE, credentials);
        if let Some(descriptor) = inode.resident() {
            return layers.stat(&descriptor.file);
        }

        let by_name = || {
            let (parent, name) = match &*inode.location.lock() {
                Some(place) => (place.parent, place.name.clone()),
                None => return Err(Errno::STALE),
            };
            let directory = self.descriptor(&self.get(parent)?, credentials)?;
            credentials.as_service(|| layers.stat_entry(&directory.entry(&name)).map_err(gone_is_stale))
        };
        match by_name() {
            Ok(stat) if inode.identity.matches(&stat) => Ok(stat),
            // It may have another name, or another thread may have opened it just before its name was replaced.
            Ok(_) | Err(Errno::STALE) => layers.stat(&self.descriptor(inode, credentials)?.file),
            error => error,
        }
    }

    /// Classifies the file system of `file`, which backs `inode`.
    pub fn classify(&self, inode: &Inode, file: BorrowedFd<'_>) -> Result<FileSystem> {
        let device = match self.chain.redirects() {
            // The file may be stored on another device than the one that guests see.
            true => device_of(&stat_cached(file)?),
            false => inode.identity.device,
        };
        let on = self.devices.file_system(device, file)?;
        inode.is_shared.store(on.is_shared(), Ordering::Release);
        inode.is_loose.store(on.is_loose(), Ordering::Release);
        Ok(on)
    }

    /// Caches `file` as the inode's descriptor unless one is cached already. Returns the cached descriptor.
    pub fn cache_descriptor(&self, inode: &Inode, file: File) -> Arc<PathDescriptor> {
        self.budget.record_open(file.as_fd());
        let fresh = Arc::new(PathDescriptor {
            file,
            budget: Arc::clone(&self.budget),
        });
        if !inode.is_directory()
            && self
                .classify(inode, fresh.as_fd())
                .is_ok_and(FileSystem::is_shared)
            && !inode.is_open()
        {
            return fresh;
        }

        let clock = self.clock.fetch_add(1, Ordering::Relaxed);
        inode.touched.store(clock, Ordering::Relaxed);
        let mut slot = inode.descriptor.lock();
        let kept = Arc::clone(slot.get_or_insert_with(|| Arc::clone(&fresh)));
        drop(slot);
        drop(fresh);
        self.with_descriptors.lock().insert(inode.id);
        if self.budget.is_exceeded() {
            self.evict(inode);
        }
        kept
    }

    /// Puts an inode's `O_PATH` descriptor back in the cache if it is missing. Call after pinning the inode,
    /// since another thread may have evicted the descriptor just before.
    pub fn restore(&self, inode: &Inode, descriptor: &Arc<PathDescriptor>) {
        inode
            .descriptor
            .lock()
            .get_or_insert_with(|| Arc::clone(descriptor));
        self.with_descriptors.lock().insert(inode.id);
    }

    /// Keeps an inode's `O_PATH` descriptor open, since the inode may be impossible to reopen after an
    /// unlink. Call before removing one of its names.
    pub fn survive_unlink(&self, inode: Arc<Inode>, credentials: &Credentials) -> Option<Arc<Inode>> {
        self.descriptor(&inode, credentials).ok()?;
        inode.nameless.store(true, Ordering::Release);
        Some(inode)
    }

    /// Keeps an unlinked inode's descriptor open, since the inode may have no name left by which to reopen
    /// it.
    ///
    /// Call after the unlink. Until then, a concurrent lookup can make the descriptor evictable again.
    pub fn unlinked(&self, inode: &Inode) {
        inode.nameless.store(true, Ordering::Release);
    }

    /// Closes the cached `O_PATH` descriptors that have not been used recently. A descriptor is closed after
    /// it has been idle for two full intervals between calls. Call every few seconds, so that an idle node
    /// does not keep home's mounts busy or deleted files open.
    pub fn trim(&self) {
        let mut trimmed = self.trimmed.lock();
        let limit = trimmed[0];
        *trimmed = [trimmed[1], self.clock.fetch_add(1, Ordering::Relaxed)];
        drop(trimmed);
        for (_, inode) in self.candidates(limit) {
            inode.close();
        }
    }

    /// Closes every cached `O_PATH` descriptor that can be reopened by name.
    pub fn evict_all(&self) {
        self.candidates(u64::MAX)
            .iter()
            .for_each(|(_, inode)| inode.close());
    }

    /// Closes every descriptor but the root's. Returns the inodes that [`evict_all`](Self::evict_all) would have spared.
    pub fn close_all(&self) -> Vec<Weak<Inode>> {
        let mut inodes = Vec::new();
        for shard in &self.by_id {
            inodes.extend(
                shard
                    .read()
                    .values()
                    .filter(|inode| inode.id != ROOT_INODE)
                    .cloned(),
            );
        }

        inodes.retain(|inode| inode.take_descriptor().is_some() && !inode.is_evictable());
        inodes.iter().map(Arc::downgrade).collect()
    }

    pub fn open_count(&self) -> usize {
        self.budget.open_count()
    }

    /// Returns the cached descriptors of all inodes of type `kind` (`S_IFMT` bits).
    pub fn residents(&self, kind: u32) -> Vec<Arc<PathDescriptor>> {
        let inodes = self.resident_inodes().into_iter();
        inodes
            .filter(|inode| inode.identity.kind == kind)
            .filter_map(|inode| inode.resident())
            .collect()
    }

    /// Returns the inodes that have a cached descriptor, in a time that does not depend on the number of others.
    fn resident_inodes(&self) -> Vec<Arc<Inode>> {
        let resident = |id| {
            self.get(id)
                .ok()
                .filter(|inode| inode.descriptor.lock().is_some())
        };
        let check = |id| {
            resident(id).or_else(|| {
                // Another thread may cache a descriptor just before the removal.
                self.with_descriptors.lock().remove(&id);
                resident(id).inspect(|_| _ = self.with_descriptors.lock().insert(id))
            })
        };

        let ids = Vec::from_iter(self.with_descriptors.lock().iter().copied());
        ids.into_iter().filter_map(check).collect()
    }

    /// Returns the inodes whose cached `O_PATH` descriptors may be closed and were last used before the
    /// logical time `limit`. Each inode is paired with the time of its last use.
    fn candidates(&self, limit: u64) -> Vec<(u64, Arc<Inode>)> {
        let inodes = self.resident_inodes().into_iter();
        inodes
            .map(|inode| (inode.touched.load(Ordering::Relaxed), inode))
            .filter(|(touched, inode)| *touched < limit && inode.is_evictable())
            .collect()
    }

    /// Closes the least recently used quarter of the cached `O_PATH` descriptors, but never the descriptor of
    /// the inode `spared`.
    fn evict(&self, spared: &Inode) {
        let mut candidates = self.candidates(u64::MAX);
        candidates.retain(|(_, inode)| inode.id != spared.id);
        let count = (self.open_count() / 4).max(1).min(candidates.len());
        if count > 0 {
            candidates.select_nth_unstable_by_key(count - 1, |(touched, _)| *touched);
        }

        for (_, inode) in &candidates[..count] {
            inode.close();
        }
        self.budget.record_eviction(count == candidates.len());
    }

    /// Opens the last known path of `inode` from the nearest directory that has a descriptor, past all layers.
    /// Returns `None` if that leads through a shared file system, whose server may be down.
    pub(super) fn open_below_resident(&self, mut inode: Arc<Inode>) -> Option<OwnedFd> {
        let mut names = Vec::new();
        let directory = loop {
            names.push(inode.name()?.into_bytes());
            inode = self.get(inode.parent()?).ok()?;
            if inode.is_shared() || names.len() > DEPTH_MAX {
                return None;
            }
            if let Some(descriptor) = inode.resident() {
                break descriptor;
            }
        };

        names.reverse();
        let (path, flags) = (
            names.join(&b'/'),
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        );
        rustix::fs::openat2(&*directory, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)
            .inspect_err(|errno| tracing::debug!("cannot find a watched file by its name: {errno}"))
            .ok()
    }

    fn reopen(&self, layers: Next<'_>, inode: &Arc<Inode>) -> Result<Arc<PathDescriptor>> {
        let mut chain = Vec::new();
        let mut current = Arc::clone(inode);
        let mut descriptor = loop {
            if let Some(descriptor) = current.resident() {
                break descriptor;
            }
            let (parent, name) = match &*current.location.lock() {
                Some(place) => (place.parent, place.name.clone()),
                None => return Err(Errno::STALE),
            };
            chain.push((current, name));
            if chain.len() > DEPTH_MAX {
                return Err(Errno::STALE);
            }
            current = self.get(parent)?;
        };

        while let Some((next, name)) = chain.pop() {
            let opened = layers.lookup(&descriptor.entry(&name)).map_err(gone_is_stale)?;
            if !next.identity.matches(&layers.stat(&opened)?) {
                return Err(Errno::STALE);
            }
            descriptor = self.cache_descriptor(&next, opened);
        }
        Ok(descriptor)
    }

    /// Finds a moved directory that is above a pinned one, whose descriptor shows the new path.
    fn reopen_from_below(&self, layers: Next<'_>, inode: &Inode) -> Result<Arc<PathDescriptor>> {
        let root = self.get(ROOT_INODE)?.resident().ok_or(Errno::STALE)?;
        let pinned = Vec::from_iter(self.open_directories.lock().iter().copied());

        let found = pinned.into_iter().find_map(|id| {
            // Outdated locations can form a cycle.
            let ancestors = std::iter::successors(Some(id), |id| self.get(*id).ok()?.parent());
            let levels = ancestors.take(DEPTH_MAX).position(|id| id == inode.id)?;

            let below = layers.path(&self.get(id).ok()?.resident()?.file).ok()?;
            let above = below.ancestors().nth(levels)?;
            let path = above.strip_prefix(layers.path(&root.file).ok()?).ok()?;
            let file = layers
                .resolve(&root.file, path.as_os_str().as_bytes(), false)
                .ok()?;
            inode.identity.matches(&layers.stat(&file).ok()?).then_some(file)
        });
        Ok(self.cache_descriptor(inode, found.ok_or(Errno::STALE)?))
    }

    /// Finds a file that has lost its latest name, as one in a package store does when an installed tree is removed.
    fn reopen_by_other_name(&self, layers: Next<'_>, inode: &Inode) -> Result<Arc<PathDescriptor>> {
        let names = inode.other_names.lock().to_vec();
        let found = names.iter().find_map(|(parent, name)| {
            let directory = self.reopen(layers, &self.get(*parent).ok()?).ok()?;
            let file = layers.lookup(&directory.entry(name)).ok()?;
            let is_same = inode.identity.matches(&layers.stat(&file).ok()?);
            is_same.then_some((file, (*parent, &**name)))
        });

        let (file, place) = found.ok_or(Errno::STALE)?;
        self.set_location(inode, Some(place));
        Ok(self.cache_descriptor(inode, file))
    }
}

/// Opens `name` with `O_PATH`, without following a symbolic link.
pub fn open_path(directory: impl AsFd, name: &CStr) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(directory, name, flags, Mode::empty())
}

/// Maps errors for a moved or deleted inode to `ESTALE`, which makes the kernel repeat the path lookup.
fn gone_is_stale(errno: Errno) -> Errno {
    match errno {
        Errno::NOENT | Errno::NOTDIR | Errno::LOOP => Errno::STALE,
        other => other,
    }
}
