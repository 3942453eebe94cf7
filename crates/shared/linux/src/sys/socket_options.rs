//! Gets and sets, as raw bytes, the options that determine a UNIX, TCP or UDP socket's behaviour.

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
const IP_RECVERR_RFC4884: i32 = 26;
const IP_LOCAL_PORT_RANGE: i32 = 51;
const IPV6_RECVERR_RFC4884: i32 = 31;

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

/// The readable and writable options of TCP and UDP sockets besides [`OPTIONS`], by level.
///
/// The kernel changes some others by itself, such as `TCP_MAXSEG`. They affect only speed, as does `TCP_CONGESTION`.
#[rustfmt::skip]
const INTERNET_OPTIONS: [(i32, &[i32]); 5] = {
    use libc::*;
    [
        (IPPROTO_IP, &[
            IP_TOS, IP_TTL, IP_RECVOPTS, IP_RETOPTS, IP_PKTINFO, IP_MTU_DISCOVER, IP_RECVERR, IP_RECVTTL, IP_RECVTOS,
            IP_FREEBIND, IP_PASSSEC, IP_TRANSPARENT, IP_RECVORIGDSTADDR, IP_MINTTL, IP_CHECKSUM, IP_BIND_ADDRESS_NO_PORT,
            IP_RECVFRAGSIZE, IP_MULTICAST_IF, IP_MULTICAST_TTL, IP_MULTICAST_LOOP, IP_MULTICAST_ALL, IP_UNICAST_IF,
            IP_OPTIONS, self::IP_RECVERR_RFC4884, self::IP_LOCAL_PORT_RANGE,
        ]),
        (IPPROTO_IPV6, &[
            IPV6_V6ONLY, IPV6_TCLASS, IPV6_UNICAST_HOPS, IPV6_MTU_DISCOVER, IPV6_DONTFRAG, IPV6_RECVERR, IPV6_RECVPKTINFO,
            IPV6_RECVHOPLIMIT, IPV6_RECVHOPOPTS, IPV6_RECVRTHDR, IPV6_RECVDSTOPTS, IPV6_RECVPATHMTU, IPV6_RECVTCLASS,
            IPV6_RECVORIGDSTADDR, IPV6_RECVFRAGSIZE, IPV6_FLOWINFO, IPV6_FLOWINFO_SEND, IPV6_AUTOFLOWLABEL, IPV6_MINHOPCOUNT,
            IPV6_ADDR_PREFERENCES, IPV6_MULTICAST_IF, IPV6_MULTICAST_HOPS, IPV6_MULTICAST_LOOP, IPV6_MULTICAST_ALL,
            IPV6_UNICAST_IF, IPV6_HOPOPTS, IPV6_RTHDRDSTOPTS, IPV6_RTHDR, IPV6_DSTOPTS, IPV6_2292PKTINFO, IPV6_2292HOPOPTS,
            IPV6_2292DSTOPTS, IPV6_2292RTHDR, IPV6_2292HOPLIMIT, self::IPV6_RECVERR_RFC4884,
        ]),
        (IPPROTO_TCP, &[
            TCP_NODELAY, TCP_CORK, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_SYNCNT, TCP_LINGER2, TCP_DEFER_ACCEPT,
            TCP_USER_TIMEOUT, TCP_NOTSENT_LOWAT, TCP_SAVE_SYN, TCP_INQ,
        ]),
        (IPPROTO_UDP, &[UDP_CORK, UDP_NO_CHECK6_TX, UDP_NO_CHECK6_RX, UDP_SEGMENT, UDP_GRO, UDP_ENCAP]),
        (SOL_SOCKET, &[SO_BINDTODEVICE, SO_ZEROCOPY]),
    ]
};

/// Returns the level and name of each option that [`get_at`] and [`set_at`] accept, in the order in which to set them.
pub fn all() -> impl Iterator<Item = (i32, i32)> {
    INTERNET_OPTIONS
        .into_iter()
        .chain([(libc::SOL_SOCKET, &OPTIONS[..])])
        .flat_map(|(level, names)| names.iter().map(move |name| (level, *name)))
}

/// Maximum size of an option value, other than a header: a `struct timeval`.
pub const VALUE_BYTES_MAX: usize = 16;

/// Maximum size of an IPv6 extension header.
const HEADER_BYTES_MAX: usize = 2048;

/// Returns the value of one of [`OPTIONS`].
///
/// # Errors
/// `ENOPROTOOPT` if the option is not in the list or the kernel does not support it.
///
/// # References
/// socket(7), unix(7)
pub fn get(socket: BorrowedFd<'_>, name: i32) -> io::Result<Vec<u8>> {
    get_at(socket, unix_option(name)?)
}

fn unix_option(name: i32) -> Result<(i32, i32), Errno> {
    OPTIONS
        .contains(&name)
        .then_some((libc::SOL_SOCKET, name))
        .ok_or(Errno::ENOPROTOOPT)
}

/// Like [`get`], for any of [`all`] options.
pub fn get_at(socket: BorrowedFd<'_>, option: (i32, i32)) -> io::Result<Vec<u8>> {
    if !all().any(|known| known == option) {
        return Err(Errno::ENOPROTOOPT.into());
    }

    let mut value = [0; HEADER_BYTES_MAX];
    let length = get_listed(socket, option, &mut value)?;
    Ok(value[..length.min(HEADER_BYTES_MAX)].to_vec())
}

/// Returns whether the kernel runs a protocol, such as TLS, on top of a TCP connection.
pub fn has_upper_layer(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(get_listed(
        socket,
        (libc::IPPROTO_TCP, libc::TCP_ULP),
        &mut [0; VALUE_BYTES_MAX],
    )? > 0)
}

/// Returns whether a packet filter may be attached to a socket.
pub fn may_have_filter(socket: BorrowedFd<'_>) -> bool {
    // With an empty buffer, the length is the number of instructions. The call fails for an eBPF filter.
    !matches!(
        get_listed(socket, (libc::SOL_SOCKET, libc::SO_GET_FILTER), &mut []),
        Ok(0)
    )
}

/// Returns whether the kernel holds memory for a socket's options, as it does for multicast memberships.
pub fn has_option_memory(socket: BorrowedFd<'_>) -> bool {
    // The kernel cuts the array of counters after this one.
    let mut counters = [0; (libc::SK_MEMINFO_OPTMEM as usize + 1) * size_of::<u32>()];
    get_listed(socket, (libc::SOL_SOCKET, libc::SO_MEMINFO), &mut counters).is_err()
        || !counters.ends_with(&0u32.to_ne_bytes())
}

fn get_listed(socket: BorrowedFd<'_>, (level, name): (i32, i32), value: &mut [u8]) -> io::Result<usize> {
    let mut length = value.len() as libc::socklen_t;
    // SAFETY: `value` has `length` bytes, and the kernel writes no more for these options.
    let outcome = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            name,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if outcome != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(length as usize)
}

/// Sets one of [`OPTIONS`] to a value in the form that [`get`] returns.
///
/// # Errors
/// The same as [`get`], or any error from `setsockopt`.
pub fn set(socket: BorrowedFd<'_>, name: i32, value: &[u8]) -> io::Result<()> {
    set_at(socket, unix_option(name)?, value)
}

/// Like [`set`], for any of [`all`] options.
pub fn set_at(socket: BorrowedFd<'_>, option: (i32, i32), value: &[u8]) -> io::Result<()> {
    if !all().any(|known| known == option) {
        return Err(Errno::ENOPROTOOPT.into());
    }
    // The kernel doubles the requested buffer sizes.
    let half = match (option, value.first_chunk()) {
        ((libc::SOL_SOCKET, libc::SO_SNDBUF | libc::SO_RCVBUF), Some(size)) => {
            Some((i32::from_ne_bytes(*size) / 2).to_ne_bytes())
        }
        _ => None,
    };
    let value = half.as_ref().map_or(value, |half| &half[..]);
    set_listed(socket, option, value)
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
        assert!(!may_have_filter(one.as_fd()));
        // Options that contain pointers are rejected.
        assert!(set(one.as_fd(), libc::SO_ATTACH_FILTER, &[0; 16]).is_err());
        assert!(get(one.as_fd(), libc::SO_ATTACH_FILTER).is_err());
    }
}
