//! Identifies this machine's CPU, and diagnoses `SIGILL` from instructions that it lacks.

use std::sync::OnceLock;

use afield_linux::arch::cpu::Cpu;
use afield_linux::{Pid, memory, ptrace};

use super::sys;
use crate::arch::IllegalInstruction;

pub(crate) fn detect_cpu() -> Cpu {
    Cpu::detect(sys::word, sys::enabled_state())
}

/// The model name of this machine's CPU.
pub fn local_cpu_model() -> &'static str {
    static MODEL: OnceLock<String> = OnceLock::new();
    MODEL.get_or_init(|| {
        let words =
            (0x8000_0002..=0x8000_0004).flat_map(|leaf| (0..4).map(move |register| (leaf, 0, register)));
        let bytes = words.flat_map(|word| sys::word(word).to_le_bytes());
        let name: String = bytes.take_while(|&byte| byte != 0).map(char::from).collect();
        name.replace("(R)", "")
            .replace("(TM)", "")
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    })
}

impl IllegalInstruction {
    /// Determines why a stopped thread is about to receive `SIGILL`, and emulates the faulting instruction if
    /// possible.
    pub fn examine(tid: Pid) -> Self {
        let (Ok(1..), Ok(mut registers)) = (ptrace::signal_code(tid), ptrace::registers(tid)) else {
            return Self::Intended;
        };

        let mut code = [0; 5];
        // Unreadable code counts as an unknown instruction.
        let _ = memory::read(tid, registers.rip, &mut code);
        let address = registers.rip;

        match code {
            // ud2, ud1 and ud0; clang's sanitizers prefix ud1.
            [0x0f, 0x0b | 0xb9 | 0xff, ..] | [0x67, 0x0f, 0xb9, ..] => Self::Intended,
            // xsavec offset(%rsp)
            [0x0f, 0xc7, 0x64, 0x24, offset] => {
                let buffer = registers.rsp.wrapping_add_signed((offset as i8).into());
                registers.rip += code.len() as u64;
                save_registers(tid, buffer, registers.rax as u8)
                    .and_then(|()| ptrace::set_registers(tid, &registers).ok())
                    .map_or(Self::Missing(address), |()| Self::Emulated)
            }
            _ => Self::Missing(address),
        }
    }
}

/// Emulates the `XSAVEC` instruction for Haswell and Broadwell CPUs, which lack it. In a process started on a
/// newer CPU, glibc's dynamic linker executes it whenever it binds a symbol. Without emulation, hardly any
/// such process could keep running on these CPUs.
///
/// The emulation writes the standard XSAVE format instead of the compacted one. Both have the same size,
/// because these CPUs have no registers beyond AVX, and `XRSTOR` accepts both.
fn save_registers(tid: Pid, buffer: u64, requested: u8) -> Option<()> {
    const UP_TO_AVX: u8 = 0b111;
    const AVX: u8 = 0b100;
    const AVX_END: usize = 832;
    if sys::enabled_state() != u64::from(UP_TO_AVX) || requested & AVX == 0 {
        return None;
    }
    let mut state = super::state::read_area(tid).ok()?.1;
    *state.get_mut(super::state::IN_USE.start)? &= requested;
    memory::write(tid, buffer, state.get(..AVX_END)?).ok()
}
