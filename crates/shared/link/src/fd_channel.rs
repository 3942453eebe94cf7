//! A socket pair over which home passes descriptors to a node on the same machine.
//!
//! Each message carries an id and one descriptor: either a guest's connected socket, or a file for the node
//! to read. Messages on the main link ([`streams`](crate::streams)) control how and when the node may use a
//! passed socket.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};

/// The id that accompanies a descriptor passed from home to a node. It tells the node which socket or file
/// the descriptor refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescriptorId {
    /// A guest's connected socket, identified by the number that home gave it.
    Connection(u64),
    /// An open file, identified by the handle that home's file server gave it.
    File(u64),
}

impl DescriptorId {
    const BYTES: usize = 9;

    fn encode(self) -> [u8; Self::BYTES] {
        let (kind, number) = match self {
            Self::Connection(number) => (0, number),
            Self::File(number) => (1, number),
        };
        let mut bytes = [kind; Self::BYTES];
        bytes[1..].copy_from_slice(&number.to_le_bytes());
        bytes
    }

    fn decode([kind, number @ ..]: [u8; Self::BYTES]) -> Option<Self> {
        let number = u64::from_le_bytes(number);
        match kind {
            0 => Some(Self::Connection(number)),
            1 => Some(Self::File(number)),
            _ => None,
        }
    }
}

/// One end of the descriptor-passing channel. Never blocks: sending fails when the buffer is full.
#[derive(Debug)]
pub struct FdChannel(OwnedFd);

impl From<OwnedFd> for FdChannel {
    fn from(socket: OwnedFd) -> Self {
        Self(socket)
    }
}

impl AsFd for FdChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl FdChannel {
    /// Creates both ends of a non-blocking socket pair for passing descriptors.
    ///
    /// # Errors
    ///
    /// Any error from `socketpair`.
    pub fn pair() -> io::Result<(Self, Self)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (one, other) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self(one), Self(other)))
    }

    /// Sends a descriptor together with its id.
    ///
    /// # Errors
    /// Any error from `sendmsg`; `EAGAIN` if the channel is full.
    pub fn send(&self, what: DescriptorId, object: BorrowedFd<'_>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let objects = [object];
        if !ancillary.push(SendAncillaryMessage::ScmRights(&objects)) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let bytes = what.encode();
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        rustix::net::sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut ancillary, flags)?;
        Ok(())
    }

    /// Receives the next passed descriptor and its id, or returns `None` if no message is queued. If the
    /// caller's descriptor table is full, only the id is returned.
    ///
    /// # Errors
    ///
    /// Any error from `recvmsg`; `InvalidData` if the message is malformed.
    pub fn receive(&self) -> io::Result<Option<(DescriptorId, Option<OwnedFd>)>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut bytes = [0; DescriptorId::BYTES];
        let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
        let received =
            match rustix::net::recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut ancillary, flags) {
                Err(Errno::AGAIN) => return Ok(None),
                received => received?,
            };
        if received.bytes != bytes.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let object = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut objects) => objects.next(),
            _ => None,
        });
        let what = DescriptorId::decode(bytes).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Some((what, object)))
    }
}

/// A descriptor for a guest's connected socket. Dropping it does not block, even if the guest set
/// `SO_LINGER`.
#[derive(Debug)]
pub struct Connection(Option<OwnedFd>);

impl From<OwnedFd> for Connection {
    fn from(socket: OwnedFd) -> Self {
        Self(Some(socket))
    }
}

impl Connection {
    /// Borrows the descriptor of the guest's connected socket. Returns `None` only while `self` is being
    /// dropped.
    pub fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.0.as_ref().map(AsFd::as_fd)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(close);
    }
}

/// Closes a descriptor of a guest's connection. If the guest set `SO_LINGER`, the last close may block, so it
/// runs in a separate thread.
pub fn close(socket: OwnedFd) {
    let waits = matches!(rustix::net::sockopt::socket_linger(&socket), Ok(Some(time)) if !time.is_zero());
    if waits {
        // If no thread can be spawned, the close blocks here.
        let _ = std::thread::Builder::new().spawn(move || drop(socket));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_come_with_their_numbers() {
        let (home, node) = FdChannel::pair().unwrap();
        assert!(node.receive().unwrap().is_none());
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        home.send(DescriptorId::Connection(7), writer.as_fd()).unwrap();
        home.send(DescriptorId::File(u64::MAX), reader.as_fd()).unwrap();
        drop(reader);
        let (handle, there) = node.receive().unwrap().unwrap();
        rustix::io::write(there.unwrap(), b"x").unwrap();
        assert_eq!(handle, DescriptorId::Connection(7));
        let (handle, there) = node.receive().unwrap().unwrap();
        assert_eq!(rustix::io::read(there.unwrap(), &mut [0; 2]).unwrap(), 1);
        assert_eq!(handle, DescriptorId::File(u64::MAX));
        drop(node);
        assert!(home.send(DescriptorId::Connection(7), writer.as_fd()).is_err());
    }

    #[test]
    fn lingering_close_does_not_block() {
        use std::io::Write;
        let time = std::time::Duration::from_secs(100);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (guest, _) = listener.accept().unwrap();
        rustix::net::sockopt::set_socket_linger(&guest, Some(time)).unwrap();
        // Fill the socket buffers; the peer does not read.
        guest.set_nonblocking(true).unwrap();
        while (&guest).write(&[0; 65536]).is_ok() {}
        let start = std::time::Instant::now();
        let connection = Connection::from(OwnedFd::from(guest));
        assert!(connection.socket().is_some());
        drop(connection);
        assert!(start.elapsed() < time / 2);
        drop(peer);
    }

    #[test]
    fn oversized_and_malformed_messages_are_rejected() {
        let (home, node) = FdChannel::pair().unwrap();
        let any = std::io::stdin();
        let given = (0..10_000)
            .take_while(|&handle| home.send(DescriptorId::File(handle), any.as_fd()).is_ok())
            .count();
        assert!(given > 0 && given < 10_000);
        for _ in 0..given {
            assert!(node.receive().unwrap().is_some());
        }
        rustix::io::write(&home, b"short").unwrap();
        assert!(node.receive().is_err());
        rustix::io::write(&home, &DescriptorId::File(7).encode()).unwrap();
        assert!(matches!(node.receive(), Ok(Some((DescriptorId::File(7), None)))));
        rustix::io::write(&home, &[2; DescriptorId::BYTES]).unwrap();
        assert!(node.receive().is_err());
        drop(home);
        assert!(node.receive().is_err());
    }
}
