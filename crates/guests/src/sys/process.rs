//! Processes on their way to be something else: what they close, place, reset and execute.

use std::ffi::CString;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Ends the calling process without running anything of the process it was forked from.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: does not return.
    unsafe { libc::_exit(code) }
}

/// Lets go of a child that has ended, of whatever kind, and says which.
pub fn reap_one() -> Option<u32> {
    // SAFETY: no pointers.
    let pid = unsafe { libc::waitpid(-1, std::ptr::null_mut(), libc::WNOHANG | libc::__WALL) };
    (pid > 0).then_some(pid as u32)
}

/// Waits until a child, of whatever kind, has ended, and lets go of it.
pub fn wait_for_end(child: u32) {
    // SAFETY: no pointers.
    while unsafe { libc::waitpid(child as i32, std::ptr::null_mut(), libc::__WALL) } == -1
        && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
    {}
}

/// Closes descriptors `first` to `last`. For a forked process that has no more use for what its maker had open: no
/// value that owns one of them may be used (or dropped) afterwards.
pub fn close_range(first: u32, last: u32) -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) }).map(drop)
}

/// Closes all descriptors but these. The same holds for values that own one.
pub fn close_all_but(mut keep: Vec<RawFd>) {
    keep.sort_unstable();
    let mut first = 0;
    for number in keep.into_iter().map(|number| number as u32).chain([u32::MAX]) {
        if number > first {
            // What cannot be closed is not open.
            let _ = close_range(first, number - 1);
        }
        first = number.saturating_add(1);
    }
}

/// A descriptor by its number, for a process that has just put it there.
pub fn borrow(number: u32) -> BorrowedFd<'static> {
    // SAFETY: what the process has placed stays open until it executes its program; if there is nothing, the kernel says so.
    unsafe { BorrowedFd::borrow_raw(number as RawFd) }
}

/// Gives an open file another number, which will outlast `execve`. Whatever had that number is closed.
pub fn place(file: impl AsFd, number: RawFd) -> io::Result<()> {
    // SAFETY: integers only; the caller places descriptors of a process that is about to execute.
    super::check(unsafe { libc::dup2(file.as_fd().as_raw_fd(), number) }.into()).map(drop)
}

/// Every signal's default action, but for those that are ignored (bit `n - 1` for signal `n`).
pub fn set_dispositions(ignored: u64) {
    for signal in 1..=64 {
        let action = if ignored & super::signals::bit(signal) != 0 {
            libc::SIG_IGN
        } else {
            libc::SIG_DFL
        };
        // Fails for SIGKILL, SIGSTOP and the C library's own, for which there is nothing to do.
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

/// Executes a program; returns only why it could not.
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
    // SAFETY: NUL-terminated strings and NULL-terminated arrays of them, all alive.
    unsafe { libc::execve(program.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
    io::Error::last_os_error()
}

/// Executes a program that is here and no file; returns only why it could not.
pub fn execute_bytes(program: &[u8]) -> io::Error {
    /// Since Linux 6.3 systems may want this to be said.
    const MFD_EXEC: libc::c_uint = 0x10;
    let make = |flags| {
        // SAFETY: the name ends with NUL.
        super::check(unsafe { libc::memfd_create(c"afield".as_ptr(), flags) }.into())
    };
    let made = make(libc::MFD_CLOEXEC | MFD_EXEC).or_else(|_| make(libc::MFD_CLOEXEC));
    let file = match made {
        // SAFETY: the descriptor is new, and nobody else's.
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
            libc::AT_EMPTY_PATH,
        )
    };
    io::Error::last_os_error()
}

/// Sets a process's priority, but none above the caller's own.
pub fn set_priority(process: i32, nice: i8) -> io::Result<()> {
    // SAFETY: integers only.
    let result = unsafe {
        // -1 is a priority as well as an error; the own one can always be had.
        let own = libc::getpriority(libc::PRIO_PROCESS, 0);
        let nice = libc::c_int::from(nice).clamp(own.min(19), 19);
        libc::setpriority(libc::PRIO_PROCESS, process as u32, nice)
    };
    super::check(result.into()).map(drop)
}

/// Has a thread, and all that it will start, compute only when nobody else wants a CPU.
pub fn compute_when_idle(thread: i32) -> io::Result<()> {
    set_policy(thread, libc::SCHED_IDLE)
}

/// Ends that.
pub fn compute_as_usual(thread: i32) -> io::Result<()> {
    set_policy(thread, libc::SCHED_OTHER)
}

fn set_policy(thread: i32, policy: i32) -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the structure is the call's.
    let result = unsafe { libc::sched_setscheduler(thread, policy, &raw const parameters) };
    super::check(result.into()).map(drop)
}

/// The processor time that a process has used, all its threads together, in nanoseconds; `None` if it is gone.
pub fn processor_time_ns(pid: i32) -> Option<i128> {
    const SCHEDULED: libc::clockid_t = 2;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the structure is the call's.
    let outcome = unsafe { libc::clock_gettime(!pid << 3 | SCHEDULED, &raw mut time) };
    (outcome == 0).then(|| i128::from(time.tv_sec) * 1_000_000_000 + i128::from(time.tv_nsec))
}

/// Whether a thread that closes a file does so by itself, and gets the answer; if not, its process is ending, or executing another program,
/// and has nothing left of the one before.
pub fn has_program(tid: i32) -> bool {
    const CODE_PAGES: usize = 3;
    let memory = std::fs::read_to_string(format!("/proc/{tid}/statm")).unwrap_or_default();
    memory
        .split(' ')
        .nth(CODE_PAGES)
        .is_some_and(|pages| pages != "0")
}

/// What a thread does, as `ps` shows it (`R`, `S`, `Z`, …); `None` if it is gone. `/proc/TID/stat` says the same, but not while a program is
/// being executed there, and that may wait for who asks.
pub fn state(tid: i32) -> Option<u8> {
    status(tid, "State:")?.bytes().next()
}

/// How often a thread has waited for something; `None` if it is gone.
pub fn waits(tid: i32) -> Option<u64> {
    status(tid, "voluntary_ctxt_switches:")?.parse().ok()
}

fn status(tid: i32, name: &str) -> Option<String> {
    let status = afield_link::machine::read_proc(format!("/proc/{tid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.trim().to_owned())
}
