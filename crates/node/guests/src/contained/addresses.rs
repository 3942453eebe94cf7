//! Says which addresses of a contained job's network lead home.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

pub const DNS_PORT: u16 = 53;
/// The second address of a job's loopback. With `AI_ADDRCONFIG`, the resolver would omit IPv6 without it.
pub const SECOND_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// Returns whether `address` is one of the job's own.
pub fn is_own(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() || address.is_unspecified() || address == SECOND_V6
}

/// Returns whether a job's connection to `address` is made at home. Home's resolver may be on its loopback.
pub fn leads_home(address: SocketAddr, home_ports: &[u16]) -> bool {
    !is_own(address.ip()) || address.port() == DNS_PORT || home_ports.contains(&address.port())
}
