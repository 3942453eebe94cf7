//! Handles the `stat` family for guests that must see other owners or device numbers than the node's kernel reports.
//!
//! Most calls are answered from the file client's caches. For the others the kernel executes the call, and the tracer
//! stops the thread to correct the result, which costs several times as much.

use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_file_client::StatCall;
use afield_guests::links::MagicLink;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_linux::Errno;
use afield_trace::{Handle, Order, encode_status};
use afield_tree::Tree;

use crate::intercepted::{InterceptedCall, Verdict};
use crate::locate::{CWD, read_path};

/// The flags with which a cached result is still right.
const PLAIN_FLAGS: i32 = libc::AT_EMPTY_PATH | libc::AT_SYMLINK_NOFOLLOW | libc::AT_NO_AUTOMOUNT;

pub(super) fn status(
    context: &Arc<Context>,
    tree: &Arc<Tree>,
    tracer: &Handle,
    call: &InterceptedCall,
) -> Verdict {
    if let Some(result) = answer_from_cache(context, tree, call) {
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
fn answer_from_cache(
    context: &Arc<Context>,
    tree: &Arc<Tree>,
    call: &InterceptedCall,
) -> Option<Result<(), Errno>> {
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
        from: tree.inode_of(tid, &start.entry())?,
        path: &path,
        follows: flags & libc::AT_SYMLINK_NOFOLLOW == 0 && !path.is_empty(),
        wants_birth: mask & libc::STATX_BTIME != 0,
    };

    match tree.status(asked)? {
        Ok(file) => {
            let shown = encode_status(context, tree, call.pid, file, call.number == nr::STATX);
            memory::write(tid, target, &shown).ok().map(Ok)
        }
        Err(errno) => Some(Err(errno)),
    }
}
