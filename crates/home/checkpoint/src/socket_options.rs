//! Saves and restores the options that a program has set on a socket.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use afield_linux::socket_options::{SO_BUF_LOCK, all, get_at, number, set_at};
use libc::{IPPROTO_IP, IPPROTO_IPV6, SOL_SOCKET};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use serde::{Deserialize, Serialize};

/// The bits of `SO_BUF_LOCK` that tell whether the program has chosen a buffer's size.
const SEND_LOCK: i32 = 1;
const RECEIVE_LOCK: i32 = 2;

/// The level, name and value of each option.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SocketOptions(pub Vec<((i32, i32), Vec<u8>)>);

impl SocketOptions {
    /// Returns the options that differ from a new socket's.
    pub fn of(socket: BorrowedFd<'_>) -> io::Result<Self> {
        Ok(Self::copy_to_new(socket)?.0)
    }

    /// Returns whether [`Self::of`] omits an option because only a privileged process, such as systemd, can set it.
    pub fn omits_any(socket: BorrowedFd<'_>) -> bool {
        !matches!(Self::copy_to_new(socket), Ok((_, false)))
    }

    /// Sets the options on a new socket, since one can change another. Also returns whether any was denied.
    fn copy_to_new(socket: BorrowedFd<'_>) -> io::Result<(Self, bool)> {
        let (family, socket_type) = (sockopt::socket_domain(socket)?, sockopt::socket_type(socket)?);
        let new = net::socket_with(family, socket_type, SocketFlags::CLOEXEC, None)?;
        let is_tcp = family != AddressFamily::UNIX && socket_type == SocketType::STREAM;
        let is_connection = is_tcp && net::getpeername(socket).is_ok();
        let is_locked = |lock| !number(socket, SO_BUF_LOCK).is_ok_and(|locks| locks & lock == 0);

        let is_kept = |option: &(i32, i32)| match *option {
            // TCP changes these by itself.
            (SOL_SOCKET, libc::SO_SNDBUF) => !is_connection || is_locked(SEND_LOCK),
            (SOL_SOCKET, libc::SO_RCVBUF) => !is_connection || is_locked(RECEIVE_LOCK),
            (IPPROTO_IP, libc::IP_MULTICAST_TTL)
            | (IPPROTO_IPV6, libc::IPV6_MULTICAST_IF | libc::IPV6_MULTICAST_HOPS) => !is_tcp,
            (SOL_SOCKET, libc::SO_BINDTODEVICE) if family == AddressFamily::UNIX => false,
            // A connection is recreated on the loopback interface.
            (SOL_SOCKET, libc::SO_BINDTODEVICE) | (IPPROTO_IPV6, libc::IPV6_V6ONLY) => !is_connection,
            // The interface's name is more likely to be valid after a restart.
            (SOL_SOCKET, libc::SO_BINDTOIFINDEX) => family == AddressFamily::UNIX,
            _ => true,
        };
        let if_changed = |option| {
            // Each kind of socket has only some of the options.
            let value = get_at(socket, option).ok()?;
            // Another machine's default would change who can connect.
            let is_needed = option == (IPPROTO_IPV6, libc::IPV6_V6ONLY);
            (is_needed || value != get_at(new.as_fd(), option).ok()?).then_some((option, value))
        };

        let (mut options, mut is_denied) = (Vec::new(), false);
        for (option, value) in all().filter(is_kept).filter_map(if_changed) {
            match set_at(new.as_fd(), option, &value) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => is_denied = true,
                // Some values are valid only for a connection.
                _ => options.push((option, value)),
            }
        }
        Ok((Self(options), is_denied))
    }

    pub fn apply(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        for (option @ (level, name), value) in &self.0 {
            let is_needed = match get_at(socket, *option) {
                Ok(default) => default != *value,
                // Kernels differ in the options that they accept for a kind of socket.
                Err(error) => !matches!(error.raw_os_error(), Some(libc::ENOPROTOOPT | libc::EOPNOTSUPP)),
            };
            if is_needed {
                set_at(socket, *option, value)
                    .map_err(|error| io::Error::other(format!("option {name} of level {level}: {error}")))?;
            }
        }
        Ok(())
    }
}
