//! System-call table rows for descriptors, node-local objects (pipes, eventfds, socket pairs) and I/O.

use afield_linux::Errno;

use super::Arg::{Fd, In, InOut, Out, String, Value};
use super::Class::{Event, File, Home, Never, Node};
use super::Interception::{Notify, Trace};
use super::Len::{Argument, Fixed, Pointee};
use super::Restart::{Fails, NoHandler, Restart};
use super::Test::{Any, Equal, MaskSet};
use super::{Handler, Len, Row, call, nr, rule};

/// The `ioctl` commands that afield intercepts with seccomp, because they do not work through FUSE.
///
/// The node's kernel would handle `FIONREAD`, `FIONBIO` and `FIOASYNC` itself. The argument of `TIOCSIG` does
/// not match the command's encoding. The argument of `SIOCGIFCONF` contains a pointer.
const COMMANDS: &[u32] = &[
    libc::FIONREAD as u32,
    libc::FIONBIO as u32,
    libc::FIOASYNC as u32,
    libc::TIOCSIG as u32,
    libc::SIOCGIFCONF as u32,
];
/// `FIOSETOWN` and `SIOCSPGRP`, which do for a socket what `F_SETOWN` does.
pub const SET_OWNER: &[u32] = &[0x8901, 0x8902];
/// `FS_IOC_SETFLAGS`, which takes an `int` despite the size encoded in the command.
pub const SET_FILE_FLAGS: u32 = 0x4008_6602;
/// `FS_IOC_FSSETXATTR`, with a `struct fsxattr`.
pub const SET_FILE_ATTRIBUTES: u32 = 0x401c_5820;
/// `fcntl` commands for signal-driven I/O. The literals are `F_SETSIG`, `F_GETSIG`, `F_SETOWN_EX` and
/// `F_GETOWN_EX`.
const OWNER_COMMANDS: &[u32] = &[libc::F_SETOWN as u32, libc::F_GETOWN as u32, 10, 11, 15, 16];

/// The length of the socket address passed to `bind` or `connect`. It is capped at the size of
/// `sockaddr_storage`, since the kernel rejects longer addresses.
const ADDRESS: Len = Argument {
    index: 2,
    unit: 1,
    max: 128,
};
/// The length of the buffer in which a call such as `accept` returns a socket address, read from `*addrlen`.
const ADDRESS_BUFFER: Len = Pointee { index: 2, max: 128 };

/// Maximum size of a socket option value.
pub const OPTION_BYTES_MAX: u32 = 256 << 10;

const PRIVATE: &str = "on the node for private sockets";
/// The note on `bind` and `connect` in `docs/reference/syscalls.md`. Both calls fail on a socket pair that
/// exists only on the node, because home would not know the socket's address.
const PAIR: &str = "EOPNOTSUPP on private sockets, which come in pairs";
const MESSAGES: &str = "by the deputy for home's sockets, on the node for private ones";
const OPTIONS: &str = "on the node for private sockets; options that contain pointers fail with ENOPROTOOPT, except packet filters";
const TIMERS: &str = "on the node for timers created there";
const PIPES: &str = "on a pipe of home, the process continues at home";
const DUPLICATES: &str = "tracked to detect when the last descriptor is closed";

/// The note on `signalfd` in `docs/reference/syscalls.md`, explaining why afield intercepts the call.
const SIGNALS: &str = "on the node; the process's later reads are intercepted to correct the signal's sender";

pub(super) const ROWS: &[Row] = &[
    call(nr::READ, File).interrupted(Restart),
    call(nr::WRITE, File)
        .handler(Handler::EmptyWrite)
        .interrupted(Restart)
        .rules(&[rule(2, Equal(0), Event(Notify), "count is 0").interrupted(Restart)]),
    call(nr::READV, File).interrupted(Restart),
    call(nr::WRITEV, File).interrupted(Restart),
    call(nr::PREAD64, File).interrupted(Restart),
    call(nr::PWRITE64, File).interrupted(Restart),
    call(nr::PREADV, File).interrupted(Restart),
    call(nr::PWRITEV, File).interrupted(Restart),
    call(nr::PREADV2, File).interrupted(Restart),
    call(nr::PWRITEV2, File)
        .handler(Handler::Append)
        .interrupted(Restart)
        .rules(&[rule(
            5,
            MaskSet((libc::RWF_APPEND | libc::RWF_NOAPPEND) as u32),
            Event(Notify),
            "flags has RWF_APPEND or RWF_NOAPPEND",
        )
        .interrupted(Restart)]),
    call(nr::SENDFILE, Event(Notify))
        .handler(Handler::Splice)
        .interrupted(Restart)
        .note("files without a size, such as those in `/proc`, bypass the node's cache"),
    call(nr::SPLICE, Event(Notify))
        .handler(Handler::Splice)
        .interrupted(Restart)
        .note(
            "uncached for home's objects; with a pipe of home, may fail with EINVAL or move the process home",
        ),
    call(nr::TEE, Event(Notify))
        .handler(Handler::Pipe)
        .note(PIPES)
        .interrupted(Restart),
    call(nr::VMSPLICE, Event(Notify))
        .handler(Handler::Pipe)
        .note(PIPES)
        .interrupted(Restart),
    call(nr::CLOSE, Node),
    call(nr::CLOSE_RANGE, Node),
    call(nr::DUP, Event(Notify))
        .handler(Handler::Duplicate)
        .note(DUPLICATES),
    call(nr::DUP2, Event(Notify))
        .handler(Handler::Duplicate)
        .note(DUPLICATES),
    call(nr::DUP3, Event(Notify))
        .handler(Handler::Duplicate)
        .note(DUPLICATES),
    call(nr::FCNTL, File)
        .handler(Handler::FileControl)
        .interrupted(Restart)
        .rules(&[
            rule(
                1,
                Any(&[libc::F_GETFL as u32, libc::F_SETFL as u32]),
                Event(Notify),
                "cmd is F_GETFL or F_SETFL",
            ),
            rule(
                1,
                Any(&[libc::F_DUPFD as u32, libc::F_DUPFD_CLOEXEC as u32]),
                Event(Notify),
                "cmd is F_DUPFD or F_DUPFD_CLOEXEC",
            ),
            rule(
                1,
                Any(OWNER_COMMANDS),
                Event(Notify),
                "cmd concerns signal-driven I/O",
            ),
            rule(
                1,
                Any(&[libc::F_ADD_SEALS as u32, libc::F_GET_SEALS as u32]),
                Event(Notify),
                "cmd gets or adds seals",
            ),
            rule(
                1,
                Any(&[libc::F_SETPIPE_SZ as u32, libc::F_GETPIPE_SZ as u32]),
                Event(Notify),
                "cmd gets or sets a pipe's capacity",
            ),
            rule(
                1,
                Equal(libc::F_NOTIFY as u32),
                Never(Errno::EINVAL),
                "cmd is F_NOTIFY",
            ),
            rule(
                1,
                Equal(libc::F_SETLEASE as u32),
                Never(Errno::EINVAL),
                "cmd is F_SETLEASE",
            ),
        ])
        .note("locks are held at home; status flags of home objects are forwarded"),
    call(nr::IOCTL, File)
        .handler(Handler::Ioctl)
        .interrupted(Restart)
        .rules(&[
            rule(
                1,
                Any(COMMANDS),
                Event(Notify),
                "request is FIONREAD, FIONBIO, FIOASYNC, TIOCSIG or SIOCGIFCONF",
            ),
            rule(
                1,
                Any(SET_OWNER),
                Event(Notify),
                "request is FIOSETOWN or SIOCSPGRP",
            ),
            rule(1, Equal(libc::TIOCGPTPEER as u32), Home, "request is TIOCGPTPEER")
                .shaped([Fd, Value, Value]),
            rule(
                1,
                Equal(SET_FILE_FLAGS),
                Event(Notify),
                "request is FS_IOC_SETFLAGS",
            )
            .shaped([String, Value, In(Fixed(4))]),
            rule(
                1,
                Equal(SET_FILE_ATTRIBUTES),
                Event(Notify),
                "request is FS_IOC_FSSETXATTR",
            )
            .shaped([String, Value, In(Fixed(28))]),
        ])
        .opens(Some(2), false)
        .note("by the deputy for home objects, and for inode flags that a privileged user sets"),
    call(nr::POLL, Node).interrupted(NoHandler),
    call(nr::PPOLL, Node).interrupted(NoHandler),
    call(nr::SELECT, Node).interrupted(NoHandler),
    call(nr::PSELECT6, Node).interrupted(NoHandler),
    call(nr::EPOLL_CREATE, Node),
    call(nr::EPOLL_CREATE1, Node),
    call(nr::EPOLL_CTL, Node)
        .handler(Handler::Readiness)
        .rules(&[rule(
            1,
            Any(&[libc::EPOLL_CTL_ADD as u32, libc::EPOLL_CTL_MOD as u32]),
            Event(Notify),
            "op is EPOLL_CTL_ADD or EPOLL_CTL_MOD",
        )])
        .note("files of home that are always ready are refused, as natively"),
    call(nr::EPOLL_WAIT, Node).interrupted(Fails),
    call(nr::EPOLL_PWAIT, Node).interrupted(Fails),
    call(nr::EPOLL_PWAIT2, Node).interrupted(Fails),
    call(nr::PIPE, Node),
    call(nr::PIPE2, Node),
    call(nr::EVENTFD, Node),
    call(nr::EVENTFD2, Node),
    call(nr::SIGNALFD, Event(Trace)).note(SIGNALS),
    call(nr::SIGNALFD4, Event(Trace)).note(SIGNALS),
    call(nr::TIMERFD_CREATE, Node),
    call(nr::TIMERFD_SETTIME, Home)
        .shaped([Fd, Value, In(Fixed(32)), Out(Fixed(32))])
        .note(TIMERS),
    call(nr::TIMERFD_GETTIME, Home)
        .shaped([Fd, Out(Fixed(32))])
        .note(TIMERS),
    call(nr::IO_SETUP, Node),
    call(nr::IO_DESTROY, Node),
    call(nr::IO_SUBMIT, Event(Notify))
        .handler(Handler::Submit)
        .note("a read of a file that is open at home first asks for its size"),
    call(nr::IO_CANCEL, Node),
    call(nr::IO_GETEVENTS, Node).interrupted(Fails),
    call(nr::IO_PGETEVENTS, Node).interrupted(NoHandler),
    call(nr::SOCKETPAIR, Never(Errno::EOPNOTSUPP))
        .handler(Handler::DatagramPair)
        .rules(&[
            rule(
                1,
                MaskSet(libc::SOCK_DGRAM as u32),
                Event(Notify),
                "type is SOCK_DGRAM or SOCK_RAW",
            ),
            rule(0, Equal(libc::AF_UNIX as u32), Node, "family is AF_UNIX"),
        ])
        .note("pairs of local sockets are private; no other family has pairs"),
    call(nr::SOCKET, Home)
        .shaped([Value, Value, Value])
        .opens(Some(1), false)
        .note("sockets are created at home"),
    call(nr::BIND, Home)
        .handler(Handler::Address)
        .shaped([Fd, In(ADDRESS), Value])
        .note(PAIR),
    call(nr::CONNECT, Home)
        .handler(Handler::Address)
        .interrupted(Restart)
        .shaped([Fd, In(ADDRESS), Value])
        .blocks()
        .note(PAIR),
    call(nr::LISTEN, Home)
        .handler(Handler::Address)
        .shaped([Fd, Value])
        .note(PRIVATE),
    call(nr::ACCEPT, Home)
        .handler(Handler::Accept)
        .interrupted(Restart)
        .shaped([Fd, Out(ADDRESS_BUFFER), InOut(Fixed(4))])
        .blocks()
        .opens(None, false)
        .note(PRIVATE),
    call(nr::ACCEPT4, Home)
        .handler(Handler::Accept)
        .interrupted(Restart)
        .shaped([Fd, Out(ADDRESS_BUFFER), InOut(Fixed(4)), Value])
        .blocks()
        .opens(Some(3), false)
        .note(PRIVATE),
    call(nr::SHUTDOWN, Home).shaped([Fd, Value]).note(PRIVATE),
    call(nr::GETSOCKNAME, Home)
        .shaped([Fd, Out(ADDRESS_BUFFER), InOut(Fixed(4))])
        .note(PRIVATE),
    call(nr::GETPEERNAME, Home)
        .shaped([Fd, Out(ADDRESS_BUFFER), InOut(Fixed(4))])
        .note(PRIVATE),
    call(nr::SETSOCKOPT, Home)
        .handler(Handler::SocketOption)
        .shaped([
            Fd,
            Value,
            Value,
            In(Argument {
                index: 4,
                unit: 1,
                max: OPTION_BYTES_MAX,
            }),
            Value,
        ])
        .note(OPTIONS),
    call(nr::GETSOCKOPT, Home)
        .handler(Handler::SocketOption)
        .shaped([
            Fd,
            Value,
            Value,
            Out(Pointee {
                index: 4,
                max: OPTION_BYTES_MAX,
            }),
            InOut(Fixed(4)),
        ])
        .note(OPTIONS),
    call(nr::SENDTO, Event(Notify))
        .handler(Handler::Send)
        .interrupted(Restart)
        .nonblocking(3, libc::MSG_DONTWAIT)
        .note(MESSAGES),
    call(nr::RECVFROM, Event(Notify))
        .handler(Handler::Receive)
        .interrupted(Restart)
        .nonblocking(3, libc::MSG_DONTWAIT)
        .note(MESSAGES),
    call(nr::SENDMSG, Event(Notify))
        .handler(Handler::Send)
        .interrupted(Restart)
        .nonblocking(2, libc::MSG_DONTWAIT)
        .note("like sendto; a process moves home to pass a directory there"),
    call(nr::RECVMSG, Event(Notify))
        .handler(Handler::Receive)
        .interrupted(Restart)
        .nonblocking(2, libc::MSG_DONTWAIT)
        .note(MESSAGES),
    call(nr::SENDMMSG, Event(Notify))
        .handler(Handler::Send)
        .interrupted(Restart)
        .nonblocking(3, libc::MSG_DONTWAIT)
        .note(MESSAGES),
    call(nr::RECVMMSG, Event(Notify))
        .handler(Handler::Receive)
        .interrupted(Restart)
        .nonblocking(3, libc::MSG_DONTWAIT)
        .note(MESSAGES),
    call(nr::IO_URING_SETUP, Never(Errno::ENOSYS))
        .note("its operations would bypass the filter; programs fall back"),
    call(nr::IO_URING_ENTER, Never(Errno::ENOSYS)).note("as `io_uring_setup`"),
    call(nr::IO_URING_REGISTER, Never(Errno::ENOSYS)).note("as `io_uring_setup`"),
];
