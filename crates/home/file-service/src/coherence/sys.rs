//! System call wrappers for fanotify, file handles, leases and mount IDs.

use std::collections::HashSet;
use std::ffi::CStr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::io::Errno;

type Result<T> = std::result::Result<T, Errno>;

/// Maximum size of a Linux file handle in bytes.
pub const HANDLE_BYTES_MAX: usize = 128;

/// `AT_HANDLE_FID`: requests a handle that only identifies a file, as in fanotify events.
const AT_HANDLE_FID: libc::c_int = 0x200;

/// System call number of `listmount`, the same on all architectures.
const SYS_LISTMOUNT: libc::c_long = 458;

/// A file handle, as `name_to_handle_at` fills it.
#[repr(C)]
struct RawHandle {
    bytes: u32,
    kind: i32,
    handle: [u8; HANDLE_BYTES_MAX],
}

fn last_errno() -> Errno {
    let error = std::io::Error::last_os_error();
    Errno::from_raw_os_error(error.raw_os_error().unwrap_or(libc::EIO))
}

fn check(result: libc::c_long) -> Result<i32> {
    if result < 0 {
        return Err(last_errno());
    }
    Ok(result as i32)
}

/// Creates a fanotify group with the `FAN_REPORT_*` flags in `report`.
pub fn new_group(report: libc::c_uint) -> Result<OwnedFd> {
    let flags = libc::FAN_CLASS_NOTIF | libc::FAN_NONBLOCK | libc::FAN_CLOEXEC | report;
    // SAFETY: all arguments are integers.
    let group = check(unsafe { libc::fanotify_init(flags, 0) }.into())?;
    // SAFETY: the call returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(group) })
}

fn change_mark(group: BorrowedFd<'_>, flags: libc::c_uint, mask: u64, path: &CStr) -> Result<()> {
    // SAFETY: `path` is a NUL-terminated string.
    let result =
        unsafe { libc::fanotify_mark(group.as_raw_fd(), flags, mask, libc::AT_FDCWD, path.as_ptr()) };
    check(result.into()).map(drop)
}

/// Subscribes the fanotify `group` to the events in `mask` on the inode at `path`, following symlinks.
pub fn add_mark(group: BorrowedFd<'_>, mask: u64, path: &CStr) -> Result<()> {
    change_mark(group, libc::FAN_MARK_ADD, mask, path)
}

/// Unsubscribes the fanotify `group` from the events in `mask` on the inode at `path`.
pub fn remove_mark(group: BorrowedFd<'_>, mask: u64, path: &CStr) -> Result<()> {
    change_mark(group, libc::FAN_MARK_REMOVE, mask, path)
}

/// Removes all inode marks from the fanotify `group`.
pub fn remove_all_marks(group: BorrowedFd<'_>) -> Result<()> {
    change_mark(group, libc::FAN_MARK_FLUSH, 0, c"/")
}

/// Returns the type and bytes of a file's handle. `file` may be any kind of descriptor.
pub fn handle(file: BorrowedFd<'_>) -> Result<(i32, Vec<u8>)> {
    let mut raw = RawHandle {
        bytes: HANDLE_BYTES_MAX as u32,
        kind: 0,
        handle: [0; HANDLE_BYTES_MAX],
    };
    let mut mount: libc::c_int = 0;
    let mut ask = |flags: libc::c_int| {
        // SAFETY: the kernel reads an empty string, and writes at most `raw.bytes` handle bytes and one
        // integer to `mount`.
        check(unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                file.as_raw_fd(),
                c"".as_ptr(),
                &raw mut raw,
                &raw mut mount,
                flags,
            )
        })
    };

    match ask(libc::AT_EMPTY_PATH | AT_HANDLE_FID) {
        // Kernels before 6.5 lack `AT_HANDLE_FID`.
        Err(Errno::INVAL) => ask(libc::AT_EMPTY_PATH)?,
        other => other?,
    };
    let bytes = raw.handle.get(..raw.bytes as usize).ok_or(Errno::OVERFLOW)?;
    Ok((raw.kind, bytes.to_vec()))
}

/// Returns the magic number and ID of the file system that contains `file`.
pub fn file_system(file: BorrowedFd<'_>) -> Result<(u32, [u8; 8])> {
    let mut figures = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: `figures` is valid for writing one `statfs` struct.
    check(unsafe { libc::fstatfs(file.as_raw_fd(), figures.as_mut_ptr()) }.into())?;
    // SAFETY: the call succeeded, so the struct is initialized.
    let figures = unsafe { figures.assume_init() };
    // SAFETY: `fsid_t` is two 32-bit integers; its fields are merely private.
    let id = unsafe { std::mem::transmute::<libc::fsid_t, [u8; 8]>(figures.f_fsid) };
    Ok((figures.f_type as u32, id))
}

/// `struct fscrypt_key_specifier`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct KeyName {
    r#type: [u32; 2],
    bytes: [u8; 32],
}

/// Returns the name of an fscrypt directory's key.
pub fn key_name(directory: &OwnedFd) -> Result<KeyName> {
    const GET_POLICY_EX: libc::Ioctl = 0xc009_6616;
    const BY_DESCRIPTOR: u32 = 1;
    const BY_IDENTIFIER: u32 = 2;

    /// `struct fscrypt_get_policy_ex_arg`.
    #[repr(C)]
    struct Policy {
        size: u64,
        bytes: [u8; 24],
    }

    let mut policy = Policy {
        size: 24,
        bytes: [0; 24],
    };
    // SAFETY: the kernel writes at most `size` bytes after that field.
    check(unsafe { libc::ioctl(directory.as_raw_fd(), GET_POLICY_EX, &raw mut policy) }.into())?;
    // Version 1 has the code 0.
    let (r#type, bytes) = match policy.bytes[0] {
        0 => (BY_DESCRIPTOR, &policy.bytes[4..12]),
        2 => (BY_IDENTIFIER, &policy.bytes[8..]),
        _ => return Err(Errno::OPNOTSUPP),
    };

    let mut name = KeyName {
        r#type: [r#type, 0],
        ..KeyName::default()
    };
    name.bytes[..bytes.len()].copy_from_slice(bytes);
    Ok(name)
}

/// Returns whether the file system of `directory` has an fscrypt key.
pub fn has_key(directory: &OwnedFd, name: KeyName) -> Result<bool> {
    const GET_KEY_STATUS: libc::Ioctl = 0xc080_661a;
    const PRESENT: u32 = 2;

    /// `struct fscrypt_get_key_status_arg`.
    #[derive(Default)]
    #[repr(C)]
    struct KeyStatus {
        name: KeyName,
        reserved: [u32; 6],
        status: [u32; 16],
    }

    let mut key = KeyStatus {
        name,
        ..KeyStatus::default()
    };
    // SAFETY: the command reads and writes 128 bytes, the size of `key`.
    check(unsafe { libc::ioctl(directory.as_raw_fd(), GET_KEY_STATUS, &raw mut key) }.into())?;
    Ok(key.status[0] == PRESENT)
}

/// `LSMT_ROOT`: all mounts below this process's root directory.
const ALL_MOUNTS: u64 = u64::MAX;

/// The first version of the kernel's `struct mnt_id_req`.
#[repr(C)]
struct MountRequest {
    size: u32,
    spare: u32,
    mount: u64,
    after: u64,
}

/// Returns the unique, never reused IDs of all mounts reachable by this process, except its root mount.
///
/// # Errors
///
/// `ENOSYS` before Linux 6.8.
pub fn unique_mount_ids() -> Result<HashSet<u64>> {
    const AT_ONCE: usize = 512;
    let mut all = HashSet::new();
    let mut request = MountRequest {
        size: size_of::<MountRequest>() as u32,
        spare: 0,
        mount: ALL_MOUNTS,
        after: 0,
    };
    let mut some = [0u64; AT_ONCE];

    loop {
        // SAFETY: the kernel reads `request` and writes at most `AT_ONCE` IDs, the length of `some`.
        let count = check(unsafe {
            libc::syscall(SYS_LISTMOUNT, &raw const request, some.as_mut_ptr(), AT_ONCE, 0)
        })?;
        let some = some.get(..count as usize).ok_or(Errno::OVERFLOW)?;
        all.extend(some);
        match some.last() {
            Some(last) if some.len() == AT_ONCE => request.after = *last,
            _ => return Ok(all),
        }
    }
}

/// Tries to acquire a lease and releases it immediately.
fn try_lease(file: BorrowedFd<'_>, kind: libc::c_int) -> Result<()> {
    // SAFETY: all arguments are integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) }.into())?;
    // SAFETY: all arguments are integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK) }.into()).map(drop)
}

/// Returns true if the file is not open for writing elsewhere. The test briefly takes a lease. Set `writable`
/// if `file` itself is open for writing. In that case any other open, even a read-only one, makes the result
/// false.
pub fn has_no_writers(file: BorrowedFd<'_>, writable: bool) -> Result<bool> {
    let kind = if writable { libc::F_WRLCK } else { libc::F_RDLCK };
    match crate::files::lock_memory::unless_leased(file, || try_lease(file, kind)).unwrap_or(Ok(())) {
        Ok(()) => Ok(true),
        Err(Errno::AGAIN | Errno::BUSY) => Ok(false),
        Err(errno) => Err(errno),
    }
}

extern "C" fn nothing(_: libc::c_int) {}

/// Installs a no-op `SIGIO` handler, so that a file lease break does not kill the calling process. A break
/// needs no action, because afield releases its leases promptly anyway.
pub fn ignore_lease_signals() {
    // SAFETY: all zeros is a valid `sigaction`; the handler does nothing and is not inherited across
    // `execve`.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = nothing as *const () as usize;
        action.sa_flags = libc::SA_RESTART;
        libc::sigaction(libc::SIGIO, &raw const action, std::ptr::null_mut());
    }
}
