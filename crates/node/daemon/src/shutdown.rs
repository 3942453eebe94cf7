//! Delays a system shutdown until guests have migrated off a node started over ssh.
//!
//! At shutdown, systemd ends login sessions, which would cut the connection to home before any guest could
//! migrate. An inhibitor lock makes logind announce the shutdown and wait up to `InhibitDelayMaxSec`. logind
//! grants the lock to ordinary users only where polkit runs.
//!
//! The D-Bus connection serves only to obtain the lock and to wake the waiting thread. No message is parsed:
//! after each one, `busctl` asks logind whether a shutdown has begun, so another user's forged signal has no
//! effect.
//!
//! # References
//!
//! org.freedesktop.login1(5); the D-Bus specification, "Message Protocol"

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use afield_guests::sys::sockets::receive_with;

use crate::logind;

const SYSTEM_BUS: &str = "/run/dbus/system_bus_socket";

/// Read timeout while authenticating to the D-Bus system bus.
const AUTHENTICATION_TIME_MAX: Duration = Duration::from_secs(30);

/// Minimum interval between queries to logind about whether a shutdown has begun. Every D-Bus message
/// triggers a query, so this bounds the work that other users can cause.
const QUERY_PERIOD: Duration = Duration::from_millis(100);

/// Maximum number of attempts to ask logind whether a shutdown has begun. The node asks after each D-Bus
/// message, and the query can time out under heavy load.
const QUERY_ATTEMPTS: usize = 3;

/// Destination, object path and interface of a D-Bus method call.
type Target = [&'static str; 3];

const BUS: Target = [
    "org.freedesktop.DBus",
    "/org/freedesktop/DBus",
    "org.freedesktop.DBus",
];

/// Blocks until systemd-logind announces a system shutdown. Returns the inhibitor lock that delays the
/// shutdown until it is closed, or `None` if logind did not grant one.
pub fn await_announcement() -> io::Result<Option<OwnedFd>> {
    watch(connect()?, || {
        logind::is_true(logind::MANAGER, "PreparingForShutdown")
    })
}

/// Waits for a system shutdown to begin. First asks logind for an inhibitor lock that delays the shutdown.
/// Then calls `has_begun` after each D-Bus message, until the result is true. Returns the lock if logind
/// granted it.
fn watch(
    mut bus: UnixStream,
    mut has_begun: impl FnMut() -> io::Result<bool>,
) -> io::Result<Option<OwnedFd>> {
    let rule = "type='signal',sender='org.freedesktop.login1',member='PrepareForShutdown'";
    let lock = [
        "shutdown",
        "afield",
        "Moving processes to other machines",
        "delay",
    ];
    bus.write_all(&method_call(1, BUS, "Hello", &[]))?;
    bus.write_all(&method_call(2, BUS, "AddMatch", &[rule]))?;
    bus.write_all(&method_call(3, logind::MANAGER, "Inhibit", &lock))?;
    let mut granted = None;
    loop {
        let received = receive_with(&bus, &mut [0; 4096])?;
        if received.count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        granted = granted.or(received.descriptor);
        // A query can time out on a node that is fully loaded, which is no reason to give up the lock.
        if (0..QUERY_ATTEMPTS).find_map(|_| has_begun().ok()) == Some(true) {
            return Ok(granted);
        }
        std::thread::sleep(QUERY_PERIOD);
    }
}

/// Connects to the system bus as this user, with descriptor passing.
fn connect() -> io::Result<UnixStream> {
    let mut bus = UnixStream::connect(SYSTEM_BUS)?;
    bus.set_read_timeout(Some(AUTHENTICATION_TIME_MAX))?;
    bus.write_all(b"\0AUTH EXTERNAL\r\nDATA\r\nNEGOTIATE_UNIX_FD\r\n")?;
    let mut replies = Vec::new();
    while !replies.ends_with(b"AGREE_UNIX_FD\r\n") {
        let mut byte = [0];
        bus.read_exact(&mut byte)?;
        replies.extend(byte);
        if replies.len() > 256 {
            return Err(io::Error::other("the system bus refuses this user"));
        }
    }
    bus.write_all(b"BEGIN\r\n")?;
    bus.set_read_timeout(None)?;
    Ok(bus)
}

/// Encodes a D-Bus method call whose arguments are all strings.
fn method_call(
    serial: u32,
    [destination, path, interface]: Target,
    member: &str,
    arguments: &[&str],
) -> Vec<u8> {
    fn align(bytes: &mut Vec<u8>, boundary: usize) {
        bytes.resize(bytes.len().next_multiple_of(boundary), 0);
    }
    fn string(bytes: &mut Vec<u8>, text: &str) {
        align(bytes, 4);
        bytes.extend((text.len() as u32).to_le_bytes());
        bytes.extend(text.bytes().chain([0]));
    }
    let mut body = Vec::new();
    arguments.iter().for_each(|argument| string(&mut body, argument));
    // Each header field is its code, the signature of its value, and the value.
    let mut fields = vec![8, 1, b'g', 0, arguments.len() as u8];
    fields.extend(arguments.iter().map(|_| b's').chain([0]));
    for (code, kind, value) in [
        (1, b'o', path),
        (2, b's', interface),
        (3, b's', member),
        (6, b's', destination),
    ] {
        align(&mut fields, 8);
        fields.extend([code, 1, kind, 0]);
        string(&mut fields, value);
    }
    // Little-endian, a method call, no flags, version 1.
    let mut message = vec![b'l', 1, 0, 1];
    for number in [body.len() as u32, serial, fields.len() as u32] {
        message.extend(number.to_le_bytes());
    }
    message.extend(fields);
    align(&mut message, 8);
    message.extend(body);
    message
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use afield_guests::sys::sockets::send_with;

    use super::*;

    #[test]
    fn the_lock_is_held_until_logind_confirms_a_shutdown() {
        let (bus, mut logind) = UnixStream::pair().unwrap();
        let (mut released, lock) = UnixStream::pair().unwrap();
        released.set_nonblocking(true).unwrap();
        send_with(&logind, b"granted", lock.as_fd()).unwrap();
        drop(lock);
        let timeouts = (0..=QUERY_ATTEMPTS).map(|_| Err(io::ErrorKind::TimedOut.into()));
        let mut answers = timeouts.chain([Ok(false), Ok(true)]);
        let granted = watch(bus, || {
            logind.write_all(b"signal").unwrap();
            answers.next().unwrap()
        });
        assert!(answers.next().is_none());
        assert_eq!(
            released.read(&mut [0]).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        assert!(granted.unwrap().is_some());
    }

    #[test]
    fn a_lost_bus_is_no_shutdown() {
        let (bus, logind) = UnixStream::pair().unwrap();
        logind.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(watch(bus, || Ok(true)).is_err());
    }

    #[test]
    fn calls_are_aligned() {
        let expected = b"l\x01\0\x01\x0e\0\0\0\x07\0\0\0\x42\0\0\0\
                         \x08\x01g\0\x02ss\0\
                         \x01\x01o\0\x02\0\0\0/p\0\0\0\0\0\0\
                         \x02\x01s\0\x01\0\0\0i\0\0\0\0\0\0\0\
                         \x03\x01s\0\x01\0\0\0M\0\0\0\0\0\0\0\
                         \x06\x01s\0\x01\0\0\0d\0\0\0\0\0\0\0\
                         \x01\0\0\0a\0\0\0\x01\0\0\0b\0";
        assert_eq!(method_call(7, ["d", "/p", "i"], "M", &["a", "b"]), expected);
    }
}
