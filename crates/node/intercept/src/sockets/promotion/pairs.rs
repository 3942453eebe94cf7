//! Captures the state of UNIX socket pairs, without consuming their queued data.
//!
//! Messages are peeked in sequence with `SO_PEEK_OFF`. This can miss a message, because the kernel skips an
//! empty one that has been peeked before. A capture therefore fails unless the peeked messages account for
//! all of the queue's buffer usage.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_guests::sys::pairs;
use afield_link::promotion::{CONTENTS_BYTES_MAX, Pair, PairEnd};
use afield_linux::Errno;
use afield_linux::socket_options::{self, OPTIONS};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::Refusal;
use super::peers::{SockDiag, SocketInfo};

/// Returns the inodes of the pair that `socket` belongs to, with 0 for a closed end. Both ends yield the same
/// result.
pub(super) fn ends_of(peers: &SockDiag, socket: u64) -> Result<[u64; 2], Refusal> {
    let peer = peers.socket_info(socket)?.peer.ok_or(Refusal::Disconnected)?;
    Ok(match peer {
        0 => [socket, 0],
        _ => [socket.min(peer), socket.max(peer)],
    })
}

/// Captures a socket pair's type (`SOCK_*`) and the state of its ends. `files` has a descriptor for each end
/// that some guest holds.
pub(super) fn capture(
    peers: &SockDiag,
    sockets: [u64; 2],
    files: &[Option<OwnedFd>; 2],
) -> Result<(u8, Pair), Refusal> {
    let mut pair = Pair::default();
    let mut kind = 0;
    for end in 0..2 {
        let Some(file) = &files[end] else {
            continue;
        };
        let facts = peers.socket_info(sockets[end])?;
        let other = files[1 - end].as_ref();
        match (facts.peer, other) {
            (Some(peer), Some(_)) if peer == sockets[1 - end] => {}
            (Some(0), None) => {}
            // The peer exists but no guest holds it, so it is being closed.
            (Some(_), None) => return Err(Refusal::UnknownPeerHolder),
            _ => return Err(Refusal::Disconnected),
        }
        kind = facts.kind;
        pair[end] = capture_end(file.as_fd(), other.map(AsFd::as_fd), facts)?;
    }
    let waiting = pair.iter().flat_map(|end| &end.unread);
    // Each message is encoded with its length.
    if waiting.map(|piece| piece.len() + size_of::<u64>()).sum::<usize>() > CONTENTS_BYTES_MAX {
        return Err(Refusal::TooLarge);
    }
    Ok((kind, pair))
}

fn capture_end(
    socket: BorrowedFd<'_>,
    other: Option<BorrowedFd<'_>>,
    facts: SocketInfo,
) -> Result<PairEnd, Refusal> {
    let is_stream = i32::from(facts.kind) == libc::SOCK_STREAM;
    let state = state(socket)?;
    if state.contains(PollFlags::PRI) {
        return Err(Refusal::Urgent);
    }
    // Peeking at messages would consume the guest's pending error. Only a stream returns queued data first.
    let broken = state.contains(PollFlags::ERR);
    if broken && (other.is_some() || !is_stream) {
        return Err(Refusal::Disconnected);
    }
    if socket_options::may_have_filter(socket) || has_name(socket) {
        return Err(Refusal::Bound);
    }
    let scale = ReferencePair::new(facts.kind)?;
    let options = scale.differences(socket);
    let waiting = if is_stream {
        of_stream(socket)?
    } else {
        of_messages(socket, other, &scale)?
    };
    Ok(PairEnd {
        unread: waiting,
        shut: facts.shut,
        broken,
        options,
    })
}

fn state(socket: BorrowedFd<'_>) -> Result<PollFlags, Refusal> {
    let mut polled = [PollFd::from_borrowed_fd(socket, PollFlags::PRI)];
    rustix::event::poll(&mut polled, Some(&Timespec::default())).map_err(refused)?;
    Ok(polled[0].revents())
}

/// Returns whether a socket is bound. With `SO_PASSCRED`, sending binds it automatically.
fn has_name(socket: BorrowedFd<'_>) -> bool {
    let name = rustix::net::getsockname(socket);
    name.is_ok_and(|name| name.addr_len() as usize > size_of::<libc::sa_family_t>())
}

fn refused(errno: rustix::io::Errno) -> Refusal {
    Refusal::Failed(Errno::from(errno))
}

fn failed(error: std::io::Error) -> Refusal {
    Refusal::Failed(Errno::from(&error))
}

/// Guard that changes a socket option and restores it on drop. The socket must not be in use meanwhile.
struct OptionGuard<'a> {
    socket: BorrowedFd<'a>,
    name: i32,
    former: Vec<u8>,
}

impl<'a> OptionGuard<'a> {
    fn new(socket: BorrowedFd<'a>, name: i32, value: i32) -> Result<Self, Refusal> {
        let former = socket_options::get(socket, name).map_err(failed)?;
        socket_options::set(socket, name, &value.to_ne_bytes()).map_err(failed)?;
        Ok(Self { socket, name, former })
    }
}

impl Drop for OptionGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = socket_options::set(self.socket, self.name, &self.former) {
            tracing::warn!("an option of a socket: {error}");
        }
    }
}

/// Peeks at all data queued on a stream socket, as a single chunk.
fn of_stream(socket: BorrowedFd<'_>) -> Result<Vec<Vec<u8>>, Refusal> {
    let total = rustix::io::ioctl_fionread(socket).map_err(refused)? as usize;
    if total == 0 {
        return Ok(Vec::new());
    }
    if total > CONTENTS_BYTES_MAX {
        return Err(Refusal::TooLarge);
    }
    let _whole = OptionGuard::new(socket, libc::SO_PEEK_OFF, -1)?;
    let _telling = OptionGuard::new(socket, libc::SO_PASSCRED, 1)?;
    let mut bytes = vec![0; total + 1];
    let seen = pairs::peek(socket, &mut bytes).map_err(failed)?;
    match seen {
        Some(seen) if seen.sender.is_some() => Err(Refusal::Credentials),
        Some(seen) if seen.count == total => {
            bytes.truncate(total);
            Ok(vec![bytes])
        }
        // A short peek stopped where another sender's data begins.
        _ => Err(Refusal::Credentials),
    }
}

/// Peeks at the messages queued on `socket`, whose peer is `other`.
fn of_messages(
    socket: BorrowedFd<'_>,
    other: Option<BorrowedFd<'_>>,
    scale: &ReferencePair,
) -> Result<Vec<Vec<u8>>, Refusal> {
    let _telling = OptionGuard::new(socket, libc::SO_PASSCRED, 1)?;
    let Some(other) = other else {
        let _first = OptionGuard::new(socket, libc::SO_PEEK_OFF, -1)?;
        return match pairs::peek(socket, &mut [0]).map_err(failed)? {
            // Only the peer, which is closed, could report the queue's size.
            Some(_) => Err(Refusal::HiddenMessages),
            None => Ok(Vec::new()),
        };
    };
    let weight = pairs::send_queue_bytes(other).map_err(failed)?;
    let mut messages = Vec::new();
    let mut weight_seen = 0;
    let _one_after_the_other = OptionGuard::new(socket, libc::SO_PEEK_OFF, 0)?;
    scale.allow(other)?;
    let mut buffer = vec![0; weight];
    while weight_seen < weight {
        let Some(seen) = pairs::peek(socket, &mut buffer).map_err(failed)? else {
            return Err(Refusal::HiddenMessages);
        };
        if seen.sender.is_some() {
            return Err(Refusal::Credentials);
        }
        if seen.is_truncated {
            return Err(Refusal::HiddenMessages);
        }
        let message = buffer[..seen.count].to_vec();
        weight_seen += scale.charge_for(&message)?;
        messages.push(message);
    }
    if weight_seen != weight {
        return Err(Refusal::HiddenMessages);
    }
    Ok(messages)
}

/// A scratch socket pair for comparison with a guest's sockets. It shows the default socket options, and how
/// much buffer space the kernel charges for a message.
struct ReferencePair([OwnedFd; 2]);

impl ReferencePair {
    fn new(kind: u8) -> Result<Self, Refusal> {
        let kind = SocketType::from_raw(kind.into());
        let pair = rustix::net::socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None);
        pair.map(|(one, other)| Self([one, other])).map_err(refused)
    }

    /// Returns the options of `socket` that differ from the defaults.
    fn differences(&self, socket: BorrowedFd<'_>) -> Vec<(i32, Vec<u8>)> {
        let value = |name| {
            let value = socket_options::get(socket, name).ok()?;
            let new = socket_options::get(self.0[0].as_fd(), name).ok()?;
            (value != new).then_some((name, value))
        };
        OPTIONS.into_iter().filter_map(value).collect()
    }

    /// Gives this scratch socket pair the `SO_SNDBUF` of `sender`, so that it accepts any message that
    /// `sender` can send.
    fn allow(&self, sender: BorrowedFd<'_>) -> Result<(), Refusal> {
        let size = socket_options::get(sender, libc::SO_SNDBUF).map_err(failed)?;
        socket_options::set(self.0[0].as_fd(), libc::SO_SNDBUF, &size).map_err(failed)
    }

    /// Returns the buffer space that the kernel charges for a queued message.
    fn charge_for(&self, message: &[u8]) -> Result<usize, Refusal> {
        let [from, to] = &self.0;
        rustix::net::send(from, message, SendFlags::DONTWAIT).map_err(refused)?;
        let weight = pairs::send_queue_bytes(from.as_fd()).map_err(failed)?;
        rustix::net::recv(to, &mut [0u8; 1][..], RecvFlags::DONTWAIT).map_err(refused)?;
        Ok(weight)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixDatagram, UnixStream};

    use super::*;
    use crate::sockets::STARTING;

    fn look_both(one: &impl AsFd, other: &impl AsFd) -> Result<(u8, Pair), Refusal> {
        let peers = SockDiag::here();
        let inode = |socket: BorrowedFd<'_>| rustix::fs::fstat(socket).unwrap().st_ino;
        let files = [one.as_fd(), other.as_fd()];
        let copies = files.map(|file| file.try_clone_to_owned().ok());
        assert_eq!(ends_of(&peers, inode(files[0])), ends_of(&peers, inode(files[1])));
        capture(&peers, files.map(inode), &copies)
    }

    fn look_alone(one: &impl AsFd) -> Result<PairEnd, Refusal> {
        let socket = rustix::fs::fstat(one).unwrap().st_ino;
        let copy = one.as_fd().try_clone_to_owned().ok();
        assert_eq!(ends_of(&SockDiag::here(), socket), Ok([socket, 0]));
        capture(&SockDiag::here(), [socket, 0], &[copy, None]).map(|(_, [end, _])| end)
    }

    #[test]
    fn peeking_preserves_stream_contents() {
        let (one, other) = UnixStream::pair().unwrap();
        for _ in 0..100 {
            rustix::io::write(&one, b"some ").unwrap();
        }
        rustix::io::write(&other, b"back").unwrap();
        other.shutdown(std::net::Shutdown::Write).unwrap();
        socket_options::set(other.as_fd(), libc::SO_PEEK_OFF, &3i32.to_ne_bytes()).unwrap();
        for _ in 0..2 {
            let (kind, [first, second]) = look_both(&one, &other).unwrap();
            assert_eq!(i32::from(kind), libc::SOCK_STREAM);
            assert_eq!(second.unread, [b"some ".repeat(100)]);
            assert_eq!(
                (first.unread, first.shut, second.shut),
                (vec![b"back".to_vec()], 1, 2)
            );
            assert_eq!(first.options, []);
            assert_eq!(second.options, [(libc::SO_PEEK_OFF, 3i32.to_ne_bytes().to_vec())]);
        }
        let mut seen = vec![0; 5000];
        assert_eq!(rustix::io::read(&other, &mut seen[..]).unwrap(), 500);
    }

    #[test]
    fn message_boundaries_are_preserved() {
        let _starting = STARTING.lock();
        let (one, other) = UnixDatagram::pair().unwrap();
        let large = vec![7; 100_000];
        let messages = [&b"one"[..], b"", b"", &large, b"x"];
        for message in messages {
            one.send(message).unwrap();
        }
        let (_, [first, second]) = look_both(&one, &other).unwrap();
        assert!(first.unread.is_empty());
        assert_eq!(second.unread, messages);
        // The kernel skips empty messages once they have been peeked.
        assert_eq!(look_both(&one, &other), Err(Refusal::HiddenMessages));
        let mut seen = vec![0; 200_000];
        for message in messages {
            assert_eq!(other.recv(&mut seen).unwrap(), message.len());
        }
        assert_eq!(look_both(&one, &other).unwrap().1, Pair::default());
        one.send(b"last").unwrap();
        drop(one);
        assert_eq!(look_alone(&other), Err(Refusal::HiddenMessages));
        other.recv(&mut seen).unwrap();
        assert_eq!(look_alone(&other), Ok(PairEnd::default()));
    }

    #[test]
    fn closed_peer_is_detected() {
        let _starting = STARTING.lock();
        let (one, other) = UnixStream::pair().unwrap();
        rustix::io::write(&one, b"last").unwrap();
        drop(one);
        let end = look_alone(&other).unwrap();
        assert_eq!(
            (end.unread, end.shut, end.broken),
            (vec![b"last".to_vec()], 3, false)
        );
        let (one, other) = UnixStream::pair().unwrap();
        rustix::io::write(&other, b"unread").unwrap();
        drop(one);
        assert!(look_alone(&other).unwrap().broken);
        let (one, other) = ReferencePair::new(libc::SOCK_SEQPACKET as u8).unwrap().0.into();
        rustix::io::write(&other, b"unread").unwrap();
        drop(one);
        assert_eq!(look_alone(&other), Err(Refusal::Disconnected));
        // The pending error was not consumed.
        assert_eq!(
            rustix::io::read(&other, &mut [0u8; 1][..]),
            Err(rustix::io::Errno::CONNRESET)
        );
        assert_eq!(look_alone(&other).unwrap().shut, 3);
    }

    #[test]
    fn unreproducible_state_is_refused() {
        let (one, other) = UnixStream::pair().unwrap();
        rustix::net::sockopt::set_socket_passcred(&one, true).unwrap();
        assert!(look_both(&one, &other).is_ok());
        rustix::io::write(&other, b"by somebody").unwrap();
        assert_eq!(look_both(&one, &other), Err(Refusal::Credentials));
        let (one, other) = UnixStream::pair().unwrap();
        let expected = match rustix::net::send(&one, b"urgent", SendFlags::OOB) {
            // The kernel is built without `CONFIG_AF_UNIX_OOB`.
            Err(rustix::io::Errno::OPNOTSUPP) => None,
            sent => sent.map(|_| Some(Refusal::Urgent)).unwrap(),
        };
        assert_eq!(look_both(&one, &other).err(), expected);
    }
}
