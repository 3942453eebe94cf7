//! Hides CPU features from a new program, for `afield run --portable`.

use std::io;

use afield_linux::arch::cpu::Features;
use afield_linux::arch::{page_bytes, portable};
use afield_linux::{Pid, memory, proc, ptrace};
use zerocopy::IntoBytes;

use super::cpu::own_features;
use super::state::NT_ARM_PAC_ENABLED_KEYS;
use crate::initial_stack::{GROWTH_BYTES_MAX, InitialStack};

const AT_HWCAP3: u64 = 29;
const AT_HWCAP4: u64 = 30;

/// Hides the features that its environment names from a tracee at its exec event. Unknown features are then hidden too.
///
/// # Errors
/// If the process has been killed, or runs 32-bit code.
pub fn hide_features(pid: Pid) -> io::Result<()> {
    let hidden = portable::requested(&proc::bytes(&format!("{pid}/environ"))?);
    if hidden.is_empty() {
        return Ok(());
    }

    // Programs sign their return addresses without asking whether the CPU can.
    let mut stack = InitialStack::read(pid)?;
    if (hidden & own_features()).has("paca") {
        ptrace::write_set(pid, NT_ARM_PAC_ENABLED_KEYS, &[0; 8])?;
    }

    let [first, second] = (own_features() - hidden).capabilities();
    for [key, value] in stack.auxiliary.as_chunks_mut::<2>().0 {
        match *key {
            libc::AT_HWCAP => *value &= first,
            libc::AT_HWCAP2 => *value &= second,
            AT_HWCAP3 | AT_HWCAP4 => *value = 0,
            _ => {}
        }
    }
    stack.write()
}

/// Returns the features that are known to be hidden from a program that has started on this machine. Its environment proves
/// nothing, because it may have started without a tracer.
pub(crate) fn hidden_features(tid: Pid) -> Features {
    announced(tid)
        .map(|features| own_features() - features)
        .unwrap_or_default()
}

/// Reads the features in the auxiliary vector on a program's stack. `/proc` has the original.
fn announced(tid: Pid) -> Option<Features> {
    let original = proc::bytes(&format!("{tid}/auxv")).ok()?;
    let original: Vec<u64> = original
        .as_chunks()
        .0
        .iter()
        .map(|word| u64::from_ne_bytes(*word))
        .collect();
    let value =
        |vector: &[u64], key: u64| Some(vector.as_chunks::<2>().0.iter().find(|pair| pair[0] == key)?[1]);

    // The vector lies below the random bytes, and below any strings that afield has added.
    let mut words = vec![0u64; GROWTH_BYTES_MAX / 8];
    let start = value(&original, libc::AT_RANDOM)?.checked_sub(GROWTH_BYTES_MAX as u64)? & !7;
    memory::read(tid, start, words.as_mut_bytes()).ok()?;

    let is_start =
        |near: &[u64]| matches!(*near, [libc::AT_HWCAP, _, libc::AT_PAGESZ, size] if size == page_bytes());
    let vector = &words[words.windows(4).rposition(is_start)?..];
    Some(Features::from_capabilities([
        vector[1],
        value(vector, libc::AT_HWCAP2)?,
    ]))
}
