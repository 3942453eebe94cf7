//! Process creation with `clone3` options that `fork` lacks.

use std::io;
use std::time::{Duration, Instant};

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::{Pid, proc};

/// Maximum time that a process waits for its other threads to exit before it forks. A thread can be joined before the
/// kernel has released its files and namespaces, which can take seconds on a busy machine.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const THREAD_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// `struct clone_args` of clone3(2), version 2 (88 bytes).
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct CloneArguments {
    /// `CLONE_*` flags.
    pub flags: u64,
    /// The address at which `clone3` stores the child's pidfd, if `CLONE_PIDFD` is set.
    pub pidfd: u64,
    /// Address at which to store the child's tid, in the child's memory.
    pub child_tid: u64,
    /// Address at which to store the child's tid, in the parent's memory.
    pub parent_tid: u64,
    /// Signal sent to the parent when the child exits.
    pub exit_signal: u64,
    /// Lowest address of the child's stack, or 0 to use the parent's.
    pub stack: u64,
    /// The size in bytes of the child's stack, which starts at `stack`.
    pub stack_size: u64,
    /// The address of the child's thread-local storage, if `CLONE_SETTLS` is set.
    pub tls: u64,
    /// Address of the array of requested tids, innermost pid namespace first.
    pub set_tid: u64,
    /// Number of elements in `set_tid`.
    pub set_tid_size: u64,
    /// A descriptor of the cgroup in which the child starts, if `CLONE_INTO_CGROUP` is set.
    pub cgroup: u64,
}

/// Size of [`CloneArguments`] in bytes.
pub const CLONE_ARGUMENTS_BYTES: usize = size_of::<CloneArguments>();

/// Forks with `flags` (except `CLONE_VM`), optionally with a chosen pid. Returns 0 in the child and the
/// child's pid in the parent.
///
/// # Errors
/// The errors of clone3(2), including `EEXIST` if the pid is taken. Also fails if the process stays multithreaded,
/// because locks held by other threads would never be released in the child.
///
/// # References
/// clone(2)
pub fn fork_with(flags: u64, exit_signal: i32, pid: Option<Pid>) -> io::Result<Pid> {
    await_single_thread()?;

    let wished = pid.unwrap_or(Pid::NONE).as_raw();
    let arguments = CloneArguments {
        flags: flags & !(libc::CLONE_VM as u64),
        exit_signal: exit_signal as u64,
        set_tid: if pid.is_some() {
            &raw const wished as u64
        } else {
            0
        },
        set_tid_size: u64::from(pid.is_some()),
        ..CloneArguments::default()
    };
    // SAFETY: the structure outlives the call and has the size passed. Without CLONE_VM the child has its own
    // copy of all memory, and its only thread continues here.
    let result = unsafe { libc::syscall(libc::SYS_clone3, &raw const arguments, CLONE_ARGUMENTS_BYTES) };
    super::check(result).map(|pid| Pid::new(pid as u32))
}

fn await_single_thread() -> io::Result<()> {
    let deadline = Instant::now() + THREAD_EXIT_TIMEOUT;
    while !is_single_threaded()? {
        if Instant::now() >= deadline {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another thread of the process does not exit",
            ));
        }
        std::thread::sleep(THREAD_EXIT_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns whether the calling process is single-threaded. Avoids `/proc` if possible, which in a sandbox is served
/// remotely by home.
///
/// # References
/// unshare(2): `CLONE_THREAD` has no effect, but fails with `EINVAL` in a multithreaded process.
fn is_single_threaded() -> io::Result<bool> {
    // SAFETY: takes no pointers, and changes nothing.
    match super::check(unsafe { libc::syscall(libc::SYS_unshare, libc::CLONE_THREAD) }) {
        Ok(_) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(false),
        // A container's seccomp filter may deny the call.
        Err(_) => Ok(proc::threads("self")?.len() == 1),
    }
}
