//! Namespaces, mounts and host names of a sandbox.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;

use afield_linux::{Errno, Pid};

/// `_IOR(229, 0, uint32_t)`, as in `linux/fuse.h`.
const FUSE_DEV_IOC_CLONE: libc::c_ulong = 0x8004_e500;

/// Requests `SIGKILL` when the thread that forked the caller exits. Fails with `ESRCH` if the expected
/// `parent` has already exited.
pub fn die_with_parent(parent: Option<Pid>) -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) }.into())?;
    if parent.is_some_and(|parent| parent != Pid::current_parent()) {
        return Err(Errno::ESRCH.into());
    }
    Ok(())
}

/// Moves the caller into new namespaces of the given `CLONE_NEW*` kinds.
pub fn unshare(flags: i32) -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::unshare(flags) }.into()).map(drop)
}

/// Attaches the new `/dev/fuse` descriptor `device` to the same FUSE connection as `mounted`.
pub fn join_connection(device: BorrowedFd<'_>, mounted: BorrowedFd<'_>) -> io::Result<()> {
    let number = mounted.as_raw_fd() as u32;
    // SAFETY: the ioctl reads one live integer.
    super::check(unsafe { libc::ioctl(device.as_raw_fd(), FUSE_DEV_IOC_CLONE, &number) }.into()).map(drop)
}

/// Calls mount(2). An empty `source`, `kind` or `data` is passed as a null pointer.
pub fn mount(source: &CStr, target: &CStr, kind: &CStr, flags: u64, data: &CStr) -> io::Result<()> {
    let pointer = |text: &CStr| {
        if text.is_empty() {
            std::ptr::null()
        } else {
            text.as_ptr()
        }
    };
    // SAFETY: all pointers are null or NUL-terminated strings that live across the call.
    let result = unsafe {
        libc::mount(
            pointer(source),
            target.as_ptr(),
            pointer(kind),
            flags,
            pointer(data).cast(),
        )
    };
    super::check(result.into()).map(drop)
}

/// Makes the current directory the root and detaches the old root.
pub fn pivot_here() -> io::Result<()> {
    // SAFETY: constant NUL-terminated strings.
    super::check(unsafe { libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), c".".as_ptr()) })?;
    // The old root is stacked on the new one at ".".
    // SAFETY: as above.
    super::check(unsafe { libc::umount2(c".".as_ptr(), libc::MNT_DETACH) }.into()).map(drop)
}

/// Sets the host and domain name of the UTS namespace.
pub fn set_names(host: &str, domain: &str) -> io::Result<()> {
    // SAFETY: pointer and length of live strings.
    unsafe {
        super::check(libc::sethostname(host.as_ptr().cast(), host.len()).into())?;
        super::check(libc::setdomainname(domain.as_ptr().cast(), domain.len()).into())?;
    }
    Ok(())
}

/// Changes the working directory of a process that is about to become a guest.
pub fn change_directory(path: &Path) -> io::Result<()> {
    std::env::set_current_dir(path)
}
