//! Creates datagram socket pairs at home if the sandbox has directories of a lent node.
//!
//! Unlike other pairs, these can send to any socket that has a path, even on a read-only mount. Checking each send would
//! not do, because another thread can change the address afterwards. Such a sandbox therefore has no datagram sockets.

use std::sync::Arc;

use afield_abi::syscalls::Restart;
use afield_guests::descriptors::has_free_descriptors;
use afield_link::promotion::{Contents, MakeRequest, Object, Pair};
use afield_link::wire::{self, HandleOp};
use afield_linux::Errno;
use afield_proxies::ObjectKind;
use afield_proxies::Operation;
use zerocopy::IntoBytes;

use super::layout::{read_bytes, write_bytes};
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::installer::NewDescriptor;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict, later};
use crate::{Calls, Descriptors};

const FLAGS: i32 = libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;

/// Handles `socketpair`.
pub(crate) fn create(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let [family, kind, protocol, ..] = call.arguments.map(|argument| argument as i32);
    if family != libc::AF_UNIX {
        return Err(Errno::EOPNOTSUPP);
    }
    if !descriptors.directories.are_lent() || !matches!(kind & !FLAGS, libc::SOCK_DGRAM | libc::SOCK_RAW) {
        return Ok(EXECUTE);
    }

    // A descriptor cannot be taken back once it is installed.
    let place = call.arguments[3];
    if !has_free_descriptors(call.tid, 2) {
        return Err(Errno::EMFILE);
    }
    write_bytes(
        call.tid,
        place,
        &read_bytes(call.tid, place, size_of::<[i32; 2]>())?,
    )?;
    if ![0, libc::PF_UNIX].contains(&protocol) {
        return Err(Errno::from_raw(libc::EPROTONOSUPPORT));
    }

    let flags = (libc::O_RDWR | kind & FLAGS) as u32;
    let ends = [(); 2].map(|()| calls.proxies.handles().allocate(1));
    let object = Object {
        ends: [Some(flags); 2],
        contents: Contents::SocketPair {
            socket_type: libc::SOCK_DGRAM as u64,
            ends: Pair::default(),
        },
    };
    let request = wire::encode(&MakeRequest {
        handles: ends,
        object,
    })
    .map_err(|_| Errno::EIO)?;

    let then = ReplyAction::Continue(Box::new(
        move |calls: &Arc<Calls>, call: Call, mut reply: Reply| {
            if reply.result >= 0 {
                let [one, other] = ends.map(|end| install(calls, &call, end, flags));
                let written = one.and_then(|one| write_bytes(call.tid, place, [one, other?].as_bytes()));
                reply.result = written.map_or_else(Errno::negated, |()| 0);
            }
            calls.complete(call, &reply);
        },
    ));
    let send = |id| {
        Operation {
            data: &request,
            ..Operation::for_call(HandleOp::Make, ends[0])
        }
        .send(&calls.proxies, call.pid, id)
    };
    later(calls.begin(
        call.pending((then, Vec::new()), Restart::Always, None),
        false,
        send,
    ))
}

/// Gives the caller a descriptor for one end, and returns its number.
fn install(calls: &Calls, call: &Call, handle: u64, flags: u32) -> Result<i32, Errno> {
    let handles = calls.proxies.handles();
    handles.add(handle, ObjectKind::Pair, 0);

    let descriptor = NewDescriptor {
        handle,
        flags,
        offset: None,
        answers: false,
    };
    let installed = calls
        .installer
        .install(&call.listener, call.notification, descriptor);
    installed.map_err(|error| {
        handles.forget(handle);
        calls.close_object(call.pid, handle);
        Errno::from(&error)
    })
}
