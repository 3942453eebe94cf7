//! System calls that another thread can interrupt without a lost wakeup.
//!
//! A thread checks its cancellation flag just before each call. To interrupt the call, another thread sets
//! the flag and then sends `SIGNAL`.
//!
//! A signal that arrives between the check and the call would normally be lost. In that case, the signal
//! handler makes the thread skip the call. A call that has already finished keeps its result.

mod arch;

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use afield_linux::arch::RESTART_ALWAYS;
use afield_linux::{Errno, Pid};

pub use arch::install;

/// The signal that cancels a thread's blocking system call. Programs cannot use this number: libc reserves it
/// for `pthread_cancel`, which afield does not call.
const SIGNAL: c_int = 32;

/// A cancellation flag, set to interrupt the system call of the thread that uses it.
#[derive(Debug, Default)]
pub struct Flag {
    is_set: AtomicU32,
    has_begun: AtomicBool,
}

impl Flag {
    /// Resets this cancellation flag, so that it can be used for another system call.
    #[cfg(test)]
    pub fn clear(&self) {
        self.is_set.store(0, Ordering::SeqCst);
    }

    /// Returns whether cancellation has been requested.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst) != 0
    }

    /// Returns whether any call with this flag has reached the kernel.
    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Acquire)
    }

    /// Sets this cancellation flag and signals thread `tid`, to interrupt the system call that the thread is
    /// making or about to make. Pass 0 for `tid` if no thread has taken on the call yet.
    pub fn interrupt(&self, tid: Pid) {
        self.is_set.store(1, Ordering::SeqCst);
        if tid == Pid::NONE {
            return;
        }
        // SAFETY: `tgkill` takes only integers, and [`install`] has registered a handler for the signal.
        unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), tid.as_raw(), SIGNAL) };
    }
}

/// Makes a system call that `flag` can interrupt, and returns the raw result or a negated errno. `-EINTR`
/// with the flag clear is spurious, and the caller should retry.
///
/// # Safety
///
/// The call must not violate this process's memory safety: every pointer argument must be valid for the
/// accesses that the call performs.
pub unsafe fn call(flag: &Flag, number: i64, arguments: [u64; 6]) -> i64 {
    // SAFETY: the stub only reads the two references and makes the call, whose safety the caller guarantees.
    let result = unsafe { arch::afield_interruptible_call(flag.is_set.as_ptr(), number as u64, &arguments) };

    // The stub returns this code, which the kernel never does, if it has skipped the call.
    if result == RESTART_ALWAYS {
        return Errno::EINTR.negated();
    }
    flag.has_begun.store(true, Ordering::Release);
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    /// An interrupted blocking call must always return. The interruption may come just before, during or
    /// after entry to the call.
    #[test]
    fn no_interruption_is_lost() {
        install();
        let flag = Arc::new(Flag::default());
        let tid = Arc::new(AtomicU32::new(0));
        let round = Arc::new(AtomicU32::new(0));
        let done = Arc::new(AtomicU32::new(0));
        let quit = Arc::new(AtomicBool::new(false));
        let (reader, _writer) = rustix::pipe::pipe().unwrap();
        let worker = {
            let (flag, tid, round, done, quit) = (
                flag.clone(),
                tid.clone(),
                round.clone(),
                done.clone(),
                quit.clone(),
            );
            std::thread::spawn(move || {
                use std::os::fd::AsRawFd;
                // SAFETY: takes no arguments.
                tid.store(unsafe { libc::gettid() } as u32, Ordering::SeqCst);
                let mut byte = 0u8;
                while !quit.load(Ordering::SeqCst) {
                    let now = round.load(Ordering::SeqCst);
                    if now == done.load(Ordering::SeqCst) {
                        std::thread::yield_now();
                        continue;
                    }
                    loop {
                        let arguments = [reader.as_raw_fd() as u64, &raw mut byte as u64, 1, 0, 0, 0];
                        // SAFETY: reads one byte into `byte`.
                        let result = unsafe { call(&flag, libc::SYS_read, arguments) };
                        assert_eq!(result, Errno::EINTR.negated());
                        if flag.is_set() {
                            break;
                        }
                    }
                    flag.clear();
                    done.store(now, Ordering::SeqCst);
                }
            })
        };
        while tid.load(Ordering::SeqCst) == 0 {
            std::hint::spin_loop();
        }
        for count in 1..=2_000u32 {
            round.store(count, Ordering::SeqCst);
            for _ in 0..count % 400 {
                std::hint::spin_loop();
            }
            flag.interrupt(Pid::from_raw(tid.load(Ordering::SeqCst) as i32));
            let start = std::time::Instant::now();
            while done.load(Ordering::SeqCst) != count {
                assert!(start.elapsed().as_secs() < 20, "an interruption was lost");
                std::thread::yield_now();
            }
        }
        quit.store(true, Ordering::SeqCst);
        worker.join().unwrap();
    }
}
