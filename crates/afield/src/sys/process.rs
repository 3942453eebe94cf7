//! Process primitives: exec, fork, descriptors and the environment.

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use afield_home_sys::process::{self, Forked};
use afield_linux::{Pid, proc};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Executes a command, searching `PATH` and leaving signal dispositions, signal mask and descriptors
/// unchanged. Returns only on failure.
pub fn execute(command: &[OsString]) -> io::Error {
    let strings: Result<Vec<CString>, _> = command
        .iter()
        .map(|argument| CString::new(argument.as_bytes()))
        .collect();
    let Ok(strings) = strings else {
        return io::ErrorKind::InvalidInput.into();
    };
    let mut pointers: Vec<_> = strings.iter().map(|string| string.as_ptr()).collect();
    pointers.push(std::ptr::null());
    let Some(name) = strings.first() else {
        return io::ErrorKind::NotFound.into();
    };
    // SAFETY: the arguments are a C string and a null-terminated array of C strings, all of which outlive the
    // call.
    unsafe { libc::execvp(name.as_ptr(), pointers.as_ptr()) };
    io::Error::last_os_error()
}

/// Opens `/dev/null` on any closed standard descriptor, so that no file opened later gets its number.
pub fn open_standard_descriptors() {
    for _ in (0..=2).filter(|descriptor| !process::is_open(*descriptor)) {
        // `open` returns this number, since all lower ones are in use. On failure the descriptor stays closed.
        // SAFETY: the path is a C string literal.
        unsafe { libc::open(c"/dev/null".as_ptr(), libc::O_RDWR) };
    }
}

/// Takes ownership of an inherited descriptor. Must be called at most once per descriptor. Standard
/// descriptors are rejected.
pub fn adopt_descriptor(number: i32) -> io::Result<OwnedFd> {
    if number <= 2 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: the call takes only integer arguments.
    if unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) } == -1 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is open and was inherited, so nothing else in this program owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Forks, returning the child's pid in the parent and `None` in the child. Fails in a multithreaded process, since the
/// child could inherit locks that are never released.
pub fn fork() -> io::Result<Option<Pid>> {
    if proc::threads("self")?.len() != 1 {
        return Err(io::Error::other("the process has several threads"));
    }
    Ok(match process::fork()? {
        Forked::Parent(child) => Some(child),
        Forked::Child => None,
    })
}

/// Returns the result of a raw `getppid` system call.
pub fn parent() -> i64 {
    // SAFETY: the call takes no arguments.
    unsafe { libc::syscall(libc::SYS_getppid) }
}

/// Returns whether `file` is readable or has hung up, after waiting up to `time` for that.
pub fn is_readable_within(file: impl AsFd, time: Duration) -> io::Result<bool> {
    let mut polls = [PollFd::new(&file, PollFlags::IN)];
    match poll(&mut polls, Timespec::try_from(time).ok().as_ref()) {
        Err(rustix::io::Errno::INTR) => Ok(false),
        count => Ok(count? > 0),
    }
}

/// Sets an environment variable for a job. The process must still have only one thread.
pub fn set_variable(name: &str, value: impl AsRef<OsStr>) {
    // SAFETY: `afield run` and `afield bench` have one thread until they start a job, so no other can read the environment.
    unsafe { std::env::set_var(name, value) }
}
