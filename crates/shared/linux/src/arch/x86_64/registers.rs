//! The general-purpose registers and the system call convention of x86-64.

use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::arch::{Call, RESTART_BLOCK, nr};

/// `struct user_regs_struct`. Checkpoints store it. The fields are public for `arch` modules only.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    FromBytes,
    IntoBytes,
    Immutable,
    KnownLayout,
)]
#[repr(C)]
#[allow(missing_docs)]
pub struct Registers {
    pub r15: u64,
    pub r14: u64,
    pub r13: u64,
    pub r12: u64,
    pub rbp: u64,
    pub rbx: u64,
    pub r11: u64,
    pub r10: u64,
    pub r9: u64,
    pub r8: u64,
    pub rax: u64,
    pub rcx: u64,
    pub rdx: u64,
    pub rsi: u64,
    pub rdi: u64,
    pub orig_rax: u64,
    pub rip: u64,
    pub cs: u64,
    pub eflags: u64,
    pub rsp: u64,
    pub ss: u64,
    pub fs_base: u64,
    pub gs_base: u64,
    pub ds: u64,
    pub es: u64,
    pub fs: u64,
    pub gs: u64,
}

/// `orig_rax` outside of system calls.
const NO_CALL: u64 = u64::MAX;

/// Code segment selector of 64-bit programs.
const CODE_64: u64 = 0x33;

/// The single-step bit in `eflags`.
const TRAP_FLAG: u64 = 1 << 8;

/// Length of the `syscall` instruction.
pub const CALL_BYTES: u64 = 2;

/// Bytes below the stack pointer that belong to the program.
const RED_ZONE_BYTES: u64 = 128;

impl Registers {
    /// The system call that the thread is in, or has just left.
    pub fn system_call(&self) -> Option<u32> {
        (self.orig_rax as i64 >= 0).then_some(self.orig_rax as u32)
    }

    /// If the thread is about to call `restart_syscall`, returns the registers that it
    /// would have if that call had been interrupted.
    pub fn entering_restart(&self) -> Option<Self> {
        let rip = self.rip.wrapping_add(CALL_BYTES);
        // `rcx` still holds the return address of the interrupted call.
        (self.rax == u64::from(nr::RESTART_SYSCALL) && self.rcx == rip).then_some(Self {
            rip,
            rax: RESTART_BLOCK as u64,
            orig_rax: self.rax,
            ..*self
        })
    }

    /// The system call's return value. -512 to -516 are the kernel's restart codes.
    pub fn result(&self) -> i64 {
        self.rax as i64
    }

    /// The address of the next instruction.
    pub fn instruction_pointer(&self) -> u64 {
        self.rip
    }

    /// The system call's arguments.
    pub fn arguments(&self) -> [u64; 6] {
        [self.rdi, self.rsi, self.rdx, self.r10, self.r8, self.r9]
    }

    /// Whether the thread runs 64-bit code.
    pub fn is_native(&self) -> bool {
        self.cs == CODE_64
    }

    /// Returns a copy of these registers, rewound so that the thread executes its current system call again.
    #[must_use]
    pub fn before_call(&self) -> Self {
        Self {
            rip: self.rip.wrapping_sub(CALL_BYTES),
            rax: self.orig_rax,
            orig_rax: NO_CALL,
            ..*self
        }
    }

    /// Returns a copy of these registers, set up as if the thread's system call had returned `result`.
    #[must_use]
    pub fn after_call(&self, result: i64) -> Self {
        Self {
            rax: result as u64,
            orig_rax: NO_CALL,
            ..*self
        }
    }

    /// Returns a copy of these registers, set up to make `call` with the `syscall` instruction at `instruction`.
    #[must_use]
    pub fn calling(&self, instruction: u64, call: Call) -> Self {
        Self {
            rip: instruction,
            rax: call.number.into(),
            orig_rax: NO_CALL,
            eflags: self.eflags & !TRAP_FLAG,
            ..self.with_arguments(call.arguments)
        }
    }

    /// Returns a copy of these registers with other system call arguments.
    #[must_use]
    pub fn with_arguments(&self, [rdi, rsi, rdx, r10, r8, r9]: [u64; 6]) -> Self {
        Self {
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..*self
        }
    }

    /// Returns a copy of these registers in which the thread's current system call is `number`.
    #[must_use]
    pub fn with_number(&self, number: u32) -> Self {
        Self {
            orig_rax: number.into(),
            ..*self
        }
    }

    /// Returns a copy of these registers with another result. Unlike after [`Self::after_call`], the thread is
    /// still in its call, so the kernel acts on a restart code.
    #[must_use]
    pub fn with_result(&self, result: i64) -> Self {
        Self {
            rax: result as u64,
            ..*self
        }
    }

    /// Returns a copy of these registers with which the thread continues at `address`.
    #[must_use]
    pub fn at(&self, address: u64) -> Self {
        Self {
            rip: address,
            ..*self
        }
    }

    /// The number of the call that the next instruction would make, if it were `syscall`.
    pub fn next_call(&self) -> u32 {
        self.rax as u32
    }

    /// Returns a copy of these registers with which the next `syscall` makes call `number`.
    #[must_use]
    pub fn before(&self, number: u32) -> Self {
        self.after_call(number.into())
    }

    /// The arguments of `clone`, whose order depends on the architecture: flags, stack, parent's thread ID
    /// address, child's thread ID address, and thread pointer.
    pub fn clone_arguments(&self) -> [u64; 5] {
        [self.rdi, self.rsi, self.rdx, self.r10, self.r8]
    }

    /// Returns registers that make the thread run the code injected at `stub`. That code executes the system
    /// calls listed in memory from `first` to `end`.
    #[must_use]
    pub fn running_stub(&self, stub: u64, first: u64, end: u64) -> Self {
        Self {
            rip: stub,
            rax: 0,
            orig_rax: NO_CALL,
            eflags: self.eflags & !TRAP_FLAG,
            rbx: first,
            r12: end,
            ..*self
        }
    }

    /// These registers with another top of the stack.
    pub fn with_stack_pointer(&self, rsp: u64) -> Self {
        Self { rsp, ..*self }
    }

    /// The top of the stack.
    pub fn stack_pointer(&self) -> u64 {
        self.rsp
    }

    /// Returns the aligned address of `bytes` of unused memory below the stack's red zone.
    pub fn below_stack(&self, bytes: usize) -> u64 {
        self.rsp.wrapping_sub(RED_ZONE_BYTES + bytes as u64) & !15
    }
}

/// Returns the offset of the first `syscall` instruction in `code`.
pub fn find_call_instruction(code: &[u8]) -> Option<usize> {
    code.windows(2).position(|bytes| bytes == [0x0f, 0x05])
}
