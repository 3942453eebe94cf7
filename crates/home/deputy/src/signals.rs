//! Forwards signals from home's kernel to the guest.
//!
//! A deputy blocks all blockable signals, except one that it uses to cancel system calls. It reads them from
//! a `signalfd` and sends each to the node with its siginfo, ahead of any later reply. If a system call
//! signals its own caller, the signal arrives before the call returns, as it does natively.
//!
//! Handlers and masks stay on the node. The deputy copies the guest's disposition of only four signals:
//!
//! - `SIGTSTP`, `SIGTTIN` and `SIGTTOU` affect job control. A change matters only to the deputy's later
//!   calls, so the node reports it without waiting.
//! - `SIGCHLD` determines what happens when a child exits or stops. A child can do so at any time, so the
//!   node waits until home has applied a change such as `SA_NOCLDWAIT`, which decides whether it becomes a zombie.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use afield_abi::siginfo;
use afield_home_sys::signals::{self, Disposition, INFO_BYTES, Set, only};
use afield_linux::Errno;
use afield_sync::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::move_to_high_fd;
use crate::pending_stop::PendingStop;

/// Maximum number of signals read from the `signalfd` at once.
const BATCH: usize = 8;

/// `si_code` of kernel-generated signals.
const SI_KERNEL: i32 = 0x80;

/// The deputy's `signalfd`, and the guest's dispositions.
#[derive(Debug)]
pub struct Signals {
    descriptor: OwnedFd,
    dispositions: Mutex<Dispositions>,
    /// Two counts: the threads with `SIGTTIN` unblocked, and those with `SIGTTOU` unblocked. A thread
    /// unblocks these signals while it accesses a terminal; see [`Signals::with_job_control`].
    job_control: Mutex<[u32; 2]>,
    was_continued: AtomicBool,
    /// Without its thread, the deputy raises the signal again, as it does the other stop signals.
    pending_stop: OnceLock<io::Result<Arc<PendingStop>>>,
    /// Maps the deputy's `O_ASYNC` descriptors to the guest's descriptor numbers, for translating `si_fd`.
    guest_fds: Mutex<HashMap<RawFd, i32>>,
}

/// The `si_code` values of I/O readiness signals: `POLL_IN` to `POLL_HUP`.
const READY_CODES: std::ops::RangeInclusive<i32> = 1..=6;
/// Signals, such as `SIGCHLD`, that define their own `si_code` values. Those values overlap with
/// `READY_CODES` but do not indicate I/O readiness.
const NON_IO_SIGNALS: Set = only(libc::SIGCHLD)
    | only(libc::SIGILL)
    | only(libc::SIGFPE)
    | only(libc::SIGSEGV)
    | only(libc::SIGBUS)
    | only(libc::SIGTRAP)
    | only(libc::SIGSYS);
/// Offset of `si_fd` in `siginfo_t`.
const DESCRIPTOR: usize = 24;

/// The signals sent to a process that accesses its terminal from the background.
const BACKGROUND: Set = 1 << (libc::SIGTTIN - 1) | 1 << (libc::SIGTTOU - 1);

impl Signals {
    /// Creates a `signalfd` for the calling process.
    pub fn new(dispositions: Dispositions) -> io::Result<Self> {
        Ok(Self {
            dispositions: Mutex::new(dispositions),
            descriptor: move_to_high_fd(signals::descriptor(signals::ALL)?),
            job_control: Mutex::new([0; 2]),
            was_continued: AtomicBool::new(false),
            pending_stop: OnceLock::new(),
            guest_fds: Mutex::default(),
        })
    }

    pub fn dispositions(&self) -> MutexGuard<'_, Dispositions> {
        self.dispositions.lock()
    }

    /// Returns the `signalfd`, for polling.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    /// Returns whether signals are pending for the calling thread or the process.
    pub fn has_pending(&self) -> bool {
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let mut polls = [PollFd::new(&self.descriptor, PollFlags::IN)];
        signals::have_caught() || !matches!(poll(&mut polls, Some(&now)), Ok(0))
    }

    /// Returns whether `SIGCONT` has been dequeued since the last stop signal.
    pub fn was_continued(&self) -> bool {
        self.was_continued.load(Ordering::SeqCst)
    }

    /// Dequeues the deputy's pending signals, and calls `each` with the siginfo of every one. This covers
    /// signals sent to the process and those sent to the calling thread.
    pub fn take<E>(&self, mut each: impl FnMut(&[u8; INFO_BYTES]) -> Result<(), E>) -> Result<(), E> {
        let mut expects_stop = signals::is_pending(libc::SIGTSTP);
        if expects_stop && let Ok(stop) = self.pending_stop.get_or_init(PendingStop::start) {
            stop.copy();
        }

        self.dequeue(|info| {
            if let signal @ (libc::SIGCONT | libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU) = info[0].into() {
                expects_stop = false;
                self.was_continued
                    .store(signal == libc::SIGCONT, Ordering::SeqCst);
            }
            each(info)
        })?;

        // `SIGCONT` has discarded the original, and the copy has discarded that.
        if expects_stop && signals::ignored() & only(libc::SIGTSTP) == 0 {
            self.was_continued.store(true, Ordering::SeqCst);
            each(&kernel_info(libc::SIGCONT))?;
        }
        Ok(())
    }

    /// Stops the deputy with the `SIGTSTP` that it has forwarded. Returns `false` if no copy of that is pending.
    pub fn deliver_stop(&self) -> bool {
        matches!(self.pending_stop.get(), Some(Ok(stop)) if stop.deliver())
    }

    fn dequeue<E>(&self, mut each: impl FnMut(&[u8; INFO_BYTES]) -> Result<(), E>) -> Result<(), E> {
        let caught = signals::take_caught();
        for signal in (1..=64).filter(|&signal| caught & only(signal) != 0) {
            each(&kernel_info(signal))?;
        }

        let mut bytes = [0u8; BATCH * INFO_BYTES];
        loop {
            let count = match rustix::io::read(&self.descriptor, &mut bytes) {
                Ok(count) => count,
                Err(rustix::io::Errno::INTR) => continue,
                // `EAGAIN`: the queue is empty.
                Err(_) => return Ok(()),
            };
            let (infos, _) = bytes[..count].as_chunks::<INFO_BYTES>();
            for info in infos {
                let mut info = siginfo::from_signalfd(info);
                self.translate_si_fd(&mut info);
                crate::caller_group::mark(&mut info);
                each(&info)?;
            }
            if infos.len() < BATCH {
                return Ok(());
            }
        }
    }

    /// Records that the guest knows `file` as descriptor `number`. `O_ASYNC` signals must carry this number
    /// in `si_fd`, not the deputy's.
    pub fn register_async_fd(&self, file: BorrowedFd<'_>, number: i32) {
        self.guest_fds.lock().insert(file.as_raw_fd(), number);
    }

    /// Returns whether `file` is registered as a source of `O_ASYNC` signals. The deputy must not renumber
    /// such a descriptor, because the kernel would still report the old number in `si_fd`.
    pub fn is_async_fd(&self, file: BorrowedFd<'_>) -> bool {
        self.guest_fds.lock().contains_key(&file.as_raw_fd())
    }

    fn translate_si_fd(&self, info: &mut [u8; INFO_BYTES]) {
        let word = |at: usize| i32::from_le_bytes([info[at], info[at + 1], info[at + 2], info[at + 3]]);
        if !READY_CODES.contains(&word(8)) || NON_IO_SIGNALS & only(word(0)) != 0 {
            return;
        }
        if let Some(number) = self.guest_fds.lock().get(&word(DESCRIPTOR)) {
            info[DESCRIPTOR..DESCRIPTOR + 4].copy_from_slice(&number.to_le_bytes());
        }
    }

    /// Runs `access`, a system call on a terminal, with the signals in `catch` unblocked and able to
    /// interrupt the call. Only `SIGTTIN` and `SIGTTOU` are affected.
    ///
    /// The deputy must match the guest's mask for these two signals. The kernel uses that mask to decide
    /// whether a background process may access the terminal.
    pub fn with_job_control<T>(&self, catch: Set, access: impl FnOnce() -> T) -> T {
        let catch = catch & BACKGROUND;
        if catch == 0 {
            return access();
        }
        self.count_users(catch, |users| *users += 1);
        let old = signals::unblock(catch);
        let result = access();
        signals::set_blocked(old);
        self.count_users(catch, |users| *users -= 1);
        result
    }

    /// Updates the counts of threads that have `SIGTTIN` or `SIGTTOU` unblocked. Applies `change` to the
    /// count of each signal in `catch`. While a signal's count is non-zero, the signal goes to a handler
    /// instead of the `signalfd`.
    fn count_users(&self, catch: Set, change: impl Fn(&mut u32)) {
        let mut users = self.job_control.lock();
        let mut caught = 0;
        for (signal, users) in [libc::SIGTTIN, libc::SIGTTOU].into_iter().zip(users.iter_mut()) {
            let before = *users > 0;
            if catch & only(signal) != 0 {
                change(users);
            }
            let after = *users > 0;
            if before != after {
                let disposition = if after {
                    Disposition::Catch
                } else {
                    Disposition::Default
                };
                let _ = signals::set_disposition(signal, disposition, 0);
            }
            if after {
                caught |= only(signal);
            }
        }
        signals::set_descriptor(self.descriptor.as_fd(), signals::ALL & !caught);
    }
}

/// Returns the siginfo of a signal whose sender is unknown.
fn kernel_info(signal: i32) -> [u8; INFO_BYTES] {
    let mut info = [0; INFO_BYTES];
    info[..4].copy_from_slice(&signal.to_le_bytes());
    info[8..12].copy_from_slice(&SI_KERNEL.to_le_bytes());
    info
}

/// The guest's signal dispositions, as far as home's kernel needs them. For example, ignoring `SIGCHLD`
/// changes how the kernel reaps the deputy's children.
#[derive(Debug, Clone, Copy, Default)]
pub struct Dispositions {
    /// The signals that the guest ignores.
    ignored: Set,
    /// The guest's `SA_NOCLDWAIT` and `SA_NOCLDSTOP` flags for `SIGCHLD`.
    sigchld_flags: i32,
}

impl Dispositions {
    /// Records signals that were already ignored at startup.
    pub fn add_ignored(&mut self, ignored: Set) {
        self.ignored |= ignored;
    }

    /// Returns whether the guest ignores `signal`.
    pub fn ignores(&self, signal: i32) -> bool {
        self.ignored & only(signal) != 0
    }

    /// Applies an `rt_sigaction` call. `action` is the kernel's `struct sigaction`.
    pub fn set(&mut self, signal: i32, action: &[u8]) -> Result<(), Errno> {
        let (Some((handler, rest)), true) = (action.split_first_chunk::<8>(), (1..=64).contains(&signal))
        else {
            return Err(Errno::EINVAL);
        };
        let flags = rest
            .first_chunk::<8>()
            .map_or(0, |flags| u64::from_le_bytes(*flags));
        let ignore = u64::from_le_bytes(*handler) == libc::SIG_IGN as u64;
        let kept = flags as i32 & (libc::SA_NOCLDWAIT | libc::SA_NOCLDSTOP);
        self.set_ignored(signal, ignore, kept)
            .map_err(|error| Errno::of(&error).unwrap_or(Errno::EINVAL))
    }

    /// Sets the deputy's disposition of `signal` to `SIG_IGN` or `SIG_DFL`, on the guest's behalf. `kept`
    /// holds the guest's `SA_*` flags that matter to home's kernel, such as `SA_NOCLDSTOP`.
    pub fn set_ignored(&mut self, signal: i32, ignore: bool, kept: i32) -> std::io::Result<()> {
        if signal == libc::SIGCHLD {
            self.sigchld_flags = kept;
        }
        if ignore {
            self.ignored |= only(signal);
        } else {
            self.ignored &= !only(signal);
        }
        let disposition = if ignore {
            Disposition::Ignore
        } else {
            Disposition::Default
        };
        signals::set_disposition(signal, disposition, kept)
    }

    /// Returns whether the guest receives `SIGCHLD` when a child stops or continues.
    pub fn wants_stop_signals(&self) -> bool {
        self.sigchld_flags & libc::SA_NOCLDSTOP == 0
    }

    /// Applies `execve` semantics: handled signals revert to their default, and ignored ones stay ignored.
    pub fn reset(&mut self) {
        if !self.ignores(libc::SIGCHLD) {
            self.sigchld_flags = 0;
            let _ = signals::set_disposition(libc::SIGCHLD, Disposition::Default, 0);
        }
    }
}
