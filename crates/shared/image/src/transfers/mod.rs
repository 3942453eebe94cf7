//! Completes transfers that a ptrace stop has cut short.
//!
//! A blocking write that has already transferred data returns early when its thread is stopped. So does a receive with
//! `MSG_WAITALL`, and a large read of zeros or random bytes. Natively only a signal has that effect, so many programs ignore the count.
//! `sendfile`, `splice` and the calls for several messages are left alone, because they also return early for other reasons.
//!
//! # Differences from Linux
//!
//! The kernel wakes a traced thread even for an ignored signal. If another thread takes that signal first, no stop shows that the call was cut short.
//!
//! A move can cut short `MSG_WAITALL` with a peek or ancillary data, and a blocked write if the process may not map
//! code. A freeze at home or in a contained job cuts a blocked write if the process has its own seccomp filter. A
//! contained write is also cut if its process is being debugged, or the session holds it at the thaw for longer than
//! init waits (`STOP_TIME_MAX` in `afield_contain`). The end of a contained job's first process can cut short the others'
//! `MSG_WAITALL` on an inherited socket. `pthread_cancel` runs no C++ destructors during a write that has been continued.

pub(crate) mod continuation;

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use afield_linux::arch::{Registers, nr, page_bytes};
use afield_linux::inject::{Injection, ReadMemory};
use afield_linux::proc::{self, FdInfo};
use afield_linux::{Pid, memory, ptrace};
use zerocopy::IntoBytes;

use crate::arch::ExtendedState;
use crate::error::{Error, Step};
use crate::procfs;

const STEP: &str = "continuing an interrupted transfer";

/// A kind of call that a stop can cut short, with its flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    /// A write to a pipe, socket or terminal.
    Write,
    Send(u64),
    /// This counts only on a stream socket.
    Receive(u64),
    /// A read of `/dev/zero` or `/dev/urandom`.
    Read,
    Random(u64),
}

/// The part of a call that is still to be transferred.
#[derive(Debug)]
pub struct Remainder {
    pub transfer: Transfer,
    pub descriptor: u32,
    /// The remaining buffers, as address and length.
    pub buffers: VecDeque<[u64; 2]>,
}

impl Remainder {
    /// Returns what a stop has cut from the call that ended with `registers`, if anything. `is_stream` says whether a
    /// descriptor is a pipe, socket or terminal.
    pub fn of(
        tid: Pid,
        registers: &Registers,
        read: ReadMemory,
        is_stream: impl FnOnce(u32) -> io::Result<bool>,
    ) -> io::Result<Option<Self>> {
        let (Some(call), done @ 1.., true) = (registers.call(), registers.result(), registers.is_native())
        else {
            return Ok(None);
        };
        let [first, second, third, fourth, _, sixth] = call.arguments;
        let single = || vec![[second, third]];
        let iovecs = |address, count: u64| {
            let mut iovecs = vec![[0; 2]; count.min(libc::UIO_MAXIOV as u64) as usize];
            read(tid, address, iovecs.as_mut_bytes()).map(|()| iovecs)
        };
        let wants_all = |flags| {
            flags as i32 & (libc::MSG_WAITALL | libc::MSG_PEEK | libc::MSG_OOB | libc::MSG_ERRQUEUE)
                == libc::MSG_WAITALL
        };

        let (transfer, buffers) = match call.number {
            nr::WRITE => (Transfer::Write, single()),
            nr::WRITEV => (Transfer::Write, iovecs(second, third)?),
            nr::PWRITEV2 if fourth == u64::MAX && sixth as u32 == 0 => {
                (Transfer::Write, iovecs(second, third)?)
            }
            nr::READ | nr::PREAD64 => (Transfer::Read, single()),
            nr::READV => (Transfer::Read, iovecs(second, third)?),
            nr::GETRANDOM => (Transfer::Random(third), vec![[first, second]]),
            nr::SENDTO => (Transfer::Send(fourth), single()),
            nr::RECVFROM if wants_all(fourth) => (Transfer::Receive(fourth), single()),
            nr::SENDMSG | nr::RECVMSG => {
                let mut header = [0u64; 5];
                read(tid, second, header.as_mut_bytes())?;
                let [_, _, address, count, control] = header;
                match call.number {
                    nr::SENDMSG => (Transfer::Send(third), iovecs(address, count)?),
                    // Ancillary data ends a receive natively too.
                    _ if wants_all(third) && control == 0 => {
                        (Transfer::Receive(third), iovecs(address, count)?)
                    }
                    _ => return Ok(None),
                }
            }
            _ => return Ok(None),
        };

        let mut rest = Self::new(transfer, first as u32, buffers);
        rest.skip(done as u64);
        Ok((!rest.buffers.is_empty() && rest.is_due(tid, is_stream)?).then_some(rest))
    }

    fn new(transfer: Transfer, descriptor: u32, mut buffers: Vec<[u64; 2]>) -> Self {
        // No call transfers more than the kernel's `MAX_RW_COUNT`.
        let mut room = i32::MAX as u64 & !(page_bytes() - 1);
        for [_, length] in &mut buffers {
            *length = room.min(*length);
            room -= *length;
        }

        let (transfer, descriptor) = match transfer {
            // A call that returns a partial count raises no `SIGPIPE`, and has already connected.
            Transfer::Send(flags) => (
                Transfer::Send(flags & !(libc::MSG_FASTOPEN as u64) | libc::MSG_NOSIGNAL as u64),
                descriptor,
            ),
            Transfer::Random(_) => (transfer, u32::MAX),
            _ => (transfer, descriptor),
        };
        Self {
            transfer,
            descriptor,
            buffers: buffers.into(),
        }
    }

    /// Returns whether the call would have gone on without the stop.
    fn is_due(&self, tid: Pid, is_stream: impl FnOnce(u32) -> io::Result<bool>) -> io::Result<bool> {
        let blocks = || {
            Ok(is_stream(self.descriptor)?
                && FdInfo::of(tid, self.descriptor)?.flags() & libc::O_NONBLOCK as u32 == 0)
        };

        // Another thread may have closed the descriptor.
        proc::empty_if_gone(match self.transfer {
            Transfer::Random(_) => Ok(true),
            Transfer::Read => link(tid, self.descriptor)
                .map(|link| matches!(&link[..], b"/dev/zero" | b"/dev/urandom" | b"/dev/random")),
            Transfer::Send(flags) | Transfer::Receive(flags) if flags & libc::MSG_DONTWAIT as u64 != 0 => {
                Ok(false)
            }
            _ => blocks(),
        })
    }

    /// Removes the first `count` bytes.
    pub fn skip(&mut self, mut count: u64) {
        while let Some([address, length]) = self.buffers.pop_front() {
            if count < length {
                return self
                    .buffers
                    .push_front([address.wrapping_add(count), length - count]);
            }
            count -= length;
        }
    }

    /// Like [`Self::of`], for a process without a permanent tracer.
    pub(crate) fn of_native(tid: Pid, registers: &Registers) -> io::Result<Option<Self>> {
        Self::of(tid, registers, memory::read, |number| {
            let file = std::fs::metadata(format!("/proc/{tid}/fd/{number}"))?;
            let kind = file.file_type();
            // Serial drivers have other numbers, and a contained job's inherited descriptors have no name.
            let is_terminal = kind.is_char_device()
                && (matches!(rustix::fs::major(file.rdev()), 4 | 5 | 136..=143)
                    || link(tid, number)?.starts_with(b"/dev/tty"));
            Ok(kind.is_fifo() || kind.is_socket() || is_terminal)
        })
    }
}

fn link(tid: Pid, number: u32) -> io::Result<Vec<u8>> {
    proc::link(&format!("{tid}/fd/{number}"))
}

/// Makes a stopped thread at home or in a contained job complete the transfer that the stop has cut short, if any. `first` is its process's main thread, if
/// that is stopped too, or else any stopped one.
pub(crate) fn complete_native(first: Pid, tid: Pid, injection: Injection) -> Result<(), Error> {
    let registers = ptrace::registers(tid).step(STEP)?;
    let Some(rest) = Remainder::of_native(tid, &registers).step(STEP)? else {
        return Ok(());
    };

    if !procfs::has_only_known_filters(tid)? {
        return Err(io::Error::other("its seccomp filter may forbid that")).step(STEP);
    }
    // This fails for the kinds of state that a continuation could damage.
    ExtendedState::read(tid)?;
    rest.leave_to_thread(first, tid, injection)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transferred_bytes_are_skipped() {
        let mut rest = Remainder::new(Transfer::Write, 1, vec![[1000, 10], [2000, 0], [3000, 5]]);
        rest.skip(4);
        assert_eq!(rest.buffers, [[1004, 6], [2000, 0], [3000, 5]]);
        rest.skip(6);
        assert_eq!(rest.buffers, [[3000, 5]]);
        rest.skip(5);
        assert!(rest.buffers.is_empty());
    }

    #[test]
    fn a_call_ends_at_the_kernels_limit() {
        let mut rest = Remainder::new(Transfer::Write, 1, vec![[0, 1 << 30], [0, u64::MAX], [0, 1]]);
        rest.skip((1 << 31) - page_bytes());
        assert!(rest.buffers.is_empty());
    }
}
