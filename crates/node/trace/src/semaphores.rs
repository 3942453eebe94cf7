//! Handles a guest's faults on [semaphores that stay at home](afield_abi::semaphore).
//!
//! The thread stays in its signal-delivery stop until the deputy has executed the instruction. It does not count
//! as parked meanwhile, so neither a move nor a signal handler can come between the instruction's effect and the
//! new registers. The deputy never blocks in this request.

use std::io;

use afield_abi::semaphore::placeholder_handle;
use afield_guests::GuestThread;
use afield_guests::sys::signals::info;
use afield_link::control::CpuNeed;
use afield_linux::arch::{Registers, page_bytes};
use afield_linux::{Pid, proc, ptrace};

use crate::Supervisor;
use crate::cpu::CpuRequests;
use crate::tracees::{Operation, Resume, Tracees};

/// An instruction that has faulted on a semaphore's placeholder.
#[derive(Debug)]
pub struct SemaphoreAccess {
    pub tid: Pid,
    pub pid: Pid,
    /// The deputy's handle of the semaphore.
    pub handle: u64,
    pub address: u64,
    pub registers: Registers,
}

/// Returns the handle of the semaphore whose placeholder a thread has at `address`.
pub fn semaphore_at(tid: Pid, address: u64) -> Option<u64> {
    let start = address & !(page_bytes() - 1);
    let end = start.checked_add(page_bytes())?;
    placeholder_handle(&proc::link(&format!("{tid}/map_files/{start:x}-{end:x}")).ok()?)
}

/// Returns the semaphore's handle and the address if `siginfo` reports a fault on a placeholder.
pub(crate) fn fault(tid: Pid, siginfo: &[u8]) -> Option<(u64, u64)> {
    let field = |offset: usize| Some(i32::from_ne_bytes(*siginfo.get(offset..)?.first_chunk()?));
    if (field(info::SIGNAL)?, field(info::CODE)?) != (libc::SIGBUS, libc::BUS_ADRERR) {
        return None;
    }

    let address = u64::from_ne_bytes(*siginfo.get(info::ADDRESS..)?.first_chunk()?);
    Some((semaphore_at(tid, address)?, address))
}

/// Handles a thread's `SIGBUS`. Returns false if the caller must deliver it.
pub(crate) fn intercept_sigbus(
    tracees: &mut Tracees,
    supervisor: &dyn Supervisor,
    tid: Pid,
) -> io::Result<bool> {
    let found = fault(tid, &ptrace::signal_info(tid)?);
    let (Some((handle, address)), Some(thread)) = (found, tracees.thread_mut(tid)) else {
        return Ok(false);
    };

    let registers = ptrace::registers(tid)?;
    thread.operation = Some(Operation::Semaphore(registers.instruction_pointer()));
    supervisor.access_semaphore(SemaphoreAccess {
        tid,
        pid: thread.pid,
        handle,
        address,
        registers,
    });
    Ok(true)
}

/// Resumes a thread with the deputy's result. Without one, the guest has to repeat the instruction at home.
pub(crate) fn finish(
    tracees: &mut Tracees,
    requests: &mut CpuRequests,
    tid: Pid,
    registers: Option<&Registers>,
) -> io::Result<()> {
    let Some(thread) = tracees.thread_mut(tid) else {
        return Ok(());
    };
    // After another thread's `execve`, the id is no longer that of the faulting thread.
    let Some(Operation::Semaphore(instruction)) = thread.operation else {
        return Ok(());
    };
    thread.operation = None;
    let pid = thread.pid;

    if let Some(registers) = registers {
        ptrace::set_registers(tid, registers)?;
        tracees.resume(tid, Resume::Run(0));
    } else if !requests.retry_elsewhere(tracees, GuestThread { tid, pid }, instruction, CpuNeed::Semaphore) {
        tracees.resume(tid, Resume::Run(libc::SIGBUS));
    }
    Ok(())
}
