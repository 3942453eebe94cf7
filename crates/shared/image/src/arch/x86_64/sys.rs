//! CPU feature detection.

use std::arch::x86_64::{__cpuid_count, _xgetbv};

use afield_linux::arch::cpu::CpuidWord;

/// Reads a word of `CPUID`; 0 if the processor has no such leaf.
pub fn word((leaf, subleaf, register): CpuidWord) -> u32 {
    let highest = __cpuid_count(leaf & 0x8000_0000, 0).eax;
    let answer = __cpuid_count(leaf, subleaf);
    if leaf > highest {
        return 0;
    }
    [answer.eax, answer.ebx, answer.ecx, answer.edx][register]
}

/// Returns the extended state components that the kernel has enabled (`XCR0`).
pub fn enabled_state() -> u64 {
    #[target_feature(enable = "xsave")]
    fn read() -> u64 {
        // SAFETY: the caller has checked that the kernel has enabled the instruction.
        unsafe { _xgetbv(0) }
    }
    const OSXSAVE: u32 = 1 << 27;
    if word((1, 0, 2)) & OSXSAVE == 0 {
        return 3;
    }
    // SAFETY: the processor has XSAVE if the kernel has enabled it.
    unsafe { read() }
}
