//! Adds information to FUSE requests that the kernel does not supply.

use afield_abi::fuse::{
    ACCESS_CHDIR, AccessRequest, LOCK_OFD, LockRequest, Opcode, OpenRequest, RequestHeader, WriteRequest,
};
use afield_guests::descriptors::current_call;
use afield_linux::arch::nr;
use afield_linux::proc::{self, Call, CurrentCall};
use afield_linux::{Errno, Pid};
use zerocopy::FromBytes;

use crate::fs::Request;
use crate::fs::path_walk::inode_of;
use crate::session::Shared;

/// Like [`current_call`], but fails if the node lacks the resources to read the call. Use it where a guess could give a wrong result.
pub(in crate::fs) fn try_current_call(tid: Pid) -> Result<Option<CurrentCall>, Errno> {
    if let Some(call) = current_call(tid) {
        return Ok(Some(call));
    }

    if let Err(error) = proc::empty_if_gone(proc::bytes(&format!("{tid}/syscall"))) {
        tracing::warn!(%tid, "a request fails, because its system call is unreadable: {error}");
        return Err(Errno::EIO);
    }
    // The shortage may just have ended.
    match proc::call_now(tid) {
        Call::Blocked(call) => Ok(call),
        Call::Running => Ok(None),
    }
}

/// Returns whether a request opens a file with `O_RDONLY | O_TRUNC`.
pub(super) fn truncates_read_only(request: &Request<'_>) -> bool {
    let flags = match (request.opcode, request.record::<OpenRequest>()) {
        (Opcode::Open, Ok(open)) => open.flags,
        _ => return false,
    };
    flags & libc::O_TRUNC as u32 != 0 && flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32
}

/// Flags a request for an open file description lock. FUSE does not distinguish these from process-associated
/// locks, so the caller's system call is inspected.
pub(in crate::fs) fn mark_description_lock(tid: Pid, request: &mut [u8]) -> Result<(), Errno> {
    let commands = [libc::F_OFD_GETLK, libc::F_OFD_SETLK, libc::F_OFD_SETLKW];
    let by_description = try_current_call(tid)?
        .is_some_and(|call| call.number == nr::FCNTL && commands.contains(&(call.arguments[1] as i32)));
    let body = request.get_mut(size_of::<RequestHeader>()..);
    if let (true, Some(Ok((lock, _)))) = (by_description, body.map(LockRequest::mut_from_prefix)) {
        lock.flags |= LOCK_OFD;
    }
    Ok(())
}

/// Returns the `RWF_*` flags of a call that writes.
pub(in crate::fs) fn write_flags(call: CurrentCall) -> i32 {
    match call.number {
        nr::PWRITEV2 => call.arguments[5] as i32,
        _ => 0,
    }
}

/// Returns whether a write appends, given the open file's flags and the call's.
pub(in crate::fs) fn appends(file_flags: u32, call_flags: i32) -> bool {
    call_flags & libc::RWF_APPEND != 0
        || file_flags as i32 & libc::O_APPEND != 0 && call_flags & libc::RWF_NOAPPEND == 0
}

/// Makes `O_APPEND` in a `WRITE` request say what the call does. FUSE passes on only the open file's flag.
/// Returns whether the call has flags.
pub(super) fn mark_append(tid: Pid, request: &mut Request<'_>) -> Result<bool, Errno> {
    let flags = try_current_call(tid)?.map_or(0, write_flags);
    if let Some(write) = request.edit::<WriteRequest>() {
        match appends(write.flags, flags) {
            true => write.flags |= libc::O_APPEND as u32,
            false => write.flags &= !(libc::O_APPEND as u32),
        }
    }
    Ok(flags != 0)
}

/// Flags a FUSE `ACCESS` request that comes from `chdir` or `fchdir`, so that the deputy changes its working
/// directory too. `ACCESS` is used because it is the kernel's last step before changing the directory.
pub(super) fn mark_directory(shared: &Shared, tid: Pid, request: &mut Request<'_>) -> Result<(), Errno> {
    let inode = request.header.inode;
    let changes = |call: CurrentCall| matches!(call.number, nr::CHDIR | nr::FCHDIR);
    if let Some(access) = request.edit::<AccessRequest>()
        && access.mask & libc::X_OK as u32 != 0
        && try_current_call(tid)?.is_some_and(changes)
        && !is_already_in(shared, tid, inode)
    {
        access.mask |= ACCESS_CHDIR;
    }
    Ok(())
}

/// Returns whether the deputy is known to be in `directory`, as when a test runner names its own for a child.
fn is_already_in(shared: &Shared, tid: Pid, directory: u64) -> bool {
    // Another thread could have a directory of its own, or be in `execve`.
    let is_alone = |pid| {
        shared
            .guests
            .lock()
            .process(pid)
            .is_some_and(|process| process.executed && process.threads == [tid])
    };
    shared.guests.pid_of(tid).is_some_and(is_alone) && inode_of(shared, tid, "cwd") == Some(directory)
}

/// Returns whether thread `tid` is blocked in `write` or a variant of it.
pub(super) fn is_writing(tid: Pid) -> bool {
    current_call(tid).is_some_and(|call| {
        matches!(
            call.number,
            nr::WRITE | nr::WRITEV | nr::PWRITE64 | nr::PWRITEV | nr::PWRITEV2
        )
    })
}
