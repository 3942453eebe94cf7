//! Objects of a node's own that become home's, because a guest passes one to a process at home that is no guest.

use serde::{Deserialize, Serialize};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::frame::PAYLOAD_BYTES_MAX;
use crate::wire::{WireError, split};

/// What home is to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Kind {
    /// A pipe: `ends` are the one that is read and the one that is written, `value` is its capacity; what is in it follows in
    /// [pieces](pieces).
    Pipe = 1,
    /// An event counter (`eventfd`): of `ends` the first, `value` is the count, and its flags may have `EFD_SEMAPHORE`.
    Counter = 2,
    /// An empty memory file that can be sealed: of `ends` the first; its name follows.
    Memory = 3,
    /// A pair of UNIX sockets: `value` is their type (`SOCK_*`), and a [`Pair`] follows.
    Pair = 4,
    /// A timer (`timerfd`): of `ends` the first; a [`Timer`] follows.
    Timer = 5,
    /// A signal descriptor (`signalfd`): of `ends` the first; `value` is the set of its signals.
    Signals = 6,
    /// An `epoll` instance: of `ends` the first; a list of [`Watched`] follows.
    Watches = 7,
}

impl Kind {
    /// Reads the wire's number.
    pub fn from_wire(value: u32) -> Option<Self> {
        Some(match value {
            1 => Self::Pipe,
            2 => Self::Counter,
            3 => Self::Memory,
            4 => Self::Pair,
            5 => Self::Timer,
            6 => Self::Signals,
            7 => Self::Watches,
            _ => return None,
        })
    }
}

/// Head of the data of a [`HandleOp::Make`](crate::wire::HandleOp::Make).
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Making {
    /// A [`Kind`].
    pub kind: U32,
    /// Open-file flags of each end.
    pub flags: [U32; 2],
    /// Zero.
    pub padding: U32,
    /// The handles that the ends are to have; 0 for one that nobody has.
    pub ends: [U64; 2],
    /// See [`Kind`].
    pub value: U64,
}

/// The ends of a [`Kind::Pair`], in the order of [`Making::ends`].
pub type Pair = [PairEnd; 2];

/// What one end of a pair of sockets is to be like.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PairEnd {
    /// What waits to be read: of a stream in one piece, otherwise as messages, which can be empty.
    pub waiting: Vec<Vec<u8>>,
    /// Directions that are shut down: [`SHUT_READING`], [`SHUT_WRITING`].
    pub shut: u8,
    /// The other end was closed before all was read there, and the next call on this one is to fail for that.
    pub broken: bool,
    /// Those of [`OPTIONS`](crate::sys::options::OPTIONS) in which it differs from a new socket.
    pub options: Vec<(i32, Vec<u8>)>,
}

/// What a [`Kind::Watches`] watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// The home object.
    pub handle: u64,
    /// For what (`EPOLL*`).
    pub events: u32,
    /// What is told with it.
    pub data: u64,
}

/// How a [`Kind::Timer`] is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// `CLOCK_*`.
    pub clock: i32,
    /// How often it has expired since it was read.
    pub expired: u64,
    /// In how many nanoseconds it expires next; 0: not any more.
    pub next_ns: u64,
    /// Nanoseconds from then on; 0: that is the last time.
    pub interval_ns: u64,
    /// `TFD_TIMER_CANCEL_ON_SET`
    pub cancel_on_set: bool,
}

/// Nothing more can be received.
pub const SHUT_READING: u8 = 1;
/// Nothing more can be sent.
pub const SHUT_WRITING: u8 = 2;

/// Most bytes of a memory file's name: the kernel takes no longer ones.
pub const NAME_BYTES_MAX: usize = 249;

/// Most bytes of what is in a pipe or a pair of sockets, so that they and their lengths fit a frame.
pub const CONTENTS_BYTES_MAX: usize = PAYLOAD_BYTES_MAX / 2;

/// Appends a piece of what is in a pipe.
pub fn encode_piece(payload: &mut Vec<u8>, piece: &[u8]) {
    payload.extend_from_slice(&(piece.len() as u32).to_le_bytes());
    payload.extend_from_slice(piece);
}

/// What is in a pipe, in the pieces in which it was written if it keeps them apart.
pub fn pieces(mut rest: &[u8]) -> Result<Vec<&[u8]>, WireError> {
    const WHAT: &str = "contents of a pipe";
    let mut pieces = Vec::new();
    while !rest.is_empty() {
        let (length, after) = split::<U32>(rest, WHAT)?;
        let (piece, after) = after
            .split_at_checked(length.get() as usize)
            .filter(|(piece, _)| !piece.is_empty())
            .ok_or(WireError::Malformed(WHAT))?;
        pieces.push(piece);
        rest = after;
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_whole() {
        let mut payload = Vec::new();
        encode_piece(&mut payload, b"one");
        let whole = payload.len();
        encode_piece(&mut payload, b"another");
        assert_eq!(pieces(&payload).unwrap(), [&b"one"[..], b"another"]);
        for cut in 1..payload.len() {
            assert_eq!(pieces(&payload[..cut]).is_ok(), cut == whole, "{cut}");
        }
        assert!(pieces(&[]).unwrap().is_empty());
        assert!(pieces(&[0; 4]).is_err());
    }
}
