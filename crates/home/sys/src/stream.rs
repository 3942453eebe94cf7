//! Non-blocking inspection, reading and writing of TCP and Unix connections on behalf of a guest.

use std::os::fd::{AsRawFd, BorrowedFd};

use afield_link::wire::reply_flags;
use afield_linux::Errno;
use afield_linux::arch::{PAGE_BYTES_MIN, page_bytes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{self, AddressFamily, RecvFlags, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes;

use crate::stream;

/// The socket option that reports a socket's buffer sizes and memory usage. This and the following constants
/// come from `include/uapi/asm-generic/socket.h` and `linux/sock_diag.h`.
const SO_MEMINFO: i32 = 55;
const MEMINFO_COUNT: usize = 9;
const MEMINFO_RMEM_ALLOC: usize = 0;
const MEMINFO_RCVBUF: usize = 1;
const MEMINFO_WMEM_ALLOC: usize = 2;
const MEMINFO_SNDBUF: usize = 3;
const MEMINFO_WMEM_QUEUED: usize = 5;

fn outcome(count: isize) -> Result<usize, Errno> {
    usize::try_from(count).map_err(|_| Errno::last())
}

fn option<T: Copy>(socket: BorrowedFd<'_>, level: i32, name: i32, value: &mut T) -> Result<usize, Errno> {
    let mut length = size_of::<T>() as libc::socklen_t;
    // SAFETY: `value` is plain data of `length` bytes, and the kernel writes no more than that.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            name,
            std::ptr::from_mut(value).cast(),
            &raw mut length,
        )
    };
    outcome(result as isize).map(|_| length as usize)
}

/// Returns how much more send buffer a socket can use and still poll as writable. The result is in bytes.
pub fn send_capacity(socket: BorrowedFd<'_>) -> u64 {
    let mut info = [0u32; MEMINFO_COUNT];
    match option(socket, libc::SOL_SOCKET, SO_MEMINFO, &mut info) {
        // `sk_stream_is_writeable` requires a third of the buffer to be free.
        Ok(_) => (u64::from(info[MEMINFO_SNDBUF]) * 2 / 3).saturating_sub(info[MEMINFO_WMEM_QUEUED].into()),
        Err(_) => 0,
    }
}

/// Returns how many more bytes of its send buffer a UNIX socket can use without blocking, and how many of them must
/// be left for it to poll as writable.
pub fn unix_send_capacity(socket: BorrowedFd<'_>) -> (u64, u32) {
    let mut info = [0u32; MEMINFO_COUNT];
    if option(socket, libc::SOL_SOCKET, SO_MEMINFO, &mut info).is_err() {
        return (0, 0);
    }
    let size = info[MEMINFO_SNDBUF];
    // The kernel rounds the last page of a write up to a power of two. A write's cost allows only for a small page.
    let margin = if page_bytes() > PAGE_BYTES_MIN { 2 } else { 1 };
    (
        (size.saturating_sub(info[MEMINFO_WMEM_ALLOC]) / margin).into(),
        (size - size / 4) / margin,
    )
}

/// The device and inode number of a FIFO or socket.
pub type ChannelId = (u64, u64);

/// Returns the identity of a FIFO or socket.
pub fn channel_id(file: BorrowedFd<'_>) -> Option<ChannelId> {
    let status = rustix::fs::fstat(file).ok()?;
    Some((status.st_dev, status.st_ino))
}

/// The options with which a UNIX socket learns who has sent each message. The last is `SO_PASSPIDFD`.
pub const SENDER_OPTIONS: [i32; 3] = [libc::SO_PASSCRED, libc::SO_PASSSEC, 76];

/// Returns whether any of the [`SENDER_OPTIONS`] is set.
pub fn identifies_senders(socket: BorrowedFd<'_>) -> bool {
    SENDER_OPTIONS.into_iter().any(|name| {
        let mut value = 0i32;
        option(socket, libc::SOL_SOCKET, name, &mut value).is_ok() && value != 0
    })
}

/// Returns the inode number of a UNIX socket's peer; see sock_diag(7). It is 0 if the peer is closed or has
/// not been accepted.
pub fn unix_peer(inode: u64) -> Option<u64> {
    const REQUEST_BY_FAMILY: u32 = 20 | (libc::NLM_F_REQUEST as u32) << 16;
    const SHOW_PEER: u32 = 4;
    /// `struct nlattr` with length 8 and type `UNIX_DIAG_PEER`.
    const PEER_ATTRIBUTE: u32 = 8 | 2 << 16;
    let protocol = Some(net::netlink::SOCK_DIAG);
    let socket = net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        protocol,
    )
    .ok()?;

    let header = [40, REQUEST_BY_FAMILY, 0, 0];
    let request = [
        libc::AF_UNIX as u32,
        u32::MAX,
        inode.try_into().ok()?,
        SHOW_PEER,
        u32::MAX,
        u32::MAX,
    ];
    rustix::io::write(&socket, &[header.as_bytes(), request.as_bytes()].concat()).ok()?;

    let mut reply = [0u32; 10];
    net::recv(&socket, reply.as_mut_bytes(), RecvFlags::DONTWAIT).ok()?;
    let [.., attribute, peer] = reply;
    (attribute == PEER_ATTRIBUTE).then_some(peer.into())
}

/// Returns the number of received but unread bytes.
///
/// # Errors
/// Returns the errno of `FIONREAD`.
pub fn unread_bytes(socket: BorrowedFd<'_>) -> Result<usize, Errno> {
    let count = rustix::io::ioctl_fionread(socket)?;
    usize::try_from(count).map_err(|_| Errno::EIO)
}

/// Grows a socket's receive buffer to hold up to `most` bytes, if the buffer is more than half full. Received
/// data stays queued for longer when its reader is a guest on a distant node.
///
/// The kernel's autotuning misses this delay, because it measures the round trip to the socket's peer, not to
/// the guest.
pub fn grow(socket: BorrowedFd<'_>, most: usize) {
    let mut info = [0u32; MEMINFO_COUNT];
    if option(socket, libc::SOL_SOCKET, SO_MEMINFO, &mut info).is_err() {
        return;
    }
    let (taken, space) = (info[MEMINFO_RMEM_ALLOC], info[MEMINFO_RCVBUF]);
    if taken <= space / 2 || space as usize >= 2 * most {
        return;
    }
    // Raising `SO_RCVLOWAT` grows the buffer to twice that value, unless its size is locked. No reader sees
    // the brief change: guests go through the agent, and sockets shared with other processes are not read
    // ahead.
    for wanted in [(space as usize).min(most) as i32, 1] {
        // SAFETY: the call only reads `wanted`, whose size is given.
        let result = unsafe {
            libc::setsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_RCVLOWAT,
                std::ptr::from_ref(&wanted).cast(),
                size_of::<i32>() as libc::socklen_t,
            )
        };
        if result < 0 {
            return;
        }
    }
}

/// Returns true if a socket has no options that interfere with read-ahead or write-behind. Such options are
/// `TCP_ULP`, `SO_RCVLOWAT`, `TCP_NOTSENT_LOWAT` and `SO_PEEK_OFF`.
pub fn is_plain(socket: BorrowedFd<'_>) -> bool {
    let number = |level, name, default| {
        let mut value = 0i32;
        option(socket, level, name, &mut value).map_or(default, |_| value)
    };
    let mut protocol = [0u8; 16];
    let upper = option(socket, libc::SOL_TCP, libc::TCP_ULP, &mut protocol).unwrap_or(0);
    number(libc::SOL_SOCKET, libc::SO_RCVLOWAT, 1) <= 1
        // Our peeks would advance the guest's peek offset.
        && number(libc::SOL_SOCKET, libc::SO_PEEK_OFF, -1) < 0
        // The unset value is 0 or all ones.
        && matches!(number(libc::SOL_TCP, libc::TCP_NOTSENT_LOWAT, 0), 0 | -1)
        && (upper == 0 || protocol[0] == 0)
}

/// A snapshot of a connection, for detecting changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionSnapshot {
    received_bytes: u64,
    tcp_state: u8,
    /// The `poll` events that are ready.
    ready: u16,
}

/// Returns a connection's total bytes received and TCP state, together with the readiness bits `ready`.
pub fn snapshot(socket: BorrowedFd<'_>, ready: u16) -> ConnectionSnapshot {
    // For a Unix socket the kernel reports only the unread bytes.
    let (received, state) =
        progress(socket).unwrap_or_else(|_| (unread_bytes(socket).unwrap_or(0) as u64, 0));
    ConnectionSnapshot {
        received_bytes: received,
        tcp_state: state,
        ready,
    }
}

/// Returns the total bytes received on a TCP connection, and its state.
fn progress(socket: BorrowedFd<'_>) -> Result<(u64, u8), Errno> {
    /// Offsets of `tcpi_state` and `tcpi_bytes_received` in `struct tcp_info`.
    const STATE: usize = 0;
    const RECEIVED: usize = 128;
    let mut info = [0u8; RECEIVED + 8];
    // Older kernels return a shorter structure.
    option(socket, libc::SOL_TCP, libc::TCP_INFO, &mut info)?;
    let received = info[RECEIVED..].first_chunk().copied().unwrap_or_default();
    Ok((u64::from_ne_bytes(received), info[STATE]))
}

/// Returns the total bytes received on a TCP connection. A FIN counts as one byte.
///
/// # Errors
/// Returns the errno of `getsockopt`.
pub fn received(socket: BorrowedFd<'_>) -> Result<u64, Errno> {
    progress(socket).map(|(received, _)| received)
}

/// The total bytes that have been written to and read from a connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Positions {
    pub written: u64,
    pub read: u64,
}

/// Returns the total bytes that have been written to and read from an established TCP connection.
pub fn positions(socket: BorrowedFd<'_>) -> Option<Positions> {
    /// Indices of `tcpi_bytes_received`, `tcpi_notsent_bytes`, `tcpi_bytes_sent` and `tcpi_bytes_retrans` among
    /// the words of `struct tcp_info`.
    const FIELDS: [usize; 4] = [16, 18, 25, 26];
    const ATTEMPTS: usize = 8;

    (0..ATTEMPTS).find_map(|_| {
        let mut info = [0u64; 27];
        let length = option(socket, libc::SOL_TCP, libc::TCP_INFO, &mut info).ok()?;
        let [arrived, unsent, sent, resent] = FIELDS.map(|index| info[index]);
        let written = sent.checked_sub(resent)? + u64::from(unsent as u32);
        let read = arrived.checked_sub(unread_bytes(socket).ok()? as u64)?;

        let is_consistent = length == size_of_val(&info) && received(socket) == Ok(arrived);
        (is_consistent && is_established(socket)).then_some(Positions { written, read })
    })
}

/// Returns the identity of a socket's network namespace (Linux 5.14).
pub fn network_namespace(socket: BorrowedFd<'_>) -> Option<u64> {
    const SO_NETNS_COOKIE: i32 = 71;
    let mut cookie = 0;
    option(socket, libc::SOL_SOCKET, SO_NETNS_COOKIE, &mut cookie).ok()?;
    Some(cookie)
}

/// Returns whether a TCP connection is established and not shut down by either end.
pub fn is_established(socket: BorrowedFd<'_>) -> bool {
    const TCP_ESTABLISHED: u8 = 1;
    let mut state = 0u8;
    option(socket, libc::SOL_TCP, libc::TCP_INFO, &mut state).is_ok() && state == TCP_ESTABLISHED
}

/// Copies received data without consuming it. Returns 0 at end of stream.
///
/// # Errors
/// Returns the errno, which is `EAGAIN` if no data is available.
pub fn peek(socket: BorrowedFd<'_>, space: &mut [u8]) -> Result<usize, Errno> {
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: the kernel writes at most `room.len()` bytes to `space`.
    outcome(unsafe { libc::recv(socket.as_raw_fd(), space.as_mut_ptr().cast(), space.len(), flags) })
}

/// Discards up to `count` received bytes from a TCP socket without copying them.
///
/// # Errors
/// Returns the errno of `recv`.
pub fn consume(socket: BorrowedFd<'_>, count: usize) -> Result<usize, Errno> {
    let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
    let nowhere = std::ptr::dangling_mut();
    // SAFETY: with `MSG_TRUNC`, TCP does not write to the buffer (see tcp(7)), and `is_plain` has ruled out
    // an upper-layer protocol.
    outcome(unsafe { libc::recv(socket.as_raw_fd(), nowhere, count, flags) })
}

/// Copies received data from a Unix socket without consuming it.
///
/// # Errors
/// Returns the errno: `EAGAIN` if no data is available, or `EPROTO` if descriptors or credentials are
/// attached.
pub fn peek_bytes(socket: BorrowedFd<'_>, space: &mut [u8]) -> Result<usize, Errno> {
    let mut part = libc::iovec {
        iov_base: space.as_mut_ptr().cast(),
        iov_len: space.len(),
    };
    // SAFETY: every field is an integer or a pointer, so all-zero is valid.
    let mut head: libc::msghdr = unsafe { std::mem::zeroed() };
    head.msg_iov = &raw mut part;
    head.msg_iovlen = 1;
    // SAFETY: the kernel writes at most `room.len()` bytes to `space`, and no other buffer is given.
    let count = unsafe {
        libc::recvmsg(
            socket.as_raw_fd(),
            &raw mut head,
            libc::MSG_PEEK | libc::MSG_DONTWAIT,
        )
    };
    match outcome(count)? {
        _ if head.msg_flags & libc::MSG_CTRUNC != 0 => Err(Errno::EPROTO),
        count => Ok(count),
    }
}

/// Reads and discards up to `count` bytes from a Unix socket.
///
/// # Errors
/// Returns the errno of `recv`.
pub fn take_bytes(socket: BorrowedFd<'_>, count: usize) -> Result<usize, Errno> {
    const PIECE_BYTES: usize = 64 << 10;
    let mut piece = vec![0; count.min(PIECE_BYTES)];
    let mut taken = 0;
    while taken < count {
        let wanted = piece.len().min(count - taken);
        // SAFETY: the kernel writes at most `wanted` bytes, which fit in `piece`.
        let some = unsafe {
            libc::recv(
                socket.as_raw_fd(),
                piece.as_mut_ptr().cast(),
                wanted,
                libc::MSG_DONTWAIT,
            )
        };
        match outcome(some)? {
            0 => break,
            some => taken += some,
        }
    }
    Ok(taken)
}

/// Sends data without blocking or raising `SIGPIPE`.
///
/// # Errors
/// Returns the errno of `send`.
pub fn append(socket: BorrowedFd<'_>, data: &[u8]) -> Result<usize, Errno> {
    let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
    // SAFETY: the call only reads `data`, within its length.
    outcome(unsafe { libc::send(socket.as_raw_fd(), data.as_ptr().cast(), data.len(), flags) })
}

/// Returns whether a Unix socket has sent data that its peer has not read.
pub fn has_unread(socket: BorrowedFd<'_>) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the command writes one integer to `bytes`, and the descriptor is open.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    // When the peer reads a packet, the kernel wakes us before releasing the last byte charged for it. An
    // unread packet is charged hundreds of bytes.
    result != 0 || bytes > 1
}

/// Polls `file` for `events` without blocking.
pub fn ready_for(file: BorrowedFd<'_>, events: PollFlags) -> PollFlags {
    let mut polls = [PollFd::from_borrowed_fd(file, events)];
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    match poll(&mut polls, Some(&now)) {
        Ok(_) => polls[0].revents(),
        Err(_) => PollFlags::empty(),
    }
}

/// Returns a connection's total bytes received, TCP state and poll readiness, for detecting changes.
pub fn snapshot_of(file: BorrowedFd<'_>) -> ConnectionSnapshot {
    stream::snapshot(file, ready_for(file, watched_events()).bits())
}

pub fn watched_events() -> PollFlags {
    PollFlags::from_bits_truncate(reply_flags::WATCHED as u16)
}
