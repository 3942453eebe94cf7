//! Architecture-specific definitions: call numbers, registers, the page size, CPU features and injected code.
//!
//! Portable code uses only the methods of [`Registers`], never its fields. They keep the call number, the
//! arguments and the result apart, so a port can store what its CPU keeps in one register or in none.

#[cfg(target_arch = "aarch64")]
mod aarch64;
mod calls;
mod features;
mod platform;
#[cfg(target_arch = "x86_64")]
mod x86_64;

use zerocopy::IntoBytes;

#[cfg(target_arch = "aarch64")]
pub use aarch64::*;
pub(crate) use calls::call_in_use;
pub use calls::{FOREIGN_CALL_BIT, has_call};
pub use platform::{NAME, PAGE_BYTES_MIN, Platform, page_bytes};
#[cfg(target_arch = "x86_64")]
pub use x86_64::*;

/// An address at which no program has code. A tracer uses it to ask a seccomp filter for a notification.
pub const NOTIFY_ADDRESS: u64 = 0xffff_8000_0000_0000;

/// The kernel's `O_LARGEFILE`, which the C library defines as 0.
pub const LARGE_FILE: u32 = rustix::fs::OFlags::LARGEFILE.bits();

/// The result of an interrupted call that restarts unless a handler without `SA_RESTART` runs (`-ERESTARTSYS`).
pub const RESTART_SYS: i64 = -512;
/// The result of an interrupted call that always restarts (`-ERESTARTNOINTR`).
pub const RESTART_ALWAYS: i64 = -513;
/// The result of an interrupted call that restarts unless any handler runs (`-ERESTARTNOHAND`).
pub const RESTART_NO_HANDLER: i64 = -514;
/// The result of an interrupted call that continues from its restart block (`-ERESTART_RESTARTBLOCK`).
pub const RESTART_BLOCK: i64 = -516;

/// Returns whether a system call result is one of the kernel's restart codes.
pub fn is_restart_code(result: i64) -> bool {
    (RESTART_BLOCK..=RESTART_SYS).contains(&result)
}

/// A system call's number and name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallName {
    /// The number in the architecture's table.
    pub number: u32,
    /// The system call's name, without the `sys_` prefix.
    pub name: &'static str,
}

/// A system call to inject into a tracee.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// System call number (see [`nr`]).
    pub number: u32,
    /// System call arguments; unused ones are 0.
    pub arguments: [u64; 6],
}

impl Call {
    /// Creates a call, padding the arguments with zeros.
    pub fn new<const N: usize>(number: u32, arguments: [u64; N]) -> Self {
        let mut all = [0; 6];
        for (place, argument) in all.iter_mut().zip(arguments) {
            *place = argument;
        }
        Self {
            number,
            arguments: all,
        }
    }
}

/// Size of one entry in a batch of injected system calls: the call's number, arguments and result.
pub const RECORD_BYTES: usize = 64;

/// Encodes system calls as the records that the injected machine code executes.
pub(crate) fn records(calls: &[Call]) -> Vec<u8> {
    let mut records = Vec::with_capacity(calls.len() * RECORD_BYTES);
    for call in calls {
        records.extend_from_slice(u64::from(call.number).as_bytes());
        records.extend_from_slice(call.arguments.as_bytes());
        records.extend_from_slice(&[0; 8]);
    }
    records
}

impl Registers {
    /// Returns whether the thread's system call is `restart_syscall`. If so, the registers no longer show
    /// which call was interrupted.
    pub fn is_restart_syscall(&self) -> bool {
        self.system_call() == Some(nr::RESTART_SYSCALL)
    }

    /// Returns a copy of these registers in which `call` replaces the thread's current system call.
    #[must_use]
    pub fn with_call(&self, call: Call) -> Self {
        self.with_number(call.number).with_arguments(call.arguments)
    }

    /// The number and arguments of the system call that the thread is in.
    pub fn call(&self) -> Option<Call> {
        Some(Call::new(self.system_call()?, self.arguments()))
    }

    /// The number of the system call that the thread is in, or would make if its next instruction made one.
    pub fn current_or_next_call(&self) -> u32 {
        self.system_call().unwrap_or(self.next_call())
    }

    /// The address of the instruction that made the thread's current system call.
    pub fn call_instruction(&self) -> u64 {
        self.instruction_pointer().wrapping_sub(CALL_BYTES)
    }
}
