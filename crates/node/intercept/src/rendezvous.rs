//! Migrates a program home before it shares memory or IPC objects, if its job is spread over several
//! machines.
//!
//! The other processes of such a job may be on any machine, or start later, and afield is not notified when a
//! process at home opens such an object. So home is the only machine on which all of them are certain to see
//! the same object.
//!
//! A program moves just before it
//!
//! * uses a System V object or a POSIX message queue;
//! * opens a POSIX semaphore, though it can leave again;
//! * passes its own memfd over a socket that can lead to another machine, unless it is sealed against
//!   writing;
//! * maps a file with `MAP_SHARED` that it opened for writing, as gold, lld and mold do; the statistics files
//!   of the JVM and Go are exempt;
//! * maps a file with `MAP_SHARED` that a process at home has open for writing, or whose descriptor came from
//!   home.
//!
//! Except in the last case, its later runs start at home, even if `go` lists it.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;

use afield_abi::mapped_files::Use;
use afield_abi::rendezvous::{self, Mapped};
use afield_abi::syscalls::{Restart, nr};
use afield_guests::descriptors::look_up;
use afield_guests::sys::inodes::{FuseInode, fuse_inode};
use afield_link::wire::CallContext;
use afield_linux::Errno;

use crate::forward::homecoming_header;
use crate::forwarded::{Call, Continuation, ReplyAction};
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::{Calls, Descriptors};

/// Asks home to take a guest back before the guest maps shared memory. If a job spans several machines,
/// its processes can share a mapping only by all running at home. Returns `None` if the `mmap` can run on
/// the node.
pub(super) fn map_at_home(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Option<Result<Verdict, Errno>> {
    let context = CallContext::Maps(shared_object(descriptors, call)?);
    Some(calls.migrate_home_for(&call.with_context(context), ReplyAction::Execute))
}

/// Asks home to take a guest back before `call` passes a memfd to a process that may be on another machine.
/// Calls `send` if the guest has to stay.
pub(super) fn pass_memory_at_home(
    calls: &Calls,
    call: &InterceptedCall,
    mut pending: Call,
    send: Continuation,
) -> Result<Verdict, Errno> {
    // Home treats this like the mapping that the receiver is about to create.
    let arguments = [0, 0, 0, libc::MAP_SHARED as u64, 0, 0];
    let header = homecoming_header(
        &call
            .replaced_by(nr::MMAP, arguments)
            .with_context(CallContext::Maps(Mapped::File)),
    );
    // The send itself has not blocked, so a signal must not make it fail with `EINTR`.
    let restart = std::mem::replace(&mut pending.restart, Restart::Always);
    pending.then = ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
        call.then = ReplyAction::Answer;
        if reply.result < 0 {
            return calls.complete(call, &reply);
        }
        call.restart = restart;
        send(calls, call, reply);
    }));
    later(calls.request_homecoming(pending, &header))
}

fn shared_object(descriptors: &Descriptors, call: &InterceptedCall) -> Option<Mapped> {
    let [_, _, _, flags, number, _] = call.arguments.map(|argument| argument as i32);
    if !call.is_spread || flags & libc::MAP_SHARED == 0 {
        return None;
    }
    let file = look_up(call.tid, number as u32)?;
    // Until it is passed over a socket, a memfd of the node reaches only the guest's descendants, which stay
    // with it.
    if !descriptors.tree.mounts.is_mount(file.mount) {
        return None;
    }
    let link = format!("/proc/{}/fd/{number}", call.tid);
    let path = std::fs::read_link(&link).ok()?;
    // The requested protection does not matter, since `mprotect` is not intercepted.
    let is_writable = file.flags as i32 & libc::O_ACCMODE == libc::O_RDWR;
    // Home does not look for the writers of a file that was inherited or received, such as a memfd.
    let may_change = is_writable
        || descriptors.home_handle(call.tid, number as u32).is_some()
        || fuse_inode(&CString::new(link).ok()?)
            .is_some_and(|FuseInode { inode, .. }| descriptors.tree.cached().is_written_elsewhere(inode));
    match rendezvous::classify(path.as_os_str().as_bytes(), may_change)? {
        Mapped::File if !is_writable => Some(Mapped::ChangingFile),
        _ if descriptors.mappings.classify(path.as_os_str().as_bytes()) == Use::Locks => {
            Some(Mapped::IpcObject)
        }
        kind => Some(kind),
    }
}
