//! Makes `open` with `O_NOFOLLOW` work on the `/proc/PID` entries that afield implements as symlinks
//! (`fs::proc`).
//!
//! Such an `open` fails on a symlink, so afield uses ptrace to repeat the call without `O_NOFOLLOW`. With
//! `O_PATH`, the first attempt opens the symlink itself, and afield closes that descriptor before retrying.

use afield_guests::sys::ptrace::{self, Registers};
use tracing::debug;

use super::{PendingOperation, Resume, Tracer};

/// State of an `open` that is retried without `O_NOFOLLOW`.
#[derive(Debug)]
pub(crate) struct OpenRetry {
    /// The thread's registers at the exit of the `open` that is being retried.
    registers: Registers,
    /// The descriptor of a symlink that a guest opened with `O_PATH | O_NOFOLLOW`. The symlink only stands in
    /// for a `/proc` file, so afield closes the descriptor and repeats the `open` without `O_NOFOLLOW`.
    link: Option<u64>,
    /// Whether the injected call has passed its syscall-entry stop.
    begun: bool,
}

/// The errors that `open` with `O_NOFOLLOW` returns for a symlink.
const IS_LINK: [i64; 2] = [-(libc::ELOOP as i64), -(libc::ENOTDIR as i64)];

/// Returns the register that holds the flags of `open` or `openat`.
fn flags(registers: &mut Registers) -> Option<&mut u64> {
    match registers.orig_rax as i64 {
        libc::SYS_open => Some(&mut registers.rsi),
        libc::SYS_openat => Some(&mut registers.rdx),
        _ => None,
    }
}

impl Tracer {
    /// Schedules a retry of a thread's `open` without `O_NOFOLLOW`, if needed. afield implements some `/proc`
    /// files as symlinks, so the first attempt may have failed or opened the symlink itself.
    pub(crate) fn note_opening(&mut self, tid: i32, registers: Registers) {
        let link = (registers.rax as i64 >= 0).then_some(registers.rax);
        if (link.is_some() || IS_LINK.contains(&(registers.rax as i64)))
            && let Some(thread) = self.threads.get_mut(&tid)
        {
            thread.opening = Some(Box::new(OpenRetry {
                registers,
                link,
                begun: false,
            }));
        }
    }

    /// Makes a thread repeat its `open` without `O_NOFOLLOW`. If the first attempt opened the symlink itself,
    /// first injects a `close` of that descriptor.
    pub(crate) fn open_again(&mut self, tid: i32, opening: Box<OpenRetry>) {
        let mut registers = opening.registers;
        match opening.link {
            Some(link) => {
                registers.orig_rax = libc::SYS_close as u64;
                registers.rdi = link;
            }
            None => {
                if let Some(flags) = flags(&mut registers) {
                    *flags &= !(libc::O_NOFOLLOW as u64);
                }
            }
        }
        if let Err(error) = ptrace::set_registers(tid, &ptrace::before_call(&registers)) {
            debug!("registers of {tid}: {error}");
            return self.resume_or_park(tid, Resume::Run(0));
        }
        self.within_opening(tid, opening);
    }

    fn within_opening(&mut self, tid: i32, opening: Box<OpenRetry>) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.operation = Some(PendingOperation::Opening(opening));
        }
        self.resume_or_park(tid, Resume::ToCallEnd);
    }

    /// Handles the entry or exit stop of a call injected to retry an `open`.
    pub(crate) fn opened(&mut self, tid: i32, mut opening: Box<OpenRetry>) {
        if !opening.begun {
            opening.begun = true;
            return self.within_opening(tid, opening);
        }
        if opening.link.take().is_some() {
            opening.begun = false;
            return self.open_again(tid, opening);
        }
        let restored = ptrace::registers(tid).and_then(|Registers { rax, .. }| {
            let registers = match ptrace::is_restart_code(rax as i64) || rax as i64 == -i64::from(libc::EINTR)
            {
                true => ptrace::before_call(&opening.registers),
                false => Registers {
                    rax,
                    ..opening.registers
                },
            };
            ptrace::set_registers(tid, &registers)
        });
        if let Err(error) = restored {
            debug!("registers of {tid}: {error}");
        }
        self.resume_or_park(tid, Resume::Run(0));
    }

    /// Cancels a pending retry of a thread's `open` without `O_NOFOLLOW`. Called when a signal arrives for
    /// the thread.
    ///
    /// The original `open` normally restarts after the signal. If it has already opened a symlink (`O_PATH`)
    /// and that descriptor is still open, a restart would leak the descriptor. The `open` then returns the
    /// descriptor instead.
    pub(crate) fn end_opening(&mut self, tid: i32) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        let mut opening = thread.opening.take();
        if let Some(PendingOperation::Opening(_)) = thread.operation
            && let Some(PendingOperation::Opening(begun)) = thread.operation.take()
        {
            opening = Some(begun);
        }
        let Some(opening) = opening else { return };
        let registers = match opening.link {
            // Return the link's descriptor; a restart would leak it.
            Some(_) => opening.registers,
            None => ptrace::before_call(&opening.registers),
        };
        if let Err(error) = ptrace::set_registers(tid, &registers) {
            debug!("registers of {tid}: {error}");
        }
    }
}
