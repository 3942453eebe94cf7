//! Makes and accepts a job's connections at home.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use afield_guests::contained::Channel;
use afield_linux::Errno;
use rustix::event::PollFlags;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};

use super::pump::Pump;
use super::tasks::{Task, Tasks};
use crate::init::network::family_of;
use crate::messages::{Address, Bound, Outcome};
use crate::services::Service;

/// How many ports home may choose before one is free on both addresses.
const CHOICES_MAX: usize = 8;

/// Connects a socket at home, and then starts its [`Pump`].
pub(super) struct Connector {
    kind: SocketType,
    address: Address,
    service: Option<Service>,
    /// The socket that leads to the job, if that is known from the start.
    job: Option<OwnedFd>,
    /// Otherwise, the channel on which it arrives.
    init: Option<Channel<Outcome, ()>>,
    home: Option<OwnedFd>,
    is_connected: bool,
}

impl Connector {
    pub fn new(kind: u32, address: Address, service: Option<Service>, init: OwnedFd) -> Self {
        Self {
            kind: SocketType::from_raw(kind),
            address,
            service,
            job: None,
            init: Some(init.into()),
            home: None,
            is_connected: false,
        }
    }

    pub fn for_datagrams(address: SocketAddr, job: OwnedFd) -> Self {
        let address = Address::Internet(address);
        Self {
            kind: SocketType::DGRAM,
            address,
            service: None,
            job: Some(job),
            init: None,
            home: None,
            is_connected: false,
        }
    }

    fn connect(&mut self) -> rustix::io::Result<()> {
        if let Some(socket) = &self.home {
            return sockopt::socket_error(socket)?;
        }

        match &self.address {
            Address::Internet(address) => {
                let socket = self.home.insert(net::socket_with(
                    family_of(*address),
                    self.kind,
                    SocketFlags::NONBLOCK,
                    None,
                )?);
                // The job's own socket has already delayed what may be delayed.
                if self.kind == SocketType::STREAM {
                    sockopt::set_tcp_nodelay(&*socket, true)?;
                }
                net::connect(socket, address)
            }
            Address::Path(path) => {
                // No event reports that a full backlog has capacity again, so this call blocks.
                let socket = self
                    .home
                    .insert(net::socket(AddressFamily::UNIX, self.kind, None)?);
                net::connect(socket, &SocketAddrUnix::new(&path[..])?)
            }
        }
    }
}

impl Task for Connector {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        match self.is_connected {
            false => self
                .home
                .iter()
                .map(|socket| (socket.as_fd(), PollFlags::OUT))
                .collect(),
            true => self
                .init
                .iter()
                .map(|init| (init.as_fd(), PollFlags::IN))
                .collect(),
        }
    }

    fn step(&mut self, _: &[PollFlags], tasks: &Arc<Tasks>) -> io::Result<bool> {
        // Init closes the channel if the job has given up.
        if !self.is_connected {
            let outcome = self.connect().map_err(Errno::from);
            if outcome == Err(Errno::EINPROGRESS) {
                return Ok(true);
            }
            self.is_connected =
                self.init.as_ref().is_none_or(|init| init.send(&outcome).is_ok()) && outcome.is_ok();
            return Ok(self.is_connected);
        }

        let job = self
            .job
            .take()
            .or_else(|| self.init.as_ref()?.receive_with().ok()?.1.descriptor);
        if let Some((job, home)) = job.zip(self.home.take()) {
            tasks.add(Pump::new(
                job,
                home,
                self.kind,
                matches!(self.address, Address::Path(_)),
                self.service.take(),
            ));
        }
        Ok(false)
    }

    fn has_output(&self) -> bool {
        self.is_connected || self.job.is_some()
    }
}

/// Accepts the connections to a published port, on both addresses that `localhost` can mean.
pub(super) struct Publisher {
    port: u16,
    /// These are dropped first, since init takes the end of the channel for the end of the listeners.
    listeners: Vec<OwnedFd>,
    init: Channel<Bound, ()>,
}

impl Publisher {
    pub fn new(port: u16, init: OwnedFd) -> Self {
        Self {
            port,
            init: init.into(),
            listeners: Vec::new(),
        }
    }

    fn listen(&mut self) -> Bound {
        // The port that home's kernel chooses for IPv4 may be in use for IPv6.
        for _ in 0..if self.port == 0 { CHOICES_MAX } else { 1 } {
            let first = listen_at((Ipv4Addr::LOCALHOST, self.port).into())?;
            let port = match self.port {
                0 => SocketAddr::try_from(net::getsockname(&first)?)?.port(),
                port => port,
            };

            let second = match listen_at((Ipv6Addr::LOCALHOST, port).into()) {
                Err(Errno::EADDRINUSE) => continue,
                // Home has no IPv6, or denies it.
                Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL | Errno::EACCES | Errno::EPERM) => None,
                second => Some(second?),
            };
            self.listeners = [first].into_iter().chain(second).collect();
            self.port = port;
            return Ok(port);
        }
        Err(Errno::EADDRINUSE)
    }

    fn accept(&self, listener: &OwnedFd, tasks: &Arc<Tasks>) -> io::Result<()> {
        let home = match net::accept_with(listener, SocketFlags::NONBLOCK).map_err(Errno::from) {
            Err(Errno::EAGAIN | Errno::EINTR | Errno::ECONNABORTED) => return Ok(()),
            accepted => accepted?,
        };

        self.init.send(&Ok(self.port))?;
        let job = match self.init.receive_with() {
            // The next step closes the port.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            answer => answer?.1.descriptor,
        };
        match job {
            Some(job) => tasks.add(Pump::for_published_port(job, home)),
            None => super::pump::reset(&home)?,
        }
        Ok(())
    }
}

fn listen_at(address: SocketAddr) -> Result<OwnedFd, Errno> {
    let listener = net::socket_with(
        family_of(address),
        SocketType::STREAM,
        SocketFlags::NONBLOCK,
        None,
    )?;
    sockopt::set_socket_reuseaddr(&listener, true)?;
    sockopt::set_tcp_nodelay(&listener, true)?;
    net::bind(&listener, &address)?;
    net::listen(&listener, libc::SOMAXCONN)?;
    Ok(listener)
}

impl Task for Publisher {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        let init = (!self.listeners.is_empty()).then(|| self.init.as_fd());
        let files = init.into_iter().chain(self.listeners.iter().map(AsFd::as_fd));
        files.map(|file| (file, PollFlags::IN)).collect()
    }

    fn step(&mut self, events: &[PollFlags], tasks: &Arc<Tasks>) -> io::Result<bool> {
        if self.listeners.is_empty() {
            let outcome = self.listen();
            return self.init.send(&outcome).map(|()| outcome.is_ok());
        }
        if events.first().is_some_and(|events| !events.is_empty()) {
            return Ok(false);
        }

        for (listener, events) in self.listeners.iter().zip(events.iter().skip(1)) {
            if !events.is_empty() {
                self.accept(listener, tasks)?;
            }
        }
        Ok(true)
    }
}
