//! x86-64.

mod calls;
pub mod cpu;
pub mod portable;
mod registers;
mod rescue;
pub(crate) mod stops;
mod stub;

pub use calls::{AUDIT_ARCH, CALLS, nr};
pub use registers::{CALL_BYTES, Registers, find_call_instruction};
pub use rescue::RESCUE_BYTES;
pub(crate) use rescue::{TEMPORARY_THREAD_ENTRY, rescue_code, rescue_data, rescue_entry};
pub(crate) use stub::{STUB, STUB_END};

/// The `e_machine` of native ELF files.
pub const ELF_MACHINE: u16 = libc::EM_X86_64;

/// Where Debian and its derivatives keep native libraries.
pub const MULTIARCH_DIRECTORY: &str = "/usr/lib/x86_64-linux-gnu";

/// The flags of a native library in `ld.so.cache`: `FLAG_ELF_LIBC6 | FLAG_X8664_LIB64`.
pub const LINKER_CACHE_FLAGS: u32 = 0x0303;

/// Whether `PTRACE_PEEKUSER`, `PTRACE_GETREGS` and `PTRACE_GETFPREGS` exist.
pub const HAS_USER_AREA: bool = true;

/// Returns a word of machine code that makes system call `number` and then hits a breakpoint.
pub const fn call_and_trap(number: u32) -> u64 {
    let [a, b, c, d] = number.to_le_bytes();
    // mov $number, %eax; syscall; int3
    u64::from_le_bytes([0xb8, a, b, c, d, 0x0f, 0x05, 0xcc])
}

/// Returns where a function without a stack frame has its return address, if that is in memory.
pub fn return_address_place(stack_pointer: u64) -> Option<u64> {
    Some(stack_pointer)
}
