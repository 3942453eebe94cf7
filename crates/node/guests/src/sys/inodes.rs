//! Identifies the FUSE server's files and open files.

use std::ffi::CStr;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

/// The `handle_type` that `name_to_handle_at` returns for a FUSE file. Such a handle holds an inode ID (high
/// half first) and a generation.
const FUSE_KIND: i32 = 0x81;

/// The kernel's `struct file_handle`, sized for a FUSE handle.
#[derive(Debug, Default)]
#[repr(C)]
struct Handle {
    bytes: u32,
    kind: i32,
    words: [u32; 3],
}

/// A file on a FUSE mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FuseInode {
    /// The ID of the mount.
    pub mount: u64,
    /// The ID that the FUSE server has given the file.
    pub inode: u64,
}

/// Identifies the file at `path`, following symlinks, or returns `None` if it is unreachable or
/// not on FUSE. Sends no request to the FUSE server.
pub fn fuse_inode(path: &CStr) -> Option<FuseInode> {
    fuse_inode_at(libc::AT_FDCWD, path, libc::AT_SYMLINK_FOLLOW)
}

/// Identifies an open file, or returns `None` if it is not on FUSE.
pub fn fuse_inode_of(file: BorrowedFd<'_>) -> Option<FuseInode> {
    fuse_inode_at(file.as_raw_fd(), c"", libc::AT_EMPTY_PATH)
}

fn fuse_inode_at(directory: RawFd, path: &CStr, flags: i32) -> Option<FuseInode> {
    let mut handle = Handle {
        bytes: size_of::<[u32; 3]>() as u32,
        ..Handle::default()
    };
    let mut mount = 0i32;
    // SAFETY: the path is NUL-terminated, and the kernel writes at most the capacity that the handle states.
    let outcome = unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            directory,
            path.as_ptr(),
            &raw mut handle,
            &raw mut mount,
            flags,
        )
    };
    let is_fuse = outcome == 0 && handle.kind == FUSE_KIND && handle.bytes as usize == size_of::<[u32; 3]>();
    let inode = u64::from(handle.words[0]) << 32 | u64::from(handle.words[1]);
    is_fuse.then_some(FuseInode {
        mount: u64::from(mount.unsigned_abs()),
        inode,
    })
}

/// Records, in its offset and with the FUSE server, that `directory` stands for a deputy's `handle`.
pub fn tie_directory(directory: BorrowedFd<'_>, handle: u64) -> std::io::Result<()> {
    rustix::fs::seek(directory, rustix::fs::SeekFrom::Start(handle))?;

    // SAFETY: the command encodes no size, and its argument is an integer.
    match unsafe {
        libc::ioctl(
            directory.as_raw_fd(),
            afield_abi::fuse::TIE_DIRECTORY.into(),
            handle,
        )
    } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
