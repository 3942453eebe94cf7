//! `flock` on directories, which the node's kernel would handle locally without asking the FUSE server.
//!
//! The kernel does forward directory ioctls, so the call is temporarily rewritten into an `ioctl`
//! ([`FLOCK_DIRECTORY`]).

use afield_abi::fuse::FLOCK_DIRECTORY;
use afield_guests::descriptors::is_directory;
use afield_guests::sys::ptrace::{self, Registers};
use tracing::debug;

use super::{PendingOperation, Resume, Tracer};

impl Tracer {
    /// Handles the seccomp stop of a guest's `flock`. If the file is a directory, rewrites the call into an
    /// `ioctl`, because the kernel does not pass directory locks to a FUSE server.
    pub(super) fn lock_call(&mut self, tid: i32, registers: Registers) {
        let known = [libc::LOCK_SH, libc::LOCK_EX, libc::LOCK_UN];
        let operation = registers.rsi as i32;
        if !known.contains(&(operation & !libc::LOCK_NB)) || !is_directory(tid, registers.rdi as u32) {
            return self.resume_or_park(tid, Resume::Run(0));
        }
        let control = Registers {
            orig_rax: libc::SYS_ioctl as u64,
            rsi: u64::from(FLOCK_DIRECTORY),
            rdx: registers.rsi & 0xffff_ffff,
            ..registers
        };
        match (ptrace::set_registers(tid, &control), self.threads.get_mut(&tid)) {
            (Ok(()), Some(thread)) => {
                thread.operation = Some(PendingOperation::Locking(Box::new(registers)));
                self.resume_or_park(tid, Resume::ToCallEnd);
            }
            (Err(error), _) => {
                debug!("registers of {tid}: {error}");
                self.resume_or_park(tid, Resume::Run(0));
            }
            (Ok(()), None) => {}
        }
    }

    /// Restores a guest thread's registers after an `flock` on a directory, which the node rewrote into an
    /// `ioctl`. Otherwise an interrupted call would restart as the `ioctl`.
    pub(super) fn lock_ended(&self, tid: i32, before: &Registers) {
        let restored = ptrace::registers(tid).and_then(|after| {
            let registers = Registers {
                orig_rax: before.orig_rax,
                rsi: before.rsi,
                rdx: before.rdx,
                ..after
            };
            ptrace::set_registers(tid, &registers)
        });
        if let Err(error) = restored {
            debug!("registers of {tid}: {error}");
        }
    }
}
