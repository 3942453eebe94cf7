//! Sends signals to guests and reads their signal state.

use std::io;

use afield_linux::Pid;
use afield_linux::proc::Status;

/// Returns a signal's bit in a signal set: bit `n - 1` for signal `n`.
pub const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

pub use afield_abi::siginfo::INFO_BYTES;

/// Offsets in the kernel's 128-byte `siginfo_t` on 64-bit machines.
pub mod info {
    /// Offset of `si_signo`.
    pub const SIGNAL: usize = 0;
    /// Offset of `si_code`.
    pub const CODE: usize = 8;
    /// Offset of `si_pid`, for signals sent by a process.
    pub const PID: usize = 16;
    /// Offset of `si_addr`, for faults.
    pub const ADDRESS: usize = 16;
    /// Offset of `si_value`, for queued signals.
    pub const VALUE: usize = 24;
}

/// Builds an `SI_QUEUE` siginfo that carries `value`.
pub fn queued_info(signal: i32, value: u64) -> [u8; 128] {
    let mut info = [0; 128];
    info[info::SIGNAL..info::SIGNAL + 4].copy_from_slice(&signal.to_ne_bytes());
    info[info::CODE..info::CODE + 4].copy_from_slice(&libc::SI_QUEUE.to_ne_bytes());
    info[info::VALUE..info::VALUE + 8].copy_from_slice(&value.to_ne_bytes());
    info
}

#[repr(C, align(8))]
struct Info([u8; INFO_BYTES]);

/// Queues a signal with a siginfo to a process.
pub fn queue(process: Pid, signal: i32, siginfo: &[u8; INFO_BYTES]) -> io::Result<()> {
    let info = Info(*siginfo);
    // SAFETY: the siginfo is 128 bytes and alive during the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_rt_sigqueueinfo,
            process.as_raw(),
            signal,
            &raw const info,
        )
    };
    super::check(result).map(drop)
}

/// Queues a signal with a siginfo to one thread.
pub fn queue_to_thread(process: Pid, thread: Pid, signal: i32, siginfo: &[u8; INFO_BYTES]) -> io::Result<()> {
    let info = Info(*siginfo);
    let call = libc::SYS_rt_tgsigqueueinfo;
    // SAFETY: the siginfo is 128 bytes and alive during the call.
    let result = unsafe { libc::syscall(call, process.as_raw(), thread.as_raw(), signal, &raw const info) };
    super::check(result).map(drop)
}

/// Sends a signal to a process with kill(2).
pub fn kill(process: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::kill(process.as_raw(), signal) }.into()).map(drop)
}

/// Blocks all signals in the calling thread and the threads it spawns. The process receives signals through a
/// signalfd instead.
pub fn block_all() -> io::Result<()> {
    // SAFETY: `sigfillset` initialises the set, and the old set may be null.
    let result = unsafe {
        let mut set = std::mem::zeroed();
        libc::sigfillset(&mut set);
        libc::pthread_sigmask(libc::SIG_SETMASK, &set, std::ptr::null_mut())
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(result))
    }
}

/// The kernel's view of a thread's signals, from `/proc/TID/status`.
#[derive(Debug, Clone, Copy, Default)]
pub struct State {
    /// Signals pending for the thread or its process.
    pub pending: u64,
    /// Signals blocked by the thread.
    pub blocked: u64,
    /// Signals ignored by the process.
    pub ignored: u64,
    /// Signals for which the process has a handler.
    pub caught: u64,
}

/// Signals that are ignored by default.
const DEFAULT_IGNORED: u64 =
    bit(libc::SIGCHLD) | bit(libc::SIGCONT) | bit(libc::SIGURG) | bit(libc::SIGWINCH);

/// Signals whose default action is to stop.
pub const STOPS: u64 = bit(libc::SIGSTOP) | bit(libc::SIGTSTP) | bit(libc::SIGTTIN) | bit(libc::SIGTTOU);

impl State {
    /// Reads the signal state of a thread.
    pub fn of(tid: Pid) -> io::Result<Self> {
        let status = Status::of(tid)?;
        let set = |key| status.mask(key).unwrap_or(0);
        Ok(Self {
            pending: set("SigPnd") | set("ShdPnd"),
            blocked: set("SigBlk"),
            ignored: set("SigIgn"),
            caught: set("SigCgt"),
        })
    }

    /// Returns the signals in `set` that would interrupt a system call of the thread.
    pub fn interrupting(&self, set: u64) -> u64 {
        set & !self.blocked & !self.ignored & (self.caught | !DEFAULT_IGNORED)
    }

    /// Returns whether the kernel discards the signal when it is sent, because it is ignored and not blocked.
    pub fn drops(&self, signal: i32) -> bool {
        let bit = bit(signal);
        let nothing = self.ignored | DEFAULT_IGNORED & !self.caught;
        bit & nothing & !self.blocked != 0
    }

    /// True if the signal's action is the default.
    pub fn is_default(&self, signal: i32) -> bool {
        (self.ignored | self.caught) & bit(signal) == 0
    }
}

/// Creates a non-blocking signalfd that becomes readable when a child or guest stops or exits. `SIGCHLD` must
/// be blocked.
pub fn child_descriptor() -> io::Result<std::os::fd::OwnedFd> {
    use std::os::fd::FromRawFd;
    // SAFETY: the set is initialised before use, and the descriptor is new and ours.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGCHLD);
        let fd = libc::signalfd(-1, &set, libc::SFD_NONBLOCK | libc::SFD_CLOEXEC);
        super::check(fd.into())?;
        Ok(std::os::fd::OwnedFd::from_raw_fd(fd))
    }
}

/// Blocks `signals` in the calling thread and returns a non-blocking signalfd for them. See [`read_signalfd`].
pub fn block_and_watch(signals: &[i32]) -> io::Result<std::os::fd::OwnedFd> {
    use std::os::fd::FromRawFd;
    // SAFETY: the set is initialised before use; the descriptor is new and has no other owner.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        for signal in signals {
            libc::sigaddset(&mut set, *signal);
        }
        let result = libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut());
        if result != 0 {
            return Err(io::Error::from_raw_os_error(result));
        }
        let descriptor = super::check(i64::from(libc::signalfd(
            -1,
            &set,
            libc::SFD_CLOEXEC | libc::SFD_NONBLOCK,
        )))?;
        Ok(std::os::fd::OwnedFd::from_raw_fd(descriptor as i32))
    }
}

/// Reads up to 16 pending signals from a signalfd.
pub fn read_signalfd(descriptor: impl std::os::fd::AsFd) -> Vec<i32> {
    const RECORD: usize = size_of::<libc::signalfd_siginfo>();
    let mut records = [0; 16 * RECORD];
    let count = rustix::io::read(descriptor, &mut records).unwrap_or(0);
    // `ssi_signo` is the first field.
    let number = |record: &[u8; RECORD]| i32::from_ne_bytes([record[0], record[1], record[2], record[3]]);
    records[..count].as_chunks().0.iter().map(number).collect()
}

/// Sends a signal to one thread with tgkill(2).
pub fn kill_thread(process: Pid, thread: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::syscall(libc::SYS_tgkill, process.as_raw(), thread.as_raw(), signal) })
        .map(drop)
}
