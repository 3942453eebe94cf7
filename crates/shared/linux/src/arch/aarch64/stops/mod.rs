//! Reads and sets [`Registers`] with the same meaning at every kind of stop.
//!
//! Before an interrupt or signal stop, this kernel forgets the call's number. If the call has a restart code, it also rewinds
//! the thread and hides the code. The call is therefore reconstructed:
//!
//! * A thread just after an `svc` has finished the call in `x8`, unless [a handler has returned there](handlers).
//! * A thread at an `svc`, with its latest call's first argument in `x0`, has been interrupted with [that call's usual
//!   code](restart_codes). It may instead be about to make the call. That matters for `RESTART_BLOCK`, which is verified.
//!
//! Changing a restart code costs [three more stops](reentry).
//!
//! # Differences from Linux
//!
//! An Arm kernel tells a tracer less about an interrupted call. A stop by afield that coincides with a signal
//! handler can therefore make a call fail with `EINTR` or return a short count. If the agent dies during a
//! capture while signals are pending, a thread can keep all signals blocked.
//!
//! A tracer that attaches during the `rt_sigreturn` to a short write takes the handler's last `x0` for that call's descriptor.

mod handlers;
mod kernel;
mod reentry;
mod restart_codes;
mod vectors;

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;

use self::handlers::Handlers;
use self::kernel::{Place, Stop};
use self::vectors::SavedVectors;
use super::registers::BEFORE_INJECTION;
use crate::arch::{
    CALL_BYTES, RESTART_ALWAYS, RESTART_BLOCK, RESTART_NO_HANDLER, RESTART_SYS, Registers, is_restart_code,
    nr,
};
use crate::ptrace::{self, Resume, Transition};
use crate::{Errno, Pid, inject};

thread_local! {
    /// Like the kernel's state that it completes, this belongs to the tracing thread.
    static TRACEES: RefCell<HashMap<Pid, Tracee>> = RefCell::default();
}

#[derive(Debug, Default)]
struct Tracee {
    /// The current stop, once its registers have been read.
    current: Option<(Stop, Registers)>,
    /// The address of the `svc` to which the kernel has rewound the thread for this stop, and the restart code.
    restart: Option<(u64, i64)>,
    /// Registers that were set while `orig_x0` belonged to another call, and that value. The thread may stop again before it runs.
    written: Option<(Registers, u64)>,
    /// Whether a `PTRACE_INTERRUPT` is pending. Hidden stops consume it.
    is_interrupted: bool,
    hidden_stops: u64,
    handlers: Handlers,
    vectors: Option<SavedVectors>,
}

/// Reads a thread's general-purpose registers.
pub fn registers(tid: Pid) -> io::Result<Registers> {
    with_tracee(tid, |tracee| Ok(tracee.read(tid)?.1))
}

/// Sets a thread's general-purpose registers.
pub fn set_registers(tid: Pid, registers: &Registers) -> io::Result<()> {
    with_tracee(tid, |tracee| tracee.write(tid, *registers))
}

/// Returns how many more stops a thread has passed since its tracer last resumed it, to have its registers read or set.
pub fn hidden_stops(tid: Pid) -> u64 {
    TRACEES.with_borrow(|tracees| tracees.get(&tid).map_or(0, |tracee| tracee.hidden_stops))
}

pub(crate) fn observe(tid: Pid, transition: Transition) {
    TRACEES.with_borrow_mut(|tracees| {
        let tracee = tracees.entry(tid).or_default();
        match transition {
            Transition::Attached => {
                *tracee = Tracee::default();
                tracee.handlers.are_unknown = true;
            }
            Transition::Interrupting => {
                tracee.is_interrupted = true;
                tracee.handlers.sample(tid);
            }
            Transition::Resuming { signal } => {
                tracee.hidden_stops = 0;
                match tracee.current.take() {
                    _ if signal == 0 => tracee.handlers.are_unknown &= tracee.is_interrupted,
                    Some((_, registers)) => tracee.handlers.enter(&registers),
                    None => tracee.handlers.are_unknown = true,
                }
            }
            Transition::Reported { status }
                if libc::WIFSTOPPED(status) && status >> 16 != libc::PTRACE_EVENT_EXEC =>
            {
                (tracee.current, tracee.is_interrupted) = (None, false);
            }
            Transition::Reported { .. } | Transition::Detached => drop(tracees.remove(&tid)),
        }
    });
}

/// The thread's state is out of the table during `work`, so that hidden stops do not affect it.
fn with_tracee<T>(tid: Pid, work: impl FnOnce(&mut Tracee) -> io::Result<T>) -> io::Result<T> {
    let mut tracee = TRACEES
        .with_borrow_mut(|tracees| tracees.remove(&tid))
        .unwrap_or_default();
    let result = work(&mut tracee);
    TRACEES.with_borrow_mut(|tracees| tracees.insert(tid, tracee));
    result
}

impl Tracee {
    fn read(&mut self, tid: Pid) -> io::Result<(Stop, Registers)> {
        // The tracer may have replaced the siginfo, or the thread may have been killed.
        if let Some((stop, registers)) = self.current {
            return Ok((
                Stop {
                    info: ptrace::signal_info(tid)?,
                    ..stop
                },
                registers,
            ));
        }

        let (stop, raw) = Stop::read(tid)?;
        self.restart = None;
        let registers = match stop.place {
            _ if !raw.is_native() => raw,
            Place::Interrupt | Place::Signal => self.reconstruct(&stop, raw)?,
            Place::Entry => Registers {
                number: kernel::number(tid)?,
                first_argument: raw.x[0],
                ..raw.with_result(Errno::ENOSYS.negated())
            },
            Place::Event | Place::Exit => Registers {
                number: kernel::number(tid)?,
                first_argument: stop.first_argument()?,
                ..raw
            },
        };
        Ok(*self.current.insert((stop, registers)))
    }

    fn reconstruct(&mut self, stop: &Stop, raw: Registers) -> io::Result<Registers> {
        // A new program has zero there, and its code may have to be fetched from home. `rt_sigreturn` leaves no call behind.
        if raw.x[8] == 0 || raw.x[8] > i32::MAX as u64 || raw.next_call() == nr::RT_SIGRETURN {
            return Ok(raw);
        }

        let first_argument = stop.first_argument()?;
        let in_call = Registers {
            number: raw.next_call() as i32,
            first_argument,
            ..raw
        };

        if let Some(call) = in_call
            .call()
            .filter(|_| raw.x[0] == first_argument && kernel::has_call_at(stop.tid, raw.pc))
        {
            let code = match (restart_codes::of(call), stop.place) {
                (Some(RESTART_BLOCK), _) if call.number == nr::RESTART_SYSCALL => RESTART_BLOCK,
                // A handler treats both codes alike, so signals need not pay for the verification.
                (Some(RESTART_BLOCK), Place::Signal) => RESTART_NO_HANDLER,
                (Some(RESTART_BLOCK), _) => self.reenter(stop, &raw, |number| match number {
                    nr::RESTART_SYSCALL => RESTART_BLOCK,
                    _ => RESTART_SYS,
                })?,
                (Some(code), _) => code,
                // A seccomp notification makes any call interruptible.
                (None, Place::Signal) => RESTART_SYS,
                (None, _) => RESTART_ALWAYS,
            };
            self.restart = Some((raw.pc, code));
            return Ok(in_call.with_result(code).at(raw.pc.wrapping_add(CALL_BYTES)));
        }

        let state = |it: &Registers| (it.pc, it.sp, it.result(), it.next_call(), it.x[1], it.x[2]);
        self.written
            .take_if(|(written, stale)| *stale != first_argument || state(written) != state(&raw));
        if let Some((written, _)) = self.written {
            return Ok(Registers {
                number: written.number,
                first_argument: written.first_argument,
                ..raw
            });
        }

        let has_finished = kernel::has_call_at(stop.tid, raw.call_instruction())
            && !self.handlers.may_have_returned(&in_call);
        Ok(if has_finished { in_call } else { raw })
    }

    fn write(&mut self, tid: Pid, mut new: Registers) -> io::Result<()> {
        let (mut stop, old) = self.read(tid)?;
        if new.lacks_x7 != 0 {
            (new.x[7], new.lacks_x7) = (old.x[7], old.lacks_x7);
        }

        if new.number == BEFORE_INJECTION && stop.place == Place::Event {
            // The result of the current call would overwrite the first argument.
            ptrace::resume(tid, Resume::ToCall, 0)?;
            inject::wait_for_stop(tid)?;
            stop = Stop::read(tid)?.0;
        }
        if new.number == BEFORE_INJECTION
            && old.system_call().is_none()
            && stop.place.is_after_call()
            && self.vectors.is_none()
        {
            self.vectors = SavedVectors::save(tid, old.pc)?;
        }

        match stop.place {
            Place::Entry if new.system_call().is_some() => {
                write_in_call(tid, &new.with_result(new.first_argument as i64))?
            }
            Place::Entry | Place::Event => write_in_call(tid, &new)?,
            Place::Exit => self.write_at_exit(&stop, &new)?,
            Place::Interrupt | Place::Signal => self.write_after_call(&stop, &new)?,
        }
        self.current = Some((stop, new));

        if new.number != BEFORE_INJECTION {
            let stale = stop.first_argument()?;
            self.written = (stale != new.first_argument).then_some((new, stale));
        }
        if let Some(vectors) = self.vectors.take() {
            self.vectors = vectors.follow(tid, &new)?;
        }
        Ok(())
    }

    fn write_at_exit(&mut self, stop: &Stop, new: &Registers) -> io::Result<()> {
        match restart_code(new) {
            Some(RESTART_ALWAYS) => write_in_call(stop.tid, &new.before_call()),
            Some(code) if stop.first_argument()? != new.first_argument => {
                // The kernel acts on a restart code only if it has a reason to look for signals.
                self.is_interrupted = true;
                self.reenter(stop, &new.before_call(), |_| code).map(drop)
            }
            _ => write_in_call(stop.tid, new),
        }
    }

    fn write_after_call(&mut self, stop: &Stop, new: &Registers) -> io::Result<()> {
        let raw = restart_code(new).map_or(*new, |_| new.before_call());

        // The kernel applies its code only to a thread that is still at the `svc`. With `RESTART_ALWAYS`, it does nothing.
        let wanted = restart_code(new).unwrap_or(RESTART_ALWAYS);
        let held = self.restart.filter(|(address, _)| *address == raw.pc);
        if wanted != held.map_or(RESTART_ALWAYS, |(_, code)| code) {
            self.reenter(stop, &raw, |_| wanted)?;
            self.restart = Some((raw.pc, wanted));
        }
        kernel::write(stop.tid, &raw)
    }

    fn reenter(
        &mut self,
        stop: &Stop,
        entering: &Registers,
        result: impl FnOnce(u32) -> i64,
    ) -> io::Result<i64> {
        let result = reentry::reenter(stop, entering, result)?;
        self.hidden_stops += reentry::STOPS;

        if self.is_interrupted {
            ptrace::interrupt(stop.tid)?;
        }
        Ok(result)
    }
}

fn restart_code(registers: &Registers) -> Option<i64> {
    registers
        .system_call()
        .map(|_| registers.result())
        .filter(|result| is_restart_code(*result))
}

fn write_in_call(tid: Pid, raw: &Registers) -> io::Result<()> {
    kernel::write(tid, raw)?;
    kernel::set_number(tid, raw.number)
}
