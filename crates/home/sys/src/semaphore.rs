//! The memory of a POSIX semaphore, and futex calls on it.

use std::os::fd::BorrowedFd;
use std::ptr;
use std::sync::atomic::AtomicU64;

use afield_abi::semaphore::BYTES;
use afield_linux::Errno;
use afield_linux::arch::page_bytes;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::time::Timespec;

use crate::interrupt::{self, Flag};
use crate::object::result;

type Words = [AtomicU64; BYTES as usize / size_of::<u64>()];

/// Tells the supervisor of a spread job that the caller's guest is lost, even if the agent is gone. The job's filter
/// reports an `mmap` with the arguments of `sem_open`, here for descriptor -1.
pub fn report_loss() {
    // SAFETY: the call fails with `EBADF`, and so maps nothing.
    unsafe {
        libc::mmap(
            ptr::null_mut(),
            BYTES as usize,
            libc::PROT_NONE,
            libc::MAP_SHARED,
            -1,
            0,
        )
    };
}

/// A shared mapping of a semaphore's file. If the file is truncated, an access raises `SIGBUS`, as it would in
/// the program.
#[derive(Debug)]
pub struct Semaphore(*mut Words);

// SAFETY: the mapping stays in place until dropped, and is accessed only through atomics.
unsafe impl Send for Semaphore {}
// SAFETY: as for `Send`.
unsafe impl Sync for Semaphore {}

impl Semaphore {
    pub fn map(file: BorrowedFd<'_>) -> rustix::io::Result<Self> {
        Self::map_length(file, page_bytes())
    }

    /// Maps the file with the arguments of `sem_open`, so that a job's supervisor is notified.
    pub fn map_visibly(file: BorrowedFd<'_>) -> rustix::io::Result<Self> {
        Self::map_length(file, BYTES)
    }

    fn map_length(file: BorrowedFd<'_>, length: u64) -> rustix::io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses.
        let start = unsafe {
            mmap(
                ptr::null_mut(),
                length as usize,
                access,
                MapFlags::SHARED,
                file,
                0,
            )
        }?;
        Ok(Self(start.cast()))
    }

    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned and large enough, and lives as long as `self`.
        unsafe { &*self.0 }
    }

    /// Calls `FUTEX_WAIT_BITSET` on the word at `offset`. `deadline` refers to `CLOCK_MONOTONIC`.
    pub fn wait(
        &self,
        flag: &Flag,
        offset: u64,
        [value, bits]: [u32; 2],
        deadline: Option<&Timespec>,
    ) -> Result<i64, Errno> {
        self.futex(flag, libc::FUTEX_WAIT_BITSET, offset, [value, bits], deadline)
    }

    /// Calls `FUTEX_WAKE_BITSET` on the word at `offset`.
    pub fn wake(&self, offset: u64, [count, bits]: [u32; 2]) -> Result<i64, Errno> {
        self.futex(
            &Flag::default(),
            libc::FUTEX_WAKE_BITSET,
            offset,
            [count, bits],
            None,
        )
    }

    fn futex(
        &self,
        flag: &Flag,
        command: i32,
        offset: u64,
        [value, bits]: [u32; 2],
        deadline: Option<&Timespec>,
    ) -> Result<i64, Errno> {
        if offset >= BYTES {
            return Err(Errno::EFAULT);
        }

        let deadline = deadline.map_or(ptr::null(), ptr::from_ref);
        let arguments = [
            self.0 as u64 + offset,
            command as u64,
            value.into(),
            deadline as u64,
            0,
            bits.into(),
        ];
        loop {
            // SAFETY: both commands only read the word and the deadline, which are valid.
            match result(unsafe { interrupt::call(flag, libc::SYS_futex, arguments) }) {
                Err(Errno::EINTR) if !flag.is_set() => {}
                result => return result,
            }
        }
    }
}

impl Drop for Semaphore {
    fn drop(&mut self) {
        // SAFETY: no reference to the mapping remains.
        let unmapped = unsafe { munmap(self.0.cast(), BYTES as usize) };
        debug_assert_eq!(unmapped, Ok(()));
    }
}
