//! System calls that `rustix` does not offer, or not in the form needed.

use std::ffi::CStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::sync::LazyLock;

use afield_abi::fuse::FileIoctl;
use afield_linux::file_systems::{FileSystemType, Property};
use rustix::fs::{Mode, OFlags};
use rustix::io::{DupFlags, Errno};
use rustix::mount::{MountAttrFlags, OpenTreeFlags};

type Result<T> = std::result::Result<T, Errno>;

/// The error of the libc call that just returned -1.
fn last_errno() -> Errno {
    Errno::from_raw_os_error(
        std::io::Error::last_os_error()
            .raw_os_error()
            .unwrap_or(libc::EIO),
    )
}

pub(super) fn check(result: libc::c_long) -> Result<usize> {
    usize::try_from(result).map_err(|_| last_errno())
}

/// Appends at most `size` bytes to `target` with `pread`. Returns the count, or 0 at end of file.
pub fn read_append(file: BorrowedFd<'_>, target: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize> {
    target.reserve(size);
    let spare = &mut target.spare_capacity_mut()[..size];
    let (filled, _) = rustix::io::pread(file, spare, offset)?;
    let count = filled.len();
    // SAFETY: `pread` initialized the first `count` bytes of the spare capacity.
    unsafe { target.set_len(target.len() + count) };
    Ok(count)
}

/// Returns a detached, read-only bind mount of `directory`, which must have no mounts below it. Needs no
/// privilege: a child makes it in namespaces of its own.
pub fn read_only_copy(directory: &CStr) -> Result<OwnedFd> {
    let mut slot = rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;

    // The child shares the descriptor table, and its exit raises no signal.
    let flags = libc::CLONE_NEWUSER | libc::CLONE_NEWNS | libc::CLONE_FILES;
    // SAFETY: the child has its own copy of the memory, and makes only system calls before it exits.
    let child = check(unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) })?;
    if child == 0 {
        let status = copy_mount(directory, &mut slot).map_or_else(Errno::raw_os_error, |()| 0);
        // SAFETY: `_exit` runs no destructor, so the shared descriptors stay open.
        unsafe { libc::_exit(status) };
    }

    let mut status = 0;
    // SAFETY: `status` is valid for the write.
    let mut wait = || unsafe { libc::waitpid(child as libc::pid_t, &raw mut status, libc::__WCLONE) };
    rustix::io::retry_on_intr(|| check(wait().into()))?;
    match libc::WIFEXITED(status).then(|| libc::WEXITSTATUS(status)) {
        Some(0) => Ok(slot),
        errno => Err(Errno::from_raw_os_error(errno.unwrap_or(libc::EINTR))),
    }
}

/// Replaces `slot` with a read-only bind mount of `directory`. Does not allocate.
fn copy_mount(directory: &CStr, slot: &mut OwnedFd) -> Result<()> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = rustix::mount::open_tree(rustix::fs::CWD, directory, flags)?;

    let set = MountAttrFlags::MOUNT_ATTR_RDONLY | MountAttrFlags::MOUNT_ATTR_NODEV;
    let change: [u64; 4] = [set.bits().into(), 0, 0, 0];
    // SAFETY: `change` has the layout of `struct mount_attr`. The kernel only reads it and the empty path.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            change.as_ptr(),
            size_of_val(&change),
        )
    })?;
    rustix::io::dup3(tree, slot, DupFlags::CLOEXEC)
}

/// Fills `buffer` with `getdents64`. Returns the byte count, or 0 at the end of the directory.
pub fn directory_records(directory: BorrowedFd<'_>, buffer: &mut [u8]) -> Result<usize> {
    // SAFETY: the kernel writes at most `buffer.len()` bytes to `buffer`.
    check(unsafe {
        libc::syscall(
            libc::SYS_getdents64,
            directory.as_raw_fd(),
            buffer.as_mut_ptr(),
            buffer.len(),
        )
    })
}

/// Sets the size of the file at `path` with `truncate`.
pub fn truncate(path: &CStr, size: u64) -> Result<()> {
    let size = i64::try_from(size).map_err(|_| Errno::INVAL)?;
    // SAFETY: `path` is a NUL-terminated string.
    check(unsafe { libc::truncate(path.as_ptr(), size) }.into()).map(drop)
}

/// Closes a descriptor and returns any error, which is how network file systems report failed writes.
pub fn close(file: OwnedFd) -> Result<()> {
    // SAFETY: the descriptor is owned, and is consumed here.
    check(unsafe { libc::close(file.into_raw_fd()) }.into()).map(drop)
}

/// Gives the calling thread its own umask, working directory and root.
pub fn unshare_file_context() -> Result<()> {
    // SAFETY: affects only what the calling thread shares with others; no memory is touched.
    check(unsafe { libc::unshare(libc::CLONE_FS) }.into()).map(drop)
}

/// Runs `work` in place of the calling thread, with a copy of its umask, working directory and root.
pub fn with_own_file_context<T, F: FnOnce() -> T>(work: F) -> Result<T> {
    const STACK_BYTES: usize = 1 << 20;
    extern "C" fn enter<T, F: FnOnce() -> T>(state: *mut libc::c_void) -> libc::c_int {
        // SAFETY: the pointer is to the state below, whose owner is suspended.
        let (work, result) = unsafe { &mut *state.cast::<(Option<F>, Option<T>)>() };
        *result = work.take().map(|work| work());
        0
    }

    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    let mut state: (Option<F>, Option<T>) = (Some(work), None);
    // Unlike a child, a thread has the pid by which the agent knows its own fanotify events.
    let flags =
        libc::CLONE_THREAD | libc::CLONE_SIGHAND | libc::CLONE_VM | libc::CLONE_FILES | libc::CLONE_VFORK;
    // SAFETY: the new thread has its own aligned stack. `CLONE_VFORK` suspends this one until that has exited, so it has
    // sole use of this thread's locals and thread-local storage.
    let tid = unsafe {
        libc::clone(
            enter::<T, F>,
            stack.as_mut_ptr_range().end.cast(),
            flags,
            (&raw mut state).cast(),
        )
    };
    check(tid.into())?;
    state.1.ok_or(Errno::IO)
}

/// Calls `ioctl` with a pointer to `memory`. Fails with `ENOTTY` unless `command` is in [`FileIoctl::ALL`]
/// and its argument fits.
pub fn ioctl(file: impl AsFd, command: u32, memory: &mut [u8; 32]) -> Result<i32> {
    let fits = |known: &FileIoctl| known.command == command && known.bytes <= memory.len();
    if !FileIoctl::ALL.iter().any(fits) {
        return Err(Errno::NOTTY);
    }
    // SAFETY: the command accesses only its argument, which contains no pointers and fits into `memory`.
    let result = check(
        unsafe {
            libc::ioctl(
                file.as_fd().as_raw_fd(),
                libc::c_ulong::from(command),
                memory.as_mut_ptr(),
            )
        }
        .into(),
    )?;
    Ok(result as i32)
}

/// `fcntl` with one of the open-file-description lock commands.
pub fn ofd_lock(file: BorrowedFd<'_>, command: i32, lock: &mut libc::flock) -> Result<()> {
    assert!(matches!(
        command,
        libc::F_OFD_GETLK | libc::F_OFD_SETLK | libc::F_OFD_SETLKW
    ));
    // SAFETY: these commands take a pointer to a `struct flock`, which `lock` is.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, std::ptr::from_mut(lock)) }.into()).map(drop)
}

/// The kernel's `struct fsxattr`, which holds a file's extended flags and project ID.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct ExtendedFlags {
    flags: u32,
    extent_bytes: u32,
    extents: u32,
    project: u32,
    rest: [u32; 3],
}

/// Returns true if a user, group or project block quota applies to the file, or might apply. With `owner`,
/// the question is about the files that this user and group would create in the directory `file`.
pub fn has_quota(file: BorrowedFd<'_>, owner: Option<(u32, u32)>) -> bool {
    /// `FS_IOC_FSGETXATTR`, the `ioctl` used to read a file's project ID for the quota check.
    const GET_FLAGS: libc::c_ulong = 0x801c_581f;
    static CAN_QUERY: LazyLock<bool> = LazyLock::new(afield_linux::features::can_query_quotas);

    let Ok(status) = rustix::fs::fstat(file) else {
        return true;
    };
    for quota in afield_linux::quota::of(file, owner.unwrap_or((status.st_uid, status.st_gid))) {
        match quota.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO)) {
            Ok(quota) if quota.limits_kib == [0; 2] && quota.inode_limits == [0; 2] => {}
            Err(Errno::PERM | Errno::ACCESS | Errno::NOSYS) if !*CAN_QUERY => match may_have_quotas(file) {
                true => return true,
                false => break,
            },
            // Quotas are unsupported or disabled here.
            Err(Errno::SRCH | Errno::NOSYS | Errno::NOTTY | Errno::INVAL | Errno::OPNOTSUPP) => {}
            _ => return true,
        }
    }

    let mut flags = ExtendedFlags::default();
    // SAFETY: the command fills one `struct fsxattr`, which `flags` is.
    let got = check(unsafe { libc::ioctl(file.as_raw_fd(), GET_FLAGS, &raw mut flags) }.into());
    got.is_ok() && flags.project != 0
}

/// Returns false if the kernel's statistics show that no file system of this type uses quotas.
fn may_have_quotas(file: BorrowedFd<'_>) -> bool {
    let statistics = match FileSystemType::of(file) {
        Ok(kind) if kind.has(Property::NoQuotactl) => return false,
        Ok(kind) if kind.has(Property::CommonQuotas) => "sys/fs/quota/lookups",
        Ok(kind) if kind.has(Property::XfsQuotas) => "fs/xfs/xqm",
        _ => return true,
    };

    match afield_linux::proc::read(statistics) {
        Ok(counts) => counts.is_empty() || counts.split_whitespace().any(|count| count != "0"),
        // A kernel without quotas lacks the file, but so does a `/proc` that shows only processes.
        Err(error) => {
            error.kind() != std::io::ErrorKind::NotFound
                || afield_linux::proc::read("sys/fs/nr_open").is_err()
        }
    }
}

/// Sets the calling thread's file-system user id; an error if the kernel refused.
pub fn set_file_user(uid: u32) -> Result<()> {
    // SAFETY: the arguments are integers; the raw call affects only the calling thread.
    let now = unsafe {
        libc::syscall(libc::SYS_setfsuid, uid);
        libc::syscall(libc::SYS_setfsuid, u32::MAX)
    };
    if now == libc::c_long::from(uid) {
        Ok(())
    } else {
        Err(Errno::PERM)
    }
}

/// Sets the calling thread's file-system group id; an error if the kernel refused.
pub fn set_file_group(gid: u32) -> Result<()> {
    // SAFETY: the arguments are integers; the raw call affects only the calling thread.
    let now = unsafe {
        libc::syscall(libc::SYS_setfsgid, gid);
        libc::syscall(libc::SYS_setfsgid, u32::MAX)
    };
    if now == libc::c_long::from(gid) {
        Ok(())
    } else {
        Err(Errno::PERM)
    }
}

/// Sets the calling thread's supplementary groups.
pub fn set_thread_groups(groups: &[u32]) -> Result<()> {
    // SAFETY: the kernel reads `groups.len()` IDs; the raw call affects only the calling thread.
    check(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) }).map(drop)
}

/// A thread's capability sets, in the layout used by `capget`.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct CapabilitySets {
    sets: [[u32; 3]; 2],
}

impl CapabilitySets {
    /// Replaces the effective set with `capabilities`, limited to the permitted set.
    pub fn with_effective(mut self, capabilities: u64) -> Self {
        self.sets[0][0] = capabilities as u32 & self.sets[0][1];
        self.sets[1][0] = (capabilities >> 32) as u32 & self.sets[1][1];
        self
    }

    /// The effective capabilities.
    pub fn effective(&self) -> u64 {
        u64::from(self.sets[1][0]) << 32 | u64::from(self.sets[0][0])
    }

    /// Builds a thread's capability sets from the effective, permitted and inheritable bit masks, in that
    /// order.
    pub fn new(sets: [u64; 3]) -> Self {
        Self {
            sets: [sets.map(|set| set as u32), sets.map(|set| (set >> 32) as u32)],
        }
    }
}

/// Header for `capget` and `capset`: `_LINUX_CAPABILITY_VERSION_3`, and pid 0 for the calling thread.
const CAPABILITY_HEADER: [u32; 2] = [0x2008_0522, 0];

/// Capabilities of the calling thread.
pub fn thread_capabilities() -> Result<CapabilitySets> {
    let mut header = CAPABILITY_HEADER;
    let mut sets = CapabilitySets::default();
    // SAFETY: version 3 takes a header of two 32-bit words and data of 2 x 3 words, as passed here.
    check(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), &raw mut sets) })?;
    Ok(sets)
}

/// Sets the capabilities of the calling thread.
pub fn set_thread_capabilities(sets: &CapabilitySets) -> Result<()> {
    let mut header = CAPABILITY_HEADER;
    // SAFETY: version 3 takes a header of two 32-bit words and data of 2 x 3 words, as passed here.
    check(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), std::ptr::from_ref(sets)) }).map(drop)
}

/// Returns the calling thread's number of voluntary context switches. Preemption is not counted.
pub fn voluntary_switches() -> i64 {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the kernel fills a `rusage` struct, for which all zeros is also a valid value.
    unsafe {
        libc::getrusage(libc::RUSAGE_THREAD, usage.as_mut_ptr());
        usage.assume_init().ru_nvcsw
    }
}
