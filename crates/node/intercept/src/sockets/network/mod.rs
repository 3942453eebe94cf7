//! Makes the outgoing TCP connections of a job with `--node-network` from the node.
//!
//! Every socket starts at home, and the node records its options. Its `connect` goes home too, which keeps the connections
//! to its own addresses. For any other, the session puts a socket of its own network namespace in the descriptor's place.
//! The node's kernel executes all I/O on that socket, and `guard` keeps it from reaching anything else.
//!
//! A socket stays at home once it is bound, listens, or is passed through a socket there.
//!
//! It also stays there if it has `O_ASYNC` or an option that the node does not set, or connects with `MSG_FASTOPEN`. A
//! socket of the node stays there after a failed `connect`, and then cannot bind, listen or reach loopback. It can be
//! passed only within its session.

mod addresses;
mod connect;
mod guard;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_guests::descriptors::{DescriptorKind, classify_link};
use afield_linux::{Errno, Pid, proc, routes, socket_options};
use afield_proxies::Proxies;
use afield_sync::{Mutex, rank};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tracing::debug;

use super::layout::read_bytes;
use super::{add_record, promotion, read_address};
use crate::calls::ERESTARTNOINTR;
use crate::forwarded::{Call, Continuation};
use crate::intercepted::InterceptedCall;
use crate::sockets::Sockets;
use crate::{Calls, Descriptors};

pub(crate) use self::guard::{guard, refusal};

/// Maximum number of `setsockopt` calls that are recorded for one socket.
const OPTIONS_MAX: usize = 64;

/// A session's use of the node's network.
#[derive(Debug, Default)]
pub struct Network {
    is_enabled: AtomicBool,
    /// By handle.
    candidates: Mutex<HashMap<u64, Candidate>, rank::SupervisorTable>,
}

/// A TCP socket at home that has no address yet.
#[derive(Debug)]
struct Candidate {
    family: AddressFamily,
    /// The creator, until another process or an epoll instance may refer to the socket.
    sole_holder: Option<Pid>,
    /// The level, name and value of each option, in the order of the calls.
    options: Vec<((i32, i32), Vec<u8>)>,
    /// An option that the node does not set.
    special_option: Option<(i32, i32)>,
}

/// Why a connection leaves from home after all.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("its socket has option {1} of level {0}")]
    Option(i32, i32),
    #[error("its socket raises signals (O_ASYNC)")]
    Signals,
    #[error("its socket is shared in a way that the node cannot reproduce")]
    Shared,
    #[error("the node cannot provide a socket: {0}")]
    Io(#[from] std::io::Error),
}

impl Network {
    /// Call before the first guest starts.
    pub fn enable(&self) {
        self.is_enabled.store(true, Ordering::Release);
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    pub(super) fn keep_at_home(&self, handle: u64) {
        self.candidates.lock().remove(&handle);
    }

    pub(crate) fn note_fork(&self, parent: Pid) {
        for candidate in self.candidates.lock().values_mut() {
            candidate.sole_holder.take_if(|holder| *holder == parent);
        }
    }
}

pub(super) fn is_ip(socket: &OwnedFd) -> bool {
    matches!(
        sockopt::socket_domain(socket),
        Ok(AddressFamily::INET | AddressFamily::INET6)
    )
}

pub(super) fn note_new(proxies: &Proxies, network: &Network, call: &InterceptedCall, handle: u64) {
    if network.is_enabled() {
        let candidate = Candidate {
            family: AddressFamily::from_raw(call.arguments[0] as _),
            sole_holder: Some(call.pid),
            options: Vec::new(),
            special_option: None,
        };
        add_record(proxies, &mut network.candidates.lock(), handle, candidate);
    }
}

/// Records that another guest or an epoll instance gets a reference to a descriptor's file.
pub(crate) fn note_reference(descriptors: &Descriptors, network: &Network, tid: Pid, number: u32) {
    if network.is_enabled()
        && let Some(handle) = descriptors.home_handle(tid, number)
        && let Some(candidate) = network.candidates.lock().get_mut(&handle)
    {
        candidate.sole_holder = None;
    }
}

/// Records a `setsockopt`. If home rejects its value, so will the node.
pub(super) fn note_option(descriptors: &Descriptors, network: &Network, call: &InterceptedCall) {
    let [number, level, name, address, length, _] = call.arguments;
    let (option, length) = ((level as i32, name as i32), length as u32 as usize);

    // Fast Open only saves time.
    if network.is_enabled()
        && option != (libc::IPPROTO_TCP, libc::TCP_FASTOPEN_CONNECT)
        && let Some(handle) = descriptors.home_handle(call.tid, number as u32)
        && let Ok(value) = read_bytes(call.tid, address, length.min(socket_options::VALUE_BYTES_MAX))
        && let Some(candidate) = network.candidates.lock().get_mut(&handle)
    {
        match socket_options::is_plain_tcp(option) && candidate.options.len() < OPTIONS_MAX {
            true => candidate.options.push((option, value)),
            false => candidate.special_option = Some(option),
        }
    }
}

/// If `call` is a `connect` that may leave from the node, returns what acts on home's decision.
pub(super) fn after_connect(
    descriptors: &Arc<Descriptors>,
    sockets: &Arc<Sockets>,
    call: &InterceptedCall,
    handle: u64,
) -> Option<Continuation> {
    if call.number != nr::CONNECT {
        sockets.network.keep_at_home(handle);
    }
    sockets.network.candidates.lock().get(&handle)?;

    let (number, address) = (
        call.arguments[0] as u32,
        routes::socket_address(&read_address(call).ok()?)?,
    );
    let (descriptors, sockets) = (Arc::clone(descriptors), Arc::clone(sockets));
    Some(Box::new(move |calls, call, reply| {
        if reply.result == Errno::EREMOTE.negated() {
            return leave_home(calls, &descriptors, &sockets, call, number, handle, address);
        }

        if [Errno::SUCCESS, Errno::EINPROGRESS, Errno::EINTR]
            .map(Errno::negated)
            .contains(&reply.result)
        {
            sockets.network.keep_at_home(handle);
        }
        calls.complete(call, &reply);
    }))
}

/// Replaces the caller's descriptor `number`, the socket `handle` at home, and has the call repeated.
fn leave_home(
    calls: &Calls,
    descriptors: &Descriptors,
    sockets: &Sockets,
    call: Call,
    number: u32,
    handle: u64,
    address: SocketAddr,
) {
    if let Err(errno) = guard::check_destination(&calls.context, call.pid, address) {
        return calls.complete(call, &errno.negated().into());
    }
    if let Some(thread) = calls.context.guests.lock().thread_mut(call.tid) {
        thread.call = None;
    }

    // Another thread may have closed or bound the socket.
    let file = descriptors
        .open_file(call.tid, number)
        .filter(|(found, _)| *found == handle);
    let candidate = sockets.network.candidates.lock().remove(&handle);
    let Some(((_, file), candidate)) = file.zip(candidate) else {
        return repeat(calls, call, Ok(()));
    };
    let flags = calls.proxies.handles().status_flags(handle, &file) as i32;
    let socket = match candidate.recreate(flags) {
        Ok(socket) => socket,
        Err(obstacle) => return repeat(calls, call, Err(obstacle)),
    };

    if candidate.sole_holder == Some(call.pid) && !has_duplicate(&calls.context, &call, handle) {
        let cloexec = flags & libc::O_CLOEXEC != 0;
        let replaced = call
            .listener
            .replace_descriptor(call.notification, socket.as_fd(), cloexec, number);
        drop(socket);
        return repeat(calls, call, replaced.map_err(Obstacle::from));
    }

    let then: promotion::OnPromoted = Box::new(|calls, call, outcome| {
        let outcome = outcome.inspect_err(|refusal| debug!("a socket of {}: {refusal:?}", call.pid));
        repeat(calls, call, outcome.map(drop).map_err(|_| Obstacle::Shared));
    });
    promotion::substitute(calls, &sockets.promotions, call, number, handle, socket, then);
}

/// Returns whether the caller may have several descriptors for `handle`.
fn has_duplicate(context: &Context, call: &Call, handle: u64) -> bool {
    let may_have =
        (context.guests.lock().process(call.pid)).is_some_and(|process| process.duplicates.may_have(handle));
    let is_same = |(_, link): &(u32, Vec<u8>)| classify_link(link) == DescriptorKind::Handle(handle);
    may_have && !proc::links(call.tid).is_ok_and(|links| links.into_iter().filter(is_same).count() == 1)
}

/// Restarts a `connect`, whose socket is no candidate any more.
fn repeat(calls: &Calls, mut call: Call, outcome: Result<(), Obstacle>) {
    if let Err(obstacle) = outcome {
        tell_user(
            &calls.context,
            call.pid,
            format!("a connection leaves from home despite --node-network, because {obstacle}"),
        );
    }

    call.cancelled = true;
    calls.complete(call, &(-ERESTARTNOINTR).into());
}

fn tell_user(context: &Context, pid: Pid, text: String) {
    if let Err(error) = context.home.notice(pid, text) {
        debug!("notifying home: {error}");
    }
}

impl Candidate {
    /// Creates an equal socket on the node. `flags` are the file status flags.
    fn recreate(&self, flags: i32) -> Result<OwnedFd, Obstacle> {
        if let Some((level, name)) = self.special_option {
            return Err(Obstacle::Option(level, name));
        }
        if flags & libc::O_ASYNC != 0 {
            return Err(Obstacle::Signals);
        }

        let mut how = SocketFlags::CLOEXEC;
        how.set(SocketFlags::NONBLOCK, flags & libc::O_NONBLOCK != 0);
        let socket = rustix::net::socket_with(self.family, SocketType::STREAM, how, None)
            .map_err(std::io::Error::from)?;
        for (option, value) in &self.options {
            if let Err(error) = socket_options::set_plain_tcp(socket.as_fd(), *option, value) {
                debug!("socket option {option:?}: {error}");
            }
        }
        Ok(socket)
    }
}
