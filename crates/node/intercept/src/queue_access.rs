//! Permission checks for POSIX message queues.
//!
//! Guests keep `CAP_DAC_OVERRIDE` and `CAP_FOWNER` on the node, because home checks access to files. Queues
//! live in the node's kernel, which would therefore let every guest open and remove all of them.

use std::io;
use std::os::fd::OwnedFd;

use afield_abi::syscalls::nr;
use afield_guests::sys::memory;
use afield_linux::Errno;
use afield_linux::proc::Status;
use rustix::fs::AtFlags;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use super::credentials;
use crate::intercepted::{InterceptedCall, Verdict};
use crate::{Calls, lock_memory};

pub(crate) const NAME_BYTES_MAX: usize = 255;

/// Returns a detached mount of the `mqueue` file system, which holds the POSIX message queues of the caller's
/// IPC namespace. Needs `CAP_SYS_ADMIN` over that namespace.
pub fn open_directory() -> io::Result<OwnedFd> {
    let context = fsopen("mqueue", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    Ok(fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?)
}

/// Handles `mq_open` and `mq_unlink`.
pub(super) fn access_queue(
    calls: &Calls,
    queues: Option<&OwnedFd>,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    match may_access_queue(queues, call) {
        Some(false) => Err(Errno::EACCES),
        _ => lock_memory::name_queue(calls, call),
    }
}

/// Returns whether a guest has permission to open or unlink a POSIX message queue. Returns `None` if
/// permissions are irrelevant, because the queue does not exist or the call will fail for another reason.
fn may_access_queue(queues: Option<&OwnedFd>, call: &InterceptedCall) -> Option<bool> {
    const EXCLUSIVE: i32 = libc::O_CREAT | libc::O_EXCL;
    let name = memory::read_string(call.tid, call.arguments[0], NAME_BYTES_MAX).ok();
    let name = name.filter(|name| !name.contains(&b'/'))?;
    let queue = rustix::fs::statat(queues?, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    if credentials::file_id(call.tid, nr::SETFSUID)? == 0 {
        return Some(true);
    }
    let status = Status::of(call.tid).ok()?;
    let user: u32 = status.numbers("Uid").pop()?;
    let group: u32 = status.numbers("Gid").pop()?;
    if call.number == nr::MQ_UNLINK {
        // The directory is sticky.
        return Some(user == queue.st_uid);
    }
    let flags = call.arguments[1] as i32;
    let wanted = match flags & libc::O_ACCMODE {
        _ if flags & EXCLUSIVE == EXCLUSIVE => return None,
        libc::O_RDONLY => 0o4,
        libc::O_WRONLY => 0o2,
        libc::O_RDWR => 0o6,
        _ => return None,
    };
    let grants = |shift: u32| (queue.st_mode >> shift) & wanted == wanted;
    Some(match user == queue.st_uid {
        true => grants(6),
        // Only home knows the supplementary groups, so the caller may be a member of any group.
        false => grants(3) || group != queue.st_gid && grants(0),
    })
}
