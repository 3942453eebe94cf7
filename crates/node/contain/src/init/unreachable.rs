//! Finds a server that waits in vain for its user, because its port is not published.
//!
//! The servers of tests and tools are left alone: they let the kernel choose their port, get a connection from the container at
//! once, or detach themselves.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use afield_guests::contained::{FromInit, MemberCall};
use afield_link::ports::PortReport;
use afield_linux::proc::TcpListener;
use afield_linux::{Pid, Timer};

use super::Init;
use super::connections::LOOPBACKS;
use super::servers::Server;

/// How long a server must have listened without a connection.
const IDLE_TIME: Timer = Timer::new("advice", Duration::from_secs(3), Duration::from_secs(1));

/// A new network namespace chooses its ports from here on.
const EPHEMERAL_START: u16 = 32768;

/// Each watch takes a thread.
const WATCHES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Unreachable {
    watches: AtomicUsize,
    /// A job gets one hint.
    is_reported: AtomicBool,
}

/// Watches a socket that is about to listen at `address`. A failure only costs the hint.
pub(super) fn watch(init: &Arc<Init>, call: &MemberCall, socket: &OwnedFd, address: SocketAddr) {
    let state = &init.publishing.unreachable;
    let reserve = |count| (count < WATCHES_MAX).then_some(count + 1);
    if !(1..EPHEMERAL_START).contains(&address.port())
        || state.is_reported.load(Ordering::SeqCst)
        || (state
            .watches
            .try_update(Ordering::SeqCst, Ordering::SeqCst, reserve))
        .is_err()
    {
        return;
    }

    let started =
        Server::new(socket, address, (call.pid, call.arguments[0] as u32)).and_then(|mut server| {
            init.spawn(move |init| {
                std::thread::sleep(IDLE_TIME.get());
                let state = &init.publishing.unreachable;
                if is_idle(init, &mut server).unwrap_or(false)
                    && !state.is_reported.swap(true, Ordering::SeqCst)
                {
                    init.report(&FromInit::Ports(PortReport::Unreachable(address.port())));
                }
                state.watches.fetch_sub(1, Ordering::SeqCst);
                Ok(())
            })
        });
    if started.is_err() {
        state.watches.fetch_sub(1, Ordering::SeqCst);
    }
}

fn is_idle(init: &Init, server: &mut Server) -> io::Result<bool> {
    // `--publish` leads to no other address.
    let is_local = LOOPBACKS.contains(&server.address.ip()) || server.address.ip().is_unspecified();
    let first = init.publishing.first();
    if !is_local || !server.is_listening() || !first.is_some_and(|first| server.belongs_to(first)) {
        return Ok(false);
    }

    // The socket may be in a network namespace that the job has made.
    let (own, port) = (Pid::current(), server.address.port());
    let is_in_container = TcpListener::all(own)?.iter().any(|it| it.address.port() == port);
    Ok(is_in_container && !TcpListener::has_connections(own, port)?)
}
