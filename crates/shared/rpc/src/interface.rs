//! RPC interface descriptions and version matching.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// How many times an operation may be executed for one call. An endpoint repeats no call, so this tells the caller
/// what it may do after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Semantics {
    /// The call is executed once or not at all, and is not worth repeating.
    Maybe,
    /// The operation is idempotent, so a call that has failed may be repeated.
    AtLeastOnce,
    /// A call that has failed must not be repeated. One that succeeds was executed exactly once.
    AtMostOnce,
}

/// An RPC operation's name and call settings: execution guarantee, whether it has a reply, and timeout.
#[derive(Debug, Clone, Copy)]
pub struct Operation {
    /// The operation's name.
    pub name: &'static str,
    /// How many times the operation may be executed for one call.
    pub semantics: Semantics,
    /// Whether the server replies to this RPC operation. Even without a reply, a call stays in order with the
    /// caller's other messages.
    pub replies: bool,
    /// How long a client waits for this RPC operation's reply. With `None`, it waits as long as the
    /// connection lasts.
    pub timeout: Option<Duration>,
}

/// The description of an RPC interface. Operations are numbered in declaration order.
#[derive(Debug, Clone, Copy)]
pub struct Interface {
    /// The interface name, the same for all versions.
    pub name: &'static str,
    /// The interface version, which must be equal on both sides.
    pub version: u32,
    /// The operations, indexed by operation number.
    pub operations: &'static [Operation],
}

impl Interface {
    /// Looks up an operation by its number.
    pub fn operation(&self, number: u16) -> Option<&'static Operation> {
        self.operations.get(usize::from(number))
    }

    /// Returns the name and version that a server advertises for this interface.
    pub fn offer(&self) -> Offer {
        Offer {
            name: self.name.to_owned(),
            version: self.version,
        }
    }

    /// Returns this interface's index in `offers`, the interfaces that a peer advertises. Calls to that peer
    /// identify the interface by this index.
    ///
    /// # Errors
    /// The peer does not offer the interface, or offers a different version.
    pub fn find(&self, offers: &[Offer]) -> Result<u64, BindError> {
        let same_name = |offer: &&Offer| offer.name == self.name;
        if let Some(place) = offers.iter().position(|offer| *offer == self.offer()) {
            return Ok(place as u64);
        }
        match offers.iter().find(same_name) {
            Some(other) => Err(BindError::Version {
                name: self.name.to_owned(),
                ours: self.version,
                theirs: other.version,
            }),
            None => Err(BindError::Unknown {
                name: self.name.to_owned(),
            }),
        }
    }
}

/// An interface that a server advertises.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Offer {
    /// The interface name.
    pub name: String,
    /// The interface version.
    pub version: u32,
}

/// Why a client cannot use one of its peer's interfaces.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum BindError {
    /// The server does not offer the interface.
    #[error("the other side has no interface {name}")]
    Unknown {
        /// The interface name.
        name: String,
    },
    /// The server offers a different version of the interface.
    #[error("the other side has version {theirs} of interface {name}, this side needs version {ours}")]
    Version {
        /// The interface name.
        name: String,
        /// The version of the RPC interface that the client requires.
        ours: u32,
        /// The version of the RPC interface that the server offers.
        theirs: u32,
    },
}
