//! Locks, mailboxes (message queues) and service names for programs that run on different machines.
//!
//! A server, called a hub, provides these to its clients. All components are state machines without I/O: they
//! take the time and incoming messages, and return the messages to send.
//!
//! * [`hub`]: the server.
//! * [`protocol`]: the text messages between clients and a hub, and their fragmentation into packets.
//! * [`locks`]: the holders and waiters of each lock.
//! * [`agreement`]: the client side of a lock that a majority of several hubs must grant.
//! * [`mailboxes`]: message queues between senders and receivers.
//! * [`names`]: the service registry and its watchers.
//! * [`events`]: a causally ordered event log.

pub mod agreement;
pub mod events;
pub mod hub;
pub mod locks;
pub mod mailboxes;
pub mod names;
pub mod protocol;
#[cfg(test)]
mod tests;

use std::time::Duration;

/// Monotonic time since an arbitrary fixed epoch.
pub type Time = Duration;

/// Identifies a client's connection to the coordination server. Closing the connection releases everything
/// that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Connection(pub u64);

/// The ID of a client request that the coordination server answers asynchronously. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// An outcome of the request `ticket`, which the hub must send to `connection`.
#[derive(Debug)]
pub struct Notice<T> {
    pub ticket: Ticket,
    pub connection: Connection,
    pub outcome: T,
}
