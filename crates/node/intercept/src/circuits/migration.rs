//! Migrates a guest's connections to mailboxes (afield's message queues).
//!
//! Reads and writes on such a connection are handled either by home or by the guest's node. Home takes over
//! before the guest is stopped, and later delegates the connection to the destination node. If other
//! processes share the connection, home keeps handling it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_guests::descriptors::{DescriptorKind, descriptor_kind};
use afield_link::migration::{MailConnection, Refusal};

use super::state::Socket;
use super::{SOCKETS_MAX, take_back};
use crate::SupervisorState;

/// Returns the handles of a process's files and sockets that are open at home.
fn handles_of(leader: i32) -> io::Result<Vec<u64>> {
    let numbers = std::fs::read_dir(format!("/proc/{leader}/fd"))?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let handles = numbers.filter_map(|number| match descriptor_kind(leader, number) {
        Some(DescriptorKind::Handle(handle)) => Some(handle),
        _ => None,
    });
    Ok(handles.collect())
}

/// Hands a guest's message-queue sockets back to home before the guest migrates. The node may have been
/// answering calls on these sockets in place of home.
///
/// Blocks until home is serving them again. On failure, returns the reason why the guest cannot leave yet.
pub fn depart(supervisor: &Arc<SupervisorState>, leader: i32) -> Result<(), Refusal> {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return Ok(());
    }
    match take_back(supervisor, &handles_of(leader)?, |socket| {
        socket.is_leaving = true
    }) {
        true => Ok(()),
        false => Err(Refusal::temporary("home did not reclaim its mailbox")),
    }
}

/// Allows this node to serve guest `pid`'s message-queue sockets again after an aborted migration. The
/// sockets were handed back to home when the migration began.
pub fn abort_departure(supervisor: &SupervisorState, pid: u32) {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return;
    }
    let leader = supervisor.mount.guests.leader_of(pid);
    let own = leader
        .and_then(|leader| handles_of(leader).ok())
        .unwrap_or_default();
    let mut state = supervisor.circuits.lock();
    for handle in own {
        if let Some(socket) = state.sockets.get_mut(&handle) {
            socket.is_leaving = false;
        }
    }
}

/// Describes a migrating guest's connections to afield mailboxes (message queues), for the destination node.
/// The guest must be stopped. Sockets that only home may serve are omitted, such as those shared with other
/// guests.
pub fn describe(supervisor: &SupervisorState, (pid, leader): (u32, i32)) -> io::Result<Vec<MailConnection>> {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return Ok(Vec::new());
    }
    let mut of_others = Vec::new();
    for (_, other) in supervisor
        .mount
        .guests
        .leaders()
        .into_iter()
        .filter(|(other, _)| *other != pid)
    {
        // An exiting process has no descriptors.
        of_others.extend(handles_of(other).unwrap_or_default());
    }
    let own = handles_of(leader)?;
    let mut state = supervisor.circuits.lock();
    let sockets = state
        .sockets
        .iter_mut()
        .filter(|(handle, _)| own.contains(handle));
    let described = sockets.filter_map(|(handle, socket)| {
        socket.is_unlendable |= socket.pid != pid || of_others.contains(handle);
        (!socket.is_unlendable).then(|| MailConnection {
            handle: *handle,
            endpoint: socket.place.clone(),
            written: socket.written,
            read: socket.read,
            is_blocking: socket.is_blocking,
            receive_timeout: socket.limit,
        })
    });
    Ok(described.collect())
}

/// Starts tracking guest `pid`'s connections to afield mailboxes (message queues). The guest has just
/// migrated to this node.
pub fn arrive(supervisor: &SupervisorState, pid: u32, connections: Vec<MailConnection>) {
    if connections.is_empty() || supervisor.mount.leases.is_some() {
        return;
    }
    let mut state = supervisor.circuits.lock();
    state.forget_ended(supervisor);
    for connection in connections {
        let is_lent = |socket: &Socket| socket.lent.is_some();
        if state.sockets.len() >= SOCKETS_MAX || state.sockets.get(&connection.handle).is_some_and(is_lent) {
            continue;
        }
        let socket = Socket {
            written: connection.written,
            read: connection.read,
            is_blocking: connection.is_blocking,
            limit: connection.receive_timeout,
            ..Socket::new(pid, connection.endpoint)
        };
        state.sockets.insert(connection.handle, socket);
    }
    supervisor.circuits.in_use.store(true, Ordering::Release);
}
