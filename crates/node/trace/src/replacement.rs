//! Replaces descriptors that a guest's system call is about to return. Injected calls obtain the replacement,
//! duplicate it over the original, and close the extra copy.
//!
//! * The pidfd from `CLONE_PIDFD` would become readable too early: the child cannot be reaped until its deputy
//!   has exited too. A `pidfd_open`, which is forwarded to home, obtains a pidfd for the deputy.
//! * `SECCOMP_IOCTL_NOTIF_ADDFD` refuses `O_PATH` descriptors. A guest that receives one with `SCM_RIGHTS` first
//!   gets a temporary socket, from which a `recvmsg` obtains the descriptor.

use std::io;

use afield_guests::sys::memory;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::Detour;
use afield_linux::{Pid, ptrace};
use zerocopy::IntoBytes;

use crate::buffers::{CONTROL_OFFSET, prepare_receive};
use crate::injection::{Injection, Purpose, Script};

/// Size of ancillary data with one descriptor.
const CONTROL_BYTES: u64 = 24;

/// The work that the node must do through ptrace after a guest receives descriptors with `SCM_RIGHTS`. Any
/// `O_PATH` descriptors must be installed this way, because seccomp cannot install them. If the guest
/// received a seekable file held at home, the node must also start intercepting `lseek`.
#[derive(Debug)]
pub struct Received {
    /// Descriptor numbers of temporary sockets, each to be replaced by the `O_PATH` descriptor queued in it.
    pub sockets: Vec<u32>,
    /// Whether the received `O_PATH` descriptors are to be close-on-exec.
    pub cloexec: bool,
    /// True if the guest received a descriptor for a seekable file that is open at home. The node must then
    /// intercept the guest's `lseek` calls.
    pub seekable: bool,
    /// True if it received a directory that [stays at home](crate::inherited).
    pub has_directory: bool,
}

impl Received {
    /// Returns true if the descriptors that a guest received with `SCM_RIGHTS` need no further setup.
    pub fn is_complete(&self) -> bool {
        self.sockets.is_empty() && !self.seekable && !self.has_directory
    }

    /// Prepares to replace the temporary sockets of a thread that is leaving its receive call.
    pub(crate) fn injection(self, tid: Pid) -> io::Result<Box<Injection>> {
        let script = Replacement {
            source: Source::Socket,
            targets: self.sockets,
            cloexec: self.cloexec,
            step: Step::Idle,
        };
        let detour = Detour::after_call(tid, ptrace::registers(tid)?);
        Ok(Injection::new(Purpose::Setup, detour.without_signals()?, script))
    }
}

/// Prepares to replace the pidfd for `child` that `clone` has stored at `address`.
pub(crate) fn replace_pidfd(detour: Detour, address: u64, child: Pid) -> io::Result<Box<Injection>> {
    let mut target = 0u32;
    memory::read(detour.tid, address, target.as_mut_bytes())?;

    let script = Replacement {
        source: Source::Deputy(child),
        targets: vec![target],
        cloexec: true,
        step: Step::Idle,
    };
    Ok(Injection::new(Purpose::Setup, detour.without_signals()?, script))
}

#[derive(Debug)]
struct Replacement {
    source: Source,
    /// The descriptors that have yet to be replaced.
    targets: Vec<u32>,
    cloexec: bool,
    step: Step,
}

#[derive(Debug, Clone, Copy)]
enum Source {
    Deputy(Pid),
    Socket,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Idle,
    Obtaining { target: u64 },
    Duplicating { copy: u64 },
}

impl Script for Replacement {
    fn next(&mut self, detour: &mut Detour, result: Option<i64>) -> io::Result<Option<Call>> {
        let message = detour
            .registers
            .below_stack((CONTROL_OFFSET + CONTROL_BYTES) as usize);

        match (std::mem::replace(&mut self.step, Step::Idle), result) {
            (Step::Obtaining { target }, Some(result @ 0..)) => {
                let copy = match self.source {
                    Source::Deputy(_) => Some(result as u64),
                    Source::Socket => received_descriptor(detour.tid, message)?,
                };
                if let Some(copy) = copy {
                    self.step = Step::Duplicating { copy };
                    let flags = if self.cloexec { libc::O_CLOEXEC } else { 0 };
                    return Ok(Some(Call::new(nr::DUP3, [copy, target, flags as u64])));
                }
            }
            // Close the copy even if `dup3` failed.
            (Step::Duplicating { copy }, _) => return Ok(Some(Call::new(nr::CLOSE, [copy]))),
            // If nothing was obtained (the descriptor table may be full), the original stays in place.
            _ => {}
        }

        let Some(target) = self.targets.pop().map(u64::from) else {
            return Ok(None);
        };
        self.step = Step::Obtaining { target };
        Ok(Some(match self.source {
            Source::Deputy(child) => Call::new(nr::PIDFD_OPEN, [child.into()]),
            Source::Socket => {
                prepare_receive(detour.tid, message, CONTROL_BYTES)?;
                let flags = libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC;
                Call::new(nr::RECVMSG, [target, message, flags as u64])
            }
        }))
    }
}

/// Returns the descriptor that `recvmsg` has received with the `struct msghdr` at `message`.
fn received_descriptor(tid: Pid, message: u64) -> io::Result<Option<u64>> {
    let (mut length, mut number) = (0u64, 0u32);
    memory::read(tid, message + 40, length.as_mut_bytes())?;
    memory::read(tid, message + CONTROL_OFFSET + 16, number.as_mut_bytes())?;

    // `msg_controllen` must cover a `struct cmsghdr` with one descriptor.
    Ok((length >= 20).then_some(number.into()))
}
