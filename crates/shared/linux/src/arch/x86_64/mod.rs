//! x86-64.

mod calls;
pub mod cpu;
pub mod portable;
mod registers;
mod rescue;
mod stub;

pub use calls::{AUDIT_ARCH, CALLS, X32_BIT, nr};
pub use registers::{CALL_BYTES, Registers, find_call_instruction};
pub use rescue::RESCUE_BYTES;
pub(crate) use rescue::{TEMPORARY_THREAD_ENTRY, rescue_code, rescue_entry};
pub use stub::RECORD_BYTES;
pub(crate) use stub::{STUB, STUB_END, records};

/// Size of a page of memory.
pub const PAGE_BYTES: u64 = 4096;

/// An address at which no program has code. A tracer uses it to ask a seccomp filter for a notification.
pub const NOTIFY_ADDRESS: u64 = 0xffff_8000_0000_0000;

/// The ptrace register set with the floating-point and vector registers (`NT_X86_XSTATE`).
pub(crate) const EXTENDED_REGISTER_SET: u64 = 0x202;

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
