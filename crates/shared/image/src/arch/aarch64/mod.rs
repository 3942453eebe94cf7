//! Registers and machine code for aarch64.
//!
//! # The instruction cache
//!
//! `process_vm_writev` only marks a page as unflushed. The kernel flushes it when it next becomes executable. Code is
//! therefore written either before `mprotect` adds `PROT_EXEC`, or through `/proc/PID/mem`, which flushes at once.
//!
//! # Moves between CPUs
//!
//! A move carries SVE registers and their length, BTI mappings and the keys for pointer authentication.
//!
//! | a move is refused if | remedy |
//! |---|---|
//! | the target has narrower addresses | none |
//! | it lacks `atomics`, `sve`, `mops`, `bti` or the vector length | `--portable` |
//! | it signs pointers differently, or not at all | `--portable`; with `--force`, a program that signs return addresses crashes |
//! | it needs other cache maintenance | `--force`, if the program generates no code and `DC ZVA` has the same block size |
//! | it has keys that afield cannot set, as before Linux 5.13 | none |
//! | a thread uses SME, tagged addresses (MTE) or a guarded control stack | `--portable` keeps libraries from choosing them |

mod checks;
pub(crate) mod continuation;
mod cpu;
mod cpu_clocks;
mod portable;
mod signal_frame;
mod state;
mod sys;
mod thread_id;
mod wait_tag;
mod yama;

use afield_linux::arch::{CALL_INSTRUCTION, Call, Registers, nr};
use afield_linux::{Pid, memory, ptrace};
use zerocopy::IntoBytes;

use crate::error::Error;
use crate::image::Image;
use crate::origin;
pub(crate) use checks::check_thread;
pub use cpu::local_cpu_model;
pub(crate) use cpu::{detect_cpu, guard_protection};
pub use cpu_clocks::{CPU_CLOCK_CODE, CPU_CLOCK_TABLE_DISTANCE};
pub(crate) use portable::hidden_features;
pub use portable::hide_features;
pub use signal_frame::SignalFrame;
pub(crate) use signal_frame::SignalFrames;
pub use state::ExtendedState;
pub(crate) use wait_tag::{has_wait_tag, set_wait_tag};

/// The end of the largest user address space.
pub const ADDRESS_END: u64 = 1 << 52;

/// Whether instruction fetches see all earlier stores.
pub const HAS_COHERENT_CODE: bool = false;

/// Calls `exit_group`.
pub const EXIT_CODE: [u8; 8] = zerocopy::transmute!([load_number(nr::EXIT_GROUP), CALL_INSTRUCTION]);

/// A process needs no permission for any registers.
pub const COMPONENTS_QUERY: Option<fn(u64) -> Call> = None;

pub fn request_components(_: u64) -> Option<Call> {
    None
}

pub const VDSO_PREFIX: &str = "__kernel_";

/// The vDSO functions that read kernel data, each with its equivalent system call, in the order of their trampolines.
/// [`CPU_CLOCK_CODE`] falls through into the first.
pub const VDSO_CALLS: [(&str, u32); 4] = [
    ("clock_gettime", nr::CLOCK_GETTIME),
    ("clock_getres", nr::CLOCK_GETRES),
    ("gettimeofday", nr::GETTIMEOFDAY),
    ("getrandom", nr::GETRANDOM),
];

const RETURN: u32 = 0xd65f_03c0;

/// Encodes `mov x8, #number`.
const fn load_number(number: u32) -> u32 {
    0xd280_0008 | number << 5
}

fn instruction_at(tid: Pid, address: u64) -> Option<u32> {
    let mut word = 0u32;
    memory::read(tid, address, word.as_mut_bytes()).ok()?;
    Some(word)
}

/// Returns whether the vDSO instruction just before or at `offset` makes a system call, reads the counter or ends a signal
/// handler. The code that reads coarse clocks does none of these.
pub fn is_at_precise_clock(vdso: &[u8], offset: usize) -> bool {
    const BARRIER: u32 = 0xd503_3fdf;
    let near = vdso
        .get(offset.saturating_sub(4)..offset.saturating_add(4))
        .unwrap_or_default();
    near.as_chunks()
        .0
        .iter()
        .map(|word| u32::from_le_bytes(*word))
        .any(|word| {
            // mrs from cntvct_el0 or cntvctss_el0
            word & !0x9f == 0xd53b_e040
                || [BARRIER, CALL_INSTRUCTION, load_number(nr::RT_SIGRETURN)].contains(&word)
        })
}

/// Returns whether a thread in the vDSO is about to call `rt_sigreturn`.
pub(crate) fn is_ending_handler(tid: Pid, registers: &Registers) -> bool {
    let near = [registers.pc, registers.call_instruction()].map(|address| instruction_at(tid, address));
    near.contains(&Some(load_number(nr::RT_SIGRETURN)))
}

/// Encodes a jump between two addresses that are less than 128 MiB apart.
pub fn jump(from: u64, to: u64) -> [u8; 4] {
    (0x1400_0000 | (to.wrapping_sub(from) >> 2) as u32 & 0x03ff_ffff).to_le_bytes()
}

/// Size of a [`trampoline`].
pub const TRAMPOLINE_BYTES: usize = 32;

/// Builds the code, to be placed at `address`, that jumps to `target` or else makes system call `number`. The two variants have
/// the same instructions, so a thread can stop in one and resume in the other.
pub fn trampoline(address: u64, target: Option<u64>, number: u32) -> Vec<u8> {
    // ldr x16, 24; br x16
    let code = [
        0x5800_00d0,
        0xd61f_0200,
        load_number(number),
        CALL_INSTRUCTION,
        RETURN,
        0,
    ];
    [code.as_bytes(), target.unwrap_or(address + 8).as_bytes()].concat()
}

/// Returns whether `pc` is at a trampoline's jump, so that `x16` points into this machine's vDSO.
fn has_loaded_target(origin: &origin::Origin, pc: u64) -> bool {
    origin.page.is_some_and(|page| {
        let offset = pc.wrapping_sub(page).wrapping_sub(origin::TRAMPOLINES) as usize;
        offset < VDSO_CALLS.len() * TRAMPOLINE_BYTES && offset % TRAMPOLINE_BYTES == 4
    })
}

/// Prepares the threads of process `tid`, which already has the memory of `image`, to resume on this machine.
pub(crate) fn adapt_program(tid: Pid, image: &mut Image) -> Result<(), Error> {
    for registers in image.threads.iter_mut().map(|thread| &mut thread.registers) {
        if has_loaded_target(&image.origin, registers.pc) {
            registers.pc = registers.pc.wrapping_sub(4);
        }

        // Setting the registers needs these pages, for which a node's tracer must not wait.
        for address in [registers.call_instruction(), registers.pc] {
            instruction_at(tid, address);
        }
    }
    Ok(())
}

/// Guesses a system call's number from the code leading up to it: the last constant loaded into `x8` or `w8`.
pub fn number_of_call(code: &[u8]) -> Option<u32> {
    let mut words = code.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word));
    words
        .rfind(|word| word & 0x7fe0_001f == 0x5280_0008)
        .map(|word| word >> 5 & 0xffff)
}

/// Makes a stopped thread skip its system call and enter a C function, which returns to address 0.
pub(crate) fn enter_function(
    tid: Pid,
    registers: &Registers,
    function: u64,
    [first, second]: [u64; 2],
) -> std::io::Result<()> {
    let mut entering = registers.after_call(first as i64).at(function);
    (entering.x[1], entering.x[30]) = (second, 0);
    ptrace::set_registers(tid, &entering)
}
