//! Makes interrupted system calls restart or fail as they would without seccomp, FUSE and ptrace.

use std::io;

use afield_abi::syscalls::{self, Restart, TIMED, is_interrupted_by_stop};
use afield_guests::descriptors::look_up;
use afield_guests::sys::signals::State;
use afield_linux::arch::{Call, RESTART_ALWAYS, RESTART_SYS, Registers, nr};
use afield_linux::{Errno, Pid, ptrace};

use crate::siginfo::origin_of;

/// Returns whether a thread has a pending signal that would interrupt a system call natively.
pub(crate) fn has_interrupting_signal(tid: Pid) -> bool {
    State::of(tid).is_ok_and(|state| state.interrupting(state.pending) != 0)
}

/// Returns whether the call that ended with `registers` failed in a way that a mere ptrace stop can cause.
pub(crate) fn has_failed_by_stop(registers: &Registers) -> bool {
    registers.result() == Errno::EINTR.negated()
        && registers.system_call().is_some_and(is_interrupted_by_stop)
}

/// Returns whether the signal for which a thread has stopped with `registers` may have changed the result of a call.
pub(crate) fn may_be_disturbed(registers: &Registers) -> bool {
    let may_be_partial =
        |number| TIMED.contains(&number) || matches!(number, nr::GETRANDOM | nr::PREAD64 | nr::PWRITEV2);
    let is_interrupted = [Errno::EINTR.negated(), RESTART_SYS].contains(&registers.result());
    registers
        .system_call()
        .is_some_and(|number| is_interrupted || may_be_partial(number))
}

/// Returns whether a thread of guest `pid` has stopped for the signal with which its own write has ended early. An attempt
/// to write the rest would raise that signal again.
pub(crate) fn has_ended_write(tid: Pid, pid: Pid) -> io::Result<bool> {
    let [signal, _, sender] = origin_of(&ptrace::signal_info(tid)?);
    // For a descriptor at home, the signal comes from outside the sandbox.
    let is_own = [pid.as_raw(), 0].contains(&sender);
    Ok(matches!(signal, libc::SIGPIPE | libc::SIGXFSZ) && is_own && ptrace::registers(tid)?.result() > 0)
}

/// Changes the result of an interrupted FUSE operation from `EINTR` to `ERESTARTSYS`, so that the call
/// restarts as it would natively. The FUSE server cannot return that code itself.
pub(crate) fn allow_restart(tid: Pid) -> io::Result<()> {
    let registers = ptrace::registers(tid)?;
    if registers.result() == Errno::EINTR.negated() && registers.system_call().is_some() {
        ptrace::set_registers(tid, &registers.with_result(RESTART_SYS))?;
    }
    Ok(())
}

/// Forces an interrupted system call to restart if signals cannot interrupt it natively.
///
/// Seccomp makes every intercepted call interruptible: it fails with `-ERESTARTSYS` if a signal arrives
/// before afield has received the notification. This function changes the result to `-ERESTARTNOINTR`, so
/// that the call restarts after the signal handler. So does a `connect` unless it `has_begun` at home, because its
/// `EINTR` means that the connection is in progress.
pub(crate) fn force_restart(tid: Pid, has_begun: bool) -> io::Result<()> {
    let registers = ptrace::registers(tid)?;
    let must_restart = |call: Call| call.number == nr::CONNECT && !has_begun || !is_interruptible(tid, call);
    if registers.result() == RESTART_SYS && registers.call().is_some_and(must_restart) {
        ptrace::set_registers(tid, &registers.with_result(RESTART_ALWAYS))?;
    }
    Ok(())
}

/// Returns whether the thread's current system call is one that signal handlers can interrupt on native
/// Linux. Calls that can block are interruptible, unless made on a non-blocking socket.
pub(crate) fn is_interruptible(tid: Pid, Call { number, arguments }: Call) -> bool {
    let restart = syscalls::row(number).map(|row| row.restart(&arguments));
    let is_nonblocking = |number| {
        look_up(tid, number).is_some_and(|descriptor| descriptor.flags as i32 & libc::O_NONBLOCK != 0)
    };

    match number {
        _ if matches!(restart, None | Some(Restart::Always)) => false,
        nr::FUTEX => matches!(
            arguments[1] as i32 & libc::FUTEX_CMD_MASK,
            libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET
        ),
        nr::CONNECT
        | nr::ACCEPT
        | nr::ACCEPT4
        | nr::SENDTO
        | nr::SENDMSG
        | nr::SENDMMSG
        | nr::RECVFROM
        | nr::RECVMSG
        | nr::RECVMMSG => !is_nonblocking(arguments[0] as u32),
        _ => true,
    }
}
