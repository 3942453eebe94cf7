//! Replaces the pidfd that a guest gets from `CLONE_PIDFD` with a pidfd for the child's deputy.
//!
//! The original pidfd would become readable too early: the child cannot be reaped until its deputy has exited
//! too. Before `clone` returns, the node therefore injects three calls into the parent:
//!
//! * `pidfd_open`, which is forwarded to home.
//! * `dup3`, which replaces the original pidfd.
//! * `close` of the descriptor from `pidfd_open`.

use afield_guests::sys::memory;
use afield_guests::sys::ptrace::{self, Registers};
use tracing::debug;

use super::{PendingOperation, Resume, Tracer};

/// The state of a guest thread while afield replaces the pidfd returned by `clone(CLONE_PIDFD)`. The original
/// pidfd refers to the child on the node; the replacement refers to the child's deputy.
#[derive(Debug)]
pub(super) struct Handover {
    /// The saved registers with which the thread will return from its `clone(CLONE_PIDFD)` call.
    registers: Registers,
    /// The pidfd number that `clone` returned to the caller.
    given: u32,
    step: Step,
    /// Whether the injected call has passed its syscall-entry stop.
    begun: bool,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Open { child: u32 },
    Place { spare: u64 },
    Close { spare: u64 },
}

impl Step {
    fn call(self, given: u32) -> (i64, [u64; 3]) {
        match self {
            Self::Open { child } => (libc::SYS_pidfd_open, [u64::from(child), 0, 0]),
            Self::Place { spare } => (libc::SYS_dup3, [spare, u64::from(given), libc::O_CLOEXEC as u64]),
            Self::Close { spare } => (libc::SYS_close, [spare, 0, 0]),
        }
    }
}

impl Tracer {
    /// Starts replacing the pidfd that thread `tid` got from `clone(CLONE_PIDFD)`. The original refers to the
    /// child on the node; the replacement refers to the child's deputy.
    ///
    /// The thread must be stopped, and later resumes with `registers`. Returns false if the pidfd cannot be
    /// replaced.
    pub(super) fn hand_over(&mut self, tid: i32, registers: Registers, place: u64, child: u32) -> bool {
        let mut given = [0; 4];
        if memory::read(tid, place, &mut given).is_err() {
            return false;
        }
        let handover = Handover {
            registers,
            given: u32::from_ne_bytes(given),
            step: Step::Open { child },
            begun: false,
        };
        self.make_step(tid, handover)
    }

    /// Injects the next of the system calls that replace the pidfd returned by `clone` with a pidfd from
    /// home.
    fn make_step(&mut self, tid: i32, handover: Handover) -> bool {
        let (number, arguments) = handover.step.call(handover.given);
        let mut registers = handover.registers;
        registers.rip -= 2;
        registers.rax = number as u64;
        registers.orig_rax = u64::MAX;
        [registers.rdi, registers.rsi, registers.rdx] = arguments;
        if let Err(error) = ptrace::set_registers(tid, &registers) {
            debug!("registers of {tid}: {error}");
            return false;
        }
        let Some(thread) = self.threads.get_mut(&tid) else {
            return false;
        };
        thread.operation = Some(PendingOperation::HandingOver(Box::new(Handover {
            begun: false,
            ..handover
        })));
        self.resume_or_park(tid, Resume::ToCallEnd);
        true
    }

    /// Continues replacing the pidfd from a guest's `clone` with a pidfd for the child's deputy. Called at
    /// each ptrace stop of the injected `pidfd_open`, `dup3` and `close` calls.
    pub(super) fn handed_over(&mut self, tid: i32, mut handover: Box<Handover>) {
        if !handover.begun {
            handover.begun = true;
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.operation = Some(PendingOperation::HandingOver(handover));
            }
            return self.resume_or_park(tid, Resume::ToCallEnd);
        }
        let result = ptrace::registers(tid).map_or(-1, |registers| registers.rax as i64);
        let next = match handover.step {
            Step::Open { .. } if result >= 0 => Some(Step::Place { spare: result as u64 }),
            // Close the temporary descriptor even if `dup3` failed.
            Step::Place { spare } => Some(Step::Close { spare }),
            // If `pidfd_open` failed (for example with `EMFILE`), the caller keeps the node-local pidfd.
            Step::Open { .. } | Step::Close { .. } => None,
        };
        let registers = handover.registers;
        if let Some(step) = next {
            handover.step = step;
            if self.make_step(tid, *handover) {
                return;
            }
        }
        if let Err(error) = ptrace::set_registers(tid, &registers) {
            debug!("registers of {tid}: {error}");
        }
        self.resume_or_park(tid, Resume::Run(0));
    }
}
