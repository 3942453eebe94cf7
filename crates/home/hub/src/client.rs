//! A program's socket connection to home's service for locks, mailboxes (message queues) and service names.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};

use afield_coordination::protocol::{Assembler, Line, PACKET_BYTES_MAX, first_packet};
use afield_home_sys::stream::has_unread;
use afield_linux::Pid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, sockopt};

use super::GuestControl;

/// Maximum number of bytes queued for a client that is not reading.
const PENDING_BYTES_MAX: usize = 16 << 20;

/// Requested socket send buffer size. The kernel may be configured to grant less.
const SEND_BUFFER_BYTES: usize = 2 << 20;

/// The kind of socket through which a client connected to home's lock and message-queue service. The kind
/// determines how the client's packets are interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A connection to `hub.sock`, the main socket of home's lock and message-queue service. The connection
    /// carries commands such as `lock` and `send`.
    Protocol,
    /// The client sends messages to a mailbox (a named message queue). Each packet that the client writes is
    /// one message.
    Sender,
    /// The client sends messages to a mailbox (a named message queue) and gets the receiver's replies. Each
    /// packet that the client writes is one message.
    Caller,
    /// The client receives messages from a mailbox (a named message queue). A message counts as acknowledged
    /// once the client has read it from the socket.
    Receiver,
    /// The client receives messages from a mailbox (a named message queue), and writes a reply to each.
    Server,
}

/// The client has disconnected or must be dropped.
#[derive(Debug)]
pub(super) struct Disconnected;

/// Tells home's lock and message service what to do with a client's connection after replying.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyOutcome {
    /// The reply has been sent or queued, and its connection needs no further action.
    Sent,
    /// Home has sent or queued its reply to a program's request, and should resume reading from that
    /// program's socket.
    ResumeReading,
    /// Home's lock and message service cannot deliver a reply to a program, and must close that program's
    /// connection. Either the program is not reading, or its socket cannot carry that kind of reply. For
    /// example, a socket that carries only message bodies cannot report errors.
    Close,
}

/// The state of one program's connection to home's lock and message service.
#[derive(Debug)]
pub(super) struct Client {
    socket: OwnedFd,
    /// Pid of the process that connected.
    pub pid: Pid,
    role: Role,
    /// Home's connection to the node on which this client of the lock and message service runs. `None` unless
    /// the client is a guest.
    pub session: Option<Weak<dyn GuestControl>>,
    /// True if this client of the lock and message service is a guest whose node is currently unreachable.
    pub is_unreachable: bool,
    /// Whether the client has ever been granted a lock.
    pub was_granted: bool,
    assembler: Assembler,
    /// Outgoing packets that did not fit in the socket buffer.
    pending: VecDeque<Vec<u8>>,
    pending_bytes: usize,
    /// True while this client waits for its last mailbox (message queue) send to complete. A one-way send
    /// completes when the mailbox accepts the message, and a call completes when the receiver replies.
    /// Meanwhile, home reads no further messages from the client.
    is_sending: bool,
    /// The ID of the message that home has delivered to this client, while the acknowledgement is pending.
    unacknowledged: Option<u64>,
    /// True if this mailbox (message queue) client disconnected without reading the last message sent to it.
    left_unread: bool,
}

impl Client {
    /// Wraps a newly accepted connection.
    pub fn new(socket: OwnedFd, pid: Pid, role: Role) -> Self {
        let _ = sockopt::set_socket_send_buffer_size(&socket, SEND_BUFFER_BYTES);
        Self {
            socket,
            pid,
            role,
            session: None,
            is_unreachable: false,
            was_granted: false,
            assembler: Assembler::default(),
            pending: VecDeque::new(),
            pending_bytes: 0,
            is_sending: false,
            unacknowledged: None,
            left_unread: false,
        }
    }

    /// Returns the request that this client makes implicitly by connecting. That is `receive` if the client
    /// connected to read from a mailbox (message queue), and otherwise `None`.
    pub fn first_request(&self) -> Option<&'static str> {
        matches!(self.role, Role::Receiver | Role::Server).then_some("receive")
    }

    /// Returns the client's next request without blocking. `buffer` must be large enough for one packet.
    pub fn next(&mut self, buffer: &mut [u8]) -> Result<Option<(String, Vec<u8>)>, Disconnected> {
        self.flush()?;
        if self.role == Role::Receiver
            && let Some(number) = self.unacknowledged
            && !has_unread(self.socket.as_fd())
            && !self.has_hung_up()
        {
            self.unacknowledged = None;
            return Ok(Some((format!("receive done={number}"), Vec::new())));
        }
        while !self.is_sending {
            let count = match rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::DONTWAIT) {
                Ok((0, _)) if self.has_hung_up() => {
                    self.left_unread |= self.has_left_unread();
                    return Err(Disconnected);
                }
                Ok((count, _)) => count,
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => return Ok(None),
                Err(errno) => {
                    self.left_unread |= errno == Errno::CONNRESET;
                    return Err(Disconnected);
                }
            };
            let packet = &buffer[..count];
            match self.role {
                Role::Protocol => match self.assembler.packet(packet) {
                    Ok(Some(message)) => return Ok(Some(message)),
                    Ok(None) => {}
                    Err(error) => {
                        // The rest of the stream cannot be parsed reliably.
                        let text = format!("error code=malformed\n{error}");
                        let _ = self.send(text.as_bytes(), &[]);
                        return Err(Disconnected);
                    }
                },
                Role::Sender | Role::Caller => {
                    let packet = packet.to_vec();
                    return Ok(Some(self.write(packet)));
                }
                Role::Server => {
                    if let Some(number) = self.unacknowledged.take() {
                        return Ok(Some((format!("receive done={number}"), packet.to_vec())));
                    }
                }
                Role::Receiver => {}
            }
        }
        Ok(None)
    }

    /// Converts a client's packet into a request to add the packet to a mailbox (message queue). The request
    /// is `call` if the client expects a reply, and otherwise `send`.
    fn write(&mut self, packet: Vec<u8>) -> (String, Vec<u8>) {
        self.is_sending = true;
        let verb = if self.role == Role::Caller { "call" } else { "send" };
        (verb.to_owned(), packet)
    }

    /// Builds a `done` request on behalf of a mailbox (message queue) client that has disconnected. The
    /// request acknowledges the last message that the client read.
    ///
    /// Returns `None` if no acknowledgement is due, or if the client's role is not `Receiver`.
    pub fn last_request(&self) -> Option<String> {
        let number = self
            .unacknowledged
            .filter(|_| self.role == Role::Receiver && !self.left_unread)?;
        Some(format!("done number={number}"))
    }

    /// Sends this client a reply from home's lock and message-queue service. The reply's format depends on
    /// the kind of socket that the client connected to.
    pub fn answer(&mut self, line: &str, body: Option<Arc<Vec<u8>>>) -> ReplyOutcome {
        let body = body.as_deref().map_or(&[][..], Vec::as_slice);
        let sent = match (self.role, Line::new(line).verb()) {
            (Role::Protocol, _) => self.send_message(line, body),
            (Role::Sender, "sent") | (Role::Caller, "answer") => {
                self.is_sending = false;
                let sent = match self.role {
                    Role::Caller => self.send(body, &[]),
                    _ => Ok(()),
                };
                return sent.map_or(ReplyOutcome::Close, |()| ReplyOutcome::ResumeReading);
            }
            (Role::Receiver | Role::Server, "message") => {
                self.unacknowledged = Line::new(line).number("number").ok().flatten();
                self.send(body, &[])
            }
            // Replies to acknowledgements. `late` means that another client has the message now.
            (Role::Receiver | Role::Server, "ok" | "late") => Ok(()),
            _ => Err(Disconnected),
        };
        sent.map_or(ReplyOutcome::Close, |()| ReplyOutcome::Sent)
    }

    fn send_message(&mut self, line: &str, body: &[u8]) -> Result<(), Disconnected> {
        let (first, with_it) = first_packet(line, body);
        self.send(&first, &body[..with_it])?;
        for packet in body[with_it..].chunks(PACKET_BYTES_MAX) {
            self.send(packet, &[])?;
        }
        Ok(())
    }

    /// Sends a packet, or queues it if the socket buffer is full.
    pub fn send(&mut self, head: &[u8], rest: &[u8]) -> Result<(), Disconnected> {
        if self.pending.is_empty() && self.try_send(head, rest)? {
            return Ok(());
        }
        self.pending_bytes += head.len() + rest.len();
        self.pending.push_back([head, rest].concat());
        match self.pending_bytes {
            bytes if bytes > PENDING_BYTES_MAX => Err(Disconnected),
            _ => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<(), Disconnected> {
        while let Some(packet) = self.pending.pop_front() {
            if !self.try_send(&packet, &[])? {
                self.pending.push_front(packet);
                break;
            }
            self.pending_bytes -= packet.len();
        }
        Ok(())
    }

    /// Sends a packet without blocking. Returns `false` if the socket buffer is full.
    fn try_send(&mut self, head: &[u8], rest: &[u8]) -> Result<bool, Disconnected> {
        let slices = [IoSlice::new(head), IoSlice::new(rest)];
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        loop {
            let mut nothing = SendAncillaryBuffer::default();
            return match rustix::net::sendmsg(&self.socket, &slices, &mut nothing, flags) {
                Ok(_) => Ok(true),
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN | Errno::NOBUFS) => Ok(false),
                // The client is gone, or the message exceeds the packet size limit. Another kind of client
                // may still receive it.
                Err(_) => {
                    self.left_unread = true;
                    Err(Disconnected)
                }
            };
        }
    }

    /// Returns whether the peer closed its socket without reading all the data sent to it.
    ///
    /// On close, the kernel signals the hangup, then sets `ECONNRESET`, then drops the unread data. This
    /// function must check for the data before the error, or it could miss both.
    fn has_left_unread(&self) -> bool {
        has_unread(self.socket.as_fd()) || sockopt::socket_error(&self.socket) == Ok(Err(Errno::CONNRESET))
    }

    fn has_hung_up(&self) -> bool {
        let mut polls = [PollFd::new(&self.socket, PollFlags::RDHUP)];
        let at_once = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        poll(&mut polls, Some(&at_once)).is_ok_and(|count| count > 0)
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn connect(role: Role) -> (Client, OwnedFd) {
        let flags = SocketFlags::CLOEXEC;
        let (socket, peer) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap();
        (Client::new(socket, Pid::new(1), role), peer)
    }

    /// A queued message stays unacknowledged if its receiver disconnects without reading it. Other receivers
    /// can then get the message. This must hold even if home sees the hangup while `close` is still in
    /// progress.
    #[test]
    fn unread_messages_are_not_acknowledged_on_exit() {
        let mut buffer = [0; 8];
        for _ in 0..1000 {
            let (mut client, peer) = connect(Role::Receiver);
            let sent = client.answer("message number=7", Some(Arc::new(vec![1])));
            assert_eq!(sent, ReplyOutcome::Sent);
            let end = std::thread::spawn(move || drop(peer));
            while let Ok(message) = client.next(&mut buffer) {
                assert_eq!(message, None);
            }
            assert_eq!(client.last_request(), None);
            end.join().unwrap();
        }
    }
}
