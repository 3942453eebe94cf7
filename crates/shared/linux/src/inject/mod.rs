//! Makes a ptrace-stopped thread execute system calls that its program did not ask for.
//!
//! A [`Detour`] never waits: the tracer's event loop resumes the thread and reports its stops. An [`Injector`]
//! waits for each call, and can run many with one stop.

mod detour;
mod injector;
mod rescue;
mod screen;

use std::io;

use zerocopy::IntoBytes;

use crate::arch::{self, Registers};
use crate::proc::Maps;
use crate::{Pid, memory, ptrace};
pub use detour::Detour;
pub use injector::{ALL_BUT_TRAP, Caller, Injector, defer_stops, defers_stops};
pub use rescue::{Injection, RescueArea};
pub use screen::screen_calls;

/// Maximum number of vDSO bytes searched for a `syscall` instruction.
const VDSO_BYTES_MAX: u64 = 64 << 10;

/// Maximum number of pending signals searched for a synchronous one.
const SIGNALS_MAX: usize = 1 << 16;

/// The signals that an instruction can raise.
const SYNCHRONOUS: [i32; 6] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGILL,
    libc::SIGTRAP,
    libc::SIGFPE,
    libc::SIGSYS,
];

/// A failure to inject a system call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("thread {tid} has ended (wait status {status:#x})")]
    Ended { tid: Pid, status: i32 },
    #[error("thread {tid} stopped with signal {signal} during an injected system call")]
    Signalled { tid: Pid, signal: i32 },
    #[error("it has no vDSO")]
    NoVdso,
    /// A system call of the tracer or the tracee failed. `step` describes what was being done.
    #[error("{step}: {source}")]
    Kernel { step: String, source: io::Error },
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

/// Adds the name of the step that failed to an I/O error.
trait Step<T> {
    fn step(self, step: &str) -> Result<T, Error>;
}

impl<T> Step<T> for io::Result<T> {
    fn step(self, step: &str) -> Result<T, Error> {
        self.map_err(|source| Error::Kernel {
            step: step.to_owned(),
            source,
        })
    }
}

/// Converts a raw system call result into a `Result`.
pub fn succeeded(result: i64) -> io::Result<u64> {
    match result {
        -4095..=-1 => Err(io::Error::from_raw_os_error(-result as i32)),
        result => Ok(result as u64),
    }
}

/// Waits for a thread's next stop and returns its wait status. Fails if the thread exits instead.
pub fn wait_for_stop(tid: Pid) -> Result<i32, Error> {
    let status = ptrace::wait(tid).step("waiting for a thread")?;
    if status >> 16 == libc::PTRACE_EVENT_SECCOMP {
        screen::check(tid).step("checking a call")?;
    }

    match libc::WIFSTOPPED(status) {
        true => Ok(status),
        false => Err(Error::Ended { tid, status }),
    }
}

/// Returns whether a trap would make a thread lose a pending signal. The trap merges with a pending `SIGTRAP`, and
/// makes the kernel deliver any earlier synchronous signal first, even a blocked one.
pub fn would_trap_lose_signal(tid: Pid) -> bool {
    let queues = [false, true].into_iter();
    let mut signals = queues
        .flat_map(|of_process| ptrace::pending(tid, of_process, SIGNALS_MAX))
        .flatten();
    signals.any(|info| {
        let number = info.first_chunk().copied().map(i32::from_ne_bytes);
        number.is_some_and(|number| SYNCHRONOUS.contains(&number))
    })
}

/// Returns the address of a `syscall` instruction in a process's vDSO.
pub fn call_instruction(tid: Pid) -> Result<u64, Error> {
    let maps = Maps::of(tid).step("the vDSO's address")?;
    let vdso = maps.vdso().ok_or(Error::NoVdso)?;

    let mut code = vec![0; vdso.end.saturating_sub(vdso.start).min(VDSO_BYTES_MAX) as usize];
    memory::read(tid, vdso.start, &mut code).step("reading the vDSO")?;

    let offset = arch::find_call_instruction(&code).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound));
    Ok(vdso.start + offset.step("a system call in the vDSO")? as u64)
}

/// A function like [`memory::read`]. A tracer may need other credentials to fault in a tracee's mapped files.
pub type ReadMemory = fn(Pid, u64, &mut [u8]) -> io::Result<()>;

/// Redirects a thread that is stopped inside a restartable sequence (rseq) to the abort handler.
///
/// Call this before injecting a system call. Injection moves the instruction pointer out of the sequence, so
/// the kernel would not abort the sequence itself.
pub fn abort_rseq(tid: Pid, registers: &mut Registers, read: ReadMemory) -> io::Result<()> {
    let Some(area) = ptrace::rseq_area(tid)? else {
        return Ok(());
    };
    let mut address = 0u64;
    read(tid, area.address + 8, address.as_mut_bytes())?;
    if address == 0 {
        return Ok(());
    }

    // `struct rseq_cs`.
    let mut sequence = [0u64; 4];
    read(tid, address, sequence.as_mut_bytes())?;
    let [_, start, length, abort] = sequence;
    if registers.instruction_pointer().wrapping_sub(start) < length {
        *registers = registers.at(abort);
        // The tracer may die at any time, so the thread must leave the sequence before the kernel forgets it.
        ptrace::set_registers(tid, registers)?;
    }

    memory::write(tid, area.address + 8, &[0; 8])
}
