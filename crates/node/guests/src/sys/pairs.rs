//! Inspects data queued in UNIX socket pairs without consuming it.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use afield_abi::sockets::CONTROL_HEAD_BYTES;
use afield_linux::Pid;

use super::check;

/// Returns the bytes sent on a socket that its peer has not received, including kernel overhead (`SIOCOUTQ`).
///
/// # References
/// unix(7)
pub fn send_queue_bytes(socket: BorrowedFd<'_>) -> io::Result<usize> {
    let mut weight: libc::c_int = 0;
    // SAFETY: the kernel writes one integer, which is alive.
    let outcome = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut weight) };
    check(outcome.into())?;
    Ok(usize::try_from(weight).unwrap_or(0))
}

/// The result of peeking at a socket's receive queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeekedMessage {
    /// Number of bytes copied from the socket's receive queue into the caller's buffer.
    pub count: usize,
    /// Whether the message was truncated.
    pub is_truncated: bool,
    /// Pid of the sender, if the message carried credentials.
    pub sender: Option<Pid>,
}

/// Size of a control message that holds a `struct ucred`.
const CONTROL_BYTES: usize = CONTROL_HEAD_BYTES + 12;

/// Peeks at one message, or at as much stream data as fits in `buffer`. Returns `None` if nothing is queued.
/// The socket must have `SO_PASSCRED` set, which distinguishes an empty message from no message.
///
/// # References
/// recvmsg(2), unix(7)
pub fn peek(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<Option<PeekedMessage>> {
    // Sized for credentials only, so that no descriptors are received.
    #[repr(C, align(8))]
    struct Control([u8; CONTROL_BYTES]);
    let mut control = Control([0; CONTROL_BYTES]);
    let mut piece = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    // SAFETY: all-zero is a valid value of this plain structure.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut piece;
    message.msg_iovlen = 1;
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = control.0.len();
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC;
    // SAFETY: the structure and its buffers outlive the call and have the stated lengths.
    let count = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, flags) };
    let count = match check(count as libc::c_long) {
        Ok(count) => count as usize,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
        Err(error) => return Err(error),
    };
    if message.msg_controllen < control.0.len() {
        return Ok(None);
    }
    let process = control.0[CONTROL_HEAD_BYTES..].first_chunk();
    let process = process.map_or(0, |process| i32::from_ne_bytes(*process));
    Ok(Some(PeekedMessage {
        count,
        is_truncated: message.msg_flags & libc::MSG_TRUNC != 0,
        sender: (process != 0).then_some(Pid::from_raw(process)),
    }))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::{UnixDatagram, UnixStream};

    use super::*;

    #[test]
    fn empty_message_is_detected() {
        let (one, other) = UnixDatagram::pair().unwrap();
        let mut buffer = [0; 4];
        rustix::net::sockopt::set_socket_passcred(&other, true).unwrap();
        assert_eq!(peek(other.as_fd(), &mut buffer).unwrap(), None);
        one.send(b"").unwrap();
        let first = peek(other.as_fd(), &mut buffer).unwrap().unwrap();
        assert_eq!((first.count, first.is_truncated), (0, false));
        // The receiver already had `SO_PASSCRED` set when the message was sent.
        assert_eq!(first.sender, Some(Pid::current()));
        other.recv(&mut buffer).unwrap();
        one.send(b"longer").unwrap();
        assert!(peek(other.as_fd(), &mut buffer).unwrap().unwrap().is_truncated);
        assert!(send_queue_bytes(one.as_fd()).unwrap() > 6);
        assert_eq!(send_queue_bytes(other.as_fd()).unwrap(), 0);
    }

    #[test]
    fn sender_credentials_are_absent_unless_requested() {
        let (one, other) = UnixStream::pair().unwrap();
        rustix::io::write(&one, b"text").unwrap();
        rustix::net::sockopt::set_socket_passcred(&other, true).unwrap();
        let mut buffer = [0; 9];
        let seen = peek(other.as_fd(), &mut buffer).unwrap().unwrap();
        assert_eq!((seen.count, seen.sender), (4, None));
    }
}
