//! Locks, mailboxes and service names for programs that run on different machines.
//!
//! All components are state machines without I/O: they take the time and incoming messages, and return the
//! messages to send.
//!
//! * [`agreement`]: the client side of a lock granted by a majority of hubs.
//! * [`circuits`]: direct message exchange that temporarily bypasses the hub.
//! * [`locks`]: the holders and waiters of each lock.
//! * [`mailboxes`]: message queues between senders and receivers.
//! * [`names`]: the service registry and its watchers.
//! * [`events`]: a causally ordered event log.
//! * [`hub`]: a server for locks, mailboxes, names and events, with one text protocol for any number of
//!   connections.
//! * [`protocol`]: the message format of that protocol, and its fragmentation into packets.

pub mod agreement;
pub mod circuits;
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
