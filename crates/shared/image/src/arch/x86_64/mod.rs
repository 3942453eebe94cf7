//! Registers and machine code for x86-64.

mod checks;
mod cpu;
mod cpu_clocks;
mod lazy_binding;
mod rescue;
mod signal_frame;
mod state;
mod stub;
mod unwind;

pub(crate) use checks::check_thread;
pub use cpu::{IllegalInstruction, local_cpu, local_cpu_model};
pub use cpu_clocks::{CPU_CLOCK_CODE, CPU_CLOCK_TABLE_DISTANCE};
pub(crate) use lazy_binding::adapt_dynamic_linker;
pub use rescue::{RESCUE_BYTES, TEMPORARY_THREAD_ENTRY, rescue_code, rescue_entry};
pub use signal_frame::SignalFrame;
pub(crate) use signal_frame::SignalFrames;
pub use state::{ExtendedState, query_permitted_components, request_components};
pub use stub::{Call, RECORD_BYTES, STUB, STUB_END, records};

use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// `struct user_regs_struct`.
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
const CALL_BYTES: u64 = 2;

/// Bytes below the stack pointer that belong to the program.
const RED_ZONE_BYTES: u64 = 128;

/// The number of `restart_syscall`.
const RESTART: i64 = 219;

impl Registers {
    /// The system call that the thread is in, or has just left.
    pub fn system_call(&self) -> Option<i64> {
        let call = self.orig_rax as i64;
        (call >= 0).then_some(call)
    }

    /// Returns whether the thread's system call is `restart_syscall`. If so, the registers no longer show
    /// which call was interrupted.
    pub fn is_restart_syscall(&self) -> bool {
        self.system_call() == Some(RESTART)
    }

    /// If the thread is about to call `restart_syscall`, returns the registers that it
    /// would have if that call had been interrupted.
    pub fn entering_restart(&self) -> Option<Self> {
        let rip = self.rip.wrapping_add(CALL_BYTES);
        // `rcx` still holds the return address of the interrupted call.
        (self.result() == RESTART && self.rcx == rip).then_some(Self {
            rip,
            rax: crate::waits::RESTART_BLOCK as u64,
            orig_rax: RESTART as u64,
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

    /// Returns a copy of these registers, set up to make system call `number`. `instruction` is the address
    /// of a `syscall` instruction.
    #[must_use]
    pub fn calling(&self, instruction: u64, number: i64, arguments: [u64; 6]) -> Self {
        let [rdi, rsi, rdx, r10, r8, r9] = arguments;
        Self {
            rip: instruction,
            rax: number as u64,
            orig_rax: NO_CALL,
            eflags: self.eflags & !TRAP_FLAG,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..*self
        }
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

    /// The top of the stack.
    pub fn stack_pointer(&self) -> u64 {
        self.rsp
    }

    /// Returns the highest aligned address below the stack's red zone.
    pub fn below_stack(&self) -> u64 {
        self.rsp.wrapping_sub(RED_ZONE_BYTES) & !15
    }
}

/// Returns the offset of the first `syscall` instruction in `code`.
pub fn find_call_instruction(code: &[u8]) -> Option<usize> {
    code.windows(2).position(|bytes| bytes == [0x0f, 0x05])
}

/// The vDSO functions that read kernel data, each with its equivalent system call.
///
/// Migration redirects each function through a trampoline, and lays out the trampolines in this order.
/// `clock_gettime` must be first, because [`CPU_CLOCK_CODE`] falls through into the first trampoline.
pub const VDSO_CALLS: [(&str, i64); 6] = [
    ("clock_gettime", libc::SYS_clock_gettime),
    ("clock_getres", libc::SYS_clock_getres),
    ("gettimeofday", libc::SYS_gettimeofday),
    ("time", libc::SYS_time),
    ("getcpu", libc::SYS_getcpu),
    ("getrandom", libc::SYS_getrandom),
];

/// Returns whether the vDSO instruction just before or at `offset` makes a system call or reads the time
/// stamp counter. The code that reads coarse clocks does neither.
pub fn is_at_precise_clock(vdso: &[u8], offset: usize) -> bool {
    // syscall, rdtsc and rdtscp
    const INSTRUCTIONS: [&[u8]; 3] = [&[0x0f, 0x05], &[0x0f, 0x31], &[0x0f, 0x01, 0xf9]];
    vdso.split_at_checked(offset).is_some_and(|(before, after)| {
        INSTRUCTIONS
            .iter()
            .any(|code| before.ends_with(code) || after.starts_with(code))
    })
}

/// Encodes a jump between two addresses that are less than 2 GiB apart.
pub fn jump(from: u64, to: u64) -> [u8; 5] {
    let [a, b, c, d] = (to.wrapping_sub(from).wrapping_sub(5) as u32).to_le_bytes();
    [0xe9, a, b, c, d]
}

/// Size of a [`trampoline`].
pub const TRAMPOLINE_BYTES: usize = 22;

/// Builds the machine code of a vDSO trampoline, to be placed at `address`. The code jumps to `target`. If
/// `target` is `None`, it makes system call `number` instead.
///
/// The two variants differ only in a stored address, not in their instructions. A migrating thread can
/// therefore stop inside one variant and resume inside the other.
pub fn trampoline(address: u64, target: Option<u64>, number: i64) -> Vec<u8> {
    // jmp *8(%rip); mov $number, %eax; syscall; ret
    let jump = [0xff, 0x25, 8, 0, 0, 0];
    let target = target.unwrap_or(address + jump.len() as u64);
    [
        &jump[..],
        &[0xb8],
        &(number as u32).to_le_bytes(),
        &[0x0f, 0x05, 0xc3],
        &target.to_le_bytes(),
    ]
    .concat()
}

/// Guesses a system call's number from `code`, the machine code leading up to the call. The guess is the last
/// plausible constant loaded into `eax`.
pub fn number_of_call(code: &[u8]) -> Option<i64> {
    /// Opcode of `mov $number, %eax`.
    const LOAD: u8 = 0xb8;
    const NUMBERS: i64 = 512;
    let loads = code.windows(5).filter(|bytes| bytes[0] == LOAD);
    let numbers = loads.map(|bytes| i64::from(i32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]])));
    numbers.rev().find(|number| (0..NUMBERS).contains(number))
}
