//! The job's network namespace.
//!
//! Its only interface is loopback, to which every address is routed. When a member addresses another machine, init binds that
//! address, and the relay carries the data on. The job's sockets are thus real ones, and no packet can leave the namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use afield_guests::contained::addresses::SECOND_V6;
use afield_linux::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

/// The index of the loopback interface.
const LOOPBACK: [u8; 4] = 1_u32.to_ne_bytes();
/// With `AI_ADDRCONFIG`, the resolver omits a family unless the machine has more than its usual loopback address. But Open MPI
/// rejects loopback if there are two IPv4 addresses. So this one is the *peer* of the usual one, which only the resolver examines.
const PEER_V4: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);
/// Returns the address at which packets for `address` arrive.
pub(super) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(match address.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        other => other,
    });
    address
}

pub(crate) fn family_of(address: SocketAddr) -> AddressFamily {
    if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    }
}

/// The other sockets that may have the same address.
#[derive(Clone, Copy)]
pub(super) struct Reuse {
    /// Those with `SO_REUSEADDR`, as most servers set it.
    pub address: bool,
    /// Those with `SO_REUSEPORT`, even if they listen.
    pub port: bool,
}

impl Reuse {
    pub const NONE: Self = Self {
        address: false,
        port: false,
    };
    pub const ADDRESS: Self = Self {
        address: true,
        port: false,
    };
    pub const PORT: Self = Self {
        address: false,
        port: true,
    };
    pub const BOTH: Self = Self {
        address: true,
        port: true,
    };
}

/// Returns a non-blocking socket with any machine's address.
pub(super) fn bind(address: SocketAddr, kind: SocketType, reuse: Reuse) -> Result<OwnedFd, Errno> {
    let socket = net::socket_with(family_of(address), kind, SocketFlags::NONBLOCK, None)?;
    crate::sys::make_transparent(&socket)?;
    net::sockopt::set_socket_reuseaddr(&socket, reuse.address)?;
    net::sockopt::set_socket_reuseport(&socket, reuse.port)?;
    net::bind(&socket, &address)?;
    Ok(socket)
}

/// Returns the address from which a UDP socket sends to `destination`. A socket without a port gets one, as it would when it sends.
pub(super) fn source_of(socket: &OwnedFd, destination: SocketAddr) -> Result<SocketAddr, Errno> {
    let mut source = local_address(socket)?;
    if source.port() == 0 {
        net::bind(socket, &source)?;
        source = local_address(socket)?;
    }

    let mut ip = source.ip().to_canonical();
    if ip.is_unspecified() {
        let probe = net::socket(family_of(destination), SocketType::DGRAM, None)?;
        net::connect(&probe, &destination)?;
        ip = local_address(&probe)?.ip();
    }
    Ok(SocketAddr::new(ip, source.port()))
}

pub(super) fn local_address(socket: &OwnedFd) -> Result<SocketAddr, Errno> {
    Ok(SocketAddr::try_from(net::getsockname(socket)?)?)
}

/// Sets up the calling thread's network namespace.
///
/// # References
/// rtnetlink(7)
pub fn configure() -> io::Result<()> {
    let socket = net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    let add_address = |family: i32, prefix: u8, address: &[u8], peer: &[u8]| {
        let head = [family as u8, prefix, libc::IFA_F_NODAD as u8, libc::RT_SCOPE_HOST];
        request(
            &socket,
            libc::RTM_NEWADDR,
            &[
                &head,
                &LOOPBACK,
                &attribute(libc::IFA_LOCAL, address),
                &attribute(libc::IFA_ADDRESS, peer),
            ],
        )
    };
    let add_default_route = |family: i32, kind: u8, source: &[u8]| {
        let head = [
            family as u8,
            0,
            0,
            0,
            libc::RT_TABLE_MAIN,
            libc::RTPROT_BOOT,
            libc::RT_SCOPE_LINK,
            kind,
            0,
            0,
            0,
            0,
        ];
        request(
            &socket,
            libc::RTM_NEWROUTE,
            &[&head, &attribute(libc::RTA_OIF, &LOOPBACK), source],
        )
    };

    // The kernel would add its own address when the interface comes up.
    add_address(libc::AF_INET, 8, &Ipv4Addr::LOCALHOST.octets(), &PEER_V4.octets())?;
    let up = libc::IFF_UP.to_ne_bytes();
    request(&socket, libc::RTM_SETLINK, &[&[0; 4], &LOOPBACK, &up, &up])?;

    // A local route would let members bind any IPv4 address. IPv6 accepts no other kind on loopback.
    add_default_route(
        libc::AF_INET,
        libc::RTN_UNICAST,
        &attribute(libc::RTA_PREFSRC, &Ipv4Addr::LOCALHOST.octets()),
    )?;
    match add_address(libc::AF_INET6, 128, &SECOND_V6.octets(), &SECOND_V6.octets()) {
        // The node has no IPv6.
        Err(Errno::EOPNOTSUPP | Errno::EAFNOSUPPORT | Errno::EACCES) => Ok(()),
        added => Ok(added.and_then(|()| add_default_route(libc::AF_INET6, libc::RTN_LOCAL, &[]))?),
    }
}

/// The value's length must be a multiple of four.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    [
        &(4 + value.len() as u16).to_ne_bytes(),
        &kind.to_ne_bytes(),
        value,
    ]
    .concat()
}

fn request(socket: &OwnedFd, kind: u16, parts: &[&[u8]]) -> Result<(), Errno> {
    const HEADER_BYTES: usize = size_of::<libc::nlmsghdr>();

    let (body, flags) = (
        parts.concat(),
        (libc::NLM_F_REQUEST | libc::NLM_F_ACK | libc::NLM_F_CREATE) as u16,
    );
    let length = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes();
    rustix::io::write(
        socket,
        &[
            &length[..],
            &kind.to_ne_bytes(),
            &flags.to_ne_bytes(),
            &[0; 8],
            &body,
        ]
        .concat(),
    )?;

    let mut answer = [0; HEADER_BYTES + 4];
    rustix::io::read(socket, &mut answer)?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(Errno::from_raw(-error)),
    }
}
