//! Machine code that makes an injected system call and then returns to the interrupted program.
//!
//! The code uses no stack and changes no flags.

use std::io;
use std::ops::Range;

use super::{Registers, nr};
use crate::Pid;
use crate::proc::Maps;

/// Size in bytes of the machine code that `rescue_code` builds. That code resumes a thread's program if the
/// tracer dies during an injected system call.
pub const RESCUE_BYTES: usize = 171;

/// Offset of the injected code that makes one system call and then exits the thread.
///
/// This code is for temporary threads that afield creates in a process with ptrace. Such a thread has no
/// program to return to, so it must exit if afield dies.
pub const TEMPORARY_THREAD_ENTRY: u64 = 0;

const ENTRIES: [u8; 59] = [
    0x0f, 0x05, // 0: syscall
    0xb8, 60, 0, 0, 0, // 2: mov $SYS_exit, %eax
    0x0f, 0x05, // syscall
    0x0f, 0x05, // 9: syscall
    0x48, 0x89, 0xc1, // mov %rax, %rcx
    0xe3, 0xf2, // jrcxz 2
    0xeb, 0x0b, // jmp 29
    0x0f, 0x05, // 18: syscall
    0x89, 0xc7, // mov %eax, %edi
    0xb8, 3, 0, 0, 0, // mov $SYS_close, %eax
    0x0f, 0x05, // 27: syscall
    0xb8, 14, 0, 0, 0, // 29: mov $SYS_rt_sigprocmask, %eax
    0xbf, 2, 0, 0, 0, // mov $SIG_SETMASK, %edi
    0x48, 0x8d, 0x35, 117, 0, 0, 0, // lea blocked(%rip), %rsi
    0xba, 0, 0, 0, 0, // mov $0, %edx
    0x41, 0xba, 8, 0, 0, 0, // mov $8, %r10d
    0x0f, 0x05, // syscall
];

/// Returns the entry offset in [`rescue_code`] for injecting system call `number`.
///
/// `clone` and `userfaultfd` have their own entry points, because they need cleanup if the tracer dies. The
/// code for `clone` makes the new thread exit, and the code for `userfaultfd` closes the new descriptor.
pub fn rescue_entry(number: u32) -> u64 {
    match number {
        nr::CLONE => 9,
        nr::USERFAULTFD => 18,
        _ => 27,
    }
}

/// Returns memory for the data of [`rescue_code`], which has none.
pub fn rescue_data(_: Pid, _: &Maps) -> io::Result<Range<u64>> {
    Ok(0..0)
}

/// Builds the machine code through which afield injects system calls into a traced thread. If afield dies
/// during such a call, the code restores `registers` and the signal mask `blocked`, so that the thread
/// resumes its program.
pub fn rescue_code(_: Pid, _: u64, registers: &Registers, blocked: u64) -> io::Result<[Vec<u8>; 2]> {
    // The kernel no longer knows about the interrupted call, so the code has to restart it.
    let resumed = match registers.system_call().map(|_| registers.result()) {
        Some(-514..=-512) => registers.before_call(),
        Some(-516) => Registers {
            rax: nr::RESTART_SYSCALL.into(),
            ..registers.before_call()
        },
        _ => *registers,
    };
    let mut code = ENTRIES.to_vec();
    for (movabs, value) in [
        ([0x48, 0xb8], resumed.rax),
        ([0x48, 0xb9], resumed.rcx),
        ([0x48, 0xba], resumed.rdx),
        ([0x48, 0xbe], resumed.rsi),
        ([0x48, 0xbf], resumed.rdi),
        ([0x49, 0xb8], resumed.r8),
        ([0x49, 0xb9], resumed.r9),
        ([0x49, 0xba], resumed.r10),
        ([0x49, 0xbb], resumed.r11),
    ] {
        code.extend_from_slice(&movabs);
        code.extend(value.to_le_bytes());
    }
    // jmp *0(%rip)
    code.extend_from_slice(&[0xff, 0x25, 0, 0, 0, 0]);
    code.extend(resumed.rip.to_le_bytes());
    code.extend(blocked.to_le_bytes());
    debug_assert_eq!(code.len(), RESCUE_BYTES);
    Ok([code, Vec::new()])
}
