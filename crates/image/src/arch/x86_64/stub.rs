//! A piece of code that makes system calls from a list: one stop of its thread for all of them.

use zerocopy::IntoBytes;

/// The code. `rbx` has the address of the first record, `r12` that behind the last; a breakpoint ends it.
pub const STUB: [u8; 45] = [
    0x4c, 0x39, 0xe3, // 0: cmp %r12, %rbx
    0x74, 0x27, // je 44
    0x48, 0x8b, 0x03, // mov (%rbx), %rax
    0x48, 0x8b, 0x7b, 0x08, // mov 8(%rbx), %rdi
    0x48, 0x8b, 0x73, 0x10, // mov 16(%rbx), %rsi
    0x48, 0x8b, 0x53, 0x18, // mov 24(%rbx), %rdx
    0x4c, 0x8b, 0x53, 0x20, // mov 32(%rbx), %r10
    0x4c, 0x8b, 0x43, 0x28, // mov 40(%rbx), %r8
    0x4c, 0x8b, 0x4b, 0x30, // mov 48(%rbx), %r9
    0x0f, 0x05, // syscall
    0x48, 0x89, 0x43, 0x38, // mov %rax, 56(%rbx)
    0x48, 0x83, 0xc3, 0x40, // add $64, %rbx
    0xeb, 0xd4, // jmp 0
    0xcc, // 44: int3
];

/// Where the thread is when the breakpoint has stopped it.
pub const STUB_END: u64 = 45;

/// Bytes of a record: number, arguments, result.
pub const RECORD_BYTES: usize = 64;

/// A system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// `SYS_*`
    pub number: i64,
    /// Those that it does not take are 0.
    pub arguments: [u64; 6],
}

impl Call {
    /// A call with as many arguments as it takes.
    pub fn new<const N: usize>(number: i64, arguments: [u64; N]) -> Self {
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

/// Calls as the stub takes them.
pub fn records(calls: &[Call]) -> Vec<u8> {
    let mut records = Vec::with_capacity(calls.len() * RECORD_BYTES);
    for call in calls {
        records.extend_from_slice(call.number.as_bytes());
        records.extend_from_slice(call.arguments.as_bytes());
        records.extend_from_slice(&[0; 8]);
    }
    records
}
