//! RPC message formats.

use serde::{Deserialize, Serialize, Serializer};

use crate::CallError;

/// Identifies an interface by its position among those that the server has offered in the handshake.
pub type Binding = u64;

/// An RPC message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Envelope<'a> {
    /// Never sent. Variants are encoded by position, so this and the next one keep their places.
    Bind,
    /// Never sent.
    Bound,
    /// A call that expects a reply.
    Request {
        /// The interface that is called.
        binding: Binding,
        /// The request's sequence number. The client counts from 1 for each interface.
        number: u64,
        /// The lowest number of the client's outstanding requests. Servers ignore it.
        floor: u64,
        /// The index of the operation to call within its interface.
        operation: u16,
        /// The marshalled arguments.
        #[serde(with = "serde_bytes")]
        arguments: &'a [u8],
    },
    /// A notification: a call without a reply.
    Notification {
        /// The interface that is called.
        binding: Binding,
        /// The client's sequence number for this one-way RPC. RPCs that expect a reply are numbered
        /// separately.
        number: u64,
        /// The index of the operation to call within its interface.
        operation: u16,
        /// The marshalled arguments.
        #[serde(with = "serde_bytes")]
        arguments: &'a [u8],
    },
    /// The reply to a request.
    Reply {
        /// The interface, copied from the request that this reply answers.
        binding: Binding,
        /// The sequence number of the RPC request that this reply answers.
        number: u64,
        /// The RPC's marshalled result, or the reason why the server refused to execute the RPC.
        #[serde(borrow, serialize_with = "serialize_outcome")]
        outcome: Result<&'a [u8], Refusal>,
    },
    /// Cancels a request whose result the caller no longer needs.
    Cancel {
        /// The interface of the cancelled request.
        binding: Binding,
        /// The sequence number of the earlier RPC request that this message refers to.
        number: u64,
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
    /// The server does not serve the interface.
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
        postcard::to_vec(self).unwrap_or_default()
    }
}
