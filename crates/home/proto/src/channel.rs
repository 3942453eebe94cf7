//! Framed messages over a Unix socket between the agent and a deputy or client. A frame may carry a
//! descriptor.
//!
//! The framing is the same as between home and a node ([`afield_link::frame`]). A descriptor is sent as
//! `SCM_RIGHTS` with the first byte of its frame. The kernel preserves their order, so the receiver dequeues
//! the next descriptor whenever a message declares one.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_link::frame::{self, Frame, FrameError, HEADER_BYTES, Head, Kind};
use afield_link::wire;
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use serde::Serialize;
use thiserror::Error;

/// Size of the receive buffer.
const READ_BYTES: usize = 16 << 10;

/// Maximum number of received descriptors not yet claimed by a message. Exceeding it is a protocol error.
const DESCRIPTORS_PENDING_MAX: usize = 64;

/// A fatal error on a Unix socket connection between two afield processes at home.
#[derive(Debug, Error)]
pub enum ChannelError {
    /// The peer closed the channel.
    #[error("the other side closed the channel")]
    Closed,
    /// A socket operation failed.
    #[error("channel: {0}")]
    Io(#[from] io::Error),
    /// A frame is malformed or too long.
    #[error("channel: {0}")]
    Frame(#[from] FrameError),
    /// A message could not be encoded or decoded.
    #[error("channel: {0}")]
    Wire(#[from] wire::WireError),
    /// The peer sent too many descriptors that no message claims.
    #[error("channel: descriptors without their messages")]
    TooManyDescriptors,
    /// A message arrived without the descriptor it declares.
    #[error("channel: a message came without its descriptor")]
    MissingDescriptor,
    /// The kernel dropped a message's descriptor, because the receiver's table was full. The channel stays usable.
    #[error("too many open files at home; raise the hard limit (`ulimit -Hn`)")]
    DescriptorLimit,
}

impl From<Errno> for ChannelError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// The outcome of one read from a channel's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Received {
    /// Some bytes were received.
    Data,
    /// No data is available yet.
    WouldBlock,
    /// The peer closed the channel.
    End,
}

/// The receiving half of a channel. Call [`receive`](Self::receive), then [`next_frame`](Self::next_frame)
/// until it returns `None`.
#[derive(Debug, Default)]
pub struct Incoming {
    /// The receive buffer, allocated on first use.
    buffer: Box<[u8]>,
    /// The unconsumed part of `buffer`.
    range: Range<usize>,
    /// A partially received frame that is larger than `buffer`. The rest is read directly into its payload.
    oversized: Option<(Head, Vec<u8>)>,
    /// Received descriptors not yet claimed by a message, oldest first; `None` if the kernel dropped one.
    descriptors: VecDeque<Option<OwnedFd>>,
}

impl Incoming {
    /// Reads the available data from `socket`. If `wait` is set, blocks until data arrives.
    pub fn receive(&mut self, socket: BorrowedFd<'_>, wait: bool) -> Result<Received, ChannelError> {
        let mut flags = RecvFlags::CMSG_CLOEXEC;
        if !wait {
            flags |= RecvFlags::DONTWAIT;
        }
        if let Some((head, payload)) = &mut self.oversized
            && payload.capacity() == head.length
        {
            // Plain `recv` suffices: descriptors come with a frame's first byte, which was already read.
            let got = retry_on_intr(|| rustix::net::recv(socket, spare_capacity(payload), flags));
            return match got {
                Ok((0, _)) | Err(Errno::CONNRESET) => Ok(Received::End),
                Ok(_) => Ok(Received::Data),
                Err(Errno::AGAIN) => Ok(Received::WouldBlock),
                Err(errno) => Err(errno.into()),
            };
        }
        if self.buffer.is_empty() {
            self.buffer = vec![0; READ_BYTES].into_boxed_slice();
        }
        // Move the remaining partial frame to the start of the buffer.
        self.buffer.copy_within(self.range.clone(), 0);
        self.range = 0..self.range.len();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(8))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut buffer = [IoSliceMut::new(&mut self.buffer[self.range.end..])];
        let got = retry_on_intr(|| rustix::net::recvmsg(socket, &mut buffer, &mut control, flags));
        let (count, is_truncated) = match got {
            Ok(message) => (message.bytes, message.flags.contains(ReturnFlags::CTRUNC)),
            Err(Errno::AGAIN) => return Ok(Received::WouldBlock),
            Err(Errno::CONNRESET) => (0, false),
            Err(errno) => return Err(errno.into()),
        };
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                self.descriptors.extend(descriptors.map(Some));
            }
        }
        // A read ends at the first frame with a descriptor, so exactly one is missing.
        if is_truncated {
            self.descriptors.push_back(None);
        }
        if self.descriptors.len() > DESCRIPTORS_PENDING_MAX {
            return Err(ChannelError::TooManyDescriptors);
        }
        if count == 0 {
            return Ok(Received::End);
        }
        self.range.end += count;
        Ok(Received::Data)
    }

    /// Returns the next frame if it has been received completely.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, ChannelError> {
        if let Some((head, mut payload)) = self.oversized.take() {
            let missing = (head.length - payload.len()).min(self.range.len());
            payload.extend_from_slice(&self.buffer[self.range.start..][..missing]);
            self.range.start += missing;
            if payload.len() < head.length {
                self.oversized = Some((head, payload));
                return Ok(None);
            }
            return Ok(Some(frame_of(head, payload)));
        }
        let unspent = &self.buffer[self.range.clone()];
        let Some((head, rest)) = unspent.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let head = frame::decode_head(head)?;
        if let Some(payload) = rest.get(..head.length) {
            let payload = payload.to_vec();
            self.range.start += HEADER_BYTES + head.length;
            return Ok(Some(frame_of(head, payload)));
        }
        if HEADER_BYTES + head.length > self.buffer.len() {
            let mut payload = Vec::with_capacity(head.length);
            payload.extend_from_slice(rest);
            self.range = 0..0;
            self.oversized = Some((head, payload));
        }
        Ok(None)
    }

    /// Blocks until a complete frame has been received.
    pub fn wait_frame(&mut self, socket: BorrowedFd<'_>) -> Result<Frame, ChannelError> {
        loop {
            if let Some(frame) = self.next_frame()? {
                return Ok(frame);
            }
            match self.receive(socket, true)? {
                Received::Data => {}
                // The socket's receive timeout expired.
                Received::WouldBlock => return Err(io::Error::from(io::ErrorKind::TimedOut).into()),
                Received::End => return Err(ChannelError::Closed),
            }
        }
    }

    /// Returns the received descriptors that no message has claimed yet.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.descriptors.iter().flatten().map(AsFd::as_fd)
    }

    /// Takes the descriptor of the message just read. Call only if that message declares one.
    pub fn take_descriptor(&mut self) -> Result<OwnedFd, ChannelError> {
        self.try_take_descriptor()?.ok_or(ChannelError::DescriptorLimit)
    }

    /// Like [`take_descriptor`](Self::take_descriptor), but returns `None` if the descriptor table was full.
    pub fn try_take_descriptor(&mut self) -> Result<Option<OwnedFd>, ChannelError> {
        self.descriptors
            .pop_front()
            .ok_or(ChannelError::MissingDescriptor)
    }
}

fn frame_of(head: Head, payload: Vec<u8>) -> Frame {
    Frame {
        kind: head.kind,
        id: head.id,
        payload,
    }
}

/// Sends a frame whose payload is the concatenation of `parts`, blocking while the socket buffer is full.
/// Concurrent callers must hold a lock, or their frames may interleave.
pub fn send(
    socket: BorrowedFd<'_>,
    kind: Kind,
    id: u64,
    parts: &[&[u8]],
    descriptor: Option<BorrowedFd<'_>>,
) -> Result<(), ChannelError> {
    let length = parts.iter().map(|part| part.len()).sum();
    let head = frame::encode_head(kind, id, length)?;
    let mut slices = Vec::with_capacity(parts.len() + 1);
    slices.push(IoSlice::new(&head));
    slices.extend(parts.iter().map(|part| IoSlice::new(part)));
    let mut slices = &mut slices[..];
    let mut descriptor = descriptor;
    IoSlice::advance_slices(&mut slices, 0);
    while !slices.is_empty() {
        match send_some(socket, slices, descriptor, SendFlags::empty()) {
            Ok(count) => {
                descriptor = None;
                IoSlice::advance_slices(&mut slices, count);
            }
            Err(Errno::INTR) => {}
            Err(Errno::PIPE | Errno::CONNRESET) => return Err(ChannelError::Closed),
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Sends a serde message as a control frame.
pub fn send_control<T: Serialize>(
    socket: BorrowedFd<'_>,
    id: u64,
    message: &T,
    descriptor: Option<BorrowedFd<'_>>,
) -> Result<(), ChannelError> {
    let payload = wire::encode(message)?;
    send(socket, Kind::Control, id, &[&payload], descriptor)
}

/// Calls `sendmsg` once, suppressing `SIGPIPE`.
fn send_some(
    socket: BorrowedFd<'_>,
    slices: &[IoSlice<'_>],
    descriptor: Option<BorrowedFd<'_>>,
    flags: SendFlags,
) -> Result<usize, Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = descriptor.map(|descriptor| [descriptor]);
    if let Some(descriptors) = &descriptors {
        // Cannot fail: the buffer is sized for one descriptor.
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    rustix::net::sendmsg(socket, slices, &mut control, flags | SendFlags::NOSIGNAL)
}

/// The non-blocking sending half of a Unix socket connection between afield processes at home. Queues data
/// that the socket does not accept.
#[derive(Debug, Default)]
pub struct Outgoing {
    /// Queued frames, oldest first. A descriptor is sent with the first byte of its frame.
    pieces: VecDeque<QueuedFrame>,
    /// Number of unsent bytes in `pieces`.
    pending_bytes: usize,
    /// True while outgoing frames are only queued and not written to the socket. `send_first` clears the
    /// flag.
    held: bool,
}

#[derive(Debug)]
struct QueuedFrame {
    bytes: Vec<u8>,
    /// Number of this frame's bytes that have already been written to the socket.
    start: usize,
    descriptor: Option<OwnedFd>,
}

impl Outgoing {
    /// Queues a frame. Call [`flush`](Self::flush) to send it.
    pub fn push(
        &mut self,
        kind: Kind,
        id: u64,
        payload: &[u8],
        descriptor: Option<OwnedFd>,
    ) -> Result<(), FrameError> {
        let head = frame::encode_head(kind, id, payload.len())?;
        let bytes = [&head, payload].concat();
        self.pending_bytes += bytes.len();

        // Small frames share a write, and so wake the peer once.
        if let Some(last) = self
            .pieces
            .back_mut()
            .filter(|_| descriptor.is_none() && !self.held)
            && last.bytes.len() + bytes.len() <= READ_BYTES
        {
            last.bytes.extend(bytes);
            return Ok(());
        }
        self.pieces.push_back(QueuedFrame {
            bytes,
            start: 0,
            descriptor,
        });
        Ok(())
    }

    /// Pauses writing to the socket. Outgoing frames are only queued until [`send_first`](Self::send_first)
    /// is called.
    pub fn hold(&mut self) {
        self.held = true;
    }

    /// Sends a frame ahead of all queued frames. If `hold` has paused writing to the socket, writing resumes.
    pub fn send_first(
        &mut self,
        socket: BorrowedFd<'_>,
        kind: Kind,
        id: u64,
        payload: &[u8],
    ) -> Result<(), ChannelError> {
        self.push(kind, id, payload, None)?;
        self.pieces.rotate_right(1);
        self.held = false;
        self.flush(socket).map(drop)
    }

    /// Sends a frame after any queued ones, without blocking. Queues whatever the socket does not accept.
    pub fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        kind: Kind,
        id: u64,
        payload: &[u8],
        descriptor: Option<OwnedFd>,
    ) -> Result<(), ChannelError> {
        if self.pieces.is_empty() && descriptor.is_none() && !self.held {
            let head = frame::encode_head(kind, id, payload.len())?;
            let slices = [IoSlice::new(&head), IoSlice::new(payload)];
            let sent = match send_some(socket, &slices, None, SendFlags::DONTWAIT) {
                Ok(count) => count,
                Err(Errno::AGAIN | Errno::INTR) => 0,
                Err(Errno::PIPE | Errno::CONNRESET) => return Err(ChannelError::Closed),
                Err(errno) => return Err(errno.into()),
            };
            if sent < HEADER_BYTES + payload.len() {
                self.push(kind, id, payload, None)?;
                if let Some(piece) = self.pieces.back_mut() {
                    piece.start = sent;
                    self.pending_bytes -= sent;
                }
            }
            return Ok(());
        }
        self.push(kind, id, payload, descriptor)?;
        self.flush(socket).map(|_| ())
    }

    /// Sends as much queued data as the socket accepts. Returns `false` if the socket would block.
    pub fn flush(&mut self, socket: BorrowedFd<'_>) -> Result<bool, ChannelError> {
        while let Some(piece) = self.pieces.front_mut().filter(|_| !self.held) {
            let slices = [IoSlice::new(&piece.bytes[piece.start..])];
            let descriptor = piece.descriptor.as_ref().map(AsFd::as_fd);
            match send_some(socket, &slices, descriptor, SendFlags::DONTWAIT) {
                Ok(count) => {
                    piece.descriptor = None;
                    piece.start += count;
                    self.pending_bytes -= count;
                    if piece.start == piece.bytes.len() {
                        self.pieces.pop_front();
                    }
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(false),
                Err(Errno::PIPE | Errno::CONNRESET) => return Err(ChannelError::Closed),
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(true)
    }

    /// Returns the number of queued, unsent bytes.
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn descriptors_stay_with_their_frames() {
        let (left, right) = UnixStream::pair().unwrap();
        let pipes: Vec<_> = (0..6).map(|_| rustix::pipe::pipe().unwrap()).collect();
        for (id, (reader, _)) in pipes.iter().enumerate() {
            send(left.as_fd(), Kind::Call, 100, &[b"none"], None).unwrap();
            send(
                left.as_fd(),
                Kind::Control,
                id as u64,
                &[b"wi", b"th"],
                Some(reader.as_fd()),
            )
            .unwrap();
        }
        drop(left);
        let mut incoming = Incoming::default();
        let mut seen = 0;
        while seen < 6 {
            let frame = incoming.wait_frame(right.as_fd()).unwrap();
            if frame.kind == Kind::Control {
                assert_eq!((frame.id, &frame.payload[..]), (seen, &b"with"[..]));
                let descriptor = incoming.take_descriptor().unwrap();
                rustix::io::write(&pipes[seen as usize].1, &[seen as u8]).unwrap();
                let mut byte = [0];
                rustix::io::read(&descriptor, &mut byte).unwrap();
                assert_eq!(byte[0], seen as u8);
                seen += 1;
            }
        }
        assert!(matches!(
            incoming.wait_frame(right.as_fd()),
            Err(ChannelError::Closed)
        ));
    }

    #[test]
    fn unsent_frames_are_buffered_in_order() {
        let (left, right) = UnixStream::pair().unwrap();
        let mut outgoing = Outgoing::default();
        let big = vec![5u8; 300_000];
        for id in 0..20 {
            outgoing.send(left.as_fd(), Kind::Call, id, &big, None).unwrap();
        }
        assert!(outgoing.pending_bytes() > 1_000_000);
        let reader = std::thread::spawn(move || {
            let mut incoming = Incoming::default();
            for id in 0..20 {
                let frame = incoming.wait_frame(right.as_fd()).unwrap();
                assert_eq!((frame.id, frame.payload.len()), (id, 300_000));
            }
        });
        while !outgoing.flush(left.as_fd()).unwrap() {
            std::thread::yield_now();
        }
        assert_eq!(outgoing.pending_bytes(), 0);
        reader.join().unwrap();
    }
}
