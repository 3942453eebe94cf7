//! Framing: a 16-byte little-endian header, then the payload.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0..4 | `length` | payload bytes, at most [`PAYLOAD_BYTES_MAX`] |
//! | 4 | `kind` | a [`Kind`] |
//! | 5..8 | reserved | zero |
//! | 8..16 | `id` | pairs a request with its reply; meaning depends on the kind |

use thiserror::Error;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Largest payload of one frame: a 1 MiB file-system request with its headers, and an `execve` with the largest
/// argument list that Linux takes by default.
pub const PAYLOAD_BYTES_MAX: usize = 8 << 20;

/// Bytes of a frame's header.
pub const HEADER_BYTES: usize = size_of::<Header>();

/// Ids of requests that a node's file door makes carry this bit; the rest of the id is the kernel's `unique`.
pub const FILE_ID: u64 = 1 << 63;

/// A frame's header as it is on the wire.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Header {
    length: U32,
    kind: u8,
    reserved: [u8; 3],
    id: U64,
}

/// What a frame is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// First frame from home: a [`wire::Hello`](crate::wire::Hello).
    Hello = 1,
    /// First frame from the node: a [`wire::Welcome`](crate::wire::Welcome).
    Welcome = 2,
    /// A call of [`control`](crate::control), or what belongs to one.
    Control = 3,
    /// Node to home: a forwarded system call, [`wire::CallHeader`](crate::wire::CallHeader) and its buffers.
    Call = 4,
    /// Home to node: [`wire::CallReply`](crate::wire::CallReply) and the output buffers.
    CallReply = 5,
    /// Node to home: interrupt the request `id`. It is always answered, by its result or by `EINTR`.
    Cancel = 6,
    /// Node to home: a raw FUSE request, its header's `pid` being the home pid of the caller (0: unknown).
    File = 7,
    /// Home to node: a raw FUSE reply.
    FileReply = 8,
    /// Node to home: an operation on a home object, [`wire::HandleHeader`](crate::wire::HandleHeader) and data.
    Handle = 9,
    /// Home to node: [`wire::HandleReply`](crate::wire::HandleReply) and data.
    HandleReply = 10,
    /// Home to node: files that have changed, as [`invalidation`](crate::invalidation) has it.
    Invalidate = 11,
    /// Home to node: answers to what nobody has asked yet, as [`early`](crate::prefetch) has it.
    Early = 12,
    /// Home to node: what has happened to streams, as [`streams`](crate::streams) has it.
    Streams = 13,
    /// Pages of process `id`, which is being [moved](crate::moving).
    Memory = 14,
    /// Node to home: messages that guests have read without home, [`wire::PassedMessage`](crate::wire::PassedMessage)s. Goes ahead of whatever their readers do then.
    Passed = 15,
}

impl Kind {
    fn from_wire(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Hello,
            2 => Self::Welcome,
            3 => Self::Control,
            4 => Self::Call,
            5 => Self::CallReply,
            6 => Self::Cancel,
            7 => Self::File,
            8 => Self::FileReply,
            9 => Self::Handle,
            10 => Self::HandleReply,
            11 => Self::Invalidate,
            12 => Self::Early,
            13 => Self::Streams,
            14 => Self::Memory,
            15 => Self::Passed,
            _ => return None,
        })
    }
}

/// Why bytes are not a frame.
#[derive(Debug, Error, PartialEq, Eq, Clone, Copy)]
pub enum FrameError {
    /// The peer announced more than one frame may carry.
    #[error("frame of {0} bytes is over the limit of {PAYLOAD_BYTES_MAX}")]
    TooLong(usize),
    /// The kind is not one of [`Kind`].
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    /// Reserved bytes are not zero.
    #[error("reserved bytes of a frame header are set")]
    Reserved,
}

/// A checked header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// What the payload is.
    pub kind: Kind,
    /// Pairs requests with replies.
    pub id: u64,
    /// Payload bytes that follow.
    pub length: usize,
}

/// Encodes the header of a frame. `length` must be at most [`PAYLOAD_BYTES_MAX`].
pub fn encode_head(kind: Kind, id: u64, length: usize) -> Result<[u8; HEADER_BYTES], FrameError> {
    if length > PAYLOAD_BYTES_MAX {
        return Err(FrameError::TooLong(length));
    }
    let header = Header {
        length: U32::new(length as u32),
        kind: kind as u8,
        reserved: [0; 3],
        id: U64::new(id),
    };
    let mut bytes = [0; HEADER_BYTES];
    bytes.copy_from_slice(header.as_bytes());
    Ok(bytes)
}

/// Checks a header that came from the peer.
pub fn decode_head(bytes: &[u8; HEADER_BYTES]) -> Result<Head, FrameError> {
    let mut header = Header::new_zeroed();
    header.as_mut_bytes().copy_from_slice(bytes);
    let length = header.length.get() as usize;
    if length > PAYLOAD_BYTES_MAX {
        return Err(FrameError::TooLong(length));
    }
    if header.reserved != [0; 3] {
        return Err(FrameError::Reserved);
    }
    let kind = Kind::from_wire(header.kind).ok_or(FrameError::UnknownKind(header.kind))?;
    Ok(Head {
        kind,
        id: header.id.get(),
        length,
    })
}

/// One whole frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// What the payload is.
    pub kind: Kind,
    /// Pairs requests with replies.
    pub id: u64,
    /// The payload.
    pub payload: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_cannot_announce_too_much() {
        let mut head = encode_head(Kind::Call, 1, 0).unwrap();
        head[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(decode_head(&head), Err(FrameError::TooLong(u32::MAX as usize)));
        let mut head = encode_head(Kind::Call, 1, 0).unwrap();
        head[4] = 200;
        assert_eq!(decode_head(&head), Err(FrameError::UnknownKind(200)));
        let mut head = encode_head(Kind::Call, 1, 0).unwrap();
        head[6] = 1;
        assert_eq!(decode_head(&head), Err(FrameError::Reserved));
    }
}
