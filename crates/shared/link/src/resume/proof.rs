//! Handshake messages that create or resume a session between home and a node. To resume after a lost
//! connection, both sides prove that they know the session's secret.
//!
//! New session: home sends [`Begin`], and the node replies with [`Begun`], which carries the session id and
//! secret.
//!
//! Resumption: home sends [`Resume`], the node [`Challenge`], home [`Proof`]. Each side authenticates with an
//! HMAC-SHA-256 over the transcript, including both nonces. The *epoch* counts home's attempts: of two
//! connections to a session, the higher epoch wins, whichever arrives first. The node keeps using its old
//! connection until it has the proof.
//!
//! All messages have a fixed length, so no data after them is consumed.

use std::time::Duration;

use ring::hmac;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::{Limits, ProtocolError};
use crate::preamble::SessionId;

/// The shared secret with which home and a node authenticate each other when reconnecting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

impl std::fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Secret")
    }
}

/// An unpredictable random value for one handshake.
pub type Nonce = [u8; 32];

/// The connection parameters established by the handshake between home and a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionParameters {
    /// The sequence number of home's attempt to connect to the node. A connection with a higher number
    /// replaces one with a lower number.
    pub epoch: u64,
    /// Number of frame fragments that the peer has received.
    pub received: u64,
    /// The peer's receive window in bytes.
    pub window: u64,
}

impl ConnectionParameters {
    /// The sequence number of home's first connection to a node. Reconnection attempts use higher numbers.
    pub const EPOCH_FIRST: u64 = 1;
}

/// The handshake message in which home asks a node for a new session.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Begin {
    kind: U64,
    window: U64,
    /// How long the node should wait for home to reconnect, in milliseconds.
    grace_ms: U64,
}

/// The handshake message in which a node grants home a new session. It carries the id and secret that home
/// needs to reconnect.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Begun {
    kind: U64,
    window: U64,
    session: [u8; 16],
    secret: [u8; 32],
}

/// Home's first handshake message when reconnecting to a node.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Resume {
    kind: U64,
    epoch: U64,
    received: U64,
    window: U64,
    nonce: Nonce,
}

/// The node's handshake reply to a home that is reconnecting. It proves that the node knows their shared
/// secret, and carries a nonce for home's own proof.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Challenge {
    kind: U64,
    received: U64,
    window: U64,
    nonce: Nonce,
    proof: [u8; 32],
}

/// The last handshake message when home reconnects to a node. It proves that home knows their shared secret.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Proof {
    kind: U64,
    proof: [u8; 32],
}

const BEGIN: u64 = 1;
const BEGUN: u64 = 2;
const RESUME: u64 = 3;
const CHALLENGE: u64 = 4;
const PROOF: u64 = 5;

fn expect(kind: U64, wanted: u64) -> Result<(), ProtocolError> {
    match kind.get() == wanted {
        true => Ok(()),
        false => Err(ProtocolError::Handshake),
    }
}

impl Begin {
    /// Creates the handshake message in which home asks a node for a new session.
    pub fn new(limits: &Limits) -> Self {
        Self {
            kind: U64::new(BEGIN),
            window: U64::new(limits.window_bytes as u64),
            grace_ms: U64::new(limits.grace.as_millis() as u64),
        }
    }

    /// Validates home's request for a new session with this node. Returns the connection parameters and how
    /// long home asks the node to wait for a reconnection.
    pub fn accept(&self) -> Result<(ConnectionParameters, Duration), ProtocolError> {
        expect(self.kind, BEGIN)?;
        let agreed = ConnectionParameters {
            epoch: ConnectionParameters::EPOCH_FIRST,
            received: 0,
            window: self.window.get(),
        };
        Ok((agreed, Duration::from_millis(self.grace_ms.get())))
    }
}

/// What home learns on its first connection. It needs the id and the secret to reconnect.
#[derive(Debug)]
pub struct NewSession {
    pub agreed: ConnectionParameters,
    pub id: SessionId,
    pub secret: Secret,
}

impl Begun {
    /// Creates the handshake message in which a node grants home a new session.
    pub fn new(limits: &Limits, session: SessionId, secret: Secret) -> Self {
        Self {
            kind: U64::new(BEGUN),
            window: U64::new(limits.window_bytes as u64),
            session: session.0,
            secret: secret.0,
        }
    }

    /// Validates the node's handshake reply on home's first connection.
    pub fn accept(&self) -> Result<NewSession, ProtocolError> {
        expect(self.kind, BEGUN)?;
        let agreed = ConnectionParameters {
            epoch: ConnectionParameters::EPOCH_FIRST,
            received: 0,
            window: self.window.get(),
        };
        Ok(NewSession {
            agreed,
            id: SessionId(self.session),
            secret: Secret(self.secret),
        })
    }
}

impl Resume {
    /// Creates home's request to resume a session with a node over a new connection. `received` is the number
    /// of frame fragments that home has received in that session.
    pub fn new(limits: &Limits, epoch: u64, received: u64, nonce: Nonce) -> Self {
        Self {
            kind: U64::new(RESUME),
            epoch: U64::new(epoch),
            received: U64::new(received),
            window: U64::new(limits.window_bytes as u64),
            nonce,
        }
    }

    /// Creates the node's handshake reply to a home that is reconnecting. The reply proves that the node
    /// knows `secret` and challenges home with `nonce`. `received` is the number of frame fragments that the
    /// node has received.
    pub fn challenge(
        &self,
        limits: &Limits,
        received: u64,
        nonce: Nonce,
        secret: &Secret,
    ) -> Result<Challenge, ProtocolError> {
        expect(self.kind, RESUME)?;
        let mut challenge = Challenge {
            kind: U64::new(CHALLENGE),
            received: U64::new(received),
            window: U64::new(limits.window_bytes as u64),
            nonce,
            proof: [0; 32],
        };
        let tag = hmac::sign(&key(secret), &transcript(self, &challenge, b"node"));
        challenge.proof.copy_from_slice(tag.as_ref());
        Ok(challenge)
    }

    /// Authenticates the node when home reconnects. The node's `challenge` must prove knowledge of the shared
    /// `secret`. Returns home's own proof and the parameters of the new connection.
    pub fn prove(
        &self,
        challenge: &Challenge,
        secret: &Secret,
    ) -> Result<(Proof, ConnectionParameters), ProtocolError> {
        expect(challenge.kind, CHALLENGE)?;
        hmac::verify(
            &key(secret),
            &transcript(self, challenge, b"node"),
            &challenge.proof,
        )
        .map_err(|_| ProtocolError::Secret)?;
        let mut proof = Proof {
            kind: U64::new(PROOF),
            proof: [0; 32],
        };
        let tag = hmac::sign(&key(secret), &transcript(self, challenge, b"home"));
        proof.proof.copy_from_slice(tag.as_ref());
        let agreed = ConnectionParameters {
            epoch: self.epoch.get(),
            received: challenge.received.get(),
            window: challenge.window.get(),
        };
        Ok((proof, agreed))
    }

    /// Authenticates a home that is reconnecting to this node. Home's `proof` must show knowledge of the
    /// shared `secret`. Returns the parameters of the new connection.
    pub fn accept(
        &self,
        challenge: &Challenge,
        proof: &Proof,
        secret: &Secret,
    ) -> Result<ConnectionParameters, ProtocolError> {
        expect(proof.kind, PROOF)?;
        hmac::verify(&key(secret), &transcript(self, challenge, b"home"), &proof.proof)
            .map_err(|_| ProtocolError::Secret)?;
        Ok(ConnectionParameters {
            epoch: self.epoch.get(),
            received: self.received.get(),
            window: self.window.get(),
        })
    }
}

fn key(secret: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.0)
}

/// Builds the HMAC input with which home or a node authenticates itself when reconnecting. The input
/// concatenates `resume`, `challenge` with its HMAC field zeroed, and `who`. The tag `who` names the side
/// that is authenticating itself.
fn transcript(resume: &Resume, challenge: &Challenge, who: &[u8; 4]) -> Vec<u8> {
    let challenge = Challenge {
        proof: [0; 32],
        ..*challenge
    };
    [resume.as_bytes(), challenge.as_bytes(), who].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resuming_requires_the_secret() {
        let limits = Limits::default();
        let secret = Secret([7; 32]);
        let resume = Resume::new(&limits, 3, 10, [1; 32]);
        let challenge = resume.challenge(&limits, 20, [2; 32], &secret).unwrap();
        let (proof, at_home) = resume.prove(&challenge, &secret).unwrap();
        assert_eq!((at_home.epoch, at_home.received), (3, 20));
        let on_node = resume.accept(&challenge, &proof, &secret).unwrap();
        assert_eq!((on_node.epoch, on_node.received), (3, 10));

        let other = Secret([8; 32]);
        assert_eq!(
            resume.prove(&challenge, &other).unwrap_err(),
            ProtocolError::Secret
        );
        assert_eq!(
            resume.accept(&challenge, &proof, &other).unwrap_err(),
            ProtocolError::Secret
        );
        // A proof is bound to one transcript: changed numbers, a different nonce and reflection must all
        // fail.
        let later = Resume::new(&limits, 4, 10, [1; 32]);
        assert!(later.accept(&challenge, &proof, &secret).is_err());
        let again = resume.challenge(&limits, 20, [3; 32], &secret).unwrap();
        assert!(resume.accept(&again, &proof, &secret).is_err());
        let mut reflected = proof;
        reflected.proof = challenge.proof;
        assert!(resume.accept(&challenge, &reflected, &secret).is_err());
        let begin = Begin::new(&limits);
        assert_eq!(begin.accept().unwrap().1, limits.grace);
    }
}
