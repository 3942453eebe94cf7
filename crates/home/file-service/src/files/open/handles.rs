//! The table that maps FUSE file handles to open files and directories.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use afield_abi::fuse::release_flag;
use afield_sync::{Mutex, RwLock, rank};
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;

use super::{Handle, OpenDirectory, Pin, Result, sys};
use crate::chain::Contents;
use crate::files::hash::Mixing;
use crate::files::lock_memory::Description;

/// The open flags that are reapplied when a read-only file, closed while idle, is reopened.
const REOPEN_FLAGS: OFlags = OFlags::NONBLOCK
    .union(OFlags::LARGEFILE)
    .union(OFlags::NOATIME)
    .union(OFlags::DIRECTORY);

/// An open regular file.
#[derive(Debug)]
pub struct OpenFile {
    /// The open file as guests see it, with any file-system layers such as encryption or copy-on-write
    /// applied.
    pub handle: Box<dyn Handle>,
    pub(super) reads: bool,
    /// Whether the file was opened with `O_APPEND`, regardless of later flag changes on the node.
    pub appends: bool,
    pub(super) writes: bool,
    /// Whether the node may cache the file's data.
    pub cached: bool,
    /// Whether a `flock` or OFD lock has been requested on this open file.
    pub locks: AtomicBool,
    /// True if `transfer_locked_file` has duplicated this file's descriptor for a deputy. The deputy then
    /// holds the file's locks, so closing this FUSE handle must not release them.
    pub transferred: AtomicBool,
    /// Whether the node has asked for the [lease](crate::files::lock_leases) of this open file, and may get it later.
    pub is_named: AtomicBool,
    /// Whether the OFD locks on its description are those of one of its `owners`.
    pub is_borrowed: AtomicBool,
    /// Set for lock memory, whose handles share an open file description.
    pub description: Mutex<Option<Arc<Description>>, rank::OpenDescription>,
    /// The processes of contained jobs that have taken record locks through this handle.
    pub(in crate::files) owners: Mutex<std::collections::HashMap<u64, Arc<crate::files::owner_locks::Owner>>>,
    /// Keeps the inode's `O_PATH` descriptor open, so that it stays accessible after a rename or unlink.
    pub inode: Pin,
}

impl AsFd for OpenFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }
}

impl OpenFile {
    /// Returns the read and write interface of a layer that transforms this file's data. Encryption is such a
    /// layer. Returns `None` if there is none.
    ///
    /// Fails with `EBADF` if the guest's open mode forbids the access. The kernel cannot check this, because
    /// the layer may have opened the underlying file with wider access.
    pub fn translated(&self, for_writing: bool) -> Result<Option<&dyn Contents>> {
        let is_allowed = if for_writing { self.writes } else { self.reads };
        match self.handle.contents() {
            Some(_) if !is_allowed => Err(Errno::BADF),
            contents => Ok(contents),
        }
    }

    pub fn description(&self) -> Option<Arc<Description>> {
        self.description.lock().clone()
    }

    pub fn writes(&self) -> bool {
        self.writes
    }
}

#[derive(Debug, Clone)]
pub enum Open {
    File(Arc<OpenFile>),
    Directory(Arc<OpenDirectory>),
}

impl Open {
    pub(super) fn pin(&self) -> &Pin {
        match self {
            Self::File(file) => &file.inode,
            Self::Directory(directory) => &directory.inode,
        }
    }

    fn inode(&self) -> u64 {
        self.pin().0.id
    }

    /// Whether the node may hold this handle although no guest has the file open.
    pub(super) fn is_cached_reader(&self) -> bool {
        match self {
            Self::File(file) => file.cached && !file.writes,
            Self::Directory(directory) => directory.cached,
        }
    }

    /// Returns the open file description on which locks are taken.
    pub fn lockable(&self) -> Result<BorrowedFd<'_>> {
        match self {
            Self::File(file) => file.handle.lockable(),
            Self::Directory(directory) => Ok(directory.as_fd()),
        }
    }

    /// Releases the locks that belong to the open file description.
    pub(super) fn unlock(&self, release_flags: u32) -> Result<()> {
        // The locks on a shared description are another handle's.
        if matches!(self, Self::File(file) if !file.locks.load(Ordering::Acquire) && file.description().is_some())
        {
            return Ok(());
        }

        let flock = match release_flags & release_flag::FLOCK_UNLOCK {
            0 => Ok(()),
            _ => rustix::fs::flock(self.lockable()?, FlockOperation::Unlock),
        };

        if matches!(self, Self::File(file) if file.locks.load(Ordering::Acquire) && !file.is_borrowed.load(Ordering::Acquire))
        {
            let mut all = libc::flock {
                l_type: libc::F_UNLCK as i16,
                l_whence: libc::SEEK_SET as i16,
                l_start: 0,
                l_len: 0,
                l_pid: 0,
            };
            sys::ofd_lock(self.lockable()?, libc::F_OFD_SETLK, &mut all)?;
        }
        flock
    }

    /// Returns true if this file can be closed now and reopened later. The handle table and the caller must
    /// hold the only references, and no file lock may ever have been requested.
    fn is_idle(&self) -> bool {
        match self {
            Self::File(file) => {
                afield_sync::reference_count(file) == 2 && !file.locks.load(Ordering::Acquire)
            }
            Self::Directory(directory) => {
                afield_sync::reference_count(directory) == 2 && !directory.locks.load(Ordering::Acquire)
            }
        }
    }
}

impl AsFd for Open {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::File(file) => file.as_fd(),
            Self::Directory(directory) => directory.as_fd(),
        }
    }
}

/// The table of open files and directories. A handle is valid only together with its inode ID.
#[derive(Debug)]
pub struct HandleTable {
    pub(super) table: RwLock<HashMap<u64, Slot, Mixing>>,
    pub(super) next: AtomicU64,
    /// The node has already been asked to stop caching the handles below this one.
    pub(super) recalled: AtomicU64,
    /// The suspended handles that home has prefetched, and that the node has not asked to keep.
    pub(super) prefetched: Mutex<HashSet<u64, Mixing>>,
}

/// A handle table entry: an open file, or one that was closed while idle and is reopened on its next use.
#[derive(Debug)]
pub(super) enum Slot {
    Open(Open),
    Suspended(Arc<SuspendedHandle>),
}

impl Slot {
    pub(super) fn inode(&self) -> u64 {
        match self {
            Self::Open(open) => open.inode(),
            Self::Suspended(suspended) => suspended.inode.0.id,
        }
    }
}

impl HandleTable {
    pub fn new() -> Self {
        Self {
            table: RwLock::default(),
            next: AtomicU64::new(1),
            recalled: AtomicU64::new(0),
            prefetched: Mutex::default(),
        }
    }

    /// Looks up the open file or directory behind a FUSE handle. Returns `Ok(Err(..))` if home closed the
    /// file while it was idle; the caller can then reopen it.
    pub(super) fn find(
        &self,
        handle: u64,
        inode: u64,
    ) -> Result<std::result::Result<Open, Arc<SuspendedHandle>>> {
        let table = self.table.read();
        match table.get(&handle).filter(|slot| slot.inode() == inode) {
            Some(Slot::Open(open)) => Ok(Ok(open.clone())),
            Some(Slot::Suspended(suspended)) => Ok(Err(Arc::clone(suspended))),
            None => Err(Errno::BADF),
        }
    }

    /// Returns the number of FUSE file handles. An idle handle counts even if home has temporarily closed its
    /// file.
    pub fn count(&self) -> usize {
        self.table.read().len()
    }

    /// Returns the open files of `inode`.
    pub(super) fn of_inode(&self, inode: u64) -> Vec<Arc<OpenFile>> {
        let table = self.table.read();
        let files = table.values().filter_map(|slot| match slot {
            Slot::Open(Open::File(file)) if slot.inode() == inode => Some(Arc::clone(file)),
            _ => None,
        });
        files.collect()
    }

    pub fn clear(&self) {
        let all = std::mem::take(&mut *self.table.write());
        drop(all);
    }

    pub(super) fn insert(&self, open: Open) -> u64 {
        let handle = self.next.fetch_add(1, Ordering::AcqRel);
        let mut table = self.table.write();
        table.insert(handle, Slot::Open(open));
        handle
    }

    /// Changes an open file's FUSE handle from `from` to `to`. A node may report a `CREATE` as successful
    /// without waiting for home. The node then chooses the handle, and home must use the same one.
    pub fn renumber(&self, from: u64, to: u64) {
        let mut table = self.table.write();
        if let Some(slot) = table.remove(&from) {
            table.insert(to, slot);
        }
    }

    pub(super) fn remove(&self, handle: u64) -> Option<Slot> {
        self.prefetched.lock().remove(&handle);
        let mut table = self.table.write();
        table.remove(&handle)
    }

    /// Detaches an idle file from its FUSE handle, for the caller to close. The handle's next use reopens the
    /// file. Fails if another thread is using the file, or if closing it could release a file lock.
    pub(super) fn suspend(&self, handle: u64, open: &Open) -> Result<Slot> {
        let suspended = SuspendedHandle {
            flags: rustix::fs::fcntl_getfl(open)? & REOPEN_FLAGS,
            inode: open.pin().clone(),
        };

        let mut table = self.table.write();
        match table.get_mut(&handle) {
            Some(slot @ Slot::Open(_)) if open.is_idle() => {
                Ok(std::mem::replace(slot, Slot::Suspended(Arc::new(suspended))))
            }
            _ => Err(Errno::BUSY),
        }
    }

    /// Closes the idle files of `inode` that the node only keeps for reuse, until their next use. Returns whether there were any.
    pub(super) fn suspend_readers(&self, inode: u64) -> bool {
        let table = self.table.read();
        let readers = table.iter().filter_map(|(handle, slot)| match slot {
            Slot::Open(open) if open.inode() == inode && open.is_cached_reader() => {
                Some((*handle, open.clone()))
            }
            _ => None,
        });
        let readers: Vec<_> = readers.collect();
        drop(table);

        let closed = readers
            .into_iter()
            .flat_map(|(handle, open)| self.suspend(handle, &open));
        closed.count() > 0
    }

    /// Installs the reopened file for a handle that was closed while idle, unless another thread did so
    /// first. Returns the handle's open file.
    pub(super) fn resume(&self, handle: u64, suspended: &Arc<SuspendedHandle>, open: Open) -> Result<Open> {
        let mut table = self.table.write();
        match table.get_mut(&handle) {
            Some(Slot::Suspended(other)) if Arc::ptr_eq(other, suspended) => {
                table.insert(handle, Slot::Open(open.clone()));
                Ok(open)
            }
            Some(Slot::Open(other)) if other.inode() == open.inode() => Ok(other.clone()),
            _ => Err(Errno::BADF),
        }
    }
}

/// The state needed to reopen a file that home closed while its FUSE handle was idle. The handle's next use
/// reopens the file.
#[derive(Debug)]
pub(super) struct SuspendedHandle {
    pub(super) flags: OFlags,
    /// Keeps the inode reachable even if it is renamed or unlinked.
    pub(super) inode: Pin,
}
