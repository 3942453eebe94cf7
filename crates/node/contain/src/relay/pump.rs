//! Copies between a socket of the job and one at home.

use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{self, RecvFlags, ReturnFlags, SendFlags, Shutdown, SocketType};

use super::tasks::{Task, Tasks};
use crate::services::Service;

/// More than a datagram of a socket with the default buffer.
const BUFFER_BYTES: usize = 240 << 10;
/// The indices of the two sides.
const JOB: usize = 0;
const HOME: usize = 1;

pub(super) struct Pump {
    sockets: [OwnedFd; 2],
    /// The data that comes from each socket.
    flows: [Flow; 2],
    kind: SocketType,
    /// A UNIX socket may block, and its messages may carry descriptors. Others need no intercepted call.
    is_unix: bool,
    /// Set while the job's requests are to be adapted.
    service: Option<Service>,
    /// The side whose connection has failed.
    failed: Option<usize>,
    /// Whether home has accepted the connection on a published port.
    is_published: bool,
}

struct Flow {
    buffer: Vec<u8>,
    unsent: Range<usize>,
    is_open: bool,
}

impl Pump {
    pub fn new(
        job: OwnedFd,
        home: OwnedFd,
        kind: SocketType,
        is_unix: bool,
        service: Option<Service>,
    ) -> Self {
        let flows = [JOB, HOME].map(|_| Flow {
            buffer: vec![0; BUFFER_BYTES],
            unsent: 0..0,
            is_open: true,
        });
        Self {
            sockets: [job, home],
            flows,
            kind,
            is_unix,
            service,
            failed: None,
            is_published: false,
        }
    }

    pub fn for_published_port(job: OwnedFd, home: OwnedFd) -> Self {
        Self {
            is_published: true,
            ..Self::new(job, home, SocketType::STREAM, false, None)
        }
    }

    /// Lists the open flows by their source.
    fn sources(&self) -> impl Iterator<Item = usize> + use<> {
        let is_open = self.flows.each_ref().map(|flow| flow.is_open);
        [JOB, HOME].into_iter().filter(move |source| is_open[*source])
    }

    fn receive(&mut self, source: usize) -> io::Result<()> {
        let losses = match self.service.as_ref().is_some_and(Service::needs_no_descriptors) {
            true if source == JOB => ReturnFlags::TRUNC,
            _ => ReturnFlags::CTRUNC | ReturnFlags::TRUNC,
        };
        let (socket, flow) = (&self.sockets[source], &mut self.flows[source]);
        let received = match self.is_unix {
            false => rustix::io::read(socket, &mut flow.buffer[..]),
            true => match net::recvmsg(
                socket,
                &mut [IoSliceMut::new(&mut flow.buffer)],
                &mut Default::default(),
                RecvFlags::DONTWAIT,
            ) {
                Ok(message) if message.flags.intersects(losses) => {
                    return Err(io::Error::other(
                        "it cannot carry descriptors or very long messages; run this program without --contain",
                    ));
                }
                message => message.map(|message| message.bytes),
            },
        };

        match received {
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(0) if self.kind == SocketType::DGRAM && (self.is_unix || source == HOME) => {}
            Ok(0) => self.close(source),
            Ok(count) => match self
                .service
                .as_ref()
                .filter(|_| source == JOB)
                .map(|it| it.adapt(&flow.buffer[..count]))
            {
                None => flow.unsent = 0..count,
                Some(Some(request)) => {
                    flow.unsent = 0..request.len();
                    flow.buffer.splice(..count, request);
                    self.service.take_if(|it| it.adapts_only_first_request());
                }
                Some(None) => self.flows.iter_mut().for_each(|flow| flow.is_open = false),
            },
            Err(_) => (flow.is_open, self.failed) = (false, Some(source)),
        }
        Ok(())
    }

    fn close(&mut self, source: usize) {
        self.flows[source].is_open = false;
        if self.kind == SocketType::DGRAM {
            self.failed = Some(source);
        } else if self.flows[1 - source].is_open
            && net::shutdown(&self.sockets[1 - source], Shutdown::Write).is_err()
        {
            self.failed = Some(1 - source);
        }
    }

    fn send(&mut self, source: usize) {
        let (socket, flow) = (&self.sockets[1 - source], &mut self.flows[source]);
        let data = &flow.buffer[flow.unsent.clone()];
        let sent = match self.is_unix {
            _ if data.is_empty() => return,
            false => rustix::io::write(socket, data),
            true => net::send(socket, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL),
        };

        match sent {
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(count) => flow.unsent.start += count,
            Err(_) => (flow.is_open, self.failed) = (false, Some(1 - source)),
        }
    }
}

impl Task for Pump {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        let wait = |source: usize| match self.flows[source].unsent.is_empty() {
            true => (self.sockets[source].as_fd(), PollFlags::IN),
            false => (self.sockets[1 - source].as_fd(), PollFlags::OUT),
        };
        self.sources().map(wait).collect()
    }

    fn step(&mut self, events: &[PollFlags], _: &Arc<Tasks>) -> io::Result<bool> {
        for (source, _) in self
            .sources()
            .zip(events)
            .filter(|(_, events)| !events.is_empty())
        {
            if self.flows[source].unsent.is_empty() {
                self.receive(source)?;
            }
            self.send(source);
        }

        // Data that a peer has sent before a failure is still delivered.
        match self.failed {
            Some(_) if self.kind == SocketType::DGRAM => Ok(false),
            Some(side) if !self.flows[side].is_open => reset(&self.sockets[1 - side]).map(|()| false),
            _ => Ok(self.sources().next().is_some()),
        }
    }

    fn has_output(&self) -> bool {
        let flow = &self.flows[JOB];
        let has_more = || {
            self.kind != SocketType::DGRAM
                || crate::is_readable(&self.sockets[JOB], Duration::ZERO).unwrap_or(true)
        };
        flow.is_open && (!flow.unsent.is_empty() || has_more())
    }

    fn serves_client(&self) -> bool {
        self.is_published
    }
}

/// Makes the closing of a socket an error for its peer, which must not take the data so far for complete.
pub(super) fn reset(socket: &OwnedFd) -> io::Result<()> {
    Ok(net::sockopt::set_socket_linger(socket, Some(Duration::ZERO))?)
}
