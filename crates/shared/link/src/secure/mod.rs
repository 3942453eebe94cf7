//! Authenticates and encrypts links with TLS 1.3. Both sides use raw public keys (RFC 7250) instead of
//! certificates.
//!
//! * [`files`]: files that only their owner may change, or even read.
//! * [`identity`]: this machine's key, and the fingerprints that identify keys.
//! * [`handshake`]: turns a connected socket into a [`Secured`] one, using rustls.
//! * [`stream`]: the encrypted stream that a link runs over.
//!
//! Home pins each node's key, so an impostor learns nothing but home's public key.
//!
//! A node accepts any key in the handshake, which only proves that home owns the key. The node checks
//! authorization afterwards, so that it can tell home the reason for a refusal. All other data from a refused
//! home is ignored.

pub mod files;
pub mod handshake;
pub mod identity;
pub mod stream;
#[cfg(test)]
mod tests;

pub use handshake::{ClientHandshake, Secured, accept, connect};
pub use identity::{Fingerprint, Identity};
pub use stream::SecureStream;

use std::io;

use thiserror::Error;

/// Error from establishing a TLS connection.
#[derive(Debug, Error)]
pub enum SecureError {
    /// The connection failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The handshake timed out.
    #[error("the handshake timed out")]
    Timeout,
    /// The peer closed the connection during the handshake.
    #[error("the connection was closed during the handshake")]
    Closed,
    /// The node's key differs from the pinned key.
    #[error("its key is {found}, not {expected}")]
    OtherKey {
        /// The key that the node presented.
        found: Fingerprint,
        /// The key that home has pinned for this node.
        expected: Fingerprint,
    },
    /// A TLS protocol error or incompatibility.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
}
