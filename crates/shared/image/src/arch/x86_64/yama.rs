//! Reads and sets the registers of a process through its [ancestor](crate::yama).

use std::io;

use super::Registers;
use crate::yama::Delegate;

impl Delegate {
    pub(crate) fn registers(&mut self, _was_asleep: bool) -> io::Result<Registers> {
        self.get(libc::PTRACE_GETREGS)
    }

    pub(crate) fn set_registers(&mut self, registers: &Registers) -> io::Result<()> {
        self.set(libc::PTRACE_SETREGS, registers)
    }

    /// System calls preserve all vector registers.
    pub(crate) fn keeping_vectors(
        &mut self,
        work: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        work(self)
    }
}
