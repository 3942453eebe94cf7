//! Signal primitives for deputies: masks, dispositions and `signalfd`.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use afield_linux::Pid;

pub use afield_abi::siginfo::INFO_BYTES;

/// A set of signals, bit `n - 1` for signal `n`.
pub type Set = u64;

/// Returns the set containing only `signal`.
pub const fn only(signal: i32) -> Set {
    1 << (signal - 1)
}

/// Signals 32 and 33, reserved by libc and [`super::interrupt`]. They are never blocked.
const INTERNAL: Set = 0b11 << 31;

/// All signals except the two reserved by libc. A deputy blocks this set.
pub const ALL: Set = !INTERNAL;

fn mask_call(how: i32, set: Option<Set>) -> Set {
    let mut old: Set = 0;
    let new = set.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: each pointer is null or points to a set of the kernel's size.
    unsafe { libc::syscall(libc::SYS_rt_sigprocmask, how, new, &raw mut old, 8usize) };
    old
}

/// Signals that the calling thread blocks.
pub fn blocked() -> Set {
    mask_call(libc::SIG_BLOCK, None)
}

/// Sets the calling thread's signal mask and returns the old one. Threads created later inherit it.
pub fn set_blocked(set: Set) -> Set {
    mask_call(libc::SIG_SETMASK, Some(set))
}

/// Unblocks `set` in the calling thread and returns the old mask.
pub fn unblock(set: Set) -> Set {
    mask_call(libc::SIG_UNBLOCK, Some(set))
}

/// Returns whether a blocked signal is pending for the calling thread or its process.
pub fn is_pending(signal: i32) -> bool {
    let mut set: Set = 0;
    // SAFETY: `set` has the kernel's size.
    unsafe { libc::syscall(libc::SYS_rt_sigpending, &raw mut set, size_of::<Set>()) };
    set & only(signal) != 0
}

/// The action taken when a signal is delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// Take the default action (`SIG_DFL`).
    Default,
    /// Ignore the signal (`SIG_IGN`).
    Ignore,
    /// Run a handler that records the signal for [`take_caught`].
    Catch,
}

/// Sets a signal's disposition. The relevant `flags` are `SA_NOCLDWAIT` and `SA_NOCLDSTOP`.
pub fn set_disposition(signal: i32, disposition: Disposition, flags: i32) -> io::Result<()> {
    let handler = match disposition {
        Disposition::Default => libc::SIG_DFL,
        Disposition::Ignore => libc::SIG_IGN,
        Disposition::Catch => on_caught as *const () as usize,
    };
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: all-zero is a valid `sigaction`, and `on_caught` has the signature of an `SA_SIGINFO` handler.
    let result = unsafe {
        let pointer = action.as_mut_ptr();
        (*pointer).sa_sigaction = handler;
        (*pointer).sa_flags = flags | libc::SA_SIGINFO;
        libc::sigfillset(&raw mut (*pointer).sa_mask);
        libc::sigaction(signal, pointer, std::ptr::null_mut())
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Signals that the process ignores.
pub fn ignored() -> Set {
    let mut set = 0;
    for signal in 1..=64 {
        let mut action = [0u64; 4];
        // SAFETY: this only queries, and `action` fits the kernel's 32-byte structure.
        let result = unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                std::ptr::null::<u64>(),
                action.as_mut_ptr(),
                8usize,
            )
        };
        if result == 0 && action[0] == libc::SIG_IGN as u64 {
            set |= only(signal);
        }
    }
    set
}

static CAUGHT: AtomicU64 = AtomicU64::new(0);
static CATCHES: AtomicU64 = AtomicU64::new(0);

extern "C" fn on_caught(signal: i32, _info: *mut libc::siginfo_t, _context: *mut libc::c_void) {
    CAUGHT.fetch_or(only(signal), Ordering::SeqCst);
    CATCHES.fetch_add(1, Ordering::SeqCst);
}

/// Returns how many signals this process has caught so far with `Disposition::Catch`.
pub fn caught_count() -> u64 {
    CATCHES.load(Ordering::SeqCst)
}

/// Returns whether any signal was caught since the last `take_caught`.
pub fn have_caught() -> bool {
    CAUGHT.load(Ordering::SeqCst) != 0
}

/// Returns the signals caught with `Disposition::Catch` since the previous call, and clears that set.
pub fn take_caught() -> Set {
    CAUGHT.swap(0, Ordering::SeqCst)
}

/// Waits until `file` is readable or a signal not in `mask` is delivered.
pub fn wait_readable(file: BorrowedFd<'_>, mask: Set) {
    let mut poll = libc::pollfd {
        fd: file.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: the pollfd and the kernel-sized mask outlive the call. libc's wrapper would expect a larger
    // mask.
    unsafe {
        libc::syscall(
            libc::SYS_ppoll,
            &raw mut poll,
            1,
            std::ptr::null::<libc::timespec>(),
            &raw const mask,
            size_of::<Set>(),
        )
    };
}

/// Creates a non-blocking, close-on-exec `signalfd` for `set`.
pub fn descriptor(set: Set) -> io::Result<OwnedFd> {
    afield_linux::process::signal_descriptor(set)
}

/// Changes the signal set of a `signalfd`.
pub fn set_descriptor(descriptor: BorrowedFd<'_>, set: Set) {
    // SAFETY: `set` has the kernel's size, and `descriptor` is a `signalfd`.
    unsafe {
        libc::syscall(
            libc::SYS_signalfd4,
            descriptor.as_raw_fd(),
            &raw const set,
            8usize,
            0,
        )
    };
}

/// Dequeues one pending signal in `set` without blocking. Thread-directed signals come first.
pub fn take_pending(set: Set) -> Option<[u8; INFO_BYTES]> {
    let mut info = [0u8; INFO_BYTES];
    let timeout = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `set` and `info` have the sizes that the kernel expects.
    let result = unsafe {
        libc::syscall(
            libc::SYS_rt_sigtimedwait,
            &raw const set,
            info.as_mut_ptr(),
            &raw const timeout,
            8usize,
        )
    };
    (result > 0).then_some(info)
}

/// Allows any process of the same user to trace this one, as without Yama. For a process that may outlive the agent.
pub fn allow_any_tracer() {
    // SAFETY: the call takes only integers. Without Yama it fails harmlessly.
    unsafe { libc::prctl(libc::PR_SET_PTRACER, libc::PR_SET_PTRACER_ANY, 0, 0, 0) };
}

/// Allows process `pid` to trace this process where Yama restricts tracing to ancestors.
pub fn allow_tracer(pid: Pid) {
    // SAFETY: the call takes only integers. Without Yama it fails harmlessly.
    unsafe { libc::prctl(libc::PR_SET_PTRACER, u64::from(pid), 0, 0, 0) };
}

/// Sends the calling process its parent-death signal, if one is set, with the siginfo that the kernel would
/// use.
pub fn raise_parent_death_signal() -> io::Result<()> {
    let mut signal = 0i32;
    // SAFETY: the call writes one integer to `signal`.
    if unsafe { libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut signal) } != 0 {
        return Err(io::Error::last_os_error());
    }
    if signal == 0 {
        return Ok(());
    }
    let mut info = [0u8; INFO_BYTES];
    info[..4].copy_from_slice(&signal.to_le_bytes());
    info[8..12].copy_from_slice(&libc::SI_USER.to_le_bytes());
    // SAFETY: the id getters take no arguments and cannot fail, and `info` has the size of the kernel's
    // siginfo.
    let result = unsafe {
        info[16..20].copy_from_slice(&libc::getppid().to_le_bytes());
        info[20..24].copy_from_slice(&libc::getuid().to_le_bytes());
        libc::syscall(libc::SYS_rt_sigqueueinfo, libc::getpid(), signal, info.as_ptr())
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Sends `signal` to process `pid` with a negative `si_code`.
pub fn queue(pid: Pid, signal: i32, code: i32) -> io::Result<()> {
    let mut info = [0; INFO_BYTES / 4];
    (info[0], info[2], info[4]) = (signal, code, Pid::current().as_raw());
    // SAFETY: the kernel only reads `info`, which has the size of its siginfo.
    match unsafe { libc::syscall(libc::SYS_rt_sigqueueinfo, pid.as_raw(), signal, info.as_ptr()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes writes to broken pipes and sockets fail instead of killing the process.
pub fn ignore_broken_pipes() {
    // SAFETY: `SIG_IGN` installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siginfo_is_preserved() {
        // Use a thread-directed signal, so that other tests' threads do not see it.
        let signal = libc::SIGRTMIN() + 3;
        let old = set_blocked(blocked() | only(signal));
        let mut sent = [0u8; INFO_BYTES];
        sent[..4].copy_from_slice(&signal.to_le_bytes());
        sent[8..12].copy_from_slice(&(-1i32).to_le_bytes());
        sent[16..20].copy_from_slice(&Pid::current().get().to_le_bytes());
        sent[20..24].copy_from_slice(&4321u32.to_le_bytes());
        sent[24..32].copy_from_slice(&0x1122_3344_5566_7788u64.to_le_bytes());
        let descriptor = descriptor(only(signal)).unwrap();
        let send = || {
            // SAFETY: sends the calling thread a signal that it blocks.
            let result = unsafe {
                let (pid, tid) = (libc::getpid(), libc::gettid());
                libc::syscall(libc::SYS_rt_tgsigqueueinfo, pid, tid, signal, sent.as_ptr())
            };
            assert_eq!(result, 0);
        };
        send();
        let direct = take_pending(only(signal)).unwrap();
        send();
        let mut raw = [0u8; INFO_BYTES];
        rustix::io::read(&descriptor, &mut raw).unwrap();
        assert_eq!(afield_abi::siginfo::from_signalfd(&raw), direct);
        assert_eq!(&direct[..32], &sent[..32]);
        set_blocked(old);
    }
}
