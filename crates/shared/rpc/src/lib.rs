//! Remote procedure calls with explicit failure semantics.
//!
//! An interface is written once, as a trait with attributes ([`macro@interface`]), from which the client and server
//! stubs are generated. Beneath the stubs are state machines without I/O or clocks, which take the time and
//! incoming messages and produce outgoing messages.
//!
//! * [`interface`](mod@interface): interface descriptions: operations, their [`Semantics`], and version
//!   matching.
//! * [`envelope`]: message formats.
//! * [`client`]: a client's call table: retransmission, failover, timeouts, cancellation.
//! * [`server`]: a server's request tracking and reply cache.
//! * [`stages`]: per-stage timing of a call.
//! * [`endpoint`]: a thread-safe client and server on one ordered connection.
//!
//! | semantics | executed | after a lost message | after a server crash |
//! |---|---|---|---|
//! | `maybe` | 0 or 1 times | no retry | no retry |
//! | `at_least_once` | 1 or more times | retransmitted, eventually to another server | retransmitted |
//! | `at_most_once` | 0 or 1 times; once if it succeeds | retransmitted; the server caches its replies | the call fails |
//!
//! # Lock order
//!
//! An endpoint's state and a pending call's result slot are not locked together. The endpoint collects
//! outgoing messages and completed calls under its lock, and releases it before it sends the messages or runs
//! the continuations. A continuation may therefore use the endpoint again.

#[cfg(test)]
extern crate self as afield_rpc;

pub mod client;
pub mod endpoint;
pub mod envelope;
pub mod interface;
pub mod server;
pub mod stages;
#[cfg(test)]
mod tests;
mod window;

use std::time::Duration;

use thiserror::Error;

pub use afield_rpc_macros::interface;
pub use endpoint::{Answer, Caller, DispatchError, Execution, Pending};
pub use interface::{BindError, Interface, Offer, Operation, Semantics};

/// Support code for generated stubs.
#[doc(hidden)]
pub mod stub {
    pub use postcard;
    pub use serde;

    use serde::{Deserialize, Serialize};

    use crate::CallError;

    /// Marshals arguments or results.
    pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CallError> {
        postcard::to_stdvec(value).map_err(|_| CallError::Unmarshallable)
    }

    /// Unmarshals arguments or results; trailing bytes are an error.
    pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CallError> {
        match postcard::take_from_bytes(bytes) {
            Ok((value, [])) => Ok(value),
            _ => Err(CallError::Garbled),
        }
    }
}

/// A timestamp on the caller's clock, relative to an arbitrary but fixed origin.
pub type Time = Duration;

/// A peer's transport address.
pub type Address = u64;

/// An RPC message that a client or server has queued for sending, with its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The destination address.
    pub to: Address,
    /// An encoded [`envelope::Envelope`].
    pub bytes: Vec<u8>,
}

/// The reason a call failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CallError {
    /// The RPC timed out before its reply arrived. The server may still have executed it.
    #[error("{operation}: no answer within {} ms", limit.as_millis())]
    TimedOut {
        /// The operation's name.
        operation: &'static str,
        /// The timeout that the RPC exceeded.
        limit: Duration,
    },
    /// The server disappeared or restarted while the RPC was outstanding. It may have executed the RPC first.
    #[error("the server was lost during the call")]
    ServerLost,
    /// The caller cancelled the call, which may have been executed.
    #[error("the call was cancelled")]
    Cancelled,
    /// No RPC server accepts this client for the requested interface and version.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The RPC was not sent, because the client has reached its limit of outstanding calls.
    #[error("too many calls at a time")]
    TooMany,
    /// The server is at capacity. The call was not executed.
    #[error("the server has too many calls")]
    Busy,
    /// The server rejected the RPC. Either it did not understand the request and executed nothing, or the
    /// handler dropped its `Answer` without sending a result.
    #[error("the server did not understand the call")]
    Rejected,
    /// The RPC's result cannot be decoded.
    #[error("the result of the call is garbled")]
    Garbled,
    /// The RPC's arguments cannot be serialized.
    #[error("the arguments of the call cannot be marshalled")]
    Unmarshallable,
    /// The RPC's arguments exceed the transport's maximum message size.
    #[error("the arguments of the call are too large ({0} bytes)")]
    TooLarge(usize),
    /// The connection failed or was closed.
    #[error("the connection is closed: {0}")]
    Connection(String),
}

/// Configuration of an RPC client or server.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The transport's delivery guarantees.
    pub transport: Transport,
    /// Maximum number of concurrent RPCs. A client applies this limit to its outstanding calls. A server
    /// applies it to each client session's executing requests.
    pub calls_max: usize,
    /// Maximum bytes of replies that an RPC server caches for retransmission, per client and interface.
    pub reply_cache_bytes_max: usize,
    /// Maximum number of bindings (sessions, one per client and interface) that a server keeps.
    pub bindings_max: usize,
    /// Time after which an RPC server drops a silent client's session. `None` if the transport reports
    /// disconnections.
    pub lease: Option<Duration>,
}

/// The delivery guarantees of a transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// The transport delivers each RPC message exactly once and in order, unless the connection ends.
    Ordered,
    /// Messages may be lost, duplicated or reordered.
    Datagram {
        /// Initial retransmission timeout; doubles after each attempt.
        retry_first: Duration,
        /// Maximum retransmission timeout.
        retry_max: Duration,
        /// How many times the client sends an unanswered RPC before trying the next server.
        tries_per_server: u32,
    },
}

impl Settings {
    /// Returns the settings for an ordered, exactly-once connection.
    pub fn ordered() -> Self {
        Self {
            transport: Transport::Ordered,
            calls_max: 1 << 16,
            reply_cache_bytes_max: 0,
            bindings_max: 64,
            lease: None,
        }
    }

    /// Returns the settings for a lossy datagram transport.
    pub fn datagram() -> Self {
        Self {
            transport: Transport::Datagram {
                retry_first: Duration::from_millis(100),
                retry_max: Duration::from_secs(2),
                tries_per_server: 4,
            },
            calls_max: 1024,
            reply_cache_bytes_max: 1 << 20,
            bindings_max: 1024,
            lease: Some(Duration::from_secs(30)),
        }
    }
}
