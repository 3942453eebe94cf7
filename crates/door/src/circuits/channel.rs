//! The connection between two nodes of one home, for messages that do not pass home.
//!
//! Home has one node listen for the other: for some seconds, on the address under which home reaches it, and only for the key that the other one has made for this and told home. Nobody else
//! gets in, and no other session: a connection ends in the process that serves the one home. If the nodes cannot reach each other, messages go by way of home.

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
use super::{hear_peer, part};
use crate::Doors;

/// How long a node listens for another, and how long a connection may take to show its key.
const LISTEN_TIME_MAX: Duration = Duration::from_secs(10);
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(3);

/// How often a node that listens looks whether the other one has come in the meantime, by a connection that it took before.
const LOOK_PERIOD: Duration = Duration::from_millis(100);

/// Most connections at a time that have not shown their keys.
const STRANGERS_MAX: usize = 8;

/// The connection is lost if the other node's kernel acknowledges nothing for so long. Messages go by way of home then.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// After so long without data the kernel asks whether the other node is still there.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);

/// A connection to another node.
#[derive(Debug)]
pub(super) struct Channel {
    pub number: u64,
    stream: SecureStream,
    /// Messages to be sent, with their heads, in their order.
    outbox: Mutex<Vec<u8>>,
    /// Held while they are sent.
    turn: Mutex<()>,
}

/// Ahead of each message.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    /// The end of a circuit that it is for; 0: the sending node is ready.
    end: U64,
    mark: U64,
    number: U64,
    done: U64,
    length: U32,
}

/// A message of the other node.
#[derive(Debug)]
pub(super) struct Said {
    /// The end of a circuit that it is for.
    pub end: u64,
    /// The mark that it follows.
    pub mark: u64,
    pub packet: Packet,
}

/// A channel and its marks.
#[derive(Debug)]
pub(super) struct Way {
    pub channel: Arc<Channel>,
    pub marks: Marks,
}

impl Way {
    /// Puts a packet behind those that are to be sent. Gives the mark that home is to pass on, if the packet follows a new one.
    pub fn say(&mut self, end: u64, packet: &Packet, traffic: Option<u64>) -> Option<u64> {
        // Nobody reads what only acknowledges.
        let new = match packet.number {
            0 => None,
            _ => self.marks.renew(traffic),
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

    /// Sends what is in the outbox.
    pub fn flush(&self) {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let frames = std::mem::take(&mut *self.outbox.lock().unwrap_or_else(PoisonError::into_inner));
        if !frames.is_empty()
            && let Err(error) = send_all(&self.stream, &frames, SILENCE_MAX)
        {
            debug!("another node: {error}");
            self.close();
        }
    }

    /// Ends the connection: the thread that reads from it sees that, and so does the other node.
    pub fn close(&self) {
        self.stream.shutdown();
    }

    fn read(&self) -> io::Result<Said> {
        let mut head = Head::new_zeroed();
        self.fill(head.as_mut_bytes())?;
        let length = head.length.get() as usize;
        if length > BODY_BYTES_MAX {
            return Err(io::Error::other("it sends a message that is too long"));
        }
        let mut body = vec![0; length];
        self.fill(&mut body)?;
        Ok(Said {
            end: head.end.get(),
            mark: head.mark.get(),
            packet: Packet {
                number: head.number.get(),
                done: head.done.get(),
                body,
            },
        })
    }

    fn fill(&self, mut room: &mut [u8]) -> io::Result<()> {
        while !room.is_empty() {
            match self.stream.read(room, true)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => room = &mut room[count..],
            }
        }
        Ok(())
    }
}

/// How other nodes reach this session, and know it.
#[derive(Debug, Default)]
pub(super) struct Presence {
    /// The address under which home reaches it.
    address: OnceLock<IpAddr>,
    /// Its key for other nodes; `None` if the system has no random numbers for one.
    identity: OnceLock<Option<Identity>>,
}

impl Presence {
    pub fn set_address(&self, address: IpAddr) {
        let _ = self.address.set(address.to_canonical());
    }

    fn identity(&self) -> Result<Identity, String> {
        let made = self.identity.get_or_init(Identity::ephemeral).clone();
        made.ok_or_else(|| "cannot get random bytes for a key".to_owned())
    }

    /// The public part of its key for other nodes.
    pub fn key(&self) -> Result<Fingerprint, String> {
        Ok(self.identity()?.fingerprint())
    }
}

/// Begins to wait for the node with this key. Gives the address on which this one listens, and its own key.
pub fn listen(
    doors: &Arc<Doors>,
    number: u64,
    from: Fingerprint,
) -> Result<(SocketAddr, Fingerprint), String> {
    let identity = doors.circuits.presence.identity()?;
    let address = *doors
        .circuits
        .presence
        .address
        .get()
        .ok_or("home has no direct address for it")?;
    let begin = || -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((address, 0))?;
        listener.set_nonblocking(true)?;
        let place = listener.local_addr()?;
        let (doors, identity) = (Arc::clone(doors), identity.clone());
        start("nodes", move || {
            admit(&doors, number, (&listener, &identity), from);
        })?;
        Ok(place)
    };
    let place = begin().map_err(|error| format!("listening on {address}: {error}"))?;
    Ok((place, identity.fingerprint()))
}

/// Takes connections until one has shown the other node's key, or the time is over.
fn admit(
    doors: &Arc<Doors>,
    number: u64,
    (listener, identity): (&TcpListener, &Identity),
    from: Fingerprint,
) {
    let until = Instant::now() + LISTEN_TIME_MAX;
    // Each connection that has not shown its key has a copy of this.
    let strangers = Arc::new(());
    while Instant::now() < until && !doors.circuits.has_way(number) {
        let socket = match listener.accept() {
            Ok((socket, _)) => socket,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let pause = Timespec {
                    tv_sec: 0,
                    tv_nsec: i64::from(LOOK_PERIOD.subsec_nanos()),
                };
                let _ = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&pause));
                continue;
            }
            // There may be no descriptors left for now.
            Err(error) => {
                debug!("another node: {error}");
                std::thread::sleep(LOOK_PERIOD);
                continue;
            }
        };
        if Arc::strong_count(&strangers) > STRANGERS_MAX {
            continue;
        }
        let (doors, identity, stranger) = (Arc::clone(doors), identity.clone(), Arc::clone(&strangers));
        let _ = start("node", move || {
            let secured = socket
                .set_nonblocking(false)
                .map_err(Into::into)
                .and_then(|()| secure::accept(socket, &identity, Instant::now() + HANDSHAKE_TIME_MAX));
            drop(stranger);
            match secured {
                Ok(secured) if secured.peer == from => serve(&doors, number, secured, None),
                Ok(secured) => debug!("{} is not the node that home has named", secured.peer),
                Err(error) => debug!("another node: {error}"),
            }
        });
    }
}

/// Connects to the node with this key, which listens there.
pub fn reach(doors: &Arc<Doors>, number: u64, at: SocketAddr, key: Fingerprint) -> Result<(), String> {
    let deadline = Instant::now() + HANDSHAKE_TIME_MAX;
    let connect = || -> Result<Secured, secure::SecureError> {
        let socket = TcpStream::connect_timeout(&at, HANDSHAKE_TIME_MAX)?;
        let identity = doors.circuits.presence.identity().map_err(io::Error::other)?;
        secure::connect(socket, &identity, Some(key), deadline)
    };
    let secured = connect().map_err(|error| format!("{at}: {error}"))?;
    let (ready, is_ready) = channel();
    let serving = Arc::clone(doors);
    start("node", move || serve(&serving, number, secured, Some(ready)))
        .map_err(|error| error.to_string())?;
    is_ready.recv_timeout(HANDSHAKE_TIME_MAX).map_err(|_| {
        // Home takes this for a failure, and may have the other node connect instead.
        part(doors, number);
        format!("{at}: it did not report readiness")
    })
}

/// Reads from the other node until the connection ends. `ready` is told when that node is ready.
fn serve(doors: &Arc<Doors>, number: u64, secured: Secured, mut ready: Option<Sender<()>>) {
    if let Err(errno) = notice_loss(&secured.socket) {
        debug!("another node: {errno}");
    }
    let Ok(stream) = SecureStream::new(secured) else {
        return;
    };
    let channel = Arc::new(Channel {
        number,
        stream,
        outbox: Mutex::default(),
        turn: Mutex::default(),
    });
    let way = Way {
        channel: Arc::clone(&channel),
        marks: Marks::default(),
    };
    if !doors.circuits.add_way(way) {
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
            Ok(said) if said.end == 0 => drop(ready.take().map(|ready| ready.send(()))),
            Ok(said) => hear_peer(doors, number, said),
            Err(error) => {
                debug!("another node: {error}");
                break;
            }
        }
    }
    channel.close();
    part(doors, number);
}

/// Has the kernel end a connection whose other node is gone, whether anything is sent or not.
fn notice_loss(socket: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_user_timeout(socket.as_fd(), SILENCE_MAX.as_millis() as u32)?;
    sockopt::set_tcp_keepidle(socket.as_fd(), IDLE_TIME_MAX)?;
    sockopt::set_tcp_keepintvl(socket.as_fd(), SILENCE_MAX)?;
    sockopt::set_socket_keepalive(socket.as_fd(), true)
}
