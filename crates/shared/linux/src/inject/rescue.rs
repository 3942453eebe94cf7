//! Lets a process survive the death of a tracer that is injecting system calls into it.
//!
//! The kernel resumes a dead tracer's threads with whatever registers they have. The injected `syscall`
//! instruction is therefore followed by code that restores the thread's signal mask and registers. That code
//! runs only if the tracer is gone. It temporarily replaces the end of the vDSO, which holds padding or section
//! headers, because allocating memory would itself need an injected call.
//!
//! The code holds the state of one thread, so all others must be ready to run. Single steps and breakpoints
//! cannot be used, because their `SIGTRAP` would reach the program.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::Pid;
use crate::arch::{self, RESCUE_BYTES, Registers};
use crate::proc::Maps;

/// How system calls are injected into a traced process: quickly, or so that the process survives if its
/// tracer dies midway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Injection {
    /// Injects a whole batch of system calls with a single ptrace stop. The process crashes if its tracer
    /// dies midway.
    Fast,
    /// Injects system calls one at a time, at a cost of two ptrace stops each. If the tracer dies midway, the
    /// traced process resumes its own program.
    Recoverable,
}

/// The end of a tracee's vDSO, temporarily used for recovery code. If the tracer dies during an injected
/// system call, that code resumes the tracee's program. Dropping this value restores the original bytes.
#[derive(Debug)]
pub struct RescueArea {
    memory: File,
    pub address: u64,
    /// The address and original contents of the code, and of its data.
    originals: [(u64, Vec<u8>); 2],
}

impl RescueArea {
    /// Prepares to overwrite the end of a tracee's vDSO with injected code, and saves the original bytes.
    /// Fails if the kernel does not let a tracer write to code pages.
    pub fn open(tid: Pid) -> io::Result<Self> {
        let maps = Maps::of(tid)?;
        let address = maps.vdso().ok_or(io::ErrorKind::NotFound)?.end - RESCUE_BYTES as u64;
        let memory = File::options()
            .read(true)
            .write(true)
            .open(format!("/proc/{tid}/mem"))?;

        let borrow = |range: Range<u64>| {
            let mut original = vec![0; (range.end - range.start) as usize];
            memory.read_exact_at(&mut original, range.start)?;
            memory.write_all_at(&original, range.start)?;
            io::Result::Ok((range.start, original))
        };
        let originals = [
            borrow(address..address + RESCUE_BYTES as u64)?,
            borrow(arch::rescue_data(tid, &maps)?)?,
        ];
        Ok(Self {
            memory,
            address,
            originals,
        })
    }

    /// Writes recovery code into the tracee before a system call is injected. If the tracer dies, that code
    /// resumes the thread with `registers` and the signal mask `blocked`.
    pub fn save(&self, tid: Pid, registers: &Registers, blocked: u64) -> io::Result<()> {
        let [_, (data_address, _)] = self.originals;
        let [code, data] = arch::rescue_code(tid, data_address, registers, blocked)?;
        self.memory.write_all_at(&data, data_address)?;
        self.memory.write_all_at(&code, self.address)
    }
}

impl Drop for RescueArea {
    fn drop(&mut self) {
        for (address, original) in &self.originals {
            // This fails only if the process has been killed.
            let _ = self.memory.write_all_at(original, *address);
        }
    }
}
