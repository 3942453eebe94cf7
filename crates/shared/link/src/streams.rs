//! The wire format of home's updates to a node about sockets and pipes. The updates support read-ahead and
//! write-behind. Home sends pending updates in a [`Streams`](crate::frame::Kind::Streams) frame before any
//! other message.
//!
//! The payload is a sequence of records. Each describes one socket or pipe, with a [`Head`] followed by newly
//! received data. A record becomes stale when home sends a newer one, or when the node sends a request on
//! that socket or pipe.

use afield_abi::syscalls::nr;
use zerocopy::little_endian::{I32, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::wire::{self, HandleOp, WireError};

/// Maximum bytes that home sends ahead of a guest's reads, per socket or pipe. The value is twice the
/// bandwidth-delay product at 1 Gbit/s and a 32 ms round trip.
pub const WINDOW_BYTES: usize = 8 << 20;

/// Low-water mark for read-ahead on a socket. Home sends more data once the node has at most this
/// many unread bytes.
pub const LOW_WATER_BYTES: usize = 256 << 10;

/// Returns the low-water mark. That of a pipe covers the largest read, which thus never discards prefetched data.
pub fn low_water_bytes(is_pipe: bool) -> usize {
    if is_pipe { 1 << 20 } else { LOW_WATER_BYTES }
}

/// Maximum size of a write that the node may send without waiting for a reply.
pub const WRITE_BYTES_MAX: usize = 64 << 10;

/// Flag: this update replaces the node's cached state of the socket or pipe.
pub const FULL_STATE: u32 = 1;
/// Flag: the socket or pipe at home has received data that has not yet been sent to the node.
pub const MORE: u32 = 2;
/// Flag: the node must discard its cached state of the socket or pipe, and forward the guest's accesses to
/// home.
pub const UNKNOWN: u32 = 4;

/// Header of a record in which home sends a node the state and read-ahead data of a socket or pipe.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Head {
    /// The handle that identifies the socket or pipe at home.
    pub handle: U64,
    /// Frame id of the last request that home had seen for this socket or pipe. If the node has since sent
    /// another request, it ignores this update as stale.
    pub after: U64,
    /// How much the node may write to this socket or pipe without waiting for home. The limit applies to the
    /// total [`cost`] of the writes or, with the [`OUTPUT`] flag, to their total bytes.
    pub limit: U64,
    /// If not 0, the handle through which guests of the node read what is written to this FIFO or socket. The
    /// node may then use `limit` only while they have that handle open, and names it in each
    /// [`Append`](HandleOp::Append).
    pub reader: U64,
    /// Number of `Append`s so far that have named this handle as their reader, except those that the node has
    /// [delivered](wire::Variant::Delivered). This update includes their data.
    pub appended: U64,
    /// With [`LOOPBACK`], the total bytes written to this socket.
    pub written: U64,
    /// With [`LOOPBACK`], the total bytes that this socket has received before the update's data.
    pub received: U64,
    /// `POLLOUT` is valid only while this much credit is left. A UNIX socket stops polling as writable long before a
    /// write would block.
    pub reserve: U32,
    /// The events (`POLL*`) that the socket or pipe at home is ready for.
    pub ready: U32,
    /// Any combination of [`FULL_STATE`], [`MORE`], [`UNKNOWN`], [`EVENT`], [`WITHHELD`], [`LOOPBACK`], [`PIPE`] and [`OUTPUT`].
    pub flags: U32,
    /// Number of read-ahead bytes after this header. They continue the data that home sent earlier for the
    /// same socket or pipe.
    pub length: U32,
}

/// Flag: home's kernel reported an event on the socket or pipe, so guests that poll it must check it again.
pub const EVENT: u32 = 8;

/// Flag: home has paused read-ahead for this socket or pipe. Incoming data stays at home, and none is in
/// flight to the node.
pub const WITHHELD: u32 = 16;

/// Flag: this is one end of a TCP connection whose other end is [`Head::reader`]. If both ends
/// have the flag, the node may [deliver](wire::Variant::Delivered) data from one to the other, until
/// it discards the state of either.
pub const LOOPBACK: u32 = 32;

/// Flag: the read-ahead data is from a pipe, so `recv` must not return it.
pub const PIPE: u32 = 256;

/// Flag: the node may write to an inherited descriptor without waiting for home. The descriptor is a pipe,
/// terminal or file that the job was started with. Any other access to it still needs a request to home.
///
/// If the pipe or terminal is new to the node, the message with this flag carries its `fstat` result as data.
pub const OUTPUT: u32 = 512;

/// Flag: during an outage, the node may exceed the credit of this [output](OUTPUT) by [`Head::limit`] bytes. The record
/// says nothing else, and never becomes stale.
pub const SPOOL: u32 = 1 << 16;

/// Flag: the data is the handle's [`TerminalState`], or is empty if home no longer reports that. The record says nothing else,
/// and is valid until the next. With [`WITHHELD`], it may have overtaken a signal, and so is only for use during an outage.
pub const TERMINAL: u32 = 1 << 17;

/// The results of the queries on an open terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct TerminalState {
    /// Equal for all handles of one terminal.
    pub id: [U64; 2],
    /// The poll events.
    pub events: U32,
    /// The result of `FIONREAD`.
    pub input_bytes: [u8; 4],
    /// The foreground process group, or 0 if that is unknown.
    pub foreground: U32,
    /// The result of `F_GETFL`, or -1 if that is unknown.
    pub flags: I32,
    /// A `struct winsize`.
    pub size: [u8; 8],
    /// A `struct termios2`, which begins with the kernel's `struct termios`.
    pub modes: [u8; 44],
}

/// A decoded record in which home reports a socket's or pipe's state and read-ahead data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamUpdate<'a> {
    /// The header, which identifies the socket or pipe and gives its readiness and write credit.
    pub head: Head,
    /// Data that home has read ahead or, with [`OUTPUT`], the descriptor's `fstat` result if there is one.
    pub data: &'a [u8],
}

/// Whether a socket or pipe operation must wait for the guest's earlier writes. Those writes may still be
/// buffered on their way to home's kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The socket or pipe operation may overtake the guest's buffered writes. Waiting for those writes could
    /// deadlock: the peer may not read them until the guest has read the peer's own output.
    Unordered,
    /// The operation on the socket or pipe must wait until the guest's buffered writes to it have reached
    /// home's kernel.
    After,
    /// The guest is shutting down the socket's sending side, so no further writes follow.
    End,
}

/// Returns how a system call on a socket or pipe must be ordered relative to earlier writes that are still
/// buffered.
pub fn order_of_call(number: u32, arguments: &[u64; 6]) -> Order {
    const SOL_TLS: i32 = 282;
    match number {
        nr::GETSOCKOPT | nr::GETPEERNAME | nr::GETSOCKNAME => Order::Unordered,
        // Kernel TLS must not encrypt data written before it was enabled.
        nr::SETSOCKOPT => match (arguments[1] as i32, arguments[2] as i32) {
            (SOL_TLS, _) | (libc::SOL_TCP, libc::TCP_ULP) => Order::After,
            _ => Order::Unordered,
        },
        nr::SHUTDOWN if matches!(arguments[1] as i32, libc::SHUT_WR | libc::SHUT_RDWR) => Order::End,
        nr::SHUTDOWN => Order::Unordered,
        _ => Order::After,
    }
}

/// Returns how an operation on a socket or pipe must be ordered relative to earlier writes that are still
/// buffered.
pub fn order_of(op: HandleOp) -> Order {
    match op {
        // Other processes may write to the stream afterwards.
        HandleOp::Share | HandleOp::Close => Order::After,
        HandleOp::Write | HandleOp::Send | HandleOp::Append => Order::After,
        _ => Order::Unordered,
    }
}

/// Returns the flow-control credit needed to write `bytes` bytes without waiting for home. This is an upper
/// bound on the buffer space that the write takes at home, including kernel overhead.
pub fn cost(bytes: usize) -> u64 {
    const PACKET: u64 = 4096;
    let bytes = bytes as u64;
    PACKET + bytes + bytes / 4
}

/// Appends one socket's or pipe's state (`head`) and read-ahead `data` to a frame payload.
pub fn encode(payload: &mut Vec<u8>, head: Head, data: &[u8]) {
    let head = Head {
        length: (data.len() as u32).into(),
        ..head
    };
    payload.extend_from_slice(head.as_bytes());
    payload.extend_from_slice(data);
}

/// Decodes the socket and pipe update records in the payload of a `Streams` frame.
///
/// # Errors
/// A record is truncated, malformed, or longer than [`WINDOW_BYTES`].
pub fn decode(mut payload: &[u8]) -> Result<Vec<StreamUpdate<'_>>, WireError> {
    const WHAT: WireError = WireError::Malformed("stream update");
    let mut records = Vec::new();
    while !payload.is_empty() {
        let (head, rest) = wire::split::<Head>(payload, "stream update")?;
        let length = head.length.get() as usize;
        let flags = head.flags.get();
        let known =
            FULL_STATE | MORE | UNKNOWN | EVENT | WITHHELD | LOOPBACK | PIPE | OUTPUT | SPOOL | TERMINAL;
        if length > WINDOW_BYTES || flags & !known != 0 {
            return Err(WHAT);
        }
        let (data, rest) = rest.split_at_checked(length).ok_or(WHAT)?;
        records.push(StreamUpdate { head: *head, data });
        payload = rest;
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(handle: u64, flags: u32) -> Head {
        Head {
            handle: handle.into(),
            after: 7.into(),
            limit: 1000.into(),
            ready: 5.into(),
            flags: flags.into(),
            ..Head::default()
        }
    }

    #[test]
    fn records_round_trip() {
        let mut payload = Vec::new();
        encode(&mut payload, head(1, FULL_STATE | MORE), b"abc");
        encode(&mut payload, head(2, UNKNOWN), b"");
        let records = decode(&payload).unwrap();
        assert_eq!(records.len(), 2);
        assert_eq!((records[0].head.handle.get(), records[0].data), (1, &b"abc"[..]));
        assert_eq!(
            (records[1].head.flags.get(), records[1].data),
            (UNKNOWN, &b""[..])
        );
        for cut in 1..payload.len() {
            let whole = size_of::<Head>() + 3;
            assert_eq!(decode(&payload[..cut]).is_ok(), cut == whole, "{cut}");
        }
    }

    #[test]
    fn invalid_records_are_rejected() {
        let mut payload = Vec::new();
        encode(&mut payload, head(1, 1 << 10), b"");
        assert!(decode(&payload).is_err());
        let mut payload = Vec::new();
        encode(&mut payload, head(1, FULL_STATE), &vec![0; WINDOW_BYTES + 1]);
        assert!(decode(&payload).is_err());
    }
}
