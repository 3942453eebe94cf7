//! Tests whether System V objects and POSIX message queues exist.

use std::ffi::CString;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

use afield_linux::arch::nr;

/// Returns whether the object that system call `call` names by `key`, or else by `name`, may exist on this machine.
pub fn may_exist(call: u32, key: i32, name: &[u8]) -> bool {
    let result = match (call, CString::new(name)) {
        // SAFETY: all arguments are integers. Without flags, these calls create nothing for such a key.
        (nr::SHMGET | nr::SEMGET | nr::MSGGET, _) if key != libc::IPC_PRIVATE => unsafe {
            libc::syscall(call.into(), key, 0usize, 0usize)
        },
        // SAFETY: the name outlives the call, and nothing else owns the new descriptor.
        (nr::MQ_OPEN | nr::MQ_UNLINK, Ok(name)) if is_queue_name(name.as_bytes()) => unsafe {
            let queue = libc::syscall(libc::SYS_mq_open, name.as_ptr(), libc::O_RDONLY, 0usize, 0usize);
            drop((queue >= 0).then(|| OwnedFd::from_raw_fd(queue as i32)));
            queue
        },
        _ => return false,
    };

    let is_absent = |errno| matches!(errno, libc::ENOENT | libc::ENOSYS | libc::ENAMETOOLONG);
    result >= 0 || !io::Error::last_os_error().raw_os_error().is_some_and(is_absent)
}

/// The kernel rejects other names with `EACCES`, as it does another user's queue.
fn is_queue_name(name: &[u8]) -> bool {
    !name.contains(&b'/') && !matches!(name, b"." | b"..")
}
