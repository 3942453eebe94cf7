//! The stored form of the FIFOs, TCP connections and pseudo-terminals between saved processes. Unlike
//! [objects](afield_link::promotion::Object), these are always recreated at home.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;

use afield_descriptors::recreate::set_flags;
use rustix::fs::{Mode, OFlags};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, Winsize};
use serde::{Deserialize, Serialize};

use crate::error::{Context, Error, item};
use crate::socket_options::SocketOptions;
use crate::state::{TerminalModes, as_path, shown};

const PTY_FLAGS: OpenptFlags = OpenptFlags::RDWR
    .union(OpenptFlags::NOCTTY)
    .union(OpenptFlags::CLOEXEC);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Channel {
    Fifo(Fifo),
    /// The new connection has other ports, because the original's may be in `TIME_WAIT`.
    Tcp {
        address: IpAddr,
        ends: [TcpEnd; 2],
    },
    /// End 0 is the master. `device` is the number of the slave, and `size` holds rows and columns.
    Pty {
        device: u32,
        modes: TerminalModes,
        size: (u16, u16),
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Fifo {
    /// `None` if the FIFO was unlinked.
    pub path: Option<Vec<u8>>,
    pub capacity: u32,
    pub unread: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TcpEnd {
    pub unread: Vec<u8>,
    /// Whether the peer has shut down writing.
    pub is_shut: bool,
    pub is_undelayed: bool,
    /// Whether this is an IPv6 socket with an IPv4 connection.
    #[serde(default)]
    pub is_mapped: bool,
    #[serde(default)]
    pub options: SocketOptions,
}

impl Channel {
    /// Recreates the channel with its contents. Returns the descriptors to pass to [`open`](Self::open).
    pub fn create(&self, is_resumed: bool) -> Result<Vec<OwnedFd>, Error> {
        match self {
            Self::Fifo(fifo) => fifo
                .create(is_resumed)
                .context(shown(fifo.path.as_deref().unwrap_or(b"a FIFO"))),
            Self::Tcp { address, ends } => connect(*address, ends).context("recreating a TCP connection"),
            Self::Pty { modes, size, .. } => create_pty(modes, *size).context("recreating a pseudo-terminal"),
        }
    }

    /// Returns an open file description for one end of the channel.
    pub fn open(&self, created: &[OwnedFd], end: u8, flags: u32) -> Result<OwnedFd, Error> {
        let opened = match (self, end) {
            (Self::Fifo(_), _) => reopen(
                item(created, 0)?,
                OFlags::from_bits_retain(flags) & OFlags::ACCMODE,
            ),
            (Self::Pty { .. }, 1) => open_slave(item(created, 0)?),
            _ => item(created, end.into())?.try_clone(),
        };
        let file = opened.context("reopening a FIFO, connection or pseudo-terminal")?;
        set_flags(&file, flags).context("O_NONBLOCK")?;
        Ok(file)
    }
}

fn reopen(pipe: &OwnedFd, access: OFlags) -> io::Result<OwnedFd> {
    let path = format!("/proc/self/fd/{}", pipe.as_raw_fd());
    Ok(rustix::fs::open(
        path,
        access | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}

impl Fifo {
    fn create(&self, is_resumed: bool) -> io::Result<Vec<OwnedFd>> {
        let inode = match self.path.as_deref().map(as_path) {
            Some(path) => {
                if !fs::metadata(path)?.file_type().is_fifo() {
                    return Err(io::Error::other("it is no longer a FIFO; move it away"));
                }
                rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?
            }
            None => io::pipe()?.0.into(),
        };

        let mut pipe = File::from(reopen(&inode, OFlags::RDWR)?);
        if is_resumed {
            // The agent may still have the FIFO open, with what the lost processes wrote.
            pipe.read_exact(&mut vec![0; rustix::io::ioctl_fionread(&pipe)? as usize])?;
        }
        rustix::pipe::fcntl_setpipe_size(&pipe, self.capacity as usize)?;
        pipe.write_all(&self.unread)?;
        Ok(vec![pipe.into()])
    }
}

impl TcpEnd {
    /// Returns a new socket of this end's family, and `address` in that family's form.
    fn socket(&self, address: IpAddr) -> io::Result<(OwnedFd, IpAddr)> {
        let (family, address) = match address {
            IpAddr::V4(address) if self.is_mapped => (AddressFamily::INET6, address.to_ipv6_mapped().into()),
            IpAddr::V4(_) => (AddressFamily::INET, address),
            IpAddr::V6(_) => (AddressFamily::INET6, address),
        };
        let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        if self.is_mapped {
            sockopt::set_ipv6_v6only(&socket, false)?;
        }
        Ok((socket, address))
    }
}

fn connect(address: IpAddr, ends: &[TcpEnd; 2]) -> io::Result<Vec<OwnedFd>> {
    let (listener, local) = ends[1].socket(address)?;
    net::bind(&listener, &SocketAddr::new(local, 0))?;
    net::listen(&listener, 1)?;
    let listener = TcpListener::from(listener);

    let (client, remote) = ends[0].socket(address)?;
    net::connect(&client, &SocketAddr::new(remote, listener.local_addr()?.port()))?;
    let client = TcpStream::from(client);

    let (server, peer) = listener.accept()?;
    let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    if canonical(peer) != canonical(client.local_addr()?) {
        return Err(io::Error::other("another process connected first; try again"));
    }

    for (end, (socket, mut peer)) in ends.iter().zip([(&client, &server), (&server, &client)]) {
        socket.set_nodelay(end.is_undelayed)?;
        peer.set_nonblocking(true)?;
        peer.write_all(&end.unread)?;
        if end.is_shut {
            peer.shutdown(Shutdown::Write)?;
        }
    }

    // A smaller buffer or a cork would have held the unread data back.
    for (end, socket) in ends.iter().zip([&client, &server]) {
        end.options.apply(socket.as_fd())?;
    }
    Ok(vec![client.into(), server.into()])
}

fn create_pty(modes: &TerminalModes, (ws_row, ws_col): (u16, u16)) -> io::Result<Vec<OwnedFd>> {
    let master = pty::openpt(PTY_FLAGS)?;
    pty::unlockpt(&master)?;
    // A master reports a hangup only if its slave has been open.
    let slave = open_slave(&master)?;

    modes.apply(&slave)?;
    termios::tcsetwinsize(
        &slave,
        Winsize {
            ws_row,
            ws_col,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )?;
    Ok(vec![master, slave])
}

pub(crate) fn open_slave(master: &OwnedFd) -> io::Result<OwnedFd> {
    Ok(pty::ioctl_tiocgptpeer(master, PTY_FLAGS)?)
}
