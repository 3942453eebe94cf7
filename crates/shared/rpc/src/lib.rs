//! Remote procedure calls with explicit failure semantics.
//!
//! An interface is written once, as a trait with attributes ([`macro@interface`]), from which the client and server
//! stubs are generated. Beneath the stubs are state machines without I/O or clocks, which take the time and
//! incoming messages and produce outgoing messages.
//!
//! * [`interface`](mod@interface): interface descriptions: operations, their [`Semantics`], and version
//!   matching.
//! * [`envelope`]: message formats.
//! * `client`: a client's call table: timeouts and cancellation.
//! * `server`: a server's table of the requests being executed.
//! * [`stages`]: per-stage timing of a call.
//! * [`endpoint`]: a thread-safe client and server on one ordered connection.
//!
//! # Failures
//!
//! This crate never retransmits. The link below it delivers each message once and in order, also across
//! reconnections, so no call is executed twice.
//!
//! | failure | result |
//! |---|---|
//! | the peer lacks the interface, or has another version | a [`BindError`] in the handshake |
//! | a request or reply is lost | the link sends it again, and drops duplicates |
//! | the server does not answer in time | [`CallError::TimedOut`], and the request is cancelled |
//! | the server is gone | [`CallError::Connection`]; the operation's [`Semantics`] say whether the caller may repeat it |
//! | the client is gone | the connection ends, and replies are dropped |
//!
//! # Locks
//!
//! An endpoint releases its lock before it sends messages or runs continuations. A continuation may therefore use the endpoint again.

#[cfg(test)]
extern crate self as afield_rpc;

mod client;
pub mod endpoint;
pub mod envelope;
pub mod interface;
mod server;
pub mod stages;
#[cfg(test)]
mod tests;
mod window;

use std::time::Duration;

use thiserror::Error;

pub use afield_rpc_macros::interface;
pub use client::CallId;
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
        postcard::to_vec(value).map_err(|_| CallError::Unmarshallable)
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
type Time = Duration;

/// Maximum number of concurrent calls on one interface. A client that exceeds it violates the protocol.
const CALLS_MAX: usize = 1 << 16;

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
    /// The server no longer serves the interface. It may have executed the RPC first.
    #[error("the server was lost during the call")]
    ServerLost,
    /// The caller cancelled the call, which may have been executed.
    #[error("the call was cancelled")]
    Cancelled,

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
