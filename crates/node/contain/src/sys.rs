//! System calls for which rustix has no safe wrapper.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use afield_abi::fuse::FLOCK_DIRECTORY;
use afield_abi::usage::{RUSAGE_BYTES, Usage};
use afield_guests::contained::locks::LockMode;
use afield_link::contain::MODES_BYTES;
use afield_linux::Pid;

fn check(result: impl Into<i64>) -> io::Result<i64> {
    match result.into() {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}

/// Keeps the allocator from reading `/proc` and `/sys`, which are home's for the relay.
pub(crate) fn use_one_arena() {
    // SAFETY: integers only.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Forks the relay. Its other threads must hold no lock that the child will use.
pub(crate) fn fork() -> io::Result<Pid> {
    // SAFETY: glibc makes its allocator and thread lists usable in the child. Any other held lock could only block.
    check(unsafe { libc::fork() }).map(|pid| Pid::new(pid as u32))
}

/// Returns the resources that the caller's reaped children have used.
pub(crate) fn usage_of_children() -> io::Result<Usage> {
    let mut bytes = [0; RUSAGE_BYTES];
    // SAFETY: the kernel writes one `struct rusage`, at any alignment.
    check(unsafe { libc::syscall(libc::SYS_getrusage, libc::RUSAGE_CHILDREN, bytes.as_mut_ptr()) })?;
    Ok(Usage::from_rusage(&bytes))
}

/// Calls `kill`, with its meanings for negative targets. A target that is gone is no error.
pub(crate) fn kill(target: i32, signal: i32) -> io::Result<()> {
    // SAFETY: integers only.
    match check(unsafe { libc::kill(target, signal) }) {
        Err(error) if error.raw_os_error() != Some(libc::ESRCH) => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn set_terminal_modes(terminal: &OwnedFd, modes: &[u8; MODES_BYTES]) -> io::Result<()> {
    // SAFETY: the kernel reads one `struct termios2`.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TCSETS2, modes.as_ptr()) }).map(drop)
}

/// Asks the deputy that has taken home's `terminal` to signal the other processes in its foreground group.
pub(crate) fn signal_foreground(terminal: &OwnedFd, signal: i32) -> io::Result<()> {
    // SAFETY: the argument is an integer, although the command declares a pointer.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSIG, signal as libc::c_ulong) }).map(drop)
}

/// Applies `flock` to a directory at home.
pub(crate) fn lock_directory(directory: impl AsFd, operation: i32) -> io::Result<()> {
    // SAFETY: the command encodes no size, and its argument is an integer.
    check(unsafe {
        libc::ioctl(
            directory.as_fd().as_raw_fd(),
            FLOCK_DIRECTORY.into(),
            operation as libc::c_ulong,
        )
    })
    .map(drop)
}

fn first_byte(file: impl AsFd, command: i32, mode: LockMode) -> io::Result<libc::flock> {
    let kind = match mode {
        LockMode::Unlocked => libc::F_UNLCK,
        LockMode::Shared => libc::F_RDLCK,
        LockMode::Exclusive => libc::F_WRLCK,
    };
    let mut lock = libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: 0,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: both callers pass a command that takes a pointer to a `struct flock`.
    check(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) }).map(|_| lock)
}

/// Sets the description's record lock on the first byte of a file, without waiting.
pub(crate) fn lock_first_byte(file: impl AsFd, mode: LockMode) -> io::Result<()> {
    first_byte(file, libc::F_OFD_SETLK, mode).map(drop)
}

/// Returns a lock on that byte which conflicts with `mode`, and the pid of its holder.
pub(crate) fn test_first_byte(file: impl AsFd, mode: LockMode) -> io::Result<(LockMode, i32)> {
    let lock = first_byte(file, libc::F_OFD_GETLK, mode)?;
    let mode = LockMode::of_record(lock.l_type).ok_or(io::ErrorKind::InvalidData)?;
    Ok((mode, lock.l_pid))
}

/// Makes the mount at `path`, and those below it, read-only.
pub(crate) fn make_read_only(path: &CStr) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    let size = size_of_val(&attributes);
    // SAFETY: the path is NUL-terminated, and the kernel reads `size` bytes of the attributes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            libc::AT_RECURSIVE,
            &raw const attributes,
            size,
        )
    };
    check(result).map(drop)
}

fn set_option<T>(socket: &OwnedFd, (level, name): (i32, i32), value: &T) -> io::Result<()> {
    let (address, size) = (std::ptr::from_ref(value).cast(), size_of::<T>() as u32);
    // SAFETY: the kernel only reads the value, and whatever that points to.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, address, size) }).map(drop)
}

/// Lets an IP socket use any address as its own.
pub(crate) fn make_transparent(socket: &OwnedFd) -> io::Result<()> {
    set_option(socket, (libc::SOL_IP, libc::IP_TRANSPARENT), &1_i32)
}

/// Sets whether a socket discards the packets that arrive.
pub(crate) fn set_discarding(socket: &OwnedFd, discards: bool) -> io::Result<()> {
    if !discards {
        return set_option(socket, (libc::SOL_SOCKET, libc::SO_DETACH_FILTER), &0_i32);
    }

    let mut keep_nothing = libc::sock_filter {
        code: (libc::BPF_RET | libc::BPF_K) as u16,
        jt: 0,
        jf: 0,
        k: 0,
    };
    let program = libc::sock_fprog {
        len: 1,
        filter: &raw mut keep_nothing,
    };
    set_option(socket, (libc::SOL_SOCKET, libc::SO_ATTACH_FILTER), &program)
}
