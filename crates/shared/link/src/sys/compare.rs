//! Compares kernel objects of two processes with kcmp(2).

const KCMP_FILE: i32 = 0;
const KCMP_VM: i32 = 1;
const KCMP_FILES: i32 = 2;
const KCMP_EPOLL_TFD: i32 = 7;

/// Returns whether two `(tid, descriptor)` pairs refer to the same open file description. False if either no
/// longer exists.
pub fn same_open_file(one: (i32, u32), other: (i32, u32)) -> bool {
    compare_open_files(one, other) == 0
}

/// Returns whether two `(tid, descriptor)` pairs both exist and refer to different open file descriptions.
pub fn other_open_file(one: (i32, u32), other: (i32, u32)) -> bool {
    compare_open_files(one, other) > 0
}

fn compare_open_files(one: (i32, u32), other: (i32, u32)) -> libc::c_long {
    // SAFETY: integers only.
    unsafe { libc::syscall(libc::SYS_kcmp, one.0, other.0, KCMP_FILE, one.1, other.1) }
}

/// Returns whether two threads share a descriptor table.
pub fn same_table(one: i32, other: i32) -> bool {
    compare_tables(one, other) == 0
}

/// Whether two threads exist and have different descriptor tables.
pub fn other_table(one: i32, other: i32) -> bool {
    compare_tables(one, other) > 0
}

fn compare_tables(one: i32, other: i32) -> libc::c_long {
    // SAFETY: integers only.
    unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_FILES, 0, 0) }
}

/// Returns whether two threads share an address space.
pub fn same_memory(one: i32, other: i32) -> bool {
    // SAFETY: integers only.
    unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_VM, 0, 0) == 0 }
}

/// Returns whether `file` is registered with the epoll instance `epoll` under descriptor `number`.
///
/// `file` and `epoll` are each given as `(tid, descriptor)`. Several files can be registered under one
/// number; `which` is the index of the one to compare.
pub fn is_watched(file: (i32, u32), epoll: (i32, u32), (number, which): (u32, u32)) -> bool {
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
            file.0,
            epoll.0,
            KCMP_EPOLL_TFD,
            file.1,
            &raw const slot,
        )
    };
    result == 0
}
