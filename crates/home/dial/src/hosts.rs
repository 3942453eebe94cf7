//! Host name resolution.
//!
//! This program is statically linked. The libc resolver loads the modules named in `/etc/nsswitch.conf`,
//! which need the system's libc and crash the process if its version differs. Names are therefore resolved by
//! running the system's `getent`.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Timeout for a name lookup. Resolvers normally give up on unresponsive name servers by then.
const LOOK_UP_TIME_MAX: Duration = Duration::from_secs(15);

/// Maximum number of bytes read from `getent`.
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// Resolves `HOST:PORT` to addresses, in the order in which to try them.
///
/// # Errors
/// Fails with a user-readable message if `text` is malformed or the name does not resolve.
pub fn addresses(text: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = text
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)))
        .ok_or_else(|| io::Error::other("not an address (HOST:PORT)"))?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let ips = match bare.unwrap_or(host).parse() {
        Ok(ip) => vec![ip],
        Err(_) => look_up(host)?,
    };
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    // `getent` would parse this as an option.
    if host.starts_with('-') {
        return Err(io::Error::other("not a host name"));
    }
    let mut command = Command::new("getent");
    command.args(["ahosts", host]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = match command.spawn() {
        Err(error) if error.kind() == io::ErrorKind::NotFound && host == "localhost" => {
            return Ok(vec![Ipv4Addr::LOCALHOST.into()]);
        }
        Err(error) => {
            let why = format!(
                "names are looked up by `getent`, which cannot be executed ({error}): use the host's address"
            );
            return Err(io::Error::other(why));
        }
        Ok(child) => child,
    };
    let mut answer = String::new();
    let in_time = match child.stdout.take() {
        Some(output) if is_ready(output.as_fd(), LOOK_UP_TIME_MAX) => {
            output.take(ANSWER_BYTES_MAX).read_to_string(&mut answer).is_ok()
        }
        _ => false,
    };
    if !in_time {
        let _ = child.kill();
    }
    child.wait()?;
    match parse(&answer) {
        ips if !ips.is_empty() => Ok(ips),
        _ if !in_time => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the name lookup timed out",
        )),
        _ => Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address")),
    }
}

/// Waits up to `time_max` for data or EOF. One wait suffices because `getent` writes all its output at once.
fn is_ready(file: std::os::fd::BorrowedFd<'_>, time_max: Duration) -> bool {
    let deadline = Instant::now() + time_max;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let limit = Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: i64::from(left.subsec_nanos()),
        };
        match poll(&mut [PollFd::new(&file, PollFlags::IN)], Some(&limit)) {
            Err(rustix::io::Errno::INTR) => {}
            result => return matches!(result, Ok(1..)),
        }
    }
}

/// Parses `getent ahosts` output: lines of address, socket type and name, with each address listed once per
/// type.
fn parse(answer: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let address = words.next()?.parse().ok()?;
        (words.next()? == "STREAM").then_some(address)
    };
    answer.lines().filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literal_addresses_are_not_resolved() {
        let of = |text| addresses(text).map(|found| found[0].to_string());
        assert_eq!(of("10.0.0.7:70").unwrap(), "10.0.0.7:70");
        assert_eq!(of("[::1]:70").unwrap(), "[::1]:70");
        for wrong in ["10.0.0.7", "host:", "host:70000", "-s:70", ":70"] {
            assert!(of(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_are_looked_up() {
        assert!(
            addresses("localhost:70")
                .unwrap()
                .iter()
                .all(|found| found.ip().is_loopback() && found.port() == 70)
        );
        let answer =
            "192.0.2.1  STREAM a.example\n192.0.2.1  DGRAM  \n192.0.2.1  RAW    \n2001:db8::1 STREAM \n";
        assert_eq!(
            parse(answer),
            [[192, 0, 2, 1].into(), "2001:db8::1".parse::<IpAddr>().unwrap()]
        );
        assert!(parse("fe80::1%eth0 STREAM x\nx\n\n").is_empty());
    }
}
