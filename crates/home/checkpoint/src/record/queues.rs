//! Copies the receive queue of one end of a socket pair, without changing what any process reads from it.
//!
//! Only `SO_PEEK_OFF` reaches beyond the first message. It applies to all holders of the socket, and skips an empty message that
//! has been peeked at before. So the messages must account for all the buffer space that their sender is charged.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use afield_linux::socket_options;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, sockopt};

use super::descriptions::OpenFile;
use crate::sys;

/// The value of `SO_PEEK_OFF` that disables it.
pub(super) const NO_OFFSET: [u8; 4] = (-1i32).to_ne_bytes();

#[derive(Debug, thiserror::Error)]
pub(super) enum QueueError {
    #[error(
        "it has a pending error, which saving it would consume; try again when the program has read from it"
    )]
    PendingError,
    #[error(
        "its unread messages cannot be counted, because its peer is closed; try again when the program has read them"
    )]
    ClosedPeer,
    #[error(
        "Linux hides one of its unread messages, such as an empty one; try again when the program has read them"
    )]
    Hidden,
    #[error(
        "saving its unread data could disturb another process that has it open; save that one too, or try again when the data has been read"
    )]
    Shared,
    #[error("its urgent byte cannot be saved; try again when the program has read it")]
    Urgent,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Call(#[from] Errno),
}

/// Returns the unread data of `end`. `is_shared` says whether a running process may have it open.
pub(super) fn unread(
    end: &OpenFile,
    peer: Option<&OpenFile>,
    is_shared: impl FnOnce() -> bool,
) -> Result<Vec<Vec<u8>>, QueueError> {
    let socket = end.file.as_fd();
    let (kind, bytes) = (
        sockopt::socket_type(socket)?,
        rustix::io::ioctl_fionread(socket)? as usize,
    );
    let size = match (kind, peer) {
        (SocketType::STREAM, _) if end.has_event(PollFlags::PRI) => return Err(QueueError::Urgent),
        (SocketType::STREAM, _) => bytes,
        // Empty messages read like the end of file that follows them.
        (SocketType::SEQPACKET, None) if bytes == 0 => 0,
        _ if end.has_event(PollFlags::ERR) => return Err(QueueError::PendingError),
        _ if !end.has_event(PollFlags::IN) => 0,
        (_, Some(peer)) => sys::send_queue_bytes(peer.file.as_fd())?.max(bytes),
        (_, None) => return Err(QueueError::ClosedPeer),
    };
    if size == 0 {
        return Ok(Vec::new());
    }

    let mut queue = Queue {
        socket,
        kind,
        has_end: kind != SocketType::DGRAM && end.has_event(PollFlags::RDHUP),
        buffer: vec![0; size],
        pieces: Vec::new(),
        seen: 0,
    };
    let former = socket_options::get(socket, libc::SO_PEEK_OFF)?;
    if former == NO_OFFSET && queue.peek()? && queue.seen == size {
        return Ok(queue.pieces);
    }
    if is_shared() {
        return Err(QueueError::Shared);
    }

    let offset = queue.pieces.first().map_or(0, Vec::len) as i32;
    socket_options::set(socket, libc::SO_PEEK_OFF, &offset.to_ne_bytes())?;
    let walked = queue.peek_up_to(size);
    socket_options::set(socket, libc::SO_PEEK_OFF, &former)?;
    walked?;

    // The size of a stream includes urgent data.
    match queue.seen == size || kind == SocketType::STREAM {
        true => Ok(queue.pieces),
        false => Err(QueueError::Hidden),
    }
}

struct Queue<'a> {
    socket: BorrowedFd<'a>,
    kind: SocketType,
    /// Whether a result of 0 may be the end of file instead of a message.
    has_end: bool,
    buffer: Vec<u8>,
    pieces: Vec<Vec<u8>>,
    /// The size of `pieces`: the length of a stream, or the buffer space of messages.
    seen: usize,
}

impl Queue<'_> {
    /// Returns false if there is nothing more.
    fn peek(&mut self) -> io::Result<bool> {
        let count = match net::recv(
            self.socket,
            &mut self.buffer[..],
            RecvFlags::PEEK | RecvFlags::DONTWAIT,
        ) {
            Ok((0, _)) if self.has_end || self.kind == SocketType::STREAM => return Ok(false),
            Err(Errno::AGAIN) => return Ok(false),
            result => result?.0,
        };

        let piece = self.buffer[..count].to_vec();
        self.seen += match self.kind {
            SocketType::STREAM => count,
            kind => charge(kind, &piece)?,
        };
        self.pieces.push(piece);
        Ok(true)
    }

    fn peek_up_to(&mut self, size: usize) -> io::Result<()> {
        while self.seen < size && self.peek()? {}
        Ok(())
    }
}

/// Returns the buffer space that the kernel charges the sender of `message`.
fn charge(kind: SocketType, message: &[u8]) -> io::Result<usize> {
    let (sender, _receiver) = net::socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_send_buffer_size(&sender, message.len())?;
    net::send(&sender, message, SendFlags::DONTWAIT)?;
    sys::send_queue_bytes(sender.as_fd())
}
