//! aarch64.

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
pub const ELF_MACHINE: u16 = libc::EM_AARCH64;

/// `svc #0`.
pub const CALL_INSTRUCTION: u32 = 0xd400_0001;

/// `brk #0`.
pub const BREAKPOINT: u32 = 0xd420_0000;

/// Where Debian and its derivatives keep native libraries.
pub const MULTIARCH_DIRECTORY: &str = "/usr/lib/aarch64-linux-gnu";

/// The flags of a native library in `ld.so.cache`: `FLAG_ELF_LIBC6 | FLAG_AARCH64_LIB64`.
pub const LINKER_CACHE_FLAGS: u32 = 0x0a03;

/// Whether `PTRACE_PEEKUSER`, `PTRACE_GETREGS` and `PTRACE_GETFPREGS` exist.
pub const HAS_USER_AREA: bool = false;

/// Returns a word of machine code that makes the system call of [`Registers::calling`], and then hits a breakpoint.
pub const fn call_and_trap(_: u32) -> u64 {
    (BREAKPOINT as u64) << 32 | CALL_INSTRUCTION as u64
}

/// Returns where a function without a stack frame has its return address, if that is in memory.
pub fn return_address_place(_: u64) -> Option<u64> {
    None
}
