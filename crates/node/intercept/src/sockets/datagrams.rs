//! Recognizes the UNIX datagrams that go to another guest, so that their descriptors can stay on the node.
//!
//! A datagram socket has no peer credentials. The node therefore records the names to which guests bind and connect.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_linux::Pid;
use afield_proxies::Proxies;
use afield_sync::{Mutex, rank};

use super::send::{fail_unsent, query, query_socket};
use super::{add_record, read_address};
use crate::Calls;
use crate::forwarded::{Call, Continuation, Reply, ReplyAction};
use crate::intercepted::InterceptedCall;

const FAMILY: [u8; 2] = (libc::AF_UNIX as u16).to_ne_bytes();

/// The length of an address that the kernel has chosen: the family, a NUL and five digits.
const AUTOMATIC_BYTES: usize = 8;

/// The UNIX datagram sockets that guests have created, by handle.
#[derive(Debug, Default)]
pub(crate) struct Datagrams(Mutex<HashMap<u64, Socket>, rank::SupervisorTable>);

#[derive(Debug, Default)]
struct Socket {
    name: Option<Name>,
    peer: Option<Name>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Name {
    Abstract(Vec<u8>),
    Path(PathBuf),
}

impl Name {
    /// Decodes an address of thread `tid`.
    fn of(tid: Pid, address: &[u8]) -> Option<Self> {
        match address.strip_prefix(&FAMILY)? {
            [] => None,
            [0, name @ ..] => Some(Self::Abstract(name.to_vec())),
            path => {
                let path = OsStr::from_bytes(path.split(|byte| *byte == 0).next()?);
                let directory = std::fs::read_link(format!("/proc/{tid}/cwd")).ok()?;
                Some(Self::Path(directory.join(path)))
            }
        }
    }
}

pub(super) fn note_new(proxies: &Proxies, datagrams: &Datagrams, handle: u64) {
    add_record(proxies, &mut datagrams.0.lock(), handle, Socket::default());
}

/// If `call` binds or connects a datagram socket, returns what records the name and completes the call.
pub(super) fn after_naming(
    datagrams: &Arc<Datagrams>,
    call: &InterceptedCall,
    handle: u64,
) -> Option<Continuation> {
    if call.number == nr::LISTEN || !datagrams.0.lock().contains_key(&handle) {
        return None;
    }

    let address = read_address(call).ok()?;
    let datagrams = Arc::clone(datagrams);
    Some(Box::new(move |calls, call, reply| match reply.result {
        0 if address == FAMILY => record_automatic(calls, &datagrams, call, handle),
        0 => record(calls, &datagrams, call, handle, &address),
        _ => calls.complete(call, &reply),
    }))
}

/// Asks home for the name that its kernel has chosen.
fn record_automatic(calls: &Calls, datagrams: &Arc<Datagrams>, mut call: Call, handle: u64) {
    let datagrams = Arc::clone(datagrams);
    call.then = ReplyAction::Continue(Box::new(move |calls, call, reply| {
        record(
            calls,
            &datagrams,
            call,
            handle,
            reply.data.get(..AUTOMATIC_BYTES).unwrap_or_default(),
        );
    }));

    let header = query(&call, nr::GETSOCKNAME, [handle, 0, 0, 0, 0]);
    let sent = query_socket(calls, call, header, 1, AUTOMATIC_BYTES);
    fail_unsent(calls, sent, Reply::from(0));
}

fn record(calls: &Calls, datagrams: &Datagrams, call: Call, handle: u64, address: &[u8]) {
    let name = Name::of(call.tid, address);
    match datagrams.0.lock().get_mut(&handle) {
        Some(socket) if call.number == nr::BIND => socket.name = name,
        Some(socket) => socket.peer = name,
        None => {}
    }
    calls.complete(call, &Reply::from(0));
}

/// Returns whether a message from socket `handle` to `address`, or else to its peer, arrives at a guest.
///
/// Another process can replace a socket's file. A path therefore counts only if the message `has_node_files`, which could
/// not reach that process anyway.
pub(super) fn reaches_guest(
    proxies: &Proxies,
    datagrams: &Datagrams,
    tid: Pid,
    handle: u64,
    address: Option<&[u8]>,
    has_node_files: bool,
) -> bool {
    let name = match address.filter(|address| !address.is_empty()) {
        Some(address) => Name::of(tid, address),
        None => datagrams
            .0
            .lock()
            .get(&handle)
            .and_then(|socket| socket.peer.clone()),
    };
    let Some(name) = name.filter(|name| has_node_files || matches!(name, Name::Abstract(_))) else {
        return false;
    };

    let handles = proxies.handles();
    datagrams
        .0
        .lock()
        .iter()
        .any(|(handle, socket)| socket.name.as_ref() == Some(&name) && handles.is_known(*handle))
}
