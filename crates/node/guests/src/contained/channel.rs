//! Typed messages between the session, a job's init and its relay.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use afield_link::wire;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::sys::sockets::{self, Received};

/// The longest messages hold one path, or one page of `inotify` events.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// One end of a `SOCK_SEQPACKET` pair, which sends `S` and receives `R`.
#[derive(Debug)]
pub struct Channel<S, R>(UnixStream, PhantomData<fn(S) -> R>);

impl<S: Serialize, R: DeserializeOwned> Channel<S, R> {
    /// Returns a new channel and its other end.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        Ok((ours.into(), theirs))
    }

    pub fn send(&self, message: &S) -> io::Result<()> {
        // A relay's `write` is not intercepted, unlike its `send`.
        let bytes = encode(message)?;
        retry_on_intr(|| rustix::io::write(&self.0, &bytes))?;
        Ok(())
    }

    /// Returns false while over a quarter of the buffer is in use.
    pub fn has_room(&self) -> bool {
        poll(
            &mut [PollFd::new(&self.0, PollFlags::OUT)],
            Some(&Timespec::default()),
        ) != Ok(0)
    }

    pub fn try_send(&self, message: &S) -> io::Result<()> {
        rustix::net::send(
            &self.0,
            &encode(message)?,
            SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        )?;
        Ok(())
    }

    pub fn send_with(&self, message: &S, descriptor: impl AsFd) -> io::Result<()> {
        sockets::send_with(&self.0, &encode(message)?, descriptor.as_fd())
    }

    /// Waits for a message. Fails with `UnexpectedEof` if the other end is closed.
    pub fn receive(&self) -> io::Result<R> {
        Ok(self.receive_with()?.0)
    }

    /// Like [`receive`](Self::receive), but also returns the ancillary data.
    pub fn receive_with(&self) -> io::Result<(R, Received)> {
        let mut bytes = [0; MESSAGE_BYTES_MAX];
        let received = match sockets::receive_with(&self.0, &mut bytes) {
            // A peer that has left messages unread causes this error once, ahead of its own last messages.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                sockets::receive_with(&self.0, &mut bytes)
            }
            received => received,
        }?;
        let body = bytes.get(1..received.count).ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((wire::decode(body).map_err(io::Error::other)?, received))
    }

    /// Waits until the other end is closed, and leaves its messages in the queue.
    pub fn await_close(&self) -> io::Result<()> {
        retry_on_intr(|| poll(&mut [PollFd::new(&self.0, PollFlags::empty())], None))?;
        Ok(())
    }
}

/// The first byte tells an empty message from the end of the stream.
fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    wire::encode(&(0_u8, message)).map_err(io::Error::other)
}

impl<S, R> From<OwnedFd> for Channel<S, R> {
    fn from(socket: OwnedFd) -> Self {
        Self(socket.into(), PhantomData)
    }
}

impl<S, R> AsFd for Channel<S, R> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_last_message_arrives_although_it_has_left_ours_unread() {
        let (ours, theirs) = Channel::<u8, u8>::pair().unwrap();
        let theirs = Channel::<u8, u8>::from(theirs);
        ours.send(&1).unwrap();
        theirs.send(&2).unwrap();
        drop(theirs);

        ours.await_close().unwrap();
        assert_eq!(ours.receive().unwrap(), 2);
        assert_eq!(ours.receive().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
