//! The cleartext start of every connection between machines. It lets a node route the connection to the right
//! process, or explain why it cannot.
//!
//! Home sends a [`Preamble`] of [`PREAMBLE_BYTES`]:
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0..8 | magic | `afield\r\n` |
//! | 8..12 | protocol | [`PROTOCOL`], little-endian |
//! | 12..28 | session | public id of the session to resume; zero for a new one; all ones for the node's shared coordination hub |
//!
//! The node replies with an [`Answer`]: the same magic, its protocol version, a status byte ([`Answer::Accepted`]
//! or a refusal), a length byte, and a message of that length. Nothing here is secret or trusted: the id is
//! only for routing, and access to the session is authenticated later, inside the encrypted stream.

use std::io::{self, Read, Write};

use ring::rand::{SecureRandom, SystemRandom};
use thiserror::Error;

use crate::PROTOCOL;

const MAGIC: [u8; 8] = *b"afield\r\n";

/// Size of an encoded [`Preamble`] in bytes.
pub const PREAMBLE_BYTES: usize = 28;

const ANSWER_HEAD_BYTES: usize = 14;

/// The public id of a session between home and a node. Home sends it in cleartext when reconnecting. All
/// zeros means no session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct SessionId(pub [u8; 16]);

impl SessionId {
    /// Reserved id by which a connecting home selects the node's lock server. Several homes use that server
    /// to share locks; see [`packets`](crate::packets).
    pub const HUB: Self = Self([0xff; 16]);

    /// Generates a random id for a new session between home and a node.
    pub fn random() -> io::Result<Self> {
        let mut bytes = [0; 16];
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| io::Error::other("cannot get random bytes from the kernel"))?;
        Ok(Self(bytes))
    }

    /// Returns true for the all-zero id. Home sends that id to ask a node for a new session.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

impl std::fmt::Debug for SessionId {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// The first message that home sends on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preamble {
    /// Home's protocol version.
    pub protocol: u32,
    /// The id of the home-node session to resume on this connection. All zeros requests a new session.
    pub session: SessionId,
}

/// The node's reply to home's first message on a connection. It says whether the node accepts the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The node accepts home's connection. The TLS handshake comes next.
    Accepted,
    /// The connection is refused permanently, for the given reason.
    Refused(String),
    /// The session that home wants to resume is unknown to the node or has ended. Home may send another preamble.
    Unknown,
}

/// Error from the cleartext exchange that starts every connection between home and a node.
#[derive(Debug, Error)]
pub enum PreambleError {
    /// The connection ended or failed.
    #[error("{0}")]
    Io(io::Error),
    /// The cleartext exchange that starts a connection between home and a node timed out.
    #[error("timed out waiting for its preamble")]
    Timeout,
    /// The peer's first message on the connection is not valid in afield's protocol.
    #[error("the other side is not afield, or is too old to resume links")]
    Unrecognized,
    /// The peer uses a different protocol version.
    #[error("the other side speaks protocol {theirs}, this one {PROTOCOL}")]
    Version {
        /// The peer's protocol version.
        theirs: u32,
        /// The text that the peer sent along with its protocol version, possibly empty.
        message: String,
    },
    /// The node refused the connection.
    #[error("{0}")]
    Refused(String),
    /// The node does not know the session that home is reconnecting to.
    #[error("the node does not know the session any more")]
    Unknown,
}

impl From<io::Error> for PreambleError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // A socket timeout is reported as `WouldBlock`.
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::Timeout,
            _ => Self::Io(error),
        }
    }
}

impl Preamble {
    /// Creates home's first message on a connection to a node. It carries this build's protocol version and
    /// the id of the session to resume, if any.
    pub fn new(session: SessionId) -> Self {
        Self {
            protocol: PROTOCOL,
            session,
        }
    }

    /// Encodes the preamble in wire format.
    pub fn encode(&self) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.protocol.to_le_bytes());
        bytes[12..].copy_from_slice(&self.session.0);
        bytes
    }

    /// Decodes a peer's preamble. The protocol version is not checked.
    pub fn decode(bytes: &[u8; PREAMBLE_BYTES]) -> Result<Self, PreambleError> {
        let (magic, rest) = bytes.split_at(8);
        if magic != MAGIC {
            return Err(PreambleError::Unrecognized);
        }
        let (protocol, session) = rest.split_at(4);
        Ok(Self {
            protocol: u32::from_le_bytes(protocol.try_into().unwrap_or_default()),
            session: SessionId(session.try_into().unwrap_or_default()),
        })
    }
}

impl Answer {
    /// Encodes the reply in wire format. The message is truncated to 255 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let (status, words) = match self {
            Self::Accepted => (0, ""),
            Self::Refused(words) => (1, truncate(words)),
            Self::Unknown => (2, ""),
        };
        let mut bytes = Vec::with_capacity(ANSWER_HEAD_BYTES + words.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&PROTOCOL.to_le_bytes());
        bytes.push(status);
        bytes.push(words.len() as u8);
        bytes.extend_from_slice(words.as_bytes());
        bytes
    }

    /// Encodes the node's reply to home's first message on a connection, and writes the reply to `stream`.
    pub fn write(&self, stream: &mut impl Write) -> io::Result<()> {
        stream.write_all(&self.encode())
    }
}

/// Truncates a string to at most 255 bytes, at a character boundary.
fn truncate(words: &str) -> &str {
    &words[..words.floor_char_boundary(255)]
}

/// Sends home's first message on a new connection and reads the node's reply. `session` identifies the
/// home-node session to resume, if any. Returns `Ok` for [`Answer::Accepted`].
///
/// Never reads past the reply. `stream` should have a timeout.
pub fn exchange(stream: &mut (impl Read + Write), session: SessionId) -> Result<(), PreambleError> {
    stream.write_all(&Preamble::new(session).encode())?;
    read_answer(stream)
}

/// The second half of [`exchange`].
pub fn read_answer(stream: &mut impl Read) -> Result<(), PreambleError> {
    let mut head = [0; ANSWER_HEAD_BYTES];
    stream.read_exact(&mut head)?;
    if head[..8] != MAGIC {
        return Err(PreambleError::Unrecognized);
    }
    let theirs = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
    let mut words = vec![0; usize::from(head[13])];
    stream.read_exact(&mut words)?;
    // Strip control characters, since the message is shown to the user.
    let words: String = String::from_utf8_lossy(&words)
        .chars()
        .filter(|letter| !letter.is_control())
        .collect();
    if theirs != PROTOCOL {
        return Err(PreambleError::Version {
            theirs,
            message: words,
        });
    }
    match head[12] {
        0 => Ok(()),
        1 => Err(PreambleError::Refused(words)),
        2 => Err(PreambleError::Unknown),
        _ => Err(PreambleError::Unrecognized),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    struct Peer {
        written: Vec<u8>,
        answers: VecDeque<u8>,
    }

    impl Read for Peer {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.answers.read(buffer)
        }
    }

    impl Write for Peer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.written.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn asked(answer: &[u8]) -> (Result<(), PreambleError>, Peer) {
        let mut peer = Peer {
            written: Vec::new(),
            answers: answer.iter().copied().collect(),
        };
        (exchange(&mut peer, SessionId([7; 16])), peer)
    }

    #[test]
    fn preamble_and_reply_are_exchanged() {
        let mut bytes = Answer::Accepted.encode();
        bytes.extend_from_slice(b"rest");
        let (result, peer) = asked(&bytes);
        result.unwrap();
        assert_eq!(peer.answers, b"rest");
        let written = Preamble::decode(peer.written.as_slice().try_into().unwrap()).unwrap();
        assert_eq!(written, Preamble::new(SessionId([7; 16])));
        let (result, _) = asked(&Answer::Unknown.encode());
        assert!(matches!(result, Err(PreambleError::Unknown)));
        let (result, _) = asked(&Answer::Refused("no\x1b[31m room".to_owned()).encode());
        assert_eq!(result.unwrap_err().to_string(), "no[31m room");
        let (result, _) = asked(&Answer::Refused("ä".repeat(200)).encode());
        assert_eq!(result.unwrap_err().to_string(), "ä".repeat(127));
    }

    #[test]
    fn foreign_protocols_are_identified() {
        let (result, _) = asked(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        assert!(matches!(result, Err(PreambleError::Unrecognized)));
        let mut other = Answer::Refused("too old".to_owned()).encode();
        other[8] ^= 0x40;
        let (result, _) = asked(&other);
        assert!(
            matches!(result, Err(PreambleError::Version { theirs, message: words }) if theirs != PROTOCOL && words == "too old")
        );
        let whole = Answer::Accepted.encode();
        for cut in 0..whole.len() {
            assert!(matches!(asked(&whole[..cut]).0, Err(PreambleError::Io(_))));
        }
        assert!(Preamble::decode(&[0; PREAMBLE_BYTES]).is_err());
    }
}
