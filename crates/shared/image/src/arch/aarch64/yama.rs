//! Reads and sets the registers of a process through its [ancestor](crate::yama), at an interrupt stop.
//!
//! The kernel has already rewound an interrupted call, which then needs no attention. The exceptions are a timed wait, which must
//! continue as `restart_syscall`, and a call that has failed with `EINTR` or been cut short.

use std::io;
use std::mem::offset_of;

use afield_linux::Errno;
use afield_linux::arch::{CALL_BYTES, CALL_INSTRUCTION, RESTART_BLOCK, Registers, nr};
use afield_linux::memory;
use afield_linux::proc::Status;
use zerocopy::IntoBytes;

use super::state::{NT_ARM_SSVE, NT_ARM_SVE, VectorHeader, if_supported};
use crate::waits::is_waiting;
use crate::yama::{BUFFER_BYTES, Delegate};

const NT_PRSTATUS: u64 = 1;
const PTRACE_SYSEMU: libc::c_uint = 31;
const GENERAL_BYTES: usize = offset_of!(Registers, first_argument);
const IOVEC_BYTES: u64 = 16;

impl Delegate {
    /// Transfers a register set, and returns its contents.
    fn transfer(&mut self, request: libc::c_uint, kind: u64, set: &[u8]) -> io::Result<Vec<u8>> {
        let (tid, data) = (self.thread.tid, self.page + IOVEC_BYTES);
        memory::write(
            tid,
            self.page,
            &[[data, set.len() as u64].as_bytes(), set].concat(),
        )?;
        self.request(request, kind, self.page)?;

        let mut contents = vec![0; set.len().min(memory::read_word(tid, self.page + 8)? as usize)];
        memory::read(tid, data, &mut contents).map(|()| contents)
    }

    fn raw_registers(&mut self) -> io::Result<Registers> {
        let set = self.transfer(libc::PTRACE_GETREGSET, NT_PRSTATUS, &[0; GENERAL_BYTES])?;
        if set.len() != GENERAL_BYTES {
            return Err(io::Error::other(crate::Refusal::NotNative));
        }

        let mut raw = Registers::default().after_call(0);
        raw.as_mut_bytes()[..GENERAL_BYTES].copy_from_slice(&set);
        Ok(raw)
    }

    fn has_call_at(&mut self, address: u64) -> bool {
        self.peek(address & !7)
            .is_ok_and(|word| (word >> (address % 8 * 8)) as u32 == CALL_INSTRUCTION)
    }

    /// `was_asleep` says whether the descendant was blocked just before its interrupt.
    pub(crate) fn registers(&mut self, was_asleep: bool) -> io::Result<Registers> {
        let raw = self.raw_registers()?;
        let in_call = Registers {
            number: raw.next_call() as i32,
            first_argument: raw.x[0],
            ..raw
        };

        let may_wait = matches!(
            raw.next_call(),
            nr::NANOSLEEP | nr::CLOCK_NANOSLEEP | nr::FUTEX | nr::RESTART_SYSCALL
        );
        if may_wait && self.has_call_at(raw.pc) && self.next_number(&raw)? == nr::RESTART_SYSCALL {
            return Ok(in_call.with_result(RESTART_BLOCK).at(raw.pc + CALL_BYTES));
        }

        // After a handler's return, the kernel would report the argument of `rt_sigreturn`.
        if (raw.result() == Errno::EINTR.negated() || raw.result() > 0)
            && self.has_call_at(raw.call_instruction())
            && (was_asleep || Status::of(self.descendant)?.mask("SigCgt") == Some(0))
        {
            return Ok(Registers {
                first_argument: self.first_argument()?,
                ..in_call
            });
        }
        Ok(raw)
    }

    /// Returns the call that the descendant makes at its `svc`, without executing it.
    fn next_number(&mut self, raw: &Registers) -> io::Result<u32> {
        let blocked: u64 = self.get(libc::PTRACE_GETSIGMASK)?;
        self.set(libc::PTRACE_SETSIGMASK, &u64::MAX)?;
        self.pass_call_stops(PTRACE_SYSEMU, 1)?;

        let number = self.raw_registers()?.next_call();
        self.set_registers(&raw.before(number))?;
        self.set(libc::PTRACE_SETSIGMASK, &blocked).map(|()| number)
    }

    /// Returns `orig_x0`, which the kernel reports at any stop whose siginfo is that of a seccomp stop.
    fn first_argument(&mut self) -> io::Result<u64> {
        let info: [i32; 32] = self.get(libc::PTRACE_GETSIGINFO)?;
        let mut seccomp = [0; 32];
        (seccomp[0], seccomp[2]) = (libc::SIGTRAP, libc::PTRACE_EVENT_SECCOMP << 8 | libc::SIGTRAP);

        self.set(libc::PTRACE_SETSIGINFO, &seccomp)?;
        let [.., argument]: [u64; 5] = self.get(libc::PTRACE_GET_SYSCALL_INFO)?;
        self.set(libc::PTRACE_SETSIGINFO, &info).map(|()| argument)
    }

    pub(crate) fn set_registers(&mut self, registers: &Registers) -> io::Result<()> {
        let raw = match is_waiting(registers) {
            true => registers.before_call().before(nr::RESTART_SYSCALL),
            false => *registers,
        };
        self.transfer(
            libc::PTRACE_SETREGSET,
            NT_PRSTATUS,
            &raw.as_bytes()[..GENERAL_BYTES],
        )
        .map(drop)
    }

    /// Preserves the SVE registers, which any call in `work` truncates.
    pub(crate) fn keeping_vectors(
        &mut self,
        work: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        let empty = vec![0; (BUFFER_BYTES - IOVEC_BYTES) as usize];
        for kind in [NT_ARM_SSVE, NT_ARM_SVE] {
            let set = if_supported(self.transfer(libc::PTRACE_GETREGSET, kind, &empty))?.unwrap_or_default();
            if VectorHeader::of(&set).is_live() {
                let result = work(self);
                return self.transfer(libc::PTRACE_SETREGSET, kind, &set).and(result);
            }
        }
        work(self)
    }
}
