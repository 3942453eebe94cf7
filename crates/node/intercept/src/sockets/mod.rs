//! Forwards guests' socket calls to home.
//!
//! The node copies data to and from guest memory, and the deputy executes the call. Socket options that
//! contain pointers are rejected, because the pointers would be invalid in the deputy. Packet filters are an
//! exception: their instructions are copied.
//!
//! Calls on node-local sockets (`socketpair`) are intercepted too, because seccomp cannot tell sockets apart.
//! The node's kernel executes those calls. If one passes a descriptor that is held at home, afield also makes
//! it available to the receiver's deputy.

pub(crate) mod datagram_pairs;
mod datagrams;
mod file_receivers;
pub(crate) mod foreign;
mod layout;
pub mod network;
pub mod promotion;
mod receive;
mod send;

use std::collections::HashMap;
use std::sync::Arc;

use afield_abi::sockets::{self, FILTER_INSTRUCTION_BYTES, FILTER_INSTRUCTIONS_MAX, OptionValue};
use afield_abi::syscalls::{self, Restart, nr};
use afield_guests::descriptors::has_free_descriptor;
use afield_guests::sys::seccomp::{Answer, Notification};
use afield_link::message::NAME_BYTES_MAX;
use afield_link::wire::{CallContext, HandleOp};
use afield_linux::Errno;
use afield_linux::proc::FileClass;
use afield_linux::socket_options::SO_INQ;
use afield_proxies::ObjectKind;
use afield_proxies::{Operation, Proxies};
#[cfg(test)]
use afield_sync::Mutex;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use self::layout::{read_bytes, read_struct, write_bytes};
use crate::forward::Forwarder;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::installer::NewDescriptor;
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::sockets::network::Network;
use crate::{Calls, Descriptors};

pub(crate) use self::receive::receive;
pub(crate) use self::send::send;

/// A lock that keeps tests from spawning programs while other tests close sockets. Until `execve`, a child
/// holds all descriptors of the test process open, so a socket's peer would not see the close.
#[cfg(test)]
static STARTING: Mutex<()> = Mutex::new(());

/// Maximum number of bytes of a guest's socket send or receive that are transferred in one round trip to
/// home. Larger transfers are split, which is safe because no datagram is this large.
const CHUNK_BYTES: usize = 1 << 20;

/// The records of guests' sockets, and of the descriptors that pass through them.
#[derive(Debug, Default)]
pub struct Sockets {
    pub network: network::Network,
    pub promotions: Arc<promotion::Promotions>,
    datagrams: Arc<datagrams::Datagrams>,
    file_receivers: file_receivers::FileReceivers,
}

/// Returns the restart behaviour of a send or receive call that is interrupted at home.
fn restart(notification: &Notification) -> Restart {
    let row = syscalls::row(notification.number as u32);
    row.map_or(Restart::Always, |row| row.restart(&notification.arguments))
}

/// Records that the `socket` in `call` is about to create `handle`.
pub(crate) fn note_new(proxies: &Proxies, sockets: &Sockets, call: &InterceptedCall, handle: u64) {
    let [family, kind, protocol, ..] = call.arguments.map(|argument| argument as i32);
    match (
        family,
        kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK),
        protocol,
    ) {
        (libc::AF_NETLINK, ..) => proxies.handles().set_kind(handle, ObjectKind::Netlink),
        (libc::AF_UNIX, libc::SOCK_DGRAM, _) => datagrams::note_new(proxies, &sockets.datagrams, handle),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM, 0 | libc::IPPROTO_TCP) => {
            network::note_new(proxies, &sockets.network, call, handle)
        }
        _ => {}
    }
}

/// Adds a socket's record to `table`. Those of closed sockets are removed whenever the table would have to grow.
fn add_record<T>(proxies: &Proxies, table: &mut HashMap<u64, T>, handle: u64, record: T) {
    if table.len() == table.capacity() {
        table.retain(|handle, _| proxies.handles().is_known(*handle));
        table.reserve(table.len());
    }
    table.insert(handle, record);
}

/// Handles `bind`, `connect` and `listen`. Returns `None` if the call only has to be forwarded.
pub(crate) fn use_address(
    descriptors: &Arc<Descriptors>,
    sockets: &Arc<Sockets>,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    let Some(handle) = descriptors.home_handle(call.tid, call.arguments[0] as u32) else {
        return Ok(None);
    };

    let (context, then) = if let Some(then) = network::after_connect(descriptors, sockets, call, handle) {
        (CallContext::NodeNetwork, then)
    } else if let Some(then) = datagrams::after_naming(&sockets.datagrams, call, handle) {
        (CallContext::None, then)
    } else {
        return Ok(None);
    };
    forwarder
        .forward(&call.with_context(context), ReplyAction::Continue(then))
        .map(Some)
}

/// Copies the address of a `bind` or `connect`.
fn read_address(call: &InterceptedCall) -> Result<Vec<u8>, Errno> {
    match call.arguments[2] as u32 as usize {
        length @ ..=NAME_BYTES_MAX => read_bytes(call.tid, call.arguments[1], length),
        _ => Err(Errno::EINVAL),
    }
}

/// Handles the special cases of `getsockopt` and `setsockopt`. Returns `None` for an ordinary option.
///
/// An option is special if its value contains a pointer or descriptor, which cannot simply be copied
/// between machines. `SO_ERROR` is special if the node has saved an error for the socket.
pub(crate) fn set_option(
    calls: &Calls,
    descriptors: &Descriptors,
    network: &Network,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    let arguments = notification.arguments;
    let number = notification.number as u32;
    let (level, name) = (arguments[1] as i32, arguments[2] as i32);
    if (number, level, name) == (nr::GETSOCKOPT, libc::SOL_SOCKET, libc::SO_ERROR)
        && let Some(handle) = descriptors.home_handle(tid, arguments[0] as u32)
        && let Some(errno) = calls.proxies.streams().take_failure(handle)
    {
        let length: i32 = read_struct(tid, arguments[4])?;
        let length = usize::try_from(length).map_err(|_| Errno::EINVAL)?.min(4);
        write_bytes(tid, arguments[3], &errno.as_raw().to_ne_bytes()[..length])?;
        write_bytes(tid, arguments[4], &(length as i32).to_ne_bytes())?;
        return Ok(Some(Verdict::Answer(Answer::Result(0))));
    }

    // A negative timeout means not to wait. Home cannot tell it from none, and accepted sockets inherit it.
    const SO_RCVTIMEO_NEW: i32 = 66;
    if matches!(
        (number, level, name),
        (
            nr::SETSOCKOPT,
            libc::SOL_SOCKET,
            libc::SO_RCVTIMEO | SO_RCVTIMEO_NEW
        )
    ) && read_struct(tid, arguments[3]).is_ok_and(|seconds: i64| seconds < 0)
    {
        calls.proxies.streams().block_at_home();
    }

    if number == nr::SETSOCKOPT {
        network::note_option(descriptors, network, call);
    }

    let value = sockets::option_value(level, name, number == nr::SETSOCKOPT);
    if value == OptionValue::Bytes {
        return Ok(None);
    }
    let Some(handle) = descriptors.home_handle(tid, arguments[0] as u32) else {
        return Ok(Some(Verdict::Answer(Answer::Continue)));
    };
    if value == OptionValue::Refused {
        forwarder.report(pid, number, Errno::ENOPROTOOPT);
        return Err(Errno::ENOPROTOOPT);
    }
    if value == OptionValue::Process {
        return peer_process(calls, call, handle).map(Some);
    }
    /// `struct sock_fprog`.
    #[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
    #[repr(C)]
    struct Program {
        length: u16,
        padding: [u16; 3],
        address: u64,
    }
    if arguments[4] as i32 != size_of::<Program>() as i32 {
        return Err(Errno::EINVAL);
    }
    let program: Program = read_struct(tid, arguments[3])?;
    let count = usize::from(program.length);
    if count == 0 || count > FILTER_INSTRUCTIONS_MAX {
        return Err(Errno::EINVAL);
    }
    let instructions = read_bytes(tid, program.address, count * FILTER_INSTRUCTION_BYTES)?;
    let pending = call.pending((ReplyAction::Answer, Vec::new()), Restart::Always, Some(handle));
    let option = u64::from(level as u32) << 32 | u64::from(name as u32);
    let send = |id| {
        Operation {
            argument: option,
            data: &instructions,
            ..Operation::for_call(HandleOp::Filter, handle)
        }
        .send(&calls.proxies, pid, id)
    };
    later(calls.begin(pending, false, send)).map(Some)
}

/// Handles `getsockopt(SO_PEERPIDFD)`, whose value is a new descriptor.
fn peer_process(calls: &Calls, call: &InterceptedCall, handle: u64) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    let [place, length_place] = [notification.arguments[3], notification.arguments[4]];
    let length: i32 = read_struct(tid, length_place)?;
    let length = usize::try_from(length)
        .map_err(|_| Errno::EINVAL)?
        .min(size_of::<i32>());
    // Check that the buffer is writable before creating a descriptor whose number could not be returned.
    let there = read_bytes(tid, place, length)?;
    write_bytes(tid, place, &there)?;
    if !has_free_descriptor(tid) {
        return Err(Errno::EMFILE);
    }
    let process = calls.proxies.handles().allocate(1);
    calls.proxies.handles().add(process, ObjectKind::Stream, 0);
    let go_on = move |calls: &Arc<Calls>, call: Call, reply: Reply| {
        let result = if reply.result < 0 {
            calls.proxies.handles().forget(process);
            reply.result
        } else {
            match give_process(calls, &call, process, place, length, length_place) {
                Ok(()) => 0,
                Err(errno) => errno.negated(),
            }
        };
        calls.complete(call, &Reply { result, ..reply });
    };
    let pending = call.pending(
        (ReplyAction::Continue(Box::new(go_on)), Vec::new()),
        Restart::Always,
        None,
    );
    let send = |id| {
        Operation {
            argument: process,
            ..Operation::for_call(HandleOp::PeerProcess, handle)
        }
        .send(&calls.proxies, pid, id)
    };
    later(calls.begin(pending, false, send))
}

fn give_process(
    calls: &Calls,
    call: &Call,
    handle: u64,
    place: u64,
    length: usize,
    length_place: u64,
) -> Result<(), Errno> {
    let gift = NewDescriptor {
        handle,
        flags: (libc::O_RDWR | libc::O_CLOEXEC) as u32,
        offset: None,
        answers: false,
    };
    let installed = calls.installer.install(&call.listener, call.notification, gift);
    let number = installed.map_err(|error| {
        calls.proxies.handles().forget(handle);
        calls.close_object(call.pid, handle);
        Errno::from(&error)
    })?;
    write_bytes(call.tid, place, &number.to_ne_bytes()[..length])?;
    write_bytes(call.tid, length_place, &(length as i32).to_ne_bytes())
}

/// Returns whether `call` gives a socket pair on the node an option that a move would lose.
pub(crate) fn sets_unreadable_option(call: &InterceptedCall) -> bool {
    let [number, level, name, ..] = call.arguments.map(|argument| argument as i32);
    (call.number, level, name) == (nr::SETSOCKOPT, libc::SOL_SOCKET, SO_INQ)
        && FileClass::of_descriptor(call.tid, number as u32).is_ok_and(FileClass::is_socket)
}
