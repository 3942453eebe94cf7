//! Tracks the files on which guests may hold locks.
//!
//! Home holds each `flock` and open file description lock under a FUSE file handle. To find the locks of a guest's
//! descriptor, the node needs that handle, which the kernel reveals only in FUSE requests. The sandbox's init therefore
//! makes a *probe*: it tests the descriptor for a lock at an offset that no program uses.

use std::collections::BTreeSet;

use afield_abi::fuse::{
    FLOCK_DIRECTORY, FileLock, IoctlRequest, LOCK_FLOCK, LOCK_OFD, LockReply, LockRequest, Opcode,
    RequestHeader, ioctl_flag,
};
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use crate::request::{Request, data_reply, encode};

/// The offset at which a probe tests for a lock, before its ID is added.
pub const PROBE_OFFSET: i64 = i64::MAX - (1 << 40);

/// With more owners of record locks on one file, every close of it waits for home.
const OWNERS_MAX: usize = 1024;

/// A contained job's request for a record lock of type `F_WRLCK`.
#[derive(Debug)]
pub(crate) struct WriteLock {
    pub unique: u64,
    pub record: LockRequest,
    pub is_granted: bool,
}

impl WriteLock {
    /// Returns whether the owner in `record` holds its whole range by this lock.
    pub fn covers(&self, record: &LockRequest) -> bool {
        let (held, wanted) = (self.record.lock, record.lock);
        self.is_granted
            && self.record.owner == record.owner
            && held.start <= wanted.start
            && wanted.end <= held.end
    }
}

#[derive(Debug, Default)]
pub struct Locks {
    /// The inodes on which guests have requested any lock, each with the owners that may hold record locks, which their closes
    /// release. `None` stands for any owner.
    inodes: HashMap<u64, Option<BTreeSet<u64>>>,
    /// The handles that may hold `flock` or open file description locks.
    handles: HashSet<u64>,
    /// By handle, the processes and lock owners that have taken record locks through a shared handle, unless a `FLUSH`
    /// has shown that the kernel reports its closes.
    pub(crate) unflushed: HashMap<u64, BTreeSet<(Pid, u64)>>,
    /// By inode, a write lock that no other request to lock, unlock or close the file has overlapped or followed.
    pub(crate) write_locks: HashMap<u64, WriteLock>,
    probe_next: u32,
    /// The handles that probes have revealed, by probe ID.
    probed: HashMap<u32, u64>,
}

impl Locks {
    /// Returns whether any guest may hold a lock, in which case closes must reach home promptly.
    pub fn has_any(&self) -> bool {
        !self.inodes.is_empty()
    }

    pub fn has_inode(&self, inode: u64) -> bool {
        self.inodes.contains_key(&inode)
    }

    pub(crate) fn has_records(&self, inode: u64, owner: u64) -> bool {
        self.inodes
            .get(&inode)
            .is_some_and(|owners| owners.as_ref().is_none_or(|owners| owners.contains(&owner)))
    }

    /// Records that a guest may hold locks of any kind on a file.
    pub fn add_inode(&mut self, inode: u64) {
        self.inodes.insert(inode, None);
    }

    /// Records a request for a record lock by `owner`, or else for an `flock`.
    pub(crate) fn add(&mut self, inode: u64, owner: Option<u64>) {
        match self.inodes.entry(inode).or_insert(Some(BTreeSet::new())) {
            Some(owners) if owners.len() < OWNERS_MAX => owners.extend(owner),
            owners => *owners = None,
        }
    }

    pub(crate) fn forget(&mut self, inode: u64) {
        self.inodes.remove(&inode);
        self.write_locks.remove(&inode);
    }

    /// Records that home has granted the request `unique` for a lock on `inode`.
    pub(crate) fn granted(&mut self, inode: u64, unique: u64) {
        if let Some(lock) = self.write_locks.get_mut(&inode) {
            lock.is_granted |= lock.unique == unique;
        }
    }

    /// Returns whether any open file may hold an `flock` or open file description lock.
    pub fn has_handles(&self) -> bool {
        !self.handles.is_empty()
    }

    pub(crate) fn has_handle(&self, handle: u64) -> bool {
        self.handles.contains(&handle)
    }

    /// Records a request to take or release a lock.
    pub(crate) fn requested(&mut self, record: &LockRequest) {
        if record.flags & (LOCK_FLOCK | LOCK_OFD) == 0 {
            return;
        }
        // Unlocking a byte range may leave other ranges locked.
        match record.flags & LOCK_FLOCK != 0 && record.lock.kind as i32 == libc::F_UNLCK {
            true => self.handles.remove(&record.handle),
            false => self.handles.insert(record.handle),
        };
    }

    pub(crate) fn closed(&mut self, handle: u64) {
        self.handles.remove(&handle);
    }

    pub fn new_probe(&mut self) -> u32 {
        self.probe_next = self.probe_next.wrapping_add(1);
        self.probe_next
    }

    /// Answers a probe and saves its file handle. Returns `None` for other requests.
    pub fn answer_probe(&mut self, request: &Request<'_>) -> Option<Vec<u8>> {
        if request.opcode != Opcode::GetLock || request.header.pid != Pid::INIT {
            return None;
        }
        let record: LockRequest = request.record().ok()?;
        let probe = record.lock.start.checked_sub(PROBE_OFFSET as u64)?;
        self.probed.insert(u32::try_from(probe).ok()?, record.handle);

        let free = LockReply {
            lock: FileLock {
                kind: libc::F_UNLCK as u32,
                ..FileLock::default()
            },
        };
        Some(data_reply(request.header.unique, &[free.as_bytes()]))
    }

    /// Removes and returns the file handle that a probe has revealed.
    pub fn take_probed(&mut self, probe: u32) -> Option<u64> {
        self.probed.remove(&probe)
    }
}

/// Returns the record of an `flock` of type `kind`.
pub(crate) fn flock(handle: u64, kind: i32) -> LockRequest {
    LockRequest {
        handle,
        lock: FileLock {
            end: i64::MAX as u64,
            kind: kind as u32,
            ..FileLock::default()
        },
        flags: LOCK_FLOCK,
        ..LockRequest::default()
    }
}

/// Converts a `FLOCK_DIRECTORY` ioctl into a lock request. Returns `None` for any other request.
///
/// The kernel does not pass `flock` on a directory to FUSE servers, so the node replaces such calls with this ioctl.
pub(crate) fn directory_lock(request: &Request<'_>) -> Result<Option<Vec<u8>>, Errno> {
    if request.opcode != Opcode::Ioctl {
        return Ok(None);
    }
    let control: IoctlRequest = request.record()?;
    if control.command != FLOCK_DIRECTORY || control.flags & ioctl_flag::DIRECTORY == 0 {
        return Ok(None);
    }

    let operation = control.argument as i32;
    let kind = match operation & !libc::LOCK_NB {
        libc::LOCK_SH => libc::F_RDLCK,
        libc::LOCK_EX => libc::F_WRLCK,
        libc::LOCK_UN => libc::F_UNLCK,
        _ => return Err(Errno::EINVAL),
    };
    let opcode = match operation & libc::LOCK_NB {
        0 => Opcode::SetLockWait,
        _ => Opcode::SetLock,
    };

    let header = RequestHeader {
        opcode: opcode as u32,
        ..request.header
    };
    Ok(Some(encode(header, &[flock(control.handle, kind).as_bytes()])))
}
