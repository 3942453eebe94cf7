//! Addresses of hosts that have a name.
//!
//! This program is linked statically. The C library's own look-up loads the modules that `/etc/nsswitch.conf` names, which need the system's C library;
//! where that is another version the process crashes. So a program of the system is asked (`getent`).

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Longest wait for the answer; name servers that do not answer are given up after this as a rule.
const LOOK_UP_TIME_MAX: Duration = Duration::from_secs(15);

/// Most that is read of an answer.
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// The addresses of `HOST:PORT`, in the order in which they are to be tried.
///
/// # Errors
/// In words for the user; it is not an address, or the name has none.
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
    // An option to the program that is asked.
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

/// Whether there is something to read, or the end, in time. All of an answer is written at once.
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

/// Lines of an address, a kind of socket and a name; each address comes once for each kind.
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
    fn addresses_are_taken_as_they_are() {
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
