//! Tunnels a local socket's packets over a stream to another machine, such as between a lock holder and the
//! lock server.
//!
//! Each packet is prefixed with its length (four bytes, little-endian). A zero length is a ping, which both
//! ends send when idle; a connection that stays silent for too long is dropped. So both ends detect a
//! failure. The lock holder has the shorter timeout and detects it first.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags, Shutdown};

use crate::byte_stream::ByteStream;

/// Maximum size in bytes of a packet tunnelled from a local socket to another machine.
pub const PACKET_BYTES_MAX: usize = 1 << 20;

/// Idle time after which a packet tunnel sends a keepalive.
const PING_PERIOD: Duration = Duration::from_secs(1);

/// Time without input after which a lock holder drops its connection to the lock server.
pub const HOLDER_SILENCE_MAX: Duration = Duration::from_secs(4);

/// Time without input after which the lock server disconnects a lock holder. It is longer than the holder's
/// own timeout, so that the holder can stop its work before another client gets the lock.
pub const AUTHORITY_SILENCE_MAX: Duration = Duration::from_secs(12);

/// Forwards packets in both directions between the local `socket` and the network connection `stream`. When
/// one closes, so does the other.
///
/// If forwarding fails, `socket` closes at once, but `stream` stays open until a lock server would have timed
/// out (or the calling process exits). A lock server releases a lock as soon as the holder's connection
/// closes, and the holder first needs time to stop using the lock.
pub fn carry(stream: &Arc<dyn ByteStream>, socket: OwnedFd, silence_max: Duration) -> io::Result<()> {
    let (socket, is_lost) = (Arc::new(socket), Arc::new(AtomicBool::new(false)));
    let (sending, from, lost) = (Arc::clone(stream), Arc::clone(&socket), Arc::clone(&is_lost));
    let sender = std::thread::Builder::new().spawn(move || {
        if send_packets(&*sending, &from, silence_max).is_err() {
            lost.store(true, Ordering::Relaxed);
            let _ = rustix::net::shutdown(&from, Shutdown::Both);
        } else if !lost.load(Ordering::Relaxed) {
            sending.shutdown();
        }
    })?;
    let received = receive_packets(&**stream, &socket, silence_max);
    is_lost.fetch_or(received.is_err(), Ordering::Relaxed);
    let _ = rustix::net::shutdown(&socket, Shutdown::Both);
    let _ = sender.join();
    let rest = AUTHORITY_SILENCE_MAX.saturating_sub(silence_max);
    if is_lost.load(Ordering::Relaxed) && !rest.is_zero() {
        let stream = Arc::clone(stream);
        std::thread::Builder::new().spawn(move || {
            std::thread::sleep(rest);
            stream.shutdown();
        })?;
    } else {
        stream.shutdown();
    }
    received
}

/// Forwards packets from the local `socket` to the remote `stream` until the socket is closed. Sends
/// keepalives while idle.
fn send_packets(stream: &dyn ByteStream, socket: &OwnedFd, silence_max: Duration) -> io::Result<()> {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        if !wait(socket, PollFlags::IN, PING_PERIOD)? {
            send_all(stream, &[0; 4], silence_max)?;
            continue;
        }
        let received = retry_on_intr(|| rustix::net::recv(socket, &mut buffer[..], RecvFlags::empty()));
        match received {
            Ok((0, _)) | Err(Errno::CONNRESET) => return Ok(()),
            Ok((count, _)) => {
                send_all(stream, &(count as u32).to_le_bytes(), silence_max)?;
                send_all(stream, &buffer[..count], silence_max)?;
            }
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Sends all of `bytes`. Fails if the peer accepts nothing for `silence_max`.
pub fn send_all(stream: &dyn ByteStream, mut bytes: &[u8], silence_max: Duration) -> io::Result<()> {
    let mut until = Instant::now() + silence_max;
    loop {
        let sent = match bytes.is_empty() {
            false => stream.write(&[IoSlice::new(bytes)]),
            true if stream.flush()? => return Ok(()),
            true => Err(io::ErrorKind::WouldBlock.into()),
        };
        match sent {
            Ok(count) => {
                bytes = &bytes[count..];
                until = Instant::now() + silence_max;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let left = until.saturating_duration_since(Instant::now());
                if !wait(&stream.socket(), PollFlags::OUT, left)? {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
            Err(error) => return Err(error),
        }
    }
}

/// Discards input until the peer hangs up, for at most `time_max`.
pub fn await_end(stream: &dyn ByteStream, time_max: Duration) -> io::Result<()> {
    let until = Instant::now() + time_max;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() || !wait(&stream.socket(), PollFlags::IN, left)? {
            return Ok(());
        }
        match stream.read(&mut [0; 4096], false) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    }
}

/// Forwards packets from the remote `stream` to the local `socket`, until end of stream or until nothing
/// arrives for `silence_max`.
fn receive_packets(stream: &dyn ByteStream, socket: &OwnedFd, silence_max: Duration) -> io::Result<()> {
    let mut packet = Vec::new();
    loop {
        let mut head = [0; 4];
        if !receive_all(stream, &mut head, silence_max)? {
            return Ok(());
        }
        let length = u32::from_le_bytes(head) as usize;
        if length > PACKET_BYTES_MAX {
            return Err(io::Error::other("a packet exceeds the maximum length"));
        }
        if length == 0 {
            continue;
        }
        packet.resize(length, 0);
        if !receive_all(stream, &mut packet, silence_max)? {
            return Ok(());
        }
        match retry_on_intr(|| rustix::net::send(socket, &packet, SendFlags::NOSIGNAL)) {
            Ok(_) => {}
            Err(Errno::PIPE | Errno::CONNRESET) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Fills `buffer`. Returns false at end of stream.
pub(crate) fn receive_all(
    stream: &dyn ByteStream,
    mut buffer: &mut [u8],
    silence_max: Duration,
) -> io::Result<bool> {
    while !buffer.is_empty() {
        match stream.read(buffer, false) {
            Ok(0) => return Ok(false),
            Ok(count) => buffer = &mut buffer[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if !wait(&stream.socket(), PollFlags::IN, silence_max)? {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Polls a descriptor. Returns false on timeout.
fn wait(descriptor: &impl AsFd, flags: PollFlags, time_max: Duration) -> io::Result<bool> {
    let limit = Timespec {
        tv_sec: time_max.as_secs() as i64,
        tv_nsec: i64::from(time_max.subsec_nanos()),
    };
    let mut polls = [PollFd::new(descriptor, flags)];
    Ok(retry_on_intr(|| poll(&mut polls, Some(&limit)))? > 0)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;
    use crate::byte_stream::PlainStream;

    fn pair() -> (OwnedFd, OwnedFd) {
        socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )
        .unwrap()
    }

    #[test]
    fn packets_keep_boundaries_and_silence_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let far = listener.accept().unwrap().0;
        let ((one, ours), (other, theirs)) = (pair(), pair());
        let second = Duration::from_secs(1);
        let carriers = [(near, ours), (far, theirs)].map(|(socket, local)| {
            let stream: Arc<dyn ByteStream> = Arc::new(PlainStream::new(socket).unwrap());
            std::thread::spawn(move || carry(&stream, local, 3 * second))
        });
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        for length in [1, 64, 100_000] {
            rustix::net::send(&one, &vec![7; length], SendFlags::empty()).unwrap();
            let (count, _) = rustix::net::recv(&other, &mut buffer[..], RecvFlags::empty()).unwrap();
            assert_eq!(count, length);
        }
        drop(one);
        assert_eq!(
            rustix::net::recv(&other, &mut buffer[..], RecvFlags::empty())
                .unwrap()
                .0,
            0
        );
        for carrier in carriers {
            carrier.join().unwrap().unwrap();
        }

        // A peer that neither sends nor hangs up.
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _silent = listener.accept().unwrap().0;
        let stream: Arc<dyn ByteStream> = Arc::new(PlainStream::new(near).unwrap());
        let (_one, ours) = pair();
        let error = carry(&stream, ours, second / 10).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
