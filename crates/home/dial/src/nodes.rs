//! Establishes connections to nodes.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use afield_link::byte_stream::ByteStream;
use afield_link::carrier::{Carrier, HandshakeError, RedialError};
use afield_link::control::{HOME_INTERFACE, NODE_INTERFACE};
use afield_link::devices::DeviceRequest;
use afield_link::frame::Kind;
use afield_link::invitation::{self, Invitation};
use afield_link::preamble::{self, Preamble, PreambleError, SessionId};
use afield_link::resources::NodeResources;
use afield_link::resume::Limits;
use afield_link::secure::files::FileError;
use afield_link::secure::{ClientHandshake, Fingerprint, Identity, SecureError, SecureStream};
use afield_link::stream::{self, LinkError, Reader, Socket, Writer};
use afield_link::upgrade::{self, Side};
use afield_link::wall_clock::{Skew, now_ms};
use afield_link::wire::{self, Hello, MountPoint, SessionRefusal, Welcome};
use afield_link::{PROTOCOL, packets, platform};
use afield_linux::arch::Platform;
use afield_pause_points::PausePoint;
use afield_rpc::{BindError, endpoint};
use afield_sync::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::time::{ClockId, clock_gettime};
use thiserror::Error;

use crate::hosts;
use crate::incarnation::Incarnation;
use crate::mounts::MountSnapshot;
use crate::pending_sessions::{PendingSession, PendingSessions};

/// Connect timeout for each of a node's addresses.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// Connect timeout for one attempt to reconnect to a node. It is short because a failed attempt is retried.
const REDIAL_TIME_MAX: Duration = Duration::from_secs(3);

/// How long a node may keep refusing reconnections before home considers it gone. Only refusals that come
/// from the node itself count.
const REFUSED_TIME_MAX: Duration = Duration::from_secs(20);

/// Timeout for mutual authentication.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// Timeout for a node's handshake reply, the `Welcome` frame. The node first has to create the sandbox in
/// which guests will run.
const WELCOME_TIME_MAX: Duration = Duration::from_secs(15);

/// The kind of [`NodeError::Unreachable`] with which a [`Connector`] suggests that the node no longer exists.
pub const GONE: io::ErrorKind = io::ErrorKind::NotConnected;

/// An error connecting to a node.
#[derive(Debug, Error)]
pub enum NodeError {
    /// Name resolution or the connection failed.
    #[error("cannot reach node {node}: {source}")]
    Unreachable {
        /// The node's name as the user gave it.
        node: String,
        /// The error from resolving the node's host name or from connecting to the node.
        source: io::Error,
    },
    /// The node was reached, but home failed to set up its own side, such as the job's file access rules or
    /// copy-on-write directories.
    #[error("{0}")]
    Home(io::Error),
    /// The embedded node, which runs on the home machine, could not be started.
    #[error("cannot start the embedded node: {0}")]
    Embedded(io::Error),
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    ShuttingDown,
    /// This home's key could not be loaded or created.
    #[error("this home's key: {0}")]
    Key(#[from] FileError),
    /// The node's key differs from the one trusted under its name.
    #[error(
        "node {node} has an untrusted key: its key is {found}, not {expected}{}. Either another host is \
         impersonating it, or it has a new key; if its owner confirms that, run `afield trust remove NAME` \
         and `afield trust add NAME ADDRESS {found}`, with the name and address from `afield trust list`",
        near_miss(found, expected)
    )]
    KeyMismatch {
        /// The node's name as the user gave it.
        node: String,
        /// The key that the node presented.
        found: Fingerprint,
        /// The trusted key.
        expected: Fingerprint,
    },
    /// The TLS handshake failed.
    #[error("node {node} does not answer as a node: {source}")]
    Insecure {
        /// The node's name as the user gave it.
        node: String,
        /// The underlying TLS error.
        source: SecureError,
    },
    /// The peer did not open the connection with a valid afield preamble, so it may not be a node.
    #[error("node {node} does not answer as a node: {source}")]
    NoPreamble {
        /// The node's name as the user gave it.
        node: String,
        /// The error from the connection's opening exchange, in which home and the node compare protocol
        /// versions.
        source: PreambleError,
    },
    /// The login through ssh or another command failed.
    #[error("node {node}: {}", .refusal.why)]
    Login {
        /// The node's name as the user gave it.
        node: String,
        /// Why the login failed.
        refusal: crate::login::Refusal,
    },
    /// The embedded node, which runs on the home machine, exited before completing the handshake.
    #[error("the embedded node ended before it was ready (the agent's log may say why: {log})")]
    EmbeddedEnded {
        /// Path of the log file of the agent.
        log: String,
    },
    /// The node uses a different protocol version.
    #[error(
        "node {node} speaks protocol {theirs}{version}, this home {PROTOCOL} (afield {ours}): {older}",
        ours = env!("CARGO_PKG_VERSION"),
        older = Side::Home.older(*theirs)
    )]
    Version {
        /// The node's name as the user gave it.
        node: String,
        /// The node's protocol version.
        theirs: u32,
        /// The node's afield version as it appears in this error's text; empty if unknown.
        version: String,
    },
    /// The node's machine cannot run home's programs.
    #[error("node {node} {source}")]
    Platform {
        /// The node's name as the user gave it.
        node: String,
        source: platform::Unsupported,
    },
    /// The node rejected home's connection.
    #[error("node {node} refuses: {}", wire::presentable(&why.to_string()))]
    Refused {
        /// The node's name as the user gave it.
        node: String,
        /// The reason given by the node.
        why: SessionRefusal,
    },
    /// The node lacks an RPC interface that home requires.
    #[error("node {node}: {source}: {}", Side::Home.older_by_interface(source))]
    Interface {
        /// The node's name as the user gave it.
        node: String,
        /// How the node's RPC interface differs from the one that home expects.
        source: BindError,
    },
    /// The peer does not follow the node protocol.
    #[error("node {node} does not answer as a node: {source}")]
    Protocol {
        /// The node's name as the user gave it.
        node: String,
        /// The error that occurred while exchanging handshake frames with the node.
        source: LinkError,
    },
}

/// Returns a hint if two fingerprints are similar enough to suggest a typo.
fn near_miss(found: &Fingerprint, expected: &Fingerprint) -> &'static str {
    let (found, expected) = (found.to_string(), expected.to_string());
    match found
        .bytes()
        .zip(expected.bytes())
        .filter(|(a, b)| a != b)
        .count()
    {
        0..=2 => " (the keys are so similar that the trusted one was mistyped)",
        _ => "",
    }
}

/// A connection from home to a node, on which afield's handshake has completed.
#[derive(Debug)]
pub struct Connection {
    /// Reads frames from the node.
    pub reader: Reader,
    /// Writes frames to the node.
    pub writer: Writer,
    /// The node's handshake message.
    pub welcome: Welcome,
    pub skew: Option<Skew>,
    /// The mounts of home that have been announced to the node.
    pub announced_mounts: MountSnapshot,
}

/// A function that connects to a node daemon within a timeout. It returns the socket and, if known, the
/// fingerprint of the public key that the node must present.
pub type Connector =
    Box<dyn Fn(Duration) -> Result<(TcpStream, Option<Fingerprint>), NodeError> + Send + Sync>;

/// Opens authenticated connections to one node daemon with this home's identity.
struct Dialer {
    name: String,
    reach: Connector,
    identity: Identity,
    /// Whether the daemon is a copy of this program, as after a login. It then accepts the preamble of a new session.
    is_same_program: bool,
    /// Home's address on the first connection.
    local: OnceLock<SocketAddr>,
    /// That address as the node has seen it.
    seen: Arc<OnceLock<SocketAddr>>,
}

impl Dialer {
    fn new(name: &str, reach: Connector, identity: Identity) -> Self {
        Self {
            name: name.to_owned(),
            reach,
            identity,
            is_same_program: false,
            local: OnceLock::new(),
            seen: Arc::default(),
        }
    }

    /// Returns whether a refused connection comes from the node's own kernel. It may otherwise come from a tunnel or proxy
    /// that is down, or from a stranger on the network that home has moved to.
    fn is_direct(&self) -> bool {
        let canonical = |address: &SocketAddr| (address.ip().to_canonical(), address.port());
        let has_address = |local: &SocketAddr| UdpSocket::bind((local.ip(), 0)).is_ok();
        (self.local.get().zip(self.seen.get()))
            .is_some_and(|(local, seen)| canonical(local) == canonical(seen) && has_address(local))
    }

    /// Opens an authenticated, encrypted connection to the node, and also returns the node's key fingerprint.
    /// `session` identifies an interrupted connection to resume, or has the default value for a new one.
    fn connect(
        &self,
        session: SessionId,
        connect_time_max: Duration,
    ) -> Result<(SecureStream, Fingerprint), NodeError> {
        let (mut socket, expected) = (self.reach)(connect_time_max)?;
        let mut handshake = self.prepare(expected)?;
        let mut first = Preamble::new(session).encode().to_vec();
        // A refusal could get lost if the node closes a connection with unread data.
        if self.is_same_program && session.is_none() {
            handshake
                .take_first(&mut first)
                .map_err(|error| self.insecure(error.into()))?;
        }

        self.greet(&mut socket, &first)?;
        self.secure(socket, handshake)
    }

    fn prepare(&self, expected: Option<Fingerprint>) -> Result<ClientHandshake, NodeError> {
        ClientHandshake::new(&self.identity, expected).map_err(|source| self.insecure(source))
    }

    fn insecure(&self, source: SecureError) -> NodeError {
        let node = self.name.clone();
        match source {
            SecureError::OtherKey { found, expected } => NodeError::KeyMismatch {
                node,
                found,
                expected,
            },
            source => NodeError::Insecure { node, source },
        }
    }

    /// Sends `first`, which begins with a preamble, and reads the answer to that.
    fn greet(&self, socket: &mut TcpStream, first: &[u8]) -> Result<(), NodeError> {
        let node = || self.name.clone();
        let unreachable = |source| NodeError::Unreachable { node: node(), source };
        let local = socket.local_addr().map_err(unreachable)?;
        self.local.get_or_init(|| local);

        let limit = Some(HANDSHAKE_TIME_MAX);
        socket.set_read_timeout(limit).map_err(unreachable)?;
        socket.set_write_timeout(limit).map_err(unreachable)?;
        let sent = socket.write_all(first).map_err(PreambleError::from);
        sent.and_then(|()| preamble::read_answer(socket))
            .map_err(|error| match error {
                PreambleError::Version {
                    theirs,
                    message: words,
                } => NodeError::Version {
                    node: node(),
                    theirs,
                    version: match words.is_empty() {
                        true => words,
                        false => format!(" (afield {})", upgrade::version_in(&words)),
                    },
                },
                PreambleError::Refused(why) => NodeError::Refused {
                    node: node(),
                    why: SessionRefusal::Other(why),
                },
                source => NodeError::NoPreamble { node: node(), source },
            })?;
        socket.set_read_timeout(None).map_err(unreachable)?;
        socket.set_write_timeout(None).map_err(unreachable)
    }

    fn secure(
        &self,
        socket: TcpStream,
        handshake: ClientHandshake,
    ) -> Result<(SecureStream, Fingerprint), NodeError> {
        let secured = handshake.finish(socket, Instant::now() + HANDSHAKE_TIME_MAX);
        let secured = secured.map_err(|source| self.insecure(source))?;
        let peer = secured.peer;
        let stream = SecureStream::new(secured).map_err(|error| self.insecure(error.into()))?;
        Ok((stream, peer))
    }

    /// Reconnects to the node to resume the interrupted connection with the id `session`. `refused_since`
    /// records when consecutive attempts began to suggest that the node has ended. If that lasts too long,
    /// the node is considered gone.
    fn reconnect(
        &self,
        session: SessionId,
        deadline: Instant,
        refused_since: &mut Option<Instant>,
    ) -> Result<Arc<dyn ByteStream>, RedialError> {
        PausePoint::AgentReconnect.reach();
        let left = deadline.saturating_duration_since(Instant::now());
        let since = refused_since.take().unwrap_or_else(Instant::now);
        match self.connect(session, left.clamp(Duration::from_millis(1), REDIAL_TIME_MAX)) {
            Ok((stream, _)) => Ok(Arc::new(stream)),
            Err(
                error @ (NodeError::Version { .. }
                | NodeError::Refused { .. }
                | NodeError::KeyMismatch { .. }),
            ) => Err(RedialError::Permanent(error.to_string())),
            Err(NodeError::NoPreamble {
                source: PreambleError::Unknown,
                ..
            }) => Err(RedialError::Permanent("its session has ended".to_owned())),
            Err(NodeError::Unreachable { node, source })
                if source.kind() == io::ErrorKind::ConnectionRefused && self.is_direct()
                    || source.kind() == GONE =>
            {
                *refused_since = Some(since);
                Err(match since.elapsed() >= REFUSED_TIME_MAX {
                    true => RedialError::Permanent(source.to_string()),
                    false => RedialError::Temporary(NodeError::Unreachable { node, source }.to_string()),
                })
            }
            Err(NodeError::Login { refusal, .. }) if refusal.needs_prompt => {
                Err(RedialError::NeedsLogin(refusal.why))
            }
            Err(error) => Err(RedialError::Temporary(error.to_string())),
        }
    }
}

/// Returns a TCP connector for the node daemon at `address`, whose key must be `expected`.
pub fn by_address(address: &str, name: &str, expected: Option<Fingerprint>) -> Connector {
    let (address, name) = (address.to_owned(), name.to_owned());
    Box::new(move |time_max| {
        let socket = reach(&address, time_max).map_err(|source| NodeError::Unreachable {
            node: name.clone(),
            source: match source.kind() {
                io::ErrorKind::ConnectionRefused => {
                    let why = format!(
                        "nothing is listening on {address} (Connection refused): start `afield node` there, with \
                         `--listen` for that address, or the tunnel that leads to it"
                    );
                    io::Error::new(source.kind(), why)
                }
                _ => source,
            },
        })?;
        Ok((socket, expected))
    })
}

/// Connects to a node daemon, authenticating as `identity`. A lost connection may be re-established within
/// `grace`. Hold the returned guard until the connection is fully set up, so that a shutdown of the agent can
/// close the connection meanwhile. `is_login` says whether `reach` starts a copy of this program.
pub fn connect(
    reach: Connector,
    is_login: bool,
    name: &str,
    identity: Identity,
    grace: Duration,
    makings: &Arc<PendingSessions>,
    wanted: (&DeviceRequest, &NodeResources),
) -> Result<(Connection, PendingSession), NodeError> {
    let way = Dialer {
        is_same_program: is_login,
        ..Dialer::new(name, reach, identity)
    };
    let (stream, _) = way.connect(SessionId::default(), CONNECT_TIME_MAX)?;
    let making = makings.begin().ok_or(NodeError::ShuttingDown)?;
    let limits = Limits {
        grace,
        ..Limits::default()
    };
    let (mut refused_since, seen) = (None, Arc::clone(&way.seen));
    let dial = Box::new(move |session, deadline| way.reconnect(session, deadline, &mut refused_since));
    let deadline = Instant::now() + HANDSHAKE_TIME_MAX;
    let strange = |source: LinkError| NodeError::Protocol {
        node: name.to_owned(),
        source,
    };
    let carrier =
        Carrier::begin_at_home(Arc::new(stream), limits, dial, deadline).map_err(|error| match error {
            HandshakeError::Io(error) => strange(error.into()),
            HandshakeError::Protocol(error) => strange(error.into()),
        })?;
    carrier
        .start_maintenance()
        .map_err(|error| strange(error.into()))?;
    making.set_link(&carrier);
    let stopped = carrier.clone();
    // On failure there is no session that would shut the link down.
    let connection = handshake(Socket::Carried(carrier), name, wanted).inspect_err(|_| stopped.shutdown())?;

    if let Some(address) = connection.welcome.outage.home_address {
        seen.get_or_init(|| address);
    }
    Ok((connection, making))
}

/// Makes the first connection of `reach` at once, and returns a connector that begins with it.
pub fn log_in_now(reach: Connector) -> Result<Connector, NodeError> {
    Ok(beginning_with(reach(CONNECT_TIME_MAX)?, reach))
}

fn beginning_with(first: (TcpStream, Option<Fingerprint>), reach: Connector) -> Connector {
    let first = <Mutex<_>>::new(Some(first));
    Box::new(move |time_max| {
        let first = first.lock().take();
        first.map_or_else(|| reach(time_max), Ok)
    })
}

/// The outcome of [`resume`].
pub enum Resumption {
    Resumed,
    /// The node no longer has the session. The connector's first connection is the one that has shown this.
    Ended(Connector),
}

/// Gives a resting `link` a new connection from `reach`, which also serves its later reconnections.
pub fn resume(
    reach: Connector,
    name: &str,
    identity: Identity,
    link: &Carrier,
) -> Result<Resumption, NodeError> {
    let way = Dialer::new(name, reach, identity);
    let (mut socket, key) = (way.reach)(CONNECT_TIME_MAX)?;
    match way.greet(&mut socket, &Preamble::new(link.session()).encode()) {
        Err(NodeError::NoPreamble {
            source: PreambleError::Unknown,
            ..
        }) => return Ok(Resumption::Ended(beginning_with((socket, key), way.reach))),
        other => other?,
    }

    let (mut first, mut refused_since) = (Some(way.secure(socket, way.prepare(key)?)?.0), None);
    let is_resumed = link.resume(Box::new(move |session, deadline| match first.take() {
        Some(stream) => Ok(Arc::new(stream) as Arc<dyn ByteStream>),
        None => way.reconnect(session, deadline, &mut refused_since),
    }));
    match is_resumed {
        true => Ok(Resumption::Resumed),
        false => Err(NodeError::Protocol {
            node: name.to_owned(),
            source: LinkError::Closed,
        }),
    }
}

/// Connects to a node's coordination service, through which several homes share locks and messages. Returns a
/// local socket whose packets are relayed to and from that service for as long as this process runs.
pub fn connect_to_hub(
    address: &str,
    name: &str,
    expected: Fingerprint,
    identity: Identity,
) -> Result<OwnedFd, NodeError> {
    let way = Dialer::new(name, by_address(address, name, Some(expected)), identity);
    let (stream, _) = way.connect(SessionId::HUB, CONNECT_TIME_MAX)?;
    let failed = |source| NodeError::Unreachable {
        node: name.to_owned(),
        source,
    };
    let (family, kind) = (AddressFamily::UNIX, SocketType::SEQPACKET);
    let (ours, theirs) = rustix::net::socketpair(family, kind, SocketFlags::CLOEXEC, None)
        .map_err(|errno| failed(errno.into()))?;
    let stream: Arc<dyn ByteStream> = Arc::new(stream);
    std::thread::Builder::new()
        .spawn(move || packets::carry(&stream, theirs, packets::HOLDER_SILENCE_MAX))
        .map_err(failed)?;
    Ok(ours)
}

/// Fetches the key fingerprint of the node listening at `address`. Disconnects right after the cryptographic
/// handshake.
pub fn ask_key(address: &str, key: &Path) -> Result<Fingerprint, NodeError> {
    let way = Dialer::new(
        address,
        by_address(address, address, None),
        Identity::load_or_make(key)?,
    );
    Ok(way.connect(SessionId::default(), CONNECT_TIME_MAX)?.1)
}

/// Asks a node to authorize home's key, using a secret that the node has issued. `invitation` holds that
/// secret, the node's key fingerprint and the node's addresses. `remark` is a label for home's key. Tries the
/// addresses in turn, and returns the one that worked.
pub fn redeem(
    invitation: &Invitation,
    name: &str,
    identity: &Identity,
    remark: &str,
) -> Result<String, NodeError> {
    let unreachable = |source| NodeError::Unreachable {
        node: name.to_owned(),
        source,
    };
    let mut failures = Vec::new();
    for address in &invitation.addresses {
        let dialer = Dialer::new(
            name,
            by_address(address, name, Some(invitation.key)),
            identity.clone(),
        );
        let why = match dialer.connect(invitation::SESSION, CONNECT_TIME_MAX) {
            // The handshake has verified the node's key, so the secret may be sent.
            Ok((stream, _)) => {
                let request = [&invitation.secret.0[..], remark.as_bytes()].concat();
                invitation::send(&stream, &request).map_err(unreachable)?;
                let refusal = invitation::receive(&stream).map_err(unreachable)?;
                return match refusal.is_empty() {
                    true => Ok(address.clone()),
                    false => Err(NodeError::Refused {
                        node: name.to_owned(),
                        why: SessionRefusal::Other(String::from_utf8_lossy(&refusal).into_owned()),
                    }),
                };
            }
            Err(NodeError::KeyMismatch { found, .. }) => {
                format!("its key {found} is not the one in the invitation")
            }
            Err(NodeError::Unreachable { source, .. }) => source.to_string(),
            Err(error) => error.to_string(),
        };
        failures.push(format!("{address}: {why}"));
    }
    Err(unreachable(io::Error::other(failures.join("; "))))
}

/// Resolves `address` and connects to the first result that accepts.
fn reach(address: &str, time_max: Duration) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in hosts::addresses(address)? {
        match TcpStream::connect_timeout(&address, time_max) {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Performs afield's handshake on a new connection to a node. Home sends a `Hello` frame, and the node
/// answers with `Welcome`.
pub fn handshake(
    socket: Socket,
    name: &str,
    wanted: (&DeviceRequest, &NodeResources),
) -> Result<Connection, NodeError> {
    let strange = |source: LinkError| NodeError::Protocol {
        node: name.to_owned(),
        source,
    };
    let (mut reader, writer) = stream::split(socket).map_err(|error| strange(error.into()))?;
    reader
        .set_timeout(Some(WELCOME_TIME_MAX))
        .map_err(|error| strange(error.into()))?;
    let mounts = MountSnapshot::new();
    let hello = wire::encode(&hello(mounts.points(), wanted)).map_err(|error| strange(error.into()))?;
    let sent_ms = now_ms();
    match writer.write_frame(Kind::Hello, 0, &[&hello]) {
        // A node that closed the link may have sent a reason first.
        Ok(()) | Err(LinkError::Unsendable) => {}
        Err(error) => return Err(strange(error)),
    }
    let frame = match reader.read_frame() {
        Ok(frame) => frame,
        Err(LinkError::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(strange(LinkError::Io(io::ErrorKind::TimedOut.into())));
        }
        Err(error) => return Err(strange(error)),
    };
    if frame.kind != Kind::Welcome {
        return Err(strange(LinkError::Unexpected {
            expected: Kind::Welcome,
            got: frame.kind,
        }));
    }
    platform::check(&frame.payload).map_err(|source| NodeError::Platform {
        node: name.to_owned(),
        source,
    })?;
    let theirs = protocol_of(&frame.payload).map_err(|error| strange(error.into()))?;
    let welcome: Result<Welcome, _> = wire::decode(&frame.payload);
    if theirs != PROTOCOL {
        return Err(NodeError::Version {
            node: name.to_owned(),
            theirs,
            // Only the first two fields are the same in all versions.
            version: postcard::take_from_bytes::<(u32, &str)>(&frame.payload).map_or_else(
                |_| String::new(),
                |((_, version), _)| format!(" (afield {})", wire::presentable(version)),
            ),
        });
    }
    let welcome = welcome.map_err(|error| strange(error.into()))?;
    if let Some(why) = welcome.refusal {
        return Err(NodeError::Refused {
            node: name.to_owned(),
            why,
        });
    }
    endpoint::check_offers(&[&NODE_INTERFACE], &welcome.interfaces).map_err(|source| {
        NodeError::Interface {
            node: name.to_owned(),
            source,
        }
    })?;
    reader.set_timeout(None).map_err(|error| strange(error.into()))?;
    Ok(Connection {
        reader,
        writer,
        skew: welcome
            .wall_ms
            .and_then(|reading| Skew::of(reading, sent_ms..=now_ms())),
        welcome,
        announced_mounts: mounts,
    })
}

/// Decodes the protocol version from a node's handshake message. Every afield release puts that field first.
fn protocol_of(payload: &[u8]) -> Result<u32, wire::WireError> {
    let (protocol, _) = postcard::take_from_bytes(payload)?;
    Ok(protocol)
}

/// Builds this home's handshake message.
fn hello(mounts: Vec<MountPoint>, (devices, resources): (&DeviceRequest, &NodeResources)) -> Hello {
    let incarnation = Incarnation::ours();
    let uname = rustix::system::uname();
    let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
    let now = |clock| {
        let time = clock_gettime(clock);
        time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
    };
    Hello {
        protocol: PROTOCOL,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        platform: Platform::local(),
        uid: rustix::process::getuid().as_raw(),
        gid: rustix::process::getgid().as_raw(),
        groups: rustix::process::getgroups()
            .unwrap_or_default()
            .iter()
            .map(|group| group.as_raw())
            .collect(),
        uname: [
            text(uname.sysname()),
            text(uname.nodename()),
            text(uname.release()),
            text(uname.version()),
            text(uname.machine()),
            text(uname.domainname()),
        ],
        monotonic_ns: now(ClockId::Monotonic),
        boottime_ns: now(ClockId::Boottime),
        home: incarnation.home,
        epoch: incarnation.epoch,
        origin: afield_link::origin::OURS.clone(),
        mounts,
        interfaces: vec![HOME_INTERFACE.offer()],
        devices: devices.clone(),
        resources: resources.clone(),
    }
}
