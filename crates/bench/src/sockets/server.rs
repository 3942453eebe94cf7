//! Servers for the socket benchmarks.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::net::{Shutdown, SocketFlags};

use super::{BLOCK_BYTES, END, EVENTS, IDLE, IDLE_SECONDS, REQUEST_BYTES, wait};

/// Epoll token of the listener. Connections use their index as token.
const LISTENER: u64 = u64::MAX;

/// The system calls that a server uses for I/O. Both styles are common in real servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calls {
    /// Use `read` and `write`.
    ReadWrite,
    /// Use `recv` and `send`.
    RecvSend,
}

struct Connection {
    stream: TcpStream,
    request: [u8; REQUEST_BYTES],
    /// Number of request bytes received so far.
    length: usize,
}

/// The action to take after handling input on a connection.
enum Next {
    More,
    Close,
    End,
}

impl Connection {
    fn read(&mut self, calls: Calls) -> io::Result<usize> {
        let buffer = &mut self.request[self.length..];
        match calls {
            Calls::ReadWrite => Ok(rustix::io::read(&self.stream, buffer)?),
            Calls::RecvSend => self.stream.read(buffer),
        }
    }

    /// Writes the reply. Only one request is in flight, so the reply always fits in the socket buffer.
    fn write(&mut self, calls: Calls) -> io::Result<()> {
        let written = match calls {
            Calls::ReadWrite => rustix::io::write(&self.stream, &self.request)?,
            Calls::RecvSend => self.stream.write(&self.request)?,
        };
        match written {
            REQUEST_BYTES => Ok(()),
            _ => Err(io::ErrorKind::WriteZero.into()),
        }
    }

    fn answer(&mut self, calls: Calls) -> io::Result<Next> {
        match self.read(calls) {
            Ok(0) => Ok(Next::Close),
            Ok(length) if self.length + length < REQUEST_BYTES => {
                self.length += length;
                Ok(Next::More)
            }
            Ok(_) if self.request[0] == END[0] => Ok(Next::End),
            Ok(_) => {
                self.length = 0;
                self.write(calls)?;
                Ok(Next::More)
            }
            Err(error) if is_retryable(&error) => Ok(Next::More),
            Err(error) => Err(error),
        }
    }
}

/// Serves any number of connections from one thread until an `END` request arrives.
pub fn serve(listener: &TcpListener, calls: Calls) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let data = epoll::EventData::new_u64(LISTENER);
    epoll::add(&epoll, listener, data, epoll::EventFlags::IN)?;
    let mut connections: Vec<Option<Connection>> = Vec::new();
    let mut events = Vec::with_capacity(EVENTS);
    loop {
        wait(&epoll, &mut events)?;
        for event in events.drain(..) {
            let mark = event.data.u64();
            if mark == LISTENER {
                let Some(stream) = accept(listener)? else {
                    continue;
                };
                let free = connections.iter().position(Option::is_none);
                let number = free.unwrap_or_else(|| {
                    connections.push(None);
                    connections.len() - 1
                });
                let data = epoll::EventData::new_u64(number as u64);
                epoll::add(&epoll, &stream, data, epoll::EventFlags::IN)?;
                connections[number] = Some(Connection {
                    stream,
                    request: END,
                    length: 0,
                });
                continue;
            }
            let Some(place) = connections.get_mut(mark as usize) else {
                continue;
            };
            // An event of a connection that has just been closed may still be in the list.
            let Some(connection) = place else { continue };
            match connection.answer(calls) {
                Ok(Next::More) => {}
                Ok(Next::End) => return Ok(()),
                // A failed connection does not stop the server.
                Ok(Next::Close) | Err(_) => *place = None,
            }
        }
    }
}

/// Serves requests with one thread per connection, using `recv` and `send`, until an `END` request arrives.
pub fn serve_by_threads(listener: &TcpListener) -> io::Result<()> {
    let is_over = AtomicBool::new(false);
    let answer = &|mut stream: TcpStream| {
        let mut request = [0; REQUEST_BYTES];
        // A failed connection does not stop the server.
        while stream.read_exact(&mut request).is_ok() {
            if request[0] == END[0] {
                is_over.store(true, Ordering::Relaxed);
                // Wake and end the accept loop.
                let _ = rustix::net::shutdown(listener, Shutdown::Both);
                return;
            }
            if stream.write_all(&request).is_err() {
                return;
            }
        }
    };
    thread::scope(|scope| {
        loop {
            match listener.accept() {
                Ok((stream, _)) => scope.spawn(move || answer(stream)),
                Err(_) if is_over.load(Ordering::Relaxed) => return Ok(()),
                Err(error) => return Err(error),
            };
        }
    })
}

/// Returns whether a failed call on a non-blocking descriptor should be retried.
pub fn is_retryable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}

/// Accepts a connection as a non-blocking socket. Returns `None` if none is pending.
pub fn accept(listener: &TcpListener) -> io::Result<Option<TcpStream>> {
    match rustix::net::accept_with(listener, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC) {
        Ok(socket) => Ok(Some(socket.into())),
        Err(error) => {
            let error = error.into();
            if is_retryable(&error) {
                Ok(None)
            } else {
                Err(error)
            }
        }
    }
}

/// Accepts one connection, blocking.
fn accept_one(listener: &TcpListener) -> io::Result<TcpStream> {
    let bound = Timespec {
        tv_sec: IDLE_SECONDS as i64,
        tv_nsec: 0,
    };
    if poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&bound))? == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let (stream, _) = listener.accept()?;
    stream.set_read_timeout(Some(IDLE))?;
    stream.set_write_timeout(Some(IDLE))?;
    Ok(stream)
}

/// Accepts one connection, waits for a one-byte request, and sends `bytes` bytes using `write`.
pub fn send(listener: &TcpListener, bytes: u64) -> io::Result<()> {
    let mut stream = accept_one(listener)?;
    stream.read_exact(&mut [0])?;
    let block = vec![42; BLOCK_BYTES];
    let mut left = bytes;
    while left > 0 {
        let length = left.min(BLOCK_BYTES as u64) as usize;
        left -= rustix::io::write(&stream, &block[..length])? as u64;
    }
    Ok(())
}

/// Accepts one connection, reads `bytes` bytes using `read`, and sends a one-byte acknowledgement.
pub fn receive(listener: &TcpListener, bytes: u64) -> io::Result<()> {
    let mut stream = accept_one(listener)?;
    let mut block = vec![0; BLOCK_BYTES];
    let mut left = bytes;
    while left > 0 {
        match rustix::io::read(&stream, &mut block[..])? as u64 {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => left = left.saturating_sub(length),
        }
    }
    stream.write_all(&[1])
}

/// Accepts one connection and echoes it until end of stream.
pub fn echo(listener: &TcpListener) -> io::Result<()> {
    let mut stream = accept_one(listener)?;
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        match stream.read(&mut block)? {
            0 => return Ok(()),
            length => stream.write_all(&block[..length])?,
        }
    }
}
