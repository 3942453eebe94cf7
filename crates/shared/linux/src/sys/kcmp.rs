//! Compares kernel objects of two processes with kcmp(2).
//!
//! The functions that return `bool` are for callers that have [checked](crate::features) that the call is allowed.

use crate::{Errno, Pid};

const KCMP_FILE: i32 = 0;
const KCMP_VM: i32 = 1;
const KCMP_FILES: i32 = 2;
const KCMP_FS: i32 = 3;
const KCMP_EPOLL_TFD: i32 = 7;

/// Returns whether two `(tid, descriptor)` pairs refer to the same open file description. False if either no
/// longer exists.
pub fn same_open_file(one: (Pid, u32), other: (Pid, u32)) -> bool {
    compare(KCMP_FILE, one, other) == 0
}

/// Like [`same_open_file`], but returns `None` if the kernel does not tell.
pub fn shares_open_file(one: (Pid, u32), other: (Pid, u32)) -> Option<bool> {
    match super::check(compare(KCMP_FILE, one, other)) {
        Ok(order) => Some(order == 0),
        Err(error) => matches!(Errno::from(&error), Errno::EBADF | Errno::ESRCH).then_some(false),
    }
}

/// Returns whether two `(tid, descriptor)` pairs both exist and refer to different open file descriptions.
pub fn other_open_file(one: (Pid, u32), other: (Pid, u32)) -> bool {
    compare(KCMP_FILE, one, other) > 0
}

fn compare(kind: i32, one: (Pid, u32), other: (Pid, u32)) -> libc::c_long {
    // SAFETY: integers only.
    unsafe {
        libc::syscall(
            libc::SYS_kcmp,
            one.0.as_raw(),
            other.0.as_raw(),
            kind,
            u64::from(one.1),
            u64::from(other.1),
        )
    }
}

/// Returns whether two threads share a descriptor table.
pub fn same_table(one: Pid, other: Pid) -> bool {
    compare(KCMP_FILES, (one, 0), (other, 0)) == 0
}

/// Whether two threads exist and have different descriptor tables.
pub fn other_table(one: Pid, other: Pid) -> bool {
    compare(KCMP_FILES, (one, 0), (other, 0)) > 0
}

/// Returns whether two threads share an address space.
pub fn same_memory(one: Pid, other: Pid) -> bool {
    compare(KCMP_VM, (one, 0), (other, 0)) == 0
}

/// Whether two threads share their root and working directory (`CLONE_FS`). `None` if the kernel does not tell.
pub fn shares_directories(one: Pid, other: Pid) -> Option<bool> {
    let order = compare(KCMP_FS, (one, 0), (other, 0));
    (order >= 0).then_some(order == 0)
}

/// Returns whether `file` is registered with the epoll instance `epoll` under descriptor `number`.
///
/// `file` and `epoll` are each given as `(tid, descriptor)`. Several files can be registered under one
/// number; `which` is the index of the one to compare.
pub fn is_watched(file: (Pid, u32), epoll: (Pid, u32), (number, which): (u32, u32)) -> bool {
    #[repr(C)]
    struct Slot {
        epoll: u32,
        number: u32,
        which: u32,
    }
    let slot = Slot {
        epoll: epoll.1,
        number,
        which,
    };
    // SAFETY: the structure is the kernel's `struct kcmp_epoll_slot`, alive during the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_kcmp,
            file.0.as_raw(),
            epoll.0.as_raw(),
            KCMP_EPOLL_TFD,
            file.1,
            &raw const slot,
        )
    };
    result == 0
}
