//! Follows a member's listening socket, and tells the job's own servers from detached daemons.
//!
//! A process counts as detached once it has lost its parent, or has called `setsid` and has no terminal.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use afield_linux::Pid;
use afield_linux::proc::{self, FdInfo, ProcessTree, Stat};
use rustix::event::epoll;

use super::network;

/// More ancestors than any real process has.
const DEPTH_MAX: usize = 1024;

/// Returns whether `pid` is part of the running job whose first process is `first`.
///
/// A daemon has lost its parent, as sccache's does, or has left the job's session, as Gradle's does. A process that a tool such as
/// Turborepo runs on a terminal of its own has not detached itself.
fn is_attached(pid: Pid, first: Pid) -> bool {
    let session = |pid: Pid| Stat::of(pid).ok()?.field::<Pid>(6);
    let has_terminal = || Stat::of(pid).is_ok_and(|stat| stat.field::<i32>(7) != Some(0));

    let mut ancestors = std::iter::successors(Some(pid), |pid| proc::parent(*pid)).take(DEPTH_MAX);
    ancestors.any(|ancestor| ancestor == first) && (session(pid) == session(first) || has_terminal())
}

/// A listening socket. This does not keep it open.
pub(super) struct Server {
    /// Where a connection reaches it.
    pub address: SocketAddr,
    /// An `epoll` instance with only that socket. The kernel removes the entry when the socket's last descriptor is closed.
    watch: OwnedFd,
    /// The socket's link in `/proc/PID/fd`.
    link: Vec<u8>,
    /// The process and descriptor that last held it.
    holder: (Pid, u32),
}

impl Server {
    /// `socket` is a duplicate of the descriptor `holder`, and listens at `address`.
    pub fn new(socket: &OwnedFd, address: SocketAddr, holder: (Pid, u32)) -> io::Result<Self> {
        let watch = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(
            &watch,
            socket,
            epoll::EventData::new_u64(0),
            epoll::EventFlags::HUP,
        )?;

        Ok(Self {
            address: network::canonical(address),
            watch,
            link: format!("socket:[{}]", rustix::fs::fstat(socket)?.st_ino).into_bytes(),
            holder,
        })
    }

    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self {
            watch: self.watch.try_clone()?,
            link: self.link.clone(),
            ..*self
        })
    }

    /// Returns false once the socket is known to be closed or shut down.
    pub fn is_listening(&self) -> bool {
        let is_closed = FdInfo::own(&self.watch).is_ok_and(|info| info.registrations().is_empty());
        !is_closed && !crate::is_readable(&self.watch, Duration::ZERO).unwrap_or(false)
    }

    /// Returns whether a process of the running job holds the socket. Some servers detach themselves only after `listen`, and others
    /// pass their socket to a worker.
    pub fn belongs_to(&mut self, first: Pid) -> bool {
        let (pid, number) = self.holder;
        if proc::link(&format!("{pid}/fd/{number}")).is_ok_and(|link| link == self.link)
            && is_attached(pid, first)
        {
            return true;
        }

        let holds = |pid: Pid| {
            let (number, _) = proc::links(pid)
                .ok()?
                .into_iter()
                .find(|(_, link)| *link == self.link)?;
            is_attached(pid, first).then_some((pid, number))
        };
        let search = || {
            ProcessTree::LIVE
                .descendants(&[first], |_| true)
                .into_iter()
                .find_map(holds)
        };

        // One search can miss a socket that is just changing hands.
        let found = search().or_else(search);
        self.holder = found.unwrap_or(self.holder);
        found.is_some()
    }
}
