//! The registers of stopped threads. This kernel shows and accepts all of [`Registers`] at every stop.

use std::io;

use zerocopy::IntoBytes;

use super::Registers;
use crate::Pid;
use crate::ptrace::{self, Transition};

/// Reads a thread's general-purpose registers.
pub fn registers(tid: Pid) -> io::Result<Registers> {
    let mut registers = Registers::default();
    ptrace::read_set(tid, libc::NT_PRSTATUS as u64, registers.as_mut_bytes())?;
    Ok(registers)
}

/// Sets a thread's general-purpose registers.
pub fn set_registers(tid: Pid, registers: &Registers) -> io::Result<()> {
    ptrace::write_set(tid, libc::NT_PRSTATUS as u64, registers.as_bytes())
}

/// Returns how many more stops a thread has passed since its tracer last resumed it, to have its registers read or set.
pub fn hidden_stops(_: Pid) -> u64 {
    0
}

pub(crate) fn observe(_: Pid, _: Transition) {}
