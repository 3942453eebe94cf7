//! Supports debuggers that start their tracee from a thread other than the main thread.
//!
//! After `PTRACE_TRACEME`, a process is traced by the thread that forked it. Deputies always fork from their
//! main thread. Once debugger and tracee have migrated home, the call would therefore select the wrong
//! thread.
//!
//! Home's daemon emulates the call instead: it makes the correct thread attach, and reports success to the
//! tracee.

use std::io;
use std::time::{Duration, Instant};

use afield_home_sys::{proc, process};
use afield_image::sys::ptrace;
use afield_image::{Call, Caller, Injector};

/// Maximum time to wait for a debugger's child to stop after afield detaches from it.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);

/// Makes the thread `tracer` attach to `traced`, a single-threaded process blocked in `PTRACE_TRACEME`. Both
/// must be stopped tracees of the calling thread. Kills `traced` on error.
pub(crate) fn attach_tracer(tracer: i32, traced: i32) -> io::Result<()> {
    let attached = detach_stopped(traced).and_then(|()| attach(tracer, traced));
    attached.inspect_err(|_| {
        let _ = process::kill(traced as u32, libc::SIGKILL);
    })
}

/// Detaches from a process and leaves it stopped.
fn detach_stopped(traced: i32) -> io::Result<()> {
    let registers = ptrace::registers(traced)?;
    ptrace::set_registers(traced, &registers.after_call(0))?;
    process::kill(traced as u32, libc::SIGSTOP)?;
    ptrace::detach(traced, 0)?;
    let until = Instant::now() + STOP_TIME_MAX;
    while !proc::is_stopped(traced as u32) {
        if Instant::now() > until || proc::stat_field(traced as u32, 3).is_none() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}

/// Injects system calls into the thread `tracer` so that it attaches to process `traced` with ptrace and
/// resumes that process. The tracee's stop signals are discarded.
fn attach(tracer: i32, traced: i32) -> io::Result<()> {
    let failed = |error: afield_image::Error| io::Error::other(error.to_string());
    let (before, blocked) = (ptrace::registers(tracer)?, ptrace::blocked(tracer)?);
    let caller = Caller::prepare(tracer).map_err(failed)?;
    let mut injector = Injector::new(tracer).map_err(failed)?;
    let mut make = |number, arguments: [u64; 4]| {
        let made = injector.call_checked(&caller, "tracing a program", Call::new(number, arguments));
        made.map(drop).map_err(failed)
    };
    let pid = traced as u64;
    let attach = [libc::PTRACE_ATTACH.into(), pid, 0, 0];
    let go_on = [libc::PTRACE_CONT.into(), pid, 0, 0];
    let wait = [pid, 0, libc::__WALL as u64, 0];
    let attached = make(libc::SYS_ptrace, attach)
        .and_then(|()| make(libc::SYS_wait4, wait))
        // SIGCONT removes pending stop signals, and is reported to the tracer itself.
        .and_then(|()| process::kill(traced as u32, libc::SIGCONT))
        .and_then(|()| make(libc::SYS_ptrace, go_on))
        .and_then(|()| make(libc::SYS_wait4, wait))
        .and_then(|()| make(libc::SYS_ptrace, go_on));
    ptrace::set_registers(tracer, &before)?;
    ptrace::set_blocked(tracer, blocked)?;
    attached
}
