//! Carries a job's UDP datagrams to the relay, like a NAT router.
//!
//! Init binds each destination that a member names. Each source that then sends there gets a *flow*: a socket pair to the relay, and a
//! socket at home. When a table is full, the entry that has been idle longest is dropped.
//!
//! In a shared container, several inits bind the same destination, and the kernel would give all datagrams to the latest, even if that
//! job is stopped. Each init therefore also *claims* its members' sources with connected sockets, which take precedence.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_guests::contained::addresses;
use afield_linux::Errno;
use afield_sync::Mutex;
use rustix::event::{EventfdFlags, PollFd, PollFlags};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::network::{self, Reuse};
use super::{Init, names};
use crate::messages::ToRelay;

const DESTINATIONS_MAX: usize = 512;
const FLOWS_MAX: usize = 128;
/// A resolver asks for both kinds of address at once.
const QUERIES_MAX: usize = 2;

pub(super) struct Datagrams {
    host: String,
    tables: Mutex<Tables>,
    /// An eventfd that tells the thread of a new destination.
    changed: OwnedFd,
}

#[derive(Default)]
struct Tables {
    destinations: HashMap<SocketAddr, Entry>,
    /// By destination and source.
    flows: HashMap<(SocketAddr, SocketAddr), Entry>,
    /// Likewise.
    claims: HashMap<(SocketAddr, SocketAddr), Entry>,
}

struct Entry {
    socket: Arc<OwnedFd>,
    used: Instant,
    /// The latest DNS queries of a flow.
    queries: VecDeque<Vec<u8>>,
}

/// Returns the entry for `key`, whose socket `create` provides if it is new.
fn entry<K: Copy + Eq + Hash>(
    table: &mut HashMap<K, Entry>,
    key: K,
    count_max: usize,
    create: impl FnOnce() -> Result<OwnedFd, Errno>,
) -> Result<&mut Entry, Errno> {
    let (socket, queries) = match table.remove(&key) {
        Some(known) => (known.socket, known.queries),
        None => (Arc::new(create()?), VecDeque::new()),
    };
    if table.len() >= count_max
        && let Some((&oldest, _)) = table.iter().min_by_key(|(_, entry)| entry.used)
    {
        table.remove(&oldest);
    }
    Ok(table.entry(key).or_insert(Entry {
        socket,
        used: Instant::now(),
        queries,
    }))
}

impl Datagrams {
    pub fn new(host: String) -> io::Result<Self> {
        Ok(Self {
            host,
            tables: Mutex::default(),
            changed: rustix::event::eventfd(0, EventfdFlags::NONBLOCK)?,
        })
    }

    /// Prepares for datagrams from a member's socket to `destination`.
    pub fn open(&self, init: &Arc<Init>, member: &OwnedFd, destination: SocketAddr) -> Result<(), Errno> {
        // The resolver connects to port 0 to learn a source address.
        if destination.port() == 0 || destination.ip().is_multicast() {
            return Ok(());
        }

        let mut tables = self.tables.lock();
        let is_first = tables.destinations.is_empty();
        entry(&mut tables.destinations, destination, DESTINATIONS_MAX, || {
            let socket = network::bind(destination, SocketType::DGRAM, Reuse::ADDRESS)?;
            if is_first {
                init.spawn(|init| {
                    loop {
                        init.datagrams.forward(init, None)?;
                    }
                })?;
            }
            rustix::io::write(&self.changed, &1_u64.to_ne_bytes())?;
            Ok(socket)
        })?;

        // The kernel reports what is wrong with the member's socket.
        if init.ticket.is_some()
            && let Err(errno) = self.claim(&mut tables, member, destination)
        {
            tracing::debug!("any job may carry the datagrams to {destination}: {errno}");
        }
        Ok(())
    }

    fn claim(&self, tables: &mut Tables, member: &OwnedFd, destination: SocketAddr) -> Result<(), Errno> {
        let source = network::source_of(member, destination)?;
        entry(&mut tables.claims, (destination, source), FLOWS_MAX, || {
            let socket = network::bind(destination, SocketType::DGRAM, Reuse::ADDRESS)?;
            net::connect(&socket, &source)?;
            rustix::io::write(&self.changed, &1_u64.to_ne_bytes())?;
            Ok(socket)
        })
        .map(drop)
    }

    /// Passes on all that members have sent.
    pub fn flush(&self, init: &Init) -> io::Result<()> {
        while self.forward(init, Some(Duration::ZERO))? {}
        Ok(())
    }

    /// Waits for datagrams, and passes on one from each socket. Returns whether any came from a member.
    fn forward(&self, init: &Init, limit: Option<Duration>) -> io::Result<bool> {
        let sockets: Vec<_> = {
            let tables = self.tables.lock();
            let destinations = tables.destinations.iter().map(|(to, entry)| (*to, None, entry));
            let claims = tables.claims.iter().map(|((to, _), entry)| (*to, None, entry));
            let flows = tables
                .flows
                .iter()
                .map(|((to, from), entry)| (*to, Some(*from), entry));
            destinations
                .chain(claims)
                .chain(flows)
                .map(|(to, from, entry)| (to, from, Arc::clone(&entry.socket)))
                .collect()
        };
        let files = sockets
            .iter()
            .map(|(.., socket)| &**socket)
            .chain([&self.changed]);
        let events = crate::wait(
            files.map(|file| PollFd::new(file, PollFlags::IN)).collect(),
            limit,
        )?;
        if let Err(errno) = rustix::io::read(&self.changed, &mut [0; 8])
            && errno != rustix::io::Errno::AGAIN
        {
            return Err(errno.into());
        }

        let at_home = Vec::from_iter(sockets.iter().map(|(to, ..)| init.connections.at_home(*to)));
        let (mut tables, mut buffer, mut has_sent) = (self.tables.lock(), vec![0; 1 << 16], false);
        for (((to, from, socket), at_home), _) in sockets
            .iter()
            .zip(at_home)
            .zip(events)
            .filter(|(_, events)| !events.is_empty())
        {
            match (net::recvfrom(socket, &mut buffer[..], RecvFlags::empty()), *from) {
                (Err(rustix::io::Errno::AGAIN), _) => {}
                (Ok((count @ 1.., _, Some(from))), None) => {
                    has_sent = true;
                    if let Err(errno) = self.send_out(
                        init,
                        &mut tables,
                        (*to, SocketAddr::try_from(from)?),
                        at_home,
                        &buffer[..count],
                    ) {
                        init.tell_user(format!("datagrams of the contained job are lost: {errno}"));
                    }
                }
                (_, None) => {}
                (Ok((count @ 1.., ..)), Some(from)) => tables.send_back((*to, from), &buffer[..count]),
                (_, Some(from)) => tables.close((*to, from)),
            }
        }
        Ok(has_sent)
    }

    fn send_out(
        &self,
        init: &Init,
        tables: &mut Tables,
        key @ (to, _): (SocketAddr, SocketAddr),
        at_home: SocketAddr,
        datagram: &[u8],
    ) -> Result<(), Errno> {
        let is_query = to.port() == addresses::DNS_PORT;
        if let Some(answer) = names::answer(datagram, &self.host).filter(|_| is_query) {
            tables.send_back(key, &answer);
            return Ok(());
        }

        tables
            .destinations
            .entry(to)
            .and_modify(|entry| entry.used = Instant::now());
        tables
            .claims
            .entry(key)
            .and_modify(|entry| entry.used = Instant::now());
        let flow = entry(&mut tables.flows, key, FLOWS_MAX, || {
            let (ours, theirs) = net::socketpair(
                AddressFamily::UNIX,
                SocketType::SEQPACKET,
                SocketFlags::NONBLOCK,
                None,
            )?;
            init.relay.send_with(&ToRelay::Datagrams(at_home), theirs)?;
            Ok(ours)
        })?;
        if is_query {
            flow.queries.push_front(datagram.to_vec());
            flow.queries.truncate(QUERIES_MAX);
        }

        match net::send(&flow.socket, datagram, SendFlags::NOSIGNAL).map_err(Errno::from) {
            // Any router drops what exceeds its queue. The flow's end is handled when it is read.
            Ok(_) | Err(Errno::EAGAIN | Errno::EPIPE | Errno::ECONNRESET) => Ok(()),
            Err(errno) => Err(errno),
        }
    }
}

impl Tables {
    fn send_back(&self, (to, from): (SocketAddr, SocketAddr), datagram: &[u8]) {
        if let Some(destination) = self.destinations.get(&to) {
            // UDP may lose a datagram.
            let _ = net::sendto(&destination.socket, datagram, SendFlags::empty(), &from);
        }
    }

    /// Drops a flow that has failed at home.
    fn close(&mut self, key: (SocketAddr, SocketAddr)) {
        let queries = self.flows.remove(&key).into_iter().flat_map(|flow| flow.queries);
        queries
            .filter_map(|query| names::failure(&query))
            .for_each(|reply| self.send_back(key, &reply));
    }
}
