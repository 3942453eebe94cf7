//! Classifies guests' calls on sockets connected to mailboxes (afield's message queues). Also builds the
//! replies to calls that the node answers itself.

use std::time::{Duration, Instant};

use afield_abi::syscalls::nr;
use afield_coordination::circuits::Role;
use afield_link::frame::Kind;
use afield_link::message::{self, BufferSizes, Incoming};
use afield_link::wire::{self, CallHeader, CallReply, HandleHeader, HandleOp, HandleReply, reply_flags};
use zerocopy::IntoBytes;

/// Maximum size of a message sent directly between guests that share an afield mailbox (message queue).
/// Larger messages go through home.
pub(super) const BODY_BYTES_MAX: usize = 192 << 10;

/// The `send` and `recv` flags that the node can emulate on a guest's message-queue socket. A call with any
/// other flag goes to home.
const PLAIN_SEND: i32 = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
const PLAIN_RECEIVE: i32 = libc::MSG_NOSIGNAL
    | libc::MSG_CMSG_CLOEXEC
    | libc::MSG_WAITALL
    | libc::MSG_DONTWAIT
    | libc::MSG_PEEK
    | libc::MSG_TRUNC;

/// The variant of `SO_RCVTIMEO` with 64-bit time. On this architecture its value has the same layout as that
/// of `SO_RCVTIMEO`.
const SO_RCVTIMEO_NEW: i32 = 66;
const SO_SNDTIMEO_NEW: i32 = 67;

/// The poll events that the node reports for a guest's writable message-queue socket.
const WRITABLE: u32 = (libc::POLLOUT | libc::POLLWRNORM) as u32;
const READABLE: u32 = (libc::POLLIN | libc::POLLRDNORM) as u32;

/// A guest's read, write or other operation on a socket connected to an afield mailbox (message queue).
/// Includes the encoded request, in case it must be forwarded to home.
#[derive(Debug)]
pub(super) struct Request {
    pub kind: Kind,
    /// The id that matches a reply to this socket operation, or 0 if no reply is expected.
    pub id: u64,
    pub pid: u32,
    pub frame: Vec<u8>,
    pub read: Option<Read>,
    pub writes: bool,
    /// The socket's new receive timeout, if this call is `setsockopt(SO_RCVTIMEO)`. The node applies the
    /// timeout once the call has succeeded at home.
    pub limit: Option<ReceiveTimeout>,
    /// Deadline of a blocking read (`SO_RCVTIMEO`).
    pub deadline: Option<Instant>,
}

/// A socket's receive timeout; `None` blocks indefinitely.
pub(super) type ReceiveTimeout = Option<Duration>;

/// The parameters of a guest's read from a socket connected to an afield mailbox (message queue).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Read {
    capacity: usize,
    /// Flags of a `recv`-family call; `None` for `read`.
    flags: Option<i32>,
    /// Whether the read blocks if no message is available.
    pub is_blocking: bool,
    /// Whether the message stays queued (`MSG_PEEK`).
    pub peeks: bool,
}

/// The kind of call that a guest makes on a message-queue socket. The kind determines whether the node can
/// answer without home.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Write(Vec<u8>),
    Read(Read),
    /// Poll for these events (`POLL*`).
    Poll(u32),
    /// A call, such as `getsockname`, that does not affect a socket's queued messages. Such a call goes to
    /// home even while the node answers the socket's reads and writes.
    Passthrough,
    /// Set the receive timeout (`SO_RCVTIMEO`) of a guest's message-queue socket. This call goes to home even
    /// while the node answers the socket's reads and writes.
    SetTimeout(ReceiveTimeout),
    Close,
    /// Switch the socket to blocking (true) or non-blocking mode.
    SetBlocking(bool),
    /// An operation on a message-queue socket that only home can execute. If home has delegated the socket to
    /// the node, the node first hands it back. The socket may be delegated again later.
    NeedsRecall,
    /// An operation after which home must handle all I/O on a guest's message-queue socket. Examples are
    /// sharing the socket, or enabling a feature that the node does not emulate. If the node has been
    /// handling the socket's I/O, it hands the socket back to home before the operation runs.
    EndsLending,
}

impl RequestKind {
    /// Classifies a guest's read, write, poll or other file operation on a message-queue socket.
    pub fn of(header: &HandleHeader, data: &[u8]) -> Self {
        let argument = header.argument.get();
        match HandleOp::from_wire(header.op.get()) {
            Some(HandleOp::Write) if data.len() <= BODY_BYTES_MAX => Self::Write(data.to_vec()),
            Some(HandleOp::Send) => {
                Self::of_send(argument as i32, header.size.get() != 0, data).unwrap_or(Self::NeedsRecall)
            }
            Some(HandleOp::Read) => Self::Read(Read {
                capacity: header.size.get() as usize,
                flags: None,
                is_blocking: header.flags.get() & libc::O_NONBLOCK as u32 == 0,
                peeks: false,
            }),
            Some(HandleOp::Poll) => Self::Poll(argument as u32),
            Some(HandleOp::Receive) => Self::of_receive(argument as i32, data).unwrap_or(Self::NeedsRecall),
            Some(HandleOp::Stat | HandleOp::FileSystem | HandleOp::Name | HandleOp::GetFlags) => {
                Self::Passthrough
            }
            Some(HandleOp::Close) => Self::Close,
            // With `O_ASYNC`, signals are raised only for data that arrives at home.
            Some(HandleOp::SetFlags) if argument & libc::O_ASYNC as u64 == 0 => {
                Self::SetBlocking(argument & libc::O_NONBLOCK as u64 == 0)
            }
            Some(HandleOp::Write | HandleOp::Ioctl) => Self::NeedsRecall,
            _ => Self::EndsLending,
        }
    }

    /// Classifies a guest's system call on a socket connected to an afield mailbox (message queue). The
    /// result says whether the node can keep handling the socket's I/O without home. `header` and `buffers`
    /// hold the encoded call.
    pub fn of_call(header: &CallHeader, buffers: &[u8]) -> Self {
        match header.number.get() {
            nr::CONNECT | nr::GETSOCKNAME | nr::GETPEERNAME | nr::GETSOCKOPT => Self::Passthrough,
            nr::SETSOCKOPT if header.arguments[1].get() as i32 == libc::SOL_SOCKET => {
                match header.arguments[2].get() as i32 {
                    libc::SO_RCVTIMEO | SO_RCVTIMEO_NEW => limit_of(header, buffers),
                    // Writes never block on the node.
                    libc::SO_SNDTIMEO | SO_SNDTIMEO_NEW | libc::SO_SNDBUF | libc::SO_RCVBUF => {
                        Self::Passthrough
                    }
                    _ => Self::EndsLending,
                }
            }
            _ => Self::EndsLending,
        }
    }

    fn of_send(flags: i32, is_many: bool, data: &[u8]) -> Option<Self> {
        let (messages, objects) = message::decode_outgoing(data).ok()?;
        let [message] = &messages[..] else { return None };
        let is_plain = flags & !PLAIN_SEND == 0 && !is_many && objects.is_empty();
        let is_bare = message.name.is_none() && message.control.is_empty();
        let is_served = is_plain && is_bare && message.data.len() <= BODY_BYTES_MAX;
        is_served.then(|| Self::Write(message.data.to_vec()))
    }

    fn of_receive(flags: i32, data: &[u8]) -> Option<Self> {
        let wanted = message::decode_receive_request(data).ok()?;
        let [BufferSizes { name: None, data, .. }] = wanted.buffers[..] else {
            return None;
        };
        let is_served = flags & !PLAIN_RECEIVE == 0 && !wanted.is_recvmmsg;
        is_served.then_some(Self::Read(Read {
            capacity: data,
            flags: Some(flags),
            is_blocking: flags & libc::MSG_DONTWAIT == 0,
            peeks: flags & libc::MSG_PEEK != 0,
        }))
    }
}

/// Parses the timeout of `setsockopt(SO_RCVTIMEO)`. Validation is left to home.
fn limit_of(header: &CallHeader, buffers: &[u8]) -> RequestKind {
    let buffers = wire::decode_buffers(header.buffers.get(), buffers).unwrap_or_default();
    let value = buffers.iter().find(|buffer| buffer.argument == 3);
    let Some(([seconds, micros], _)) = value.and_then(|value| {
        let (parts, _) = value.data.as_chunks::<8>();
        parts.split_first_chunk::<2>()
    }) else {
        return RequestKind::Passthrough;
    };
    let [seconds, micros] = [seconds, micros].map(|part| i64::from_ne_bytes(*part));
    RequestKind::SetTimeout(match (u64::try_from(seconds), u64::try_from(micros)) {
        (Ok(0), Ok(0)) => None,
        (Ok(seconds), Ok(micros)) => {
            Some(Duration::from_secs(seconds).saturating_add(Duration::from_micros(micros)))
        }
        // A negative timeout expires immediately.
        _ => Some(Duration::ZERO),
    })
}

/// Returns the poll events of a message-queue socket that the node serves without involving home. The socket
/// is always writable, and is readable if `has_next` is true.
pub(super) fn ready(has_next: bool) -> u32 {
    if has_next { WRITABLE | READABLE } else { WRITABLE }
}

impl Read {
    /// Encodes the reply to a guest's read from an afield mailbox (message queue). `body` is the message to
    /// return.
    pub fn answer(self, body: &[u8]) -> Vec<u8> {
        let data = &body[..body.len().min(self.capacity)];
        let wants_length = self.flags.is_some_and(|flags| flags & libc::MSG_TRUNC != 0);
        let count = if wants_length { body.len() } else { data.len() };
        let mut reply = answer(count as i64);
        match self.flags {
            None => reply.extend_from_slice(data),
            Some(flags) => {
                let cut = if data.len() < body.len() {
                    libc::MSG_TRUNC
                } else {
                    0
                };
                let incoming = Incoming {
                    data,
                    flags: (flags & libc::MSG_CMSG_CLOEXEC | cut) as u32,
                    count: count as u32,
                    ..Incoming::default()
                };
                reply.extend(message::encode_incoming(&[incoming], &[]));
            }
        }
        reply
    }
}

impl Request {
    /// Encodes the reply that fails a guest's call on a message-queue socket with `EINTR`.
    pub fn interrupted(&self) -> Vec<u8> {
        let result = -i64::from(libc::EINTR);
        match self.kind {
            Kind::Call => CallReply {
                result: result.into(),
            }
            .as_bytes()
            .to_vec(),
            // The kernel does not restart calls on a socket that has a timeout.
            _ => answer_with(result, self.deadline.map_or(0, |_| reply_flags::NO_RESTART)),
        }
    }
}

/// Encodes the node's reply to a guest's file operation on a message-queue socket. `result` is the return
/// value or a negated errno.
pub(super) fn answer(result: i64) -> Vec<u8> {
    answer_with(result, 0)
}

fn answer_with(result: i64, notes: u32) -> Vec<u8> {
    let head = HandleReply {
        result: result.into(),
        ready: 0.into(),
        notes: notes.into(),
        poll_sequence: 0.into(),
    };
    head.as_bytes().to_vec()
}

/// Returns `NAME/ROLE` if `address` is a UNIX socket path ending in `mail/NAME/ROLE`. Programs connect to
/// such a path to use the mailbox (afield message queue) `NAME`.
pub(super) fn mailbox_path(address: &[u8]) -> Option<String> {
    let (family, path) = address.split_first_chunk::<2>()?;
    let path = path.split(|byte| *byte == 0).next()?;
    let path = std::str::from_utf8(path).ok()?;
    let mut parts = path.rsplit('/');
    let (role, name, directory) = (parts.next()?, parts.next()?, parts.next()?);
    let is_local = u16::from_ne_bytes(*family) == libc::AF_UNIX as u16;
    let is_one = is_local && directory == "mail" && role_of(role).is_some();
    is_one.then(|| format!("{name}/{role}"))
}

/// Parses a socket's file name as the role of a message-queue client. An afield mailbox (message queue) has
/// one socket per role: `send`, `receive`, `call` and `serve`.
pub(super) fn role_of(name: &str) -> Option<Role> {
    match name {
        "send" => Some(Role::Sender),
        "receive" => Some(Role::Receiver),
        "call" => Some(Role::Caller),
        "serve" => Some(Role::Server),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use afield_link::message::{Outgoing, ReceiveRequest};
    use afield_link::wire::BufferHeader;

    use super::*;

    fn header(op: HandleOp, argument: i32) -> HandleHeader {
        HandleHeader {
            op: (op as u32).into(),
            argument: (argument as u64).into(),
            ..HandleHeader::default()
        }
    }

    #[test]
    fn whole_messages_are_served_and_nothing_else() {
        let plain = Outgoing {
            data: b"abc",
            ..Outgoing::default()
        };
        let send = |message: &Outgoing<'_>, flags| {
            let data = message::encode_outgoing(std::slice::from_ref(message), &[]);
            RequestKind::of(&header(HandleOp::Send, flags), &data)
        };
        assert_eq!(
            send(&plain, libc::MSG_NOSIGNAL),
            RequestKind::Write(b"abc".to_vec())
        );
        assert_eq!(send(&plain, libc::MSG_OOB), RequestKind::NeedsRecall);
        let named = Outgoing {
            name: Some(b"x"),
            ..plain.clone()
        };
        assert_eq!(send(&named, 0), RequestKind::NeedsRecall);
        assert_eq!(
            RequestKind::of(&header(HandleOp::Send, 0), b"nonsense"),
            RequestKind::NeedsRecall
        );

        let wanted = ReceiveRequest {
            buffers: vec![BufferSizes {
                data: 2,
                ..BufferSizes::default()
            }],
            ..ReceiveRequest::default()
        };
        let request = message::encode_receive_request(&wanted);
        assert_eq!(
            RequestKind::of(&header(HandleOp::Receive, libc::MSG_OOB), &request),
            RequestKind::NeedsRecall
        );
        for (flags, count) in [(0, 2), (libc::MSG_TRUNC, 3)] {
            let RequestKind::Read(read) = RequestKind::of(&header(HandleOp::Receive, flags), &request) else {
                panic!("it is served");
            };
            let reply = read.answer(b"abc");
            let (messages, _) =
                message::decode_incoming(&reply[size_of::<HandleReply>()..], &wanted).unwrap();
            assert_eq!(
                (messages[0].data, messages[0].flags, messages[0].count),
                (&b"ab"[..], libc::MSG_TRUNC as u32, count)
            );
        }
    }

    #[test]
    fn the_time_limit_of_reads_is_known() {
        let call = |name: i32, seconds: i64, micros: i64| {
            let arguments = [0, libc::SOL_SOCKET as u64, name as u64, 0, 16, 0];
            let header = CallHeader {
                pid: 0.into(),
                tid: 0.into(),
                number: nr::SETSOCKOPT.into(),
                buffers: 1.into(),
                arguments: arguments.map(Into::into),
                result: 0.into(),
            };
            let buffer = BufferHeader {
                argument: 3,
                direction: 1,
                reserved: [0; 2],
                length: 16.into(),
            };
            let value = [seconds.to_ne_bytes(), micros.to_ne_bytes()].concat();
            RequestKind::of_call(&header, &[buffer.as_bytes(), &value].concat())
        };
        let limit = |seconds, micros| match call(libc::SO_RCVTIMEO, seconds, micros) {
            RequestKind::SetTimeout(limit) => limit,
            other => panic!("{other:?}"),
        };
        assert_eq!(limit(0, 0), None);
        assert_eq!(limit(1, 500_000), Some(Duration::from_millis(1500)));
        assert_eq!(limit(-1, 0), Some(Duration::ZERO));
        assert_eq!(call(libc::SO_SNDTIMEO, 1, 0), RequestKind::Passthrough);
        assert_eq!(call(libc::SO_PASSCRED, 1, 0), RequestKind::EndsLending);
    }

    #[test]
    fn a_mailboxs_socket_is_known_by_its_address() {
        let address = |path: &str| [&1u16.to_ne_bytes()[..], path.as_bytes(), b"\0"].concat();
        let place = mailbox_path(&address("/run/user/1/afield/mail/box/call"));
        assert_eq!(place.as_deref(), Some("box/call"));
        assert_eq!(mailbox_path(&address("/run/x")), None);
        assert_eq!(mailbox_path(&address("/var/spool/mail/box/other")), None);
        assert_eq!(mailbox_path(&address("mail/x")), None);
        assert_eq!(mailbox_path(b"\x01"), None);
    }
}
