//! Handles the `stat` family for guests that must see other owners or device numbers than the node's kernel reports.
//!
//! Most calls are answered from the file client's caches. For the others the kernel executes the call, and the tracer
//! stops the thread to correct the result, which costs several times as much.

use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_fuse_server::fs::home::{self, StatCall};
use afield_fuse_server::fs::path_walk::inode_of;
use afield_fuse_server::fs::proc::MagicLink;
use afield_fuse_server::session::Shared;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_linux::Errno;
use afield_trace::{Handle, Order, encode_status};

use crate::intercepted::{InterceptedCall, Verdict};
use crate::locate::{CWD, read_path};

/// The flags with which a cached result is still right.
const PLAIN_FLAGS: i32 = libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW | libc::AT_NO_AUTOMOUNT;

pub(super) fn status(mount: &Arc<Shared>, tracer: &Handle, call: &InterceptedCall) -> Verdict {
    if let Some(result) = answer_from_cache(mount, call) {
        return Verdict::Answer(Answer::Result(result.err().map_or(0, Errno::negated)));
    }

    tracer.send(Order::AnswerStopping {
        tid: call.tid,
        listener: Arc::clone(call.listener),
        notification: call.notification.id,
    });
    Verdict::Later
}

/// Returns `None` to leave the call to the kernel, which also reports bad arguments.
fn answer_from_cache(mount: &Arc<Shared>, call: &InterceptedCall) -> Option<Result<(), Errno>> {
    let (tid, [first, second, third, fourth, fifth, _]) = (call.tid, call.arguments);
    let (directory, path, flags, mask, target) = match call.number {
        nr::STAT => (CWD, Some(first), 0, 0, second),
        nr::LSTAT => (CWD, Some(first), libc::AT_SYMLINK_NOFOLLOW, 0, second),
        nr::FSTAT if first as i32 >= 0 => (first as u32, None, libc::AT_EMPTY_PATH, 0, second),
        nr::NEWFSTATAT => (first as u32, Some(second), fourth as i32, 0, third),
        nr::STATX => (first as u32, Some(second), third as i32, fourth as u32, fifth),
        _ => return None,
    };
    if flags & !PLAIN_FLAGS != 0 || mask & !(libc::STATX_BASIC_STATS | libc::STATX_BTIME) != 0 {
        return None;
    }

    let path = path
        .map_or(Ok(Vec::new()), |address| read_path(tid, address))
        .ok()?;
    let start = match path.first() {
        Some(b'/') => MagicLink::Root,
        None if flags & libc::AT_EMPTY_PATH == 0 => return None,
        _ => MagicLink::at(directory),
    };
    let asked = StatCall {
        from: inode_of(mount, tid, &start.entry())?,
        path: &path,
        follows: flags & libc::AT_SYMLINK_NOFOLLOW == 0 && !path.is_empty(),
        wants_birth: mask & libc::STATX_BTIME != 0,
    };

    match home::status(mount, asked)? {
        Ok(file) => {
            let shown = encode_status(mount, call.pid, file, call.number == nr::STATX);
            memory::write(tid, target, &shown).ok().map(Ok)
        }
        Err(errno) => Some(Err(errno)),
    }
}
