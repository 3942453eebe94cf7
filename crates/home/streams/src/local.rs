//! The state of a FIFO or connection that a guest has opened, and whose other end may belong to a guest too.

use std::os::fd::BorrowedFd;

use afield_home_sys::stream::{ChannelId, channel_id, unix_peer};

/// The object in which written data arrives.
#[derive(Debug, Clone, Copy)]
enum Destination {
    Known(ChannelId),
    /// The peer of this socket, which has no inode until it is accepted.
    PeerOf(ChannelId),
    /// The kernel does not report the socket's peer.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct Local {
    destination: Destination,
    /// The handle through which a guest of this node reads what is written here.
    pub(crate) reader: Option<u64>,
    /// Number of asynchronous writes that have named this end as their reader.
    pub(crate) appended: u64,
}

impl Local {
    fn new(destination: Option<Destination>) -> Self {
        Self {
            destination: destination.unwrap_or(Destination::Unknown),
            reader: None,
            appended: 0,
        }
    }

    pub(crate) fn of_fifo(fifo: BorrowedFd<'_>) -> Self {
        Self::new(channel_id(fifo).map(Destination::Known))
    }

    pub(crate) fn of_socket(socket: BorrowedFd<'_>) -> Self {
        Self::new(channel_id(socket).map(Destination::PeerOf))
    }

    pub(crate) fn with_peer(peer: ChannelId) -> Self {
        Self::new(Some(Destination::Known(peer)))
    }

    pub(crate) fn destination(&self) -> Option<ChannelId> {
        match self.destination {
            Destination::Known(channel) => Some(channel),
            Destination::PeerOf(_) | Destination::Unknown => None,
        }
    }

    /// Like [`destination`](Self::destination), but first asks the kernel for a socket's peer if necessary.
    pub(crate) fn resolve(&mut self) -> Option<ChannelId> {
        if let Destination::PeerOf((device, inode)) = self.destination {
            match unix_peer(inode) {
                Some(0) => {}
                Some(peer) => self.destination = Destination::Known((device, peer)),
                None => self.destination = Destination::Unknown,
            }
        }
        self.destination()
    }
}
