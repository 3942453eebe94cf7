//! Floating-point and vector registers, independent of where a processor has them in memory.

use afield_abi::arch::native::cpu::{Cpu, TILE_DATA};
use serde::{Deserialize, Serialize};

use super::Call;
use crate::sys::machine;

/// Bytes of the part that all processors have at the same place.
const LEGACY_BYTES: usize = 512;
/// Where that has notes of the kernel's.
const KERNEL_NOTES: std::ops::Range<usize> = 464..512;
/// Which parts are in use.
pub(super) const IN_USE: std::ops::Range<usize> = 512..520;
/// Access rights of protection keys.
const KEYS: u8 = 9;

/// The content of extended registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtendedState {
    /// x87 and SSE registers, as FXSAVE has them.
    legacy: Vec<u8>,
    /// Which parts are not in their initial state.
    in_use: u64,
    /// Those behind the legacy ones, by number.
    parts: Vec<(u8, Vec<u8>)>,
}

/// Where this machine's processor has a part.
fn place(part: u8) -> std::ops::Range<usize> {
    const LEAF: u32 = 0xd;
    if super::local_cpu().components & 1 << (part % 64) == 0 {
        return 0..0;
    }
    let size = machine::word((LEAF, part.into(), 0)) as usize;
    let start = machine::word((LEAF, part.into(), 1)) as usize;
    start..start + size
}

impl ExtendedState {
    /// Takes apart what the kernel gives of a thread.
    pub fn parse(state: &[u8]) -> Option<Self> {
        let legacy = state.get(..LEGACY_BYTES)?.to_vec();
        let in_use = match state.get(IN_USE) {
            Some(bytes) => u64::from_le_bytes(bytes.try_into().ok()?),
            None => 3,
        };
        let part = |number: u8| Some((number, state.get(place(number))?.to_vec()));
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

    /// Names registers that hold data and cannot be restored on `target`.
    pub fn unsupported_by(&self, target: &Cpu) -> Option<&'static str> {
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

    /// Puts it into `state`, which the kernel has given of a thread of this machine.
    ///
    /// # Errors
    /// The number of a part that this processor has not.
    pub fn fill(&self, state: &mut [u8]) -> Result<(), u8> {
        let mut in_use = self.in_use & 3;
        let kept = (0..LEGACY_BYTES).filter(|at| !KERNEL_NOTES.contains(at));
        for at in kept {
            if let (Some(place), Some(byte)) = (state.get_mut(at), self.legacy.get(at)) {
                *place = *byte;
            }
        }
        for (number, bytes) in &self.parts {
            match state.get_mut(place(*number)) {
                Some(place) if !place.is_empty() && place.len() == bytes.len() => {
                    place.copy_from_slice(bytes);
                    in_use |= 1 << (number % 64);
                }
                // Every thread has rights, whether there are keys or not; who uses keys is told by his mappings.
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

/// The call that writes the mask of register components that a process may use to `address`.
pub fn query_permitted_components(address: u64) -> Call {
    const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
    Call::new(libc::SYS_arch_prctl, [ARCH_GET_XCOMP_PERM, address])
}

/// The call that requests the `permitted` register components again, if this machine has any that need it.
pub fn request_components(permitted: u64) -> Option<Call> {
    const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
    let needs_tiles = permitted & super::local_cpu().components & 1 << TILE_DATA != 0;
    needs_tiles.then(|| Call::new(libc::SYS_arch_prctl, [ARCH_REQ_XCOMP_PERM, TILE_DATA.into()]))
}
