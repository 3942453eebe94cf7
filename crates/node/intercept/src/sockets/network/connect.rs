//! Makes a guest's `connect` on a socket in the node's network.
//!
//! Each call has a thread, because the guest shares the socket's flags and so can make any attempt block.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use afield_abi::syscalls::Restart;
use afield_context::threads::start;
use afield_linux::Errno;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::io::{ioctl_fionbio, retry_on_intr};
use rustix::net::sockopt::{Timeout, socket_timeout};

use crate::Calls;
use crate::forwarded::ReplyAction;
use crate::intercepted::{InterceptedCall, Verdict, later};

/// How often a blocked call checks for a signal and for its timeout.
const CHECK_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 10_000_000,
};

/// Starts to connect `socket` to a destination that has been checked. Without one, disconnects it.
pub(super) fn begin(
    calls: &Arc<Calls>,
    call: &InterceptedCall,
    socket: OwnedFd,
    destination: Option<SocketAddr>,
) -> Result<Verdict, Errno> {
    let deadline =
        socket_timeout(&socket, Timeout::Send)?.and_then(|timeout| Instant::now().checked_add(timeout));
    let restart = deadline.map_or(Restart::Restart, |_| Restart::Fails);
    let pending = call.pending((ReplyAction::Answer, Vec::new()), restart, None);

    let own = Arc::clone(calls);
    let run = move |id| {
        let result = match destination {
            Some(destination) => connect(&socket, destination, deadline, || own.is_cancelled(id)),
            None => rustix::net::connect_unspec(&socket).map_err(Errno::from),
        };

        // The guest's `close` must be the last.
        drop(socket);
        if let Some(call) = own.take_call(id) {
            own.complete(call, &result.map_or_else(Errno::negated, |()| 0).into());
        }
    };
    let start = |id| start("connect", move || run(id)).map_err(Errno::from);
    later(calls.begin(pending, true, start))
}

fn connect(
    socket: &OwnedFd,
    destination: SocketAddr,
    deadline: Option<Instant>,
    is_cancelled: impl Fn() -> bool,
) -> Result<(), Errno> {
    if fcntl_getfl(socket)?.contains(OFlags::NONBLOCK) {
        return Ok(rustix::net::connect(socket, &destination)?);
    }

    let attempt = || -> Result<(), Errno> {
        ioctl_fionbio(socket, true)?;
        let result = rustix::net::connect(socket, &destination);
        ioctl_fionbio(socket, false)?;
        Ok(result?)
    };
    let unfinished = match attempt() {
        Err(errno @ (Errno::EINPROGRESS | Errno::EALREADY)) => errno,
        result => return result,
    };

    let mut polls = [PollFd::new(socket, PollFlags::OUT)];
    while retry_on_intr(|| poll(&mut polls, Some(&CHECK_INTERVAL)))? == 0 {
        if is_cancelled() {
            return Err(Errno::EINTR);
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(unfinished);
        }
    }
    // The second call returns the outcome of the first.
    attempt()
}
