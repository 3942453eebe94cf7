//! Adds information to FUSE requests that the kernel does not supply.

use afield_abi::fuse::{ACCESS_CHDIR, AccessRequest, Opcode, OpenRequest, WriteRequest};
use afield_file_client::request::Request;
use afield_guests::calls::{appends, try_current_call, write_flags};
use afield_guests::descriptors::current_call;
use afield_linux::arch::nr;
use afield_linux::proc::CurrentCall;
use afield_linux::{Errno, Pid};

use crate::FuseServer;

/// Returns whether a request opens a file with `O_RDONLY | O_TRUNC`.
pub(super) fn truncates_read_only(request: &Request<'_>) -> bool {
    let flags = match (request.opcode, request.record::<OpenRequest>()) {
        (Opcode::Open, Ok(open)) => open.flags,
        _ => return false,
    };
    flags & libc::O_TRUNC as u32 != 0 && flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32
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
pub(super) fn mark_directory(server: &FuseServer, tid: Pid, request: &mut Request<'_>) -> Result<(), Errno> {
    let inode = request.header.inode;
    let changes = |call: CurrentCall| matches!(call.number, nr::CHDIR | nr::FCHDIR);
    if let Some(access) = request.edit::<AccessRequest>()
        && access.mask & libc::X_OK as u32 != 0
        && try_current_call(tid)?.is_some_and(changes)
        && !is_already_in(server, tid, inode)
    {
        access.mask |= ACCESS_CHDIR;
    }
    Ok(())
}

/// Returns whether the deputy is known to be in `directory`, as when a test runner names its own for a child.
fn is_already_in(server: &FuseServer, tid: Pid, directory: u64) -> bool {
    // Another thread could have a directory of its own, or be in `execve`.
    let is_alone = |pid| {
        server
            .context
            .guests
            .lock()
            .process(pid)
            .is_some_and(|process| process.executed && process.threads == [tid])
    };
    server.context.guests.pid_of(tid).is_some_and(is_alone)
        && server.tree.inode_of(tid, "cwd") == Some(directory)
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
