//! Runs the handshake between home and a node on a new connection, with a deadline.

use std::io::{self, IoSlice};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::byte_stream::ByteStream;
use crate::resume::ProtocolError;
use crate::resume::handshake::{Handshake, Outcome};

/// Error from the handshake between home and a node.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The connection failed or timed out.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer sent an invalid handshake message or failed to authenticate.
    #[error("{0}")]
    Protocol(#[from] ProtocolError),
}

/// Runs the handshake between home and a node on `stream`. `received` returns the number of frame fragments
/// that this end has received so far.
pub fn run_handshake(
    stream: &dyn ByteStream,
    mut greeting: Handshake,
    deadline: Instant,
    mut received: impl FnMut() -> u64,
) -> Result<Outcome, HandshakeError> {
    write_all(stream, &greeting.begin(), deadline)?;
    loop {
        let mut message = vec![0; greeting.next_message_bytes()];
        read_exact(stream, &mut message, deadline)?;
        let step = greeting.handle_message(&message, received())?;
        write_all(stream, &step.output, deadline)?;
        if let Some(outcome) = step.outcome {
            return Ok(outcome);
        }
    }
}

fn write_all(stream: &dyn ByteStream, mut bytes: &[u8], deadline: Instant) -> io::Result<()> {
    while !bytes.is_empty() {
        match stream.write(&[IoSlice::new(bytes)]) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                wait(stream, PollFlags::OUT, deadline)?;
                stream.flush()?;
            }
            Err(error) => return Err(error),
        }
    }
    while !stream.flush()? {
        wait(stream, PollFlags::OUT, deadline)?;
    }
    Ok(())
}

fn read_exact(stream: &dyn ByteStream, mut bytes: &mut [u8], deadline: Instant) -> io::Result<()> {
    while !bytes.is_empty() {
        match stream.read(bytes, false) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => bytes = &mut bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                wait(stream, PollFlags::IN, deadline)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn wait(stream: &dyn ByteStream, what: PollFlags, deadline: Instant) -> io::Result<()> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut polls = [PollFd::from_borrowed_fd(stream.socket(), what)];
    rustix::io::retry_on_intr(|| poll(&mut polls, Some(&timespec(left))))?;
    Ok(())
}

/// Converts a `Duration` to the kernel's `Timespec`.
pub fn timespec(span: Duration) -> Timespec {
    Timespec {
        tv_sec: span.as_secs() as i64,
        tv_nsec: i64::from(span.subsec_nanos()),
    }
}
