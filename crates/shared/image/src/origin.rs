//! Records the machine on which a migrated process last called `execve`.
//!
//! The record must be inherited by `fork`, discarded by `execve` and independent of any daemon. So it is
//! stored in a page of the process's own memory, called the *origin page*. That page also holds the [offsets
//! of the CPU-time clocks](crate::cpu_clocks).
//!
//! The first move creates the page directly below the program's original vDSO, and turns that vDSO into
//! ordinary memory (see `restore::vdso`).

use afield_linux::Pid;
use afield_linux::arch::cpu::{Cpu, Features};
use afield_linux::arch::page_bytes;
use afield_linux::memory::{self, Span};
use serde::{Deserialize, Serialize};

use crate::arch::{hidden_features, local_cpu};
use crate::image::Image;

/// Offset of the serialized `Origin` within its page in a migrated process. The `Origin` describes the
/// machine on which the program started.
///
/// The page lies directly below the program's original vDSO. The start of the page must stay zero, because
/// that vDSO reads it as kernel data.
pub(crate) const RECORD: u64 = 0xc00;
const RECORD_BYTES: usize = 0x100;
/// Offset of a spin loop in the page that migration adds to a process. A thread runs this loop while passing
/// from one tracer to another, so that its program never runs untraced. The page lies directly below the
/// program's original vDSO.
pub(crate) const SPIN: u64 = 0xd00;
/// Offset of the vDSO trampolines within their page. A migrated program still calls its original vDSO, and
/// the trampolines redirect those calls to the current kernel. Their page lies directly below the original
/// vDSO.
pub(crate) const TRAMPOLINES: u64 = 0xe00;

const MAGIC: &[u8] = b"afield origin 1\n";

/// Facts about a process's earlier machines that must survive migration. They include the CPU on which the
/// program started, and the addresses of vDSO copies left by earlier migrations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The CPU on which the process last called `execve`.
    pub cpu: Cpu,
    /// The CPU features that afield hid from the program's libraries at startup. Hiding them lets the process
    /// migrate to CPUs that lack them.
    pub hidden: Features,
    /// The address of the page that stores this `Origin` inside the process. `None` until a migration has
    /// created that page.
    pub(crate) page: Option<u64>,
    /// Address ranges of vDSO copies left by the process's second and later moves. They stay mapped because a
    /// thread may still return into them.
    pub(crate) retired_vdsos: [Option<Span>; 4],
    /// Mask of the optional registers that the process has permission to use. It includes permissions granted
    /// on earlier machines.
    pub(crate) permitted_components: u64,
}

impl Origin {
    /// Reads a migrated process's record of the machine on which its program started. The first move stores
    /// that record in the process's memory. Returns `None` if there is no record.
    pub fn recorded(tid: Pid) -> Option<Self> {
        let mut auxiliary = std::fs::read(format!("/proc/{tid}/auxv")).ok()?;
        let page = u64::from_ne_bytes(*vdso_entry(&mut auxiliary)?).checked_sub(page_bytes())?;
        let mut record = [0; RECORD_BYTES];
        memory::read(tid, page + RECORD, &mut record).ok()?;
        let origin: Self = postcard::from_bytes(record.strip_prefix(MAGIC)?).ok()?;
        (origin.page == Some(page)).then_some(origin)
    }

    /// Describes the machine on which a process last called `execve`. If no migration has left a record in
    /// the process, that is the local machine.
    pub fn of(tid: Pid) -> Self {
        Self::recorded(tid).unwrap_or_else(|| Self {
            cpu: local_cpu(),
            hidden: hidden_features(tid),
            ..Self::default()
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Integers always serialize.
        postcard::to_vec(self)
            .map(|body| [MAGIC, &body].concat())
            .unwrap_or_default()
    }
}

/// Returns the bytes of an auxiliary vector that hold the vDSO's address (`AT_SYSINFO_EHDR`).
pub(crate) fn vdso_entry(auxiliary: &mut [u8]) -> Option<&mut [u8; 8]> {
    let mut entries = auxiliary.as_chunks_mut::<16>().0.iter_mut();
    entries
        .find(|entry| entry.starts_with(&libc::AT_SYSINFO_EHDR.to_ne_bytes()))?
        .last_chunk_mut()
}

/// Removes from a process image the vDSO copies left by earlier moves, so that they do not accumulate. A copy
/// stays if a thread is running in it or will return to it from a signal handler.
pub(crate) fn drop_retired_vdso(image: &mut Image, return_addresses: &[u64]) {
    let current = image
        .threads
        .iter()
        .map(|thread| thread.registers.instruction_pointer());
    let addresses = current.chain(return_addresses.iter().copied());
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
