//! Attaches to a deputy before its guest's move home is committed, while a failure still leaves the guest running.

use std::io;

use afield_abi::state::process::TRACER;
use afield_image::Restore;
use afield_link::migration::Refusal;
use afield_linux::ptrace::{self, Resume};
use afield_linux::{Pid, proc};

use crate::migration::MoveError;
use crate::process::deputies::{DeputyEntry, foreign_tracer};
use crate::process::runner::await_settled;

/// Fails if a debugger or `strace` is attached to deputy `pid`.
pub(super) fn refuse_traced(pid: Pid) -> Result<(), Refusal> {
    match foreign_tracer(pid) {
        Some(tracer) => Err(TRACER.refusal(format_args!("process {tracer}")).into()),
        None => Ok(()),
    }
}

/// Runs a seized deputy until it has executed a program. Returns `false` if it exits first.
pub(super) fn run_until_exec(pid: Pid) -> io::Result<bool> {
    loop {
        let status = ptrace::wait(pid)?;
        let mut signal = 0;
        match status >> 16 {
            _ if !libc::WIFSTOPPED(status) => return Ok(false),
            libc::PTRACE_EVENT_EXEC => return Ok(true),
            0 => signal = libc::WSTOPSIG(status),
            // `execve` cancels a group stop that another thread has yet to join.
            _ => proc::threads(pid)?.into_iter().for_each(await_settled),
        }
        ptrace::resume(pid, Resume::Run, signal)?;
    }
}

/// A deputy whose main thread the calling thread traces. Dropping this detaches.
pub(super) struct Seized(Pid);

impl Seized {
    pub(super) fn new(deputy: &DeputyEntry) -> Result<Self, MoveError> {
        afield_linux::features::check_restore()?;
        if let Err(error) = ptrace::seize(deputy.pid, Restore::TRACE_OPTIONS) {
            refuse_traced(deputy.pid)?;
            return Err(MoveError::system("its deputy cannot be stopped")(error));
        }
        Ok(Self(deputy.pid))
    }

    /// Stays attached, for the restore.
    pub(super) fn keep(self) {
        std::mem::forget(self);
    }

    fn detach(&self) -> io::Result<()> {
        ptrace::interrupt(self.0)?;
        let status = ptrace::wait(self.0)?;
        ptrace::detach(
            self.0,
            if status >> 16 == 0 {
                libc::WSTOPSIG(status)
            } else {
                0
            },
        )
    }
}

impl Drop for Seized {
    fn drop(&mut self) {
        ptrace::log_failure(self.0, "detaching", self.detach());
    }
}
