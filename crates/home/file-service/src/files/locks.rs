//! Handlers for guests' FUSE requests to lock files.
//!
//! `flock` and OFD locks belong to an open file description. Home's file server has one for each FUSE file
//! handle, so it takes these locks itself. POSIX record locks belong to a process, so the guest's deputy
//! takes them on a duplicate of the server's descriptor, and releases them by closing that duplicate
//! ([`Outcome::Flush`]).
//!
//! Programs create a file, lock it with `flock`, and assume that no other process comes in between; every JVM does so at
//! startup. That gap is a round trip here, so another guest's `flock` of such a file yields to its creator for a moment.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use afield_abi::fuse::{FileLock, LOCK_ASYNC, LOCK_FLOCK, LockReply, LockRequest, Opcode, ReplyHeader};
use afield_link::deferred::is_deferred;
use afield_link::lock_leases::{LOCK_LEASE, LOCK_RENEWAL};
use afield_linux::Pid;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use zerocopy::IntoBytes;

use super::decode::{Reply, RequestCursor};
use super::inodes::stat_descriptor;
use super::open::{Open, OpenFile};
use super::owner_locks::{self, Owner};
use super::{FileService, Outcome, Result, Tree, sys};
pub use afield_abi::fuse::LOCK_OFD;

/// Size in bytes of a FUSE reply that consists only of its header.
const EMPTY_REPLY_BYTES: u32 = size_of::<ReplyHeader>() as u32;

/// The age up to which an empty file's creator may lock it first, and the interval at which others check whether it has.
const CREATOR_TIME: Duration = Duration::from_millis(250);
const CREATOR_INTERVAL: Duration = Duration::from_millis(2);

/// A record lock operation for a deputy to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// Test for a conflicting lock (`F_GETLK`). Build the FUSE reply with [`get_lock_reply`].
    Get,
    /// Take or release a lock without waiting (`F_SETLK`). Build the FUSE reply with [`status_reply`].
    Set,
    /// Take a lock, waiting if necessary (`F_SETLKW`). Build the FUSE reply with [`status_reply`].
    SetWait,
    /// Release a record lock. The node does not wait for the result, so no FUSE reply is sent.
    Unlock,
    /// Take a lock that the node has granted. No FUSE reply is sent, and a failure must end the job.
    Granted,
}

/// A file-lock request that has to wait for a conflicting lock to be released, or for the file's creator.
#[derive(Debug)]
pub struct LockWait {
    unique: u64,
    open: Open,
    what: PendingLock,
    creator: Option<Creator>,
}

/// The open file with which a guest has just created a file.
#[derive(Debug)]
struct Creator {
    file: Weak<OpenFile>,
    /// When others stop waiting for its lock.
    until: Instant,
}

impl Creator {
    /// Returns the creator of `file` on any node, if that has neither locked nor written it.
    fn of(tree: &Tree, file: &OpenFile) -> Option<Self> {
        let (tables, identity) = (tree.inodes.chain.peers.all(), &file.inode.0.identity);
        let creator = tables.iter().find_map(|table| table.find(identity)?.creator());
        let creator = creator.filter(|creator| !creator.locks.load(Ordering::Acquire))?;

        let born = stat_descriptor(file)
            .ok()
            .filter(|stat| stat.stx_size == 0)?
            .stx_ctime;
        let born = Duration::new(born.tv_sec.try_into().ok()?, born.tv_nsec);
        let age = SystemTime::UNIX_EPOCH.elapsed().ok()?.checked_sub(born)?;
        Some(Self {
            file: Arc::downgrade(&creator),
            until: Instant::now() + CREATOR_TIME.checked_sub(age)?,
        })
    }

    fn may_lock(&self) -> bool {
        let is_unlocked = |file: Arc<OpenFile>| !file.locks.load(Ordering::Acquire);
        Instant::now() < self.until && self.file.upgrade().is_some_and(is_unlocked)
    }
}

#[derive(Debug)]
enum PendingLock {
    Flock(FlockOperation),
    Description(libc::flock),
    Owned(Arc<Owner>, libc::flock),
}

impl LockWait {
    /// Returns the ID of the FUSE request that is waiting for the file lock.
    pub fn unique(&self) -> u64 {
        self.unique
    }

    /// Waits briefly while the file's creator may be about to lock it. Call before [`run`](Self::run).
    pub fn yield_to_creator(&self) {
        while self.creator.as_ref().is_some_and(Creator::may_lock) {
            std::thread::sleep(CREATOR_INTERVAL);
        }
    }

    /// Blocks until the guest's file lock is acquired, then appends the FUSE reply to `reply`. Run this on a
    /// dedicated thread; a signal to that thread, handled without `SA_RESTART`, ends the wait with `EINTR`.
    pub fn run(mut self, reply: &mut Vec<u8>) {
        let result = self.open.lockable().and_then(|file| match &mut self.what {
            PendingLock::Flock(operation) => rustix::fs::flock(file, *operation),
            PendingLock::Owned(owner, lock) => owner.wait(*lock),
            PendingLock::Description(lock) => sys::ofd_lock(file, libc::F_OFD_SETLKW, lock),
        });
        Reply::new(reply, self.unique).finish(result);
    }
}

/// Returns whether a FUSE request tests, takes or releases a POSIX record lock. The guest's deputy executes
/// such requests.
pub fn is_record_lock(request: &[u8]) -> bool {
    let Ok(mut request) = RequestCursor::new(request) else {
        return false;
    };
    let is_lock = matches!(
        Opcode::from_wire(request.header.opcode),
        Some(Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait)
    );
    is_lock
        && request
            .record::<LockRequest>()
            .is_ok_and(|record| record.flags & (LOCK_FLOCK | LOCK_OFD | LOCK_LEASE) == 0)
}

pub(super) fn lock(
    files: &FileService,
    request: &mut RequestCursor<'_>,
    opcode: Opcode,
    reply: &mut Reply<'_>,
) -> Result<Outcome> {
    let record: LockRequest = request.record()?;
    let (header, open_files) = (request.header, &files.open_files);
    if record.flags & LOCK_LEASE != 0 {
        let is_renewal = record.flags & LOCK_RENEWAL != 0;
        let leased = open_files.lease(header.pid, (record.handle, header.inode), is_renewal);
        return leased.map(|()| Outcome::Reply);
    }

    let is_granted = is_deferred(&header);
    if is_granted && (opcode != Opcode::SetLock || record.flags & LOCK_ASYNC == 0) {
        return Err(Errno::INVAL);
    }
    // Without the lease, another process may have had the lock since the node granted it.
    if is_granted && !open_files.lock_leases.excludes(header.inode) {
        return Err(Errno::TIMEDOUT);
    }

    match lock_now(files, request, record, opcode, reply) {
        Err(errno) if record.flags & LOCK_ASYNC != 0 && !is_granted => {
            tracing::debug!("an unlock that the node has acknowledged failed: {errno}");
            Ok(Outcome::NoReply)
        }
        Ok(Outcome::Reply) if record.flags & LOCK_ASYNC != 0 => Ok(Outcome::NoReply),
        outcome => outcome,
    }
}

fn lock_now(
    FileService { tree, open_files, .. }: &FileService,
    request: &RequestCursor<'_>,
    record: LockRequest,
    opcode: Opcode,
    reply: &mut Reply<'_>,
) -> Result<Outcome> {
    let inode = request.header.inode;
    let behind = record.flags & LOCK_ASYNC != 0;
    let wait = opcode == Opcode::SetLockWait && !behind;
    let is_owned = record.flags & (LOCK_FLOCK | LOCK_OFD) == 0 && open_files.owner_locks.is_enabled();
    let may_downgrade = is_owned && record.lock.kind as i32 == libc::F_RDLCK;
    let is_granted = is_deferred(&request.header);
    if behind && record.lock.kind as i32 != libc::F_UNLCK && !may_downgrade && !is_granted {
        return Err(Errno::INVAL);
    }

    if record.flags & LOCK_FLOCK != 0 {
        let open = open_files.open_any(record.handle, inode)?;
        match &open {
            Open::File(file) => file.locks.store(true, Ordering::Release),
            Open::Directory(directory) => directory.locks.store(true, Ordering::Release),
        }
        return flock(tree, request, &record, wait, open);
    }

    let file = open_files.open_file(record.handle, inode)?;
    let mut lock = to_home(&record.lock)?;
    let is_leased = open_files.lock_leases.excludes(inode);
    if is_owned {
        let owner = open_files
            .owner_locks
            .owner(&file, record.owner, record.lock.pid, is_leased)?;
        if opcode == Opcode::GetLock {
            let found =
                open_files
                    .owner_locks
                    .name_holder(file.inode.0.id, record.owner, owner.test(lock)?)?;
            reply.record(&LockReply {
                lock: from_home(&found),
            });
            return Ok(Outcome::Reply);
        }
        return match owner.set(lock) {
            Err(Errno::AGAIN | Errno::ACCESS) if wait => Ok(Outcome::Wait(LockWait {
                unique: request.header.unique,
                open: Open::File(file),
                what: PendingLock::Owned(owner, lock),
                creator: None,
            })),
            result => result.map(|()| Outcome::Reply),
        };
    }
    if record.flags & LOCK_OFD == 0 {
        return Ok(Outcome::RecordLock {
            unique: request.header.unique,
            pid: request.header.pid,
            owner: record.owner,
            inode,
            descriptor: rustix::io::fcntl_dupfd_cloexec(file.handle.lockable()?, 0)?,
            kind: match opcode {
                _ if is_granted => LockKind::Granted,
                _ if behind => LockKind::Unlock,
                Opcode::GetLock => LockKind::Get,
                Opcode::SetLock => LockKind::Set,
                _ => LockKind::SetWait,
            },
            lock,
        });
    }

    file.locks.store(true, Ordering::Release);
    owner_locks::separate(&file, is_leased)?;
    // OFD lock commands require `l_pid` to be zero.
    lock.l_pid = 0;
    if opcode == Opcode::GetLock {
        sys::ofd_lock(file.handle.lockable()?, libc::F_OFD_GETLK, &mut lock)?;
        reply.record(&LockReply {
            lock: from_home(&lock),
        });
        return Ok(Outcome::Reply);
    }
    match sys::ofd_lock(file.handle.lockable()?, libc::F_OFD_SETLK, &mut lock) {
        Err(Errno::AGAIN | Errno::ACCESS) if wait => Ok(Outcome::Wait(LockWait {
            unique: request.header.unique,
            open: Open::File(file),
            what: PendingLock::Description(lock),
            creator: None,
        })),
        result => result.map(|()| Outcome::Reply),
    }
}

fn flock(
    tree: &Tree,
    request: &RequestCursor<'_>,
    record: &LockRequest,
    wait: bool,
    open: Open,
) -> Result<Outcome> {
    let (now, later) = match record.lock.kind as i32 {
        libc::F_RDLCK => (FlockOperation::NonBlockingLockShared, FlockOperation::LockShared),
        libc::F_WRLCK => (
            FlockOperation::NonBlockingLockExclusive,
            FlockOperation::LockExclusive,
        ),
        libc::F_UNLCK => (FlockOperation::NonBlockingUnlock, FlockOperation::Unlock),
        _ => return Err(Errno::INVAL),
    };
    let may_yield = record.flags & LOCK_ASYNC == 0 && later != FlockOperation::Unlock;
    let creator = match &open {
        Open::File(file) if may_yield => Creator::of(tree, file),
        _ => None,
    };

    if creator.is_none() {
        match rustix::fs::flock(open.lockable()?, now) {
            Err(Errno::AGAIN) if wait => {}
            result => return result.map(|()| Outcome::Reply),
        }
    }
    Ok(Outcome::Wait(LockWait {
        unique: request.header.unique,
        open,
        what: PendingLock::Flock(if wait { later } else { now }),
        creator,
    }))
}

/// Converts a FUSE lock, with its inclusive range, to a `struct flock`.
pub fn to_home(lock: &FileLock) -> Result<libc::flock> {
    if !matches!(lock.kind as i32, libc::F_RDLCK | libc::F_WRLCK | libc::F_UNLCK) {
        return Err(Errno::INVAL);
    }
    let start = i64::try_from(lock.start).map_err(|_| Errno::INVAL)?;
    let end = i64::try_from(lock.end).map_err(|_| Errno::INVAL)?;
    let length = match end {
        i64::MAX => 0,
        _ if end < start => return Err(Errno::INVAL),
        _ => end - start + 1,
    };
    Ok(libc::flock {
        l_type: lock.kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: length,
        l_pid: 0,
    })
}

/// Converts a `struct flock` with whence `SEEK_SET` to a FUSE lock.
pub fn from_home(lock: &libc::flock) -> FileLock {
    let end = match lock.l_len {
        0 => i64::MAX,
        length => lock.l_start.saturating_add(length - 1),
    };
    FileLock {
        start: lock.l_start as u64,
        end: end as u64,
        kind: lock.l_type as u32,
        // The pid is -1 for OFD locks.
        pid: Pid::from_raw(lock.l_pid),
    }
}

/// Builds the reply to a [`LockKind::Get`] from the `F_GETLK` result, whose whence must be `SEEK_SET`.
pub fn get_lock_reply(unique: u64, found: &libc::flock) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, unique);
    reply.record(&LockReply {
        lock: from_home(found),
    });
    reply.finish(Ok(()));
    bytes
}

/// Builds a reply to FUSE request `unique` that carries only `errno`, which is 0 for success.
pub fn status_reply(unique: u64, errno: afield_linux::Errno) -> [u8; size_of::<ReplyHeader>()] {
    let header = ReplyHeader {
        length: EMPTY_REPLY_BYTES,
        error: -errno.as_raw(),
        unique,
    };
    let mut bytes = [0; size_of::<ReplyHeader>()];
    bytes.copy_from_slice(header.as_bytes());
    bytes
}
