//! The wire format of a resumable link. Each record is a little-endian header of [`HEAD_BYTES`], followed by
//! `length` bytes.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0 | `kind` | a [`RecordKind`] |
//! | 1 | `flags` | for a fragment: [`FIRST`], [`LAST`], [`TIMED`] |
//! | 2..4 | `length` | bytes after the header; zero except for fragments |
//! | 4..8 | `slot` | for a fragment: the reassembly slot of its frame |
//! | 8..16 | `number` | for a fragment: its sequence number, from 0; otherwise the kind's argument |
//! | 16..24 | `received` | cumulative acknowledgement: the number of fragments that the sender has received |

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::ProtocolError;

/// Size in bytes of the header that precedes each frame fragment or control message.
pub const HEAD_BYTES: usize = size_of::<Head>();

/// Maximum number of frame bytes in one fragment.
pub const FRAGMENT_BYTES_MAX: usize = 60 << 10;

/// Marks the first fragment of a frame, which starts with the frame header.
pub const FIRST: u8 = 1;
/// Marks the last fragment of a frame.
pub const LAST: u8 = 2;
/// Asks for a prompt acknowledgement of a fragment.
pub const TIMED: u8 = 4;

/// The type of a record on a link's connection: a frame fragment or one of the control messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// A fragment of a frame. The only kind that is sequenced and retained until acknowledged.
    Fragment = 1,
    /// Flow-control credit: the receiver has consumed `number` frame bytes in total.
    Credit = 2,
    /// Requests a [`RecordKind::Pong`] with the same number.
    Ping = 3,
    /// The reply to a ping.
    Pong = 4,
    /// Closes the home-node session cleanly; no records follow.
    Close = 5,
    /// Suspends keepalive until the sender's next ping. The session ends if none comes within `number` seconds.
    Rest = 6,
}

/// The header that precedes each frame fragment or control message on a connection.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Head {
    kind: u8,
    flags: u8,
    length: U16,
    slot: U32,
    number: U64,
    received: U64,
}

impl Head {
    /// Creates the header for a frame fragment of `length` bytes. `length` must not exceed
    /// [`FRAGMENT_BYTES_MAX`].
    pub fn fragment(flags: u8, length: usize, slot: u32, number: u64, received: u64) -> Self {
        Self {
            kind: RecordKind::Fragment as u8,
            flags,
            length: U16::new(length as u16),
            slot: U32::new(slot),
            number: U64::new(number),
            received: U64::new(received),
        }
    }

    /// Creates the header of a control record, which has no payload.
    pub fn control(kind: RecordKind, number: u64, received: u64) -> Self {
        Self {
            kind: kind as u8,
            ..Self::fragment(0, 0, 0, number, received)
        }
    }

    /// Validates this header and returns its type: a frame fragment or one of the control messages.
    pub fn check(&self) -> Result<RecordKind, ProtocolError> {
        let kind = match self.kind {
            1 => RecordKind::Fragment,
            2 => RecordKind::Credit,
            3 => RecordKind::Ping,
            4 => RecordKind::Pong,
            5 => RecordKind::Close,
            6 => RecordKind::Rest,
            _ => return Err(ProtocolError::Record("of unknown kind")),
        };
        let sound = match kind {
            RecordKind::Fragment => {
                self.flags & !(FIRST | LAST | TIMED) == 0 && (1..=FRAGMENT_BYTES_MAX).contains(&self.length())
            }
            _ => self.flags == 0 && self.length() == 0 && self.slot.get() == 0,
        };
        match sound {
            true => Ok(kind),
            false => Err(ProtocolError::Record("with a malformed header")),
        }
    }

    /// Returns the number of payload bytes that follow this header.
    pub fn length(&self) -> usize {
        usize::from(self.length.get())
    }

    /// Returns the flags that mark a fragment as the [`FIRST`] or [`LAST`] of its frame.
    pub fn flags(&self) -> u8 {
        self.flags
    }

    /// Returns the id that tells the receiver which partly reassembled frame this fragment belongs to.
    pub fn slot(&self) -> u32 {
        self.slot.get()
    }

    /// Returns the header's `number` field. For a frame fragment this is the sequence number. For a control
    /// message it is the argument, such as a ping's number.
    pub fn number(&self) -> u64 {
        self.number.get()
    }

    /// Returns the cumulative acknowledgement in this header. It is the number of frame fragments received so
    /// far by the side that sent the header.
    pub fn received(&self) -> u64 {
        self.received.get()
    }
}
