//! Identifies this machine's CPU, and diagnoses `SIGILL` from instructions that it lacks.

use std::sync::OnceLock;

use afield_linux::arch::cpu::{Cpu, Features};
use afield_linux::arch::page_bytes;
use afield_linux::{Pid, ptrace};

use super::{instruction_at, sys};
use crate::arch::{IllegalInstruction, local_cpu};

/// The names of Arm's own cores, by part number.
const CORES: [(u32, &str); 9] = [
    (0xd03, "Cortex-A53"),
    (0xd08, "Cortex-A72"),
    (0xd0b, "Cortex-A76"),
    (0xd0c, "Neoverse N1"),
    (0xd40, "Neoverse V1"),
    (0xd49, "Neoverse N2"),
    (0xd4f, "Neoverse V2"),
    (0xd84, "Neoverse V3"),
    (0xd8e, "Neoverse N3"),
];

/// Returns the features that the kernel has announced to this process.
pub(super) fn own_features() -> Features {
    Features::from_capabilities([libc::AT_HWCAP, libc::AT_HWCAP2].map(sys::auxiliary_value))
}

pub(crate) fn detect_cpu() -> Cpu {
    const IMPLEMENTER_AND_PART: u32 = 0xff00_fff0;
    let (features, [model, cache_type, zero_block]) = (own_features(), sys::identification());
    let (vector_bytes, vector_lengths) = sys::vector_lengths();

    Cpu {
        features,
        signature: model as u32 & IMPLEMENTER_AND_PART,
        page_bits: page_bytes().ilog2() as u8,
        // The initial stack lies at the top.
        address_bits: (u64::BITS - sys::auxiliary_value(libc::AT_RANDOM).leading_zeros()) as u8,
        vector_bytes,
        vector_lengths,
        streaming_bytes: sys::streaming_bytes(),
        test_signature: features.has("paca").then(sys::test_signature).flatten(),
        cache_type: cache_type as u32,
        zero_block: zero_block as u8,
    }
}

/// The model name of this machine's CPU.
pub fn local_cpu_model() -> &'static str {
    static MODEL: OnceLock<String> = OnceLock::new();
    MODEL.get_or_init(|| {
        let signature = local_cpu().signature;
        let part = signature >> 4 & 0xfff;
        match (signature >> 24, CORES.iter().find(|(number, _)| *number == part)) {
            (0x41, Some((_, name))) => format!("Arm {name}"),
            (0x61, _) => "Apple silicon".to_owned(),
            (implementer, _) => format!("Arm implementer {implementer:#04x}, part {part:#05x}"),
        }
    })
}

/// Returns `PROT_BTI`, or 0 if this machine would reject it.
pub(crate) fn guard_protection() -> u32 {
    if local_cpu().features.has("bti") {
        libc::PROT_BTI as u32
    } else {
        0
    }
}

impl IllegalInstruction {
    /// Determines why a stopped thread is about to receive `SIGILL`.
    pub fn examine(tid: Pid) -> Self {
        const ILL_ILLOPC: i32 = 1;
        let (Ok(ILL_ILLOPC), Ok(registers)) = (ptrace::signal_code(tid), ptrace::registers(tid)) else {
            return Self::Intended;
        };

        match instruction_at(tid, registers.pc) {
            // udf
            Some(..=0xffff) => Self::Intended,
            _ => Self::Missing(registers.pc),
        }
    }
}
