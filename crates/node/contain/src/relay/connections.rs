//! Makes and accepts a job's connections at home.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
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

/// Accepts the connections to a published port.
pub(super) struct Publisher {
    port: u16,
    /// This is dropped first, since init takes the end of the channel for the end of the listener.
    listener: Option<OwnedFd>,
    init: Channel<Bound, ()>,
}

impl Publisher {
    pub fn new(port: u16, init: OwnedFd) -> Self {
        Self {
            port,
            init: init.into(),
            listener: None,
        }
    }

    fn listen(&mut self) -> Bound {
        let listener = net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::NONBLOCK,
            None,
        )?;
        sockopt::set_socket_reuseaddr(&listener, true)?;
        sockopt::set_tcp_nodelay(&listener, true)?;
        net::bind(&listener, &SocketAddr::from((Ipv4Addr::LOCALHOST, self.port)))?;
        net::listen(&listener, libc::SOMAXCONN)?;
        if self.port == 0 {
            self.port = SocketAddr::try_from(net::getsockname(&listener)?)?.port();
        }

        self.listener = Some(listener);
        Ok(self.port)
    }
}

impl Task for Publisher {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        self.listener
            .iter()
            .flat_map(|listener| [listener.as_fd(), self.init.as_fd()])
            .map(|file| (file, PollFlags::IN))
            .collect()
    }

    fn step(&mut self, events: &[PollFlags], tasks: &Arc<Tasks>) -> io::Result<bool> {
        let Some(listener) = &self.listener else {
            let outcome = self.listen();
            return self.init.send(&outcome).map(|()| outcome.is_ok());
        };

        if events.get(1).is_some_and(|events| !events.is_empty()) {
            return Ok(false);
        }

        let home = match net::accept_with(listener, SocketFlags::NONBLOCK).map_err(Errno::from) {
            Err(Errno::EAGAIN | Errno::EINTR | Errno::ECONNABORTED) => return Ok(true),
            accepted => accepted?,
        };

        self.init.send(&Ok(self.port))?;
        let job = match self.init.receive_with() {
            // The next step closes the port.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            answer => answer?.1.descriptor,
        };
        match job {
            Some(job) => tasks.add(Pump::new(job, home, SocketType::STREAM, false, None)),
            None => super::pump::reset(&home)?,
        }
        Ok(true)
    }
}
