//! Makes `mq_notify` with `SIGEV_THREAD` work for guests.
//!
//! The C library receives these notifications on a netlink socket, which must belong to the same kernel as
//! the message queue. A guest's queues are on the node, but its netlink socket is created at home. This
//! module replaces that socket with one on the node.

use std::os::fd::AsFd;

use afield_guests::descriptors::look_up;
use afield_guests::sys::memory;
use afield_linux::Errno;
use afield_proxies::ObjectKind;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::{Calls, Descriptors};

/// Handles `mq_notify`, replacing the netlink socket that `SIGEV_THREAD` uses with a node-local socket.
pub(super) fn notify_of_message(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    /// Size of the first three fields of `struct sigevent`: `sigev_value`, `sigev_signo` (a socket
    /// descriptor for `SIGEV_THREAD`) and `sigev_notify`.
    const EVENT_BYTES: usize = 16;
    let place = call.arguments[1];
    if place == 0 {
        return Ok(EXECUTE);
    }
    let mut event = [0; EVENT_BYTES];
    memory::read(call.tid, place, &mut event)?;
    let word = |at: usize| {
        event[at..]
            .first_chunk()
            .map_or(0, |word| i32::from_ne_bytes(*word))
    };
    let (number, how) = (word(8) as u32, word(12));
    let handles = calls.proxies.handles();
    let handle = match how {
        libc::SIGEV_THREAD => descriptors.home_handle(call.tid, number),
        _ => None,
    };
    let Some(handle) = handle.filter(|&handle| handles.kind(handle) == Some(ObjectKind::Netlink)) else {
        return Ok(EXECUTE);
    };
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    );
    let socket = socket?;
    let flags = look_up(call.tid, number).map_or(0, |descriptor| descriptor.flags as i32);
    let replaced = call.listener.replace_descriptor(
        call.notification.id,
        socket.as_fd(),
        flags & libc::O_CLOEXEC != 0,
        number,
    );
    replaced?;
    // The C library's helper thread may already be blocked at home. Restart its call on the new socket.
    calls.interrupt_calls(|waiting| waiting.object == Some(handle));
    Ok(EXECUTE)
}
