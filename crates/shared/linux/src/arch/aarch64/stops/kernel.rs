//! A stopped thread as the kernel shows it.

use std::io;
use std::mem::offset_of;

use zerocopy::IntoBytes;

use super::super::registers::{MODE_32, NO_CALL};
use crate::Pid;
use crate::arch::{CALL_INSTRUCTION, Registers};
use crate::ptrace::{self, EVENT_STOP, SIGNAL_INFO_BYTES};

const NT_PRSTATUS: u64 = 1;
const NT_ARM_SYSTEM_CALL: u64 = 0x404;

/// The size of `struct user_pt_regs`.
const GENERAL_BYTES: usize = offset_of!(Registers, first_argument);

const SECCOMP_CODE: i32 = libc::PTRACE_EVENT_SECCOMP << 8 | libc::SIGTRAP;

/// Where in the kernel a thread has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// At a syscall-entry or seccomp stop.
    Entry,
    /// At an event within a call.
    Event,
    Exit,
    /// At an interrupt or group stop.
    Interrupt,
    Signal,
}

impl Place {
    /// Whether the kernel has forgotten the call's number, and has prepared any restart.
    pub fn is_after_call(self) -> bool {
        matches!(self, Self::Interrupt | Self::Signal)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Stop {
    pub tid: Pid,
    pub place: Place,
    pub info: [u8; SIGNAL_INFO_BYTES],
}

impl Stop {
    /// Returns a thread's stop and its `struct user_pt_regs`.
    pub fn read(tid: Pid) -> io::Result<(Self, Registers)> {
        let (info, mut raw) = (ptrace::signal_info(tid)?, read(tid)?);
        let [signal, code] = [0, 2].map(|index| i32::from_ne_bytes(info.as_chunks().0[index]));

        let is_call_stop = signal == libc::SIGTRAP && code & !0x80 == signal;
        let place = match code >> 8 {
            _ if is_call_stop && raw.x[7] == 0 => Place::Entry,
            _ if is_call_stop => Place::Exit,
            libc::PTRACE_EVENT_SECCOMP => Place::Entry,
            EVENT_STOP => Place::Interrupt,
            1.. => Place::Event,
            _ => Place::Signal,
        };
        raw.lacks_x7 = is_call_stop.into();
        Ok((Self { tid, place, info }, raw))
    }

    /// Returns `orig_x0`, the first argument of the thread's latest call.
    ///
    /// No register set has it. `PTRACE_GET_SYSCALL_INFO` reports it at any stop whose siginfo is that of a seccomp stop.
    pub fn first_argument(&self) -> io::Result<u64> {
        let mut info = [0; SIGNAL_INFO_BYTES];
        info[..12].copy_from_slice([libc::SIGTRAP, 0, SECCOMP_CODE].as_bytes());

        ptrace::set_signal_info(self.tid, &info)?;
        let shown = ptrace::seccomp_stop(self.tid);
        ptrace::set_signal_info(self.tid, &self.info)?;
        Ok(shown?.call.arguments[0])
    }
}

pub(super) fn read(tid: Pid) -> io::Result<Registers> {
    let mut raw = Registers {
        number: NO_CALL,
        ..Registers::default()
    };
    if ptrace::read_set(tid, NT_PRSTATUS, &mut raw.as_mut_bytes()[..GENERAL_BYTES])? < GENERAL_BYTES {
        raw.pstate = MODE_32;
    }
    Ok(raw)
}

pub(super) fn write(tid: Pid, raw: &Registers) -> io::Result<()> {
    ptrace::write_set(tid, NT_PRSTATUS, &raw.as_bytes()[..GENERAL_BYTES])
}

pub(super) fn number(tid: Pid) -> io::Result<i32> {
    let mut number = NO_CALL;
    ptrace::read_set(tid, NT_ARM_SYSTEM_CALL, number.as_mut_bytes())?;
    Ok(number.max(NO_CALL))
}

pub(super) fn set_number(tid: Pid, number: i32) -> io::Result<()> {
    ptrace::write_set(tid, NT_ARM_SYSTEM_CALL, number.max(NO_CALL).as_bytes())
}

/// Returns whether a thread has `svc` at `address`. It has not executed code that even a tracer cannot read.
pub(super) fn has_call_at(tid: Pid, address: u64) -> bool {
    ptrace::peek(tid, address & !7).is_ok_and(|word| (word >> (address % 8 * 8)) as u32 == CALL_INSTRUCTION)
}
