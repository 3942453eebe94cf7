//! Gets and sets, as raw bytes, the options that determine a UNIX or TCP socket's behaviour.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::Errno;

pub const SO_PASSPIDFD: i32 = 76;
const SO_PASSRIGHTS: i32 = 83;
const SO_TIMESTAMP_NEW: i32 = 63;
const SO_TIMESTAMPNS_NEW: i32 = 64;
const SO_TIMESTAMPING_NEW: i32 = 65;
const SO_PREFER_BUSY_POLL: i32 = 69;
pub const SO_BUF_LOCK: i32 = 72;
const SO_RCVMARK: i32 = 75;
const SO_RCVPRIORITY: i32 = 82;

/// Linux does not report this option's value, so a socket that has it cannot be recreated.
pub const SO_INQ: i32 = 84;

/// The readable and writable `SOL_SOCKET` options of UNIX sockets. Not every kernel supports all of
/// them.
pub const OPTIONS: [i32; 41] = [
    libc::SO_SNDBUF,
    libc::SO_RCVBUF,
    libc::SO_OOBINLINE,
    libc::SO_PASSCRED,
    libc::SO_RCVLOWAT,
    libc::SO_RCVTIMEO,
    libc::SO_SNDTIMEO,
    libc::SO_PASSSEC,
    libc::SO_PEEK_OFF,
    SO_PASSPIDFD,
    SO_PASSRIGHTS,
    // Each of these overrides a part of the earlier ones.
    libc::SO_TIMESTAMPING,
    SO_TIMESTAMPING_NEW,
    libc::SO_TIMESTAMP,
    libc::SO_TIMESTAMPNS,
    SO_TIMESTAMP_NEW,
    SO_TIMESTAMPNS_NEW,
    libc::SO_PRIORITY,
    libc::SO_KEEPALIVE,
    libc::SO_REUSEADDR,
    libc::SO_BROADCAST,
    libc::SO_DONTROUTE,
    libc::SO_LINGER,
    libc::SO_DEBUG,
    libc::SO_NO_CHECK,
    libc::SO_REUSEPORT,
    libc::SO_MARK,
    libc::SO_RXQ_OVFL,
    libc::SO_WIFI_STATUS,
    libc::SO_NOFCS,
    libc::SO_LOCK_FILTER,
    libc::SO_SELECT_ERR_QUEUE,
    libc::SO_BUSY_POLL,
    libc::SO_MAX_PACING_RATE,
    libc::SO_INCOMING_CPU,
    libc::SO_TXTIME,
    libc::SO_BINDTOIFINDEX,
    SO_PREFER_BUSY_POLL,
    SO_RCVMARK,
    SO_RCVPRIORITY,
    // Setting a buffer's size changes this one.
    SO_BUF_LOCK,
];

/// Maximum size of an option value: a `struct timeval`.
pub const VALUE_BYTES_MAX: usize = 16;

/// Returns the value of one of [`OPTIONS`].
///
/// # Errors
/// `ENOPROTOOPT` if the option is not in the list or the kernel does not support it.
///
/// # References
/// socket(7), unix(7)
pub fn get(socket: BorrowedFd<'_>, name: i32) -> io::Result<Vec<u8>> {
    if !OPTIONS.contains(&name) {
        return Err(Errno::ENOPROTOOPT.into());
    }
    let mut value = vec![0; VALUE_BYTES_MAX];
    let mut length = VALUE_BYTES_MAX as libc::socklen_t;
    // SAFETY: `value` has `length` bytes, and the kernel writes no more for these options.
    let outcome = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            name,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if outcome != 0 {
        return Err(io::Error::last_os_error());
    }
    value.truncate(length as usize);
    Ok(value)
}

/// Sets one of [`OPTIONS`] to a value in the form that [`get`] returns.
///
/// # Errors
/// The same as [`get`], or any error from `setsockopt`.
pub fn set(socket: BorrowedFd<'_>, name: i32, value: &[u8]) -> io::Result<()> {
    if !OPTIONS.contains(&name) {
        return Err(Errno::ENOPROTOOPT.into());
    }
    // The kernel doubles the requested buffer sizes.
    let half = match (name, value.first_chunk()) {
        (libc::SO_SNDBUF | libc::SO_RCVBUF, Some(size)) => {
            Some((i32::from_ne_bytes(*size) / 2).to_ne_bytes())
        }
        _ => None,
    };
    let value = half.as_ref().map_or(value, |half| &half[..]);
    set_listed(socket, (libc::SOL_SOCKET, name), value)
}

/// Returns whether a TCP socket's option needs no privilege, and has no effect on where its packets go.
pub fn is_plain_tcp((level, name): (i32, i32)) -> bool {
    use libc::*;

    let names: &[i32] = match level {
        SOL_SOCKET => &[
            SO_REUSEADDR,
            SO_REUSEPORT,
            SO_KEEPALIVE,
            SO_LINGER,
            SO_BROADCAST,
            SO_OOBINLINE,
            SO_SNDBUF,
            SO_RCVBUF,
            SO_RCVLOWAT,
            SO_RCVTIMEO,
            SO_SNDTIMEO,
        ],
        IPPROTO_TCP => &[
            TCP_NODELAY,
            TCP_MAXSEG,
            TCP_CORK,
            TCP_KEEPIDLE,
            TCP_KEEPINTVL,
            TCP_KEEPCNT,
            TCP_SYNCNT,
            TCP_LINGER2,
            TCP_WINDOW_CLAMP,
            TCP_QUICKACK,
            TCP_USER_TIMEOUT,
            TCP_NOTSENT_LOWAT,
            TCP_INQ,
        ],
        IPPROTO_IP => &[
            IP_TOS,
            IP_TTL,
            IP_MTU_DISCOVER,
            IP_RECVERR,
            IP_BIND_ADDRESS_NO_PORT,
        ],
        IPPROTO_IPV6 => &[
            IPV6_V6ONLY,
            IPV6_TCLASS,
            IPV6_UNICAST_HOPS,
            IPV6_MTU_DISCOVER,
            IPV6_RECVERR,
        ],
        _ => &[],
    };
    names.contains(&name)
}

/// Sets a [plain](is_plain_tcp) option, given as its level and name.
///
/// # Errors
/// `ENOPROTOOPT` for any other option, or any error from `setsockopt`.
pub fn set_plain_tcp(socket: BorrowedFd<'_>, option: (i32, i32), value: &[u8]) -> io::Result<()> {
    match is_plain_tcp(option) {
        true => set_listed(socket, option, value),
        false => Err(Errno::ENOPROTOOPT.into()),
    }
}

fn set_listed(socket: BorrowedFd<'_>, (level, name): (i32, i32), value: &[u8]) -> io::Result<()> {
    // SAFETY: the kernel reads at most `value.len()` bytes, and none of these options contains a pointer.
    let outcome = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            value.as_ptr().cast(),
            value.len() as libc::socklen_t,
        )
    };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Returns the value of an integer or boolean option.
///
/// # Errors
/// The same as [`get`].
pub fn number(socket: BorrowedFd<'_>, name: i32) -> io::Result<i32> {
    let value = get(socket, name)?;
    let number = value.first_chunk().ok_or(io::ErrorKind::InvalidData)?;
    Ok(i32::from_ne_bytes(*number))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn reported_options_can_be_set() {
        let (one, other) = UnixStream::pair().unwrap();
        one.set_read_timeout(Some(std::time::Duration::from_millis(1500)))
            .unwrap();
        set(one.as_fd(), libc::SO_SNDBUF, &60_000i32.to_ne_bytes()).unwrap();
        set(one.as_fd(), libc::SO_PEEK_OFF, &3i32.to_ne_bytes()).unwrap();
        for name in OPTIONS {
            if let Ok(value) = get(one.as_fd(), name)
                && value != get(other.as_fd(), name).unwrap()
            {
                set(other.as_fd(), name, &value).unwrap();
                assert_eq!(get(other.as_fd(), name).unwrap(), value, "{name}");
            }
        }
        assert_eq!(number(other.as_fd(), libc::SO_SNDBUF).unwrap(), 60_000);
        assert_eq!(other.read_timeout().unwrap().unwrap().as_millis(), 1500);
        // Options that contain pointers are rejected.
        assert!(set(one.as_fd(), libc::SO_ATTACH_FILTER, &[0; 16]).is_err());
        assert!(get(one.as_fd(), libc::SO_ATTACH_FILTER).is_err());
    }
}
