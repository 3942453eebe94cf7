//! Machine code that runs a batch of system calls with a single ptrace stop.

/// Machine code that runs a batch of system calls, then hits a breakpoint. It reads the calls from an array
/// that starts at `rbx` and ends at `r12`.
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

/// Offset just past the final breakpoint in `STUB`. A thread stops here when it has finished a batch of
/// injected system calls.
pub const STUB_END: u64 = 45;
