//! The listening sockets in `/proc/PID/net/tcp` and `tcp6`.

use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use rustix::fs::OFlags;

use crate::Pid;

/// `TCP_LISTEN`, as the tables show it.
const LISTENING: &str = "0A";

/// A TCP socket that listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpListener {
    pub address: SocketAddr,
    pub inode: u64,
}

impl TcpListener {
    /// Lists those in the network namespace of `pid`.
    pub fn all(pid: Pid) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        for table in tables(pid)? {
            // Listeners come first, and a busy machine has many thousands of connections.
            for line in table {
                let Some(listener) = Self::parse(&line?) else {
                    break;
                };
                all.push(listener);
            }
        }
        Ok(all)
    }

    /// Returns whether the network namespace of `pid` has a connection to or from `port`. A closed one stays for a minute.
    pub fn has_connections(pid: Pid, port: u16) -> io::Result<bool> {
        let suffix = format!(":{port:04X}");
        for line in tables(pid)?.into_iter().flatten() {
            let line = line?;
            if let [_, local, remote, state, ..] = Vec::from_iter(line.split_ascii_whitespace())[..]
                && state != LISTENING
                && (local.ends_with(&suffix) || remote.ends_with(&suffix))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn parse(line: &str) -> Option<Self> {
        let fields = Vec::from_iter(line.split_ascii_whitespace());
        let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };

        // The kernel prints each four bytes of the address as a number in its own byte order.
        let (address, port) = local.split_once(':')?;
        let mut octets = Vec::new();
        for word in address.as_bytes().chunks(8) {
            octets.extend(
                u32::from_str_radix(str::from_utf8(word).ok()?, 16)
                    .ok()?
                    .to_ne_bytes(),
            );
        }
        let ip = match <[u8; 4]>::try_from(&octets[..]) {
            Ok(octets) => IpAddr::from(octets),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(&octets[..]).ok()?),
        };

        Some(Self {
            address: SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?),
            inode: inode.parse().ok()?,
        })
    }
}

/// Returns the rows of each table.
fn tables(pid: Pid) -> io::Result<Vec<impl Iterator<Item = io::Result<String>>>> {
    let mut tables = Vec::new();
    for name in ["tcp", "tcp6"] {
        match super::open(&format!("{pid}/net/{name}"), OFlags::RDONLY) {
            Err(error) if name == "tcp6" && error.kind() == io::ErrorKind::NotFound => {}
            table => tables.push(BufReader::new(table?).lines().skip(1)),
        }
    }
    Ok(tables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_are_found_and_connections_are_not() {
        for server in ["127.0.0.1:0", "[::1]:0"]
            .into_iter()
            .flat_map(std::net::TcpListener::bind)
        {
            let address = server.local_addr().unwrap();
            let _client = std::net::TcpStream::connect(address).unwrap();

            let mut found = TcpListener::all(Pid::new(std::process::id())).unwrap();
            found.retain(|listener| listener.address == address);
            let inode = rustix::fs::fstat(&server).unwrap().st_ino;
            assert_eq!(found, [TcpListener { address, inode }]);
        }
    }

    #[test]
    fn only_lines_of_listeners_are_accepted() {
        let line = "0: 0100007F:1F40 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 4711 1";
        assert_eq!(TcpListener::parse(line).unwrap().address.port(), 8000);

        afield_fuzz::run(&[line.into()], |_, bytes| {
            let line = String::from_utf8_lossy(bytes);
            assert!(TcpListener::parse(&line).is_none() || line.contains(LISTENING));
        });
    }
}
