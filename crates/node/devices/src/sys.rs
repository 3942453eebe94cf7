//! System calls for which rustix has no wrapper.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

/// Calls `fcntl` with `F_GETLK` or `F_SETLK` for the byte at `offset`. Returns the `l_type` field of the
/// `struct flock` after the call.
pub(crate) fn record_lock(file: &OwnedFd, command: i32, kind: i32, offset: i64) -> io::Result<i32> {
    Ok(range_lock(file, command, kind, offset..offset + 1)?.l_type.into())
}

/// Like [`record_lock`], for a `range` that is not empty, and also with the commands for open file descriptions. Returns the whole record.
pub(crate) fn range_lock(
    file: &OwnedFd,
    command: i32,
    kind: i32,
    range: Range<i64>,
) -> io::Result<libc::flock> {
    let mut lock = libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    };
    // SAFETY: these commands access only the record, which outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        0 => Ok(lock),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes all mounts in a detached tree private and `nosuid`, and read-only unless `is_writable` is set.
pub(crate) fn restrict_tree(tree: &OwnedFd, is_writable: bool) -> io::Result<()> {
    let access = if is_writable { 0 } else { libc::MOUNT_ATTR_RDONLY };
    set_attributes(tree, libc::MOUNT_ATTR_NOSUID | access, None)
}

/// Makes all mounts in a detached tree private, and sets `MOUNT_ATTR_*` flags. `ids` is the user namespace for `IDMAP`.
pub(crate) fn set_attributes(tree: &OwnedFd, flags: u64, ids: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: flags,
        attr_clr: 0,
        propagation: libc::MS_PRIVATE,
        userns_fd: ids.map_or(0, |ids| ids.as_raw_fd() as u64),
    };
    let (flags, size) = (libc::AT_EMPTY_PATH | libc::AT_RECURSIVE, size_of_val(&attributes));
    // SAFETY: the path is NUL-terminated, and the kernel reads `size` bytes of the attributes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            flags,
            &raw const attributes,
            size,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
