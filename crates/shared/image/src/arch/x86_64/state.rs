//! Floating-point and vector registers, in a form independent of the CPU's XSAVE layout.

use afield_linux::arch::cpu::{Cpu, TILE_DATA};
use afield_linux::arch::nr;
use afield_linux::{Pid, ptrace};
use serde::{Deserialize, Serialize};

use super::{Call, sys};
use crate::error::{Error, Refusal, Step};
use crate::origin::Origin;

const NT_X86_XSTATE: u64 = 0x202;
const STEP: &str = "extended registers";

/// Size of the legacy FXSAVE area, whose layout is the same on all CPUs.
const LEGACY_BYTES: usize = 512;
/// The bytes of the FXSAVE area that the kernel reserves for itself.
const SOFTWARE_RESERVED: std::ops::Range<usize> = 464..512;
/// Byte range of `XSTATE_BV`, the bitmap of components in use, within an XSAVE area.
pub(super) const IN_USE: std::ops::Range<usize> = 512..520;
/// Component number of the protection key rights register (PKRU).
const KEYS: u8 = 9;

/// A thread's extended register state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtendedState {
    /// x87 and SSE registers in FXSAVE format.
    legacy: Vec<u8>,
    /// Bitmap of the XSAVE components that are not in their initial state.
    in_use: u64,
    /// The number and contents of each saved XSAVE component beyond x87 and SSE.
    parts: Vec<(u8, Vec<u8>)>,
}

/// Returns the byte range that state component number `part` occupies in this CPU's XSAVE area.
pub(super) fn component_range(part: u8) -> std::ops::Range<usize> {
    const LEAF: u32 = 0xd;
    if super::local_cpu().components & 1 << (part % 64) == 0 {
        return 0..0;
    }
    let size = sys::word((LEAF, part.into(), 0)) as usize;
    let start = sys::word((LEAF, part.into(), 1)) as usize;
    start..start + size
}

/// Returns the register set that holds a thread's extended registers, and its contents.
pub(super) fn read_area(tid: Pid) -> std::io::Result<(u64, Vec<u8>)> {
    let read = |kind| ptrace::register_set(tid, kind).map(|area| (kind, area));
    match read(NT_X86_XSTATE) {
        // The CPU has no XSAVE, as in virtual machines with a generic CPU model.
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => read(libc::NT_PRFPREG as u64),
        result => result,
    }
}

impl ExtendedState {
    /// Reads the state of a stopped thread.
    pub(crate) fn read(tid: Pid) -> Result<Self, Error> {
        Self::parse(&read_area(tid).step(STEP)?.1).ok_or(Error::Malformed(STEP))
    }

    /// Gives the state to a stopped thread.
    pub(crate) fn write(&self, tid: Pid) -> Result<(), Error> {
        let (kind, mut area) = read_area(tid).step(STEP)?;
        self.fill(&mut area)
            .map_err(|part| Refusal::ExtendedState { part })?;
        ptrace::write_set(tid, kind, &area).step(STEP)
    }

    /// Parses a thread's XSAVE area as returned by ptrace.
    fn parse(state: &[u8]) -> Option<Self> {
        let legacy = state.get(..LEGACY_BYTES)?.to_vec();
        let in_use = match state.get(IN_USE) {
            Some(bytes) => u64::from_le_bytes(bytes.try_into().ok()?),
            None => 3,
        };
        let part = |number: u8| Some((number, state.get(component_range(number))?.to_vec()));
        let numbers = (2..63).filter(|number| in_use & 1 << number != 0);
        let mut parts: Vec<(u8, Vec<u8>)> = numbers.map(part).collect::<Option<_>>()?;
        // Zero is the initial state, so the target need not have these registers.
        parts.retain(|(number, bytes)| *number == KEYS || bytes.iter().any(|&byte| byte != 0));
        Some(Self {
            legacy,
            in_use,
            parts,
        })
    }

    /// Returns the name of the first register set, such as AVX-512, that holds data and cannot be restored on
    /// `target`.
    pub(crate) fn unsupported_by(&self, _: &Origin, target: &Cpu) -> Option<&'static str> {
        self.parts.iter().find_map(|&(number, _)| match number {
            // ptrace can set them only in a thread that has already used them.
            TILE_DATA => Some("AMX tile"),
            _ if number == KEYS || target.components & 1 << (number % 64) != 0 => None,
            2 => Some("AVX"),
            5..=7 => Some("AVX-512"),
            17 => Some("AMX"),
            19 => Some("APX"),
            _ => Some("extended"),
        })
    }

    /// Copies the saved registers into `state`, the XSAVE area of a thread on this machine.
    ///
    /// # Errors
    /// Returns the number of a component that this CPU lacks.
    fn fill(&self, state: &mut [u8]) -> Result<(), u8> {
        let mut in_use = self.in_use & 3;
        let kept = (0..LEGACY_BYTES).filter(|at| !SOFTWARE_RESERVED.contains(at));
        for at in kept {
            if let (Some(place), Some(byte)) = (state.get_mut(at), self.legacy.get(at)) {
                *place = *byte;
            }
        }

        for (number, bytes) in &self.parts {
            match state.get_mut(component_range(*number)) {
                Some(place) if !place.is_empty() && place.len() == bytes.len() => {
                    place.copy_from_slice(bytes);
                    in_use |= 1 << (number % 64);
                }
                // Every thread has PKRU state, even without keys. Actual use of keys shows in the mappings.
                _ if *number == KEYS => {}
                _ => return Err(*number),
            }
        }

        if let Some(place) = state.get_mut(IN_USE) {
            place.copy_from_slice(&in_use.to_le_bytes());
        }
        Ok(())
    }
}

/// Builds the `arch_prctl` call that stores at `address` the mask of XSAVE components that the process may
/// use.
pub const COMPONENTS_QUERY: Option<fn(u64) -> Call> = Some(|address| {
    const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
    Call::new(nr::ARCH_PRCTL, [ARCH_GET_XCOMP_PERM, address])
});

/// Builds the `arch_prctl` call that lets a restored process use AMX tile data again. `permitted` is the mask
/// of XSAVE components that the process was allowed to use before. Returns `None` if that mask or this CPU
/// lacks tile data.
pub fn request_components(permitted: u64) -> Option<Call> {
    const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
    let needs_tiles = permitted & super::local_cpu().components & 1 << TILE_DATA != 0;
    needs_tiles.then(|| Call::new(nr::ARCH_PRCTL, [ARCH_REQ_XCOMP_PERM, TILE_DATA.into()]))
}
