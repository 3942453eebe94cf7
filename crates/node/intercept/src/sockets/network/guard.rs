//! Keeps guests' sockets in the node's network from listening, and from reaching the node itself.
//!
//! Until the kernel executes a call, another thread can change both the memory and the descriptor that the session has
//! inspected. A call is therefore left to the kernel only if its registers show it to be harmless on any socket. The
//! session makes each `connect` itself, with its own copies of the socket and the address.

use std::net::SocketAddr;
use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_guests::descriptors::look_up;
use afield_linux::{Errno, Pid, routes, socket_options};

use super::{Network, addresses, connect, is_ip, tell_user};
use crate::Calls;
use crate::forward::is_socket;
use crate::intercepted::{InterceptedCall, Verdict};
use crate::sockets::read_address;
use crate::sockets::send::copy_of;

/// Decides on a call whose descriptor is not at home. Returns `None` if the node's kernel may execute it.
pub(crate) fn guard(
    calls: &Arc<Calls>,
    network: &Network,
    call: &InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    let Some(refusal) = refusal(network, call.number, &call.arguments) else {
        return Ok(None);
    };

    let number = call.arguments[0] as i32;
    if !is_socket(call.tid, number as u32) {
        return Err(look_up(call.tid, number as u32).map_or(Errno::EBADF, |_| Errno::ENOTSOCK));
    }
    let socket = copy_of(call.pid, &calls.context, number)?;
    if call.number != nr::CONNECT || !is_ip(&socket) {
        return Err(refusal);
    }

    let address = read_address(call)?;
    let destination = match address
        .first_chunk()
        .map(|family| u16::from_ne_bytes(*family).into())
    {
        Some(libc::AF_UNSPEC) => None,
        Some(libc::AF_INET | libc::AF_INET6) | None => {
            Some(routes::socket_address(&address).ok_or(Errno::EINVAL)?)
        }
        Some(_) => return Err(Errno::EAFNOSUPPORT),
    };
    if let Some(destination) = destination {
        check_destination(&calls.context, call.pid, destination)?;
    }
    connect::begin(calls, call, socket, destination).map(Some)
}

/// Returns an error if the node's kernel must not execute a call with these registers.
pub(crate) fn refusal(network: &Network, number: u32, arguments: &[u64; 6]) -> Option<Errno> {
    let [_, second, third, fourth, ..] = arguments.map(|argument| argument as i32);
    Some(match number {
        _ if !network.is_enabled() => return None,
        nr::CONNECT => Errno::EOPNOTSUPP,
        nr::SENDMSG if third & libc::MSG_FASTOPEN != 0 => Errno::EOPNOTSUPP,
        nr::SENDTO | nr::SENDMMSG if fourth & libc::MSG_FASTOPEN != 0 => Errno::EOPNOTSUPP,
        nr::BIND | nr::LISTEN => Errno::EINVAL,
        nr::SETSOCKOPT if !is_harmless((second, third)) => Errno::ENOPROTOOPT,
        _ => return None,
    })
}

/// Returns whether a guest may set an option. The kernel refuses those that need a privilege.
fn is_harmless(option: (i32, i32)) -> bool {
    match option {
        (libc::SOL_SOCKET, name) => !matches!(
            name,
            libc::SO_BINDTODEVICE | libc::SO_BINDTOIFINDEX | libc::SO_DONTROUTE
        ),
        (libc::IPPROTO_TCP, name) => !matches!(name, libc::TCP_FASTOPEN_CONNECT | libc::TCP_ULP),
        _ => socket_options::is_plain_tcp(option),
    }
}

/// Refuses the addresses whose services trust the node's own processes.
pub(super) fn check_destination(context: &Context, pid: Pid, destination: SocketAddr) -> Result<(), Errno> {
    let address = destination.ip().to_canonical();
    let why = match addresses::refusal(address) {
        Some(why) => why.to_owned(),
        None => match routes::is_local(address) {
            Ok(false) => return Ok(()),
            Ok(true) => "it is the node's own".to_owned(),
            Err(error) => format!("the node cannot read its routes ({error})"),
        },
    };

    let text = format!(
        "--node-network does not reach the address {address}, because {why}; without that option, connections leave from home"
    );
    tell_user(context, pid, text);
    Err(Errno::EACCES)
}
