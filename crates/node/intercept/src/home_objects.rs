//! Handles system calls that depend on the real type of a file at home. The node's kernel sees home's open
//! files, pipes and sockets all as FUSE files, so it would answer these calls incorrectly.

use std::sync::Arc;

use afield_abi::syscalls::{Restart, SET_FILE_ATTRIBUTES, SET_FILE_FLAGS, SET_OWNER, nr};
use afield_guests::calls::is_pollable_synthetic;
use afield_guests::descriptors::{directory_handle, has_free_descriptor, look_up};
use afield_guests::links::MagicLink;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::wire::{HandleOp, tty_signals};
use afield_linux::{Errno, Pid};
use afield_proxies::Operation;
use afield_trace::inherited::is_inherited_epoll;
use afield_tree::Backing;

use super::control::{self, SIOCGIFCONF};
use crate::forward::Forwarder;
use crate::forwarded::{Reply, ReplyAction};
use crate::inquiries::Inquiry;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict, later};
use crate::sockets::network::Network;
use crate::sockets::promotion::{self, Promotions};
use crate::{Calls, Descriptors, attaching, locked_memory, paths, rendezvous};

/// Returns whether a descriptor was opened with `O_PATH`, which makes it invalid for most calls.
fn is_path(tid: Pid, number: u32) -> bool {
    look_up(tid, number).is_some_and(|descriptor| descriptor.flags & libc::O_PATH as u64 != 0)
}

/// Returns the caller's descriptor that the path in the first argument names, as `/dev/fd/3` does.
fn descriptor_in_path(call: &InterceptedCall) -> Option<u64> {
    const PATH_BYTES_MAX: usize = 64;
    let path = memory::read_string(call.tid, call.arguments[0], PATH_BYTES_MAX).ok()?;
    match MagicLink::split(&path)? {
        (process, MagicLink::Descriptor(number), []) if process.is_none_or(|pid| pid == call.pid) => {
            Some(number.into())
        }
        _ => None,
    }
}

/// Fails `accept` on a socket at home with `EMFILE` if the guest's descriptor table is full. This is
/// checked before forwarding, because an accepted connection cannot be returned to the listen queue.
pub(crate) fn accept(descriptors: &Descriptors, call: &InterceptedCall) -> Result<Option<Verdict>, Errno> {
    let is_homes = descriptors
        .home_handle(call.tid, call.arguments[0] as u32)
        .is_some();
    match is_homes && !has_free_descriptor(call.tid) {
        true => Err(Errno::EMFILE),
        false => Ok(None),
    }
}

/// Handles `epoll_ctl` with `EPOLL_CTL_ADD` or `EPOLL_CTL_MOD`.
pub(crate) fn watch_readiness(
    calls: &Calls,
    descriptors: &Descriptors,
    network: &Network,
    call: &InterceptedCall,
) -> Verdict {
    let (tid, arguments) = (call.tid, call.arguments);
    if is_inherited_epoll(&calls.proxies, tid, arguments[0] as u32) {
        return calls
            .migrate_home_for(call, ReplyAction::Answer)
            .unwrap_or_else(|errno| Verdict::Answer(Answer::Result(errno.negated())));
    }

    let number = arguments[2] as u32;
    if arguments[1] as i32 == libc::EPOLL_CTL_ADD
        && !is_path(tid, number)
        && descriptors.is_plain_file(tid, number)
        && !is_pollable_synthetic(tid, number)
    {
        return Verdict::Answer(Answer::Result(Errno::EPERM.negated()));
    }
    crate::sockets::network::note_reference(descriptors, network, tid, number);

    let mut events = [0; 4];
    if memory::read(tid, arguments[3], &mut events).is_ok()
        && u32::from_ne_bytes(events) & libc::EPOLLET as u32 != 0
        && let Some(handle) = descriptors.home_handle(tid, number)
    {
        descriptors.proxies.handles().want_edges(handle);
    }
    EXECUTE
}

/// Handles `execve` and `fexecve`. The node's kernel cannot execute a file that is open only at home, nor
/// a 32-bit or unreadable program, so this asks to migrate the guest there.
pub(crate) fn execute_descriptor(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let guests = &calls.context.guests;
    let is_repeated = guests
        .lock()
        .thread_mut(call.tid)
        .is_some_and(|thread| std::mem::take(&mut thread.executes_at_home));
    if is_repeated {
        return attaching::migrate_home_before_exec(calls, call);
    }

    let number = match call.number {
        nr::EXECVE => descriptor_in_path(call),
        _ => Some(call.arguments[0]),
    };
    let Some(number) = number else {
        return Ok(EXECUTE);
    };
    if descriptors.home_handle(call.tid, number as u32).is_none() || descriptors.is_stream(call.tid, number) {
        return Ok(EXECUTE);
    }
    attaching::migrate_home_before_exec(calls, call)
}

/// Handles `mmap` of a file or with `MAP_LOCKED`.
pub(crate) fn map(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let (tid, flags, number) = (call.tid, call.arguments[3] as i32, call.arguments[4]);
    if flags & libc::MAP_LOCKED != 0 && (flags & libc::MAP_ANONYMOUS != 0 || flags & libc::MAP_SHARED == 0) {
        return locked_memory::lock_memory(calls, call);
    }
    if descriptors.is_in_node_directory(tid, number as u32) {
        return Ok(EXECUTE);
    }
    if descriptors.is_stream(tid, number) {
        return Err(Errno::ENODEV);
    }
    let is_writable =
        look_up(tid, number as u32).is_some_and(|file| file.flags as i32 & libc::O_ACCMODE == libc::O_RDWR);
    if is_writable {
        // Non-seekable objects were rejected above.
        let object = descriptors.home_handle(tid, number as u32).map(Backing::Object);
        let inode = || {
            calls
                .tree
                .inode_of(tid, &format!("fd/{}", number as u32))
                .map(Backing::Inode)
        };
        let file = object.or_else(inode).unwrap_or(Backing::Unknown);
        calls
            .fuse
            .note_mapping(call.pid, file)
            .map_err(|_| Errno::EAGAIN)?;
    }
    if let Some(verdict) = rendezvous::map_at_home(calls, descriptors, call) {
        return verdict;
    }
    let writes = flags & libc::MAP_SHARED != 0 && call.arguments[2] as i32 & libc::PROT_WRITE != 0;
    let Some(handle) = descriptors.home_handle(tid, number as u32) else {
        let is_shared = is_writable && flags & libc::MAP_SHARED != 0;
        return match is_shared.then(|| calls.tree.inode_of(tid, &format!("fd/{}", number as u32))) {
            Some(Some(inode)) => crate::lock_memory::map(calls, descriptors, call, inode),
            _ => Ok(EXECUTE),
        };
    };

    // The file may have grown.
    let execute = move |inquiry: Inquiry| {
        inquiry.stat(handle, move |inquiry, _| {
            inquiry.refresh_size(number as u32);
            inquiry.execute_unless(Ok(()));
        });
    };
    let unless_sealed = move |inquiry: Inquiry, seals: Reply| match seals.result.max(0) as i32
        & (libc::F_SEAL_WRITE | libc::F_SEAL_FUTURE_WRITE)
    {
        0 => execute(inquiry),
        _ => inquiry.answer(Errno::EPERM.negated()),
    };

    let inquiry = Inquiry::new(calls, call);
    match is_writable && writes {
        true => inquiry.ask(
            HandleOp::Control,
            handle,
            (0, libc::F_GET_SEALS as u64),
            unless_sealed,
        ),
        false => execute(inquiry),
    }
    Ok(Verdict::Later)
}

/// Handles a `write` of no bytes, which sends a message on some sockets.
pub(crate) fn write_nothing(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let (proxies, [number, _, count, ..]) = (&calls.proxies, call.arguments);
    let handles = proxies.handles();

    // Only byte streams have credit. The filter sees only the lower half of the count.
    let may_send = |(handle, _): &(u64, _)| {
        count == 0 && !handles.is_seekable(*handle) && !proxies.streams().may_write(*handle, 0)
    };
    let Some((handle, file)) = descriptors.open_file(call.tid, number as u32).filter(may_send) else {
        return Ok(EXECUTE);
    };

    let flags = file.flags as u32 | tty_signals::SIGTTIN_MASKED | tty_signals::SIGTTOU_MASKED;
    let pending = call.pending((ReplyAction::Answer, Vec::new()), Restart::Restart, Some(handle));
    let send = |id| {
        Operation {
            flags,
            ..Operation::new(HandleOp::Write, handle)
        }
        .send(proxies, call.pid, id)
    };
    later(calls.begin(pending, true, send))
}

/// Handles `F_GETFL`.
fn status_flags(calls: &Calls, descriptors: &Descriptors, call: &InterceptedCall) -> Result<Verdict, Errno> {
    let (handles, number) = (calls.proxies.handles(), call.arguments[0] as u32);
    let flags = match descriptors.open_file(call.tid, number) {
        Some((handle, file)) if handles.knows_flags(handle) || file.flags & libc::O_PATH as u64 != 0 => {
            handles.status_flags(handle, &file)
        }
        Some((handle, _)) => match calls.proxies.terminal_flags(handle) {
            Some(flags) => flags,
            None => {
                let then = (ReplyAction::Answer, vec![]);
                return calls.operate(call, Operation::for_call(HandleOp::GetFlags, handle), then);
            }
        },
        None => return Ok(EXECUTE),
    };
    Ok(Verdict::Answer(Answer::Result(
        (flags & !(libc::O_CLOEXEC as u32)).into(),
    )))
}

/// Handles the `fcntl` commands that duplicate a descriptor, set status flags or control signal-driven
/// I/O.
pub(crate) fn control_file(
    calls: &Calls,
    descriptors: &Descriptors,
    promotions: &Arc<Promotions>,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let [number, command, flags, ..] = call.arguments;
    if matches!(command as i32, libc::F_DUPFD | libc::F_DUPFD_CLOEXEC) {
        return Ok(control::duplicate(descriptors, &calls.tracer, call));
    }
    if matches!(command as i32, libc::F_GETFL | libc::F_SETFL)
        && let Some(handle) = directory_handle(call.tid, number as u32)
    {
        let op = if command as i32 == libc::F_GETFL {
            HandleOp::GetFlags
        } else {
            HandleOp::SetFlags
        };
        return calls.operate(
            call,
            Operation {
                offset: number as i64,
                argument: flags,
                ..Operation::for_call(op, handle)
            },
            (ReplyAction::Answer, vec![]),
        );
    }
    if command as i32 == libc::F_GETFL {
        return status_flags(calls, descriptors, call);
    }

    match descriptors.open_file(call.tid, number as u32) {
        Some((handle, _)) if command as i32 == libc::F_SETFL => {
            let settable = (libc::O_ASYNC | libc::O_DIRECT | libc::O_NOATIME) as u32;
            calls.proxies.handles().set_flags(handle, flags as u32, settable);
            let change = Operation {
                offset: number as i64,
                argument: flags,
                ..Operation::for_call(HandleOp::SetFlags, handle)
            };
            let then = (ReplyAction::Execute, vec![]);
            calls.operate(call, change, then)
        }
        Some((handle, _)) => control::control_owner(calls, call, handle),
        None => Ok(promotion::set_owner(calls, promotions, call)),
    }
}

/// Handles `ioctl` requests that cannot go through FUSE.
pub(crate) fn control_device(
    calls: &Calls,
    descriptors: &Descriptors,
    promotions: &Arc<Promotions>,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let (tid, arguments) = (call.tid, call.arguments);
    let request = arguments[1] as u32;
    if request == SIOCGIFCONF {
        return control::interfaces(calls, descriptors, call);
    }
    match descriptors.home_object(tid, arguments[0] as u32) {
        Some(_) if SET_OWNER.contains(&request) => Ok(EXECUTE),
        None if SET_OWNER.contains(&request) => Ok(promotion::set_owner(calls, promotions, call)),
        Some((handle, _)) => control::control(calls, call, handle),
        // FUSE would treat the argument as a pointer.
        None if request == libc::TIOCSIG as u32 => match look_up(tid, arguments[0] as u32) {
            Some(_) => Err(Errno::ENOTTY),
            None => Err(Errno::EBADF),
        },
        None if matches!(request, SET_FILE_FLAGS | SET_FILE_ATTRIBUTES) => {
            paths::set_file_flags(descriptors, forwarder, call)
        }
        None => Ok(EXECUTE),
    }
}
