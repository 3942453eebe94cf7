//! Low-level links on which tests send hand-built records.

use std::io::{ErrorKind, IoSlice};
use std::net::TcpStream;

use afield_link::byte_stream::ByteStream;
use afield_link::frame::{FILE_ID, HEADER_BYTES, Kind, encode_head};
use afield_link::preamble::{self, SessionId};
use afield_link::resume::handshake::{Handshake, Outcome};
use afield_link::secure::{self, Identity, SecureStream};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use super::{BOUND, soon};

/// A TLS connection on which the test sends hand-built link records.
pub struct Raw {
    pub stream: SecureStream,
}

impl Raw {
    pub fn new(stream: SecureStream) -> Self {
        set_socket_timeout(stream.socket(), Timeout::Recv, Some(BOUND)).unwrap();
        Self { stream }
    }

    /// Connects to a node, acting as a home with the key `identity`.
    pub fn dial(address: &str, session: SessionId, identity: &Identity) -> std::io::Result<Self> {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(BOUND))?;
        preamble::exchange(&mut socket, session).map_err(std::io::Error::other)?;
        let secured = secure::connect(socket, identity, None, soon()).map_err(std::io::Error::other)?;
        Ok(Self::new(SecureStream::new(secured)?))
    }

    pub fn send(&self, bytes: &[u8]) {
        // The data fits in the socket buffer. Ignore errors, since the peer may disconnect early.
        let mut rest = bytes;
        while let Ok(count @ 1..) = self.stream.write(&[IoSlice::new(rest)]) {
            rest = &rest[count..];
            if rest.is_empty() {
                break;
            }
        }
    }

    fn receive(&self, mut bytes: &mut [u8]) -> std::io::Result<()> {
        while !bytes.is_empty() {
            match self.stream.read(bytes, true)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => bytes = &mut bytes[count..],
            }
        }
        Ok(())
    }

    pub fn greet(&self, mut greeting: Handshake) -> std::io::Result<Outcome> {
        self.send(&greeting.begin());
        loop {
            let mut message = vec![0; greeting.next_message_bytes()];
            self.receive(&mut message)?;
            let step = greeting
                .handle_message(&message, 0)
                .map_err(std::io::Error::other)?;
            self.send(&step.output);
            if let Some(outcome) = step.outcome {
                return Ok(outcome);
            }
        }
    }

    /// Sends a ping and returns whether the peer answers it.
    pub fn answers_ping(&self, number: u64) -> bool {
        self.send(&record(PING, 0, 0, number, 0));
        loop {
            let mut head = [0; HEAD_BYTES];
            if self.receive(&mut head).is_err() {
                return false;
            }
            if head[0] == PONG && head[8..16] == number.to_le_bytes() {
                return true;
            }
            let length = u16::from_le_bytes([head[2], head[3]]);
            if self.receive(&mut vec![0; usize::from(length)]).is_err() {
                return false;
            }
        }
    }

    /// Waits until the peer sends its second frame fragment (`PIECE`). That fragment shows that the peer
    /// accepted the test's first frame.
    pub fn expect_more(&self) {
        loop {
            let mut head = [0; HEAD_BYTES];
            self.receive(&mut head).expect("it continues");
            let length = u16::from_le_bytes([head[2], head[3]]);
            self.receive(&mut vec![0; usize::from(length)])
                .expect("it continues");
            if head[0] == PIECE && head[8..16] != 0u64.to_le_bytes() {
                return;
            }
        }
    }

    /// Asserts that the peer closes the link.
    pub fn expect_end(&self, what: &str) {
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer, true) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) => {
                    assert_ne!(error.kind(), ErrorKind::WouldBlock, "{what}: the link stays open");
                    break;
                }
            }
        }
    }
}

const HEAD_BYTES: usize = 24;
const PIECE: u8 = 1;
const CREDIT: u8 = 2;
const PING: u8 = 3;
const PONG: u8 = 4;
pub const CLOSE: u8 = 5;
const FIRST: u8 = 1;
const LAST: u8 = 2;

/// Encodes the header of a record, the unit of transmission on the link between home and a node.
pub fn record(kind: u8, flags: u8, length: u16, number: u64, received: u64) -> Vec<u8> {
    slotted(kind, flags, length, 0, number, received)
}

fn slotted(kind: u8, flags: u8, length: u16, slot: u32, number: u64, received: u64) -> Vec<u8> {
    let mut bytes = vec![kind, flags];
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&slot.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&received.to_le_bytes());
    bytes
}

/// Encodes a `PIECE` record, which carries `bytes` as a fragment of a frame.
fn piece(number: u64, flags: u8, slot: u32, bytes: &[u8]) -> Vec<u8> {
    let mut record = slotted(PIECE, flags, bytes.len() as u16, slot, number, 0);
    record.extend_from_slice(bytes);
    record
}

/// Encodes a frame header that announces `length` bytes, followed by `payload`.
fn partial_frame(length: u32, payload: &[u8]) -> Vec<u8> {
    let mut head: [u8; HEADER_BYTES] = encode_head(Kind::File, FILE_ID | 1, 0).unwrap();
    head[..4].copy_from_slice(&length.to_le_bytes());
    [&head, payload].concat()
}

/// Encodes a complete frame as a single `PIECE` record.
pub fn whole(number: u64, kind: Kind, payload: &[u8]) -> Vec<u8> {
    let head = encode_head(kind, 0, payload.len()).unwrap();
    piece(number, FIRST | LAST, 0, &[&head, payload].concat())
}

/// Returns byte sequences that violate the link protocol, each with its expected error text. Send one only
/// after the link's first data record.
pub fn attacks() -> Vec<(&'static str, Vec<u8>)> {
    let both = FIRST | LAST;
    vec![
        ("a record of unknown kind", record(9, 0, 0, 0, 0)),
        ("a malformed header", record(PIECE, both, u16::MAX, 1, 0)),
        (
            "frame of 4294967295 bytes is over the limit",
            piece(1, both, 0, &partial_frame(u32::MAX, b"x")),
        ),
        (
            "sent piece 2 where 1 was next",
            piece(2, both, 0, &partial_frame(1, b"x")),
        ),
        ("acknowledges what was not sent", record(PING, 0, 0, 1, 1 << 40)),
        ("acknowledges what was not sent", record(CREDIT, 0, 0, 1 << 60, 0)),
        (
            "exceeded the receive window",
            (1..4)
                .flat_map(|slot| piece(slot, FIRST, slot as u32, &partial_frame(8 << 20, b"x")))
                .collect(),
        ),
        ("a frame that was not begun", piece(1, 0, 5, b"x")),
        (
            "begins a frame within another",
            (1..3)
                .flat_map(|number| piece(number, FIRST, 3, &partial_frame(9, b"x")))
                .collect(),
        ),
        (
            "does not end where its frame does",
            piece(1, both, 0, &partial_frame(9, b"x")),
        ),
        ("without a frame's header", piece(1, both, 0, b"x")),
    ]
}
