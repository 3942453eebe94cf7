//! CPU features, and which differences between two CPUs a running process can survive.
//!
//! Libraries choose their code paths once, on the CPU where the program starts. On another CPU most missing
//! instructions raise `SIGILL`, from which afield recovers by moving the process again. This module
//! identifies the CPU differences that cannot be handled that way.

use std::fmt;

use serde::{Deserialize, Serialize};

pub use crate::arch::features::Features;

/// A word of `CPUID`: leaf, subleaf and register (0 to 3 for `eax` to `edx`).
pub type CpuidWord = (u32, u32, usize);

/// The known CPU features, each with its name in `/proc/cpuinfo` and its `CPUID` register and bit. Add new
/// entries at the end, because the state of migrated processes refers to features by index.
const FEATURES: &[(&str, CpuidWord, u32)] = &[
    ("pni", (1, 0, 2), 0),
    ("pclmulqdq", (1, 0, 2), 1),
    ("ssse3", (1, 0, 2), 9),
    ("fma", (1, 0, 2), 12),
    ("cx16", (1, 0, 2), 13),
    ("sse4_1", (1, 0, 2), 19),
    ("sse4_2", (1, 0, 2), 20),
    ("movbe", (1, 0, 2), 22),
    ("popcnt", (1, 0, 2), 23),
    ("aes", (1, 0, 2), 25),
    ("xsave", (1, 0, 2), 27),
    ("avx", (1, 0, 2), 28),
    ("f16c", (1, 0, 2), 29),
    ("rdrand", (1, 0, 2), 30),
    ("fsgsbase", (7, 0, 1), 0),
    ("bmi1", (7, 0, 1), 3),
    ("avx2", (7, 0, 1), 5),
    ("bmi2", (7, 0, 1), 8),
    ("rtm", (7, 0, 1), 11),
    ("avx512f", (7, 0, 1), 16),
    ("avx512dq", (7, 0, 1), 17),
    ("rdseed", (7, 0, 1), 18),
    ("adx", (7, 0, 1), 19),
    ("avx512ifma", (7, 0, 1), 21),
    ("clflushopt", (7, 0, 1), 23),
    ("clwb", (7, 0, 1), 24),
    ("avx512cd", (7, 0, 1), 28),
    ("sha_ni", (7, 0, 1), 29),
    ("avx512bw", (7, 0, 1), 30),
    ("avx512vl", (7, 0, 1), 31),
    ("avx512vbmi", (7, 0, 2), 1),
    ("ospke", (7, 0, 2), 4),
    ("waitpkg", (7, 0, 2), 5),
    ("avx512_vbmi2", (7, 0, 2), 6),
    ("gfni", (7, 0, 2), 8),
    ("vaes", (7, 0, 2), 9),
    ("vpclmulqdq", (7, 0, 2), 10),
    ("avx512_vnni", (7, 0, 2), 11),
    ("avx512_bitalg", (7, 0, 2), 12),
    ("avx512_vpopcntdq", (7, 0, 2), 14),
    ("rdpid", (7, 0, 2), 22),
    ("movdiri", (7, 0, 2), 27),
    ("movdir64b", (7, 0, 2), 28),
    ("avx512_vp2intersect", (7, 0, 3), 8),
    ("serialize", (7, 0, 3), 14),
    ("amx_bf16", (7, 0, 3), 22),
    ("avx512_fp16", (7, 0, 3), 23),
    ("amx_tile", (7, 0, 3), 24),
    ("amx_int8", (7, 0, 3), 25),
    ("sha512", (7, 1, 0), 0),
    ("avx_vnni", (7, 1, 0), 4),
    ("avx512_bf16", (7, 1, 0), 5),
    ("cmpccxadd", (7, 1, 0), 7),
    ("avx_ifma", (7, 1, 0), 23),
    ("xsaveopt", (0xd, 1, 0), 0),
    ("xsavec", (0xd, 1, 0), 1),
    ("xgetbv1", (0xd, 1, 0), 2),
    ("lahf_lm", (0x8000_0001, 0, 2), 0),
    ("abm", (0x8000_0001, 0, 2), 5),
    ("sse4a", (0x8000_0001, 0, 2), 6),
    ("xop", (0x8000_0001, 0, 2), 11),
    ("fma4", (0x8000_0001, 0, 2), 16),
    ("tbm", (0x8000_0001, 0, 2), 21),
    ("rdtscp", (0x8000_0001, 0, 3), 27),
    ("mwaitx", (0x8000_0001, 0, 2), 29),
    ("clzero", (0x8000_0008, 0, 1), 0),
    ("sm3", (7, 1, 0), 1),
    ("sm4", (7, 1, 0), 2),
    ("amx_fp16", (7, 1, 0), 21),
    ("avx_vnni_int8", (7, 1, 3), 4),
    ("avx_ne_convert", (7, 1, 3), 5),
    ("avx_vnni_int16", (7, 1, 3), 10),
    ("avx10", (7, 1, 3), 19),
    ("apx", (7, 1, 3), 21),
];

/// CPU features whose instructions give wrong results, instead of `SIGILL`, on a CPU that lacks them: `tzcnt`
/// and `lzcnt` execute as `bsf` and `bsr`.
const SILENT: &[&str] = &["bmi1", "abm"];

/// The CPU features that glibc's string functions and dynamic linker use. A process would get `SIGILL`
/// immediately after migrating to a CPU without them.
const PERVASIVE: &[&str] = &[
    "ssse3", "sse4_1", "sse4_2", "xsave", "avx", "avx2", "bmi2", "avx512f", "avx512bw", "avx512vl",
];

/// The end of the addresses that the kernel chooses.
pub const ADDRESS_END: u64 = 0x7fff_ffff_f000;

/// The `XCR0` bit of the AVX registers.
const AVX_STATE: u64 = 1 << 2;
/// The `XCR0` bit of the MPX bound registers.
const MPX_STATE: u64 = 1 << 3;
/// The `XCR0` bits of the AVX-512 registers.
const AVX512_STATE: u64 = 0b111 << 5;
/// The XSAVE component of the AMX tile registers, which a process must request before using them.
pub const TILE_DATA: u8 = 18;

/// Returns each known feature's bit in [`Features`], and its name.
pub(crate) fn known_features() -> impl Iterator<Item = (usize, &'static str)> {
    FEATURES.iter().map(|(name, ..)| *name).enumerate()
}

impl Features {
    fn select(predicate: impl Fn(&(&str, CpuidWord, u32)) -> bool) -> Self {
        let selected = FEATURES
            .iter()
            .enumerate()
            .filter(|(_, feature)| predicate(feature));
        Self(selected.fold(0, |bits, (index, _)| bits | 1 << index))
    }

    /// Returns this set's features as a bit mask for one `CPUID` output register. `word` selects the
    /// register; features reported in other registers are omitted.
    pub fn cpuid_bits(self, word: CpuidWord) -> u32 {
        let in_word = self.entries().filter(|(_, other, _)| *other == word);
        in_word.fold(0, |bits, (.., bit)| bits | 1 << bit)
    }

    fn entries(self) -> impl Iterator<Item = &'static (&'static str, CpuidWord, u32)> {
        let present = FEATURES
            .iter()
            .enumerate()
            .filter(move |(index, _)| self.0 & 1 << index != 0);
        present.map(|(_, feature)| feature)
    }
}

/// The properties of a CPU on which a running process depends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cpu {
    /// The usable instruction set extensions.
    pub features: Features,
    /// The XSAVE components that the kernel has enabled (`XCR0`).
    pub components: u64,
    /// Size in bytes of the XSAVE area in a signal frame, without AMX tiles. CPUs with the same size are
    /// taken to have the same frame layout.
    pub signal_state_bytes: u32,
    /// Family and model, from which compilers derive `-mtune=native`.
    pub signature: u32,
}

/// A difference between two CPUs that makes migration unsafe. afield recovers from most CPU differences by
/// catching `SIGILL` and migrating the process again, but not from these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hazard {
    /// The target CPU lacks these essential features. Either nearly every program uses them, or their absence
    /// causes wrong results instead of `SIGILL`.
    Missing(Features),
}

impl Hazard {
    /// Whether `--portable` removes the hazard.
    pub fn is_avoidable(self) -> bool {
        true
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(features) => write!(formatter, "lacks {features}"),
        }
    }
}

impl Cpu {
    /// Describes a CPU from its `CPUID` words and `XCR0`.
    pub fn detect(cpuid: impl Fn(CpuidWord) -> u32, components: u64) -> Self {
        const STEPPING: u32 = 0xf;
        const LEGACY_AND_HEADER_BYTES: u32 = 576;
        let disabled = Features::matching(|name| {
            name.starts_with("avx") && components & AVX_STATE == 0
                || name.starts_with("avx512") && components & AVX512_STATE == 0
                || name.starts_with("amx") && components & 1 << TILE_DATA == 0
        });
        let in_frames = (2..63).filter(|&number| components & 1 << number != 0 && number != TILE_DATA);
        let ends = in_frames.map(|number| cpuid((0xd, number.into(), 0)) + cpuid((0xd, number.into(), 1)));
        Self {
            features: Features::select(|&(_, word, bit)| cpuid(word) & 1 << bit != 0) - disabled,
            components,
            signal_state_bytes: ends.max().unwrap_or(LEGACY_AND_HEADER_BYTES),
            signature: cpuid((1, 0, 0)) & !STEPPING,
        }
    }

    /// The page size.
    pub fn page_bytes(&self) -> u64 {
        4096
    }

    /// The end of the user address space.
    pub fn address_end(&self) -> u64 {
        ADDRESS_END
    }

    /// Returns why migrating a program from this CPU to `target` is unsafe, or `None`. `self` must be the CPU
    /// on which the program started. `hidden` holds the CPU features that the program's libraries were
    /// configured not to use.
    pub fn hazard(&self, hidden: Features, target: &Self) -> Option<Hazard> {
        let visible = self.features - hidden;
        let missing = (visible - target.features) & (Features::named(SILENT) | Features::named(PERVASIVE));
        (!missing.is_empty()).then_some(Hazard::Missing(missing))
    }

    /// Returns the features of this CPU whose instructions `other` executes with other results.
    pub fn misread_by(&self, other: Features) -> Features {
        (self.features - other) & Features::named(SILENT)
    }

    /// Returns whether this CPU needs more room than `origin` to save its registers.
    pub fn adds_registers_to(&self, origin: &Self) -> bool {
        let added =
            (self.features - origin.features) & Features::named(&["avx", "avx512f", "amx_tile", "apx"]);
        !added.is_empty()
            || self.components & !origin.components & MPX_STATE != 0
            || self.signal_state_bytes > origin.signal_state_bytes
    }

    /// Returns the size of the smallest signal stack on which a handler can safely call a library function. Both
    /// the kernel and the dynamic linker save the registers there. With AVX-512, that is about 7.5 KiB.
    pub fn signal_stack_bytes_min(&self) -> u64 {
        const OTHER_FRAMES_BYTES: u64 = 2048;
        2 * u64::from(self.signal_state_bytes) + OTHER_FRAMES_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASWELL: &str = "sse4_2 xsave avx avx2 bmi1 bmi2 abm";

    fn cpu(base: &str, more: &str, components: u64) -> Cpu {
        let names: Vec<&str> = base.split(' ').chain(more.split(' ')).collect();
        Cpu {
            features: Features::named(&names),
            components,
            ..Cpu::default()
        }
    }

    #[test]
    fn only_unrecoverable_differences_are_hazards() {
        let sandy_bridge = cpu("sse4_2 xsave", "avx", 7);
        let haswell = cpu(HASWELL, "", 7);
        let zen = cpu(HASWELL, "xsavec sse4a sha_ni", 0x207);
        let alder_lake = cpu(HASWELL, "xsavec waitpkg serialize", 0x207);
        let xeon = cpu(HASWELL, "xsavec avx512f avx512vl", 0x2e7);
        let missing = |names| Some(Hazard::Missing(Features::named(names)));
        for (origin, target, expected) in [
            (zen, alder_lake, None),
            (alder_lake, zen, None),
            (zen, haswell, None),
            (haswell, zen, None),
            (zen, xeon, None),
            (xeon, zen, missing(&["avx512f", "avx512vl"])),
            (zen, sandy_bridge, missing(&["avx2", "bmi1", "bmi2", "abm"])),
            (haswell, xeon, None),
        ] {
            assert_eq!(
                origin.hazard(Features::default(), &target),
                expected,
                "{} to {}",
                origin.features,
                target.features
            );
            assert_eq!(origin.hazard(Features::default(), &origin), None);
        }
        assert_eq!(xeon.hazard(xeon.features - zen.features, &zen), None);
    }

    #[test]
    fn features_whose_registers_are_disabled_are_absent() {
        let all = |(leaf, ..): CpuidWord| if leaf == 0xd { 0 } else { u32::MAX };
        let features = Cpu::detect(all, 7).features;
        assert!(features.has("avx2") && !features.has("avx512f") && !features.has("amx_tile"));
        assert!(!Cpu::detect(all, 3).features.has("avx2"));
    }
}
