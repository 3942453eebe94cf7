//! A thread's registers beyond the general-purpose ones, in the layouts of ptrace's register sets.

use std::io;

use afield_linux::arch::cpu::Cpu;
use afield_linux::{Pid, ptrace};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::arch::local_cpu;
use crate::error::{Error, Refusal, Step};
use crate::origin::Origin;

const NT_PRFPREG: u64 = 2;
const NT_ARM_TLS: u64 = 0x401;
pub(super) const NT_ARM_SVE: u64 = 0x405;
pub(super) const NT_ARM_PACA_KEYS: u64 = 0x407;
const NT_ARM_PACG_KEYS: u64 = 0x408;
const NT_ARM_TAGGED_ADDR_CTRL: u64 = 0x409;
pub(super) const NT_ARM_PAC_ENABLED_KEYS: u64 = 0x40a;
pub(super) const NT_ARM_SSVE: u64 = 0x40b;
const NT_ARM_ZA: u64 = 0x40c;
const NT_ARM_FPMR: u64 = 0x40e;
const NT_ARM_POE: u64 = 0x40f;
const NT_ARM_GCS: u64 = 0x410;

const STEP: &str = "extended registers";

/// `struct user_sve_header` and `struct user_za_header`.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes)]
#[repr(C)]
pub(super) struct VectorHeader {
    size: u32,
    _size_max: u32,
    length: u16,
    _length_max: u16,
    flags: u32,
}

impl VectorHeader {
    pub fn of(set: &[u8]) -> Self {
        Self::read_from_prefix(set)
            .map(|(header, _)| header)
            .unwrap_or_default()
    }

    /// Whether the set holds SVE registers, rather than only their FPSIMD parts.
    pub fn is_live(self) -> bool {
        self.flags & 1 != 0
    }
}

/// A thread's extended register state. `None` stands for registers that its machine lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtendedState {
    pub(super) thread_pointer: u64,
    fpsimd: Vec<u8>,
    /// Includes the vector length, even if the registers are not in use.
    sve: Option<Vec<u8>>,
    address_keys: Option<[u64; 8]>,
    generic_key: Option<[u64; 2]>,
    enabled_keys: Option<u64>,
    /// `FPMR`, which selects the 8-bit floating-point formats.
    float_mode: Option<u64>,
    /// `POR_EL0`, the rights for each protection key.
    key_rights: Option<u64>,
}

/// Turns the error for a register set that the CPU or the kernel lacks into `None`.
pub(super) fn if_supported<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(None),
        result => result.map(Some),
    }
}

/// Reads the start of a register set.
fn get<T: FromBytes + IntoBytes>(tid: Pid, kind: u64) -> Result<Option<T>, Error> {
    let mut value = T::new_zeroed();
    if_supported(ptrace::read_set(tid, kind, value.as_mut_bytes()).map(|_| value)).step(STEP)
}

/// Writes a register set, if both machines have it.
fn put<T: IntoBytes + Immutable>(tid: Pid, kind: u64, value: Option<T>) -> Result<(), Error> {
    value.map_or(Ok(()), |value| {
        if_supported(ptrace::write_set(tid, kind, value.as_bytes()))
            .map(drop)
            .step(STEP)
    })
}

/// Refuses a thread with state that is not carried.
fn check(tid: Pid) -> Result<(), Error> {
    const TAGS_AND_CHECKS: u64 = 0b111;
    let streaming: VectorHeader = get(tid, NT_ARM_SSVE)?.unwrap_or_default();
    let matrix: VectorHeader = get(tid, NT_ARM_ZA)?.unwrap_or_default();

    let why = if streaming.is_live() || matrix.size as usize > size_of::<VectorHeader>() {
        "a thread has live SME state (streaming mode or ZA); try again later, or start it with `afield run --portable`"
    } else if matrix.length != local_cpu().streaming_bytes {
        "a thread has changed its SME vector length"
    } else if get(tid, NT_ARM_TAGGED_ADDR_CTRL)?.is_some_and(|control: u64| control & TAGS_AND_CHECKS != 0) {
        "a thread has enabled tagged addresses (MTE or HWASan); start it without them"
    } else if get(tid, NT_ARM_GCS)?.is_some_and(|enabled: u64| enabled != 0) {
        "a thread has a guarded control stack (GCS); start it with `afield run --portable`"
    } else {
        return Ok(());
    };
    Err(Refusal::State(why.to_owned()).into())
}

impl ExtendedState {
    /// Reads the state of a stopped thread. This must precede injected calls, which truncate SVE registers.
    pub(crate) fn read(tid: Pid) -> Result<Self, Error> {
        check(tid)?;

        // ptrace reports the size for the longest possible vectors.
        let mut sve = if_supported(ptrace::register_set(tid, NT_ARM_SVE)).step(STEP)?;
        if let Some(set) = &mut sve {
            let size = VectorHeader::of(set).size as usize;
            set.truncate(size.next_multiple_of(16));
        }

        Ok(Self {
            thread_pointer: get(tid, NT_ARM_TLS)?.ok_or(Error::Malformed(STEP))?,
            fpsimd: ptrace::register_set(tid, NT_PRFPREG).step(STEP)?,
            sve,
            address_keys: get(tid, NT_ARM_PACA_KEYS)?,
            generic_key: get(tid, NT_ARM_PACG_KEYS)?,
            enabled_keys: get(tid, NT_ARM_PAC_ENABLED_KEYS)?,
            float_mode: get(tid, NT_ARM_FPMR)?,
            key_rights: get(tid, NT_ARM_POE)?,
        })
    }

    /// Returns the name of the first register set that is in use and cannot be restored on `target`.
    pub(crate) fn unsupported_by(&self, origin: &Origin, target: &Cpu) -> Option<&'static str> {
        if let Some(header) = self.sve.as_deref().map(VectorHeader::of) {
            let has_own_length =
                (origin.cpu.features - origin.hidden).has("sve") && header.length != origin.cpu.vector_bytes;
            if (header.is_live() || has_own_length) && !target.has_vector_length(header.length) {
                return Some(if target.vector_lengths == 0 {
                    "SVE"
                } else {
                    "longer SVE"
                });
            }
        }
        (self.float_mode > Some(0) && !target.features.has("fpmr")).then_some("FPMR")
    }

    /// Gives the state to a stopped thread, after the last injected call.
    pub(crate) fn write(&self, tid: Pid) -> Result<(), Error> {
        put(tid, NT_ARM_TLS, Some(self.thread_pointer))?;
        put(tid, NT_ARM_PACA_KEYS, self.address_keys)?;
        put(tid, NT_ARM_PACG_KEYS, self.generic_key)?;
        // A machine without keys has left unsigned return addresses on the stack.
        put(
            tid,
            NT_ARM_PAC_ENABLED_KEYS,
            self.enabled_keys.or(self.address_keys.is_none().then_some(0)),
        )?;
        put(tid, NT_ARM_FPMR, self.float_mode)?;
        put(tid, NT_ARM_POE, self.key_rights)?;

        match &self.sve {
            Some(set) if VectorHeader::of(set).is_live() || local_cpu().vector_lengths != 0 => {
                ptrace::write_set(tid, NT_ARM_SVE, set)
            }
            _ => ptrace::write_set(tid, NT_PRFPREG, &self.fpsimd),
        }
        .step(STEP)
    }
}
