//! A direct connection between two nodes of the same home. It lets guests use mailboxes (afield's message
//! queues) without a detour through home.
//!
//! Home asks one node to listen for a few seconds, and the other to connect. The listener accepts only the
//! ephemeral key that the connecting node has reported to home. Other homes therefore cannot connect, even if
//! they use the same nodes.
//!
//! If the nodes cannot reach each other, messages are routed through home.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use afield_coordination::circuits::Packet;
use afield_link::byte_stream::ByteStream as _;
use afield_link::packets::send_all;
use afield_link::secure::{self, Fingerprint, Identity, SecureStream, Secured};
use afield_mount::session::start;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;
use tracing::debug;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::marks::Marks;
use super::requests::BODY_BYTES_MAX;
use super::{close_channel, handle_peer_message};
use crate::SupervisorState;

/// Time for which a node listens for a peer node's connection.
const LISTEN_TIME_MAX: Duration = Duration::from_secs(10);
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(3);

/// Polling interval while this node waits for a peer node to connect. Accepted connections authenticate in
/// the background, so the listener checks this often whether one has succeeded.
const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of connections that may be authenticating at once while this node listens for a peer node.
const UNAUTHENTICATED_MAX: usize = 8;

/// Time without a TCP acknowledgement after which a direct connection to another node is considered lost.
/// Guests' messages to that node then travel through home.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time before TCP keepalive probes start.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);

/// A secure connection to another node, which carries messages directly between guests.
#[derive(Debug)]
pub(super) struct Channel {
    pub number: u64,
    stream: SecureStream,
    /// The encoded messages, with their headers, that are waiting to be sent to the peer node, oldest first.
    outbox: Mutex<Vec<u8>>,
    /// Serializes flushes of `outbox`.
    flush_lock: Mutex<()>,
}

/// Header that precedes each message on a node-to-node connection.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    /// Home's ID for the guest socket that is to receive this message. The value 0 instead announces that the
    /// sending node is ready.
    end: U64,
    mark: U64,
    number: U64,
    done: U64,
    length: U32,
}

/// A message received from the peer node.
#[derive(Debug)]
pub(super) struct PeerMessage {
    /// Home's ID for the guest socket that is to receive this message.
    pub end: u64,
    /// A sequence number that keeps this node-to-node message from overtaking the sender's file changes. The
    /// sending node also sends the number through home, after those changes. The receiving node holds the
    /// message until home has relayed the number.
    pub mark: u64,
    pub packet: Packet,
}

/// A connection to a peer node, with its message-ordering state.
#[derive(Debug)]
pub(super) struct PeerRoute {
    pub channel: Arc<Channel>,
    pub marks: Marks,
}

impl PeerRoute {
    /// Queues `packet` to be sent directly to the peer node.
    ///
    /// The packet must not overtake this node's earlier messages to home. If it could, this method returns a
    /// barrier number, which the caller must send to the peer by way of home. The peer delivers the packet
    /// only after that number has arrived.
    pub fn queue_packet(&mut self, end: u64, packet: &Packet, traffic: Option<u64>) -> Option<u64> {
        // A pure acknowledgement is never read by a guest, so it needs no mark.
        let new = match packet.number {
            0 => None,
            _ => self.marks.mark_if_needed(traffic),
        };
        self.channel.put(end, self.marks.last(), packet);
        new
    }
}

impl Channel {
    fn put(&self, end: u64, mark: u64, packet: &Packet) {
        let head = Head {
            end: end.into(),
            mark: mark.into(),
            number: packet.number.into(),
            done: packet.done.into(),
            length: (packet.body.len() as u32).into(),
        };
        let mut outbox = self.outbox.lock().unwrap_or_else(PoisonError::into_inner);
        outbox.extend_from_slice(head.as_bytes());
        outbox.extend_from_slice(&packet.body);
    }

    /// Sends all queued messages, and closes the connection on failure.
    pub fn flush(&self) {
        let _turn = self.flush_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let frames = std::mem::take(&mut *self.outbox.lock().unwrap_or_else(PoisonError::into_inner));
        if !frames.is_empty()
            && let Err(error) = send_all(&self.stream, &frames, ACK_TIMEOUT)
        {
            debug!("another node: {error}");
            self.close();
        }
    }

    /// Shuts down the connection. The local reader thread and the peer node both see the end of the stream.
    pub fn close(&self) {
        self.stream.shutdown();
    }

    fn read(&self) -> io::Result<PeerMessage> {
        let mut head = Head::new_zeroed();
        self.fill(head.as_mut_bytes())?;
        let length = head.length.get() as usize;
        if length > BODY_BYTES_MAX {
            return Err(io::Error::other("it sends a message that is too long"));
        }
        let mut body = vec![0; length];
        self.fill(&mut body)?;
        Ok(PeerMessage {
            end: head.end.get(),
            mark: head.mark.get(),
            packet: Packet {
                number: head.number.get(),
                done: head.done.get(),
                body,
            },
        })
    }

    fn fill(&self, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.stream.read(buffer, true)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => buffer = &mut buffer[count..],
            }
        }
        Ok(())
    }
}

/// This node's IP address and cryptographic key for direct connections with other nodes.
#[derive(Debug, Default)]
pub(super) struct PeerIdentity {
    /// The IP address at which home reaches this node.
    address: OnceLock<IpAddr>,
    /// Ephemeral key for node-to-node connections; `None` if no randomness was available.
    identity: OnceLock<Option<Identity>>,
}

impl PeerIdentity {
    pub fn set_address(&self, address: IpAddr) {
        let _ = self.address.set(address.to_canonical());
    }

    fn identity(&self) -> Result<Identity, String> {
        let made = self.identity.get_or_init(Identity::ephemeral).clone();
        made.ok_or_else(|| "cannot get random bytes for a key".to_owned())
    }

    /// Returns the public key fingerprint used for node-to-node connections.
    pub fn key(&self) -> Result<Fingerprint, String> {
        Ok(self.identity()?.fingerprint())
    }
}

/// Starts listening for a direct connection from another node, whose public key has the fingerprint `from`.
/// Returns the listening address and the listener's own key fingerprint.
pub fn listen(
    supervisor: &Arc<SupervisorState>,
    number: u64,
    from: Fingerprint,
) -> Result<(SocketAddr, Fingerprint), String> {
    let identity = supervisor.circuits.presence.identity()?;
    let address = *supervisor
        .circuits
        .presence
        .address
        .get()
        .ok_or("home has no direct address for it")?;
    let begin = || -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((address, 0))?;
        listener.set_nonblocking(true)?;
        let place = listener.local_addr()?;
        let (supervisor, identity) = (Arc::clone(supervisor), identity.clone());
        start("nodes", move || {
            admit(&supervisor, number, (&listener, &identity), from);
        })?;
        Ok(place)
    };
    let place = begin().map_err(|error| format!("listening on {address}: {error}"))?;
    Ok((place, identity.fingerprint()))
}

/// Accepts connections until the peer authenticates with key `from` or the listen timeout expires.
fn admit(
    supervisor: &Arc<SupervisorState>,
    number: u64,
    (listener, identity): (&TcpListener, &Identity),
    from: Fingerprint,
) {
    let until = Instant::now() + LISTEN_TIME_MAX;
    // Each unauthenticated connection holds a clone, so the reference count tracks their number.
    let strangers = Arc::new(());
    while Instant::now() < until && !supervisor.circuits.has_route(number) {
        let socket = match listener.accept() {
            Ok((socket, _)) => socket,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let pause = Timespec {
                    tv_sec: 0,
                    tv_nsec: i64::from(ACCEPT_POLL_INTERVAL.subsec_nanos()),
                };
                let _ = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&pause));
                continue;
            }
            // File descriptors may be temporarily exhausted.
            Err(error) => {
                debug!("another node: {error}");
                std::thread::sleep(ACCEPT_POLL_INTERVAL);
                continue;
            }
        };
        if Arc::strong_count(&strangers) > UNAUTHENTICATED_MAX {
            continue;
        }
        let (supervisor, identity, stranger) =
            (Arc::clone(supervisor), identity.clone(), Arc::clone(&strangers));
        let _ = start("node", move || {
            let secured = socket
                .set_nonblocking(false)
                .map_err(Into::into)
                .and_then(|()| secure::accept(socket, &identity, Instant::now() + HANDSHAKE_TIME_MAX));
            drop(stranger);
            match secured {
                Ok(secured) if secured.peer == from => serve(&supervisor, number, secured, None),
                Ok(secured) => debug!("{} is not the node that home has named", secured.peer),
                Err(error) => debug!("another node: {error}"),
            }
        });
    }
}

/// Connects to the peer node listening at `at` and verifies its `key`.
pub fn connect_peer(
    supervisor: &Arc<SupervisorState>,
    number: u64,
    at: SocketAddr,
    key: Fingerprint,
) -> Result<(), String> {
    let deadline = Instant::now() + HANDSHAKE_TIME_MAX;
    let connect = || -> Result<Secured, secure::SecureError> {
        let socket = TcpStream::connect_timeout(&at, HANDSHAKE_TIME_MAX)?;
        let identity = supervisor
            .circuits
            .presence
            .identity()
            .map_err(io::Error::other)?;
        secure::connect(socket, &identity, Some(key), deadline)
    };
    let secured = connect().map_err(|error| format!("{at}: {error}"))?;
    let (ready, is_ready) = channel();
    let serving = Arc::clone(supervisor);
    start("node", move || serve(&serving, number, secured, Some(ready)))
        .map_err(|error| error.to_string())?;
    is_ready.recv_timeout(HANDSHAKE_TIME_MAX).map_err(|_| {
        // Home treats this as a failure and may ask the peer to connect instead.
        close_channel(supervisor, number);
        format!("{at}: it did not report readiness")
    })
}

/// Receives and handles messages from another node until the connection closes. Signals `ready` when that
/// node announces that it can accept messages.
fn serve(supervisor: &Arc<SupervisorState>, number: u64, secured: Secured, mut ready: Option<Sender<()>>) {
    if let Err(errno) = enable_keepalive(&secured.socket) {
        debug!("another node: {errno}");
    }
    let Ok(stream) = SecureStream::new(secured) else {
        return;
    };
    let channel = Arc::new(Channel {
        number,
        stream,
        outbox: Mutex::default(),
        flush_lock: Mutex::default(),
    });
    let way = PeerRoute {
        channel: Arc::clone(&channel),
        marks: Marks::default(),
    };
    if !supervisor.circuits.add_route(way) {
        return;
    }
    let nothing = Packet {
        number: 0,
        done: 0,
        body: Vec::new(),
    };
    channel.put(0, 0, &nothing);
    channel.flush();
    loop {
        match channel.read() {
            Ok(message) if message.end == 0 => drop(ready.take().map(|ready| ready.send(()))),
            Ok(message) => handle_peer_message(supervisor, number, message),
            Err(error) => {
                debug!("another node: {error}");
                break;
            }
        }
    }
    channel.close();
    close_channel(supervisor, number);
}

/// Configures TCP timeouts and keepalive so that a dead peer is detected on both busy and idle connections.
fn enable_keepalive(socket: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_user_timeout(socket.as_fd(), ACK_TIMEOUT.as_millis() as u32)?;
    sockopt::set_tcp_keepidle(socket.as_fd(), IDLE_TIME_MAX)?;
    sockopt::set_tcp_keepintvl(socket.as_fd(), ACK_TIMEOUT)?;
    sockopt::set_socket_keepalive(socket.as_fd(), true)
}
