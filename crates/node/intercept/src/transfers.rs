//! `splice`, `sendfile` and `copy_file_range`, which the node's kernel executes on proxy files.
//!
//! It would read the source through its page cache, at its own position and up to the size that it last saw. With
//! `O_DIRECT`, each read reaches home like a `read` call instead ([`afield_mount::fs::handles::offsets`]).

use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_guests::descriptors::look_up;
use afield_guests::sys::memory;
use afield_link::wire::HandleOp;
use afield_linux::{Errno, Pid, proc};
use afield_mount::fs::handles::offsets::Transfer;
use afield_mount::fs::handles::send_operation;
use tracing::debug;

use crate::descriptors::{is_stream, open_file};
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::{SupervisorState, calls, forward};

/// Handles `splice` and `sendfile`.
pub(crate) fn splice(supervisor: &Arc<SupervisorState>, call: &InterceptedCall) -> Result<Verdict, Errno> {
    let [first, second, third, _, _, flags] = call.arguments.map(|argument| argument as u32);
    let number = if call.number == nr::SPLICE { first } else { second };
    let waits =
        |number| look_up(call.tid, number).is_some_and(|file| file.flags & libc::O_NONBLOCK as u64 == 0);
    let may_wait = call.number == nr::SPLICE && flags & libc::SPLICE_F_NONBLOCK == 0 && waits(number);

    let Some((handle, source)) = open_file(supervisor, call.tid, number) else {
        if is_synthetic(call.tid, number) {
            bypass_page_cache(supervisor, call.pid, number, false)?;
        }
        let target = (may_wait && !waits(third)).then(|| open_file(supervisor, call.tid, third));
        return target
            .flatten()
            .map_or(Ok(EXECUTE), |(handle, _)| refuse_pipe(supervisor, call, handle));
    };

    let is_seekable = supervisor.mount.files.handles.is_seekable(handle);
    if is_seekable && call.number == nr::SENDFILE {
        if call.arguments[2] == 0 {
            check_distinct(supervisor, call.tid, handle, first)?;
        }
        let transfer = Transfer::new(call.pid, (number, source), handle);
        supervisor.mount.files.handles.transfers.begin(call.tid, transfer);
    }
    if source.flags & libc::O_DIRECT as u64 == 0 {
        bypass_page_cache(supervisor, call.pid, number, false)?;
    }

    match !is_seekable && may_wait && !(waits(third) && holds_reader(call.tid, third)) {
        true => refuse_pipe(supervisor, call, handle),
        false => Ok(EXECUTE),
    }
}

/// Handles `copy_file_range`, which is valid only for regular files.
pub(crate) fn copy_range(
    supervisor: &Arc<SupervisorState>,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let (tid, [number, from, target, to, _, flags]) = (call.tid, call.arguments);
    if flags as u32 != 0 {
        // The kernel rejects them.
        return Ok(EXECUTE);
    }
    if is_stream(supervisor, tid, number) || is_stream(supervisor, tid, target) {
        return Err(Errno::EINVAL);
    }
    let number = number as u32;
    let Some((handle, source)) = open_file(supervisor, tid, number) else {
        return if is_synthetic(tid, number) {
            Err(Errno::EXDEV)
        } else {
            Ok(EXECUTE)
        };
    };

    // The kernel would compare the wrong ranges to see whether they overlap.
    if from == 0 || to == 0 {
        check_distinct(supervisor, tid, handle, target as u32)?;
    }
    let mut start = source.offset.to_ne_bytes();
    if from != 0 {
        memory::read(tid, from, &mut start)?;
    }

    let start = i64::from_ne_bytes(start);

    let mount = &supervisor.mount;
    mount
        .files
        .handles
        .transfers
        .settle_file(mount, call.caller(), handle);
    let transfer = Transfer::new(call.pid, (number, source), handle);
    let with_status = move |supervisor: &Arc<SupervisorState>, call: Call, reply: Reply| {
        let size = reply
            .data
            .get(std::mem::offset_of!(libc::stat, st_size)..)
            .and_then(<[u8]>::first_chunk);
        match size.map(|size| i64::from_ne_bytes(*size)) {
            None => execute_unless(supervisor, call, Err(Errno::EINVAL)),
            Some(size) if from != 0 => copy(
                supervisor,
                call,
                transfer.limited(start, size.saturating_sub(start)),
            ),
            Some(size) => copy_from_offset(supervisor, call, transfer, (start, size)),
        }
    };
    let then = (ReplyAction::Continue(Box::new(with_status)), vec![]);
    forward::operate(supervisor, call, HandleOp::Stat, handle, (0, 0, 0), then)
}

/// Asks home for the source's offset, and then copies what follows it.
fn copy_from_offset(
    supervisor: &Arc<SupervisorState>,
    mut call: Call,
    transfer: Transfer,
    (start, size): (i64, i64),
) {
    call.then = ReplyAction::Continue(Box::new(move |supervisor, call, reply| match reply.result {
        offset @ 0.. => copy(
            supervisor,
            call,
            transfer.limited(start, size.saturating_sub(offset)),
        ),
        _ => execute_unless(supervisor, call, Err(Errno::EINVAL)),
    }));

    let (pid, query) = (call.pid, (0, libc::SEEK_CUR as u64, 0));
    let send = |id| send_operation(&supervisor.mount, id, pid, HandleOp::Seek, transfer.handle, query);
    if let Err(Unsent {
        errno,
        call: Some(call),
    }) = supervisor.begin(call, false, send)
    {
        execute_unless(supervisor, *call, Err(errno));
    }
}

fn copy(supervisor: &SupervisorState, call: Call, transfer: Transfer) {
    supervisor.mount.files.handles.transfers.begin(call.tid, transfer);
    let prepared = bypass_page_cache(supervisor, call.pid, transfer.number, true);
    execute_unless(supervisor, call, prepared);
}

/// Lets the node's kernel execute a call that has waited for home, unless `outcome` is an error.
fn execute_unless(supervisor: &SupervisorState, mut call: Call, outcome: Result<(), Errno>) {
    let reply = Reply {
        result: outcome.map_or_else(|errno| errno.negated(), |()| 0),
        notes: 0,
        data: Vec::new(),
    };
    call.then = ReplyAction::Execute;
    calls::complete_call(supervisor, call, &reply);
}

/// Refuses a transfer within one open file, whose offset both the reads and the writes would advance.
fn check_distinct(
    supervisor: &Arc<SupervisorState>,
    tid: Pid,
    source: u64,
    target: u32,
) -> Result<(), Errno> {
    match open_file(supervisor, tid, target) {
        Some((handle, _)) if handle == source => Err(Errno::EINVAL),
        _ => Ok(()),
    }
}

/// Prepares the source, or returns the error after which programs fall back to `read`.
fn bypass_page_cache(
    supervisor: &SupervisorState,
    pid: Pid,
    number: u32,
    refreshes: bool,
) -> Result<(), Errno> {
    supervisor
        .installer
        .set_direct(pid, number, refreshes)
        .map_err(|error| {
            debug!("descriptor {number} of {pid}: {error}");
            Errno::EINVAL
        })
}

/// Returns whether a descriptor refers to a file in home's `/proc` or `/sys`, whose size says nothing.
fn is_synthetic(tid: Pid, number: u32) -> bool {
    let name = proc::link(&format!("{tid}/fd/{number}")).unwrap_or_default();
    name.starts_with(b"/proc/") || name.starts_with(b"/sys/")
}

/// Returns whether a thread has the read end of the pipe `number`, as it does if that is only its buffer.
fn holds_reader(tid: Pid, number: u32) -> bool {
    let Some(pipe) = look_up(tid, number) else {
        return false;
    };
    let is_reader = |other| {
        look_up(tid, other).is_some_and(|other| {
            (other.mount, other.inode) == (pipe.mount, pipe.inode)
                && other.flags as i32 & libc::O_ACCMODE != libc::O_WRONLY
        })
    };
    is_reader(number.wrapping_sub(1))
        || proc::descriptors(tid).is_ok_and(|all| all.into_iter().any(is_reader))
}

/// Fails a `splice` that may wait for data, if `handle` is a pipe. Between two pipes, the kernel applies the target's
/// `O_NONBLOCK` to the source too, and lets others read the target while it waits. With a proxy file it does neither.
fn refuse_pipe(
    supervisor: &Arc<SupervisorState>,
    call: &InterceptedCall,
    handle: u64,
) -> Result<Verdict, Errno> {
    let decide = |supervisor: &Arc<SupervisorState>, call: Call, reply: Reply| {
        execute_unless(
            supervisor,
            call,
            if reply.result < 0 {
                Ok(())
            } else {
                Err(Errno::EINVAL)
            },
        );
    };
    let query = (0, libc::F_GETPIPE_SZ as u64, 0);
    let then = (ReplyAction::Continue(Box::new(decide)), vec![]);
    forward::operate(supervisor, call, HandleOp::Control, handle, query, then)
}
