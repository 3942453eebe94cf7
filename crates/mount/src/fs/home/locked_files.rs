//! Open files that are locked as such (`flock`, and locks of open file descriptions).
//!
//! Home has such an open file for one of a guest's, and whoever is to go on having the lock has to get that one and no other of the same file. The kernel does not say which open file a descriptor is
//! of, but names it in each request. So init, which may hold files of the world, asks for a lock far behind all that programs lock, and that request is not passed on.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use afield_abi::fuse::{FileLock, LOCK_DESCRIPTION, LOCK_FLOCK, LockReply, LockRequest, Opcode};
use zerocopy::IntoBytes;

use super::super::{INIT, Request, data_reply, lock};

/// Locks from this byte on are questions: the rest is a question's number.
pub const NAMED_FROM: i64 = i64::MAX - (1 << 40);

/// The open files, by the kernel's numbers for them.
#[derive(Debug, Default)]
pub struct LockedFiles {
    files: Mutex<HashSet<u64>>,
    question_next: AtomicU32,
    /// What the kernel has named, by question.
    named: Mutex<HashMap<u32, u64>>,
}

impl LockedFiles {
    /// There are none.
    pub fn is_empty(&self) -> bool {
        lock(&self.files).is_empty()
    }

    /// A guest takes or drops a lock.
    pub(super) fn note(&self, request: &Request<'_>) {
        let Ok(record) = request.record::<LockRequest>() else {
            return;
        };
        if record.flags & (LOCK_FLOCK | LOCK_DESCRIPTION) == 0 {
            return;
        }
        // To drop some of an open file's locks may leave others.
        match record.flags & LOCK_FLOCK != 0 && record.lock.kind as i32 == libc::F_UNLCK {
            true => lock(&self.files).remove(&record.handle),
            false => lock(&self.files).insert(record.handle),
        };
    }

    /// An open file is closed.
    pub(super) fn closed(&self, handle: u64) {
        lock(&self.files).remove(&handle);
    }

    /// The number of a new question.
    pub fn new_question(&self) -> u32 {
        self.question_next.fetch_add(1, Ordering::Relaxed)
    }

    /// Answers init's question.
    pub(super) fn answer(&self, request: &Request<'_>) -> Option<Vec<u8>> {
        if request.opcode != Opcode::GetLock || request.header.pid != INIT {
            return None;
        }
        let record: LockRequest = request.record().ok()?;
        let question = record.lock.start.checked_sub(NAMED_FROM as u64)?;
        lock(&self.named).insert(u32::try_from(question).ok()?, record.handle);
        let free = LockReply {
            lock: FileLock {
                kind: libc::F_UNLCK as u32,
                ..FileLock::default()
            },
        };
        Some(data_reply(request.header.unique, &[free.as_bytes()]))
    }

    /// What the kernel has named, if it is locked.
    pub fn named(&self, question: u32) -> Option<u64> {
        let handle = lock(&self.named).remove(&question)?;
        lock(&self.files).contains(&handle).then_some(handle)
    }
}
