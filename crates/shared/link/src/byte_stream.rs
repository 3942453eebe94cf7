//! The connected byte stream that carries a link between machines.
//!
//! Several threads read and write the stream. Only [`ByteStream::read`] with `wait` may block; it returns
//! when the stream is [shut down](ByteStream::shutdown).

use std::fmt;
use std::io::{self, IoSlice};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Instant;

use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, sendmsg};

/// A connected byte stream: plain or encrypted TCP.
///
/// Reading and writing are independent: one thread may read while another writes.
pub trait ByteStream: fmt::Debug + Send + Sync {
    /// Reads up to `buffer.len()` bytes; returns 0 at end of stream. If no data is available, blocks if
    /// `wait` is set and otherwise fails with `WouldBlock`.
    fn read(&self, buffer: &mut [u8], wait: bool) -> io::Result<usize>;

    /// Writes from `slices` without blocking and returns the number of bytes accepted, at least one. Fails
    /// with `WouldBlock` if the send buffer is full.
    fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Sends, without blocking, the TLS records that [`write`](Self::write) had to buffer because the socket
    /// was full. Returns true if nothing remains buffered.
    fn flush(&self) -> io::Result<bool> {
        Ok(true)
    }

    /// Returns true if input is buffered in user space, where polling [`socket`](Self::socket) does not
    /// detect it.
    fn has_buffered(&self) -> bool {
        false
    }

    /// Returns the underlying socket, for polling.
    fn socket(&self) -> BorrowedFd<'_>;

    /// Shuts the stream down in both directions, immediately and permanently. Wakes any thread blocked in
    /// [`read`](Self::read).
    fn shutdown(&self);
}

/// Callback that turns a connected, blocking socket into a TLS or plain TCP stream. It must finish by the
/// given deadline.
///
/// It is called after the [preamble](crate::preamble) exchange, for home's first connection to a node and for
/// every reconnection.
pub type StreamWrapper = Arc<dyn Fn(TcpStream, Instant) -> io::Result<Arc<dyn ByteStream>> + Send + Sync>;

/// An unencrypted TCP stream.
#[derive(Debug)]
pub struct PlainStream {
    socket: TcpStream,
}

impl PlainStream {
    /// Wraps a connected, blocking socket.
    pub fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        Ok(Self { socket })
    }
}

impl ByteStream for PlainStream {
    fn read(&self, buffer: &mut [u8], wait: bool) -> io::Result<usize> {
        let flags = match wait {
            true => RecvFlags::empty(),
            false => RecvFlags::DONTWAIT,
        };
        let (count, _) = rustix::io::retry_on_intr(|| recv(&self.socket, &mut *buffer, flags))?;
        Ok(count)
    }

    fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        Ok(rustix::io::retry_on_intr(|| {
            sendmsg(&self.socket, slices, &mut SendAncillaryBuffer::default(), flags)
        })?)
    }

    fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    fn shutdown(&self) {
        // The socket may already be closed; no error is actionable.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Returns a [`StreamWrapper`] callback that uses unencrypted TCP.
pub fn plain() -> StreamWrapper {
    Arc::new(|socket, _| Ok(Arc::new(PlainStream::new(socket)?)))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_blocking_reads_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let left = PlainStream::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap()).unwrap();
        let right = Arc::new(PlainStream::new(listener.accept().unwrap().0).unwrap());
        let mut buffer = [0; 16];
        let nothing = left.read(&mut buffer, false).unwrap_err();
        assert_eq!(nothing.kind(), io::ErrorKind::WouldBlock);
        let reading = Arc::clone(&right);
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 16];
            let got = reading.read(&mut buffer, true).unwrap();
            (buffer[..got].to_vec(), reading.read(&mut buffer, true).unwrap())
        });
        assert_eq!(
            left.write(&[IoSlice::new(b"he"), IoSlice::new(b"llo")]).unwrap(),
            5
        );
        // A peer that does not read.
        let much = vec![0; 1 << 20];
        loop {
            match right.write(&[IoSlice::new(&much)]) {
                Ok(_) => {}
                Err(error) => {
                    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                    break;
                }
            }
        }
        right.shutdown();
        let (heard, end) = reader.join().unwrap();
        assert!(heard.starts_with(b"h"));
        assert!(end == 0 || heard.len() < 5);
    }
}
