//! The general-purpose registers and the system call convention of aarch64.

use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::CALL_INSTRUCTION;
use crate::arch::{Call, nr};

/// `struct user_pt_regs`, and the thread's system call, which `stops` reconstructs. Checkpoints store it.
///
/// While a thread is in a call, `x[0]` is the result and `pc` follows the `svc`. The fields are public for `arch` modules only.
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
    pub x: [u64; 31],
    pub sp: u64,
    pub pc: u64,
    pub pstate: u64,
    pub first_argument: u64,
    /// The call's number, which a tracer can make differ from `x[8]`. It is negative outside of calls.
    pub number: i32,
    /// Nonzero if these were read at a syscall stop, where the kernel shows the stop's direction in place of `x[7]`.
    pub lacks_x7: u32,
}

/// [`Registers::number`] outside of system calls.
pub(super) const NO_CALL: i32 = -1;

/// [`Registers::number`] of a thread that is about to leave its program for injected calls.
pub(super) const BEFORE_INJECTION: i32 = -2;

/// The bit of `pstate` that is set in 32-bit programs.
pub(super) const MODE_32: u64 = 1 << 4;

/// `BTYPE` in `pstate`. Unless it is zero, the next instruction must be a branch target.
const BRANCH_TYPE: u64 = 3 << 10;

/// Length of the `svc` instruction.
pub const CALL_BYTES: u64 = 4;

/// The ABI has no red zone, but Go saves its frame pointer below the stack pointer.
const RED_ZONE_BYTES: u64 = 128;

impl Registers {
    /// The system call that the thread is in, or has just left.
    pub fn system_call(&self) -> Option<u32> {
        self.number.try_into().ok()
    }

    /// If the thread is about to call `restart_syscall`, returns the registers that it would have if that call had
    /// been interrupted. Here the two states look the same already.
    pub fn entering_restart(&self) -> Option<Self> {
        None
    }

    /// The system call's return value. -512 to -516 are the kernel's restart codes.
    pub fn result(&self) -> i64 {
        self.x[0] as i64
    }

    /// The address of the next instruction.
    pub fn instruction_pointer(&self) -> u64 {
        self.pc
    }

    /// The system call's arguments.
    pub fn arguments(&self) -> [u64; 6] {
        let [x0, x1, x2, x3, x4, x5, ..] = self.x;
        [
            self.system_call().map_or(x0, |_| self.first_argument),
            x1,
            x2,
            x3,
            x4,
            x5,
        ]
    }

    /// Whether the thread runs 64-bit code.
    pub fn is_native(&self) -> bool {
        self.pstate & MODE_32 == 0
    }

    /// Returns a copy of these registers, rewound so that the thread executes its current system call again.
    #[must_use]
    pub fn before_call(&self) -> Self {
        self.before(self.current_or_next_call())
            .with_arguments(self.arguments())
            .at(self.call_instruction())
    }

    /// Returns a copy of these registers with which the next `svc` makes call `number`.
    #[must_use]
    pub fn before(&self, number: u32) -> Self {
        let mut changed = Self {
            number: NO_CALL,
            ..*self
        };
        changed.x[8] = number.into();
        changed
    }

    /// Returns a copy of these registers, set up as if the thread's system call had returned `result`.
    #[must_use]
    pub fn after_call(&self, result: i64) -> Self {
        Self {
            number: NO_CALL,
            ..self.with_result(result)
        }
    }

    /// Returns a copy of these registers, set up to make `call` with the `svc` at `instruction`.
    #[must_use]
    pub fn calling(&self, instruction: u64, call: Call) -> Self {
        Self {
            number: BEFORE_INJECTION,
            ..self
                .before(call.number)
                .with_arguments(call.arguments)
                .at(instruction)
        }
    }

    /// Returns a copy of these registers with other system call arguments.
    #[must_use]
    pub fn with_arguments(&self, arguments: [u64; 6]) -> Self {
        let mut changed = Self {
            first_argument: arguments[0],
            ..*self
        };
        changed.x[..6].copy_from_slice(&arguments);
        self.system_call()
            .map_or(changed, |_| changed.with_result(self.result()))
    }

    /// Returns a copy of these registers in which the thread's current system call is `number`.
    ///
    /// Programs rely on a call preserving `x8`, so a call that the kernel restarts has its former number.
    #[must_use]
    pub fn with_number(&self, number: u32) -> Self {
        let mut changed = Self {
            number: number as i32,
            first_argument: self.arguments()[0],
            ..*self
        };
        // Only a tracer or the kernel has put such a number there.
        if self.x[8] == u64::from(nr::RESTART_SYSCALL) || self.x[8] >= FAKE_NUMBERS {
            changed.x[8] = number.into();
        }
        changed
    }

    /// Returns a copy of these registers with another result. Unlike after [`Self::after_call`], the thread is
    /// still in its call, so the kernel acts on a restart code.
    #[must_use]
    pub fn with_result(&self, result: i64) -> Self {
        let mut changed = *self;
        changed.x[0] = result as u64;
        changed
    }

    /// Returns a copy of these registers with which the thread continues at `address`.
    #[must_use]
    pub fn at(&self, address: u64) -> Self {
        Self {
            pc: address,
            pstate: self.pstate & !BRANCH_TYPE,
            ..*self
        }
    }

    /// The number of the call that the next instruction would make, if it were `svc`.
    pub fn next_call(&self) -> u32 {
        self.x[8] as u32
    }

    /// The arguments of `clone`, whose order depends on the architecture: flags, stack, parent's thread ID
    /// address, child's thread ID address, and thread pointer.
    pub fn clone_arguments(&self) -> [u64; 5] {
        let [flags, stack, parent_tid, pointer, child_tid, _] = self.arguments();
        [flags, stack, parent_tid, child_tid, pointer]
    }

    /// Returns registers that make the thread run the code injected at `stub`. That code executes the system
    /// calls listed in memory from `first` to `end`.
    #[must_use]
    pub fn running_stub(&self, stub: u64, first: u64, end: u64) -> Self {
        let mut changed = Self {
            number: BEFORE_INJECTION,
            ..self.at(stub)
        };
        (changed.x[19], changed.x[20]) = (first, end);
        changed
    }

    /// These registers with another top of the stack.
    pub fn with_stack_pointer(&self, sp: u64) -> Self {
        Self { sp, ..*self }
    }

    /// The top of the stack.
    pub fn stack_pointer(&self) -> u64 {
        self.sp
    }

    /// Returns the aligned address of `bytes` of unused memory below the stack.
    pub fn below_stack(&self, bytes: usize) -> u64 {
        self.sp.wrapping_sub(RED_ZONE_BYTES + bytes as u64) & !15
    }
}

/// Linux has no system call with this or a higher number.
const FAKE_NUMBERS: u64 = 1000;

/// Returns the offset of the first `svc` instruction in `code`.
pub fn find_call_instruction(code: &[u8]) -> Option<usize> {
    let index = code
        .as_chunks()
        .0
        .iter()
        .position(|word| u32::from_le_bytes(*word) == CALL_INSTRUCTION)?;
    Some(index * CALL_BYTES as usize)
}
