//! Pairs a home with a node, so that each trusts the other's key. The node prints an *invitation*: one line
//! with its addresses, key fingerprint and a one-time secret. The user copies that line to home.
//!
//! Home connects with [`SESSION`] as its session ID and checks the node's TLS key against the fingerprint, so
//! only that node can read the secret. Inside TLS, home sends the secret followed by a text label for its
//! key. The node replies with an empty message if it has authorized home's key, and otherwise with the reason
//! for refusing. Each message is preceded by a length byte.

use std::fmt;
use std::io;
use std::str::FromStr;
use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};

use crate::byte_stream::ByteStream;
use crate::packets;
use crate::preamble::SessionId;
use crate::secure::Fingerprint;

/// The reserved session ID with which home asks to pair with a node. On such a connection, home presents the
/// one-time secret printed by `afield node --invite`, and the node authorizes home's key.
pub const SESSION: SessionId = SessionId([0xfe; 16]);

/// The prefix of the pairing URL that `afield node --invite` prints.
pub const SCHEME: &str = "afield://";

/// Timeout for sending or receiving one message while a home pairs with a node.
const MESSAGE_TIME_MAX: Duration = Duration::from_secs(10);

/// A random one-time secret for pairing a home with a node. The node generates the secret and authorizes the
/// key of the home that presents it.
#[derive(Clone, Copy)]
pub struct Secret(pub [u8; 16]);

impl Secret {
    /// Generates a secret for pairing a home with a node, using the kernel's random source.
    pub fn random() -> io::Result<Self> {
        let mut bytes = [0; 16];
        let filled = SystemRandom::new().fill(&mut bytes);
        filled.map_err(|_| io::Error::other("cannot get random bytes from the kernel"))?;
        Ok(Self(bytes))
    }

    /// Returns the BLAKE3 hash of this pairing secret, in hexadecimal. A node stores only the hash, and uses
    /// it to check the secret that a home presents.
    pub fn digest(&self) -> String {
        blake3::hash(&self.0).to_string()
    }

    /// Checks in constant time whether `digest` is this secret's hash.
    pub fn matches(&self, digest: &str) -> bool {
        // Equality of `blake3::Hash` is constant-time.
        blake3::Hash::from_hex(digest).is_ok_and(|stored| stored == blake3::hash(&self.0))
    }
}

/// The addresses and credentials that a home needs to pair with a node. `afield node --invite` prints them as
/// `afield://SECRET@HOST:PORT[,HOST:PORT…]/FINGERPRINT`, for the user to copy to home.
#[derive(Clone)]
pub struct Invitation {
    /// The addresses at which the node may be reachable, best first.
    pub addresses: Vec<String>,
    /// Fingerprint of the node's public key. During pairing, home checks the node's TLS key against this
    /// fingerprint.
    pub key: Fingerprint,
    pub secret: Secret,
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = u128::from_be_bytes(self.secret.0);
        write!(
            f,
            "{SCHEME}{secret:032x}@{}/{}",
            self.addresses.join(","),
            self.key
        )
    }
}

impl FromStr for Invitation {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Terminals and mail programs wrap long lines.
        let text: String = text.split_whitespace().collect();
        let parse = || {
            let (secret, rest) = text.strip_prefix(SCHEME)?.split_once('@')?;
            let (addresses, key) = rest.split_once('/')?;
            let number = u128::from_str_radix(secret, 16)
                .ok()
                .filter(|_| secret.len() == 32)?;
            Some(Self {
                addresses: addresses.split(',').map(str::to_owned).collect(),
                key: key.parse().ok()?,
                secret: Secret(number.to_be_bytes()),
            })
        };
        parse().ok_or("the invitation is incomplete: copy the whole line that `afield node --invite` prints")
    }
}

/// Sends one length-prefixed message while a home pairs with a node. The message is truncated to 255 bytes.
pub fn send(stream: &dyn ByteStream, message: &[u8]) -> io::Result<()> {
    let length = u8::try_from(message.len()).unwrap_or(u8::MAX);
    let packet = [&[length][..], &message[..usize::from(length)]].concat();
    packets::send_all(stream, &packet, MESSAGE_TIME_MAX)
}

/// Receives one length-prefixed message while a home pairs with a node. The node receives a one-time secret,
/// and home receives the node's acceptance or refusal.
pub fn receive(stream: &dyn ByteStream) -> io::Result<Vec<u8>> {
    let deadline = Instant::now() + MESSAGE_TIME_MAX;
    // The deadline is checked for each byte, so that a slow peer cannot prolong the exchange.
    let next = || -> io::Result<u8> {
        let mut byte = [0];
        let left = deadline.saturating_duration_since(Instant::now());
        match packets::receive_all(stream, &mut byte, left)? {
            true => Ok(byte[0]),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    };
    (0..next()?).map(|_| next()).collect()
}
