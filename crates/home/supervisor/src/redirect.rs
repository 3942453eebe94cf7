//! Redirects a newly executed program to a node. The process is patched to execute afield, which then starts
//! the program on the node.
//!
//! The process is stopped at its ptrace exec event, so its stack still has the kernel's initial layout. The
//! patch prepends afield's arguments to `argv` and writes an `execve` call at the entry point. If that call
//! fails, the patch is undone and the program runs at home.

use std::ffi::CString;
use std::io;

use crate::sys::{self, Registers};

/// Machine code for `mov eax, SYS_execve; syscall; int3`.
const CODE: u64 = u64::from_le_bytes([0xb8, libc::SYS_execve as u8, 0, 0, 0, 0x0f, 0x05, 0xcc]);

/// The code segment selector of 64-bit programs.
const CODE_SEGMENT: u64 = 0x33;

/// Maximum `argc` of a program that can be sent to a node. afield reads `argc` from the stopped process's
/// stack and uses it to locate the environment.
const ARGUMENTS_MAX: u64 = 1 << 20;

/// Maximum size of the extra `execve` arguments that afield writes to a traced process's stack. They go below
/// the original arguments, where the kernel has already mapped this much.
const STACK_BYTES: usize = 64 << 10;

/// The registers and memory saved before patching a process to execute afield. If that `execve` fails, they
/// are restored and the original program runs at home.
#[derive(Debug, Clone)]
pub struct Undo {
    registers: Registers,
    code: u64,
    arguments: u64,
}

/// Patches process `pid` so that it executes `program` when resumed. The process must be stopped at its
/// ptrace exec event.
///
/// `program` receives the arguments in `first`, followed by the original arguments. `pass` is a random value
/// that keeps afield's seccomp filter from intercepting this `execve`.
pub fn redirect(pid: u32, program: &CString, first: &[CString], pass: u64) -> io::Result<Undo> {
    let registers = sys::registers(pid)?;
    if registers.cs != CODE_SEGMENT {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let undo = Undo {
        registers,
        code: sys::peek(pid, registers.rip)?,
        arguments: sys::peek(pid, registers.rsp)?,
    };
    if undo.arguments > ARGUMENTS_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    // Layout: the strings, then their pointers. The last pointer overwrites `argc`.
    let texts: usize = first
        .iter()
        .chain([program])
        .map(|text| text.as_bytes_with_nul().len())
        .sum();
    let list = registers.rsp + 8 - 8 * first.len() as u64;
    let start = (list - texts as u64) & !7;
    let length = (registers.rsp + 8 - start) as usize;
    if length > STACK_BYTES {
        return Err(io::ErrorKind::ArgumentListTooLong.into());
    }
    let mut image = Vec::with_capacity(length);
    let mut addresses = Vec::with_capacity(8 * first.len());
    for text in first {
        addresses.extend_from_slice(&(start + image.len() as u64).to_ne_bytes());
        image.extend_from_slice(text.as_bytes_with_nul());
    }
    let path = start + image.len() as u64;
    image.extend_from_slice(program.as_bytes_with_nul());
    image.resize((list - start) as usize, 0);
    image.extend_from_slice(&addresses);
    sys::write_memory(pid, start, &image)?;
    let changed = Registers {
        rdi: path,
        rsi: list,
        rdx: registers.rsp + 8 * (undo.arguments + 2),
        r10: pass,
        orig_rax: u64::MAX,
        ..registers
    };
    let made = sys::poke(pid, registers.rip, CODE).and_then(|()| sys::set_registers(pid, &changed));
    match made {
        Ok(()) => Ok(undo),
        Err(error) => {
            restore(pid, &undo)?;
            Err(error)
        }
    }
}

/// Restores the code, stack and registers of a stopped process that was patched to execute afield. Call if
/// that `execve` fails, so that the process can run its original program at home.
pub fn restore(pid: u32, undo: &Undo) -> io::Result<()> {
    sys::write_memory(pid, undo.registers.rsp, &undo.arguments.to_ne_bytes())?;
    sys::poke(pid, undo.registers.rip, undo.code)?;
    let registers = Registers {
        rax: 0,
        orig_rax: u64::MAX,
        ..undo.registers
    };
    sys::set_registers(pid, &registers)
}
