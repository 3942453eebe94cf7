//! Keeps a native process that is not the caller's child from exiting with status 0.
//!
//! The status is fixed by the time of ptrace's exit event, so every system call of the process has to stop. Its children
//! are not traced.

use std::io;

use afield_linux::arch::nr;
use afield_linux::ptrace::{self, Resume, WaitEvent, log_failure};
use afield_linux::{Pid, proc};
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use crate::{Error, StoppedProcess};

const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_TRACEEXEC;

/// The signal number of a system-call stop under `PTRACE_O_TRACESYSGOOD`.
const CALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// A process that the calling thread traces until its exit. That thread must have no other tracees or children.
#[derive(Debug)]
pub struct ExitWatch(Pid);

impl ExitWatch {
    /// Starts tracing. The process then waits at its next system call for [`Self::replace_success`].
    ///
    /// # Errors
    /// As for [`StoppedProcess::stop`].
    pub fn attach(pid: Pid) -> Result<Self, Error> {
        let held = StoppedProcess::stop(pid)?;
        held.hide_stop();

        let how = match held.is_group_stopped {
            true => Resume::Listen,
            false => Resume::ToCall,
        };
        for tid in held.threads.iter().map(|thread| thread.outer) {
            let resumed = ptrace::set_options(tid, OPTIONS).and_then(|()| ptrace::resume(tid, how, 0));
            log_failure(tid, "watching for its exit", resumed);
        }
        Ok(Self(pid))
    }

    /// Returns when the process has ended. If it exits with status 0, calls `announce` and makes the status `code`.
    ///
    /// # Errors
    /// If waiting fails.
    pub fn replace_success(self, code: u8, announce: impl Fn()) -> io::Result<()> {
        let own = WaitIdOptions::from_bits_retain((libc::__WALL | libc::__WNOTHREAD) as u32);
        loop {
            match waitid(WaitId::All, own | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(Errno::CHILD) => return Ok(()),
                Err(errno) => return Err(errno.into()),
            }
            let Some(WaitEvent { tid, status, .. }) = ptrace::poll_any()? else {
                continue;
            };
            if !libc::WIFSTOPPED(status) {
                continue;
            }

            let resumed = match (status >> 16, libc::WSTOPSIG(status)) {
                (0, CALL_STOP) => self
                    .correct_call(tid, code, &announce)
                    .and_then(|()| ptrace::resume(tid, Resume::ToCall, 0)),
                (0, signal) => {
                    ptrace::resume(tid, Resume::ToCall, crate::hold::signal_to_deliver(tid, signal))
                }
                (ptrace::EVENT_STOP, signal) if signal != libc::SIGTRAP => {
                    ptrace::resume(tid, Resume::Listen, 0)
                }
                _ => ptrace::resume(tid, Resume::ToCall, 0),
            };
            log_failure(tid, "watching for its exit", resumed);
        }
    }

    fn correct_call(&self, tid: Pid, code: u8, announce: impl Fn()) -> io::Result<()> {
        let registers = ptrace::registers(tid)?;
        let mut arguments = registers.arguments();
        let succeeds = registers.is_native()
            && registers.system_call() == Some(nr::EXIT_GROUP)
            && arguments[0] as u8 == 0;
        // `clone` can also create a process.
        if !succeeds || !proc::threads(self.0)?.contains(&tid) {
            return Ok(());
        }

        announce();
        arguments[0] = code.into();
        ptrace::set_registers(tid, &registers.with_arguments(arguments))
    }
}
