//! Saves and recreates sockets that have no connection: listening, datagram and unconnected ones.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixDatagram;
use std::{fmt, fs, io};

use afield_linux::Pid;
use rustix::net::{self, AddressFamily, SocketAddrAny, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use serde::{Deserialize, Serialize};

use crate::error::{Context, Error};
use crate::socket_options::SocketOptions;
use crate::state::{as_path, shown};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Address {
    Internet(SocketAddr),
    Path(Vec<u8>),
    Abstract(Vec<u8>),
}

impl Address {
    /// Converts a socket address to the form stored in a checkpoint. Returns `None` for an unbound socket.
    pub fn new(address: SocketAddrAny) -> Option<Self> {
        if let Ok(address) = SocketAddr::try_from(address.clone()) {
            return (address.port() != 0).then_some(Self::Internet(address));
        }
        let address = SocketAddrUnix::try_from(address).ok()?;
        match (address.path_bytes(), address.abstract_name()) {
            (Some(path @ [_, ..]), _) => Some(Self::Path(path.to_vec())),
            (_, Some(name @ [_, ..])) => Some(Self::Abstract(name.to_vec())),
            _ => None,
        }
    }

    fn to_kernel(&self) -> io::Result<SocketAddrAny> {
        Ok(match self {
            Self::Internet(address) => (*address).into(),
            Self::Path(path) => SocketAddrUnix::new(as_path(path))?.into(),
            Self::Abstract(name) => SocketAddrUnix::new_abstract_name(name)?.into(),
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Internet(address) => write!(formatter, "{address}"),
            Self::Path(path) => write!(formatter, "{}", shown(path)),
            Self::Abstract(name) => write!(formatter, "@{}", shown(name)),
        }
    }
}

/// A TCP, UDP or UNIX socket without a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Socket {
    family: u16,
    socket_type: u32,
    options: SocketOptions,
    local: Option<Address>,
    /// The permissions of a UNIX socket's file.
    mode: Option<u32>,
    /// The default destination of a datagram socket.
    peer: Option<Address>,
    is_listening: bool,
}

impl Socket {
    /// Describes a socket of process `pid`. Returns `None` if it cannot be recreated.
    pub fn of(socket: &OwnedFd, pid: Pid) -> Option<Self> {
        let (family, socket_type) = (
            sockopt::socket_domain(socket).ok()?,
            sockopt::socket_type(socket).ok()?,
        );
        let protocol = sockopt::socket_protocol(socket).ok()?;
        let is_internet = [AddressFamily::INET, AddressFamily::INET6].contains(&family)
            && socket_type != SocketType::RAW
            && [net::ipproto::TCP, net::ipproto::MPTCP, net::ipproto::UDP].contains(&protocol?);
        let peer = match net::getpeername(socket) {
            _ if !is_internet && family != AddressFamily::UNIX => return None,
            Ok(peer) if socket_type == SocketType::DGRAM => Some(Address::new(peer?)?),
            Ok(_) => return None,
            Err(_) => None,
        };

        let (local, is_listening) = (
            Address::new(net::getsockname(socket).ok()?),
            sockopt::socket_acceptconn(socket).ok()?,
        );
        if is_internet && socket_type == SocketType::STREAM && local.is_some() && !is_listening {
            // The socket is connecting, or its connection has ended.
            return None;
        }

        let file = match &local {
            Some(Address::Path(path)) => {
                fs::metadata(std::path::Path::new(&format!("/proc/{pid}/cwd")).join(as_path(path))).ok()
            }
            _ => None,
        };
        Some(Self {
            family: family.as_raw(),
            socket_type: socket_type.as_raw(),
            options: SocketOptions::of(socket.as_fd()).ok()?,
            local,
            mode: file.map(|file| file.mode() & 0o777),
            peer,
            is_listening,
        })
    }

    /// Returns whether the socket's file has been renamed or removed, or was named relative to another directory.
    pub fn has_lost_name(&self) -> bool {
        matches!(self.local, Some(Address::Path(_))) && self.mode.is_none()
    }

    /// Returns whether `socket`, which this describes, may hold the start of a corked datagram.
    pub fn may_have_unsent(&self, socket: &OwnedFd) -> bool {
        self.family != AddressFamily::UNIX.as_raw()
            && self.socket_type == SocketType::DGRAM.as_raw()
            && !matches!(crate::sys::send_queue_bytes(socket.as_fd()), Ok(0))
    }

    /// Creates the socket and binds it to its former address.
    pub fn create(&self) -> Result<OwnedFd, Error> {
        let (family, socket_type) = (
            AddressFamily::from_raw(self.family),
            SocketType::from_raw(self.socket_type),
        );
        let socket =
            net::socket_with(family, socket_type, SocketFlags::CLOEXEC, None).context("creating a socket")?;
        self.options.apply(socket.as_fd()).context("creating a socket")?;

        if let Some(address) = &self.local {
            self.bind(&socket, address)
                .context(format_args!("binding its socket to {address}"))?;
        }
        if let Some(address) = &self.peer {
            let connected = address
                .to_kernel()
                .and_then(|peer| Ok(net::connect(&socket, &peer)?));
            connected.context(format_args!("connecting its socket to {address}"))?;
        }
        Ok(socket)
    }

    fn bind(&self, socket: &OwnedFd, address: &Address) -> io::Result<()> {
        match address {
            // The original's connections may be in `TIME_WAIT`.
            Address::Internet(_) if self.is_listening => sockopt::set_socket_reuseaddr(socket, true)?,
            Address::Path(path) if is_stale(path) => fs::remove_file(as_path(path))?,
            _ => {}
        }
        net::bind(socket, &address.to_kernel()?)?;
        if let (Address::Path(path), Some(mode)) = (address, self.mode) {
            fs::set_permissions(as_path(path), fs::Permissions::from_mode(mode))?;
        }
        if self.is_listening {
            net::listen(socket, libc::SOMAXCONN)?;
        }
        Ok(())
    }
}

/// Returns whether `path` is a socket file to which no socket is bound. The test connects from a datagram
/// socket, so that a running server sees no incoming connection.
fn is_stale(path: &[u8]) -> bool {
    let probe = || UnixDatagram::unbound()?.connect(as_path(path));
    fs::symlink_metadata(as_path(path)).is_ok_and(|file| file.file_type().is_socket())
        && probe().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns a socket that polls as readable, and on which every read fails with `ENOTCONN`.
///
/// It replaces lost input. A reset would be reported only once, and `cat` tries `read` after `splice` has failed.
pub(crate) fn lost_input() -> io::Result<OwnedFd> {
    let socket = net::socket_with(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?;
    net::shutdown(&socket, net::Shutdown::Read)?;
    Ok(socket)
}

/// Returns a socket on which a read fails with `ECONNRESET` and a write with `EPIPE`.
///
/// The socket replaces a connection that cannot be restored from a checkpoint. If reads returned end of file
/// instead, the program could mistake truncated input for complete input.
pub(crate) fn reset_connection() -> io::Result<OwnedFd> {
    let (socket, _peer) = std::os::unix::net::UnixStream::pair()?;
    // Closing a socket with unread data resets its peer.
    rustix::io::write(&socket, &[0])?;
    Ok(socket.into())
}
