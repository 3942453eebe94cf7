//! Makes a job's servers reachable on home's loopback.
//!
//! `--publish` binds home's port for the whole job. The ports of `afield.toml` and of `auto` follow the job's servers instead. A
//! server's `listen` then returns when home listens too, so whatever the server says next finds the port open.
//!
//! | case | result |
//! |---|---|
//! | A server closes its socket, or detaches itself. | Home's port closes within `CHECK_INTERVAL`, and before the job ends. Meanwhile it resets new connections. |
//! | A server is started again on its port. | It gets the same port at home, if that is free. |
//! | A shell gets other ports. | They also apply to the servers that already listen. |
//! | A daemon passes a socket that already listens to the job. | It is not published. |

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use afield_guests::contained::{Channel, FromInit, MemberCall};
use afield_link::ports::{PortPair, PortReport, Ports};
use afield_link::wire::plain_error;
use afield_linux::{Errno, Pid};
use afield_sync::Mutex;
use rustix::net::{self, Shutdown, ipproto, sockopt};

use super::Init;
use super::calls::{self, EXECUTE, SUCCESS, Verdict};
use super::connections::{LOOPBACKS, RETRANSMISSION_TIME_MAX};
use super::servers::Server;
use super::unreachable::{self, Unreachable};
use crate::messages::{Bound, ToRelay};

/// How often a published server is examined. Nothing reports that a socket has been closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Each publication takes a thread and descriptors in init, in the relay and at home.
const PUBLICATIONS_MAX: usize = 128;
/// Lets home's kernel choose.
const ANY_PORT: u16 = 0;

/// The channel of one of the relay's listeners.
type Listener = Channel<(), Bound>;

/// The ports of one job.
pub(super) struct Publishing {
    /// Held while home binds or closes a port, so that a new server cannot collide with its predecessor.
    state: Mutex<State>,
    pub unreachable: Unreachable,
}

struct State {
    ports: Arc<Ports>,
    /// The job's first process, until it has ended.
    first: Option<Pid>,
    /// By home's port.
    publications: HashMap<u16, Publication>,
    /// Those of `--publish`.
    listeners: Vec<Arc<Listener>>,
    /// The home port that each of the job's ports has got last, if that differs.
    substitutes: HashMap<u16, u16>,
    /// In a shell, the servers that a later port may be meant for.
    servers: Vec<Server>,
}

/// A port at home that follows the servers on one of the job's.
struct Publication {
    job_port: u16,
    is_automatic: bool,
    listener: Arc<Listener>,
    /// There may be one for each address, or for each worker.
    servers: Vec<Server>,
}

impl Publishing {
    pub fn new(ports: &Ports, first: Pid) -> Self {
        Self {
            state: Mutex::new(State {
                ports: Arc::new(ports.clone()),
                first: Some(first),
                publications: HashMap::new(),
                listeners: Vec::new(),
                substitutes: HashMap::new(),
                servers: Vec::new(),
            }),
            unreachable: Unreachable::default(),
        }
    }

    /// Returns the job's first process, until it has ended.
    pub fn first(&self) -> Option<Pid> {
        self.state.lock().first
    }

    fn ports(&self) -> Arc<Ports> {
        Arc::clone(&self.state.lock().ports)
    }

    /// Closes the ports that must not pass to the processes that outlast the first, and all if there are none.
    pub fn end_job(&self, has_members: bool) -> io::Result<()> {
        let mut state = self.state.lock();
        state.first = None;
        if !has_members {
            let on_demand = std::mem::take(&mut state.publications).into_values();
            let mut listeners = on_demand.map(|it| it.listener).chain(state.listeners.drain(..));
            return listeners.try_for_each(|listener| close(&listener));
        }

        let ports = Vec::from_iter(state.publications.keys().copied());
        ports.into_iter().try_for_each(|port| state.update(port))
    }
}

impl State {
    /// Drops the servers of home's `port` that are gone or detached, and closes it after the last.
    fn update(&mut self, port: u16) -> io::Result<()> {
        let Some(publication) = self.publications.get_mut(&port) else {
            return Ok(());
        };
        let (first, is_automatic) = (self.first, publication.is_automatic);
        publication.servers.retain_mut(|server| {
            server.is_listening() && (!is_automatic || first.is_some_and(|first| server.belongs_to(first)))
        });
        if !publication.servers.is_empty() {
            return Ok(());
        }

        let listener = Arc::clone(&publication.listener);
        self.publications.remove(&port);
        close(&listener)
    }

    /// Adds `server` to the publication on one of the `candidates`, or else starts one on the first that home can bind. Returns home's port.
    fn publish(
        &mut self,
        init: &Arc<Init>,
        server: Server,
        candidates: &[u16],
        is_automatic: bool,
    ) -> Result<u16, Errno> {
        let job_port = server.address.port();
        let mut all = self.publications.iter_mut();
        if let Some((port, publication)) =
            all.find(|(port, it)| it.job_port == job_port && candidates.contains(port))
        {
            publication.servers.push(server);
            return Ok(*port);
        }
        if is_automatic && self.publications.len() >= PUBLICATIONS_MAX {
            return Err(Errno::EMFILE);
        }

        let mut bound = Err(Errno::EADDRINUSE);
        for candidate in candidates {
            bound = bound.or_else(|_| bind_at_home(init, *candidate));
        }
        let (listener, port) = bound?;

        let listener = Arc::new(listener);
        let publication = Publication {
            job_port,
            is_automatic,
            listener: Arc::clone(&listener),
            servers: vec![server],
        };
        let pair = PortPair {
            home: port,
            job: job_port,
        };
        serve(init, pair, move |init| follow(init, port, &listener))?;
        self.publications.insert(port, publication);
        Ok(port)
    }
}

/// Closes a port at home. The relay closes the channel after its socket.
fn close(listener: &Listener) -> io::Result<()> {
    net::shutdown(listener, Shutdown::Write)?;
    listener.await_close()
}

/// Binds the ports of `--publish`.
pub(super) fn start(init: &Arc<Init>) -> io::Result<()> {
    for &pair in &init.publishing.ports().published {
        let (listener, _) = bind_at_home(init, pair.home).map_err(|errno| {
            let why = plain_error(errno);
            io::Error::other(format!("--publish {pair}: {why} at home; choose another port"))
        })?;

        let listener = Arc::new(listener);
        init.publishing.state.lock().listeners.push(Arc::clone(&listener));
        serve(init, pair, move |_| {
            // The relay has notified the user if it stops listening.
            while listener.receive().is_ok() {
                answer(&listener, &LOOPBACKS.map(|ip| SocketAddr::new(ip, pair.job)))?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs `work` on a new thread, and has `afield ps` show the `pair` until that ends.
fn serve(
    init: &Arc<Init>,
    pair: PortPair,
    work: impl FnOnce(&Init) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    init.report(&FromInit::Bound(pair));
    init.spawn(move |init| work(init).map(|()| init.report(&FromInit::Unbound(pair))))
        .inspect_err(|_| init.report(&FromInit::Unbound(pair)))
}

/// Handles `listen`. Its result never depends on home.
pub(super) fn listen(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    // The kernel reports what is wrong with the descriptor. A UNIX socket would also record init's credentials.
    let is_tcp = |socket: &OwnedFd| {
        matches!(
            sockopt::socket_protocol(socket),
            Ok(Some(ipproto::TCP | ipproto::MPTCP))
        )
    };
    let Some(socket) = calls::descriptor(call).ok().filter(is_tcp) else {
        return EXECUTE;
    };

    let ports = init.publishing.ports();
    let bound = net::getsockname(&socket)
        .ok()
        .and_then(|it| SocketAddr::try_from(it).ok());
    bound.inspect(|address| init.report(&FromInit::Listening(address.port())));
    if let Some(address) = bound.filter(|it| !ports.is_automatic && !is_named(&ports, it.port())) {
        unreachable::watch(init, call, &socket, address);
    }
    if !ports.follows_servers() && !init.is_shell {
        return EXECUTE;
    }

    // An unbound socket gets its port only now.
    net::listen(&socket, call.arguments[1] as i32)?;
    let address = SocketAddr::try_from(net::getsockname(&socket)?)?;
    let server = || Server::new(&socket, address, (call.pid, call.arguments[0] as u32));
    let ports = {
        let mut state = init.publishing.state.lock();
        state.servers.retain(Server::is_listening);
        if init.is_shell && state.servers.len() < PUBLICATIONS_MAX {
            state.servers.extend(server());
        }
        Arc::clone(&state.ports)
    };
    publish_server(init, address.port(), server, [&ports, &Ports::default()]);
    SUCCESS
}

fn is_named(ports: &Ports, job_port: u16) -> bool {
    ports.named().any(|pair| pair.job == job_port)
}

/// Publishes a server on the job's `port` in each way that `ports` has and `former` has not.
fn publish_server(
    init: &Arc<Init>,
    port: u16,
    server: impl Fn() -> io::Result<Server>,
    [ports, former]: [&Ports; 2],
) {
    let report = |pair: PortPair, outcome: Result<u16, Errno>| {
        init.report(&FromInit::Ports(match outcome {
            Ok(home) => PortReport::Published(PortPair { home, ..pair }),
            Err(errno) => PortReport::NotPublished(pair, errno),
        }))
    };

    let is_new = |pair: &&PortPair| pair.job == port && !former.on_demand.contains(pair);
    for &pair in ports.on_demand.iter().filter(is_new) {
        let publish = |server| {
            init.publishing
                .state
                .lock()
                .publish(init, server, &[pair.home], false)
        };
        report(pair, server().map_err(Errno::from).and_then(publish));
    }

    let is_automatic = |ports: &Ports| ports.is_automatic && !is_named(ports, port);
    if is_automatic(ports) && !is_automatic(former) {
        let outcome = server()
            .map_err(Errno::from)
            .and_then(|server| publish_automatically(init, server, ports));
        if let Some(outcome) = outcome.transpose() {
            report(PortPair::same(port), outcome);
        }
    }
}

/// Closes the publications that `ports` lacks, and starts those that it adds.
pub(super) fn set_ports(init: &Arc<Init>, ports: Ports) -> io::Result<()> {
    let (ports, mut state) = (Arc::new(ports), init.publishing.state.lock());
    let former = std::mem::replace(&mut state.ports, Arc::clone(&ports));
    let has_ended = |&home: &u16, it: &mut Publication| match it.is_automatic {
        true => {
            !ports.is_automatic
                || ports.named().any(|pair| {
                    pair.overlaps(PortPair {
                        home,
                        job: it.job_port,
                    })
                })
        }
        false => !ports.on_demand.contains(&PortPair {
            home,
            job: it.job_port,
        }),
    };
    let ended = Vec::from_iter(state.publications.extract_if(has_ended));
    ended.iter().try_for_each(|(_, it)| close(&it.listener))?;

    state.servers.retain(Server::is_listening);
    let servers = Vec::from_iter(state.servers.iter().flat_map(Server::try_clone));
    drop(state);
    for server in servers {
        publish_server(
            init,
            server.address.port(),
            || server.try_clone(),
            [&ports, &former],
        );
    }
    Ok(())
}

/// Returns home's port, or `None` if the server is not the running job's.
fn publish_automatically(init: &Arc<Init>, mut server: Server, ports: &Ports) -> Result<Option<u16>, Errno> {
    let (publishing, port) = (&init.publishing, server.address.port());
    let mut state = publishing.state.lock();
    if !state.first.is_some_and(|first| server.belongs_to(first)) {
        return Ok(None);
    }

    // A port that the user has named at home is meant for another server, even while it is free.
    let mut candidates = Vec::from_iter(state.substitutes.get(&port).copied());
    candidates.extend([port, ANY_PORT]);
    candidates.retain(|candidate| ports.named().all(|pair| pair.home != *candidate));

    let home = state.publish(init, server, &candidates, true)?;
    match home == port {
        true => state.substitutes.remove(&port),
        false => state.substitutes.insert(port, home),
    };
    Ok(Some(home))
}

/// Also returns the port that home has bound.
fn bind_at_home(init: &Init, port: u16) -> Result<(Listener, u16), Errno> {
    let (listener, theirs) = Listener::pair()?;
    init.relay.send_with(&ToRelay::Publish(port), theirs)?;

    let port = listener.receive()??;
    Ok((listener, port))
}

/// Serves home's `port` for as long as it has a server.
fn follow(init: &Init, port: u16, listener: &Arc<Listener>) -> io::Result<()> {
    loop {
        let has_connection = crate::is_readable(&**listener, CHECK_INTERVAL)?;
        let has_ended = has_connection && listener.receive().is_err();

        let mut state = init.publishing.state.lock();
        let is_own = |it: &&Publication| Arc::ptr_eq(&it.listener, listener);
        if state.publications.get(&port).filter(is_own).is_none() {
            return Ok(());
        }
        // The relay has notified the user if it stops listening.
        if has_ended {
            state.publications.remove(&port);
            return Ok(());
        }

        // Another process may have taken the job's port since the last check.
        state.update(port)?;
        let Some(publication) = state.publications.get(&port) else {
            return Ok(());
        };
        let addresses = Vec::from_iter(publication.servers.iter().map(|server| server.address));
        drop(state);

        if has_connection {
            answer(listener, &addresses)?;
        }
    }
}

/// Joins the connection that home has accepted to the first of the `addresses` that takes it.
fn answer(listener: &Listener, addresses: &[SocketAddr]) -> io::Result<()> {
    let connect = |address| TcpStream::connect_timeout(address, RETRANSMISSION_TIME_MAX).ok();
    let sent = match addresses.iter().find_map(connect) {
        Some(socket) => {
            socket.set_nodelay(true)?;
            socket.set_nonblocking(true)?;
            listener.send_with(&(), socket)
        }
        None => listener.send(&()),
    };

    match sent {
        // The job has ended meanwhile.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        sent => sent,
    }
}
