//! Joins a member's socket to one that the relay has connected or accepted at home.
//!
//! Home connects first, so that the member gets the real error. Init then listens at the same address in the job's network, connects
//! the member's socket to it, and passes the accepted socket to the relay.
//!
//! In a shared container, each job has its own ports of `--home-port`, and several may name the same. Their inits only bind such a port, so
//! that it refuses the other jobs, and take turns in listening on it for one connection.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::syscalls::nr;
use afield_guests::contained::addresses;
use afield_guests::contained::{Channel, MemberCall};
use afield_guests::sys::memory;
use afield_link::ports::{PortPair, Ports};
use afield_linux::{Errno, routes};
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{FileType, OFlags};
use rustix::io::ioctl_fionbio;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};

use super::calls::{self, EXECUTE, SUCCESS, Verdict};
use super::network::{self, Reuse};
use super::{Init, services};
use crate::messages::{Address, Outcome, ToRelay};
use crate::storage::lock_within;
use crate::{is_readable, sys};

/// How long a `connect` waits for home's result. After that it is in progress, so that the program's timeouts and signals apply.
pub const PROMPT_TIME: Duration = Duration::from_secs(1);
/// More than the longest interval at which TCP repeats a `SYN`.
pub(super) const RETRANSMISSION_TIME_MAX: Duration = Duration::from_secs(70);
pub(super) const LOOPBACKS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
/// The inits of a container lock this file for their turns.
const NETWORK: &str = "/proc/self/ns/net";

#[derive(Default)]
pub(super) struct Connections {
    /// Home's number for each of the job's ports that lead home.
    numbers_at_home: Mutex<HashMap<u16, u16>>,
    /// The sockets that keep members from binding those ports. Held while a connection is made, so that each listener has only one.
    reserved: Mutex<HashMap<SocketAddr, OwnedFd>>,
}

impl Connections {
    pub fn new(ports: &Ports, is_shared: bool) -> Result<Self, Errno> {
        let connections = Self::default();
        connections.set_ports(ports, is_shared).map(|()| connections)
    }

    /// Replaces the ports that lead home. If one is in use, it and those after it keep their former meaning.
    pub fn set_ports(&self, ports: &Ports, is_shared: bool) -> Result<(), Errno> {
        self.numbers_at_home
            .lock()
            .retain(|&job, &mut home| ports.at_home.contains(&PortPair { home, job }));
        let wanted = ports.leading_home();
        self.reserved
            .lock()
            .retain(|address, _| wanted.contains(&address.port()));

        for pair in &ports.at_home {
            for address in LOOPBACKS.map(|ip| SocketAddr::new(ip, pair.job)) {
                let mut reserved = self.reserved.lock();
                let socket = match is_shared {
                    _ if reserved.contains_key(&address) => continue,
                    true => network::bind(address, SocketType::STREAM, Reuse::PORT),
                    false => listen(address, Reuse::NONE),
                };
                match socket {
                    Err(Errno::EAFNOSUPPORT) => {}
                    socket => _ = reserved.insert(address, socket?),
                }
            }
            self.numbers_at_home.lock().insert(pair.job, pair.home);
        }
        Ok(())
    }

    fn leads_home(&self, address: SocketAddr) -> bool {
        addresses::leads_home(
            address,
            &Vec::from_iter(self.numbers_at_home.lock().keys().copied()),
        )
    }

    /// Returns the address at home to which a member's `address` leads.
    pub fn at_home(&self, mut address: SocketAddr) -> SocketAddr {
        if let Some(port) = self.numbers_at_home.lock().get(&address.port())
            && addresses::is_own(address.ip())
        {
            address.set_port(*port);
        }
        address
    }
}

/// Handles `connect`, and `sendto` with an address.
pub(super) fn use_address(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    let connects = call.number == nr::CONNECT;
    let index = if connects { 1 } else { 4 };
    let mut address =
        vec![0; (call.arguments[index + 1] as u32 as usize).min(size_of::<libc::sockaddr_storage>())];
    memory::read(call.tid, call.arguments[index], &mut address)?;

    let socket = calls::descriptor(call)?;
    let (family, kind) = (sockopt::socket_domain(&socket)?, sockopt::socket_type(&socket)?);
    if let (AddressFamily::UNIX, true, Some(path)) = (
        family,
        connects,
        address.strip_prefix(&family.as_raw().to_ne_bytes()),
    ) {
        return connect_by_path(
            init,
            call,
            socket,
            kind,
            path.split(|byte| *byte == 0).next().unwrap_or_default(),
        );
    }

    let address = routes::socket_address(&address).filter(|address| init.connections.leads_home(*address));
    match (address, kind) {
        (Some(address), SocketType::DGRAM) => init
            .datagrams
            .open(init, &socket, network::canonical(address))
            .and(EXECUTE),
        (Some(address), SocketType::STREAM) if connects && is_unconnected(&socket)? => {
            connect_tcp(init, call, socket, address)
        }
        _ => EXECUTE,
    }
}

/// Returns whether a TCP socket neither has a connection nor is making one.
pub fn is_unconnected(socket: &OwnedFd) -> io::Result<bool> {
    let events = crate::wait(vec![PollFd::new(socket, PollFlags::IN)], Some(Duration::ZERO))?;
    Ok(events == [PollFlags::HUP])
}

fn ask_relay(init: &Init, request: &ToRelay) -> io::Result<Channel<(), Outcome>> {
    let (channel, theirs) = Channel::pair()?;
    init.relay.send_with(request, theirs)?;
    Ok(channel)
}

fn connect_at_home(
    init: &Init,
    call: &MemberCall,
    kind: SocketType,
    address: Address,
) -> io::Result<Channel<(), Outcome>> {
    let service = services::recognize(init, call, &address);
    let address = match address {
        Address::Internet(address) => Address::Internet(init.connections.at_home(address)),
        path @ Address::Path(_) => path,
    };
    ask_relay(init, &ToRelay::Connect(kind.as_raw(), address, service))
}

fn connect_tcp(init: &Init, call: &MemberCall, socket: OwnedFd, given: SocketAddr) -> Verdict {
    let address = network::canonical(given);
    let relay = connect_at_home(init, call, SocketType::STREAM, Address::Internet(address))?;

    if is_readable(&relay, PROMPT_TIME)? {
        relay.receive()??;
        let reserved = init.connections.reserved.lock();
        let is_in_turns = init.ticket.is_some() && reserved.contains_key(&address);
        let turn = is_in_turns.then(|| lock_within(NETWORK.as_ref(), PROMPT_TIME));
        let listener = match (reserved.get(&address), &turn) {
            (Some(listener), None) => listener.try_clone()?,
            (_, Some(Ok(Some(_)))) => listen(address, Reuse::BOTH)?,
            _ => listen_near(address)?,
        };

        let verdict = begin_connect(&socket, given, &listener)?;
        let accepted = match is_in_turns {
            true => accept_from(&listener, &socket),
            false => accept(&listener, PROMPT_TIME),
        };
        relay.send_with(&(), accepted?)?;
        return verdict;
    }

    let accepted = join_late(socket, given, |verdict| {
        calls::answer(init, call, verdict)?;
        relay.receive()?
    });
    relay.send_with(&(), accepted?)?;
    Ok(None)
}

/// Connects a member's `socket` as if to the address that it has `given`. Returns the verdict on its call, and the other end.
pub fn join(socket: &OwnedFd, given: SocketAddr) -> Result<(Verdict, OwnedFd), Errno> {
    let listener = listen_near(network::canonical(given))?;
    Ok((
        begin_connect(socket, given, &listener)?,
        accept(&listener, PROMPT_TIME)?,
    ))
}

/// Like [`join`], while the real connection is still in progress. `finish` answers the call, and waits for that connection.
pub fn join_late(
    socket: OwnedFd,
    given: SocketAddr,
    finish: impl FnOnce(Verdict) -> Result<(), Errno>,
) -> Result<OwnedFd, Errno> {
    // The member's kernel repeats its `SYN` until the listener takes it, or is closed.
    let listener = listen_near(network::canonical(given))?;
    sys::set_discarding(&listener, true)?;
    let verdict = begin_connect(&socket, given, &listener)?;
    drop(socket);

    finish(verdict)?;
    sys::set_discarding(&listener, false)?;
    accept(&listener, RETRANSMISSION_TIME_MAX)
}

fn listen(address: SocketAddr, reuse: Reuse) -> Result<OwnedFd, Errno> {
    let listener = network::bind(address, SocketType::STREAM, reuse)?;
    sockopt::set_tcp_nodelay(&listener, true)?;
    net::listen(&listener, 1)?;
    Ok(listener)
}

/// Takes another port if that of `address` is in use. Only `getpeername` shows the difference.
fn listen_near(address: SocketAddr) -> Result<OwnedFd, Errno> {
    match listen(address, Reuse::ADDRESS) {
        Err(Errno::EADDRINUSE) => listen(SocketAddr::new(address.ip(), 0), Reuse::ADDRESS),
        listener => listener,
    }
}

/// Starts to connect a member's socket to `listener`, and returns the verdict on its call.
fn begin_connect(socket: &OwnedFd, mut address: SocketAddr, listener: &OwnedFd) -> Result<Verdict, Errno> {
    address.set_port(network::local_address(listener)?.port());
    let blocks = !rustix::fs::fcntl_getfl(socket)?.contains(OFlags::NONBLOCK);

    ioctl_fionbio(socket, true)?;
    let begun = net::connect(socket, &address).map_err(Errno::from);
    ioctl_fionbio(socket, !blocks)?;

    match begun {
        // A blocking call waits for an attempt in progress, whatever its address.
        Err(Errno::EINPROGRESS) if blocks => Ok(EXECUTE),
        Err(Errno::EINPROGRESS) => Ok(Err(Errno::EINPROGRESS)),
        begun => begun.map(|()| SUCCESS),
    }
}

fn accept(listener: &OwnedFd, limit: Duration) -> Result<OwnedFd, Errno> {
    match is_readable(listener, limit)? {
        true => Ok(net::accept_with(listener, SocketFlags::NONBLOCK)?),
        false => Err(Errno::ETIMEDOUT),
    }
}

/// Accepts the connection of a `member`'s socket. Any other comes from a job for which the port does not lead home.
fn accept_from(listener: &OwnedFd, member: &OwnedFd) -> Result<OwnedFd, Errno> {
    let (port, deadline) = (
        network::local_address(member)?.port(),
        Instant::now() + PROMPT_TIME,
    );
    while let Some(limit) = deadline.checked_duration_since(Instant::now()) {
        let stream = TcpStream::from(accept(listener, limit)?);
        if stream.peer_addr().is_ok_and(|peer| peer.port() == port) {
            return Ok(stream.into());
        }
    }
    Err(Errno::ETIMEDOUT)
}

fn connect_by_path(
    init: &Init,
    call: &MemberCall,
    socket: OwnedFd,
    kind: SocketType,
    path: &[u8],
) -> Verdict {
    // The kernel reports what is wrong with the path.
    let Ok(file) = calls::resolve(call, path, OFlags::empty()) else {
        return EXECUTE;
    };
    let leads_home = match (init.mounts.type_at_home(&file)?, &init.ssh_agent) {
        (None, Some(placeholder)) => placeholder.is(&file)?,
        (found, _) => found == Some(FileType::Socket),
    };
    if !leads_home {
        return EXECUTE;
    }
    if is_bound_on_node(&file)? {
        services::note_local_server(init, path);
        return EXECUTE;
    }
    calls::require_jobs_user(init, call, "connect to home's named sockets")?;

    let relay = connect_at_home(init, call, kind, Address::Path(calls::path_of(&file)?))?;
    relay.receive()??;

    let mut peer = net::socket(AddressFamily::UNIX, kind, None)?;
    net::bind(&peer, &SocketAddrUnix::new_unnamed())?;
    if kind != SocketType::DGRAM {
        net::listen(&peer, 1)?;
    }
    net::connect(&socket, &net::getsockname(&peer)?)?;
    if kind != SocketType::DGRAM {
        peer = accept(&peer, PROMPT_TIME)?;
    }

    relay.send_with(&(), peer)?;
    SUCCESS
}

/// Returns whether a member has bound a socket to one of home's files. That socket does not notice the test.
fn is_bound_on_node(file: &OwnedFd) -> Result<bool, Errno> {
    let probe = net::socket(AddressFamily::UNIX, SocketType::DGRAM, None)?;
    Ok(net::connect(probe, &SocketAddrUnix::new(calls::link_to(file))?)
        != Err(rustix::io::Errno::CONNREFUSED))
}
