//! `fcntl`, `ioctl`, `dup` and `lseek` on objects that live at home.

use std::sync::Arc;

use afield_abi::filter::REDIRECTED;
use afield_abi::syscalls::{Restart, nr};
use afield_fuse_device::HANDLE;
use afield_guests::descriptors::descriptor_kind;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::wire::HandleOp;
use afield_linux::Errno;
use afield_linux::proc::Status;
use afield_proxies::Operation;
use afield_trace::inherited::is_inherited_directory;
use afield_trace::{Handle, Watch};

use crate::forwarded::{Call, Reply, ReplyAction};
use crate::inquiries::Inquiry;
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::{Calls, Descriptors, forward};

/// The `ioctl` that lists network interfaces.
pub(super) const SIOCGIFCONF: u32 = 0x8912;

/// Maximum size of a `SIOCGIFCONF` result.
const INTERFACES_BYTES_MAX: usize = 64 << 10;

/// Handles an `ioctl` that FUSE cannot carry, on a file or socket that is open at home.
pub(crate) fn control(calls: &Calls, call: &InterceptedCall, handle: u64) -> Result<Verdict, Errno> {
    let InterceptedCall { tid, arguments, .. } = *call;
    let command = arguments[1] & 0xffff_ffff;
    let argument = arguments[2];
    if command == libc::FIONREAD
        && let Some(count) = calls.proxies.terminal_input_bytes(handle)
    {
        memory::write(tid, argument, &count)?;
        return Ok(Verdict::Answer(Answer::Result(0)));
    }

    let ioctl = |size| Operation {
        offset: argument as i64,
        argument: command,
        size,
        ..Operation::for_call(HandleOp::Ioctl, handle)
    };
    let (operation, answer) = match command {
        // These change the file status flags, both at home and on the node.
        libc::FIONBIO | libc::FIOASYNC => {
            let mut on = [0; 4];
            memory::read(tid, argument, &mut on)?;
            let (flag, then) = match command {
                libc::FIONBIO => (libc::O_NONBLOCK, ReplyAction::Execute),
                // FUSE does not support `O_ASYNC`.
                _ => (libc::O_ASYNC, ReplyAction::Answer),
            };
            let flags = if on == [0; 4] { 0 } else { flag as u64 };
            calls
                .proxies
                .handles()
                .set_flags(handle, flags as u32, flag as u32);

            // A process at home may have changed the other flags.
            let mask = (flag as u64).to_le_bytes();
            let pending = call.pending((then, vec![]), Restart::Always, Some(handle));
            let send = |id| {
                Operation {
                    offset: arguments[0] as i64,
                    argument: flags,
                    data: &mask,
                    ..Operation::for_call(HandleOp::SetFlags, handle)
                }
                .send(&calls.proxies, call.pid, id)
            };
            return later(calls.begin(pending, false, send));
        }
        // The argument is the signal itself, although the request code declares a pointer.
        libc::TIOCSIG => (ioctl(0), (ReplyAction::Answer, vec![])),
        _ => (ioctl(4), (ReplyAction::Answer, vec![(argument, 4)])),
    };
    calls.operate(call, operation, answer)
}

/// Handles `dup` and its variants. They matter only for files open at home: a later `close` must check for
/// duplicates before the deputy closes the file, and `lseek` on the duplicate must reach home.
pub(super) fn duplicate(descriptors: &Descriptors, tracer: &Handle, call: &InterceptedCall) -> Verdict {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    let number = notification.arguments[0] as u32;
    let Some(handle) = descriptors.home_handle(tid, number) else {
        return match is_inherited_directory(tid, number) {
            true => forward::continue_with_watch(tracer, call, Watch::Seeks),
            false => Verdict::Answer(Answer::Continue),
        };
    };
    if let Some(process) = descriptors.context.guests.lock().process_mut(pid) {
        process.duplicates.add(handle);
    }

    match descriptors.proxies.handles().is_seekable(handle) && !is_redirection(call) {
        true => forward::continue_with_watch(tracer, call, Watch::Seeks),
        false => Verdict::Answer(Answer::Continue),
    }
}

/// Returns whether a duplicate will get a number on which `lseek` is already intercepted.
fn is_redirection(call: &InterceptedCall) -> bool {
    match call.number {
        nr::DUP2 | nr::DUP3 => REDIRECTED.contains(&(call.arguments[1] as u32)),
        // Another thread could take the number first.
        nr::FCNTL if Status::of(call.tid).is_ok_and(|status| status.number("Threads") == Some(1_u32)) => {
            (call.arguments[2] as u32..u32::MAX)
                .take_while(|number| REDIRECTED.contains(number))
                .any(|number| descriptor_kind(call.tid, number).is_none())
        }
        _ => false,
    }
}

/// Forwards `fcntl` commands that control signal-driven I/O, such as `F_SETOWN`, because home's kernel
/// sends those signals.
pub(super) fn control_owner(calls: &Calls, call: &InterceptedCall, handle: u64) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    const F_SETOWN_EX: i32 = 15;
    const F_GETOWN_EX: i32 = 16;
    let arguments = notification.arguments;
    let command = arguments[1] as i32;
    let mut data = Vec::new();
    let mut outputs = Vec::new();
    match command {
        F_SETOWN_EX => {
            data = vec![0; 8];
            memory::read(tid, arguments[2], &mut data)?;
        }
        F_GETOWN_EX => outputs.push((arguments[2], 8)),
        _ => {}
    }
    let size = outputs.first().map_or(0, |(_, bytes)| *bytes);
    let pending = call.pending((ReplyAction::Answer, outputs), Restart::Always, Some(handle));
    let send = |id| {
        Operation {
            offset: arguments[2] as i64,
            argument: u64::from(command as u32),
            size,
            data: &data,
            ..Operation::for_call(HandleOp::Control, handle)
        }
        .send(&calls.proxies, pid, id)
    };
    later(calls.begin(pending, false, send))
}

/// Handles `ioctl(SIOCGIFCONF)`, the only supported socket `ioctl` whose structure contains a pointer.
pub(super) fn interfaces(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    let arguments = notification.arguments;
    let Some(handle) = descriptors.home_handle(tid, arguments[0] as u32) else {
        return Ok(Verdict::Answer(Answer::Continue));
    };
    // `struct ifconf`: the buffer length as an `int`, then the buffer address.
    let place = arguments[2];
    let mut structure = [0; 16];
    memory::read(tid, place, &mut structure)?;
    let length = i32::from_ne_bytes([structure[0], structure[1], structure[2], structure[3]]);
    let address = u64::from_ne_bytes(structure[8..16].try_into().map_err(|_| Errno::EINVAL)?);
    let capacity = if address == 0 {
        0
    } else {
        usize::try_from(length)
            .map_err(|_| Errno::EINVAL)?
            .min(INTERFACES_BYTES_MAX)
    };
    let go_on = move |calls: &Arc<Calls>, call: Call, reply: Reply| {
        let mut result = reply.result;
        if result >= 0 {
            let put = memory::write(tid, address, &reply.data).and_then(|()| {
                let count = if address == 0 {
                    result as i32
                } else {
                    reply.data.len() as i32
                };
                memory::write(tid, place, &count.to_ne_bytes())
            });
            result = put.map_or_else(|error| Errno::from(&error).negated(), |()| 0);
        }
        calls.complete(call, &Reply { result, ..reply });
    };
    let pending = call.pending(
        (ReplyAction::Continue(Box::new(go_on)), Vec::new()),
        Restart::Always,
        Some(handle),
    );
    let send = |id| {
        Operation {
            argument: u64::from(SIOCGIFCONF),
            size: capacity,
            ..Operation::for_call(HandleOp::Ioctl, handle)
        }
        .send(&calls.proxies, pid, id)
    };
    later(calls.begin(pending, false, send))
}

/// Handles `lseek` on a file whose offset is shared with home.
pub(super) fn seek(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification, tid, ..
    } = *call;
    let arguments = notification.arguments;
    match descriptors.home_object(tid, arguments[0] as u32) {
        None if is_inherited_directory(tid, arguments[0] as u32) => {
            calls.migrate_home_as(call, nr::LSEEK, arguments)
        }
        Some((handle, descriptor)) if calls.proxies.handles().is_seekable(handle) => {
            calls.proxies.settle_file(call.caller(), handle);

            // The node's file offset does not change. Record it so that the next read is not mistaken for
            // a seek.
            calls
                .proxies
                .handles()
                .supersede_offset(handle, descriptor.offset);
            if (arguments[1], arguments[2] as i32) == (0, libc::SEEK_END) {
                seek_to_end(calls, call, handle, descriptor.inode & !HANDLE);
                return Ok(Verdict::Later);
            }

            let seek = Operation {
                offset: arguments[1] as i64,
                argument: arguments[2],
                ..Operation::for_call(HandleOp::Seek, handle)
            };
            calls.operate(call, seek, (ReplyAction::Answer, vec![]))
        }
        _ => Ok(Verdict::Answer(Answer::Continue)),
    }
}

/// Programs find a file's size in this way before they map it, and a private `mmap` is not intercepted. `original` is the
/// handle whose inode the descriptor uses.
fn seek_to_end(calls: &Arc<Calls>, call: &InterceptedCall, handle: u64, original: u64) {
    let number = call.arguments[0] as u32;
    let then = move |inquiry: Inquiry, reply: Reply| {
        if let Ok(size) = u64::try_from(reply.result) {
            inquiry.calls.proxies.handles().set_size(original, size);
            inquiry.refresh_size(number);
        }
        inquiry.answer(reply.result);
    };
    Inquiry::new(calls, call).ask(HandleOp::Seek, handle, (0, libc::SEEK_END as u64), then);
}
