//! A job's network: its own loopback, so that two `torchrun`s can use one port, and a relay to the node's network.
//!
//! As in a contained job, `connect` is intercepted. The runner connects from the node, and [joins](afield_contain::join) the job's socket
//! to that connection. The node's name servers, and its proxies on loopback, appear on the job's loopback. No other datagrams leave.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::syscalls::nr;
use afield_contain::{PROMPT_TIME, is_unconnected, join, join_late};
use afield_guests::contained::addresses::{DNS_PORT, is_own};
use afield_guests::sys::{memory, sockets};
use afield_linux::proc::Fields;
use afield_linux::seccomp::{self, Action, Answer, Filter, Listener, Notification, Received};
use afield_linux::{Errno, Pid, pidfd, routes};
use afield_snapshot::RESOLVER_FILES;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, Rlimit};
use rustix::thread::LinkNameSpaceType;

use crate::{About, Result, spawn};

const PROXY_VARIABLES: [&str; 5] = ["http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy"];

/// The resolver uses no more name servers than this.
const NAME_SERVERS_MAX: usize = 3;
const QUERY_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of connections and queries at once. Each has one or two threads.
const CONNECTIONS_MAX: usize = 4096;

/// How long the data that a job has written last may take to leave.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// The node's settings.
pub struct Network {
    hosts: String,
    resolver: String,
    /// Each address on the job's loopback that leads to the node, with the address there.
    routes: Vec<(SocketAddr, SocketAddr)>,
}

impl Network {
    pub fn of_node() -> Result<Self> {
        let read = |path| match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            bytes => bytes
                .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
                .about(path),
        };
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let [hosts, resolver] = RESOLVER_FILES.map(read);
        let proxies = variables().filter_map(|name| std::env::var(name).ok());
        Ok(Self::new(&name, &hosts?, &resolver?, proxies))
    }

    fn new(name: &str, hosts: &str, resolver: &str, proxies: impl Iterator<Item = String>) -> Self {
        let server = |line: &str| {
            line.strip_prefix("nameserver")?
                .split_whitespace()
                .next()?
                .parse::<IpAddr>()
                .ok()
        };
        let mut servers = Vec::from_iter(resolver.lines().filter_map(server).take(NAME_SERVERS_MAX));
        servers.extend(servers.is_empty().then_some(IpAddr::from(Ipv4Addr::LOCALHOST)));
        let inner = (53..).map(|last| SocketAddr::from(([127, 0, 0, last], DNS_PORT)));
        let mut routes = Vec::from_iter(inner.zip(servers.into_iter().map(|ip| (ip, DNS_PORT).into())));

        let own = routes
            .iter()
            .map(|(inner, _)| format!("nameserver {}", inner.ip()));
        let others = resolver.lines().filter(|line| !line.starts_with("nameserver"));
        let resolver = own
            .chain(others.map(str::to_owned))
            .map(|line| line + "\n")
            .collect();

        for proxy in proxies.filter_map(|url| local_proxy(&url)) {
            routes.extend((!routes.contains(&(proxy, proxy))).then_some((proxy, proxy)));
        }

        // A server that binds the address of its host name needs one that the job has.
        let others = hosts
            .lines()
            .filter(|line| line.split_whitespace().all(|word| word != name));
        let others = String::from_iter(others.map(|line| format!("{line}\n")));
        Self {
            hosts: format!("127.0.0.1 localhost\n127.0.0.1 {name}\n{others}"),
            resolver,
            routes,
        }
    }

    pub fn resolver_files(&self) -> [(&str, &str); 2] {
        [
            (RESOLVER_FILES[0], &self.hosts),
            (RESOLVER_FILES[1], &self.resolver),
        ]
    }

    /// Replaces home's proxies by the node's.
    pub fn set_proxies(&self, command: &mut Command) {
        for name in variables() {
            match std::env::var_os(&name) {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
    }

    /// Sets up the caller's new network namespace, and waits until the runner [relays](Self::relay) for it.
    pub fn enter(&self, mut runner: &UnixStream) -> Result<()> {
        afield_contain::configure_network().about("the job's loopback")?;
        let namespace = File::open("/proc/self/ns/net").about("the job's network")?;
        let calls = seccomp::listen(&Filter::for_calls(&[nr::CONNECT], Action::Notify)).about("seccomp")?;

        let files = [namespace.as_fd(), calls.as_fd()];
        let sent = files
            .into_iter()
            .try_for_each(|file| sockets::send_with(runner, b"F", file));
        sent.and_then(|()| runner.read_exact(&mut [0]))
            .about("the job's relay")
    }

    pub fn relay(&self, mut first: &UnixStream) -> Result<Arc<Relay>> {
        let receive = || {
            let received = sockets::receive_with(first, &mut [0]);
            received
                .and_then(|it| it.descriptor.ok_or(io::ErrorKind::UnexpectedEof.into()))
                .about("the job's network")
        };
        let relay = Arc::new(Relay {
            namespace: receive()?,
            calls: Listener(receive()?),
            busy: Arc::default(),
        });
        let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
        rustix::process::setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )
        .about("setrlimit")?;

        for &(inner, outer) in &self.routes {
            let (listener, forwarder) = (
                relay.inside(|| TcpListener::bind(inner)).about(inner)?,
                Arc::clone(&relay),
            );
            spawn("ports", move || forwarder.forward_connections(&listener, outer))?;
            if inner.port() == DNS_PORT {
                let (socket, forwarder) = (
                    relay.inside(|| UdpSocket::bind(inner)).about(inner)?,
                    Arc::clone(&relay),
                );
                spawn("names", move || {
                    forwarder.forward_queries(&Arc::new(socket), outer)
                })?;
            }
        }

        let supervisor = Arc::clone(&relay);
        spawn("calls", move || supervisor.answer_calls())?;
        first.write_all(b"R").about("the job's relay").map(|()| relay)
    }
}

fn variables() -> impl Iterator<Item = String> {
    PROXY_VARIABLES
        .into_iter()
        .flat_map(|name| [name.to_owned(), name.to_uppercase()])
}

/// Returns the address of a proxy that is on the node's loopback.
fn local_proxy(url: &str) -> Option<SocketAddr> {
    let authority = url.rsplit("://").next()?.split('/').next()?.rsplit('@').next()?;
    let address = authority
        .replace("localhost", "127.0.0.1")
        .parse::<SocketAddr>()
        .ok();
    address.filter(|it| it.ip().is_loopback())
}

pub struct Relay {
    namespace: OwnedFd,
    calls: Listener,
    /// Each connection and query holds a reference.
    busy: Arc<()>,
}

impl Relay {
    /// Waits until the job's connections have ended.
    pub fn finish(&self) {
        let deadline = Instant::now() + DRAIN_TIME_MAX;
        while Arc::strong_count(&self.busy) > 1 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Moves the calling thread into the job's network, from which it cannot return.
    fn enter(&self) -> io::Result<()> {
        Ok(rustix::thread::move_into_link_name_space(
            self.namespace.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread =
                std::thread::Builder::new().spawn_scoped(scope, || self.enter().and_then(|()| work()))?;
            thread
                .join()
                .map_err(|_| io::Error::other("the thread has panicked"))?
        })
    }

    /// Runs `work` on its own thread. Returns false if there are too many.
    fn start(&self, work: impl FnOnce() -> io::Result<()> + Send + 'static) -> bool {
        let busy = Arc::clone(&self.busy);
        Arc::strong_count(&busy) <= CONNECTIONS_MAX
            && spawn("relay", move || {
                work().unwrap_or_else(|error| tracing::debug!("relay: {error}"));
                drop(busy);
            })
            .is_ok()
    }

    fn forward_connections(&self, listener: &TcpListener, outer: SocketAddr) {
        for inner in listener.incoming() {
            match inner {
                Ok(inner) => _ = self.start(move || pump(&inner, &TcpStream::connect(outer)?)),
                // Descriptors may become available again.
                Err(_) => std::thread::sleep(PROMPT_TIME),
            }
        }
    }

    fn forward_queries(&self, inner: &Arc<UdpSocket>, outer: SocketAddr) {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = inner.recv_from(&mut buffer) {
            let inner = Arc::clone(inner);
            self.start(move || {
                let any = if outer.is_ipv4() {
                    IpAddr::from(Ipv4Addr::UNSPECIFIED)
                } else {
                    Ipv6Addr::UNSPECIFIED.into()
                };
                let socket = UdpSocket::bind((any, 0))?;
                socket.set_read_timeout(Some(QUERY_TIME_MAX))?;
                socket.connect(outer)?;

                let mut answer = [0; 4096];
                let length = socket
                    .send(&buffer[..length])
                    .and_then(|_| socket.recv(&mut answer));
                match length {
                    Ok(length) => inner.send_to(&answer[..length], client).map(drop),
                    // The program need not wait for its timeout.
                    Err(error) => afield_contain::failed_query(&buffer)
                        .map_or(Err(error), |it| inner.send_to(&it, client).map(drop)),
                }
            });
        }
    }

    fn answer_calls(self: Arc<Self>) {
        while let Ok(Received::Call(call)) = self.calls.receive(None) {
            let mut address =
                vec![0; (call.arguments[2] as u32 as usize).min(size_of::<libc::sockaddr_storage>())];
            // The kernel reports what is wrong with an address.
            let read = memory::read(call.tid, call.arguments[1], &mut address).ok();
            let address = read
                .and_then(|()| routes::socket_address(&address))
                .filter(|it| !is_own(it.ip()));

            let relay = Arc::clone(&self);
            let answered = match address {
                None => self.answer(&call, Ok(Some(Answer::Continue))),
                Some(address) if self.start(move || relay.connect(&call, address)) => Ok(()),
                Some(_) => self.answer(&call, Err(Errno::EAGAIN)),
            };
            answered.unwrap_or_else(|error| tracing::warn!("seccomp: {error}"));
        }
    }

    fn answer(&self, call: &Notification, verdict: Result<Option<Answer>, Errno>) -> io::Result<()> {
        let answer = verdict.unwrap_or_else(|errno| Some(Answer::Result(errno.negated())));
        answer.map_or(Ok(()), |answer| self.calls.answer(call.id, answer).map(drop))
    }

    fn connect(&self, call: &Notification, address: SocketAddr) -> io::Result<()> {
        let mut is_answered = false;
        let joined = self.join(call, address, &mut |verdict| {
            is_answered = true;
            Ok(self.answer(call, verdict)?)
        });
        match joined {
            Ok(Some((inner, outer))) => pump(&inner.into(), &outer.into()),
            Ok(None) => self.answer(call, Ok(Some(Answer::Continue))),
            Err(errno) if is_answered => Err(errno.into()),
            Err(errno) => self.answer(call, Err(errno)),
        }
    }

    /// Returns the other end of the caller's socket and the node's connection, unless the call needs no relay.
    fn join(
        &self,
        call: &Notification,
        address: SocketAddr,
        answer: &mut dyn FnMut(Result<Option<Answer>, Errno>) -> Result<(), Errno>,
    ) -> Result<Option<(OwnedFd, OwnedFd)>, Errno> {
        let process = Fields::read(&format!("{}/status", call.tid))?.number::<Pid>("Tgid");
        let socket = pidfd::descriptor_of(process.ok_or(Errno::ESRCH)?, call.arguments[0] as i32)?;
        if sockopt::socket_type(&socket)? != SocketType::STREAM || !is_unconnected(&socket)? {
            return Ok(None);
        }

        let real = SocketAddr::new(address.ip().to_canonical(), address.port());
        let family = if real.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let outer = net::socket_with(
            family,
            SocketType::STREAM,
            SocketFlags::NONBLOCK | SocketFlags::CLOEXEC,
            None,
        )?;
        match net::connect(&outer, &real) {
            Err(rustix::io::Errno::INPROGRESS) => {}
            begun => begun?,
        }

        self.enter()?;
        let inner = match is_connected(&outer, Some(PROMPT_TIME))? {
            true => join(&socket, address).and_then(|(verdict, inner)| answer(verdict).map(|()| inner))?,
            // The kernel's own timeout ends this wait.
            false => join_late(socket, address, |verdict| {
                answer(verdict).and_then(|()| is_connected(&outer, None).map(drop))
            })?,
        };
        Ok(Some((inner, outer)))
    }
}

/// Waits for the result of a `connect` in progress.
fn is_connected(socket: &OwnedFd, limit: Option<Duration>) -> Result<bool, Errno> {
    let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
    let ready =
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(socket, PollFlags::OUT)], limit.as_ref()))?;
    sockopt::socket_error(socket)??;
    Ok(ready > 0)
}

/// Copies in both directions until both have ended.
fn pump(inner: &TcpStream, outer: &TcpStream) -> io::Result<()> {
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let mut buffer = vec![0; 128 << 10];
        loop {
            match from.read(&mut buffer) {
                Ok(0) => return to.shutdown(Shutdown::Write),
                Ok(count) => to.write_all(&buffer[..count])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // This resets the other side. With an orderly end, a cut download would look complete.
                Err(error) => return net::connect_unspec(to).map_err(Into::into).and(Err(error)),
            }
        }
    };

    for socket in [inner, outer] {
        socket
            .set_nonblocking(false)
            .and_then(|()| socket.set_nodelay(true))?;
    }
    std::thread::scope(|scope| {
        let back = std::thread::Builder::new().spawn_scoped(scope, || {
            // The job has closed its socket, so the other side has to stop too.
            copy(outer, inner).inspect_err(|_| net::connect_unspec(outer).unwrap_or_default())
        })?;
        copy(inner, outer).and(back.join().unwrap_or(Ok(())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_servers_and_local_proxies_appear_on_the_jobs_loopback() {
        let proxies = [
            "http://me:pw@localhost:3128/",
            "127.0.0.1:3128",
            "http://proxy.example.org:80",
            "a,b",
        ];
        let network = Network::new(
            "big",
            "10.0.0.7 big.example.org big\n10.0.0.8 other\n",
            "search example.org\r\nnameserver 10.0.0.1 # ours\nnameserver ::1\n",
            proxies.map(String::from).into_iter(),
        );

        let routes = Vec::from_iter(
            network
                .routes
                .iter()
                .map(|(inner, outer)| format!("{inner} {outer}")),
        );
        assert_eq!(
            routes,
            [
                "127.0.0.53:53 10.0.0.1:53",
                "127.0.0.54:53 [::1]:53",
                "127.0.0.1:3128 127.0.0.1:3128"
            ]
        );
        assert_eq!(
            network.resolver,
            "nameserver 127.0.0.53\nnameserver 127.0.0.54\nsearch example.org\n"
        );
        assert_eq!(
            network.hosts,
            "127.0.0.1 localhost\n127.0.0.1 big\n10.0.0.8 other\n"
        );
    }
}
