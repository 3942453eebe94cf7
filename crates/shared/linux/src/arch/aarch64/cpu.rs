//! CPU features, and which differences between two machines a running process can survive.
//!
//! A missing instruction usually raises `SIGILL`, from which afield recovers by moving the process again. This module
//! identifies the differences that cannot be handled that way.

use std::fmt;

use serde::{Deserialize, Serialize};

pub use crate::arch::features::Features;

/// The names in `/proc/cpuinfo` of the bits of `AT_HWCAP` and `AT_HWCAP2`.
const CAPABILITIES: [&str; 2] = [
    "fp asimd evtstrm aes pmull sha1 sha2 crc32 atomics fphp asimdhp cpuid asimdrdm jscvt fcma lrcpc dcpop sha3 sm3 sm4 \
     asimddp sha512 sve asimdfhm dit uscat ilrcpc flagm ssbs sb paca pacg gcs",
    "dcpodp sve2 sveaes svepmull svebitperm svesha3 svesm4 flagm2 frint svei8mm svef32mm svef64mm svebf16 i8mm bf16 dgh \
     rng bti mte ecv afp rpres mte3 sme smei16i64 smef64f64 smei8i32 smef16f32 smeb16f32 smef32f32 smefa64 wfxt ebf16 \
     sveebf16 cssc rprfm sve2p1 sme2 sme2p1 smei16i32 smebi32i32 smeb16b16 smef16f16 mops hbc sveb16b16 lrcpc3 lse128 \
     fpmr lut faminmax f8cvt f8fma f8dp4 f8dp2 f8e4m3 f8e5m2 smelutv2 smef8f16 smef8f32 smesf8fma smesf8dp4 smesf8dp2 poe",
];

/// The features that glibc uses at once, or whose absence raises no `SIGILL`: a signed return address stays signed, and
/// `dlopen` fails to guard its pages.
const ESSENTIAL: &[&str] = &["atomics", "sve", "mops", "paca", "bti"];

/// Returns each known feature's bit in [`Features`], and its name.
pub(crate) fn known_features() -> impl Iterator<Item = (usize, &'static str)> {
    let [first, second] = CAPABILITIES.map(|names| names.split(' '));
    first.enumerate().chain((64..).zip(second))
}

impl Features {
    /// The known features in `AT_HWCAP` and `AT_HWCAP2`.
    pub fn from_capabilities([first, second]: [u64; 2]) -> Self {
        Self(u128::from(second) << 64 | u128::from(first)) & Self::matching(|_| true)
    }

    /// The inverse of [`Self::from_capabilities`].
    pub fn capabilities(self) -> [u64; 2] {
        [self.0 as u64, (self.0 >> 64) as u64]
    }
}

/// The properties of a CPU, as its kernel has configured it, on which a running process depends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cpu {
    /// The usable instruction set extensions.
    pub features: Features,
    /// The implementer and part in `MIDR_EL1`, from which compilers derive `-mcpu=native`.
    pub signature: u32,
    /// Base-2 logarithm of the page size.
    pub page_bits: u8,
    /// The width of the addresses that the kernel chooses.
    pub address_bits: u8,
    /// The SVE vector length of a new program, or 0.
    pub vector_bytes: u16,
    /// Bit `n` is set if a thread can have SVE vectors of `16 * n` bytes.
    pub vector_lengths: u32,
    /// The SME vector length of a new program, or 0.
    pub streaming_bytes: u16,
    /// A digest of pointers that were signed with fixed keys, if that was possible.
    pub test_signature: Option<u64>,
    /// `CTR_EL0`, which programs that generate code read only once.
    pub cache_type: u32,
    /// `DCZID_EL0`, by which glibc chooses its `memset`.
    pub zero_block: u8,
}

/// A difference between two machines that makes migration unsafe. Each variant describes the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hazard {
    /// It lacks these essential features.
    Missing(Features),
    /// It has pages of this other size.
    PageSize(u64),
    /// Its addresses have only this many bits.
    AddressWidth(u8),
    /// It lacks SVE or SME vectors of this many bytes.
    VectorLength(u16),
    Signatures,
    Keys,
    Caches,
}

impl Hazard {
    /// Whether `--portable` removes the hazard.
    pub fn is_avoidable(self) -> bool {
        matches!(self, Self::Missing(_) | Self::VectorLength(_) | Self::Signatures)
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Missing(features) => write!(formatter, "lacks {features}"),
            Self::PageSize(bytes) => write!(formatter, "has another page size ({}K)", bytes >> 10),
            Self::AddressWidth(bits) => write!(formatter, "has only {bits}-bit addresses"),
            Self::VectorLength(bytes) => write!(formatter, "lacks the vector length of {bytes} bytes"),
            Self::Signatures => {
                formatter.write_str("has another signature algorithm for pointer authentication")
            }
            Self::Keys => formatter.write_str("has pointer authentication keys that afield cannot set"),
            Self::Caches => formatter.write_str("needs other cache maintenance"),
        }
    }
}

impl Cpu {
    /// The page size.
    pub fn page_bytes(&self) -> u64 {
        1 << self.page_bits.clamp(12, 16)
    }

    /// The end of the user address space.
    pub fn address_end(&self) -> u64 {
        1 << self.address_bits.min(52)
    }

    /// Whether a thread can have SVE vectors of this size.
    pub fn has_vector_length(&self, bytes: u16) -> bool {
        self.vector_lengths.unbounded_shr(u32::from(bytes / 16)) & 1 != 0
    }

    /// Returns why migrating a program from this CPU, on which it started, to `target` is unsafe. The program has not seen
    /// the features in `hidden`.
    pub fn hazard(&self, hidden: Features, target: &Self) -> Option<Hazard> {
        let visible = self.features - hidden;
        let missing = (visible - target.features) & Features::named(ESSENTIAL);
        let has_sme = (visible & target.features).has("sme");

        // Hazards that `--portable` cannot remove come first.
        let hazards = [
            (
                self.page_bits != target.page_bits,
                Hazard::PageSize(target.page_bytes()),
            ),
            (
                self.address_bits > target.address_bits,
                Hazard::AddressWidth(target.address_bits),
            ),
            (
                target.features.has("paca") && target.test_signature.is_none(),
                Hazard::Keys,
            ),
            (!self.maintains_caches_of(target), Hazard::Caches),
            (!missing.is_empty(), Hazard::Missing(missing)),
            (
                visible.has("paca") && self.test_signature != target.test_signature,
                Hazard::Signatures,
            ),
            (
                visible.has("sve") && !target.has_vector_length(self.vector_bytes),
                Hazard::VectorLength(self.vector_bytes),
            ),
            (
                has_sme && self.streaming_bytes != target.streaming_bytes,
                Hazard::VectorLength(self.streaming_bytes),
            ),
        ];
        hazards
            .into_iter()
            .find_map(|(applies, hazard)| applies.then_some(hazard))
    }

    /// Whether the cache instructions that a program has chosen for this CPU have their effect on `target`.
    fn maintains_caches_of(&self, target: &Self) -> bool {
        // For each cache, the bit that makes maintenance unnecessary, and the field with the size of a line.
        let covers = |(coherent, line): (u32, u32)| {
            let (ours, theirs) = (self.cache_type, target.cache_type);
            theirs & coherent != 0 || ours & coherent == 0 && ours & line <= theirs & line
        };
        self.zero_block == target.zero_block && [(1 << 28, 0xf << 16), (1 << 29, 0xf)].into_iter().all(covers)
    }

    /// Returns the features of this CPU whose instructions another executes with other results. There are none.
    pub fn misread_by(&self, _: Features) -> Features {
        Features::default()
    }

    /// Returns whether signal frames can be larger here than on `origin`. A thread keeps its vector length, if it has one.
    pub fn adds_registers_to(&self, origin: &Self) -> bool {
        const RESERVED_VECTOR_BYTES: u16 = 64;
        origin.vector_bytes == 0 && self.vector_bytes > RESERVED_VECTOR_BYTES
    }

    /// Returns the size of the smallest signal stack on which a handler can safely call a library function.
    pub fn signal_stack_bytes_min(&self) -> u64 {
        libc::SIGSTKSZ as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arch::portable::uncommon;

    #[test]
    fn names_have_the_kernels_bits() {
        let features = Features::named(&["sve", "gcs", "bti", "mops", "poe"]);
        assert_eq!(
            features.capabilities(),
            [1 << 22 | 1 << 32, 1 << 17 | 1 << 43 | 1 << 63]
        );
    }

    #[test]
    fn a_portable_job_has_only_the_unavoidable_hazards() {
        let origin = Cpu {
            features: Features::named(&["atomics", "sve", "paca", "sha3"]),
            page_bits: 12,
            address_bits: 48,
            vector_bytes: 32,
            vector_lengths: 0b110,
            test_signature: Some(1),
            cache_type: 0xb444_c004,
            ..Cpu::default()
        };
        let without = |name| Cpu {
            features: origin.features - Features::named(&[name]),
            ..origin
        };

        for (target, expected) in [
            (without("sha3"), None),
            (
                Cpu {
                    vector_bytes: 64,
                    vector_lengths: 0b1_0110,
                    ..origin
                },
                None,
            ),
            (without("paca"), Some(Hazard::Missing(Features::named(&["paca"])))),
            (
                Cpu {
                    page_bits: 14,
                    ..origin
                },
                Some(Hazard::PageSize(16 << 10)),
            ),
            (
                Cpu {
                    address_bits: 39,
                    ..origin
                },
                Some(Hazard::AddressWidth(39)),
            ),
            (
                Cpu {
                    vector_lengths: 0b10,
                    ..origin
                },
                Some(Hazard::VectorLength(32)),
            ),
            (
                Cpu {
                    test_signature: Some(2),
                    ..origin
                },
                Some(Hazard::Signatures),
            ),
            (
                Cpu {
                    test_signature: None,
                    ..origin
                },
                Some(Hazard::Keys),
            ),
            (
                Cpu {
                    cache_type: 0x8444_c004,
                    ..origin
                },
                Some(Hazard::Caches),
            ),
        ] {
            assert_eq!(origin.hazard(Features::default(), &target), expected);
            let hidden = uncommon(origin.features, &[Some(target.features)]);
            assert_eq!(
                origin.hazard(hidden, &target),
                expected.filter(|hazard| !hazard.is_avoidable())
            );
        }
    }
}
