//! System calls that rustix does not wrap.

/// Whether two threads have one address space.
pub(crate) fn same_address_space(one: i32, other: i32) -> bool {
    const KCMP_VM: i32 = 1;
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_VM, 0, 0) == 0 }
}

/// Whether two descriptors, each given by thread and number, refer to one open file description.
pub(crate) fn same_open_file(one: (i32, u32), other: (i32, u32)) -> bool {
    const KCMP_FILE: i32 = 0;
    let numbers = [one.1, other.1].map(u64::from);
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_kcmp, one.0, other.0, KCMP_FILE, numbers[0], numbers[1]) == 0 }
}
