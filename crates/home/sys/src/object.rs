//! Interruptible I/O and control calls on the deputy's open files.
//!
//! `ioctl` is restricted to an allowlist of commands with known argument layouts. All others fail with
//! `ENOTTY`, because a node could otherwise make home's kernel dereference arbitrary pointers.

use std::ffi::CStr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use afield_link::identity::{STAT_BYTES, STAT_MOUNT};
use afield_linux::Errno;
use rustix::fs::{Access, AtFlags, OFlags, StatxFlags};
use rustix::io::{IoSlice, IoSliceMut, ReadWriteFlags};

use crate::interrupt::{self, Flag};

/// Converts a raw system call result into a value or an errno.
pub(crate) fn result(value: i64) -> Result<i64, Errno> {
    if value < 0 {
        Err(Errno::from_raw(-value as i32))
    } else {
        Ok(value)
    }
}

/// Calls `read`, or `pread` if `offset` is given.
pub fn read(
    flag: &Flag,
    file: BorrowedFd<'_>,
    space: &mut [u8],
    offset: Option<i64>,
) -> Result<usize, Errno> {
    let mut arguments = [
        file.as_raw_fd() as u64,
        space.as_mut_ptr() as u64,
        space.len() as u64,
        0,
        0,
        0,
    ];
    let number = match offset {
        Some(offset) => {
            arguments[3] = offset as u64;
            libc::SYS_pread64
        }
        None => libc::SYS_read,
    };
    // SAFETY: `space` is valid for writes of the given length.
    result(unsafe { interrupt::call(flag, number, arguments) }).map(|count| count as usize)
}

/// Waits until `file` is readable or has hung up.
pub fn await_input(flag: &Flag, file: BorrowedFd<'_>) -> Result<(), Errno> {
    let mut poll = libc::pollfd {
        fd: file.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: `poll` is one valid entry, and the timeout and the signal mask are null.
    result(unsafe { interrupt::call(flag, libc::SYS_ppoll, [(&raw mut poll) as u64, 1, 0, 0, 0, 0]) })
        .map(drop)
}

/// Calls `write`, or `pwrite` if `offset` is given.
pub fn write(flag: &Flag, file: BorrowedFd<'_>, data: &[u8], offset: Option<i64>) -> Result<usize, Errno> {
    let mut arguments = [
        file.as_raw_fd() as u64,
        data.as_ptr() as u64,
        data.len() as u64,
        0,
        0,
        0,
    ];
    let number = match offset {
        Some(offset) => {
            arguments[3] = offset as u64;
            libc::SYS_pwrite64
        }
        None => libc::SYS_write,
    };
    // SAFETY: `data` is valid for reads of the given length.
    result(unsafe { interrupt::call(flag, number, arguments) }).map(|count| count as usize)
}

/// Calls `pwritev2` on a regular file, which cannot block for long.
pub fn write_with(
    file: BorrowedFd<'_>,
    data: &[u8],
    offset: Option<i64>,
    flags: i32,
) -> Result<usize, Errno> {
    let (offset, flags) = (
        offset.unwrap_or(-1) as u64,
        ReadWriteFlags::from_bits_retain(flags as u32),
    );
    rustix::io::pwritev2(file, &[IoSlice::new(data)], offset, flags).map_err(Errno::from)
}

/// Reads with `RWF_NOWAIT`. Fails with `EOPNOTSUPP` if the file does not support that.
pub fn read_now(file: BorrowedFd<'_>, space: &mut [u8], offset: Option<i64>) -> Result<usize, Errno> {
    let offset = offset.unwrap_or(-1) as u64;
    rustix::io::preadv2(
        file,
        &mut [IoSliceMut::new(space)],
        offset,
        ReadWriteFlags::NOWAIT,
    )
    .map_err(Errno::from)
}

/// Writes with `RWF_NOWAIT`. Fails with `EOPNOTSUPP` if the file does not support that.
pub fn write_now(file: BorrowedFd<'_>, data: &[u8], offset: Option<i64>) -> Result<usize, Errno> {
    let offset = offset.unwrap_or(-1) as u64;
    rustix::io::pwritev2(file, &[IoSlice::new(data)], offset, ReadWriteFlags::NOWAIT).map_err(Errno::from)
}

/// Calls `flock`. `kind` is `F_RDLCK` (shared), `F_WRLCK` (exclusive) or `F_UNLCK`.
pub fn flock(flag: &Flag, file: BorrowedFd<'_>, kind: u32, wait: bool) -> Result<i64, Errno> {
    let operation = match kind as i32 {
        libc::F_RDLCK => libc::LOCK_SH,
        libc::F_WRLCK => libc::LOCK_EX,
        libc::F_UNLCK => libc::LOCK_UN,
        _ => return Err(Errno::EINVAL),
    };
    let operation = operation | if wait { 0 } else { libc::LOCK_NB };
    let arguments = [file.as_raw_fd() as u64, operation as u64, 0, 0, 0, 0];
    // SAFETY: the call takes only integer arguments.
    result(unsafe { interrupt::call(flag, libc::SYS_flock, arguments) })
}

/// Calls `ioctl` interruptibly without validating the argument.
///
/// # Safety
///
/// If the command takes a pointer, `argument` must point to a buffer that covers everything the command
/// accesses and contains no pointers.
unsafe fn control_raw(flag: &Flag, file: BorrowedFd<'_>, command: u32, argument: u64) -> Result<i64, Errno> {
    let arguments = [file.as_raw_fd() as u64, u64::from(command), argument, 0, 0, 0];
    // SAFETY: guaranteed by the caller.
    result(unsafe { interrupt::call(flag, libc::SYS_ioctl, arguments) })
}

/// The argument type of an `ioctl` command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operand {
    /// The `ioctl` command takes an integer or no argument.
    Number,
    /// The `ioctl` argument points to a buffer of this many bytes, which itself contains no pointers.
    Memory(usize),
}

/// The `ioctl` commands allowed for guests. Others could make the kernel dereference pointers chosen by a
/// node.
const COMMANDS: &[(u64, Operand)] = &[
    (libc::TCGETS, Operand::Memory(36)),
    (libc::TCSETS, Operand::Memory(36)),
    (libc::TCSETSW, Operand::Memory(36)),
    (libc::TCSETSF, Operand::Memory(36)),
    (libc::TCGETS2, Operand::Memory(44)),
    (libc::TCSETS2, Operand::Memory(44)),
    (libc::TCSETSW2, Operand::Memory(44)),
    (libc::TCSETSF2, Operand::Memory(44)),
    (libc::TCGETA, Operand::Memory(18)),
    (libc::TCSETA, Operand::Memory(18)),
    (libc::TCSETAW, Operand::Memory(18)),
    (libc::TCSETAF, Operand::Memory(18)),
    (libc::TCSBRK, Operand::Number),
    (libc::TCSBRKP, Operand::Number),
    (libc::TCXONC, Operand::Number),
    (libc::TCFLSH, Operand::Number),
    (libc::TIOCSBRK, Operand::Number),
    (libc::TIOCCBRK, Operand::Number),
    (libc::TIOCEXCL, Operand::Number),
    (libc::TIOCNXCL, Operand::Number),
    (libc::TIOCGEXCL, Operand::Memory(4)),
    (libc::TIOCSCTTY, Operand::Number),
    (libc::TIOCNOTTY, Operand::Number),
    (libc::TIOCGPGRP, Operand::Memory(4)),
    (libc::TIOCSPGRP, Operand::Memory(4)),
    (libc::TIOCGSID, Operand::Memory(4)),
    (libc::TIOCOUTQ, Operand::Memory(4)),
    (libc::TIOCSTI, Operand::Memory(1)),
    (libc::TIOCGWINSZ, Operand::Memory(8)),
    (libc::TIOCSWINSZ, Operand::Memory(8)),
    (libc::TIOCMGET, Operand::Memory(4)),
    (libc::TIOCMSET, Operand::Memory(4)),
    (libc::TIOCMBIS, Operand::Memory(4)),
    (libc::TIOCMBIC, Operand::Memory(4)),
    (libc::TIOCGSOFTCAR, Operand::Memory(4)),
    (libc::TIOCSSOFTCAR, Operand::Memory(4)),
    (libc::TIOCGETD, Operand::Memory(4)),
    (libc::TIOCGPTN, Operand::Memory(4)),
    (libc::TIOCSPTLCK, Operand::Memory(4)),
    (libc::TIOCGPTLCK, Operand::Memory(4)),
    (libc::TIOCGPKT, Operand::Memory(4)),
    (libc::TIOCPKT, Operand::Memory(4)),
    (libc::TIOCGDEV, Operand::Memory(4)),
    (libc::TIOCSIG, Operand::Number),
    (libc::TIOCVHANGUP, Operand::Number),
    (libc::TIOCCONS, Operand::Number),
    (libc::TIOCSETD, Operand::Memory(4)),
    (libc::TIOCGLCKTRMIOS, Operand::Memory(36)),
    (libc::TIOCSLCKTRMIOS, Operand::Memory(36)),
    (libc::TIOCGICOUNT, Operand::Memory(80)),
    (libc::TIOCMIWAIT, Operand::Number),
    // The kernel treats the pointer fields of these structures as plain integers.
    (libc::TIOCGSERIAL, Operand::Memory(72)),
    (libc::TIOCSSERIAL, Operand::Memory(72)),
    (libc::TIOCGRS485, Operand::Memory(32)),
    (libc::TIOCSRS485, Operand::Memory(32)),
    (libc::FIONREAD, Operand::Memory(4)),
    (libc::FIONBIO, Operand::Memory(4)),
    (libc::FIOASYNC, Operand::Memory(4)),
    // FIOSETOWN, SIOCSPGRP, FIOGETOWN, SIOCGPGRP, SIOCATMARK, SIOCGSTAMP, SIOCGSTAMPNS, SIOCOUTQNSD.
    (0x8901, Operand::Memory(4)),
    (0x8902, Operand::Memory(4)),
    (0x8903, Operand::Memory(4)),
    (0x8904, Operand::Memory(4)),
    (0x8905, Operand::Memory(4)),
    (0x8906, Operand::Memory(16)),
    (0x8907, Operand::Memory(16)),
    (0x894b, Operand::Memory(4)),
    // SIOCGIFNAME, and an interface's flags, addresses, metric, MTU, hardware address, index, queue length
    // and map.
    (0x8910, Operand::Memory(40)),
    (0x8913, Operand::Memory(40)),
    (0x8914, Operand::Memory(40)),
    (0x8915, Operand::Memory(40)),
    (0x8916, Operand::Memory(40)),
    (0x8917, Operand::Memory(40)),
    (0x8918, Operand::Memory(40)),
    (0x8919, Operand::Memory(40)),
    (0x891a, Operand::Memory(40)),
    (0x891b, Operand::Memory(40)),
    (0x891c, Operand::Memory(40)),
    (0x891d, Operand::Memory(40)),
    (0x891e, Operand::Memory(40)),
    (0x8921, Operand::Memory(40)),
    (0x8922, Operand::Memory(40)),
    (0x8923, Operand::Memory(40)),
    (0x8924, Operand::Memory(40)),
    (0x8927, Operand::Memory(40)),
    (0x8933, Operand::Memory(40)),
    (0x8942, Operand::Memory(40)),
    (0x8943, Operand::Memory(40)),
    (0x8970, Operand::Memory(40)),
    // SIOCDARP, SIOCGARP, SIOCSARP.
    (0x8953, Operand::Memory(68)),
    (0x8954, Operand::Memory(68)),
    (0x8955, Operand::Memory(68)),
    // FIOQSIZE.
    (0x5460, Operand::Memory(8)),
    // FS_IOC_SETFLAGS, FS_IOC_FSGETXATTR, FS_IOC_FSSETXATTR.
    (0x4008_6602, Operand::Memory(4)),
    (0x801c_581f, Operand::Memory(28)),
    (0x401c_5820, Operand::Memory(28)),
    // FS_IOC_GETFLAGS, FS_IOC_GETVERSION, BLKGETSIZE64, BLKSSZGET, BLKROGET, RNDGETENTCNT.
    (0x8008_6601, Operand::Memory(8)),
    (0x8008_7601, Operand::Memory(8)),
    (0x8008_1272, Operand::Memory(8)),
    (0x1268, Operand::Memory(4)),
    (0x125e, Operand::Memory(4)),
    (0x8004_5200, Operand::Memory(4)),
];

/// Returns the type of argument that the `ioctl` `command` takes. Returns `None` if guests may not use the
/// command.
pub fn operand(command: u32) -> Option<Operand> {
    // Its structure grows with the kernel's version, and the command encodes the caller's size.
    const PIDFD_GET_INFO: u32 = 0xc000_ff0b;
    const SIZE: u32 = 0x3fff_0000;
    if command & !SIZE == PIDFD_GET_INFO {
        return Some(Operand::Memory(((command & SIZE) >> 16) as usize));
    }

    COMMANDS
        .iter()
        .find(|(number, _)| *number as u32 == command)
        .map(|(_, operand)| *operand)
}

/// Executes an `ioctl` that [`operand`] allows, leaving its output in `memory`. Fails with `ENOTTY` for other
/// commands, and with `EFAULT` if `memory` is too small.
pub fn control(
    flag: &Flag,
    file: BorrowedFd<'_>,
    command: u32,
    number: u64,
    memory: &mut [u8],
) -> Result<i64, Errno> {
    match operand(command) {
        None => Err(Errno::ENOTTY),
        // SAFETY: the command takes an integer.
        Some(Operand::Number) => unsafe { control_raw(flag, file, command, number) },
        Some(Operand::Memory(bytes)) if memory.len() < bytes => Err(Errno::EFAULT),
        // SAFETY: `memory` is at least as large as the command's structure, which has no pointers.
        Some(Operand::Memory(_)) => unsafe { control_raw(flag, file, command, memory.as_mut_ptr() as u64) },
    }
}

/// Lists network interfaces with `SIOCGIFCONF`, returning as many `struct ifreq` as fit in `space` bytes. If
/// `space` is 0, returns only the required size.
pub fn interfaces(socket: BorrowedFd<'_>, space: usize) -> Result<(i64, Vec<u8>), Errno> {
    #[repr(C)]
    struct List {
        length: i32,
        address: *mut u8,
    }
    let mut bytes = vec![0u8; space];
    let mut list = List {
        length: i32::try_from(space).map_err(|_| Errno::EINVAL)?,
        address: if space == 0 {
            std::ptr::null_mut()
        } else {
            bytes.as_mut_ptr()
        },
    };
    // SAFETY: `list` has the layout of `struct ifconf`, and the kernel writes at most `length` bytes to
    // `address`.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFCONF, &raw mut list) } < 0 {
        return Err(Errno::last());
    }
    bytes.truncate(list.length as usize);
    Ok((i64::from(list.length), bytes))
}

/// Calls `fsync`, or `fdatasync` if `data_only` is set.
pub fn sync(flag: &Flag, file: BorrowedFd<'_>, data_only: bool) -> Result<i64, Errno> {
    let number = if data_only {
        libc::SYS_fdatasync
    } else {
        libc::SYS_fsync
    };
    // SAFETY: the call takes only an integer argument.
    result(unsafe { interrupt::call(flag, number, [file.as_raw_fd() as u64, 0, 0, 0, 0, 0]) })
}

/// Calls `fallocate` interruptibly.
pub fn allocate(
    flag: &Flag,
    file: BorrowedFd<'_>,
    mode: u64,
    offset: i64,
    length: i64,
) -> Result<i64, Errno> {
    let arguments = [file.as_raw_fd() as u64, mode, offset as u64, length as u64, 0, 0];
    // SAFETY: the call takes only integer arguments.
    result(unsafe { interrupt::call(flag, libc::SYS_fallocate, arguments) })
}

/// Opens an existing file relative to `directory`, close-on-exec.
pub fn open(flag: &Flag, directory: BorrowedFd<'_>, path: &CStr, flags: u32) -> Result<OwnedFd, Errno> {
    let refused = (libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW) as u32;
    let flags = (flags & !refused) | libc::O_CLOEXEC as u32;
    let arguments = [
        directory.as_raw_fd() as u64,
        path.as_ptr() as u64,
        u64::from(flags),
        0,
        0,
        0,
    ];
    // SAFETY: `path` is a NUL-terminated `CStr`.
    let opened = result(unsafe { interrupt::call(flag, libc::SYS_openat, arguments) })?;
    // SAFETY: the call just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(opened as RawFd) })
}

/// Returns a close-on-exec pidfd of the socket's peer.
pub fn peer_process(socket: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    const SO_PEERPIDFD: i32 = 77;
    let mut number: i32 = -1;
    let mut length = size_of::<i32>() as libc::socklen_t;
    // SAFETY: `number` is valid for `length` bytes.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_PEERPIDFD,
            (&raw mut number).cast(),
            &raw mut length,
        )
    };
    if result != 0 || number < 0 {
        return Err(Errno::last());
    }
    // SAFETY: the call just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Reopens `file` through `/proc/self/fd`.
pub fn open_again(file: BorrowedFd<'_>, flags: u32) -> Result<OwnedFd, Errno> {
    let flags = OFlags::from_bits_retain(flags) | OFlags::NOCTTY;
    let opened = crate::proc::open(&format!("self/fd/{}", file.as_raw_fd()), flags);
    opened.map(OwnedFd::from).map_err(Errno::from)
}

/// Calls `fcntl` with a record lock command: `F_GETLK`, `F_SETLK` or `F_SETLKW`.
pub fn record_lock(
    flag: &Flag,
    file: BorrowedFd<'_>,
    command: i32,
    lock: &mut libc::flock,
) -> Result<i64, Errno> {
    let arguments = [
        file.as_raw_fd() as u64,
        command as u64,
        std::ptr::from_mut(lock) as u64,
        0,
        0,
        0,
    ];
    // SAFETY: callers pass only commands that take a `struct flock`.
    result(unsafe { interrupt::call(flag, libc::SYS_fcntl, arguments) })
}

/// Calls `fstat` and returns the kernel's `struct stat` as bytes, with the mount ID added.
pub fn status(file: BorrowedFd<'_>) -> Result<[u8; STAT_BYTES], Errno> {
    let mut status = [0u8; STAT_BYTES];
    // SAFETY: the buffer has the size of a `struct stat`.
    let outcome = unsafe { libc::syscall(libc::SYS_fstat, file.as_raw_fd(), status.as_mut_ptr()) };
    if outcome < 0 {
        return Err(Errno::last());
    }

    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let extended = rustix::fs::statx(file, c"", flags, StatxFlags::MNT_ID)?;
    status[STAT_MOUNT..][..8].copy_from_slice(&extended.stx_mnt_id.to_ne_bytes());
    Ok(status)
}

/// Calls `access` on an open file.
pub fn access(file: BorrowedFd<'_>, mode: u32) -> Result<i64, Errno> {
    let (directory, path) = crate::proc::resolve(&format!("self/fd/{}", file.as_raw_fd()));
    rustix::fs::accessat(
        directory,
        path,
        Access::from_bits_truncate(mode),
        AtFlags::empty(),
    )
    .map(|()| 0)
    .map_err(Errno::from)
}

/// Sets the file status flags (`F_SETFL`).
pub fn set_flags(file: BorrowedFd<'_>, flags: u64) -> Result<i64, Errno> {
    // SAFETY: the call takes only integer arguments.
    let outcome = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags as i32) };
    if outcome < 0 {
        Err(Errno::last())
    } else {
        Ok(i64::from(outcome))
    }
}

/// Returns the file status flags (`F_GETFL`).
pub fn flags(file: BorrowedFd<'_>) -> Result<i64, Errno> {
    // SAFETY: the call takes only integer arguments.
    let outcome = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) };
    if outcome < 0 {
        Err(Errno::last())
    } else {
        Ok(i64::from(outcome))
    }
}

/// Calls `lseek` and returns the new offset.
pub fn seek(file: BorrowedFd<'_>, offset: i64, whence: u64) -> Result<i64, Errno> {
    // SAFETY: the call takes only integer arguments.
    let outcome = unsafe { libc::lseek(file.as_raw_fd(), offset, whence as i32) };
    if outcome < 0 {
        Err(Errno::last())
    } else {
        Ok(outcome)
    }
}
