//! Passes a job's `sd_notify` messages to home's service manager, which sees the deputy as their sender, even if that has given up root.
//!
//! Their descriptors are closed, after all earlier messages have been sent. That completes a barrier.
//!
//! # References
//! sd_notify(3)

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::PollFlags;
use rustix::net::{self, AddressFamily, SendFlags, SocketType};

use super::tasks::{Task, Tasks};
use crate::services::notify_address;

/// More than systemd accepts.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The assignments that refer to a descriptor, or to a pid of the job, which home would take for one of its own.
const LOCAL_PREFIXES: [&[u8]; 3] = [b"MAINPID", b"BARRIER=", b"FDSTORE="];

pub(super) struct Notifier {
    /// Home's value of `NOTIFY_SOCKET`.
    pub address: Vec<u8>,
    pub socket: OwnedFd,
}

impl Notifier {
    fn send(&self, message: &[u8]) -> rustix::io::Result<usize> {
        let home = net::socket(AddressFamily::UNIX, SocketType::DGRAM, None)?;
        net::sendto(
            home,
            message,
            SendFlags::NOSIGNAL,
            &notify_address(&self.address)?,
        )
    }
}

impl Task for Notifier {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        vec![(self.socket.as_fd(), PollFlags::IN)]
    }

    fn step(&mut self, _: &[PollFlags], tasks: &Arc<Tasks>) -> io::Result<bool> {
        let mut message = vec![0; MESSAGE_BYTES_MAX];
        let length = rustix::io::read(&self.socket, &mut message[..])?;
        let (local, lines): (Vec<_>, Vec<_>) = message[..length]
            .split(|byte| *byte == b'\n')
            .partition(|line| LOCAL_PREFIXES.iter().any(|prefix| line.starts_with(prefix)));

        if local.contains(&&b"FDSTORE=1"[..]) {
            tasks.tell_user(
                "a contained job cannot store descriptors in the service manager: run it without --contain"
                    .to_owned(),
            );
        }
        if !lines.is_empty()
            && let Err(errno) = self.send(&lines.join(&b'\n'))
        {
            let address = String::from_utf8_lossy(&self.address);
            return Err(io::Error::other(format!("NOTIFY_SOCKET={address}: {errno}")));
        }
        Ok(true)
    }

    fn has_output(&self) -> bool {
        crate::is_readable(&self.socket, Duration::ZERO).unwrap_or(true)
    }
}
