//! The record locks of contained jobs, whose processes have no deputies.
//!
//! One process could not hold them: they would not exclude each other, and one `close` would release all. Each lock owner gets an
//! open file description of its own instead, and holds OFD locks on it. Those conflict with the record locks of processes at home.
//!
//! [Lock memory](super::lock_memory) may have only one description. Its owners get theirs for a memfd, on which they exclude each
//! other, and the file's description holds the union of their locks.
//!
//! A second description would also break the [lease of a named file](super::lock_leases), so its first owner borrows that of the handle.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Weak};

use afield_linux::Pid;
use afield_linux::proc::FdInfo;
use afield_sync::{Mutex, rank};
use rustix::fs::{MemfdFlags, Mode, OFlags, fcntl_getfl};
use rustix::io::Errno;
use rustix::thread::{NanosleepRelativeResult, Timespec, nanosleep};

use super::lock_memory::redirect;
use super::open::OpenFile;
use super::sys::ofd_lock;
use super::{Result, proc_path};

/// How often an owner that waits for a lock on lock memory tries again.
const RETRY_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 2_000_000,
};

/// One session's lock owners. Each lives as long as a handle through which it has locked, so no lock outlasts a killed job.
#[derive(Debug, Default)]
pub struct OwnerLocks {
    is_enabled: AtomicBool,
    /// By inode and owner.
    owners: Mutex<HashMap<(u64, u64), Weak<Owner>>, rank::FileTable>,
}

/// One process's locks on one file.
#[derive(Debug)]
pub(super) struct Owner {
    /// Replaced if a reader begins to take write locks.
    description: Mutex<Arc<OwnedFd>, rank::LockOwner>,
    union: Option<Arc<Mutex<Union>>>,
    /// The process in the sandbox, or 0 before its first lock. The node's kernel translates this for each job.
    pid: AtomicI32,
    /// Whether its description is a handle's, and so may stay open.
    has_borrowed: bool,
}

/// The locks of all owners on one file of lock memory.
#[derive(Debug)]
struct Union {
    file: OwnedFd,
    /// A description of the memfd that holds no lock.
    memfd: OwnedFd,
}

impl OwnerLocks {
    /// Declares that the session's jobs are contained.
    pub fn enable(&self) {
        self.is_enabled.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    /// Returns the owner `id`, ready for any lock that `file` permits. Only a request that takes a lock has a `pid`.
    /// If the file `is_leased`, the node vouches that no other owner has a lock.
    pub(super) fn owner(&self, file: &OpenFile, id: u64, pid: Pid, is_leased: bool) -> Result<Arc<Owner>> {
        let (inode, mut owners) = (file.inode.0.id, self.owners.lock());
        if owners.len() == owners.capacity() {
            owners.retain(|_, owner| owner.strong_count() > 0);
        }

        let owner = match owners.get(&(inode, id)).and_then(Weak::upgrade) {
            Some(owner) => owner,
            None if is_leased => {
                forget_owners(file);
                Arc::new(Owner::borrow(file)?)
            }
            None => {
                let others = owners.iter().filter(|((other, _), _)| *other == inode);
                let others: Vec<_> = others.filter_map(|(_, owner)| owner.upgrade()).collect();
                let is_first = others.is_empty() && !file.locks.load(Ordering::Acquire);
                Arc::new(match is_first && file.is_named.load(Ordering::Acquire) {
                    true => Owner::borrow(file)?,
                    false => Owner::new(file, others)?,
                })
            }
        };
        owners.insert((inode, id), Arc::downgrade(&owner));
        file.owners.lock().insert(id, Arc::clone(&owner));

        if pid != Pid::NONE {
            owner.pid.store(pid.as_raw(), Ordering::SeqCst);
        }
        owner.allow_writing(file)?;
        Ok(owner)
    }

    /// Gives a lock that owner `asker` has `found` on `inode` the pid of its holder in the sandbox, or else 0. A pid of home would be
    /// taken for one of the job.
    pub(super) fn name_holder(&self, inode: u64, asker: u64, mut found: libc::flock) -> Result<libc::flock> {
        // Linux gives -1 for a description's lock.
        if std::mem::take(&mut found.l_pid) != -1 {
            return Ok(found);
        }

        let others: Vec<_> = self
            .owners
            .lock()
            .iter()
            .filter(|(key, _)| key.0 == inode && key.1 != asker)
            .filter_map(|(_, owner)| owner.upgrade())
            .collect();
        for owner in others {
            let held = FdInfo::own(&**owner.description.lock()).map_err(|_| Errno::NOLCK)?;
            if held
                .locks()
                .any(|it| (it.start, it.length) == (found.l_start, found.l_len))
            {
                found.l_pid = owner.pid.load(Ordering::SeqCst);
                break;
            }
        }
        Ok(found)
    }

    /// Releases the locks of an owner that has closed a descriptor of `inode`.
    pub(super) fn close(&self, inode: u64, id: u64, file: Option<&OpenFile>) -> Result<()> {
        let Some(owner) = self.owners.lock().get(&(inode, id)).and_then(Weak::upgrade) else {
            return Ok(());
        };

        // Another thread of the owner may be waiting for a lock through a duplicate of the descriptor.
        if let Some(file) = file.filter(|_| afield_sync::reference_count(&owner) <= 2) {
            file.owners.lock().remove(&id);
        }
        owner.set(range(libc::F_UNLCK, 0, 0))
    }
}

fn forget_owners(file: &OpenFile) {
    let owners = std::mem::take(&mut *file.owners.lock());
    drop(owners);
}

/// Gives a handle a description that no owner has borrowed, before it takes an OFD lock.
pub(super) fn separate(file: &OpenFile, is_leased: bool) -> Result<()> {
    if !file.is_borrowed.load(Ordering::Acquire) {
        return Ok(());
    }

    if is_leased {
        forget_owners(file);
    } else if FdInfo::own(file).map_or(true, |info| info.locks().any(|lock| lock.kind == "FLOCK")) {
        // That lock would stay behind.
        return Err(Errno::NOLCK);
    } else {
        let own = rustix::fs::open(
            &*proc_path(file),
            fcntl_getfl(file)? | OFlags::CLOEXEC,
            Mode::empty(),
        );
        redirect(own.map_err(|_| Errno::NOLCK)?.as_fd(), file.as_fd())?;
    }
    file.is_borrowed.store(false, Ordering::Release);
    Ok(())
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.has_borrowed
            && let Err(errno) = self.set(range(libc::F_UNLCK, 0, 0))
        {
            tracing::warn!("cannot release the record locks of a closed file: {errno}");
        }
    }
}

impl Owner {
    fn borrow(file: &OpenFile) -> Result<Self> {
        let description = rustix::io::fcntl_dupfd_cloexec(file.handle.lockable()?, 0)?;
        file.locks.store(true, Ordering::Release);
        file.is_borrowed.store(true, Ordering::Release);
        Ok(Self {
            description: Mutex::new(Arc::new(description)),
            union: None,
            pid: AtomicI32::new(0),
            has_borrowed: true,
        })
    }

    fn new(file: &OpenFile, others: Vec<Arc<Self>>) -> Result<Self> {
        let real = file.handle.lockable()?;
        let mut union = others.iter().find_map(|other| other.union.clone());
        if union.is_none() && file.description().is_some() {
            let memfd = rustix::fs::memfd_create(c"afield-locks", MemfdFlags::CLOEXEC)?;
            union = Some(Arc::new(Mutex::new(Union {
                file: rustix::io::fcntl_dupfd_cloexec(real, 0)?,
                memfd,
            })));
        }

        let description = match &union {
            Some(union) => reopen(union.lock().memfd.as_fd())?,
            None => {
                file.locks.store(true, Ordering::Release);
                match reopen(real) {
                    // Its creator can lock a file that no process may open.
                    Err(Errno::ACCESS) if others.is_empty() => rustix::io::fcntl_dupfd_cloexec(real, 0)?,
                    // The program would take this error for a conflict.
                    Err(Errno::ACCESS | Errno::AGAIN) => return Err(Errno::NOLCK),
                    reopened => reopened?,
                }
            }
        };
        Ok(Self {
            description: Mutex::new(Arc::new(description)),
            union,
            pid: AtomicI32::new(0),
            has_borrowed: false,
        })
    }

    /// Moves a reader's locks, which cannot conflict with their copies, to a description that has the access of `file`.
    fn allow_writing(&self, file: &OpenFile) -> Result<()> {
        let (mut own, real) = (self.description.lock(), file.handle.lockable()?);
        if !is_read_only(own.as_fd())? || is_read_only(real)? {
            return Ok(());
        }

        let writable = reopen(real).map_err(|_| Errno::NOLCK)?;
        for held in FdInfo::own(&**own).map_err(|_| Errno::NOLCK)?.locks() {
            ofd_lock(
                writable.as_fd(),
                libc::F_OFD_SETLK,
                &mut range(libc::F_RDLCK, held.start, held.length),
            )?;
        }
        ofd_lock(own.as_fd(), libc::F_OFD_SETLK, &mut range(libc::F_UNLCK, 0, 0))?;
        *own = Arc::new(writable);
        Ok(())
    }

    /// Like `F_GETLK`.
    pub fn test(&self, wanted: libc::flock) -> Result<libc::flock> {
        let mut found = conflict(self.description.lock().as_fd(), wanted)?;
        if let (None, Some(union)) = (found, &self.union) {
            found = conflict(union.lock().file.as_fd(), wanted)?;
        }
        Ok(found.unwrap_or(range(libc::F_UNLCK, 0, 0)))
    }

    /// Like `F_SETLK`.
    pub fn set(&self, mut wanted: libc::flock) -> Result<()> {
        let own = self.description.lock();
        let union = self.union.as_ref().map(|union| union.lock());
        let unlocks = i32::from(wanted.l_type) == libc::F_UNLCK;

        if let Some(union) = union.as_ref().filter(|_| !unlocks) {
            conflict(own.as_fd(), wanted)?.map_or(Ok(()), |_| Err(Errno::AGAIN))?;
            ofd_lock(union.file.as_fd(), libc::F_OFD_SETLK, &mut wanted)?;
        }
        ofd_lock(own.as_fd(), libc::F_OFD_SETLK, &mut wanted)?;
        union
            .filter(|_| unlocks)
            .map_or(Ok(()), |union| union.release_unused())
    }

    /// Like `F_SETLKW`.
    pub fn wait(&self, mut wanted: libc::flock) -> Result<()> {
        // Another thread of the owner may replace the description meanwhile.
        while self.union.is_none() {
            let own = Arc::clone(&self.description.lock());
            ofd_lock(own.as_fd(), libc::F_OFD_SETLKW, &mut wanted)?;
            if Arc::ptr_eq(&own, &self.description.lock()) {
                return Ok(());
            }
        }

        loop {
            match self.set(wanted) {
                Err(Errno::AGAIN) if matches!(nanosleep(&RETRY_INTERVAL), NanosleepRelativeResult::Ok) => {}
                Err(Errno::AGAIN) => return Err(Errno::INTR),
                result => return result,
            }
        }
    }
}

impl Union {
    /// Unlocks each range of the file that no owner holds.
    fn release_unused(&self) -> Result<()> {
        let mut ranges = vec![(0, i64::MAX)];
        while let Some((first, last)) = ranges.pop() {
            let length = if last == i64::MAX { 0 } else { last - first + 1 };
            let Some(held) = conflict(self.memfd.as_fd(), range(libc::F_WRLCK, first, length))? else {
                ofd_lock(
                    self.file.as_fd(),
                    libc::F_OFD_SETLK,
                    &mut range(libc::F_UNLCK, first, length),
                )?;
                continue;
            };

            let held_last = if held.l_len == 0 {
                i64::MAX
            } else {
                held.l_start + (held.l_len - 1)
            };
            ranges.extend((first < held.l_start).then(|| (first, held.l_start - 1)));
            ranges.extend((held_last < last).then(|| (held_last + 1, last)));
        }
        Ok(())
    }
}

fn range(kind: i32, l_start: i64, l_len: i64) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start,
        l_len,
        l_pid: 0,
    }
}

fn conflict(description: BorrowedFd<'_>, mut wanted: libc::flock) -> Result<Option<libc::flock>> {
    ofd_lock(description, libc::F_OFD_GETLK, &mut wanted)?;
    Ok((i32::from(wanted.l_type) != libc::F_UNLCK).then_some(wanted))
}

fn is_read_only(file: BorrowedFd<'_>) -> Result<bool> {
    Ok(fcntl_getfl(file)? & OFlags::RWMODE == OFlags::RDONLY)
}

/// A needless write access would keep the file from being executed, and tell watchers of a change.
fn reopen(file: BorrowedFd<'_>) -> Result<OwnedFd> {
    let access = if is_read_only(file)? {
        OFlags::RDONLY
    } else {
        OFlags::RDWR
    };
    rustix::fs::open(&*proc_path(file), access | OFlags::CLOEXEC, Mode::empty())
}
