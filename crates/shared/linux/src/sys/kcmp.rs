//! Compares kernel objects of two processes with kcmp(2).
//!
//! The functions that return `bool` are for callers that have [checked](crate::features) that the call is allowed.

use crate::{Errno, Pid, ThreadFd};

const KCMP_FILE: i32 = 0;
const KCMP_VM: i32 = 1;
const KCMP_FILES: i32 = 2;
const KCMP_FS: i32 = 3;
const KCMP_EPOLL_TFD: i32 = 7;

/// Returns whether two descriptors refer to the same open file description. False if either no
/// longer exists.
pub fn same_open_file(one: ThreadFd, other: ThreadFd) -> bool {
    compare(KCMP_FILE, one, other) == 0
}

/// Like [`same_open_file`], but returns `None` if the kernel does not tell.
pub fn shares_open_file(one: ThreadFd, other: ThreadFd) -> Option<bool> {
    match super::check(compare(KCMP_FILE, one, other)) {
        Ok(order) => Some(order == 0),
        Err(error) => matches!(Errno::from(&error), Errno::EBADF | Errno::ESRCH).then_some(false),
    }
}

/// Returns whether two descriptors both exist and refer to different open file descriptions.
pub fn other_open_file(one: ThreadFd, other: ThreadFd) -> bool {
    compare(KCMP_FILE, one, other) > 0
}

fn compare(kind: i32, one: ThreadFd, other: ThreadFd) -> libc::c_long {
    // SAFETY: integers only.
    unsafe {
        libc::syscall(
            libc::SYS_kcmp,
            one.tid.as_raw(),
            other.tid.as_raw(),
            kind,
            u64::from(one.number),
            u64::from(other.number),
        )
    }
}

fn compare_threads(kind: i32, one: Pid, other: Pid) -> libc::c_long {
    compare(kind, ThreadFd::new(one, 0), ThreadFd::new(other, 0))
}

/// Returns whether two threads share a descriptor table.
pub fn same_table(one: Pid, other: Pid) -> bool {
    compare_threads(KCMP_FILES, one, other) == 0
}

/// Whether two threads exist and have different descriptor tables.
pub fn other_table(one: Pid, other: Pid) -> bool {
    compare_threads(KCMP_FILES, one, other) > 0
}

/// Returns whether two threads share an address space.
pub fn same_memory(one: Pid, other: Pid) -> bool {
    compare_threads(KCMP_VM, one, other) == 0
}

/// Whether two threads share their root and working directory (`CLONE_FS`). `None` if the kernel does not tell.
pub fn shares_directories(one: Pid, other: Pid) -> Option<bool> {
    let order = compare_threads(KCMP_FS, one, other);
    (order >= 0).then_some(order == 0)
}

/// Returns whether `file` is registered with the epoll instance `epoll` under descriptor `number`.
///
/// Several files can be registered under one number; `which` is the index of the one to compare.
pub fn is_watched(file: ThreadFd, epoll: ThreadFd, number: u32, which: u32) -> bool {
    #[repr(C)]
    struct Slot {
        epoll: u32,
        number: u32,
        which: u32,
    }
    let slot = Slot {
        epoll: epoll.number,
        number,
        which,
    };
    // SAFETY: the structure is the kernel's `struct kcmp_epoll_slot`, alive during the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_kcmp,
            file.tid.as_raw(),
            epoll.tid.as_raw(),
            KCMP_EPOLL_TFD,
            file.number,
            &raw const slot,
        )
    };
    result == 0
}
