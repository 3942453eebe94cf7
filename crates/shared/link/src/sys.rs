//! Low-level wrappers for shared memory, allocator tuning and thread priority.
//!
//! The shared memory carries large reads and writes between home and a node on the same machine. Neither side
//! interprets the data in place, so concurrent writes by an untrusted peer are safe.

use std::ffi::c_void;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;

use rustix::fs::{MemfdFlags, SealFlags};

pub mod compare;
pub mod options;
pub mod owner;

/// Makes `malloc` keep large freed buffers for reuse, because getting freshly zeroed pages for each frame
/// costs as much as encrypting the frame. Use it only in processes whose memory footprint is not critical.
pub fn keep_freed_memory() {
    // SAFETY: `mallopt` takes only integers.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 16 << 20);
    }
}

/// Creates a non-blocking, close-on-exec signalfd for `signals` (bit `n - 1` for signal `n`).
pub fn signal_descriptor(signals: u64) -> io::Result<OwnedFd> {
    // SAFETY: the kernel's signal set is one 64-bit word.
    let result = unsafe {
        libc::syscall(
            libc::SYS_signalfd4,
            -1,
            &raw const signals,
            size_of::<u64>(),
            libc::SFD_CLOEXEC | libc::SFD_NONBLOCK,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(result as i32) })
}

/// Lowers the calling thread's scheduling priority.
pub fn lower_priority() {
    const NICE: i32 = 10;
    // On Linux the nice value is per thread, and raising it is always permitted.
    let _ = rustix::process::setpriority_process(None, NICE);
}

/// Size of the I/O buffer memory that home shares with a node on the same machine, in bytes.
pub const AREA_BYTES: usize = 16 << 20;

/// A buffer that a system call reads from.
#[derive(Debug, Clone, Copy)]
pub struct RawSlice<'a> {
    start: *const u8,
    length: usize,
    owner: PhantomData<&'a [u8]>,
}

impl<'a> From<&'a [u8]> for RawSlice<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self {
            start: bytes.as_ptr(),
            length: bytes.len(),
            owner: PhantomData,
        }
    }
}

impl RawSlice<'_> {
    /// Returns the buffer's address.
    pub fn start(&self) -> *const u8 {
        self.start
    }

    /// Returns the buffer's length in bytes.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Truncates the buffer to at most `count` bytes.
    #[must_use]
    pub fn truncate(self, count: usize) -> Self {
        Self {
            length: count.min(self.length),
            ..self
        }
    }

    /// Returns the buffer without its first `count` bytes.
    #[must_use]
    pub fn after(self, count: usize) -> Self {
        let count = count.min(self.length);
        Self {
            start: self.start.wrapping_add(count),
            length: self.length - count,
            owner: PhantomData,
        }
    }
}

/// A buffer that a system call writes to.
#[derive(Debug)]
pub struct RawSliceMut<'a> {
    start: *mut u8,
    length: usize,
    owner: PhantomData<&'a mut [u8]>,
}

impl<'a> From<&'a mut [u8]> for RawSliceMut<'a> {
    fn from(bytes: &'a mut [u8]) -> Self {
        Self {
            start: bytes.as_mut_ptr(),
            length: bytes.len(),
            owner: PhantomData,
        }
    }
}

impl RawSliceMut<'_> {
    /// Returns the buffer's address.
    pub fn start(&self) -> *mut u8 {
        self.start
    }

    /// Returns the buffer without its first `count` bytes.
    #[must_use]
    pub fn after(self, count: usize) -> Self {
        let count = count.min(self.length);
        Self {
            start: self.start.wrapping_add(count),
            length: self.length - count,
            owner: PhantomData,
        }
    }

    /// Returns the buffer's length in bytes.
    pub fn length(&self) -> usize {
        self.length
    }
}

/// A mapping of the I/O buffer memory that home shares with a node on the same machine.
#[derive(Debug)]
pub struct Area {
    base: NonNull<u8>,
}

// SAFETY: the mapping stays in place until dropped, and is accessed only by system calls and raw copies.
unsafe impl Send for Area {}
// SAFETY: as for `Send`.
unsafe impl Sync for Area {}

impl Area {
    /// Creates the I/O buffer memory that home shares with a node on the same machine: a memfd sealed against
    /// resizing.
    pub fn create() -> io::Result<OwnedFd> {
        let file = rustix::fs::memfd_create("afield", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&file, AREA_BYTES as u64)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(file)
    }

    /// Maps a shared memory file.
    ///
    /// # Errors
    /// Any system call error; `InvalidInput` if the file lacks the size or seal that [`Area::create`] sets.
    pub fn map(file: BorrowedFd<'_>) -> io::Result<Self> {
        let size = rustix::fs::fstat(file)?.st_size;
        let seals = rustix::fs::fcntl_get_seals(file)?;
        if size != AREA_BYTES as i64 || !seals.contains(SealFlags::SHRINK) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // SAFETY: a new mapping at an address that the kernel chooses.
        let base = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                AREA_BYTES,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                file.as_fd().as_raw_fd(),
                0,
            )
        };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        NonNull::new(base.cast::<u8>())
            .map(|base| Self { base })
            .ok_or_else(|| io::ErrorKind::OutOfMemory.into())
    }

    fn at(&self, place: usize, length: usize) -> Option<*mut u8> {
        let end = place.checked_add(length)?;
        (end <= AREA_BYTES).then(|| self.base.as_ptr().wrapping_add(place))
    }

    /// Returns `length` bytes at offset `place` of the shared memory, for a system call to read from. `None`
    /// if out of bounds.
    pub fn slice(&self, place: usize, length: usize) -> Option<RawSlice<'_>> {
        Some(RawSlice {
            start: self.at(place, length)?,
            length,
            owner: PhantomData,
        })
    }

    /// Returns `length` bytes at offset `place` of the shared memory, for a system call to write to. `None`
    /// if out of bounds.
    pub fn slice_mut(&self, place: usize, length: usize) -> Option<RawSliceMut<'_>> {
        Some(RawSliceMut {
            start: self.at(place, length)?,
            length,
            owner: PhantomData,
        })
    }

    /// Copies `bytes` to offset `place` of the memory that home and the node share. Returns false if out of
    /// bounds.
    pub fn put(&self, place: usize, bytes: &[u8]) -> bool {
        let Some(start) = self.at(place, bytes.len()) else {
            return false;
        };
        // SAFETY: `at` checked that the range lies within the mapping, to which no references exist. A
        // concurrent write affects only the values of these bytes.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), start, bytes.len()) };
        true
    }

    /// Fills `bytes` from offset `place` of the memory that home and the node share. Returns false if out of
    /// bounds.
    pub fn get(&self, place: usize, bytes: &mut [u8]) -> bool {
        let Some(start) = self.at(place, bytes.len()) else {
            return false;
        };
        // SAFETY: as in `put`.
        unsafe { std::ptr::copy_nonoverlapping(start, bytes.as_mut_ptr(), bytes.len()) };
        true
    }
}

impl Drop for Area {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping, and all borrows of it have ended.
        unsafe { libc::munmap(self.base.as_ptr().cast::<c_void>(), AREA_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_bounds_slices_are_rejected() {
        let file = Area::create().unwrap();
        let area = Area::map(file.as_fd()).unwrap();
        assert_eq!(area.slice(AREA_BYTES - 1, 1).map(|data| data.length()), Some(1));
        for (place, length) in [(AREA_BYTES, 1), (1, AREA_BYTES), (usize::MAX, 2), (2, usize::MAX)] {
            assert!(area.slice(place, length).is_none());
            assert!(area.slice_mut(place, length).is_none());
        }
        assert!(!area.put(AREA_BYTES - 1, &[1, 2]));
        assert!(!area.get(AREA_BYTES - 1, &mut [1, 2]));
        assert!(area.put(70_000, b"some"));
        let mut bytes = [0; 4];
        rustix::io::pread(&file, &mut bytes, 70_000).unwrap();
        assert_eq!(&bytes, b"some");
        assert!(rustix::fs::ftruncate(&file, 1).is_err());
        let mut bytes = [0; 4];
        assert!(area.get(70_000, &mut bytes));
        assert_eq!(&bytes, b"some");
        let other = rustix::fs::memfd_create("other", MemfdFlags::CLOEXEC).unwrap();
        assert!(Area::map(other.as_fd()).is_err());
    }
}
