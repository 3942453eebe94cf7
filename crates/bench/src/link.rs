//! Benchmarks the link in isolation by sending frames between two processes over loopback. The baselines are
//! raw TCP, the link without encryption and, for bulk transfer, TCP with only encryption added.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_link::byte_stream::{ByteStream, PlainStream};
use afield_link::carrier::{Carrier, Dial, RedialError};
use afield_link::frame::Kind;
use afield_link::preamble::SessionId;
use afield_link::resume::{Class, Limits};
use afield_link::secure::{Identity, SecureStream, accept, connect};

use crate::Name;
use crate::figure::median;
use crate::sealed::Sealed;
use crate::sys::{Child, fork_child};

/// Message sizes for ping-pong and for bulk transfer.
const SMALL_BYTES: usize = 64;
const LARGE_BYTES: usize = 256 << 10;

/// Total size of the bulk transfer.
const BULK_BYTES: usize = 512 << 20;

/// Round trips per batch, and the number of batches.
const BATCH: usize = 200;
const BATCHES: usize = 25;

/// Number of requests that the pipelined request-reply benchmark keeps in flight. It sends `CALLS * ROUNDS`
/// requests in total.
const CALLS: usize = 1000;
const ROUNDS: usize = 50;

/// Number of times that the benchmark breaks a connection to measure the reconnection time.
const DISCONNECTS: usize = 15;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The transport being measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Plain TCP, each message written and read whole.
    Raw,
    /// TCP with encryption, but without the rest of afield's protocol. Only the bulk transfer benchmark uses
    /// this baseline.
    Sealed,
    /// afield's home-to-node protocol without encryption, which is never used in production.
    Plain,
    /// afield's home-to-node protocol with encryption, as used in production.
    Secure,
}

/// Runs the link benchmark `name` over the transport `way`.
pub fn measure(name: Name, way: Transport) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let echo = fork_child(move || {
        // The measuring process notices if the echo server exits.
        let _ = match way {
            Transport::Raw => raw_echo(&listener),
            Transport::Sealed => sealed_echo(&listener),
            _ => link_echo(&listener, way),
        };
    })?;
    let echo = KillOnDrop(Some(echo));
    let figure = match way {
        Transport::Raw => raw(name, address),
        Transport::Sealed => sealed(address),
        _ => over_link(name, address, way),
    };
    drop(echo);
    figure
}

/// A child process that is killed and reaped on drop.
struct KillOnDrop(Option<Child>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(child) = self.0.take() {
            child.kill_and_reap();
        }
    }
}

/// Runs the server for the plain TCP baseline. In a ping-pong test it echoes every message; in a bulk
/// transfer it acknowledges only the last one.
fn raw_echo(listener: &TcpListener) -> io::Result<()> {
    loop {
        let (mut socket, _) = listener.accept()?;
        socket.set_nodelay(true)?;
        let mut kind = [0];
        socket.read_exact(&mut kind)?;
        let mut message = vec![0; if kind[0] == 0 { SMALL_BYTES } else { LARGE_BYTES }];
        while socket.read_exact(&mut message).is_ok() {
            if kind[0] == 0 {
                socket.write_all(&message)?;
            } else if message[0] == 1 {
                socket.write_all(&[0; SMALL_BYTES])?;
            }
        }
    }
}

fn raw(name: Name, address: SocketAddr) -> io::Result<f64> {
    let open = |kind| {
        let mut socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.write_all(&[kind])?;
        Ok::<_, io::Error>(socket)
    };
    let mut message = [7; SMALL_BYTES];
    match name {
        Name::LinkPing => {
            let mut socket = open(0)?;
            batches(|| {
                socket.write_all(&message)?;
                socket.read_exact(&mut message)
            })
        }
        Name::LinkBulk => {
            let mut socket = open(1)?;
            let mut writer = socket.try_clone()?;
            bulk(
                |large| writer.write_all(large),
                || socket.read_exact(&mut message),
            )
        }
        Name::LinkCalls => {
            let mut socket = open(0)?;
            let mut writer = socket.try_clone()?;
            calls(
                move || writer.write_all(&[7; SMALL_BYTES]),
                || socket.read_exact(&mut message),
            )
        }
        // The minimum cost of reconnecting: a TCP connect plus one round trip.
        _ => {
            let mut times = Vec::new();
            for _ in 0..DISCONNECTS {
                let start = Instant::now();
                let mut socket = open(0)?;
                socket.write_all(&message)?;
                socket.read_exact(&mut message)?;
                times.push(start.elapsed().as_nanos() as f64);
            }
            Ok(median(times))
        }
    }
}

fn sealed_echo(listener: &TcpListener) -> io::Result<()> {
    let (mut socket, _) = listener.accept()?;
    let mut receiver = Sealed::new(socket.try_clone()?, LARGE_BYTES)?;
    while receiver.receive()? != 1 {}
    socket.write_all(&[0; SMALL_BYTES])?;
    // Keep the connection open until the peer has read the acknowledgement.
    socket.read_exact(&mut [0])
}

fn sealed(address: SocketAddr) -> io::Result<f64> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    let mut sender = Sealed::new(socket.try_clone()?, LARGE_BYTES)?;
    bulk(
        |large| sender.send(large),
        || socket.read_exact(&mut [0; SMALL_BYTES]),
    )
}

fn stream_of(socket: TcpStream, way: Transport, serves: bool) -> io::Result<Arc<dyn ByteStream>> {
    if way == Transport::Plain {
        return Ok(Arc::new(PlainStream::new(socket)?));
    }
    let identity = Identity::ephemeral().ok_or_else(|| io::Error::other("cannot generate a key"))?;
    let deadline = Instant::now() + TIMEOUT;
    let secured = match serves {
        true => accept(socket, &identity, deadline)?,
        false => connect(socket, &identity, None, deadline)?,
    };
    Ok(Arc::new(SecureStream::new(secured)?))
}

fn link_echo(listener: &TcpListener, way: Transport) -> io::Result<()> {
    // Use the same allocator settings as a node's sessions.
    afield_linux::process::keep_freed_memory();
    let stream = stream_of(listener.accept()?.0, way, true)?;
    let session = SessionId([1; 16]);
    let node = Carrier::begin_on_node(stream, Limits::default(), session, Instant::now() + TIMEOUT)
        .map_err(io::Error::other)?;
    node.start_maintenance()?;
    let offered = node.clone();
    let listener = listener.try_clone()?;
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            offered.offer(move |_| stream_of(socket, way, true));
        }
    });
    while let Ok(frame) = node.read_frame(None) {
        let answered = match frame.payload.len() {
            SMALL_BYTES => node.write_frame(Class::Ordered, Kind::CallReply, frame.id, &[&frame.payload]),
            _ if frame.id == 1 => node.write_frame(Class::Ordered, Kind::CallReply, 1, &[&[0; SMALL_BYTES]]),
            _ => Ok(()),
        };
        answered.map_err(io::Error::other)?;
    }
    Ok(())
}

fn over_link(name: Name, address: SocketAddr, way: Transport) -> io::Result<f64> {
    // The current connection, saved so that the benchmark can break it.
    let last = Arc::new(<afield_sync::Mutex<_>>::new(None));
    let note = Arc::clone(&last);
    let open = move || {
        let socket = TcpStream::connect(address)?;
        *note.lock() = Some(socket.try_clone()?);
        stream_of(socket, way, false)
    };
    let stream = open()?;
    let dial: Dial = Box::new(move |_, _| open().map_err(|error| RedialError::Temporary(error.to_string())));
    let home = Carrier::begin_at_home(stream, Limits::default(), dial, Instant::now() + TIMEOUT)
        .map_err(io::Error::other)?;
    home.start_maintenance()?;
    let send = |id: u64, bytes: &[u8]| {
        home.write_frame(Class::Ordered, Kind::Call, id, &[bytes])
            .map_err(io::Error::other)
    };
    let take = || home.read_frame(Some(TIMEOUT)).map(drop).map_err(io::Error::other);
    let message = [7; SMALL_BYTES];
    let figure = match name {
        Name::LinkPing => batches(|| {
            send(0, &message)?;
            take()
        }),
        Name::LinkBulk => bulk(|large| send(u64::from(large[0]), large), take),
        Name::LinkCalls => {
            let writer = home.clone();
            calls(
                move || {
                    writer
                        .write_frame(Class::Ordered, Kind::Call, 0, &[&message])
                        .map_err(io::Error::other)
                },
                take,
            )
        }
        _ => {
            let mut times = Vec::new();
            for _ in 0..DISCONNECTS {
                send(0, &message)?;
                take()?;
                let socket = last.lock().take();
                let start = Instant::now();
                if let Some(socket) = socket {
                    socket.shutdown(std::net::Shutdown::Both)?;
                }
                send(0, &message)?;
                take()?;
                times.push(start.elapsed().as_nanos() as f64);
                // Pause between disconnections, or home would back off before reconnecting.
                std::thread::sleep(Duration::from_millis(30));
            }
            Ok(median(times))
        }
    };
    home.shutdown();
    figure
}

/// Returns the median duration of `trip` in nanoseconds, timed in batches.
fn batches(mut trip: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let mut batches = Vec::with_capacity(BATCHES);
    for _ in 0..BATCHES {
        let start = Instant::now();
        for _ in 0..BATCH {
            trip()?;
        }
        batches.push(start.elapsed().as_nanos() as f64 / BATCH as f64);
    }
    Ok(median(batches))
}

/// Returns the throughput in bytes per second, timed until the peer acknowledges the last message.
fn bulk(
    mut send: impl FnMut(&[u8]) -> io::Result<()>,
    mut take: impl FnMut() -> io::Result<()>,
) -> io::Result<f64> {
    let mut large = vec![0; LARGE_BYTES];
    let start = Instant::now();
    let count = BULK_BYTES / LARGE_BYTES;
    for index in 0..count {
        large[0] = u8::from(index + 1 == count);
        send(&large)?;
    }
    take()?;
    Ok(BULK_BYTES as f64 / start.elapsed().as_secs_f64())
}

/// Returns the calls per second with `CALLS` calls in flight.
fn calls(
    mut send: impl FnMut() -> io::Result<()> + Send,
    mut take: impl FnMut() -> io::Result<()>,
) -> io::Result<f64> {
    let start = Instant::now();
    for _ in 0..CALLS {
        send()?;
    }
    for _ in 0..CALLS * (ROUNDS - 1) {
        take()?;
        send()?;
    }
    for _ in 0..CALLS {
        take()?;
    }
    Ok((CALLS * ROUNDS) as f64 / start.elapsed().as_secs_f64())
}
