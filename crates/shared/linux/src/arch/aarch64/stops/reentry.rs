//! Reads and replaces the restart code that the kernel holds in a local variable during a stop.
//!
//! The thread enters its call again under `PTRACE_SYSEMU`, so that neither the call nor a seccomp filter runs. It gets the
//! new result at the call's exit, and returns to the kind of stop from which it came. It executes no other instruction.

use std::io;

use super::kernel::{self, Place, Stop};
use crate::arch::{CALL_BYTES, Registers};
use crate::ptrace::{self, EVENT_STOP, Resume};
use crate::{inject, process};

/// The signal that recreates a signal-delivery stop. It needs no queue entry, and nothing sends it to a single thread.
const CARRIER: i32 = libc::SIGWINCH;

/// The number of stops in one reentry.
pub(super) const STOPS: u64 = 3;

/// Makes a thread with the registers `entering` execute its `svc`. `result` maps the number with which it has entered
/// to the call's result, which is returned.
pub(super) fn reenter(stop: &Stop, entering: &Registers, result: impl FnOnce(u32) -> i64) -> io::Result<i64> {
    let (tid, blocked) = (stop.tid, ptrace::blocked(stop.tid)?);

    // Signals would stay blocked if the tracer died, so that is done only once there are any.
    let mut has_blocked =
        !ptrace::pending(tid, false, 0)?.is_empty() || !ptrace::pending(tid, true, 0)?.is_empty();
    if has_blocked {
        ptrace::set_blocked(tid, u64::MAX)?;
    }

    let mut is_stop_deferred = false;
    let mut advance = |how, mut signal, goal| loop {
        if goal == Place::Interrupt {
            ptrace::interrupt(tid)?;
        }
        ptrace::resume(tid, how, std::mem::take(&mut signal))?;

        let status = ptrace::wait(tid)?;
        match (status >> 16, libc::WSTOPSIG(status) & !0x80, goal) {
            _ if !libc::WIFSTOPPED(status) => return Err(io::Error::from_raw_os_error(libc::ESRCH)),
            (0, libc::SIGTRAP, _) if Stop::read(tid)?.0.place == goal => return Ok(()),
            (0, CARRIER, Place::Signal) | (EVENT_STOP, _, Place::Interrupt) => return Ok(()),
            (0, libc::SIGSTOP, _) if inject::defers_stops() => is_stop_deferred = true,
            (0, libc::SIGSTOP, _) => signal = libc::SIGSTOP,
            (0, other, _) if has_blocked => {
                return Err(io::Error::other(format!(
                    "signal {other} at a system call instruction"
                )));
            }
            // The kernel queues a blocked signal again.
            (0, other, _) => {
                ptrace::set_blocked(tid, u64::MAX)?;
                (has_blocked, signal) = (true, other);
            }
            _ => {}
        }
    };

    let outcome = (|| {
        kernel::write(tid, entering)?;
        kernel::set_number(tid, entering.number)?;
        advance(Resume::SkipCall, 0, Place::Entry)?;
        // If the tracer dies from here on, the thread repeats the call that is being skipped.
        kernel::write(tid, entering)?;
        let result = result(kernel::number(tid)? as u32);

        advance(Resume::ToCall, 0, Place::Exit)?;
        kernel::write(
            tid,
            &entering
                .with_result(result)
                .at(entering.pc.wrapping_add(CALL_BYTES)),
        )?;

        if stop.place == Place::Signal {
            ptrace::set_blocked(tid, !(1 << (CARRIER - 1)))?;
            advance(Resume::Run, CARRIER, Place::Signal)?;
            ptrace::set_signal_info(tid, &stop.info)?;
        } else if stop.place == Place::Interrupt {
            advance(Resume::Run, 0, Place::Interrupt)?;
        }
        Ok(result)
    })();
    ptrace::set_blocked(tid, blocked)?;

    if is_stop_deferred {
        process::kill(tid, libc::SIGSTOP)?;
    }
    outcome
}
