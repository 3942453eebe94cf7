//! System calls for which `rustix` has no safe wrapper.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use afield_home_sys::process::Forked;
use afield_linux::Pid;

fn check(result: i32) -> io::Result<()> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Forks a child with the given pid, which needs `CAP_CHECKPOINT_RESTORE`. The caller must be single-threaded.
/// The C library in the child still has the parent's thread id, so the child must execute a program before it
/// starts threads.
pub fn fork_as(pid: Pid) -> io::Result<Forked> {
    Ok(
        match afield_linux::clone::fork_with(0, libc::SIGCHLD, Some(pid))? {
            Pid::NONE => Forked::Child,
            pid => Forked::Parent(pid),
        },
    )
}

/// Checks that [`fork_as`] is permitted. Capabilities count only in the owner of the pid namespace, and a
/// container may filter the call.
pub fn check_fork_as() -> io::Result<()> {
    match fork_as(Pid::current()) {
        Err(error) if error.raw_os_error() != Some(libc::EEXIST) => Err(error),
        Ok(Forked::Child) => afield_home_sys::process::exit(0),
        _ => Ok(()),
    }
}

/// Signals a process, or a group if `target` is negative. The target may have exited.
pub fn signal(target: i32, signal: i32) {
    // SAFETY: the call takes only integers.
    if let Err(error) = check(unsafe { libc::kill(target, signal) }) {
        tracing::debug!("cannot send signal {signal} to {target}: {error}");
    }
}

/// Makes the kernel send the caller `SIGCONT` whenever data arrives in `pipe`.
pub fn continue_on_input(pipe: BorrowedFd<'_>) -> io::Result<()> {
    const F_SETSIG: i32 = 10;
    let settings = [
        (libc::F_SETOWN, Pid::current().as_raw()),
        (F_SETSIG, libc::SIGCONT),
        (libc::F_SETFL, libc::O_ASYNC),
    ];
    for (command, value) in settings {
        // SAFETY: these commands take an integer.
        check(unsafe { libc::fcntl(pipe.as_raw_fd(), command, value) })?;
    }
    Ok(())
}

/// Returns the device number of a terminal. For a master it is the slave's, and `/dev/tty` is resolved.
pub fn terminal_device(file: BorrowedFd<'_>) -> Option<u32> {
    let mut device = 0u32;
    // SAFETY: the request writes one `unsigned int`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TIOCGDEV, &raw mut device) };
    (result == 0).then_some(device)
}

/// Returns whether a TCP socket has data in its send queue.
pub fn has_unacknowledged(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(send_queue_bytes(socket)? > 0)
}

/// Returns the size of a socket's send queue. For a UNIX socket, that includes the kernel's overhead.
pub fn send_queue_bytes(socket: BorrowedFd<'_>) -> io::Result<usize> {
    let mut count = 0i32;
    // SAFETY: the request writes one `int`.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) })?;
    Ok(count as usize)
}

/// Takes a POSIX or open file description lock without waiting. `access` is `F_RDLCK` or `F_WRLCK`.
pub fn lock_range(
    file: BorrowedFd<'_>,
    is_posix: bool,
    access: i32,
    start: i64,
    length: i64,
) -> io::Result<()> {
    let record = libc::flock {
        l_type: access as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: length,
        l_pid: 0,
    };
    let command = if is_posix {
        libc::F_SETLK
    } else {
        libc::F_OFD_SETLK
    };
    // SAFETY: both commands only read a `struct flock`.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const record) })
}
