//! What is said in requests beyond what the kernel says.

use afield_abi::fuse::{
    ACCESS_DIRECTORY, AccessRequest, FLOCK_DIRECTORY, FileLock, IoctlRequest, LOCK_BEHIND, LOCK_DESCRIPTION,
    LOCK_FLOCK, LockRequest, Opcode, OpenRequest, READ_SHARED, ReadRequest, RequestHeader, WriteRequest,
    ioctl_flag, write_flag,
};
use zerocopy::{FromBytes, IntoBytes};

use crate::descriptors::{CurrentCall, current_call};
use crate::fs::Request;
use crate::leases::Lease;
use crate::session::Shared;

/// Says in a request whose it is, as home knows him.
pub(super) fn set_caller(request: &mut Request<'_>, caller: Option<(i32, u32)>) {
    let pid = caller.map_or(0, |(_, pid)| pid);
    let at = std::mem::offset_of!(RequestHeader, pid);
    request.bytes[at..at + 4].copy_from_slice(&pid.to_ne_bytes());
}

/// Says in a write where its data is, if that does not follow.
pub(super) fn share_write(request: &mut Request<'_>) {
    let Some((place, _)) = request.data.as_ref().map(Lease::place) else {
        return;
    };
    let length = request.bytes.len() as u32;
    if let Ok((header, body)) = RequestHeader::mut_from_prefix(request.bytes)
        && let Ok((record, _)) = WriteRequest::mut_from_prefix(body)
    {
        header.length = length;
        record.write_flags |= write_flag::SHARED;
        record.place = place as u32;
    }
}

/// Lends home a place for what is read, if there is one.
pub(super) fn share_read(shared: &Shared, request: &mut Request<'_>) {
    let body = request.bytes.get_mut(size_of::<RequestHeader>()..);
    let Some(Ok((record, _))) = body.map(ReadRequest::mut_from_prefix) else {
        return;
    };
    let lease = shared
        .leases
        .as_ref()
        .and_then(|leases| leases.lend(record.size as usize));
    if let Some(lease) = &lease {
        record.read_flags |= READ_SHARED;
        record.place = lease.place().0 as u32;
    }
    request.data = lease;
}

/// A directory's `flock`, as home takes it. The tracer has made it what it is (`trace::locks`).
/// `None` for any other command.
pub(super) fn directory_lock(request: &Request<'_>) -> Result<Option<Vec<u8>>, i32> {
    let control: IoctlRequest = request.record()?;
    if control.command != FLOCK_DIRECTORY || control.flags & ioctl_flag::DIRECTORY == 0 {
        return Ok(None);
    }
    let operation = control.argument as i32;
    let kind = match operation & !libc::LOCK_NB {
        libc::LOCK_SH => libc::F_RDLCK,
        libc::LOCK_EX => libc::F_WRLCK,
        libc::LOCK_UN => libc::F_UNLCK,
        _ => return Err(libc::EINVAL),
    };
    let opcode = match operation & libc::LOCK_NB {
        0 => Opcode::SetLockWait,
        _ => Opcode::SetLock,
    };
    let header = RequestHeader {
        length: (size_of::<RequestHeader>() + size_of::<LockRequest>()) as u32,
        opcode: opcode as u32,
        ..request.header
    };
    let lock = LockRequest {
        handle: control.handle,
        lock: FileLock {
            end: i64::MAX as u64,
            kind: kind as u32,
            ..FileLock::default()
        },
        flags: LOCK_FLOCK,
        ..LockRequest::default()
    };
    Ok(Some([header.as_bytes(), lock.as_bytes()].concat()))
}

/// Whether a file is to be cut by who does not ask to write to it.
pub(super) fn cuts_for_reading(request: &Request<'_>) -> bool {
    let flags = match (request.opcode, request.record::<OpenRequest>()) {
        (Opcode::Open, Ok(open)) => open.flags,
        _ => return false,
    };
    flags & libc::O_TRUNC as u32 != 0 && flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32
}

/// FUSE does not tell locks of open descriptions from those of processes; the call that waits for it does.
pub(in crate::fs) fn mark_description_lock(tid: i32, request: &mut [u8]) {
    let commands = [libc::F_OFD_GETLK, libc::F_OFD_SETLK, libc::F_OFD_SETLKW];
    let by_description = current_call(tid).is_some_and(|call| {
        call.number as i64 == libc::SYS_fcntl && commands.contains(&(call.arguments[1] as i32))
    });
    let body = request.get_mut(size_of::<RequestHeader>()..);
    if let (true, Some(Ok((lock, _)))) = (by_description, body.map(LockRequest::mut_from_prefix)) {
        lock.flags |= LOCK_DESCRIPTION;
    }
}

/// Whether a lock is dropped. The request says then that nobody waits for that.
pub(super) fn drops_lock(request: &mut Request<'_>) -> bool {
    if !matches!(request.opcode, Opcode::SetLock | Opcode::SetLockWait) {
        return false;
    }
    let body = request.bytes.get_mut(size_of::<RequestHeader>()..);
    let Some(Ok((record, _))) = body.map(LockRequest::mut_from_prefix) else {
        return false;
    };
    let drops = record.lock.kind as i32 == libc::F_UNLCK;
    if drops {
        record.flags |= LOCK_BEHIND;
    }
    drops
}

/// Asking whether a directory may be searched is the last that `chdir` does before it changes the working directory, which
/// is the deputy's, too.
pub(super) fn mark_directory(tid: i32, request: &mut [u8]) -> bool {
    let changes = |call: CurrentCall| matches!(call.number as i64, libc::SYS_chdir | libc::SYS_fchdir);
    let body = request.get_mut(size_of::<RequestHeader>()..);
    let Some(Ok((access, _))) = body.map(AccessRequest::mut_from_prefix) else {
        return false;
    };
    let changes = current_call(tid).is_some_and(changes);
    if changes {
        access.mask |= ACCESS_DIRECTORY;
    }
    changes
}
