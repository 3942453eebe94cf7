//! `signalfd` support. The node queues signals from home with a placeholder siginfo. When a guest reads a
//! signalfd, the node uses ptrace to substitute the real siginfo.
//!
//! Reads are not normally intercepted. A process that creates a signalfd therefore gets an additional seccomp
//! filter for them. Only that process and its descendants bear the cost.

use std::io;
use std::ops::Range;

use afield_abi::siginfo::{from_signalfd, to_signalfd};
use afield_guests::sys::memory;
use afield_guests::sys::signals::INFO_BYTES;
use afield_linux::arch::{Call, Registers, nr};
use afield_linux::proc::FileClass;
use afield_linux::{Pid, ptrace};

use crate::buffers::read_iovecs;
use crate::filters::Watch;
use crate::siginfo::SignalInfos;
use crate::tracees::Operation;

/// Maximum number of signals in one signalfd read for which the node corrects the siginfo. An unprivileged
/// user never has more signals pending.
const SIGNALS_MAX: usize = 1 << 16;

/// Makes a thread install the filter for reads in place of its `signalfd` call, which it repeats afterwards.
pub(crate) fn install_filter(tid: Pid, registers: Registers) -> io::Result<Operation> {
    let call = Watch::Reads.prepare(tid, |bytes| registers.below_stack(bytes))?;
    ptrace::set_registers(tid, &registers.with_call(call))?;
    Ok(Operation::Installing(Box::new(registers)))
}

/// Handles the seccomp stop of a read. If it reads a signalfd, arranges a stop at syscall exit.
pub(crate) fn read_call(tid: Pid, call: Call) -> Option<Operation> {
    FileClass::of_descriptor(tid, call.arguments[0] as u32)
        .is_ok_and(|class| class == FileClass::Signalfd)
        .then_some(Operation::SignalRead(call))
}

/// Rewrites the data returned by a signalfd read, so that signals relayed from home show their original
/// siginfos.
pub(crate) fn read_ended(siginfos: &SignalInfos, tid: Pid, pid: Pid, call: Call) -> io::Result<()> {
    let count = ptrace::registers(tid)?.result().max(0) as usize / INFO_BYTES;
    if count == 0 || count > SIGNALS_MAX {
        return Ok(());
    }

    let mut bytes = vec![0; count * INFO_BYTES];
    let pieces = pieces_of(tid, call, bytes.len())?;
    for (address, range) in pieces.clone() {
        memory::read(tid, address, &mut bytes[range])?;
    }

    if replace_placeholders(siginfos, pid, &mut bytes) {
        for (address, range) in pieces {
            memory::write(tid, address, &bytes[range])?;
        }
    }
    Ok(())
}

/// Returns the guest buffers that a read of `total` bytes has filled, each with its range of the data.
fn pieces_of(tid: Pid, call: Call, total: usize) -> io::Result<Vec<(u64, Range<usize>)>> {
    let [_, address, count, ..] = call.arguments;
    if matches!(call.number, nr::READ | nr::PREAD64) {
        return Ok(vec![(address, 0..total)]);
    }

    let (mut pieces, mut done) = (Vec::new(), 0);
    for [address, length] in read_iovecs(tid, address, count)? {
        let length = (total - done).min(length as usize);
        pieces.push((address, done..done + length));
        done += length;
    }

    // Another thread may have modified the iovec array.
    if done < total {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(pieces)
}

/// In data read from a signalfd, restores the original siginfo of each signal that was relayed from home.
/// Returns true if there were any.
fn replace_placeholders(siginfos: &SignalInfos, pid: Pid, bytes: &mut [u8]) -> bool {
    let mut changed = false;
    for entry in bytes.as_chunks_mut::<INFO_BYTES>().0 {
        if let Some(original) = siginfos.take(pid, &from_signalfd(entry)) {
            *entry = to_signalfd(&original);
            changed = true;
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(words: &[(usize, i32)]) -> [u8; INFO_BYTES] {
        let mut bytes = [0; INFO_BYTES];
        for &(at, value) in words {
            bytes[at..at + 4].copy_from_slice(&value.to_ne_bytes());
        }
        bytes
    }

    #[test]
    fn markers_are_found_in_read_data() {
        let siginfos = SignalInfos::default();
        let original = with(&[(0, libc::SIGCHLD), (8, libc::CLD_KILLED), (16, 4711), (24, 9)]);
        let value = siginfos.store(Pid::new(7), libc::SIGCHLD, &original);
        let own = with(&[(0, 40), (8, libc::SI_QUEUE), (12, 4712), (44, 9), (48, 9)]);
        let mut mark = with(&[(0, libc::SIGCHLD), (8, libc::SI_QUEUE)]);
        mark[48..56].copy_from_slice(&value.to_ne_bytes());
        let mut bytes = [own, mark].concat();
        assert!(replace_placeholders(&siginfos, Pid::new(7), &mut bytes));
        assert_eq!(bytes, [own, to_signalfd(&original)].concat());
        assert!(!replace_placeholders(&siginfos, Pid::new(7), &mut bytes));
    }
}
