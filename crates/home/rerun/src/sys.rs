//! A shared mapping of a memfd.

use std::io;
use std::os::fd::BorrowedFd;
use std::ptr;
use std::sync::atomic::AtomicU64;

use rustix::fs::SealFlags;
use rustix::mm::{Advice, MapFlags, ProtFlags};

/// Number of atomic counters at the start of a mapping.
const WORDS: usize = 128;

/// Size of the atomic counters, which precede a mapping's data.
pub const WORDS_BYTES: usize = WORDS * size_of::<u64>();

/// Memory that several processes share: atomic counters, followed by data that is only ever copied.
#[derive(Debug)]
pub struct Mapping {
    base: *mut u8,
    length: usize,
}

// SAFETY: the mapping stays in place until dropped, and is accessed only through atomics and raw copies.
unsafe impl Send for Mapping {}
// SAFETY: as for `Send`.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps the first `length` bytes of `file`, which must be sealed against shrinking.
    pub fn new(file: BorrowedFd<'_>, length: usize) -> io::Result<Self> {
        let is_sealed = rustix::fs::fcntl_get_seals(file)?.contains(SealFlags::SHRINK);
        if !is_sealed || length < WORDS_BYTES || rustix::fs::fstat(file)?.st_size < length as i64 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses. The advice does not change its contents.
        let base = unsafe {
            let base = rustix::mm::mmap(ptr::null_mut(), length, access, MapFlags::SHARED, file, 0)?;
            let _ = rustix::mm::madvise(base, length, Advice::LinuxDontDump);
            base.cast()
        };
        Ok(Self { base, length })
    }

    pub fn words(&self) -> &[AtomicU64; WORDS] {
        // SAFETY: the mapping is page-aligned and large enough, and `put` and `get` exclude this part.
        unsafe { &*self.base.cast() }
    }

    fn address(&self, offset: usize, length: usize) -> Option<*mut u8> {
        let is_data = offset >= WORDS_BYTES && offset.checked_add(length)? <= self.length;
        is_data.then(|| self.base.wrapping_add(offset))
    }

    /// Copies `bytes` to `offset`, unless the range lies outside the data.
    pub fn put(&self, offset: usize, bytes: &[u8]) {
        if let Some(start) = self.address(offset, bytes.len()) {
            // SAFETY: the range lies within the mapping, and no references to it exist.
            unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), start, bytes.len()) };
        }
    }

    /// Returns a copy of a range, or nothing if it lies outside the data.
    pub fn get(&self, offset: usize, length: usize) -> Vec<u8> {
        let Some(start) = self.address(offset, length) else {
            return Vec::new();
        };
        let mut bytes = vec![0; length];
        // SAFETY: the range lies within the mapping. A concurrent write affects only the bytes' values.
        unsafe { ptr::copy_nonoverlapping(start, bytes.as_mut_ptr(), length) };
        bytes
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping, and all borrows of it have ended.
        let _ = unsafe { rustix::mm::munmap(self.base.cast(), self.length) };
    }
}
