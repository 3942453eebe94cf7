//! The TLS byte stream that carries a link between machines.

use std::io::{self, BufRead, BufReader, IoSlice, Read, Write};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use afield_rpc::stages::{Stage, mark};
use afield_sync::{Mutex, rank};
use rustls::Connection;

use super::SecureError;
use super::handshake::Secured;
use crate::byte_stream::{ByteStream, PlainStream};

/// Maximum number of plaintext bytes that one write to the TLS stream accepts.
const SEND_BYTES_MAX: usize = 256 << 10;

/// Size of the buffer for incoming TLS ciphertext. Without the buffer, rustls makes a system call for every 4
/// KiB.
///
/// The buffer must be small enough for one read of the TLS stream to drain it. After that read, the caller
/// polls the socket and would not notice buffered data.
const RECEIVE_BYTES: usize = 128 << 10;

/// An authenticated and encrypted stream.
///
/// No thread waits for the network while it holds `tls`, so a blocked
/// reader does not delay writers.
#[derive(Debug)]
pub struct SecureStream {
    socket: Arc<PlainStream>,
    input: Mutex<BufReader<Source>, rank::TlsInput>,
    tls: Mutex<Connection>,
}

/// Adapts the socket to [`Read`].
#[derive(Debug)]
struct Source {
    socket: Arc<PlainStream>,
    blocking: bool,
}

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket
            .read(buffer, self.blocking)
            .inspect(|_| mark(Stage::Arrived))
    }
}

/// Adapts the socket to a non-blocking [`Write`].
struct Sink<'a>(&'a PlainStream);

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.write(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SecureStream {
    /// Wraps a connection whose TLS handshake is complete.
    pub fn new(mut secured: Secured) -> io::Result<Self> {
        secured.tls.set_buffer_limit(Some(SEND_BYTES_MAX));
        let socket = Arc::new(PlainStream::new(secured.socket)?);
        let source = Source {
            socket: Arc::clone(&socket),
            blocking: false,
        };
        Ok(Self {
            socket,
            input: Mutex::new(BufReader::with_capacity(RECEIVE_BYTES, source)),
            tls: Mutex::new(secured.tls),
        })
    }

    /// Writes pending TLS records to the socket until a write would block. Returns true if all records were
    /// written.
    fn send_pending(&self, tls: &mut Connection) -> io::Result<bool> {
        while tls.wants_write() {
            match tls.write_tls(&mut Sink(&self.socket)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                result => result?,
            };
        }
        Ok(true)
    }
}

impl ByteStream for SecureStream {
    fn read(&self, buffer: &mut [u8], wait: bool) -> io::Result<usize> {
        let mut input = self.input.lock();
        input.get_mut().blocking = wait;
        let mut filled = 0;
        while filled < buffer.len() {
            let mut tls = self.tls.lock();
            match tls.reader().read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if !input.buffer().is_empty() => {
                    tls.read_tls(&mut *input)?;
                    tls.process_new_packets().map_err(|error| {
                        io::Error::new(io::ErrorKind::InvalidData, SecureError::Tls(error))
                    })?;
                }
                Err(_) => {
                    drop(tls);
                    // The end needs no `close_notify`: frames carry their lengths, so a truncated stream
                    // is no worse than a lost connection.
                    if filled > 0 || input.fill_buf()?.is_empty() {
                        break;
                    }
                }
            }
        }
        mark(Stage::Decrypted);
        Ok(filled)
    }

    fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut tls = self.tls.lock();
        if !self.send_pending(&mut tls)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let taken = match tls.writer().write_vectored(slices)? {
            // The key had reached its usage limit, and rustls has replaced it.
            0 => tls.writer().write_vectored(slices)?,
            taken => taken,
        };
        mark(Stage::Encrypted);
        self.send_pending(&mut tls)?;
        Ok(taken)
    }

    fn flush(&self) -> io::Result<bool> {
        self.send_pending(&mut self.tls.lock())
    }

    fn has_buffered(&self) -> bool {
        // The thread that is reading takes the buffered data.
        let Some(input) = self.input.try_lock() else {
            return false;
        };
        !input.buffer().is_empty() || !self.tls.lock().wants_read()
    }

    fn socket(&self) -> BorrowedFd<'_> {
        self.socket.socket()
    }

    fn shutdown(&self) {
        self.socket.shutdown();
    }
}

impl From<SecureError> for io::Error {
    fn from(error: SecureError) -> Self {
        match error {
            SecureError::Io(error) => error,
            SecureError::Timeout => Self::new(io::ErrorKind::TimedOut, error.to_string()),
            error => Self::other(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::super::{Identity, accept, connect};
    use super::*;

    #[test]
    fn full_duplex_bulk_transfer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let far = listener.accept().unwrap().0;
        let (home, node) = (Identity::ephemeral().unwrap(), Identity::ephemeral().unwrap());
        let deadline = Instant::now() + Duration::from_secs(10);
        let serving = std::thread::spawn(move || accept(far, &node, deadline).unwrap());
        let near = connect(near, &home, None, deadline).unwrap();
        let ends = [near, serving.join().unwrap()].map(|end| Arc::new(SecureStream::new(end).unwrap()));
        assert_eq!(
            ends[0].read(&mut [0; 8], false).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        const TOTAL: usize = 3 << 20;
        let mut threads = Vec::new();
        for (writing, reading) in [(0, 1), (1, 0)] {
            let (writer, reader) = (Arc::clone(&ends[writing]), Arc::clone(&ends[reading]));
            threads.push(std::thread::spawn(move || {
                let piece: Vec<u8> = (0..100_000_u32).map(|number| (number % 253) as u8).collect();
                let mut sent = 0;
                while sent < TOTAL {
                    let from = sent % piece.len();
                    let end = piece.len().min(from + TOTAL - sent);
                    let (left, right) = piece[from..end].split_at((end - from) / 2);
                    match writer.write(&[IoSlice::new(left), IoSlice::new(right)]) {
                        Ok(count) => sent += count,
                        Err(error) => {
                            assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                            std::thread::yield_now();
                        }
                    }
                }
                while !writer.flush().unwrap() {
                    std::thread::yield_now();
                }
            }));
            threads.push(std::thread::spawn(move || {
                let (mut buffer, mut got) = (vec![0; 30_000], 0);
                while got < TOTAL {
                    let count = reader.read(&mut buffer, true).unwrap();
                    assert!(count > 0);
                    for (place, byte) in buffer[..count].iter().enumerate() {
                        assert_eq!(usize::from(*byte), (got + place) % 100_000 % 253);
                    }
                    got += count;
                }
            }));
        }
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        ends[0].shutdown();
        assert_eq!(ends[1].read(&mut [0; 8], true).unwrap(), 0);
    }
}
