//! Counts a node's own changes to files, for which it gets no invalidations.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use afield_abi::fuse::{Opcode, OpenRequest};

use super::decode::RequestCursor;

/// Counts the file-modifying requests from one node, to detect those that race with a prefetch.
#[derive(Debug, Default)]
pub(super) struct Changes {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// Guard that counts a file-modifying request as in progress, so that a concurrent prefetch can detect the
/// race.
#[derive(Debug)]
pub struct ChangeInProgress<'a>(&'a Changes);

impl Drop for ChangeInProgress<'_> {
    fn drop(&mut self) {
        let ended = self.0.ended.fetch_add(1, Ordering::SeqCst);
        debug_assert!(
            ended < self.0.begun.load(Ordering::SeqCst),
            "a change ends once, after it has begun"
        );
    }
}

impl Changes {
    /// Returns a guard to hold while executing `request`, if it may modify files.
    pub(super) fn begin(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<ChangeInProgress<'_>> {
        changes(opcode, request).then(|| {
            self.begun.fetch_add(1, Ordering::SeqCst);
            fence(Ordering::Release);
            ChangeInProgress(self)
        })
    }

    /// Returns how many of the node's file-modifying requests have completed, or `None` while one is in
    /// progress.
    pub(super) fn settled(&self) -> Option<u64> {
        // As in a seqlock: a caller that has seen part of a change must also see that it has begun.
        fence(Ordering::Acquire);
        let ended = self.ended.load(Ordering::SeqCst);
        (self.begun.load(Ordering::SeqCst) == ended).then_some(ended)
    }
}

/// Returns true if a FUSE request may modify files. Prefetching must detect such requests, because a node
/// gets no cache invalidations for its own changes.
pub(super) fn changes(opcode: Opcode, request: &RequestCursor<'_>) -> bool {
    match opcode {
        Opcode::Open => {
            let mut request = request.clone();
            let flags = request
                .record::<OpenRequest>()
                .map_or(u32::MAX, |open| open.flags);
            flags & (libc::O_ACCMODE | libc::O_TRUNC) as u32 != libc::O_RDONLY as u32
        }
        Opcode::Release => false,
        _ => super::may_change(opcode),
    }
}
