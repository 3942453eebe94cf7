//! Intercepts `lseek` and `readlink` only in the guests that need it. Intercepting them everywhere would be
//! slow: a compiler driver calls `readlink` a thousand times.
//!
//! The node's kernel cannot answer these calls for a file that is open at home. A guest therefore gets an
//! additional seccomp filter in two cases:
//!
//! * For `lseek`, when the guest receives a regular file over a socket, or duplicates or reopens one that is
//!   open at home. Home keeps that file's offset. A guest also gets it before a filter of its own, which may forbid adding it later.
//! * For `readlink`, when the guest's working directory is `/proc/PID/fd`.
//!
//! A `readlink` of the full path `/proc/self/fd/N` needs no filter, because afield's FUSE server sees the
//! path being resolved.

use std::io;

use afield_abi::syscalls::{
    CLONE3_AT_HOME, MARKED_SEEK, READLINK_AT_HOME, READLINKAT_AT_HOME, SEEK_AT_HOME, shared_call,
};
use afield_guests::descriptors::look_up;
use afield_guests::links::{MagicLink, file_link};
use afield_guests::sys::memory;
use afield_linux::arch::{CALL_BYTES, Registers, find_call_instruction, is_restart_code, nr};
use afield_linux::{Pid, ptrace};
use afield_proxies::Proxies;

use crate::inherited::is_inherited_directory;
use crate::tracees::{Operation, Tracees};
use crate::{Handle, Watch};

/// Intercepts the calls of `watch` from the end of a thread's current call on, unless it has a filter of its own.
pub(crate) fn start(proxies: &Proxies, tracees: &mut Tracees, tid: Pid, watch: Watch) {
    tracees.watch(tid, watch);

    let process = tracees.thread(tid).and_then(|thread| tracees.process(thread.pid));
    if watch == Watch::Seeks && process.is_some_and(|process| !process.filters.has(watch)) {
        proxies.handles().expect_missed_seeks();
    }
}

impl Handle {
    /// Call while a thread waits in a call that installs its own filter. Returns true if the call must be restarted,
    /// because the filter for `lseek` comes first.
    pub fn precede_filter(&self, tid: Pid) -> bool {
        let is_pending = self.run(move |tracer| {
            tracer.tracees.watch(tid, Watch::Seeks);
            tracer
                .tracees
                .thread(tid)
                .is_some_and(|thread| !thread.pending_filters.is_empty())
        });
        is_pending.unwrap_or_else(|error| {
            tracing::warn!("intercepting lseek in thread {tid}: {error}");
            false
        })
    }
}

/// Handles the seccomp stop of `lseek`. For a file that is open at home, substitutes a fake system call number or marks the call,
/// so that afield answers instead of the node's kernel.
pub(crate) fn seek_call(
    proxies: &Proxies,
    tracees: &Tracees,
    tid: Pid,
    registers: &Registers,
) -> io::Result<Option<Operation>> {
    let is_at_home = look_up(tid, registers.arguments()[0] as u32)
        .and_then(|descriptor| proxies.object_of(descriptor.inode))
        .is_some_and(|handle| proxies.handles().is_seekable(handle));
    if !is_at_home && !is_inherited_directory(tid, registers.arguments()[0] as u32) {
        return Ok(None);
    }
    if tracees.allows_injection(tid) {
        return ptrace::set_registers(tid, &registers.with_number(SEEK_AT_HOME)).map(|()| None);
    }

    // This takes another stop, at which the argument is restored.
    let mut arguments = registers.arguments();
    arguments[5] = MARKED_SEEK.into();
    ptrace::set_registers(tid, &registers.with_arguments(arguments))?;
    Ok(registers.call().map(Operation::Seeking))
}

/// Handles the seccomp stop of `readlink`. Substitutes a fake system call number if a path relative to the
/// working directory names a `/proc/PID/fd/N` link.
pub(crate) fn link_call(tid: Pid, pid: Pid, registers: &Registers) -> io::Result<()> {
    const CWD: u32 = libc::AT_FDCWD as u32;
    let (number, path) = match (registers.system_call(), registers.arguments()) {
        (Some(nr::READLINK), [path, ..]) => (READLINK_AT_HOME, path),
        (_, [directory, path, ..]) if directory as u32 == CWD => (READLINKAT_AT_HOME, path),
        _ => return Ok(()),
    };

    // The kernel reports an invalid path.
    let path = memory::read_string(tid, path, libc::PATH_MAX as usize);
    if path.is_ok_and(|path| {
        matches!(
            file_link(tid, pid, &path, CWD),
            Some((_, MagicLink::Descriptor(_)))
        )
    }) {
        ptrace::set_registers(tid, &registers.with_number(number))?;
    }
    Ok(())
}

/// Gives a stopped thread its own system call back if it is about to repeat one with a fake number. No filter
/// intercepts that number at home.
pub(crate) fn restore_call(tid: Pid) -> io::Result<()> {
    let registers = ptrace::registers(tid)?;
    let real = |number| match number {
        SEEK_AT_HOME => Some(nr::LSEEK),
        READLINK_AT_HOME => Some(nr::READLINK),
        READLINKAT_AT_HOME => Some(nr::READLINKAT),
        CLONE3_AT_HOME => Some(nr::CLONE3),
        _ => shared_call(number),
    };

    if let Some(number) = registers.system_call().and_then(real)
        && is_restart_code(registers.result())
    {
        return ptrace::set_registers(tid, &registers.with_number(number));
    }

    // The thread may have been rewound already.
    let Some(number) = real(registers.next_call()) else {
        return Ok(());
    };
    let mut code = [0; CALL_BYTES as usize];
    match memory::read(tid, registers.instruction_pointer(), &mut code).map(|()| find_call_instruction(&code))
    {
        Ok(Some(0)) => ptrace::set_registers(tid, &registers.before(number)),
        _ => Ok(()),
    }
}

/// Rewinds a guest thread so that it repeats its `readlink`. The node's kernel answered the first attempt;
/// the second uses a fake system call number so that afield answers instead.
///
/// `former` holds the output buffer's original contents, which are written back first.
pub(crate) fn repeat_link_call(tid: Pid, registers: &Registers, former: &[u8]) -> io::Result<()> {
    let (number, buffer) = match registers.system_call() {
        _ if registers.result() < 0 => return Ok(()),
        Some(nr::READLINK) => (READLINK_AT_HOME, registers.arguments()[1]),
        Some(nr::READLINKAT) => (READLINKAT_AT_HOME, registers.arguments()[2]),
        _ => return Ok(()),
    };

    let length = former.len().min(registers.result() as usize);
    memory::write(tid, buffer, &former[..length])?;
    ptrace::set_registers(tid, &registers.with_number(number).before_call())
}
