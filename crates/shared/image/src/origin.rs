//! Records, inside a moved process, the machine on which its program was executed.
//!
//! The record has to be inherited by `fork`, discarded by `execve` and independent of any daemon, so it lives
//! in the process's memory: in the *origin page*, directly below the vDSO that the program found at startup.
//! The first move turns that vDSO into ordinary memory and creates the page (see `restore::vdso`), which also
//! holds the [offsets of the CPU-time clocks](crate::cpu_clocks).

use afield_abi::arch::native::cpu::{Cpu, Features};
use afield_abi::arch::native::portable;
use serde::{Deserialize, Serialize};

use crate::arch::local_cpu;
use crate::image::{Image, PAGE_BYTES};
use crate::sys::memory::{self, Span};

/// Offset of the serialized `Origin` in the origin page. Migration adds that page just below a process's
/// original vDSO, to record where the program started.
///
/// The offset is not 0, because the vDSO reads the start of that page as kernel data and must find zeros.
pub(crate) const RECORD: u64 = 0xc00;
const RECORD_BYTES: usize = 0x100;
/// Offset of a spin loop in the origin page. Migration adds that page just below a process's original vDSO. A
/// thread spins there during a handover between two tracers, so that its program does not run untraced.
pub(crate) const SPIN: u64 = 0xd00;
/// Offset of the vDSO trampolines in the origin page. Migration adds that page just below a process's
/// original vDSO. The trampolines redirect calls from that vDSO to the current kernel's.
pub(crate) const TRAMPOLINES: u64 = 0xe00;

const MAGIC: &[u8] = b"afield origin 1\n";

/// The CPU and vDSO history of a migrated process. It records the CPU on which the program started and the
/// vDSO copies left by earlier moves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The CPU on which the process last called `execve`.
    pub cpu: Cpu,
    /// The features of the original CPU that were hidden from the program's libraries, to keep it portable.
    pub hidden: Features,
    /// Address of the page that stores this `Origin` inside the process. `None` until a move has created that
    /// page.
    pub(crate) page: Option<u64>,
    /// Address ranges of vDSO copies from intermediate machines, kept because a thread may still return into
    /// them.
    pub(crate) retired_vdsos: [Option<Span>; 4],
    /// Mask of the XSAVE components that the process was permitted to use on any machine that it has run on.
    pub(crate) permitted_components: u64,
}

impl Origin {
    /// Reads the record of the machine on which the process started its program. Returns `None` unless an
    /// earlier move stored one in the process's memory.
    pub fn recorded(tid: i32) -> Option<Self> {
        let mut auxiliary = std::fs::read(format!("/proc/{tid}/auxv")).ok()?;
        let page = u64::from_ne_bytes(*vdso_entry(&mut auxiliary)?).checked_sub(PAGE_BYTES)?;
        let mut record = [0; RECORD_BYTES];
        memory::read(tid, page + RECORD, &mut record).ok()?;
        let origin: Self = postcard::from_bytes(record.strip_prefix(MAGIC)?).ok()?;
        (origin.page == Some(page)).then_some(origin)
    }

    /// Describes the machine on which a process started its program: the one recorded by an earlier move, or
    /// else this one.
    pub fn of(tid: i32) -> Self {
        Self::recorded(tid).unwrap_or_else(|| Self {
            cpu: local_cpu(),
            hidden: portable::hidden(&std::fs::read(format!("/proc/{tid}/environ")).unwrap_or_default()),
            ..Self::default()
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Integers always serialize.
        postcard::to_extend(self, MAGIC.to_vec()).unwrap_or_default()
    }
}

/// Returns the bytes of an auxiliary vector that hold the vDSO's address (`AT_SYSINFO_EHDR`).
pub(crate) fn vdso_entry(auxiliary: &mut [u8]) -> Option<&mut [u8; 8]> {
    let mut entries = auxiliary.chunks_exact_mut(16);
    entries
        .find(|entry| entry.starts_with(&libc::AT_SYSINFO_EHDR.to_ne_bytes()))?
        .last_chunk_mut()
}

/// Removes from a process image the vDSO copies left by earlier moves, so that they do not accumulate. A copy
/// stays if a thread is running in it or will return to it from a signal handler.
pub(crate) fn drop_retired_vdso(image: &mut Image) {
    let current = image
        .threads
        .iter()
        .map(|thread| thread.registers.instruction_pointer());
    let addresses = current.chain(image.signal_frames.iter().map(|frame| frame.interrupted_at));
    let is_unused = |copy: &mut Span| {
        !addresses
            .clone()
            .any(|address| (copy.start..copy.end).contains(&address))
    };
    for copy in image
        .origin
        .retired_vdsos
        .iter_mut()
        .filter_map(|slot| slot.take_if(is_unused))
    {
        image.mappings.retain(|mapping| mapping.span != copy);
    }
}
