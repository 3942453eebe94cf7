//! Keeps each file of [lock memory](afield_abi::mapped_files) in one page cache.
//!
//! A write lease is granted only if no other description of the file is open, even for a mapping, and it blocks later opens.
//! So all of a session's handles of such a file share one [`Description`], which is leased before a guest maps the file. Record
//! locks belong to processes, and still conflict. A handle that takes a `flock` or OFD lock needs a description to itself, and
//! counts as another machine unless it is the only one.
//!
//! An open with `O_NONBLOCK`, as by tar, fails on a leased file. Other files are therefore leased (`lock_leases`) only if the user names them.

mod description;
mod sys;

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use afield_abi::fuse::{LOCK_FLOCK, LOCK_OFD, LockRequest};
use afield_abi::mapped_files::{MappedFiles, Use, is_tdb_without_mutexes};
use afield_sync::{Mutex, RwLock, rank};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::decode::RequestCursor;
use super::inodes::Inode;
use super::open::OpenFile;
use super::{FileService, Result, Tree, proc_path};
use crate::coherence::Writers;
pub use description::{Claim, Description, FileId, Tenure, Transit, descriptions, leased};
pub(crate) use description::{id_of, unless_leased};
pub(super) use sys::redirect;

/// The status flags that handles cannot have in common.
const OWN_FLAGS: OFlags = OFlags::APPEND.union(OFlags::SYNC).union(OFlags::DSYNC);

/// One session's files of lock memory.
#[derive(Debug, Default)]
pub struct LockMemory {
    table: RwLock<MappedFiles, rank::LockMemoryTable>,
    /// The latest description of each inode.
    current: Mutex<HashMap<u64, Weak<Description>>, rank::LockMemory>,
    /// Shared with all of its descriptions.
    identity: Arc<()>,
}

impl LockMemory {
    /// Returns whether that has changed the table.
    pub fn set_table(&self, table: &MappedFiles) -> bool {
        let mut own = self.table.write();
        std::mem::replace(&mut *own, table.clone()) != *table
    }

    pub fn classify(&self, path: &[u8]) -> Use {
        self.table.read().classify(path)
    }

    pub fn owns(&self, description: &Description) -> bool {
        Arc::ptr_eq(&self.identity, &description.owner)
    }

    pub(super) fn covers(&self, tree: &Tree, inode: &Inode) -> bool {
        let table = self.table.read();
        self.current
            .lock()
            .get(&inode.id)
            .is_some_and(|description| description.strong_count() > 0)
            || inode
                .name()
                .is_some_and(|name| table.may_hold_locks(name.as_bytes()))
                && table.classify(tree.shown_path(inode.id, None).as_os_str().as_bytes()) == Use::Locks
    }

    /// Returns the description that an open of `inode` with `flags` is to use.
    pub(super) fn shareable(&self, inode: u64, flags: OFlags) -> Option<Arc<Description>> {
        let description = self.current.lock().get(&inode)?.upgrade()?;
        (description.is_shareable() && !flags.intersects(OWN_FLAGS)).then_some(description)
    }

    /// Makes a handle use the session's description of its file, or makes its own description the session's.
    /// `opened_as` is the description that was offered to the open.
    pub(super) fn share(&self, file: &OpenFile, opened_as: Option<Arc<Description>>) -> Result<()> {
        let (inode, flags) = (&file.inode.0, rustix::fs::fcntl_getfl(file)?);
        let (mut current, mut own) = (self.current.lock(), file.description.lock());
        if own.is_some() {
            return Ok(());
        }

        // A layer may have copied the file since.
        let id = id_of(file)?;
        let is_exclusive = flags.intersects(OWN_FLAGS) || file.locks.load(Ordering::Acquire);
        let existing = current.get(&inode.id).and_then(Weak::upgrade);
        if let Some(description) = opened_as.filter(|it| it.id == id) {
            *own = Some(description);
        } else if let Some(description) =
            existing.filter(|it| !is_exclusive && it.id == id && it.is_shareable())
        {
            sys::redirect(description.as_fd(), file.as_fd())?;
            *own = Some(description);
        } else if file.writes() && flags & OFlags::RWMODE == OFlags::RDWR {
            // A lease does not stop a file server's other clients, and layers open the other files for their own purposes.
            let allows_lease = !inode.is_shared() && !inode.is_private() && file.handle.contents().is_none();
            let description = own.insert(Description::new(
                file.as_fd(),
                Arc::clone(&self.identity),
                allows_lease,
            )?);
            if is_exclusive {
                description.set_exclusive();
            } else {
                current.retain(|_, description| description.strong_count() > 0);
                current.insert(inode.id, Arc::downgrade(description));
            }
        }
        Ok(())
    }
}

/// Gives a handle a description that no other has, before it takes a `flock` or OFD lock. May wait for the lease.
pub(super) fn prepare_lock(files: &FileService, mut request: RequestCursor<'_>) -> Result<()> {
    let record: LockRequest = request.record()?;
    if record.flags & (LOCK_FLOCK | LOCK_OFD) == 0 || record.lock.kind as i32 == libc::F_UNLCK {
        return Ok(());
    }
    // Directories can be locked too.
    files
        .open_files
        .open_file(record.handle, request.header.inode)
        .map_or(Ok(()), |file| unshare(files, &file))
}

fn unshare(files: &FileService, file: &Arc<OpenFile>) -> Result<()> {
    let Some(description) = file.description() else {
        return Ok(());
    };
    // A handle that is just joining is in the table before this lock is free.
    let joining = files.open_files.lock_memory.current.lock();
    description.set_exclusive();
    drop(joining);

    let shares = |other: &Arc<OpenFile>| {
        !Arc::ptr_eq(other, file)
            && other
                .description()
                .is_some_and(|it| Arc::ptr_eq(&it, &description))
    };
    if files.open_files.of_inode(file.inode.0.id).iter().any(shares) {
        let own = rustix::fs::open(&*proc_path(file), OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        sys::redirect(own.as_fd(), file.as_fd())?;
        file.locks.store(true, Ordering::Release);
        *file.description.lock() = None;
    }
    Ok(())
}

/// Opens `file` for home's own purposes. Fails with `EAGAIN` instead of breaking a lease.
pub fn open_unleased(file: BorrowedFd<'_>, flags: OFlags) -> Result<OwnedFd> {
    match leased(file) {
        Some(_) => Err(Errno::AGAIN),
        None => rustix::fs::open(&*proc_path(file), flags, Mode::empty()),
    }
}

/// A file that guests have open for writing, and map.
#[derive(Debug, Clone)]
pub struct MappedFile {
    /// Its ID in the session.
    pub inode: u64,
    /// The inode number that guests see.
    pub number: u64,
    pub id: FileId,
    handles: Vec<Weak<OpenFile>>,
}

impl MappedFile {
    /// Fails with `EBADF` unless the node has `inode` open for writing.
    pub fn new(files: &FileService, inode: u64) -> Result<Self> {
        let mut handles = files.open_files.of_inode(inode);
        handles.retain(|file| file.writes());
        let first = handles.first().ok_or(Errno::BADF)?;
        let identity = first.inode.0.identity;
        Ok(Self {
            inode,
            number: files.tree.devices.inode(identity.device, identity.inode),
            id: id_of(first)?,
            handles: handles.iter().map(Arc::downgrade).collect(),
        })
    }

    /// Returns false once the mappings must have ended.
    pub fn is_open(&self) -> bool {
        self.handles.iter().any(|handle| handle.strong_count() > 0)
    }

    /// Returns whether the file is still open, and another process may be able to open it too.
    pub fn has_name(&self) -> bool {
        let file = self.handles.iter().find_map(Weak::upgrade);
        file.is_some_and(|file| !rustix::fs::fstat(&file).is_ok_and(|status| status.st_nlink == 0))
    }

    /// Returns whether the contents prove that the file holds no locks, despite its name.
    pub fn is_data(&self) -> bool {
        let mut header = [0; 64];
        self.handles.iter().filter_map(Weak::upgrade).any(|file| {
            rustix::io::pread(&file, &mut header, 0) == Ok(header.len()) && is_tdb_without_mutexes(&header)
        })
    }

    /// Returns false if it is known that no process at home has the file open for writing.
    pub fn may_have_native_writer(&self, files: &FileService) -> bool {
        files.tree.inodes.get(self.inode).is_ok_and(|inode| {
            !inode.is_private()
                && inode
                    .mark()
                    .is_none_or(|mark| !mark.is_alive() || !mark.can_lease || mark.writers() != Writers::None)
        })
    }

    /// Treats the file as lock memory, even if it had another name when it was opened.
    pub fn description(&self, files: &FileService) -> Result<Arc<Description>> {
        let handles = files.open_files.of_inode(self.inode);
        handles
            .iter()
            .try_for_each(|file| files.open_files.lock_memory.share(file, None))?;
        let all = handles.iter().filter_map(|file| file.description());
        all.min_by_key(|description| (description.tenure() == Tenure::Free, !description.is_shareable()))
            .ok_or(Errno::BADF)
    }

    /// Makes the node read the file again.
    pub fn invalidate(&self, files: &FileService) {
        files.cache.invalidate(self.inode);
    }
}
