//! RPC message formats.

use serde::{Deserialize, Serialize, Serializer};

use crate::CallError;
use crate::interface::BindError;

/// The id of an RPC session, which a server grants per client and interface. Ids only increase, even across
/// crashes, so a restarted server can recognize requests from its earlier sessions.
pub type Binding = u64;

/// An RPC message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Envelope<'a> {
    /// A client's request to open a session for one of the server's RPC interfaces.
    Bind {
        /// The id by which the RPC server recognizes this client, even after the client restarts.
        client: u64,
        /// The client's incarnation number, which increases each time the client restarts. A new incarnation
        /// supersedes all earlier ones.
        epoch: u64,
        /// The interface name.
        name: &'a str,
        /// The required interface version.
        version: u32,
    },
    /// The server's reply to `Bind`.
    Bound {
        /// The `epoch` of the `Bind` message that this reply answers.
        epoch: u64,
        /// The name of the RPC interface, copied from the client's `Bind` message.
        name: &'a str,
        /// The RPC session id that the server granted, or its reason for refusing.
        outcome: Result<Binding, BindError>,
    },
    /// A call that expects a reply.
    Request {
        /// The id of the caller's RPC session. The server granted it in reply to the caller's `Bind` message.
        binding: Binding,
        /// The request's sequence number. The client counts from 1 in each RPC session.
        number: u64,
        /// The client has finished with all requests below this sequence number, so the server may discard
        /// its cached replies to them.
        floor: u64,
        /// The index of the operation to call within the session's RPC interface.
        operation: u16,
        /// The marshalled arguments.
        #[serde(with = "serde_bytes")]
        arguments: &'a [u8],
    },
    /// A notification: a call without a reply.
    Notification {
        /// The id of the caller's RPC session. The server granted it in reply to the caller's `Bind` message.
        binding: Binding,
        /// The client's sequence number for this one-way RPC. RPCs that expect a reply are numbered
        /// separately.
        number: u64,
        /// The index of the operation to call within the session's RPC interface.
        operation: u16,
        /// The marshalled arguments.
        #[serde(with = "serde_bytes")]
        arguments: &'a [u8],
    },
    /// The reply to a request.
    Reply {
        /// The client's session id, copied from the RPC request that this reply answers.
        binding: Binding,
        /// The sequence number of the RPC request that this reply answers.
        number: u64,
        /// The RPC's marshalled result, or the reason why the server refused to execute the RPC.
        #[serde(borrow, serialize_with = "serialize_outcome")]
        outcome: Result<&'a [u8], Refusal>,
    },
    /// Cancels a request whose result the caller no longer needs.
    Cancel {
        /// The id of the RPC session in which the cancelled request was sent.
        binding: Binding,
        /// The sequence number of the earlier RPC request that this message refers to.
        number: u64,
    },
    /// A client keepalive, which also acknowledges finished requests.
    Keepalive {
        /// The id of the client's session to keep alive.
        binding: Binding,
        /// The client has finished with all requests below this sequence number, so the server may discard
        /// its cached replies to them.
        floor: u64,
    },
}

/// Serializes an RPC's outcome, writing the result bytes as one block. By default, serde would process the
/// slice byte by byte.
fn serialize_outcome<S: Serializer>(
    outcome: &Result<&[u8], Refusal>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    outcome.map(serde_bytes::Bytes::new).serialize(serializer)
}

/// Why a request was not executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The request belongs to an RPC session that is unknown to the server or has expired.
    UnknownBinding,
    /// The RPC server is too busy to accept another request.
    Busy,
    /// The operation is unknown, or its arguments cannot be decoded.
    Rejected,
}

impl<'a> Envelope<'a> {
    /// Decodes a message; trailing bytes are an error.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, CallError> {
        match postcard::take_from_bytes(bytes) {
            Ok((envelope, [])) => Ok(envelope),
            _ => Err(CallError::Garbled),
        }
    }

    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        // Serialization cannot fail: there are no maps, and all lengths are known.
        postcard::to_stdvec(self).unwrap_or_default()
    }
}
