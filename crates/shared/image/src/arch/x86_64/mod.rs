//! Registers and machine code for x86-64.

mod checks;
pub(crate) mod continuation;
mod cpu;
mod cpu_clocks;
mod lazy_binding;
mod signal_frame;
mod state;
mod sys;
mod thread_id;
mod unwind;
mod wait_tag;
mod yama;

pub use afield_linux::arch::cpu::ADDRESS_END;
use afield_linux::arch::cpu::Features;
use afield_linux::arch::{Call, Registers, nr, portable};
use afield_linux::{Pid, memory, ptrace};
pub(crate) use checks::check_thread;

use super::local_cpu;
pub(crate) use cpu::detect_cpu;
pub use cpu::local_cpu_model;
pub use cpu_clocks::{CPU_CLOCK_CODE, CPU_CLOCK_TABLE_DISTANCE};
pub(crate) use lazy_binding::adapt_program;
pub use signal_frame::SignalFrame;
pub(crate) use signal_frame::SignalFrames;
pub use state::{COMPONENTS_QUERY, ExtendedState, request_components};
pub(crate) use wait_tag::{has_wait_tag, set_wait_tag};

/// Whether instruction fetches see all earlier stores.
pub const HAS_COHERENT_CODE: bool = true;

/// `mov $SYS_exit_group, %eax; syscall; ud2`.
pub const EXIT_CODE: [u8; 9] = [0xb8, 0xe7, 0, 0, 0, 0x0f, 0x05, 0x0f, 0x0b];

pub const VDSO_PREFIX: &str = "__vdso_";

/// The vDSO functions that read kernel data, each with its equivalent system call.
///
/// Migration redirects each function through a trampoline, and lays out the trampolines in this order.
/// `clock_gettime` must be first, because [`CPU_CLOCK_CODE`] falls through into the first trampoline.
pub const VDSO_CALLS: [(&str, u32); 6] = [
    ("clock_gettime", nr::CLOCK_GETTIME),
    ("clock_getres", nr::CLOCK_GETRES),
    ("gettimeofday", nr::GETTIMEOFDAY),
    ("time", nr::TIME),
    ("getcpu", nr::GETCPU),
    ("getrandom", nr::GETRANDOM),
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
pub fn trampoline(address: u64, target: Option<u64>, number: u32) -> Vec<u8> {
    // jmp *8(%rip); mov $number, %eax; syscall; ret
    let jump = [0xff, 0x25, 8, 0, 0, 0];
    let target = target.unwrap_or(address + jump.len() as u64);
    [
        &jump[..],
        &[0xb8],
        &number.to_le_bytes(),
        &[0x0f, 0x05, 0xc3],
        &target.to_le_bytes(),
    ]
    .concat()
}

/// Guesses a system call's number from `code`, the machine code leading up to the call. The guess is the last
/// plausible constant loaded into `eax`.
pub fn number_of_call(code: &[u8]) -> Option<u32> {
    /// Opcode of `mov $number, %eax`.
    const LOAD: u8 = 0xb8;
    const NUMBERS: u32 = 512;
    let loads = code.windows(5).filter(|bytes| bytes[0] == LOAD);
    let numbers = loads.map(|bytes| u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]));
    numbers.rev().find(|number| (0..NUMBERS).contains(number))
}

/// Makes a stopped thread skip its system call and enter a C function, which returns to address 0.
pub(crate) fn enter_function(
    tid: Pid,
    registers: &Registers,
    function: u64,
    [rdi, rsi]: [u64; 2],
) -> std::io::Result<()> {
    let rsp = (registers.rsp & !15).wrapping_sub(8);
    memory::write(tid, rsp, &[0; 8])?;
    ptrace::set_registers(
        tid,
        &Registers {
            rdi,
            rsi,
            rsp,
            ..registers.after_call(0).at(function)
        },
    )
}

/// Signal handlers do not return through the vDSO.
pub(crate) fn is_ending_handler(_: Pid, _: &Registers) -> bool {
    false
}

/// No protection bit restricts the targets of branches.
pub(crate) fn guard_protection() -> u32 {
    0
}

/// Hides CPU features from a tracee at its exec event. Here its environment already does that.
pub fn hide_features(_: Pid) -> std::io::Result<()> {
    Ok(())
}

/// Returns the features that are hidden from a program that has started on this machine.
pub(crate) fn hidden_features(tid: Pid) -> Features {
    portable::hidden(&std::fs::read(format!("/proc/{tid}/environ")).unwrap_or_default())
}
