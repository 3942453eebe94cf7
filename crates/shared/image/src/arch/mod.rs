//! Architecture-specific code.

#[cfg(target_arch = "aarch64")]
mod aarch64;
mod stacks;
#[cfg(target_arch = "x86_64")]
mod x86_64;

use std::sync::OnceLock;

use afield_linux::arch::cpu::{Cpu, Features};

#[cfg(target_arch = "aarch64")]
pub use aarch64::*;
#[cfg(target_arch = "x86_64")]
pub use x86_64::*;

/// Describes this machine's CPU, omitting the comma-separated features in the environment variable
/// `AFIELD_CPU_WITHOUT`.
pub fn local_cpu() -> Cpu {
    static CPU: OnceLock<Cpu> = OnceLock::new();
    *CPU.get_or_init(|| {
        let cpu = detect_cpu();
        let masked = std::env::var("AFIELD_CPU_WITHOUT").unwrap_or_default();
        let masked = Features::matching(|name| masked.split(',').any(|other| other.trim() == name));
        Cpu {
            features: cpu.features - masked,
            ..cpu
        }
    })
}

/// The cause of a `SIGILL`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IllegalInstruction {
    /// The `SIGILL` would occur on any CPU: a process sent it, or the program executed a trap instruction.
    Intended,
    /// The instruction that raised `SIGILL` has been emulated. The thread continues without receiving the
    /// signal.
    Emulated,
    /// This CPU does not support the instruction at this address, but another CPU may.
    Missing(u64),
}
