//! Finds the peer of a UNIX socket.
//!
//! A `NETLINK_SOCK_DIAG` socket reports only on the network namespace in which it was created, so the
//! sandbox's init creates it.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{RecvFlags, SendFlags};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::Refusal;
use crate::installer::Installer;

/// The `sock_diag` information for a UNIX socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SocketInfo {
    /// The socket type (`SOCK_*`).
    pub(super) kind: u8,
    /// The peer's inode, 0 if the peer is closed, or `None` if the socket is not connected.
    pub(super) peer: Option<u64>,
    /// Bit mask of the directions that are shut down.
    pub(super) shut: u8,
}

/// A `NETLINK_SOCK_DIAG` client for the UNIX sockets in a sandbox.
pub(super) struct SockDiag(OwnedFd);

/// `struct nlmsghdr`.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    length: u32,
    kind: u16,
    flags: u16,
    sequence: u32,
    port: u32,
}

/// A netlink request containing `struct unix_diag_req`.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct DiagRequest {
    head: Head,
    family: u8,
    protocol: u8,
    padding: u16,
    states: u32,
    inode: u32,
    show: u32,
    cookie: [u32; 2],
}

/// A netlink reply containing `struct unix_diag_msg`.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct DiagReply {
    head: Head,
    family: u8,
    socket_kind: u8,
    state: u8,
    padding: u8,
    inode: u32,
    cookie: [u32; 2],
}

/// The netlink message type `SOCK_DIAG_BY_FAMILY`.
const BY_FAMILY: u16 = 20;
/// The request flag `UDIAG_SHOW_PEER`.
const SHOW_PEER: u32 = 4;
/// The attribute types `UNIX_DIAG_PEER` and `UNIX_DIAG_SHUTDOWN`. The latter is always present.
const PEER: u16 = 2;
const SHUTDOWN: u16 = 6;

impl SockDiag {
    /// Opens a `NETLINK_SOCK_DIAG` socket in the sandbox's network namespace. Blocks until the sandbox's init
    /// has created it.
    pub(super) fn of_sandbox(installer: &Installer) -> Result<Self, Refusal> {
        let socket = installer.open_sock_diag();
        socket.map(Self).map_err(|_| Refusal::NoSockDiag)
    }

    /// Opens a `NETLINK_SOCK_DIAG` socket in the caller's network namespace.
    #[cfg(test)]
    pub(super) fn here() -> Self {
        Self(crate::installer::open_sock_diag().unwrap())
    }

    /// Queries the type, peer and shutdown state of the socket with this inode.
    pub(super) fn socket_info(&self, inode: u64) -> Result<SocketInfo, Refusal> {
        self.ask(inode).ok().flatten().ok_or(Refusal::NoSockDiag)
    }

    fn ask(&self, inode: u64) -> io::Result<Option<SocketInfo>> {
        let question = DiagRequest {
            head: Head {
                length: size_of::<DiagRequest>() as u32,
                kind: BY_FAMILY,
                flags: libc::NLM_F_REQUEST as u16,
                sequence: 1,
                port: 0,
            },
            family: libc::AF_UNIX as u8,
            protocol: 0,
            padding: 0,
            states: u32::MAX,
            inode: u32::try_from(inode).map_err(|_| io::ErrorKind::InvalidInput)?,
            show: SHOW_PEER,
            cookie: [u32::MAX; 2],
        };
        rustix::net::send(&self.0, question.as_bytes(), SendFlags::empty())?;
        let mut answer = [0; 512];
        // The kernel queues its reply before `send` returns.
        let (count, _) = rustix::net::recv(&self.0, &mut answer[..], RecvFlags::DONTWAIT)?;
        Ok(read(&answer[..count], inode))
    }
}

fn read(answer: &[u8], inode: u64) -> Option<SocketInfo> {
    let (answer, mut rest) = DiagReply::read_from_prefix(answer).ok()?;
    if answer.head.kind != BY_FAMILY || u64::from(answer.inode) != inode {
        return None;
    }
    let mut facts = SocketInfo {
        kind: answer.socket_kind,
        peer: None,
        shut: 0,
    };
    // `struct nlattr`: length including this header, then type.
    while let Some((&[one, two, three, four], _)) = rest.split_first_chunk() {
        let length = usize::from(u16::from_ne_bytes([one, two]));
        let value = rest.get(4..length)?;
        match u16::from_ne_bytes([three, four]) {
            PEER => facts.peer = Some(u32::from_ne_bytes(*value.first_chunk()?).into()),
            SHUTDOWN => facts.shut = *value.first()?,
            _ => {}
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(facts)
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::os::unix::net::{UnixDatagram, UnixStream};

    use super::*;
    use crate::sockets::STARTING;

    fn inode(socket: impl std::os::fd::AsFd) -> u64 {
        rustix::fs::fstat(socket).unwrap().st_ino
    }

    #[test]
    fn kernel_reports_socket_peers() {
        let _starting = STARTING.lock();
        let peers = SockDiag::here();
        let (one, other) = UnixStream::pair().unwrap();
        let ends = (inode(&one), inode(&other));
        let stream = |peer, shut| SocketInfo {
            kind: libc::SOCK_STREAM as u8,
            peer,
            shut,
        };
        assert_eq!(peers.socket_info(ends.0), Ok(stream(Some(ends.1), 0)));
        assert_eq!(peers.socket_info(ends.1), Ok(stream(Some(ends.0), 0)));
        other.shutdown(Shutdown::Write).unwrap();
        assert_eq!(peers.socket_info(ends.0), Ok(stream(Some(ends.1), 1)));
        assert_eq!(peers.socket_info(ends.1), Ok(stream(Some(ends.0), 2)));
        drop(other);
        assert_eq!(peers.socket_info(ends.0), Ok(stream(Some(0), 3)));
        assert_eq!(peers.socket_info(ends.1), Err(Refusal::NoSockDiag));
        let (one, other) = UnixDatagram::pair().unwrap();
        drop(other);
        assert_eq!(peers.socket_info(inode(&one)).unwrap().peer, Some(0));
        one.send(b"x").unwrap_err();
        assert_eq!(peers.socket_info(inode(&one)).unwrap().peer, None);
    }

    #[test]
    fn malformed_reply_yields_no_peer() {
        assert_eq!(read(&[], 1), None);
        assert_eq!(read(&[0; 32], 1), None);
    }
}
