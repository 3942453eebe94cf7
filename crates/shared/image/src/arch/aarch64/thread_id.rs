//! Locates the thread ID in glibc's thread control block, `struct pthread`, which ends at the thread pointer.

use std::ops::Range;

use crate::image::Thread;

/// The distance from `tid` to `robust_head`.
const ID_DISTANCE: u64 = 0x10;
/// The distance from `robust_head` to the end of the block, which depends on the version. musl's block is smaller.
const END_DISTANCE: Range<u64> = 0x400..0x1000;

impl Thread {
    /// Returns the address at which the C library is expected to store this thread's ID. The layout is private, so
    /// the caller must check that the ID is there.
    pub fn id_address(&self) -> u64 {
        let (head, _) = self.robust_list;
        match END_DISTANCE.contains(&self.pointer().wrapping_sub(head)) {
            true => head.wrapping_sub(ID_DISTANCE),
            false => self.clear_tid,
        }
    }

    pub(crate) fn pointer(&self) -> u64 {
        self.state.thread_pointer
    }
}
