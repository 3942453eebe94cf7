//! Fork and futex wrappers for the benchmark workloads.

use std::io;
use std::sync::atomic::AtomicU32;

use super::{check, process};

/// A forked child.
#[derive(Debug)]
pub struct Child(i32);

impl Child {
    /// Waits for the child to exit and reaps it.
    pub fn reap(self) -> io::Result<()> {
        process::wait(self.0).map(drop)
    }

    /// Kills the child and reaps it.
    pub fn kill_and_reap(self) {
        process::kill(self.0);
        // This is our own child and was just killed, so the result is of no interest.
        let _ = process::wait(self.0);
    }
}

/// Runs `body` in a forked child, which then exits. The calling process must be single-threaded.
pub fn fork_child(body: impl FnOnce()) -> io::Result<Child> {
    // SAFETY: the benchmark workloads are single-threaded when they fork.
    match unsafe { process::fork_alone() }? {
        None => {
            body();
            process::exit(0)
        }
        Some(pid) => Ok(Child(pid)),
    }
}

/// Blocks on the futex `word` if it equals `value`. May return spuriously.
pub fn futex_wait(word: &AtomicU32, value: u32) {
    // The caller handles spurious wakeups.
    // SAFETY: `word` outlives the call, and the timeout pointer is null.
    unsafe {
        libc::syscall(
            libc::SYS_futex,
            word.as_ptr(),
            libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG,
            value,
            std::ptr::null::<libc::timespec>(),
        )
    };
}

/// Wakes one thread waiting on the futex `word`.
pub fn futex_wake(word: &AtomicU32) {
    // SAFETY: `word` outlives the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_futex,
            word.as_ptr(),
            libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
            1,
        )
    };
    debug_assert!(check(result).is_ok());
}
