//! Injects an `execve` into a stopped process, which keeps its pid, parent, terminal, descriptors and
//! children.

use std::time::Duration;

use afield_linux::arch::{Call, nr, page_bytes};
use afield_linux::inject::{self, Caller, Injector, succeeded};
use afield_linux::ptrace::{self, Resume, SIGNAL_INFO_BYTES, log_failure};
use afield_linux::{Pid, memory};
use zerocopy::IntoBytes;

use crate::credentials::Credentials;
use crate::error::{Error, Step};
use crate::image::{Image, SIGNALS_MAX, Signal, ThreadId};
use crate::restore::leave_exec;

/// The arguments of an `execve`.
#[derive(Debug, Clone, Default)]
pub struct ExecArguments {
    /// Path of the executable.
    pub path: Vec<u8>,
    /// Command-line arguments, including `argv[0]`.
    pub arguments: Vec<Vec<u8>>,
    /// Environment entries of the form `NAME=value`.
    pub environment: Vec<Vec<u8>>,
}

/// Bytes reserved in the tracee, after the `execve` arguments, for the output of an injected call.
const RESULT_BYTES: u64 = 8;

/// Polling interval while waiting for threads to exit.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Makes a ptrace-stopped process execute `program`. `image` is a snapshot taken during the current stop.
/// Returns the signals that have arrived since the snapshot.
///
/// The process keeps its credentials and its main thread's signal mask. Descriptors in `kept` stay open even
/// if they were close-on-exec. The process is left stopped at its exec event; detaching lets it run.
///
/// # Errors
/// A failure up to and including `execve` leaves the process unchanged. After a later one, it is unusable.
pub fn replace(
    threads: &[ThreadId],
    image: &Image,
    kept: &[i32],
    program: &ExecArguments,
) -> Result<Vec<Signal>, Error> {
    let callers: Vec<Caller> = threads
        .iter()
        .map(|thread| Caller::prepare(thread.outer))
        .collect::<Result<_, _>>()?;
    let leader = *callers.first().ok_or(Error::Malformed("no thread"))?;
    let mut injector = Injector::new(leader.tid)?;

    let (place, length, arguments) = place_arguments(&mut injector, &leader, program)?;
    let result = prepare_exec(&mut injector, &callers, &leader, kept).and_then(|()| {
        let credentials = Credentials::read(&mut injector, &leader, place + length - RESULT_BYTES)?;
        execute(&mut injector, &callers, &leader, arguments)?;
        Ok(credentials)
    });
    if result.is_err() {
        let undone = undo_prepare_exec(&mut injector, &callers, image, kept);
        let unmap = Call::new(nr::MUNMAP, [place, length]);
        let unmapped = injector.call_checked(&leader, "unmapping arguments", unmap);
        for (caller, thread) in callers.iter().zip(&image.threads) {
            ptrace::set_registers(caller.tid, &thread.registers).step("registers")?;
            ptrace::set_blocked(caller.tid, thread.blocked).step("blocked signals")?;
        }
        undone?;
        unmapped?;
    }

    clear_signals_and_timers(leader.tid, image, &result?)
}

/// Copies a program's path, arguments and environment into the tracee. Returns the address and length of the
/// new mapping, and the `execve` arguments.
fn place_arguments(
    injector: &mut Injector,
    leader: &Caller,
    program: &ExecArguments,
) -> Result<(u64, u64, [u64; 3]), Error> {
    let strings = || {
        [&program.path]
            .into_iter()
            .chain(&program.arguments)
            .chain(&program.environment)
    };
    let pointers = program.arguments.len() + program.environment.len() + 2;
    let text: usize = strings().map(|string| string.len() + 1).sum();
    let length = ((pointers * 8 + text) as u64 + RESULT_BYTES).next_multiple_of(page_bytes());
    let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
    let call = Call::new(nr::MMAP, [0, length, access, kind, u64::MAX, 0]);
    let place = injector.call_checked(leader, "memory for arguments", call)?;

    let mut at = place + (pointers * 8) as u64;
    let (mut table, mut bytes) = (Vec::with_capacity(pointers * 8), Vec::with_capacity(text));
    for (index, string) in strings().enumerate() {
        if index == 1 + program.arguments.len() {
            table.extend_from_slice(&0u64.to_ne_bytes());
        }
        if index > 0 {
            table.extend_from_slice(&at.to_ne_bytes());
        }
        bytes.extend_from_slice(string);
        bytes.push(0);
        at += string.len() as u64 + 1;
    }
    table.resize(pointers * 8, 0);
    table.extend_from_slice(&bytes);
    memory::write(leader.tid, place, &table).step("writing arguments")?;
    let environment = place + (program.arguments.len() as u64 + 1) * 8;
    Ok((place, length, [place + (pointers * 8) as u64, place, environment]))
}

/// Prepares a stopped process for an injected `execve`.
///
/// Clears `FD_CLOEXEC` on the `kept` descriptors. Also unregisters each thread's robust futex list and
/// `clear_child_tid` address. Otherwise the kernel could write to shared memory when `execve` ends the
/// threads.
fn prepare_exec(
    injector: &mut Injector,
    callers: &[Caller],
    leader: &Caller,
    kept: &[i32],
) -> Result<(), Error> {
    for caller in callers {
        injector.call(caller, Call::new(nr::SET_TID_ADDRESS, [0]))?;
        let robust = Call::new(nr::SET_ROBUST_LIST, [0, ROBUST_BYTES]);
        injector.call_checked(caller, "robust futexes", robust)?;
    }
    for &descriptor in kept {
        let call = Call::new(nr::FCNTL, [descriptor as u64, libc::F_SETFD as u64, 0]);
        injector.call_checked(leader, "keeping a descriptor", call)?;
    }
    Ok(())
}

/// `sizeof(struct robust_list_head)`
const ROBUST_BYTES: u64 = 24;

/// Undoes [`prepare_exec`]. Each thread gets its robust futex list and `clear_child_tid` address back, and
/// the `kept` descriptors get `FD_CLOEXEC`.
fn undo_prepare_exec(
    injector: &mut Injector,
    callers: &[Caller],
    image: &Image,
    kept: &[i32],
) -> Result<(), Error> {
    for (caller, thread) in callers.iter().zip(&image.threads) {
        let (head, length) = thread.robust_list;
        injector.call(caller, Call::new(nr::SET_TID_ADDRESS, [thread.clear_tid]))?;
        injector.call(caller, Call::new(nr::SET_ROBUST_LIST, [head, length]))?;
    }

    let Some(leader) = callers.first() else {
        return Ok(());
    };
    for &descriptor in kept {
        let closed = libc::FD_CLOEXEC as u64;
        let call = Call::new(nr::FCNTL, [descriptor as u64, libc::F_SETFD as u64, closed]);
        injector.call(leader, call)?;
    }
    Ok(())
}

/// Makes a stopped process's main thread call `execve`. Also reaps the other threads, because `execve` kills
/// them and waits until they are gone.
fn execute(
    injector: &mut Injector,
    callers: &[Caller],
    leader: &Caller,
    [path, arguments, environment]: [u64; 3],
) -> Result<(), Error> {
    const STEP: &str = "executing the deputy";
    let call = Call::new(nr::EXECVE, [path, arguments, environment]);
    injector.begin(leader, call)?;
    ptrace::resume(leader.tid, Resume::ToCall, 0).step(STEP)?;

    let mut others: Vec<Pid> = callers.iter().skip(1).map(|caller| caller.tid).collect();
    loop {
        // `execve` blocks until the tracer has reaped the other threads.
        others.retain(|&tid| match ptrace::try_wait(tid) {
            Ok(Some(status)) if libc::WIFSTOPPED(status) => {
                log_failure(tid, "resuming", ptrace::resume(tid, Resume::Run, 0));
                true
            }
            Ok(None) => true,
            _ => false,
        });
        let Some(status) = ptrace::try_wait(leader.tid).step(STEP)? else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        if !libc::WIFSTOPPED(status) {
            let tid = leader.tid;
            return Err(inject::Error::Ended { tid, status }.into());
        }
        if status >> 16 == libc::PTRACE_EVENT_EXEC {
            return Ok(());
        }
        let registers = ptrace::registers(leader.tid).step("registers")?;
        if status >> 16 == 0 && registers.system_call() == Some(nr::EXECVE) {
            succeeded(registers.result()).step(STEP)?;
        }
        ptrace::resume(leader.tid, Resume::ToCall, 0).step(STEP)?;
    }
}

/// Clears a process's interval timers and pending signals after the `execve` that turns it into a deputy.
/// They belong to the migrated program, so the deputy must not see them.
///
/// Also restores `credentials`. Returns the signals that arrived after `image` was captured.
fn clear_signals_and_timers(
    tid: Pid,
    image: &Image,
    credentials: &Credentials,
) -> Result<Vec<Signal>, Error> {
    const MASK_BYTES: u64 = 8;
    leave_exec(tid)?;
    let caller = Caller::prepare(tid)?;
    let mut injector = Injector::new(tid)?;

    // Scratch space below the stack: a full signal set, zeros for the timeout and timers, and a siginfo.
    let place = caller.registers.below_stack(256);
    credentials.restore(&mut injector, &caller, place)?;

    let (zeros, info) = (place + 16, place + 64);
    let mut data = [0; 64];
    data[..8].copy_from_slice(&u64::MAX.to_ne_bytes());
    memory::write(tid, place, &data).step("deleting timers")?;
    for which in 0..3 {
        let call = Call::new(nr::SETITIMER, [which, zeros, 0]);
        injector.call_checked(&caller, "deleting timers", call)?;
    }

    let leader = image.threads.first();
    let mut known: Vec<&Signal> = image.pending.iter().collect();
    known.extend(leader.iter().flat_map(|thread| &thread.pending));
    let mut news = Vec::new();
    for _ in 0..2 * SIGNALS_MAX {
        let call = Call::new(nr::RT_SIGTIMEDWAIT, [place, info, zeros, MASK_BYTES]);
        if injector.call(&caller, call)? <= 0 {
            break;
        }
        let mut signal = Signal(vec![0; SIGNAL_INFO_BYTES]);
        memory::read(tid, info, &mut signal.0).step("a pending signal")?;
        match known.iter().position(|other| **other == signal) {
            Some(index) => drop(known.swap_remove(index)),
            // The timers are in the image and will fire again.
            None if signal.is_of_timer() => {}
            None => news.push(signal),
        }
    }

    // `execve` has cleared the flags by which the kernel treats the process's children.
    let of_children = image
        .dispositions
        .iter()
        .find(|action| i32::from(action.signal) == libc::SIGCHLD);
    if let Some(action) = of_children.filter(|action| action.handler != libc::SIG_IGN as u64)
        && let flags @ 1.. = action.flags & (libc::SA_NOCLDWAIT | libc::SA_NOCLDSTOP) as u64
    {
        // `SIG_DFL` would discard a pending signal. The deputy blocks it, so the handler never runs.
        let handler = caller.registers.instruction_pointer();
        memory::write(tid, place, [handler, flags, 0, 0].as_bytes()).step("SIGCHLD")?;
        let call = Call::new(nr::RT_SIGACTION, [libc::SIGCHLD as u64, place, 0, MASK_BYTES]);
        injector.call_checked(&caller, "SIGCHLD", call)?;
    }

    ptrace::set_registers(tid, &caller.registers).step("registers")?;
    let blocked = leader.map_or(0, |thread| thread.blocked);
    ptrace::set_blocked(tid, blocked).step("blocked signals")?;
    Ok(news)
}
