//! Reads from a thread's current system call what its FUSE request does not say.

use afield_abi::fuse::{LOCK_OFD, LockRequest, RequestHeader};
use afield_linux::arch::nr;
use afield_linux::proc::{self, Call, CurrentCall};
use afield_linux::{Errno, Pid};
use zerocopy::FromBytes;

use crate::descriptors::current_call;

/// Like [`current_call`], but fails if the node lacks the resources to read the call. Use it where a guess could give a wrong result.
pub fn try_current_call(tid: Pid) -> Result<Option<CurrentCall>, Errno> {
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

/// Flags a request for an open file description lock. FUSE does not distinguish these from process-associated
/// locks, so the caller's system call is inspected.
pub fn mark_description_lock(tid: Pid, request: &mut [u8]) -> Result<(), Errno> {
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
pub fn write_flags(call: CurrentCall) -> i32 {
    match call.number {
        nr::PWRITEV2 => call.arguments[5] as i32,
        _ => 0,
    }
}

/// Returns whether a write appends, given the open file's flags and the call's.
pub fn appends(file_flags: u32, call_flags: i32) -> bool {
    call_flags & libc::RWF_APPEND != 0
        || file_flags as i32 & libc::O_APPEND != 0 && call_flags & libc::RWF_NOAPPEND == 0
}

/// Returns whether system call `number` is `stat`, `lstat`, `fstat`, `newfstatat` or `statx`.
pub fn is_status_call(number: u32) -> bool {
    matches!(
        number,
        nr::STAT | nr::LSTAT | nr::FSTAT | nr::NEWFSTATAT | nr::STATX
    )
}

/// Returns whether a descriptor refers to a synthetic file that reports changes through `poll`, such as
/// `/proc/mounts`.
pub fn is_pollable_synthetic(tid: Pid, number: u32) -> bool {
    let name = std::fs::read_link(format!("/proc/{tid}/fd/{number}")).unwrap_or_default();
    let tells = ["mounts", "mountinfo", "mountstats", "swaps", "mdstat"];
    name.starts_with("/sys")
        || name.starts_with("/proc/sys")
        || name.starts_with("/proc")
            && name
                .file_name()
                .is_some_and(|name| tells.iter().any(|candidate| name == *candidate))
}
