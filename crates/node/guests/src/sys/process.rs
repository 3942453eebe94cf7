//! Process setup between `fork` and `execve`: descriptors, signals, scheduling and execution.

use std::ffi::CString;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use afield_linux::Pid;
use afield_linux::proc::Status;

/// Reaps one exited child of any kind without blocking, and returns its pid.
pub fn reap_one() -> Option<Pid> {
    // SAFETY: no pointers.
    let pid = unsafe { libc::waitpid(-1, std::ptr::null_mut(), libc::WNOHANG | libc::__WALL) };
    (pid > 0).then_some(Pid::from_raw(pid))
}

/// Waits for the process `child` to exit and reaps it, whatever its exit signal (`__WALL`).
pub fn wait_for_exit(child: Pid) {
    // SAFETY: no pointers.
    while unsafe { libc::waitpid(child.as_raw(), std::ptr::null_mut(), libc::__WALL) } == -1
        && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
    {}
}

/// Borrows a descriptor that the calling process has just installed at `number`.
pub fn borrow(number: u32) -> BorrowedFd<'static> {
    // SAFETY: installed descriptors stay open until `execve`; the kernel rejects a number that is not open.
    unsafe { BorrowedFd::borrow_raw(number as RawFd) }
}

/// Duplicates `file` to descriptor `number` without close-on-exec, closing any descriptor already there.
pub fn place(file: impl AsFd, number: RawFd) -> io::Result<()> {
    // SAFETY: integers only; the caller is setting up the descriptors of a process about to call `execve`.
    super::check(unsafe { libc::dup2(file.as_fd().as_raw_fd(), number) }.into()).map(drop)
}

/// Ignores the signals in `ignored` (bit `n - 1` for signal `n`) and resets all others to the default action.
pub fn set_dispositions(ignored: u64) {
    for signal in 1..=64 {
        let action = if ignored & super::signals::bit(signal) != 0 {
            libc::SIG_IGN
        } else {
            libc::SIG_DFL
        };
        // Fails harmlessly for SIGKILL, SIGSTOP and the signals that libc reserves.
        // SAFETY: neither disposition is a function.
        unsafe { libc::signal(signal, action) };
    }
}

/// Sets the calling thread's signal mask.
pub fn set_blocked(blocked: u64) -> io::Result<()> {
    // SAFETY: the kernel's set is one 64-bit word.
    let result = unsafe {
        libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_SETMASK,
            &raw const blocked,
            0usize,
            8usize,
        )
    };
    super::check(result).map(drop)
}

/// Executes a program. Returns only on failure.
pub fn execute(program: &[u8], arguments: &[Vec<u8>], environment: &[Vec<u8>]) -> io::Error {
    let strings = |list: &[Vec<u8>]| -> Result<Vec<CString>, _> {
        list.iter().map(|bytes| CString::new(bytes.as_slice())).collect()
    };
    let (Ok(program), Ok(arguments), Ok(environment)) =
        (CString::new(program), strings(arguments), strings(environment))
    else {
        return io::ErrorKind::InvalidInput.into();
    };
    let pointers = |list: &[CString]| -> Vec<*const libc::c_char> {
        list.iter()
            .map(|text| text.as_ptr())
            .chain([std::ptr::null()])
            .collect()
    };
    let (arguments, environment) = (pointers(&arguments), pointers(&environment));
    // Unlike a guest's `execve`, this form is not intercepted.
    // SAFETY: NUL-terminated strings and NULL-terminated arrays of them, all alive.
    unsafe {
        libc::execveat(
            libc::AT_FDCWD,
            program.as_ptr(),
            arguments.as_ptr().cast(),
            environment.as_ptr().cast(),
            0,
        )
    };
    io::Error::last_os_error()
}

/// Executes an in-memory program image through a memfd. `proc` is the path of a real procfs. Returns only on failure.
pub fn execute_bytes(program: &[u8], proc: &str) -> io::Error {
    /// Marks a memfd as executable. May be required since Linux 6.3.
    const MFD_EXEC: libc::c_uint = 0x10;
    let make = |flags| {
        // SAFETY: the name ends with NUL.
        super::check(unsafe { libc::memfd_create(c"afield".as_ptr(), flags) }.into())
    };
    let made = make(libc::MFD_CLOEXEC | MFD_EXEC).or_else(|_| make(libc::MFD_CLOEXEC));
    let file = match made {
        // SAFETY: the descriptor is new and has no other owner.
        Ok(number) => unsafe { OwnedFd::from_raw_fd(number as RawFd) },
        Err(error) => return error,
    };
    let mut file = std::fs::File::from(file);
    if let Err(error) = file.write_all(program) {
        return error;
    }
    let nothing: [*const libc::c_char; 1] = [std::ptr::null()];
    // SAFETY: a NUL-terminated string and NULL-terminated arrays, all alive.
    unsafe {
        libc::execveat(
            file.as_raw_fd(),
            c"".as_ptr(),
            nothing.as_ptr().cast(),
            nothing.as_ptr().cast(),
            // The second flag only distinguishes this call from a guest's `fexecve`, which is intercepted.
            libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW,
        )
    };
    let error = io::Error::last_os_error();
    if error.kind() != io::ErrorKind::NotFound {
        return error;
    }

    // Before Linux 6.12, TOMOYO looks up `/dev/fd/N` even without a policy, and Debian enables it.
    let path = format!("{proc}/self/fd/{}", file.as_raw_fd());
    execute(path.as_bytes(), &[], &[])
}

/// Sets the nice value of a process, clamped so that its priority does not exceed the caller's.
pub fn set_priority(process: Pid, nice: i8) -> io::Result<()> {
    // SAFETY: integers only.
    let result = unsafe {
        // -1 is a valid priority here: reading the caller's own cannot fail.
        let own = libc::getpriority(libc::PRIO_PROCESS, 0);
        let nice = libc::c_int::from(nice).clamp(own.min(19), 19);
        libc::setpriority(libc::PRIO_PROCESS, process.get(), nice)
    };
    super::check(result.into()).map(drop)
}

/// Sets `SCHED_IDLE` on a thread, so that it and its future children use only idle CPU time.
pub fn set_idle_policy(thread: Pid) -> io::Result<()> {
    set_policy(thread, libc::SCHED_IDLE)
}

/// Restores a thread's scheduling policy to `SCHED_OTHER`.
pub fn set_normal_policy(thread: Pid) -> io::Result<()> {
    set_policy(thread, libc::SCHED_OTHER)
}

fn set_policy(thread: Pid, policy: i32) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the structure is live and of the type that the call expects.
    let result = unsafe { libc::sched_setscheduler(thread.as_raw(), policy, &raw const parameters) };
    super::check(result.into()).map(drop)
}

/// Returns the CPU time used by all threads of a process, in nanoseconds, or `None` if it no longer exists.
pub fn processor_time_ns(pid: Pid) -> Option<i128> {
    const SCHEDULED: libc::clockid_t = 2;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the structure is live and of the type that the call expects.
    let outcome = unsafe { libc::clock_gettime(!pid.as_raw() << 3 | SCHEDULED, &raw mut time) };
    (outcome == 0).then(|| i128::from(time.tv_sec) * 1_000_000_000 + i128::from(time.tv_nsec))
}

/// Returns a thread's state as `ps` shows it (`R`, `S`, `Z`, …), or `None` if it no longer exists. Avoids
/// `/proc/TID/stat`, which blocks during an `execve` that may in turn be waiting for the caller.
pub fn state(tid: Pid) -> Option<u8> {
    Status::of(tid).ok()?.text("State")?.bytes().next()
}

/// Returns a thread's number of voluntary context switches, or `None` if it no longer exists.
pub fn voluntary_switches(tid: Pid) -> Option<u64> {
    Status::of(tid).ok()?.number("voluntary_ctxt_switches")
}
