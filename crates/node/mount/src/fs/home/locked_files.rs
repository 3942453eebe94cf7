//! Tracks open files that hold `flock` or open file description locks.
//!
//! Home holds each such lock under a FUSE file handle. To find the locks of a guest's descriptor, the node
//! needs that handle, which the kernel reveals only in FUSE requests. The sandbox's init therefore triggers a
//! request: it tests the descriptor for a lock at an offset that no program uses. The FUSE server recognizes
//! the offset and records the handle.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use afield_abi::fuse::{FileLock, LOCK_FLOCK, LOCK_OFD, LockReply, LockRequest, Opcode};
use zerocopy::IntoBytes;

use super::super::{INIT, Request, data_reply, lock};

/// The base offset of the dummy lock tests that reveal a descriptor's FUSE file handle.
///
/// The sandbox's init tests for a lock on the descriptor, which makes the kernel send the handle to the FUSE
/// server in a `GETLK` request. Each test adds its own ID to this offset.
pub const PROBE_OFFSET: i64 = i64::MAX - (1 << 40);

/// The FUSE handles of open files that may hold `flock` or open file description locks.
#[derive(Debug, Default)]
pub struct LockedFiles {
    files: Mutex<HashSet<u64>>,
    probe_next: AtomicU32,
    /// The FUSE file handles seen in dummy `GETLK` requests, by each request's probe ID. afield makes such a
    /// request to learn which handle belongs to a guest's descriptor.
    probed: Mutex<HashMap<u32, u64>>,
}

impl LockedFiles {
    /// Returns true if no open file is locked.
    pub fn is_empty(&self) -> bool {
        lock(&self.files).is_empty()
    }

    /// Updates the set of locked files for a guest's FUSE lock or unlock request. Only `flock` and open file
    /// description locks are tracked.
    pub(super) fn note(&self, request: &Request<'_>) {
        let Ok(record) = request.record::<LockRequest>() else {
            return;
        };
        if record.flags & (LOCK_FLOCK | LOCK_OFD) == 0 {
            return;
        }
        // Unlocking a byte range may leave other ranges locked.
        match record.flags & LOCK_FLOCK != 0 && record.lock.kind as i32 == libc::F_UNLCK {
            true => lock(&self.files).remove(&record.handle),
            false => lock(&self.files).insert(record.handle),
        };
    }

    /// Stops tracking a file handle that has been released.
    pub(super) fn closed(&self, handle: u64) {
        lock(&self.files).remove(&handle);
    }

    /// Allocates an ID for a dummy `GETLK` request on a guest's descriptor. The request's only purpose is to
    /// show the FUSE server the descriptor's file handle.
    pub fn new_probe(&self) -> u32 {
        self.probe_next.fetch_add(1, Ordering::Relaxed)
    }

    /// Answers a dummy FUSE `GETLK` request and saves its file handle. The sandbox's init process makes such
    /// a request to reveal which handle belongs to a descriptor. Returns `None` for other requests.
    pub(in crate::fs) fn answer(&self, request: &Request<'_>) -> Option<Vec<u8>> {
        if request.opcode != Opcode::GetLock || request.header.pid != INIT {
            return None;
        }
        let record: LockRequest = request.record().ok()?;
        let question = record.lock.start.checked_sub(PROBE_OFFSET as u64)?;
        lock(&self.probed).insert(u32::try_from(question).ok()?, record.handle);
        let free = LockReply {
            lock: FileLock {
                kind: libc::F_UNLCK as u32,
                ..FileLock::default()
            },
        };
        Some(data_reply(request.header.unique, &[free.as_bytes()]))
    }

    /// Removes and returns the FUSE file handle found by the probe with ID `question`. A probe is a dummy
    /// lock test that shows the FUSE server a descriptor's file handle.
    pub fn take_probed(&self, question: u32) -> Option<u64> {
        lock(&self.probed).remove(&question)
    }

    /// Returns whether the open file `handle` may hold a lock.
    pub fn contains(&self, handle: u64) -> bool {
        lock(&self.files).contains(&handle)
    }
}
