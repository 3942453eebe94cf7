//! Locates the thread ID in glibc's thread control block, `struct pthread`.

use crate::image::Thread;

/// The offsets of `tid` and `robust_head` from the thread pointer.
const ID_OFFSET: u64 = 0x2d0;
const ROBUST_LIST_OFFSET: u64 = 0x2e0;
/// Upper bound on the size of the block.
const BLOCK_BYTES_MAX: u64 = 0x1000;

impl Thread {
    /// Returns the address at which the C library is expected to store this thread's ID. The layout is private, so
    /// the caller must check that the ID is there.
    ///
    /// That is the `clear_child_tid` address, except since glibc 2.43, which has the kernel clear another field. The
    /// addresses that the thread has registered show whether it has glibc's block.
    pub fn id_address(&self) -> u64 {
        let block = self.pointer();
        let is_glibc = self.robust_list.0.wrapping_sub(block) == ROBUST_LIST_OFFSET
            || (ID_OFFSET..BLOCK_BYTES_MAX).contains(&self.clear_tid.wrapping_sub(block));
        match is_glibc {
            true => block.wrapping_add(ID_OFFSET),
            false => self.clear_tid,
        }
    }

    pub(crate) fn pointer(&self) -> u64 {
        self.registers.fs_base
    }
}
